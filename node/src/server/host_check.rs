//! Protects a node that requires no token from DNS rebinding.
//!
//! The owner of a web page can make its name resolve to the node. The browser then treats the node as the page's own
//! origin, so only the name in `Host` reveals the attack. Programs reach nodes by many names that the node cannot know,
//! and no page controls them, so the name is checked only in requests from browsers.

use std::net::IpAddr;

use krita_net::http::{HeaderMap, Uri, header};
use krita_proto::error::ErrorCode;

use crate::base::failure::Failure;
use crate::config::Config;
use crate::context::RunningConfig;

/// The longest host that an error message repeats, in characters.
const SHOWN_CHARS_MAX: usize = 300;

/// Rejects a browser's request for a host name that is not configured, unless its page is in `cors_origins`.
pub(super) fn check(running: &RunningConfig, uri: &Uri, headers: &HeaderMap) -> Result<(), Failure> {
    if !is_from_browser(headers) {
        return Ok(());
    }
    let (config, authority) = (running.config(), requested_authority(uri, headers).unwrap_or_default());
    let is_allowed_page = headers
        .get(header::ORIGIN)
        .is_some_and(|origin| config.cors_origins.iter().any(|allowed| origin == allowed));
    if is_allowed_page || is_known(&config, host_of(authority)) {
        return Ok(());
    }
    let authority: String = authority.chars().take(SHOWN_CHARS_MAX).collect();
    let message = format!(
        "the request is rejected because of its Host header: a node that requires no token serves browsers only by \
         an IP address, localhost or a configured name. Use one of those, or add http://{authority} to cors_origins \
         in the node's configuration"
    );
    Err(Failure::new(ErrorCode::PermissionDenied, message))
}

/// The `host[:port]` to which a request is addressed.
pub(super) fn requested_authority<'a>(uri: &'a Uri, headers: &'a HeaderMap) -> Option<&'a str> {
    uri.authority().map(|authority| authority.as_str()).or_else(|| headers.get(header::HOST)?.to_str().ok())
}

/// The `host[:port]` of an origin whose scheme is HTTP or HTTPS.
pub(super) fn web_authority(origin: &str) -> Option<&str> {
    origin.strip_prefix("http://").or_else(|| origin.strip_prefix("https://"))
}

/// A page's GET to its own origin over plain HTTP has no `Origin` and no `Sec-Fetch-*`, and the page can omit `Referer`
/// and, in some browsers, replace `User-Agent`. It cannot remove `Accept-Language`.
fn is_from_browser(headers: &HeaderMap) -> bool {
    let mut has_language = false;
    let mut has_fetch_mode = false;
    for (name, value) in headers {
        match name.as_str() {
            "origin" | "referer" | "sec-fetch-site" => return true,
            "user-agent" if value.to_str().is_ok_and(is_browser_agent) => return true,
            "accept-language" => has_language = true,
            "sec-fetch-mode" => has_fetch_mode = true,
            _ => {}
        }
    }
    // The fetch of Node.js sends both. A page cannot set Sec-Fetch-Mode, and a browser adds Sec-Fetch-Site to it.
    has_language && !has_fetch_mode
}

fn is_browser_agent(agent: &str) -> bool {
    agent.starts_with("Mozilla/") && !agent.contains("PowerShell")
}

fn is_known(config: &Config, host: &str) -> bool {
    let host = host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase();
    let addresses = [&config.advertised_address].into_iter().chain(&config.peers).chain(&config.join);
    let origins = config.cors_origins.iter().filter_map(|origin| web_authority(origin));
    let mut names =
        addresses.map(String::as_str).chain(origins).map(host_of).chain([config.node_id.as_str()]);
    host.parse::<IpAddr>().is_ok()
        || host == "localhost"
        || host.ends_with(".localhost")
        || names.any(|name| name.trim_end_matches('.').eq_ignore_ascii_case(&host))
}

/// The host of `host[:port]`, without the brackets of an IPv6 address.
fn host_of(authority: &str) -> &str {
    match authority.strip_prefix('[') {
        Some(rest) => rest.split_once(']').map_or(authority, |(host, _)| host),
        None => authority.split_once(':').map_or(authority, |(host, _)| host),
    }
}

#[cfg(test)]
mod tests {
    use krita_net::http::{HeaderName, HeaderValue};

    use super::*;
    use crate::server::testing::run;

    fn headers(lines: &[&'static str]) -> HeaderMap {
        let field = |line: &&'static str| {
            let (name, value) = line.split_once(": ").unwrap();
            (HeaderName::from_static(name), HeaderValue::from_static(value))
        };
        lines.iter().map(field).collect()
    }

    #[test]
    fn programs_are_told_from_browsers() {
        for browser in [
            &["origin: http://a.example"][..],
            &["referer: http://a.example/"],
            &["user-agent: Mozilla/5.0 (X11; Linux x86_64) Firefox/140.0"],
            &["user-agent: node", "accept-language: *"],
            &["user-agent: curl/8.5.0", "accept-language: "],
            &["sec-fetch-mode: cors", "sec-fetch-site: same-origin"],
        ] {
            assert!(is_from_browser(&headers(browser)), "{browser:?}");
        }
        for program in [
            &[][..],
            &["user-agent: curl/8.5.0", "accept: */*"],
            &["user-agent: Prometheus/3.1.0", "accept-encoding: gzip"],
            &["user-agent: node", "accept-language: *", "sec-fetch-mode: cors"],
            &["user-agent: Mozilla/5.0 (Windows NT 10.0; en-US) PowerShell/7.4.1"],
        ] {
            assert!(!is_from_browser(&headers(program)), "{program:?}");
        }
    }

    #[test]
    fn only_addresses_and_configured_names_are_known() {
        run("cors_origins: [\"http://db.example:8080\"]\n", async |server| {
            let config = server.handles().running.config();
            for authority in
                ["127.0.0.1:1", "[::1]:1", "LOCALHOST", "app.localhost:1", "node1", "db.example.:9"]
            {
                assert!(is_known(&config, host_of(authority)), "{authority}");
            }
            for authority in ["", "a.example", "localhost.a.example", "127.0.0.1.a.example:1", "x.db.example"]
            {
                assert!(!is_known(&config, host_of(authority)), "{authority}");
            }
        });
    }

    #[test]
    fn node_without_tokens_rejects_a_rebound_page_on_every_route() {
        run("cors_origins: [https://shop.example]\n", async |server| {
            let get = async |path: &str, headers: &str| {
                server.http_with_headers(&format!("GET http://rebound.example:1{path}"), headers).await
            };
            let browser = "accept-language: en\r\n";
            assert!(get("/livez", browser).await.starts_with("HTTP/1.1 200"), "tokens protect this node");
            server.authorizer.replace_admin(None);
            for path in ["/v1/kv/a", "/v1/scan", "/v1/watch", "/metrics", "/ui", "/livez"] {
                let response = get(path, browser).await;
                assert!(response.starts_with("HTTP/1.1 403"), "{path}: {response}");
                assert!(response.contains("add http://rebound.example:1 to cors_origins"), "{response}");
            }
            for accepted in ["", "origin: https://shop.example\r\n"] {
                assert!(get("/livez", accepted).await.starts_with("HTTP/1.1 200"), "{accepted}");
            }
        });
    }
}
