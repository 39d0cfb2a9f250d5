//! A body made into a prompt that is not served, for `route explain`.

use crate::cluster::Cluster;
use crate::error::ApiError;
use crate::prompt::cache::PrefixCache;
use crate::prompt::client::Client;
use crate::prompt::session::Session;
use crate::prompt::{self, Who};
use crate::responses::record::Recalled;
use crate::seal::Seal;
use crate::server::speech::Endpoint;
use crate::server::{layouts, resolve};
use crate::volatile::VolatileLines;
use protocol::id::{RequestId, TenantId};
use protocol::prompt::Prompt;
use serde_json::Value;
use std::sync::Arc;

/// Makes the prompt of a body as its endpoint would. The fields of the body tell the endpoint. An engine is shown
/// each size of its images.
///
/// # Errors
/// What the endpoint would answer, in words.
pub async fn prompt_of(
    cluster: Arc<dyn Cluster>,
    body: Value,
    volatile: VolatileLines,
    tenant: TenantId,
) -> Result<(Prompt, crate::Want), String> {
    let caller = Arc::new(crate::keys::Caller { id: tenant.clone(), ..Default::default() });
    let (reader, sender) = (cluster.clone(), caller.clone());
    let read = move || {
        let (bytes, seal) = (body.to_string().into_bytes(), || {
            Seal::of_reasoning(&reader.sealing_secret(&sender.id))
        });
        let (mut ask, _) =
            Endpoint::guess(&body).read(&bytes, seal, Recalled::default(), &volatile)?;
        resolve(reader.as_ref(), &mut ask, &sender).map(|resolved| (ask, resolved))
    };
    let (mut ask, (served, key)) = blocking(read).await?;
    layouts::find(cluster.as_ref(), &layouts::cache(), &mut ask, &served, &caller)
        .await
        .map_err(|error| error.message)?;
    let (id, session) = (RequestId(cluster.fresh_id()), Session::default());
    let who = Who { id, tenant, session, seed: 0, priority: 0, ceiling: caller.ceiling };
    let prepare = move || {
        let prepared =
            prompt::prepare(&ask, who, &served, &key, &PrefixCache::new(0), &Client::stays())?;
        Ok((prepared.prompt, ask.nvext.want(ask.stream)))
    };
    blocking(prepare).await
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
) -> Result<T, String> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| error.to_string())?
        .map_err(|error| error.message)
}
