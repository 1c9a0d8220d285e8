//! Serves this node's metrics in the Prometheus text format.

use std::rc::Rc;

use bytes::Bytes;
use krita_net::http::{OutgoingBody, Response, StatusCode};
use krita_node_api::metrics::CONTENT_TYPE;
use krita_runtime::Runtime;

use super::refusal::Refusal;
use super::{Call, answer};
use crate::gateway::Gateway;

/// `GET /metrics`.
pub(crate) async fn metrics<R: Runtime>(
    gateway: &Rc<Gateway<R>>,
    call: &Call<'_>,
) -> Result<Response<OutgoingBody>, Refusal> {
    let shards = match call.query.text("detail")? {
        None => false,
        Some("shards") => true,
        Some(other) => {
            return Err(Refusal::invalid(format!("detail must be shards or omitted, not {other:?}")));
        }
    };
    let text = gateway.management().metrics_text(shards).await;
    Ok(answer::bytes(StatusCode::OK, CONTENT_TYPE, Bytes::from(text)))
}
