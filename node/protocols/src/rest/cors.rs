//! Decides which web pages may call the REST API, and adds the CORS headers. Each core has one [`Cors`].
//!
//! A browser sends some requests for any page without a preflight, and an `insecure` node would execute them.
//! So a request that is not a read is rejected unless its `Origin` is the node's own or is in `cors_origins`. A read
//! is served, but the browser shows the response only to those origins. Cookies are never used.

use std::rc::Rc;

use krita_net::http::{HeaderMap, HeaderValue, Method, OutgoingBody, Response, Uri, header};
use krita_node_failure::Failure;
use krita_node_request::RunningConfig;
use krita_proto::error::ErrorCode;

use super::response;
use crate::host_check::{requested_authority, web_authority};

/// How long a browser may reuse the response to a preflight request.
const PREFLIGHT_TTL_SECONDS: u32 = 600;

/// The maximum size of a header value that a preflight response echoes. No memory budget covers response headers, and
/// an HTTP/2 client without a token can leave thousands of responses unread.
const PREFLIGHT_VALUE_BYTES_MAX: usize = 1024;

/// The maximum number of characters of an origin that an error message quotes.
const SHOWN_CHARS_MAX: usize = 300;

/// The allowed origins, as currently configured.
pub(crate) struct Cors {
    running: Rc<RunningConfig>,
}

/// The web page that has sent a request.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Page<'a> {
    /// No web page sent the request, or the node's own console did.
    Own,
    /// The request's origin is listed in `cors_origins`.
    Allowed(&'a HeaderValue),
    Foreign(&'a HeaderValue),
}

impl Cors {
    pub(crate) fn new(running: Rc<RunningConfig>) -> Self {
        Self { running }
    }

    /// Classifies a request by its `Origin` header.
    pub(crate) fn page<'a>(&self, uri: &Uri, headers: &'a HeaderMap) -> Page<'a> {
        let Some(origin) = headers.get(header::ORIGIN) else { return Page::Own };
        if self.running.config().cors_origins.iter().any(|allowed| allowed.as_bytes() == origin.as_bytes()) {
            return Page::Allowed(origin);
        }
        let from = origin.to_str().ok().and_then(web_authority);
        if from.is_some() && from == requested_authority(uri, headers) {
            Page::Own
        } else {
            Page::Foreign(origin)
        }
    }

    /// Lets an allowed page read a response and all its headers.
    pub(crate) fn add_headers(&self, page: Page<'_>, headers: &mut HeaderMap) {
        if let Page::Allowed(origin) = page {
            let names: Vec<&str> = headers.keys().map(|name| name.as_str()).collect();
            let names = HeaderValue::try_from(names.join(", ")).expect("header names are ASCII");
            headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, names);
            headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
        }
        // Add `Vary` even if the request has no `Origin`. Otherwise a cache could serve this response to a web page.
        if self.running.has_cors_origins() {
            headers.append(header::VARY, HeaderValue::from_static("Origin"));
        }
    }
}

impl<'a> Page<'a> {
    /// Returns the allowed page that a response's CORS headers name, if any.
    pub(crate) fn of_response(headers: &'a HeaderMap) -> Self {
        headers.get(header::ACCESS_CONTROL_ALLOW_ORIGIN).map_or(Self::Own, Self::Allowed)
    }

    /// Rejects a request from a web page whose origin is not allowed, unless the request is a read.
    pub(super) fn authorize(self, method: &Method) -> Result<(), Failure> {
        let Self::Foreign(origin) = self else { return Ok(()) };
        if matches!(*method, Method::GET | Method::HEAD) {
            return Ok(());
        }
        let origin: String =
            String::from_utf8_lossy(origin.as_bytes()).chars().take(SHOWN_CHARS_MAX).collect();
        let message = format!(
            "the request is rejected because of its Origin header: to allow pages from {origin}, add it to \
             cors_origins in the node's configuration"
        );
        Err(Failure::new(ErrorCode::PermissionDenied, message))
    }
}

/// Whether this is a CORS preflight request. Such a request has no token.
pub(super) fn is_preflight(method: &Method, headers: &HeaderMap) -> bool {
    *method == Method::OPTIONS
        && headers.contains_key(header::ORIGIN)
        && headers.contains_key(header::ACCESS_CONTROL_REQUEST_METHOD)
}

/// Returns a response that allows whatever method and headers the preflight request names. If the API then rejects the
/// actual request, the page can read the error.
pub(super) fn preflight_response(request: &HeaderMap) -> Response<OutgoingBody> {
    let mut response = response::no_content();
    let headers = response.headers_mut();
    for (requested, allowed) in [
        (header::ACCESS_CONTROL_REQUEST_METHOD, header::ACCESS_CONTROL_ALLOW_METHODS),
        (header::ACCESS_CONTROL_REQUEST_HEADERS, header::ACCESS_CONTROL_ALLOW_HEADERS),
    ] {
        if let Some(value) = request.get(requested).filter(|value| value.len() <= PREFLIGHT_VALUE_BYTES_MAX) {
            headers.insert(allowed, value.clone());
        }
    }
    headers.insert(header::ACCESS_CONTROL_MAX_AGE, HeaderValue::from(PREFLIGHT_TTL_SECONDS));
    response
}

#[cfg(test)]
mod tests {
    use krita_node_service::testing::ADMIN_TOKEN;
    use krita_proto::v1;

    use crate::testing::run;

    const SETTING: &str = "cors_origins: [https://shop.example]\n";
    const ALLOWED: &str = "access-control-allow-origin: https://shop.example\r\n";

    fn preflight(origin: &str) -> String {
        format!(
            "origin: {origin}\r\naccess-control-request-method: PUT\r\n\
             access-control-request-headers: authorization,idempotency-key\r\n"
        )
    }

    #[test]
    fn preflight_needs_no_token() {
        run(SETTING, async |server| {
            let response =
                server.http_with_headers("OPTIONS /v1/kv/a", &preflight("https://shop.example")).await;
            assert!(response.starts_with("HTTP/1.1 204") && response.contains(ALLOWED), "{response}");
            assert!(response.contains("access-control-allow-methods: PUT\r\n"), "{response}");
            assert!(response.contains("allow-headers: authorization,idempotency-key\r\n"), "{response}");
        });
    }

    #[test]
    fn no_origin_is_allowed_by_default() {
        run("", async |server| {
            let response =
                server.http_with_headers("OPTIONS /v1/kv/a", &preflight("https://shop.example")).await;
            assert!(response.starts_with("HTTP/1.1 403") && response.contains("cors_origins"), "{response}");
            assert!(!response.contains("access-control") && !response.contains("vary"), "{response}");
        });
    }

    #[test]
    fn allowed_origin_may_write_keys_and_read_response_headers() {
        run(SETTING, async |server| {
            server.backend.respond(&v1::WriteReply { version: 7, ..Default::default() });
            let headers = format!("token: {ADMIN_TOKEN}\r\norigin: https://shop.example\r\n");
            let response = server.http_with_headers("PUT /v1/kv/a", &headers).await;
            assert!(response.starts_with("HTTP/1.1 200") && response.contains(ALLOWED), "{response}");
            let exposed = response.lines().find(|line| line.starts_with("access-control-expose-headers"));
            assert!(exposed.unwrap().contains("etag") && response.contains("vary: Origin"), "{response}");
        });
    }

    #[test]
    fn allowed_origin_without_a_token_gets_an_error_with_cors_headers() {
        run(SETTING, async |server| {
            let response = server.http_with_headers("PUT /v1/kv/a", "origin: https://shop.example\r\n").await;
            assert!(response.starts_with("HTTP/1.1 401") && response.contains(ALLOWED), "{response}");
        });
    }

    #[test]
    fn origin_with_a_custom_scheme_may_write_only_if_it_is_listed() {
        run("cors_origins: [\"capacitor://localhost\"]\n", async |server| {
            server.backend.respond(&v1::WriteReply::default());
            for (origin, status) in [("tauri://node1", 403), ("capacitor://localhost", 200)] {
                let headers = format!("token: {ADMIN_TOKEN}\r\norigin: {origin}\r\n");
                let response = server.http_with_headers("DELETE /v1/kv/a", &headers).await;
                assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{origin}: {response}");
            }
        });
    }

    #[test]
    fn preflight_response_does_not_echo_an_oversized_header_value() {
        let is_repeated = |bytes: usize| {
            let names = "a".repeat(bytes).parse().unwrap();
            let request =
                super::HeaderMap::from_iter([(super::header::ACCESS_CONTROL_REQUEST_HEADERS, names)]);
            super::preflight_response(&request).headers().contains_key("access-control-allow-headers")
        };
        assert_eq!([1024, 1025].map(is_repeated), [true, false]);
    }

    #[test]
    fn origin_must_match_exactly() {
        run(SETTING, async |server| {
            for origin in
                ["http://shop.example", "https://shop.example:8", "https://shop.example.org", "null"]
            {
                let headers = format!("token: {ADMIN_TOKEN}\r\norigin: {origin}\r\n");
                let write = server.http_with_headers("DELETE /v1/kv/a", &headers).await;
                assert!(write.starts_with("HTTP/1.1 403") && write.contains("cors_origins"), "{write}");
                assert!(write.contains(r#""action":"add the page's origin"#), "{write}");
                let read = server.http_with_headers("GET /v1/whoami", &headers).await;
                assert!(!read.contains("access-control") && read.contains("vary: Origin"), "{read}");
            }
            assert_eq!(server.backend.executed(), []);
        });
    }
}
