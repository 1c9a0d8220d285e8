//! Validates the entries of `cors_origins`.

use super::keys::split_address;

/// The most entries.
pub(super) const ORIGINS_MAX: usize = 64;

/// Whether a browser could send exactly this in an `Origin` header. Anything else would silently never match.
pub(super) fn is_origin(text: &str) -> bool {
    let (authority, default_port) = match text.split_once("://") {
        Some(("http", authority)) => (authority, 80),
        Some(("https", authority)) => (authority, 443),
        Some(_) | None => return false,
    };
    let is_canonical = match split_address(authority) {
        Some((_, port)) => port != default_port && authority.ends_with(&format!(":{port}")),
        None => split_address(&format!("{authority}:{default_port}")).is_some(),
    };
    is_canonical && !text.bytes().any(|byte| byte.is_ascii_uppercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_a_browser_sends_is_an_origin() {
        for text in ["https://shop.example", "http://localhost:5173", "http://[::1]", "http://10.0.0.1:443"] {
            assert!(is_origin(text), "{text}");
        }
        for text in
            ["*", "null", "a.example", "ftp://a", "https://", "https://*.a", "https://a/", "https://A"]
        {
            assert!(!is_origin(text), "{text}");
        }
        for text in ["https://a:443", "http://a:80", "http://a:081", "http://a:", "http://user@a"] {
            assert!(!is_origin(text), "{text}");
        }
    }
}
