//! The token of Krita's drivers. It follows its file before a node rejects it, so a rotation fails no request.

use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use kritaclient::Options;
use kritaclient::node_file::read_token;

const RELOAD_INTERVAL: Duration = Duration::from_millis(200);

/// A secret that all threads share. It is empty if there is no token.
#[derive(Debug, Default)]
pub struct Token {
    secret: RwLock<String>,
    rotations: AtomicU32,
}

impl Token {
    pub(super) fn of(options: &Options) -> Arc<Self> {
        let token = Arc::new(Self { secret: RwLock::new(options.token.clone()), ..Self::default() });
        if let Some(file) = options.followed_token_file().map(Path::to_owned) {
            let weak = Arc::downgrade(&token);
            std::thread::spawn(move || {
                while let Some(token) = weak.upgrade() {
                    token.update(read_token(&file).unwrap_or_default());
                    std::thread::sleep(RELOAD_INTERVAL);
                }
            });
        }
        token
    }

    pub(super) fn secret(&self) -> String {
        self.secret.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The value of the header `authorization`.
    pub(super) fn bearer(&self) -> Option<String> {
        let secret = self.secret.read().unwrap_or_else(PoisonError::into_inner);
        (!secret.is_empty()).then(|| format!("Bearer {secret}"))
    }

    /// How often the secret has changed.
    pub(super) fn rotations(&self) -> u32 {
        self.rotations.load(Ordering::Acquire)
    }

    fn update(&self, secret: String) {
        // The file may be missing or empty while it is being rewritten.
        if !secret.is_empty() && secret != self.secret() {
            *self.secret.write().unwrap_or_else(PoisonError::into_inner) = secret;
            self.rotations.fetch_add(1, Ordering::Release);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_secret_is_a_rotation() {
        let token = Token::of(&Options::new("c", ["n:1"]).token("old"));
        for secret in ["old", "", "new", "new", ""] {
            token.update(secret.to_owned());
        }
        assert_eq!((token.bearer().as_deref(), token.rotations()), (Some("Bearer new"), 1));
    }
}
