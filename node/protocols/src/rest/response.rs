//! Builds REST responses: JSON or raw bytes, with the headers that all responses share.

use bytes::Bytes;
use krita_net::http::{HeaderMap, HeaderValue, OutgoingBody, Response, StatusCode, header};
use krita_runtime::Runtime;
use serde::Serialize;

use super::bodies::verbatim::VerbatimFormatter;

/// The media types of the REST API.
pub(crate) const JSON: &str = "application/json";
pub(crate) const BYTES: &str = "application/octet-stream";
pub(crate) const NDJSON: &str = "application/x-ndjson";
pub(crate) const EVENT_STREAM: &str = "text/event-stream";

/// The chunk size of a long response: the task yields, or sends a chunk, each time that it has written this many bytes.
pub(crate) const CHUNK_BYTES: usize = 32 * 1024;

/// The JSON text of a page up to its first item.
const PAGE_START: &[u8] = br#"{"items":["#;

/// A JSON response. It ends with a line feed, for people at terminals.
pub(crate) fn json<T: Serialize>(status: StatusCode, body: &T) -> Response<OutgoingBody> {
    let mut text = Vec::with_capacity(128);
    write_line(&mut text, body);
    bytes(status, JSON, Bytes::from(text))
}

/// A JSON response with status 200.
pub(crate) fn ok<T: Serialize>(body: &T) -> Response<OutgoingBody> {
    json(StatusCode::OK, body)
}

/// A JSON response with status 200, and with the key's version as its entity tag.
pub(crate) fn versioned<T: Serialize>(body: &T, version: u64) -> Response<OutgoingBody> {
    let mut response = ok(body);
    response.headers_mut().insert(header::ETAG, etag(version));
    response
}

/// Builds a JSON page by inserting the items into `envelope`, whose first field must be an empty `items`. A large page
/// is written in chunks, and the task yields between them.
pub(crate) async fn page(
    runtime: &Runtime,
    envelope: &impl Serialize,
    items: impl Iterator<Item: Serialize>,
) -> Response<OutgoingBody> {
    let mut json = Vec::new();
    write_line(&mut json, envelope);
    assert!(json.starts_with(PAGE_START), "the items are the first field of a page");
    let page_end = json.split_off(PAGE_START.len());
    let mut paused_at = 0;
    for (position, item) in items.enumerate() {
        if position > 0 {
            json.push(b',');
        }
        write_json(&mut json, &item);
        if json.len() - paused_at >= CHUNK_BYTES {
            paused_at = json.len();
            runtime.pause().await;
        }
    }
    json.extend_from_slice(&page_end);
    bytes(StatusCode::OK, JSON, Bytes::from(json))
}

/// Appends `value` as JSON, followed by a line feed.
pub(crate) fn write_line<T: Serialize>(out: &mut Vec<u8>, value: &T) {
    write_json(out, value);
    out.push(b'\n');
}

/// Appends `value` as JSON.
pub(crate) fn write_json<T: Serialize>(out: &mut Vec<u8>, value: &T) {
    value
        .serialize(&mut serde_json::Serializer::with_formatter(out, VerbatimFormatter))
        .expect("bodies have only string keys, and writing to memory cannot fail");
}

/// A response with `Content-Length`, which is set explicitly so that the response to a HEAD request has it too.
pub(crate) fn bytes(status: StatusCode, media_type: &'static str, body: Bytes) -> Response<OutgoingBody> {
    let length = HeaderValue::from(body.len());
    let mut response = with_body(status, media_type, OutgoingBody::full(body));
    response.headers_mut().insert(header::CONTENT_LENGTH, length);
    response
}

/// A response with a body of this media type.
pub(crate) fn with_body(
    status: StatusCode,
    media_type: &'static str,
    body: OutgoingBody,
) -> Response<OutgoingBody> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
    // Proxies must not cache stored values, and browsers must not interpret them as HTML.
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// A response with status 204.
pub(crate) fn no_content() -> Response<OutgoingBody> {
    let mut response = Response::new(OutgoingBody::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}

/// Marks a response as not confirmed by a quorum, and adds the log index that it reflects.
pub(crate) fn mark_stale(headers: &mut HeaderMap, applied_index: u64) {
    headers.insert("krita-stale", HeaderValue::from_static("true"));
    headers.insert("krita-applied-index", HeaderValue::from(applied_index));
}

/// Formats a version as an entity tag.
pub(crate) fn etag(version: u64) -> HeaderValue {
    HeaderValue::try_from(format!("\"{version}\"")).expect("quoted digits are a valid header value")
}
