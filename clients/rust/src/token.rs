//! The token that a client presents. One that came from a file is read again when a node rejects it.

use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};

use crate::node_file::read_token;
use crate::options::Options;

/// The current token of all connections of a client.
#[derive(Debug)]
pub(crate) struct TokenSource {
    current: Mutex<String>,
    file: Option<PathBuf>,
}

impl TokenSource {
    pub(crate) fn new(options: &Options) -> Self {
        // A program that has assigned another token must not fall back to the file's, which may be the admin's.
        let file = options.token_file.clone().filter(|(_, read)| *read == options.token);
        Self { current: Mutex::new(options.token.clone()), file: file.map(|(path, _)| path) }
    }

    pub(crate) fn current(&self) -> String {
        self.current.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Reads the file again, and returns whether there is another token to try.
    pub(crate) fn replace(&self, rejected: &str) -> bool {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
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
