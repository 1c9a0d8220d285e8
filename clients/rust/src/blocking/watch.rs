//! The synchronous methods for watching and waiting.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::{Client, Threads};
use crate::error::Result;
use crate::expiry::Record;
use crate::watch::{Change, Pause, WatchOptions, WatchPage};

/// The synchronous version of [`crate::Watch`], as an iterator.
#[derive(Debug)]
pub struct Watch {
    watch: crate::Watch,
    runtime: Arc<Threads>,
}

forward! { async Watch.watch:
    /// An idle watch returns a page every [`WatchOptions::progress_interval`].
    pub fn next_page(&mut self) -> Result<WatchPage>;
    pub fn current_version(&mut self, timeout: impl Into<Option<Duration>>) -> Result<u64>;
}

forward! { sync Watch.watch:
    pub fn cursor(&self) -> Option<&str>;
    pub fn pause(&self) -> Option<&Pause>;
}

impl Iterator for Watch {
    type Item = Result<Change>;

    fn next(&mut self) -> Option<Self::Item> {
        self.runtime.block_on(self.watch.next())
    }
}

impl Client {
    /// See [`crate::Client::watch`].
    pub fn watch(&self, options: WatchOptions) -> Result<Watch> {
        let watch = self.runtime.block_on(self.client.watch(options))?;
        Ok(Watch { watch, runtime: self.runtime.clone() })
    }
}

forward! { async Client.client:
    pub fn wait(&self, key: impl Into<Bytes>, after_version: u64, timeout: Duration) -> Result<Option<Record>>;
}
