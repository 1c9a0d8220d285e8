//! The synchronous methods for JSON values, queries, range deletes and indexes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use krita_json::{Aggregation, Path};
use serde::Serialize;

use super::{Client, Snapshot, Threads, Transaction};
use crate::aggregate::Aggregates;
use crate::client::indexes::{Index, IndexCheck, IndexDefinition};
use crate::error::Result;
use crate::expiry::Record;
use crate::protocol::query::RangeDelete;
use crate::query::{Explanation, Query, QueryPage};
use crate::types::{Patch, ScanItem, ScanOptions, WriteOptions, Written};

/// The synchronous version of [`crate::QueryResults`], as an iterator.
#[derive(Debug)]
pub struct QueryResults {
    results: crate::QueryResults,
    runtime: Arc<Threads>,
}

forward! { async QueryResults.results:
    pub fn next_record(&mut self) -> Option<Result<(Bytes, Record)>>;
    pub fn next_page(&mut self) -> Option<Result<QueryPage>>;
}

forward! { sync QueryResults.results:
    pub fn cursor(&self) -> Option<&str>;
    pub fn explanation(&self) -> &Explanation;
}

impl Iterator for QueryResults {
    type Item = Result<ScanItem>;

    fn next(&mut self) -> Option<Self::Item> {
        self.runtime.block_on(self.results.next())
    }
}

impl Client {
    /// See [`crate::Client::query`].
    pub fn query(&self, query: Query) -> QueryResults {
        QueryResults { results: self.client.query(query), runtime: self.runtime.clone() }
    }

    /// See [`crate::Client::scan_reverse`].
    pub fn scan_reverse(&self, options: ScanOptions) -> QueryResults {
        QueryResults { results: self.client.scan_reverse(options), runtime: self.runtime.clone() }
    }
}

forward! { async Client.client:
    pub fn put_json(&self, key: impl Into<Bytes>, value: &(impl Serialize + ?Sized)) -> Result<Written>;
    pub fn patch(&self, key: impl Into<Bytes>, patch: impl Into<Bytes>) -> Result<Written>;
    pub fn apply_patch(&self, patch: Patch) -> Result<Written>;
    pub fn patch_with(&self, key: impl Into<Bytes>, patch: impl Into<Bytes>, options: WriteOptions) -> Result<Written>;
    pub fn query_page(&self, query: Query) -> Result<QueryPage>;
    pub fn count(&self, query: impl Into<Query>) -> Result<u64>;
    pub fn aggregate(&self, query: impl Into<Query>, aggregation: &Aggregation) -> Result<Aggregates>;
    pub fn count_explained(&self, query: impl Into<Query>) -> Result<(u64, Explanation)>;
    pub fn delete_to_end(&self, delete: &mut RangeDelete) -> Result<u64>;
    pub fn delete_prefix(&self, prefix: impl Into<Bytes>) -> Result<u64>;
    pub fn delete_range(&self, start: impl Into<Bytes>, end: impl Into<Bytes>) -> Result<u64>;
    pub fn delete_next(&self, delete: &mut RangeDelete) -> Result<()>;
    pub fn create_index(&self, name: &str, prefix: impl Into<Bytes>, field: &Path) -> Result<()>;
    pub fn create_index_with(&self, name: &str, definition: IndexDefinition) -> Result<()>;
    #[doc(hidden)]
    pub fn declare_index(&self, name: &str, definition: IndexDefinition) -> Result<()>;
    pub fn list_indexes(&self) -> Result<Vec<Index>>;
    pub fn index(&self, name: &str) -> Result<Option<Index>>;
    pub fn drop_index(&self, name: &str) -> Result<()>;
    pub fn wait_for_index(&self, name: &str, timeout: Duration) -> Result<Index>;
    pub fn wait_for_index_with(&self, name: &str, timeout: Duration, on_progress: impl FnMut(&Index)) -> Result<Index>;
    pub fn verify_index(&self, name: &str) -> Result<Vec<(u32, Result<IndexCheck>)>>;
    pub fn verify_index_on(&self, name: &str, shards: Vec<u32>) -> Vec<(u32, Result<IndexCheck>)>;
}

impl Snapshot {
    /// See [`crate::Snapshot::query`].
    pub fn query(&self, query: Query) -> QueryResults {
        QueryResults { results: self.snapshot.query(query), runtime: self.runtime.clone() }
    }

    /// See [`crate::Snapshot::scan_reverse`].
    pub fn scan_reverse(&self, options: ScanOptions) -> QueryResults {
        QueryResults { results: self.snapshot.scan_reverse(options), runtime: self.runtime.clone() }
    }
}

forward! { async Snapshot.snapshot:
    pub fn query_page(&self, query: Query) -> Result<QueryPage>;
    pub fn count(&self, query: impl Into<Query>) -> Result<u64>;
    pub fn aggregate(&self, query: impl Into<Query>, aggregation: &Aggregation) -> Result<Aggregates>;
    pub fn count_explained(&self, query: impl Into<Query>) -> Result<(u64, Explanation)>;
}

forward! { async Transaction.transaction:
    pub fn patch(&mut self, key: impl Into<Bytes>, patch: impl Into<Bytes>) -> Result<()>;
    pub fn patch_with(&mut self, patch: Patch) -> Result<()>;
    pub fn query(&mut self, query: Query) -> Result<Vec<(Bytes, Bytes)>>;
    pub fn count(&mut self, query: impl Into<Query>) -> Result<u64>;
    pub fn aggregate(&mut self, query: impl Into<Query>, aggregation: &Aggregation) -> Result<Aggregates>;
    pub fn scan_reverse(&mut self, options: ScanOptions) -> Result<Vec<(Bytes, Bytes)>>;
}

forward! { sync Transaction.transaction:
    pub fn put_json(&mut self, key: impl Into<Bytes>, value: &(impl Serialize + ?Sized)) -> Result<()>;
}
