//! Asks an engine which tokens it makes of an image, once for each size. So the node needs to know no model.

use super::task::perform;
use crate::ask::Ask;
use crate::cluster::{Cluster, ServedModel};
use crate::error::{ApiError, Kind};
use crate::images;
use crate::keys::Caller;
use protocol::controls::{Options, Task};
use protocol::id::RequestId;
use protocol::image::Layout;
use protocol::prompt::Refusal;
use std::sync::Arc;
use std::time::Duration;

/// By model, width and height.
pub(crate) type Layouts = moka::sync::Cache<(String, [usize; 2]), Arc<Layout>>;

/// An engine may come back with other settings for images, so entries expire.
pub(crate) fn cache() -> Layouts {
    Layouts::builder().max_capacity(1024).time_to_live(Duration::from_secs(3600)).build()
}

pub(crate) async fn find(
    cluster: &dyn Cluster,
    known: &Layouts,
    ask: &mut Ask,
    served: &ServedModel,
    caller: &Caller,
) -> Result<(), ApiError> {
    let (placeholder, mut tokens) = (images::placeholder(served), 0);
    for image in &mut ask.images {
        let key = (served.name.clone(), image.size);
        let layout = match known.get(&key) {
            Some(layout) => layout,
            None if tokens >= served.context && !ask.truncates => {
                return Err(ApiError::far_too_long(tokens, served.context.saturating_sub(1)));
            }
            None => {
                let images = vec![image.placed(&placeholder, 0, placeholder.len())];
                let options = Options { images, task: Some(Task::Layout), ..Options::default() };
                let (who, want) = ((RequestId(cluster.fresh_id()), caller), ask.nvext.want(false));
                let answer =
                    match perform(cluster, who, served, placeholder.clone(), options, want).await {
                        Err(Refusal::Unsupported(why)) => {
                            return Err(ApiError::field(&image.at, why));
                        }
                        answer => protocol::wire::decode(&answer?),
                    };
                let layout = Arc::new(
                    answer.map_err(|error| ApiError::new(Kind::Failed, error.to_string()))?,
                );
                known.insert(key, Arc::clone(&layout));
                layout
            }
        };
        tokens = tokens.saturating_add(layout.tokens.len() as u32);
        image.layout = Some(layout);
    }
    Ok(())
}
