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

impl Watch {
    /// See [`crate::Watch::next_page`]. An idle watch returns a page every [`WatchOptions::progress_interval`].
    pub fn next_page(&mut self) -> Result<WatchPage> {
        self.runtime.block_on(self.watch.next_page())
    }

    /// See [`crate::Watch::cursor`].
    pub fn cursor(&self) -> Option<&str> {
        self.watch.cursor()
    }

    /// See [`crate::Watch::current_version`].
    #[doc(hidden)]
    pub fn current_version(&mut self, timeout: Duration) -> Result<u64> {
        self.runtime.block_on(self.watch.current_version(timeout))
    }

    /// See [`crate::Watch::pause`].
    pub fn pause(&self) -> Option<&Pause> {
        self.watch.pause()
    }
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

    /// See [`crate::Client::wait`].
    pub fn wait(
        &self,
        key: impl Into<Bytes>,
        after_version: u64,
        timeout: Duration,
    ) -> Result<Option<Record>> {
        self.runtime.block_on(self.client.wait(key, after_version, timeout))
    }
}
