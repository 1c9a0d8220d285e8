//! Validates the entries of `cors_origins`.

use super::keys::split_address;

/// The maximum number of entries in `cors_origins`.
pub(super) const ORIGINS_MAX: usize = 64;

/// Whether a browser could send exactly this text in an `Origin` header. Any other entry would never match, and no
/// error would show that.
pub(super) fn is_origin(text: &str) -> bool {
    let (authority, default_port) = match text.split_once("://") {
        Some(("http", authority)) => (authority, 80),
        Some(("https", authority)) => (authority, 443),
        // A page either cannot have one of these schemes, or sends the origin "null".
        Some(("ws" | "wss" | "ftp" | "file", _)) | None => return false,
        Some((scheme, authority)) => return is_app_origin(scheme, authority),
    };
    let is_canonical = match split_address(authority) {
        Some((_, port)) => port != default_port && authority.ends_with(&format!(":{port}")),
        None => split_address(&format!("{authority}:{default_port}")).is_some(),
    };
    is_canonical && !text.bytes().any(|byte| byte.is_ascii_uppercase())
}

/// Whether this is the origin of an app or a browser extension. In such an origin the host keeps its case, and the
/// scheme has no default port.
fn is_app_origin(scheme: &str, authority: &str) -> bool {
    let is_scheme = scheme.starts_with(|letter: char| letter.is_ascii_lowercase())
        && scheme
            .bytes()
            .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"+-.".contains(&byte));
    is_scheme && (split_address(authority).is_some() || split_address(&format!("{authority}:1")).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn app_and_extension_schemes_are_accepted() {
        for text in
            ["capacitor://localhost", "app://.", "tauri://localhost:80", "safari-web-extension://0A1B-2C"]
        {
            assert!(is_origin(text), "{text}");
        }
        for text in ["file://", "HTTP://a", "App://a", "://a", "app://", "app://a/", "chrome-extension://*"] {
            assert!(!is_origin(text), "{text}");
        }
    }

    #[test]
    fn only_canonical_origins_are_accepted() {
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
