//! Rejects a URL where a path is expected. The operating system takes `s3://bucket/x` for the relative path
//! `s3:/bucket/x`, so a command would otherwise report success for files on the local disk.
//!
//! The command lines, the node's configuration and the clients' options all use [`check_local`].

use std::path::Path;

/// A URL was given instead of a path. The message completes the sentence "X must be ...".
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "a local path, not a URL; for a local file or directory named {scheme}:, start the path with ./{scheme}:/"
)]
pub struct NotLocal {
    scheme: String,
}

/// Checks that `path` does not start with `scheme://` or `file:/`.
///
/// # Errors
/// The path is a URL.
pub fn check_local(path: impl AsRef<Path>) -> Result<(), NotLocal> {
    let text = path.as_ref().to_string_lossy();
    let Some((scheme, rest)) = text.trim_start().split_once(":/") else { return Ok(()) };
    // A scheme needs at least two characters, because a single letter is a Windows drive.
    let is_scheme = scheme.len() > 1
        && scheme.starts_with(|c: char| c.is_ascii_alphabetic())
        && scheme.chars().all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c));
    if is_scheme && (rest.starts_with('/') || scheme.eq_ignore_ascii_case("file")) {
        return Err(NotLocal { scheme: scheme.to_owned() });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_rejected() {
        for url in
            ["s3://b/x", "GS://b", "https://h/x?a=1", "file:///tmp/x", "file:/tmp/x", "git+ssh://h", " s3://"]
        {
            assert!(check_local(url).is_err(), "{url}");
        }
        assert!(check_local("s3://b/x").unwrap_err().to_string().ends_with("start the path with ./s3:/"));
    }

    #[test]
    fn paths_with_colons_are_accepted() {
        for path in
            ["", "-", "./s3://b/x", "s3:/b/x", "/mnt/s3://b", "a/b://c", "C://data", "12:00://x", "a:b"]
        {
            assert_eq!(check_local(path), Ok(()), "{path}");
        }
    }
}
