//! The token that a client presents. One that came from a file or a callback is loaded again when a node rejects it.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use krita_proto::error::ErrorCode;

use crate::error::{Error, Result};
use crate::node_file::read_token;
use crate::options::Options;

/// Far more than any token needs, and far less than a frame.
const TOKEN_BYTES_MAX: usize = 64 * 1024;

type Loading = BoxFuture<'static, Result<String, String>>;

/// See [`Options::token_callback`].
#[derive(Clone)]
pub(crate) struct TokenCallback(pub(crate) Arc<dyn Fn() -> Loading + Send + Sync>);

impl std::fmt::Debug for TokenCallback {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TokenCallback")
    }
}

/// The current token of all connections of a client.
#[derive(Debug)]
pub(crate) struct TokenSource {
    /// With a callback, it is empty while a call is due.
    current: Mutex<String>,
    file: Option<PathBuf>,
    /// It is locked during a call, so that concurrent handshakes share the result.
    callback: Option<tokio::sync::Mutex<TokenCallback>>,
    timeout: Duration,
}

impl TokenSource {
    pub(crate) fn new(options: &Options) -> Self {
        let callback = options.token_callback.clone().filter(|_| options.token.is_empty());
        Self {
            current: Mutex::new(options.token.clone()),
            file: options.followed_token_file().map(PathBuf::from),
            callback: callback.map(tokio::sync::Mutex::new),
            timeout: options.timeout,
        }
    }

    /// Returns the token for a handshake. A failed callback counts as an outage, so watches and workers outlast it.
    pub(crate) async fn load(&self) -> Result<String> {
        let Some(callback) = &self.callback else { return Ok(self.current()) };
        let callback = callback.lock().await;
        let known = self.current();
        if !known.is_empty() {
            return Ok(known);
        }
        let loading = (callback.0)();
        let reason = match tokio::time::timeout(self.timeout, loading).await {
            Ok(Ok(token)) if (1..=TOKEN_BYTES_MAX).contains(&token.trim().len()) => {
                let token = token.trim().to_owned();
                String::clone_from(&mut self.current.lock().unwrap_or_else(PoisonError::into_inner), &token);
                return Ok(token);
            }
            Ok(Ok(_)) => format!("it must have 1 to {TOKEN_BYTES_MAX} bytes"),
            Ok(Err(reason)) => reason,
            Err(_) => "the callback timed out".to_owned(),
        };
        Err(Error::new(ErrorCode::Unavailable, format!("cannot load the token: {reason}")))
    }

    pub(crate) fn current(&self) -> String {
        self.current.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Reads the file again or makes the callback due, and returns whether there may be another token to try.
    pub(crate) fn replace(&self, rejected: &str) -> bool {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        if *current == rejected && self.callback.is_some() {
            current.clear();
        }
        // The file may be missing or empty while it is being rewritten.
        if *current == rejected
            && let Some(Ok(token)) = self.file.as_deref().map(read_token)
            && !token.is_empty()
        {
            *current = token;
        }
        *current != rejected
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_token_from_the_file_follows_the_file() {
        let file = std::env::temp_dir().join(format!("krita-client-token-{}", std::process::id()));
        std::fs::write(&file, "old\n").unwrap();
        let mut options = Options::new("c", ["n:1"]).token_file(&file).unwrap();
        let source = TokenSource::new(&options);
        assert!(!source.replace("old"));
        std::fs::write(&file, "").unwrap();
        assert!(!source.replace("old"));
        std::fs::write(&file, "new\n").unwrap();
        assert!(source.replace("old"));
        assert_eq!(source.current(), "new");

        assert!(!TokenSource::new(&options.clone().token("old")).replace("old"));
        options.token = "assigned".to_owned();
        assert!(!TokenSource::new(&options).replace("assigned"));
        std::fs::remove_file(&file).unwrap();
    }
}
