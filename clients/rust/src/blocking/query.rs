//! The synchronous methods for JSON values, queries, range deletes and indexes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use krita_json::{Aggregation, Path};
use serde::Serialize;

use super::{Client, Snapshot, Threads, Transaction};
use crate::aggregate::Aggregates;
use crate::client::indexes::{Index, IndexCheck, IndexDefinition};
use crate::core::query::RangeDelete;
use crate::error::Result;
use crate::expiry::Record;
use crate::query::{Explanation, Query, QueryPage};
use crate::types::{Patch, ScanItem, ScanOptions, WriteOptions, Written};

/// The synchronous version of [`crate::QueryResults`], as an iterator.
#[derive(Debug)]
pub struct QueryResults {
    results: crate::QueryResults,
    runtime: Arc<Threads>,
}

impl QueryResults {
    /// See [`crate::QueryResults::next_record`].
    pub fn next_record(&mut self) -> Option<Result<(Bytes, Record)>> {
        self.runtime.block_on(self.results.next_record())
    }

    /// See [`crate::QueryResults::next_page`].
    pub fn next_page(&mut self) -> Option<Result<QueryPage>> {
        self.runtime.block_on(self.results.next_page())
    }

    /// See [`crate::QueryResults::cursor`].
    pub fn cursor(&self) -> Option<&str> {
        self.results.cursor()
    }

    /// See [`crate::QueryResults::explanation`].
    pub fn explanation(&self) -> &Explanation {
        self.results.explanation()
    }
}

impl Iterator for QueryResults {
    type Item = Result<ScanItem>;

    fn next(&mut self) -> Option<Self::Item> {
        self.runtime.block_on(self.results.next())
    }
}

impl Client {
    /// See [`crate::Client::put_json`].
    pub fn put_json(&self, key: impl Into<Bytes>, value: &(impl Serialize + ?Sized)) -> Result<Written> {
        self.runtime.block_on(self.client.put_json(key, value))
    }

    /// See [`crate::Client::patch`].
    pub fn patch(&self, key: impl Into<Bytes>, patch: impl Into<Bytes>) -> Result<Written> {
        self.runtime.block_on(self.client.patch(key, patch))
    }

    /// See [`crate::Client::apply_patch`].
    pub fn apply_patch(&self, patch: Patch) -> Result<Written> {
        self.runtime.block_on(self.client.apply_patch(patch))
    }

    /// See [`crate::Client::patch_with`].
    pub fn patch_with(
        &self,
        key: impl Into<Bytes>,
        patch: impl Into<Bytes>,
        options: WriteOptions,
    ) -> Result<Written> {
        self.runtime.block_on(self.client.patch_with(key, patch, options))
    }

    /// See [`crate::Client::query`].
    pub fn query(&self, query: Query) -> QueryResults {
        QueryResults { results: self.client.query(query), runtime: self.runtime.clone() }
    }

    /// See [`crate::Client::query_page`].
    pub fn query_page(&self, query: Query) -> Result<QueryPage> {
        self.runtime.block_on(self.client.query_page(query))
    }

    /// See [`crate::Client::scan_reverse`].
    pub fn scan_reverse(&self, options: ScanOptions) -> QueryResults {
        QueryResults { results: self.client.scan_reverse(options), runtime: self.runtime.clone() }
    }

    /// See [`crate::Client::count`].
    pub fn count(&self, query: impl Into<Query>) -> Result<u64> {
        self.runtime.block_on(self.client.count(query))
    }

    /// See [`crate::Client::aggregate`].
    pub fn aggregate(&self, query: impl Into<Query>, aggregation: &Aggregation) -> Result<Aggregates> {
        self.runtime.block_on(self.client.aggregate(query, aggregation))
    }

    /// See [`crate::Client::count_explained`].
    pub fn count_explained(&self, query: impl Into<Query>) -> Result<(u64, Explanation)> {
        self.runtime.block_on(self.client.count_explained(query))
    }

    /// See [`crate::Client::delete_prefix`].
    pub fn delete_prefix(&self, prefix: impl Into<Bytes>) -> Result<u64> {
        self.runtime.block_on(self.client.delete_prefix(prefix))
    }

    /// See [`crate::Client::delete_range`].
    pub fn delete_range(&self, start: impl Into<Bytes>, end: impl Into<Bytes>) -> Result<u64> {
        self.runtime.block_on(self.client.delete_range(start, end))
    }

    /// See [`crate::Client::delete_next`].
    pub fn delete_next(&self, delete: &mut RangeDelete) -> Result<()> {
        self.runtime.block_on(self.client.delete_next(delete))
    }

    /// See [`crate::Client::create_index`].
    pub fn create_index(&self, name: &str, prefix: impl Into<Bytes>, field: &Path) -> Result<()> {
        self.runtime.block_on(self.client.create_index(name, prefix, field))
    }

    /// See [`crate::Client::create_index_with`].
    pub fn create_index_with(&self, name: &str, definition: IndexDefinition) -> Result<()> {
        self.runtime.block_on(self.client.create_index_with(name, definition))
    }

    /// See [`crate::Client::list_indexes`].
    pub fn list_indexes(&self) -> Result<Vec<Index>> {
        self.runtime.block_on(self.client.list_indexes())
    }

    /// See [`crate::Client::index`].
    pub fn index(&self, name: &str) -> Result<Option<Index>> {
        self.runtime.block_on(self.client.index(name))
    }

    /// See [`crate::Client::drop_index`].
    pub fn drop_index(&self, name: &str) -> Result<()> {
        self.runtime.block_on(self.client.drop_index(name))
    }

    /// See [`crate::Client::wait_for_index`].
    pub fn wait_for_index(&self, name: &str, timeout: Duration) -> Result<Index> {
        self.runtime.block_on(self.client.wait_for_index(name, timeout))
    }

    /// See [`crate::Client::wait_for_index_with`].
    pub fn wait_for_index_with(
        &self,
        name: &str,
        timeout: Duration,
        on_progress: impl FnMut(&Index),
    ) -> Result<Index> {
        self.runtime.block_on(self.client.wait_for_index_with(name, timeout, on_progress))
    }

    /// See [`crate::Client::verify_index`].
    pub fn verify_index(&self, name: &str) -> Result<Vec<(u32, Result<IndexCheck>)>> {
        self.runtime.block_on(self.client.verify_index(name))
    }

    /// See [`crate::Client::verify_index_on`].
    pub fn verify_index_on(&self, name: &str, shards: Vec<u32>) -> Vec<(u32, Result<IndexCheck>)> {
        self.runtime.block_on(self.client.verify_index_on(name, shards))
    }
}

impl Snapshot {
    /// See [`crate::Snapshot::query`].
    pub fn query(&self, query: Query) -> QueryResults {
        QueryResults { results: self.snapshot.query(query), runtime: self.runtime.clone() }
    }

    /// See [`crate::Snapshot::query_page`].
    pub fn query_page(&self, query: Query) -> Result<QueryPage> {
        self.runtime.block_on(self.snapshot.query_page(query))
    }

    /// See [`crate::Snapshot::scan_reverse`].
    pub fn scan_reverse(&self, options: ScanOptions) -> QueryResults {
        QueryResults { results: self.snapshot.scan_reverse(options), runtime: self.runtime.clone() }
    }

    /// See [`crate::Snapshot::count`].
    pub fn count(&self, query: impl Into<Query>) -> Result<u64> {
        self.runtime.block_on(self.snapshot.count(query))
    }

    /// See [`crate::Snapshot::aggregate`].
    pub fn aggregate(&self, query: impl Into<Query>, aggregation: &Aggregation) -> Result<Aggregates> {
        self.runtime.block_on(self.snapshot.aggregate(query, aggregation))
    }

    /// See [`crate::Snapshot::count_explained`].
    pub fn count_explained(&self, query: impl Into<Query>) -> Result<(u64, Explanation)> {
        self.runtime.block_on(self.snapshot.count_explained(query))
    }
}

impl Transaction {
    /// See [`crate::Transaction::put_json`].
    pub fn put_json(&mut self, key: impl Into<Bytes>, value: &(impl Serialize + ?Sized)) -> Result<()> {
        self.transaction.put_json(key, value)
    }

    /// See [`crate::Transaction::patch`].
    pub fn patch(&mut self, key: impl Into<Bytes>, patch: impl Into<Bytes>) -> Result<()> {
        self.runtime.block_on(self.transaction.patch(key, patch))
    }

    /// See [`crate::Transaction::patch_with`].
    pub fn patch_with(&mut self, patch: Patch) -> Result<()> {
        self.runtime.block_on(self.transaction.patch_with(patch))
    }

    /// See [`crate::Transaction::query`].
    pub fn query(&mut self, query: Query) -> Result<Vec<(Bytes, Bytes)>> {
        self.runtime.block_on(self.transaction.query(query))
    }

    /// See [`crate::Transaction::count`].
    pub fn count(&mut self, query: impl Into<Query>) -> Result<u64> {
        self.runtime.block_on(self.transaction.count(query))
    }

    /// See [`crate::Transaction::aggregate`].
    pub fn aggregate(&mut self, query: impl Into<Query>, aggregation: &Aggregation) -> Result<Aggregates> {
        self.runtime.block_on(self.transaction.aggregate(query, aggregation))
    }

    /// See [`crate::Transaction::scan_reverse`].
    pub fn scan_reverse(&mut self, options: ScanOptions) -> Result<Vec<(Bytes, Bytes)>> {
        self.runtime.block_on(self.transaction.scan_reverse(options))
    }
}
