//! Typed access through the synchronous client, its snapshots and its transactions.

use bytes::Bytes;
use krita_json::Aggregation;

use super::{Client, QueryResults, Scan, Snapshot, Transaction, Watch};
use crate::aggregate::Aggregates;
use crate::codec::Codec;
use crate::error::Result;
use crate::expiry::Expiry;
use crate::query::{Query, QueryPage};
use crate::typed::{Decoded, Keyspace, Typed, TypedChange, TypedItem, is_of_queue};
use crate::types::{Condition, Deleted, ScanOptions, WriteOptions, Written};
use crate::watch::WatchOptions;

impl Client {
    /// See [`crate::Client::typed`].
    pub fn typed<C: Codec>(&self, prefix: impl Into<Bytes>, codec: C) -> Typed<Self, C> {
        Typed::new(self.clone(), prefix.into(), codec)
    }
}

impl<C: Codec> Typed<Client, C> {
    /// See [`crate::Client::get`].
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<TypedItem<C::Value>>> {
        let key = self.key(key);
        self.keys.found(key.clone(), self.store.get_record(key)?)
    }

    /// See [`crate::Client::put`].
    pub fn put(&self, key: impl AsRef<[u8]>, value: &C::Value) -> Result<Written> {
        self.put_with(key, value, Expiry::Never, WriteOptions::default())
    }

    /// See [`crate::Client::put_expiring_with`].
    pub fn put_with(
        &self,
        key: impl AsRef<[u8]>,
        value: &C::Value,
        expiry: impl Into<Expiry>,
        options: WriteOptions,
    ) -> Result<Written> {
        let (key, value) = self.keys.encode(key.as_ref(), value)?;
        if self.keys.must_check(&options.condition) {
            let current = self.store.get_record(key.clone())?;
            Keyspace::<C>::check_replaceable(&key, current)?;
        }
        self.store.put_expiring_with(key, value, expiry, options)
    }

    /// See [`crate::Client::delete`].
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Result<Deleted> {
        self.store.delete(self.key(key))
    }

    /// See [`crate::Client::scan`].
    pub fn scan(&self, options: ScanOptions) -> Decoded<Scan, C> {
        self.keys.decoding(self.store.scan(self.keys.scan(options)).without_queues())
    }

    /// See [`crate::Client::query`].
    pub fn query(&self, query: Query) -> Decoded<QueryResults, C> {
        self.keys.decoding(self.store.query(self.keys.query(query)))
    }

    /// See [`crate::Client::query_page`].
    pub fn query_page(&self, query: Query) -> Result<QueryPage<TypedItem<C::Value>>> {
        self.keys.page(self.store.query_page(self.keys.query(query))?)
    }

    /// See [`crate::Client::count`].
    pub fn count(&self, query: impl Into<Query>) -> Result<u64> {
        self.store.count(self.keys.query(query.into()))
    }

    /// See [`crate::Client::aggregate`].
    pub fn aggregate(&self, query: impl Into<Query>, aggregation: &Aggregation) -> Result<Aggregates> {
        self.store.aggregate(self.keys.query(query.into()), aggregation)
    }

    /// See [`crate::Client::watch`].
    pub fn watch(&self, options: WatchOptions) -> Result<Decoded<Watch, C>> {
        Ok(self.keys.decoding(self.store.watch(self.keys.watch(options))?))
    }
}

impl<C: Codec> Typed<Snapshot, C> {
    /// See [`crate::Snapshot::get`].
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<TypedItem<C::Value>>> {
        let key = self.key(key);
        self.keys.found(key.clone(), self.store.get_record(key)?)
    }

    /// See [`crate::Snapshot::scan`].
    pub fn scan(&self, options: ScanOptions) -> Decoded<Scan, C> {
        self.keys.decoding(self.store.scan(self.keys.scan(options)).without_queues())
    }

    /// See [`crate::Snapshot::query`].
    pub fn query(&self, query: Query) -> Decoded<QueryResults, C> {
        self.keys.decoding(self.store.query(self.keys.query(query)))
    }

    /// See [`crate::Snapshot::query_page`].
    pub fn query_page(&self, query: Query) -> Result<QueryPage<TypedItem<C::Value>>> {
        self.keys.page(self.store.query_page(self.keys.query(query))?)
    }

    /// See [`crate::Snapshot::count`].
    pub fn count(&self, query: impl Into<Query>) -> Result<u64> {
        self.store.count(self.keys.query(query.into()))
    }

    /// See [`crate::Snapshot::aggregate`].
    pub fn aggregate(&self, query: impl Into<Query>, aggregation: &Aggregation) -> Result<Aggregates> {
        self.store.aggregate(self.keys.query(query.into()), aggregation)
    }
}

impl<C: Codec> Typed<&mut Transaction, C> {
    /// See [`crate::Transaction::get`].
    pub fn get(&mut self, key: impl AsRef<[u8]>) -> Result<Option<TypedItem<C::Value>>> {
        let Transaction { transaction, runtime } = &mut *self.store;
        runtime.block_on(Typed { store: transaction, keys: self.keys.clone() }.get(key))
    }

    /// See [`crate::Transaction::get_unvalidated`].
    pub fn get_unvalidated(&mut self, key: impl AsRef<[u8]>) -> Result<Option<TypedItem<C::Value>>> {
        let Transaction { transaction, runtime } = &mut *self.store;
        runtime.block_on(Typed { store: transaction, keys: self.keys.clone() }.get_unvalidated(key))
    }

    /// See [`crate::Transaction::scan`].
    pub fn scan(&mut self, options: ScanOptions) -> Result<Vec<TypedItem<C::Value>>> {
        let Transaction { transaction, runtime } = &mut *self.store;
        runtime.block_on(Typed { store: transaction, keys: self.keys.clone() }.scan(options))
    }

    /// See [`crate::Transaction::scan_reverse`].
    pub fn scan_reverse(&mut self, options: ScanOptions) -> Result<Vec<TypedItem<C::Value>>> {
        let Transaction { transaction, runtime } = &mut *self.store;
        runtime.block_on(Typed { store: transaction, keys: self.keys.clone() }.scan_reverse(options))
    }

    /// See [`crate::Transaction::query`].
    pub fn query(&mut self, query: Query) -> Result<Vec<TypedItem<C::Value>>> {
        let Transaction { transaction, runtime } = &mut *self.store;
        runtime.block_on(Typed { store: transaction, keys: self.keys.clone() }.query(query))
    }

    /// See [`crate::Transaction::count`].
    pub fn count(&mut self, query: impl Into<Query>) -> Result<u64> {
        self.store.count(self.keys.query(query.into()))
    }

    /// See [`crate::Transaction::aggregate`].
    pub fn aggregate(&mut self, query: impl Into<Query>, aggregation: &Aggregation) -> Result<Aggregates> {
        self.store.aggregate(self.keys.query(query.into()), aggregation)
    }

    /// See [`crate::Transaction::put`]. It fails only with a codec error.
    pub fn put(&mut self, key: impl AsRef<[u8]>, value: &C::Value) -> Result<()> {
        self.put_with(key, value, Expiry::Never, Condition::None)
    }

    /// See [`crate::Transaction::put_expiring_if`]. It fails only with a codec error.
    pub fn put_with(
        &mut self,
        key: impl AsRef<[u8]>,
        value: &C::Value,
        expiry: impl Into<Expiry>,
        condition: Condition,
    ) -> Result<()> {
        let transaction = &mut self.store.transaction;
        Typed { store: transaction, keys: self.keys.clone() }.put_with(key, value, expiry, condition)
    }

    /// See [`crate::Transaction::delete`].
    pub fn delete(&mut self, key: impl AsRef<[u8]>) {
        self.store.delete(self.keys.full(key.as_ref()));
    }
}

impl<C: Codec> Iterator for Decoded<Scan, C> {
    type Item = Result<TypedItem<C::Value>>;

    fn next(&mut self) -> Option<Self::Item> {
        Some(self.items.next_record()?.and_then(|item| self.keys.item(item)))
    }
}

impl<C: Codec> Iterator for Decoded<QueryResults, C> {
    type Item = Result<TypedItem<C::Value>>;

    fn next(&mut self) -> Option<Self::Item> {
        Some(self.items.next_record()?.and_then(|item| self.keys.item(item)))
    }
}

impl<C: Codec> Iterator for Decoded<Watch, C> {
    type Item = Result<TypedChange<C::Value>>;

    fn next(&mut self) -> Option<Self::Item> {
        Some(self.items.find(|change| !is_of_queue(change))?.and_then(|change| self.keys.change(change)))
    }
}
