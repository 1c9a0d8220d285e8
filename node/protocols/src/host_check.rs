//! Prevents DNS rebinding attacks on a node that requires no token.
//!
//! The owner of a web page can make the page's host name resolve to the node. The browser then treats the node as the
//! page's own origin, so only the name in `Host` reveals the attack. The usual target is a developer's local node, so
//! every request over loopback is checked. On other connections, programs use host names that the node cannot know,
//! such as container names, so only requests that appear to come from a browser are checked. gRPC is exempt, because
//! browsers cannot send it.

use std::net::{IpAddr, SocketAddr};

use krita_net::http::{HeaderMap, Uri, header};
use krita_node_config::Config;
use krita_node_failure::Failure;
use krita_proto::error::ErrorCode;

/// The maximum number of characters of a host name that an error message quotes.
const SHOWN_CHARS_MAX: usize = 300;

/// The paths that are exempt from the check, because load balancers and orchestrators request them under any host name.
const HEALTH_PATHS: [&str; 4] = ["/livez", "/readyz", "/healthz", "/healthcheck"];

/// Rejects a request from `peer` for a host name that the node does not know. `host_name` is the name of the local
/// machine.
pub(super) fn check(
    config: &Config,
    host_name: Option<&str>,
    peer: Option<SocketAddr>,
    uri: &Uri,
    headers: &HeaderMap,
) -> Result<(), Failure> {
    // A request without a host is accepted: it cannot come from a browser, which always sends `Host`.
    if uri.authority().is_none() && !headers.contains_key(header::HOST) {
        return Ok(());
    }
    let is_loopback = peer.is_some_and(|peer| peer.ip().to_canonical().is_loopback());
    let is_checked = is_loopback || (is_from_browser(headers) && !is_from_allowed_page(config, headers));
    let authority = requested_authority(uri, headers).unwrap_or_default();
    if !is_checked || is_known(config, host_name, host_of(authority)) || HEALTH_PATHS.contains(&uri.path()) {
        return Ok(());
    }
    // Normalize the authority to the form that cors_origins requires: lower case, and without the default port.
    let authority = authority.strip_suffix(":80").unwrap_or(authority).to_ascii_lowercase();
    let authority: String = authority.chars().take(SHOWN_CHARS_MAX).collect();
    let message = format!(
        "the Host header must be an IP address, localhost or a name of this node, because the node requires no \
         token: use one of those, or add http://{authority} to cors_origins in the node's configuration"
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

fn is_from_allowed_page(config: &Config, headers: &HeaderMap) -> bool {
    let origin = headers.get(header::ORIGIN);
    origin.is_some_and(|origin| config.cors_origins.iter().any(|allowed| origin == allowed))
}

/// Guesses whether a browser sent the request. A page's GET to its own origin over plain HTTP has no `Origin` and no
/// `Sec-Fetch-*`. The page can also omit `Referer` and, in some browsers, replace `User-Agent`. Only `Accept-Language`
/// then identifies the browser.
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
    // The `fetch` of Node.js sends both Accept-Language and Sec-Fetch-Mode. A page cannot imitate that: it cannot set
    // Sec-Fetch-Mode, and a browser that sends that header also sends Sec-Fetch-Site.
    has_language && !has_fetch_mode
}

fn is_browser_agent(agent: &str) -> bool {
    agent.starts_with("Mozilla/") && !agent.contains("PowerShell")
}

fn is_known(config: &Config, host_name: Option<&str>, host: &str) -> bool {
    let host = host.strip_suffix('.').unwrap_or(host);
    let is_host = |name: &str| name.trim_end_matches('.').eq_ignore_ascii_case(host);
    let top_label = host.rsplit_once('.').map_or(host, |(_, label)| label);
    let addresses = [&config.advertised_address].into_iter().chain(&config.peers).chain(&config.join);
    let origins = config.cors_origins.iter().filter_map(|origin| web_authority(origin));
    let names = addresses.map(String::as_str).chain(origins).map(host_of);
    host.parse::<IpAddr>().is_ok()
        || top_label.eq_ignore_ascii_case("localhost")
        || names.chain([config.node_id.as_str()]).chain(host_name).any(is_host)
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
    use crate::testing::run;

    fn headers(lines: &[&'static str]) -> HeaderMap {
        let field = |line: &&'static str| {
            let (name, value) = line.split_once(": ").unwrap();
            (HeaderName::from_static(name), HeaderValue::from_static(value))
        };
        lines.iter().map(field).collect()
    }

    #[test]
    fn browsers_are_distinguished_from_programs() {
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
    fn host_check_accepts_only_ip_addresses_and_local_or_configured_names() {
        run("cors_origins: [\"http://db.example:8080\"]\n", async |server| {
            let config = server.handles().running.config();
            let is_known = |authority| is_known(&config, Some("Laptop"), host_of(authority));
            for authority in [
                "127.0.0.1:1",
                "[::1]:1",
                "LOCALHOST",
                "app.localhost:1",
                "node1",
                "db.example.:9",
                "laptop:1",
            ] {
                assert!(is_known(authority), "{authority}");
            }
            for authority in [
                "",
                "a.example",
                "localhost.a.example",
                "127.0.0.1.a.example:1",
                "x.db.example",
                "laptop.example",
            ] {
                assert!(!is_known(authority), "{authority}");
            }
        });
    }

    #[test]
    fn host_check_applies_to_every_client_on_loopback() {
        run("cors_origins: [https://shop.example]\n", async |server| {
            let config = server.handles().running.config();
            let check = |peer: &str, path, lines: &[&'static str]| {
                check(&config, None, Some(peer.parse().unwrap()), &Uri::from_static(path), &headers(lines))
            };
            let unknown = "host: Rebound.example:80";
            for request in [&[unknown][..], &[unknown, "origin: https://shop.example"]] {
                for peer in ["127.0.0.1:1", "127.0.0.6:1", "[::1]:1", "[::ffff:127.0.0.1]:1"] {
                    let message = check(peer, "/v1/scan", request).unwrap_err().message;
                    assert!(message.contains("add http://rebound.example to cors_origins"), "{message}");
                }
                assert!(check("172.17.0.1:1", "/v1/scan", request).is_ok());
            }
            assert!(HEALTH_PATHS.into_iter().all(|path| check("127.0.0.1:1", path, &[unknown]).is_ok()));
            assert!(check("127.0.0.1:1", "/v1/scan", &["host: localhost:1"]).is_ok());
            assert!(check("127.0.0.1:1", "/v1/scan", &[]).is_ok());
        });
    }

    #[test]
    fn node_without_tokens_blocks_dns_rebinding_except_on_health_probes() {
        run("cors_origins: [https://shop.example]\n", async |server| {
            let get = async |path: &str, headers: &str| {
                server.http_with_headers(&format!("GET http://rebound.example:1{path}"), headers).await
            };
            let browser = "accept-language: en\r\n";
            assert!(get("/v1/scan", browser).await.starts_with("HTTP/1.1 401"), "tokens protect this node");
            server.authorizer.replace_admin(None);
            for path in ["/v1/kv/a", "/v1/scan", "/v1/watch", "/metrics", "/ui"] {
                let response = get(path, browser).await;
                assert!(response.starts_with("HTTP/1.1 403"), "{path}: {response}");
                assert!(response.contains("add http://rebound.example:1 to cors_origins"), "{response}");
            }
            assert!(get("/livez", browser).await.starts_with("HTTP/1.1 200"));
            for accepted in ["", "origin: https://shop.example\r\n"] {
                assert!(get("/metrics", accepted).await.starts_with("HTTP/1.1 200"), "{accepted}");
            }
        });
    }
}
