//! Keeps queues consistent during a restore: a leader must not move the jobs of a partition that is half restored.
//!
//! A key pauses a partition, so the pause outlasts an interrupted restore, and the next one ends it.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use krita_proto::queue_restore::{pause_key, restored_key, with_commit_version};
use krita_toolkit::chunks::{self, CHUNK_KEYS, OnTimeout};
use kritaclient::blocking::Client;
use kritaclient::{Error, Expiry};

use crate::part::Record;

/// The partitions that one restore pauses.
pub(super) struct Pauses<'a> {
    client: &'a Client,
    on_timeout: OnTimeout,
    keys: Mutex<Keys>,
}

#[derive(Default)]
struct Keys {
    all: BTreeSet<Bytes>,
    unwritten: Vec<Bytes>,
}

impl<'a> Pauses<'a> {
    pub(super) fn new(client: &'a Client, on_timeout: OnTimeout) -> Self {
        Self { client, on_timeout, keys: Mutex::default() }
    }

    /// Adds the partition to which a key belongs, if any. Returns whether restores write the key themselves, so that
    /// it must be neither copied nor compared.
    pub(crate) fn add(&self, key: &[u8]) -> bool {
        self.insert(key, false)
    }

    /// Like [`Self::add`], and also protects the partition from earlier purges. It must precede any `add`.
    pub(super) fn add_restored(&self, key: &[u8]) -> bool {
        self.insert(key, true)
    }

    fn insert(&self, key: &[u8], is_restored: bool) -> bool {
        let Some((pause, restored)) = pause_key(key).zip(restored_key(key)) else { return false };
        let mut keys = self.keys.lock().unwrap_or_else(PoisonError::into_inner);
        if keys.all.insert(pause.clone()) {
            keys.unwritten.push(pause.clone());
            keys.unwritten.extend(is_restored.then(|| restored.clone()));
        }
        pause == key || restored == key
    }

    /// Returns once all partitions that were added are paused.
    pub(super) fn begin(&self) -> Result<(), Error> {
        let mut keys = self.keys.lock().unwrap_or_else(PoisonError::into_inner);
        for chunk in keys.unwritten.chunks(CHUNK_KEYS) {
            let puts = chunk.iter().map(|key| (key.clone(), Bytes::new(), Expiry::Never));
            chunks::put(self.client, puts.collect(), self.on_timeout)?;
        }
        keys.unwritten.clear();
        Ok(())
    }

    /// Lets all partitions that were added continue, including those that an earlier restore has paused.
    pub(super) fn end(&self) -> Result<(), Error> {
        let keys: Vec<Bytes> =
            self.keys.lock().unwrap_or_else(PoisonError::into_inner).all.iter().cloned().collect();
        keys.chunks(CHUNK_KEYS)
            .find_map(|chunk| chunks::delete(self.client, chunk.to_vec(), self.on_timeout).left)
            .map_or(Ok(()), Err)
    }
}

/// Stores the version of a new job in its value, because the restored key gets another. Leaves other records alone.
pub(crate) fn keep_order(record: Record) -> Record {
    let job = record.value.as_ref().and_then(|value| with_commit_version(&record.key, value, record.version));
    Record { value: job.or(record.value), ..record }
}
