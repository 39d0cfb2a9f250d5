//! Asks an engine which tokens it makes of an image, once for each size. So the node needs to know no model.

use super::App;
use crate::ask::Ask;
use crate::cluster::ServedModel;
use crate::error::{ApiError, Kind};
use crate::images;
use crate::keys::Caller;
use protocol::controls::{Options, Task};
use protocol::image::Layout;
use protocol::prompt::Refusal;
use std::sync::Arc;
use std::time::Duration;

/// By model, width and height.
pub(super) type Layouts = moka::sync::Cache<(String, [usize; 2]), Arc<Layout>>;

/// An engine may come back with other settings for images, so entries expire.
pub(super) fn cache() -> Layouts {
    Layouts::builder().max_capacity(1024).time_to_live(Duration::from_secs(3600)).build()
}

impl App {
    pub(super) async fn find_layouts(
        &self,
        ask: &mut Ask,
        served: &ServedModel,
        caller: &Caller,
    ) -> Result<(), ApiError> {
        let (placeholder, mut tokens) = (images::placeholder(served), 0);
        for image in &mut ask.images {
            let key = (served.name.clone(), image.size);
            let layout = match self.layouts.get(&key) {
                Some(layout) => layout,
                None if tokens >= served.context && !ask.truncates => {
                    return Err(ApiError::far_too_long(tokens, served.context.saturating_sub(1)));
                }
                None => {
                    let images = vec![image.placed(&placeholder, 0, placeholder.len())];
                    let options =
                        Options { images, task: Some(Task::Layout), ..Options::default() };
                    let (who, want) = ((self.request(), caller), ask.nvext.want(false));
                    let answer =
                        match self.perform(who, served, placeholder.clone(), options, want).await {
                            Err(Refusal::Unsupported(why)) => {
                                return Err(ApiError::field(&image.at, why));
                            }
                            answer => protocol::wire::decode(&answer?),
                        };
                    let layout = Arc::new(
                        answer.map_err(|error| ApiError::new(Kind::Failed, error.to_string()))?,
                    );
                    self.layouts.insert(key, Arc::clone(&layout));
                    layout
                }
            };
            tokens = tokens.saturating_add(layout.tokens.len() as u32);
            image.layout = Some(layout);
        }
        Ok(())
    }
}
