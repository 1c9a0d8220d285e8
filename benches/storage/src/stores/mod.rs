//! The common interface of the stores that are compared.
//!
//! Each is configured as its authors advise for small, durable values: one flush per batch before it is acknowledged,
//! zstd for documents, and the same memory budget. Each store's `settings` function lists its other settings, and every
//! report includes them.

pub mod krita;
#[cfg(feature = "rocksdb")]
pub mod rocksdb;

use std::error::Error;
use std::future::Future;
use std::path::Path;
use std::time::Duration;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use crate::work::Put;

/// An error of any type. It ends the measurement, and is printed.
pub type Failure = Box<dyn Error>;

/// Which store.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StoreKind {
    /// Krita's engine.
    Krita,
    /// RocksDB: a log-structured merge tree in C++.
    Rocksdb,
    /// RocksDB with key-value separation (BlobDB).
    RocksdbBlobs,
}

impl StoreKind {
    /// The name in tables and directory names.
    pub fn name(self) -> &'static str {
        match self {
            Self::Krita => "krita",
            Self::Rocksdb => "rocksdb",
            Self::RocksdbBlobs => "rocksdb-blobs",
        }
    }
}

/// The memory that a store may use. All stores get the same budget.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Budget {
    /// Bytes of cache for blocks and values.
    pub cache_bytes: u64,
    /// Bytes of memtables at which a flush starts. They keep growing while flushes lag.
    pub memtable_bytes: u64,
}

/// Opens a store.
pub trait Opener {
    /// The type of store that this opener opens.
    type Store: Store;

    /// Opens or creates the store in `directory`. On return, recovery is complete.
    fn open(&self, directory: &Path, budget: Budget) -> impl Future<Output = Result<Self::Store, Failure>>;

    /// Sleeps while the store's background work continues, on its own threads or on this executor.
    fn wait(&self, duration: Duration) -> impl Future<Output = ()>;
}

/// An open store.
pub trait Store {
    /// Writes the whole batch, and returns once it is durable. Orders must be new, and get their index entries.
    fn write(&mut self, batch: Vec<Put>) -> impl Future<Output = Result<(), Failure>>;

    /// Like [`Store::write`], for existing orders. Their stale index entries are gone after the next flush.
    fn overwrite_orders(&mut self, batch: Vec<Put>) -> impl Future<Output = Result<(), Failure>>;

    /// Deletes all orders by their prefix, with their index entries. Durable on return.
    fn delete_orders(&mut self) -> impl Future<Output = Result<(), Failure>>;

    /// Counts the index entries.
    fn index_entries(&self) -> impl Future<Output = Result<u64, Failure>>;

    /// Writes the memtables to disk, so that a phase pays for the work that it has deferred.
    fn flush(&self) -> impl Future<Output = Result<(), Failure>>;

    /// The size of the runs, or of the SST and blob files.
    fn table_bytes(&self) -> Result<u64, Failure>;

    /// The value of a key.
    fn get(&self, key: &[u8]) -> impl Future<Output = Result<Option<Vec<u8>>, Failure>>;

    /// Reads every key and value. Returns the number of keys and the total size of the values.
    fn scan(&self) -> impl Future<Output = Result<(u64, u64), Failure>>;

    /// Bytes written only to preallocate files, which happens once per file.
    fn preparation_bytes(&self) -> u64 {
        0
    }

    /// Bytes written since opening, by purpose, if the store reports them.
    fn written_for(&self) -> Vec<(&'static str, u64)> {
        Vec::new()
    }

    /// Shuts the store down cleanly, and releases its resources.
    fn close(self) -> impl Future<Output = Result<(), Failure>>;
}
