//! Requests that come while the node loads its engines.

use super::refusal;
use crate::cluster::{Cluster, Loading};
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use protocol::id::RequestId;
use std::sync::Arc;
use std::time::Duration;

const LOADING_POLL: Duration = Duration::from_millis(10);

/// While no engine of the cluster serves and one of this node's loads, requests wait for an engine inside the
/// node. A server can load for many minutes, so they do not wait for that.
pub(super) async fn wait(
    State(cluster): State<Arc<dyn Cluster>>,
    request: Request,
    next: Next,
) -> Response {
    loop {
        match cluster.loading().filter(|_| request.uri().path() != "/live") {
            None => return next.run(request).await,
            Some(Loading::InProcess) => tokio::time::sleep(LOADING_POLL).await,
            Some(Loading::Server) => {
                let message = "the node is loading its model; its log shows the progress";
                let refused = refusal(
                    RequestId(cluster.fresh_id()),
                    &request,
                    StatusCode::SERVICE_UNAVAILABLE,
                    "api_error",
                    message,
                );
                return ([(header::RETRY_AFTER, "5")], refused).into_response();
            }
        }
    }
}
