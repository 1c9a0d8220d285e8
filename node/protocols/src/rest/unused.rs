//! Rejects the parts of a request that its operation would not use.
//!
//! A client that sends a condition or a body relies on it. Ignoring it would turn a conditional delete
//! into an unconditional one, or a dry run into a real one. The route table lists what each operation uses; `query`
//! applies the same rule to query parameters.

use krita_net::http::{HeaderMap, HeaderName};
use krita_node_service::idempotency::not_for_range_deletes;

use super::RequestBody;
use super::error::RestError;
use super::kv::collect;
use super::routes::{Access, Class, Location, Operation};
use crate::headers::KEY_HEADER;

/// The conditional headers, which decide whether a write is applied. The request id header is not rejected like these,
/// because programs and gateways attach one to every request.
const CONDITION_HEADERS: [&str; 2] = ["If-Match", "If-None-Match"];

/// Conditions that no operation takes as a header, although their names suggest it.
const MISTAKEN_HEADERS: [&str; 5] = ["if-version", "if-value", "if-absent", "if-exists", "if-not-exists"];

/// The longest unexpected body that is read to check whether it is only a placeholder, such as `{}`.
const PLACEHOLDER_BYTES_MAX: usize = 64;

impl Operation {
    /// Whether the operation uses this header.
    pub(super) fn has_header(&self, name: &str) -> bool {
        self.parameters
            .iter()
            .any(|parameter| parameter.location == Location::Header && parameter.name == name)
    }
}

/// Rejects conditions that the operation does not support. Reads may ignore them: HTTP caches add conditions.
pub(crate) fn reject_headers(headers: &HeaderMap, operation: &Operation) -> Result<(), RestError> {
    if matches!(operation.method, "GET" | "HEAD") {
        return Ok(());
    }
    if operation.class == Class::RangeDelete && headers.contains_key(KEY_HEADER) {
        return Err(not_for_range_deletes().into());
    }
    let unsupported =
        CONDITION_HEADERS.into_iter().find(|name| headers.contains_key(*name) && !operation.has_header(name));
    let mistaken = || headers.keys().map(HeaderName::as_str).find(|name| MISTAKEN_HEADERS.contains(name));
    let Some(name) = unsupported.or_else(mistaken) else { return Ok(()) };
    let advice = match operation.class == Class::Batch {
        true => "put if_version, if_value or if_absent on each operation in the body",
        false if operation.has_header("If-Match") => "use If-Match or If-None-Match",
        false => "remove it",
    };
    Err(RestError::invalid(format!("this endpoint does not support the {name} header: {advice}")))
}

/// Rejects a body on an operation that takes none. Health probes and the OpenAPI document are exempt.
pub(crate) async fn reject_body(body: &mut RequestBody, operation: &Operation) -> Result<(), RestError> {
    if !operation.body.is_empty() || operation.access == Access::Open {
        return Ok(());
    }
    let Some(unread) = body.as_ref().filter(|body| !body.is_end()) else { return Ok(()) };
    let is_long = unread.announced_length().is_some_and(|length| length > PLACEHOLDER_BYTES_MAX as u64);
    if !is_long && is_placeholder(&collect(body, PLACEHOLDER_BYTES_MAX).await?) {
        return Ok(());
    }
    Err(RestError::invalid(
        "this endpoint takes no request body: pass options as query parameters or headers (see /v1/openapi.json)",
    ))
}

/// Whether the body is a placeholder, such as `{}` or `null`, which HTTP libraries send when they have no content.
fn is_placeholder(body: &[u8]) -> bool {
    let text: Vec<u8> = body.iter().copied().filter(|byte| !byte.is_ascii_whitespace()).collect();
    matches!(&text[..], b"" | b"{}" | b"null" | b"\"\"")
}

#[cfg(test)]
mod tests {
    use krita_net::http::HeaderValue;

    use super::*;
    use crate::rest::route_table::operation_of;

    fn is_accepted(id: &str, header: &'static str) -> bool {
        let headers =
            HeaderMap::from_iter([(HeaderName::from_static(header), HeaderValue::from_static("*"))]);
        reject_headers(&headers, operation_of(id)).is_ok()
    }

    #[test]
    fn writes_reject_headers_that_they_would_ignore() {
        assert!(!is_accepted("batch", "if-match"));
        assert!(!is_accepted("releaseLease", "if-none-match"));
        assert!(!is_accepted("deleteRange", "idempotency-key"));
        assert!(!is_accepted("putSetting", "if-match"));
    }

    #[test]
    fn supported_headers_and_headers_on_reads_are_accepted() {
        assert!(is_accepted("putKey", "if-none-match"));
        for id in ["deleteKey", "patchKey", "addToKey", "touchKey"] {
            assert!(is_accepted(id, "if-match") && is_accepted(id, "if-none-match"));
        }
        assert!(is_accepted("rotateToken", "krita-request-id"));
        assert!(is_accepted("rotateToken", "idempotency-key"));
        assert!(is_accepted("settle", "krita-request-id"));
        assert!(is_accepted("scan", "if-none-match"));
    }

    #[test]
    fn only_blank_or_empty_json_bodies_count_as_placeholders() {
        for body in ["", "\r\n", "{}", "{ }\n", "null", "\"\""] {
            assert!(is_placeholder(body.as_bytes()), "{body}");
        }
        for body in [r#"{"dry_run":true}"#, "dry_run=true", "0"] {
            assert!(!is_placeholder(body.as_bytes()), "{body}");
        }
    }
}
