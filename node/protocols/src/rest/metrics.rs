//! Serves this node's metrics in the Prometheus text format.

use bytes::Bytes;
use krita_net::http::StatusCode;
use krita_node_request::metrics::CONTENT_TYPE;

use super::error::RestError;
use super::{Call, RestResult, response};

/// `GET /metrics`.
pub(crate) async fn metrics(call: &Call<'_>) -> RestResult {
    let shards = match call.query.text("detail")? {
        None => false,
        Some("shards") => true,
        Some(other) => {
            return Err(RestError::invalid(format!("detail must be shards or omitted, not {other:?}")));
        }
    };
    let text = call.gateway.management().metrics_text(shards).await;
    Ok(response::bytes(StatusCode::OK, CONTENT_TYPE, Bytes::from(text)))
}
