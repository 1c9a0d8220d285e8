//! Typed access through the async client, its snapshots and its transactions.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_core::Stream;
use krita_json::Aggregation;
use krita_proto::queue_keys::is_queue_key;

use super::{Decoded, Keyspace, Typed, TypedChange, TypedItem, is_of_queue};
use crate::aggregate::Aggregates;
use crate::client::Client;
use crate::client::query::QueryResults;
use crate::codec::Codec;
use crate::error::Result;
use crate::expiry::Expiry;
use crate::query::{Direction, Query, QueryPage};
use crate::scan::Scan;
use crate::snapshot::Snapshot;
use crate::transaction::Transaction;
use crate::types::{Condition, Deleted, ScanOptions, WriteOptions, Written};
use crate::watch::{Watch, WatchOptions};

impl Client {
    /// Returns typed access to the keys that start with `prefix`; see [`Typed`].
    pub fn typed<C: Codec>(&self, prefix: impl Into<Bytes>, codec: C) -> Typed<Self, C> {
        Typed::new(self.clone(), prefix.into(), codec)
    }
}

impl<C: Codec> Typed<Client, C> {
    /// See [`Client::get`].
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<TypedItem<C::Value>>> {
        let key = self.key(key);
        let record = self.store.get_record(key.clone()).await?;
        self.keys.found(key, record)
    }

    /// See [`Client::put`].
    pub async fn put(&self, key: impl AsRef<[u8]>, value: &C::Value) -> Result<Written> {
        self.put_with(key, value, Expiry::Never, WriteOptions::default()).await
    }

    /// See [`Client::put_expiring_with`].
    pub async fn put_with(
        &self,
        key: impl AsRef<[u8]>,
        value: &C::Value,
        expiry: impl Into<Expiry>,
        options: WriteOptions,
    ) -> Result<Written> {
        let (key, value) = self.keys.encode(key.as_ref(), value)?;
        if self.keys.must_check(&options.condition) {
            let current = self.store.get_record(key.clone()).await?;
            Keyspace::<C>::check_replaceable(&key, current)?;
        }
        self.store.put_expiring_with(key, value, expiry, options).await
    }

    /// See [`Client::delete`].
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<Deleted> {
        self.store.delete(self.key(key)).await
    }

    /// See [`Client::scan`].
    pub fn scan(&self, options: ScanOptions) -> Decoded<Scan, C> {
        self.keys.decoding(self.store.scan(self.keys.scan(options)).without_queues())
    }

    /// See [`Client::query`].
    pub fn query(&self, query: Query) -> Decoded<QueryResults, C> {
        self.keys.decoding(self.store.query(self.keys.query(query)))
    }

    /// See [`Client::query_page`].
    pub async fn query_page(&self, query: Query) -> Result<QueryPage<TypedItem<C::Value>>> {
        self.keys.page(self.store.query_page(self.keys.query(query)).await?)
    }

    /// See [`Client::count`].
    pub async fn count(&self, query: impl Into<Query>) -> Result<u64> {
        self.store.count(self.keys.query(query.into())).await
    }

    /// See [`Client::aggregate`].
    pub async fn aggregate(&self, query: impl Into<Query>, aggregation: &Aggregation) -> Result<Aggregates> {
        self.store.aggregate(self.keys.query(query.into()), aggregation).await
    }

    /// See [`Client::watch`].
    pub async fn watch(&self, options: WatchOptions) -> Result<Decoded<Watch, C>> {
        Ok(self.keys.decoding(self.store.watch(self.keys.watch(options)).await?))
    }
}

impl<C: Codec> Typed<Snapshot, C> {
    /// See [`Snapshot::get`].
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<TypedItem<C::Value>>> {
        let key = self.key(key);
        let record = self.store.get_record(key.clone()).await?;
        self.keys.found(key, record)
    }

    /// See [`Snapshot::scan`].
    pub fn scan(&self, options: ScanOptions) -> Decoded<Scan, C> {
        self.keys.decoding(self.store.scan(self.keys.scan(options)).without_queues())
    }

    /// See [`Snapshot::query`].
    pub fn query(&self, query: Query) -> Decoded<QueryResults, C> {
        self.keys.decoding(self.store.query(self.keys.query(query)))
    }

    /// See [`Snapshot::query_page`].
    pub async fn query_page(&self, query: Query) -> Result<QueryPage<TypedItem<C::Value>>> {
        self.keys.page(self.store.query_page(self.keys.query(query)).await?)
    }

    /// See [`Snapshot::count`].
    pub async fn count(&self, query: impl Into<Query>) -> Result<u64> {
        self.store.count(self.keys.query(query.into())).await
    }

    /// See [`Snapshot::aggregate`].
    pub async fn aggregate(&self, query: impl Into<Query>, aggregation: &Aggregation) -> Result<Aggregates> {
        self.store.aggregate(self.keys.query(query.into()), aggregation).await
    }
}

impl<C: Codec> Typed<&mut Transaction, C> {
    /// See [`Transaction::get`].
    pub async fn get(&mut self, key: impl AsRef<[u8]>) -> Result<Option<TypedItem<C::Value>>> {
        let key = self.key(key);
        let record = self.store.get_record(key.clone()).await?;
        self.keys.found(key, record)
    }

    /// See [`Transaction::get_unvalidated`].
    pub async fn get_unvalidated(&mut self, key: impl AsRef<[u8]>) -> Result<Option<TypedItem<C::Value>>> {
        let key = self.key(key);
        let record = self.store.attempt().get_many_unvalidated(vec![key.clone()]).await?.remove(0);
        self.keys.found(key, record)
    }

    /// See [`Transaction::scan`].
    pub async fn scan(&mut self, options: ScanOptions) -> Result<Vec<TypedItem<C::Value>>> {
        self.scan_in(options, Direction::Forward).await
    }

    /// See [`Transaction::scan_reverse`].
    pub async fn scan_reverse(&mut self, options: ScanOptions) -> Result<Vec<TypedItem<C::Value>>> {
        self.scan_in(options, Direction::Reverse).await
    }

    async fn scan_in(
        &mut self,
        options: ScanOptions,
        direction: Direction,
    ) -> Result<Vec<TypedItem<C::Value>>> {
        let items = self.store.scan_records(self.keys.scan(options.clone()), direction).await?;
        if items.iter().any(|(key, _)| is_queue_key(key)) {
            // In a query, jobs do not count toward the limit.
            return self.query(Query { direction, ..options.into() }).await;
        }
        self.keys.items(items)
    }

    /// See [`Transaction::query`].
    pub async fn query(&mut self, query: Query) -> Result<Vec<TypedItem<C::Value>>> {
        let items = self.store.query_records(self.keys.query(query)).await?;
        self.keys.items(items)
    }

    /// See [`Transaction::count`].
    pub async fn count(&mut self, query: impl Into<Query>) -> Result<u64> {
        self.store.count(self.keys.query(query.into())).await
    }

    /// See [`Transaction::aggregate`].
    pub async fn aggregate(
        &mut self,
        query: impl Into<Query>,
        aggregation: &Aggregation,
    ) -> Result<Aggregates> {
        self.store.aggregate(self.keys.query(query.into()), aggregation).await
    }

    /// See [`Transaction::put`]. It fails only with a codec error.
    pub fn put(&mut self, key: impl AsRef<[u8]>, value: &C::Value) -> Result<()> {
        self.put_with(key, value, Expiry::Never, Condition::None)
    }

    /// See [`Transaction::put_expiring_if`]. It fails only with a codec error.
    pub fn put_with(
        &mut self,
        key: impl AsRef<[u8]>,
        value: &C::Value,
        expiry: impl Into<Expiry>,
        condition: Condition,
    ) -> Result<()> {
        let (key, value) = self.keys.encode(key.as_ref(), value)?;
        match self.store.seen(&key) {
            None if self.keys.must_check(&condition) => {
                self.store.check_later(&key, Keyspace::<C>::check_replaceable);
            }
            seen => Keyspace::<C>::check_replaceable(&key, seen)?,
        }
        self.store.put_expiring_if(key, value, expiry, condition);
        Ok(())
    }

    /// See [`Transaction::delete`].
    pub fn delete(&mut self, key: impl AsRef<[u8]>) {
        self.store.delete(self.keys.full(key.as_ref()));
    }
}

impl<C: Codec> Decoded<Scan, C> {
    /// See [`Scan::next`].
    pub async fn next(&mut self) -> Option<Result<TypedItem<C::Value>>> {
        Some(self.items.next_record().await?.and_then(|item| self.keys.item(item)))
    }
}

impl<C: Codec> Decoded<QueryResults, C> {
    /// See [`QueryResults::next`].
    pub async fn next(&mut self) -> Option<Result<TypedItem<C::Value>>> {
        Some(self.items.next_record().await?.and_then(|item| self.keys.item(item)))
    }
}

impl<C: Codec> Stream for Decoded<QueryResults, C> {
    type Item = Result<TypedItem<C::Value>>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Self { items, keys } = self.get_mut();
        items.poll_record(context).map(|item| Some(item?.and_then(|item| keys.item(item))))
    }
}

impl<C: Codec> Decoded<Watch, C> {
    /// See [`Watch::next`].
    pub async fn next(&mut self) -> Option<Result<TypedChange<C::Value>>> {
        loop {
            let change = self.items.next().await?;
            if !is_of_queue(&change) {
                return Some(change.and_then(|change| self.keys.change(change)));
            }
        }
    }
}

impl<C: Codec> Stream for Decoded<Watch, C> {
    type Item = Result<TypedChange<C::Value>>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Self { items, keys } = self.get_mut();
        loop {
            let change = ready!(Pin::new(&mut *items).poll_next(context));
            if !change.as_ref().is_some_and(is_of_queue) {
                return Poll::Ready(change.map(|change| keys.change(change?)));
            }
        }
    }
}
