//! Serves the files of the admin console below `/ui`. Each core has one [`Console`].
//!
//! The files are public, so they need no token. The page reaches the cluster only through the REST API.

use std::cell::OnceCell;
use std::io::Read as _;
use std::rc::Rc;

use bytes::Bytes;
use flate2::Compression;
use flate2::read::GzEncoder;
use krita_net::http::{HeaderMap, HeaderValue, Method, OutgoingBody, Response, StatusCode, header};
use krita_node_config::input::ConsoleFiles;
use krita_node_request::RunningConfig;
use twox_hash::XxHash3_64;

use super::error::RestError;
use super::{RestResult, response};

/// The console may load only its own files and call only its own origin. It cannot be embedded in a frame, and cannot
/// turn text into markup or code, so a key or a value can never run as a script.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";

const HEADERS: [(&str, &str); 7] = [
    ("content-security-policy", CONTENT_SECURITY_POLICY),
    ("x-frame-options", "DENY"),
    ("referrer-policy", "no-referrer"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    // File names do not change between releases, so the browser must revalidate its copy.
    ("cache-control", "no-cache"),
    ("vary", "accept-encoding"),
];

/// The console's files, and whether the configuration allows serving them.
pub(crate) struct Console {
    running: Rc<RunningConfig>,
    files: Vec<File>,
}

impl Console {
    pub(crate) fn new(files: ConsoleFiles, running: Rc<RunningConfig>) -> Self {
        let files = files.iter().map(|&(path, content)| File { path, content, gzip: OnceCell::new() });
        Self { running, files: files.collect() }
    }

    /// Serves the console file at a path that [`file_path`] returned.
    pub(super) fn serve(&self, method: &Method, path: &str, headers: &HeaderMap) -> RestResult {
        let not_found = |message| RestError::with_status(StatusCode::NOT_FOUND, message);
        if !self.running.config().console {
            return Err(not_found("the console is turned off on this node: set console: true to serve it"));
        }
        let file = self.files.iter().find(|file| file.path == path);
        let file = file.ok_or_else(|| not_found("the console has no such file; it starts at /ui"))?;
        if !matches!(*method, Method::GET | Method::HEAD) {
            return Err(RestError::method("GET, HEAD"));
        }
        Ok(file.response(headers))
    }
}

/// The file that the path of a URL names. `None`: the path is not below `/ui`.
pub(super) fn file_path(url_path: &str) -> Option<&str> {
    match url_path.strip_prefix("/ui")? {
        "" | "/" => Some("index.html"),
        rest => rest.strip_prefix('/'),
    }
}

struct File {
    path: &'static str,
    content: &'static [u8],
    /// The compressed content. It is computed at the first request, so an unused console costs nothing.
    gzip: OnceCell<Bytes>,
}

impl File {
    fn response(&self, request: &HeaderMap) -> Response<OutgoingBody> {
        // The entity tag is weak, because the compressed and the uncompressed file share it.
        let tag = format!("\"{:016x}\"", XxHash3_64::oneshot(self.content));
        let media_type = media_type(self.path);
        let mut known_tags = list_items(request, header::IF_NONE_MATCH);
        let mut response = if known_tags.any(|known| known == "*" || known.trim_start_matches("W/") == tag) {
            response::with_body(StatusCode::NOT_MODIFIED, media_type, OutgoingBody::empty())
        } else if accepts_gzip(request) {
            let compressed = self.gzip.get_or_init(|| gzip(self.content));
            let mut response = response::bytes(StatusCode::OK, media_type, compressed.clone());
            response.headers_mut().insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
            response
        } else {
            response::bytes(StatusCode::OK, media_type, Bytes::from_static(self.content))
        };
        let headers = response.headers_mut();
        headers.insert(header::ETAG, HeaderValue::try_from(format!("W/{tag}")).expect("the tag is ASCII"));
        for (name, value) in HEADERS {
            headers.insert(name, HeaderValue::from_static(value));
        }
        response
    }
}

fn media_type(path: &str) -> &'static str {
    match path.rsplit_once('.').map(|(_, extension)| extension) {
        Some("css") => "text/css; charset=utf-8",
        Some("html") => "text/html; charset=utf-8",
        Some("ico") => "image/x-icon",
        Some("js") => "text/javascript; charset=utf-8",
        Some("json") => response::JSON,
        Some("png") => "image/png",
        Some("svg") => "image/svg+xml",
        Some(_) | None => response::BYTES,
    }
}

/// The comma-separated items of a header.
fn list_items(headers: &HeaderMap, name: header::HeaderName) -> impl Iterator<Item = &str> {
    let lines = headers.get_all(name).into_iter().filter_map(|line| line.to_str().ok());
    lines.flat_map(|line| line.split(',')).map(str::trim)
}

fn accepts_gzip(headers: &HeaderMap) -> bool {
    list_items(headers, header::ACCEPT_ENCODING).any(|item| {
        let (coding, weight) = item.split_once(';').unwrap_or((item, ""));
        let is_refused = weight.trim().strip_prefix("q=").is_some_and(|weight| weight.parse() == Ok(0.0));
        coding.trim().eq_ignore_ascii_case("gzip") && !is_refused
    })
}

fn gzip(content: &[u8]) -> Bytes {
    let mut compressed = Vec::new();
    let mut encoder = GzEncoder::new(content, Compression::default());
    encoder.read_to_end(&mut compressed).expect("reading from memory cannot fail");
    compressed.into()
}

#[cfg(test)]
mod tests {
    use flate2::read::GzDecoder;

    use super::*;
    use crate::testing::run;

    fn script() -> File {
        File { path: "main.js", content: b"export {};", gzip: OnceCell::new() }
    }

    fn request(name: header::HeaderName, value: &str) -> HeaderMap {
        HeaderMap::from_iter([(name, value.parse().unwrap())])
    }

    #[test]
    fn console_is_served_without_a_token_and_cannot_be_framed() {
        run("", async |server| {
            for path in ["/ui", "/ui/", "/ui/index.html?x=1"] {
                let response = server.http_without_token(&format!("GET {path}")).await;
                assert!(response.starts_with("HTTP/1.1 200") && response.ends_with("<!doctype html>"));
                for expected in [
                    "content-type: text/html",
                    "content-security-policy: default-src 'none'; script-src 'self';",
                    "frame-ancestors 'none'",
                    "x-content-type-options: nosniff",
                    "referrer-policy: no-referrer",
                ] {
                    assert!(response.contains(expected), "{expected} is not in {response}");
                }
            }
        });
    }

    #[test]
    fn only_embedded_files_are_served() {
        run("", async |server| {
            for (request, status) in [
                ("GET /ui/lib/api.js", 200),
                ("HEAD /ui/lib/api.js", 200),
                ("POST /ui", 405),
                ("GET /ui/lib/../index.html", 404),
                ("GET /ui/lib", 404),
                ("GET /uiindex.html", 404),
            ] {
                let response = server.http_without_token(request).await;
                assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{request}: {response}");
            }
        });
    }

    #[test]
    fn console_can_be_turned_off() {
        run("console: false", async |server| {
            assert!(server.http_without_token("GET /ui").await.starts_with("HTTP/1.1 404"));
        });
    }

    #[test]
    fn console_file_is_compressed_only_if_the_client_accepts_gzip() {
        let file = script();
        for (accepted, is_compressed) in
            [("gzip, br", true), ("br, GZIP;q=0.5", true), ("gzip;q=0", false), ("identity", false)]
        {
            let response = file.response(&request(header::ACCEPT_ENCODING, accepted));
            assert_eq!(
                response.headers().contains_key(header::CONTENT_ENCODING),
                is_compressed,
                "{accepted}"
            );
        }
        let mut content = Vec::new();
        GzDecoder::new(&file.gzip.get().unwrap()[..]).read_to_end(&mut content).unwrap();
        assert_eq!(content, file.content);
    }

    #[test]
    fn etag_matches_until_the_content_changes() {
        let first = script().response(&HeaderMap::new());
        let tag = first.headers()[header::ETAG].to_str().unwrap();
        let revalidation = request(header::IF_NONE_MATCH, &format!("\"other\", {tag}"));
        assert_eq!(script().response(&revalidation).status(), StatusCode::NOT_MODIFIED);
        assert_eq!(File { content: b"", ..script() }.response(&revalidation).status(), StatusCode::OK);
    }
}
