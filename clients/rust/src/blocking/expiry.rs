//! The synchronous methods for deadlines and locks.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::{Client, Scan, Snapshot, Threads, Transaction, may_block};
use crate::core::lock::LockOptions;
use crate::error::{Error, Result};
use crate::expiry::{Expiry, Record, RecordRead, Touch};
use crate::lock::Fence;
use crate::types::{Condition, ReadOptions, WriteOptions, Written};

/// The synchronous version of [`crate::Lock`]. The client's background thread renews it.
///
/// Dropping it waits for the release, so that a program that exits next does not leave the lock held. It logs a
/// warning if the lock had been lost.
#[derive(Debug)]
pub struct Lock {
    /// The async lock, or `None` once it is released.
    lock: Option<crate::Lock>,
    fence: Fence,
    runtime: Arc<Threads>,
}

impl Lock {
    /// See [`crate::Lock::fence`].
    pub fn fence(&self) -> &Fence {
        &self.fence
    }

    /// See [`crate::Lock::is_held`].
    pub fn is_held(&self) -> bool {
        self.fence.is_held()
    }

    /// Waits up to `timeout` for the lock to be lost. Returns the reason, or `None` if it is still held.
    pub fn wait_lost(&self, timeout: Duration) -> Option<Error> {
        self.runtime.block_on(async { tokio::time::timeout(timeout, self.fence.lost()).await.ok() })
    }

    /// See [`crate::Lock::release`].
    pub fn release(mut self) -> Result<bool> {
        self.release_once()
    }

    fn release_once(&mut self) -> Result<bool> {
        self.lock.take().map_or(Ok(false), |lock| self.runtime.block_on(lock.release()))
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        // If this thread must not block, dropping the inner lock releases it in the background.
        if may_block() {
            let _logged = self.release_once();
        }
    }
}

impl Client {
    /// See [`crate::Client::put_expiring`].
    pub fn put_expiring(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        expiry: impl Into<Expiry>,
    ) -> Result<Written> {
        self.runtime.block_on(self.client.put_expiring(key, value, expiry))
    }

    /// See [`crate::Client::put_expiring_with`].
    pub fn put_expiring_with(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        expiry: impl Into<Expiry>,
        options: WriteOptions,
    ) -> Result<Written> {
        self.runtime.block_on(self.client.put_expiring_with(key, value, expiry, options))
    }

    /// See [`crate::Client::put_many_expiring`].
    pub fn put_many_expiring(&self, puts: Vec<(Bytes, Bytes, Expiry)>) -> Vec<Result<Written>> {
        self.runtime.block_on(self.client.put_many_expiring(puts))
    }

    /// See [`crate::Client::touch`].
    pub fn touch(&self, key: impl Into<Bytes>, ttl: Duration) -> Result<bool> {
        self.runtime.block_on(self.client.touch(key, ttl))
    }

    /// See [`crate::Client::persist`].
    pub fn persist(&self, key: impl Into<Bytes>) -> Result<bool> {
        self.runtime.block_on(self.client.persist(key))
    }

    /// See [`crate::Client::touch_with`].
    pub fn touch_with(&self, touch: Touch) -> Result<Option<Written>> {
        self.runtime.block_on(self.client.touch_with(touch))
    }

    /// See [`crate::Client::get_record`].
    pub fn get_record(&self, key: impl Into<Bytes>) -> Result<Option<Record>> {
        self.runtime.block_on(self.client.get_record(key))
    }

    /// See [`crate::Client::read_record_with`].
    pub fn read_record_with(&self, key: impl Into<Bytes>, options: ReadOptions) -> Result<RecordRead> {
        self.runtime.block_on(self.client.read_record_with(key, options))
    }

    /// See [`crate::Client::read_records_with`].
    pub fn read_records_with(&self, keys: Vec<Bytes>, options: ReadOptions) -> Vec<Result<RecordRead>> {
        self.runtime.block_on(self.client.read_records_with(keys, options))
    }

    /// See [`crate::Client::get_records_together`].
    pub fn get_records_together(&self, keys: Vec<Bytes>) -> Result<Vec<Option<Record>>> {
        self.runtime.block_on(self.client.get_records_together(keys))
    }

    /// See [`crate::Client::lock`].
    pub fn lock(&self, key: impl Into<Bytes>, ttl: Duration) -> Result<Lock> {
        self.runtime.block_on(self.client.lock(key, ttl)).map(|lock| self.wrap(lock))
    }

    /// See [`crate::Client::try_lock`].
    pub fn try_lock(&self, key: impl Into<Bytes>, ttl: Duration) -> Result<Option<Lock>> {
        Ok(self.runtime.block_on(self.client.try_lock(key, ttl))?.map(|lock| self.wrap(lock)))
    }

    /// See [`crate::Client::lock_with`].
    pub fn lock_with(&self, key: impl Into<Bytes>, options: LockOptions) -> Result<Option<Lock>> {
        Ok(self.runtime.block_on(self.client.lock_with(key, options))?.map(|lock| self.wrap(lock)))
    }

    /// See [`crate::Client::transact_fenced`].
    pub fn transact_fenced<T>(
        &self,
        fence: &Fence,
        body: impl FnMut(&mut Transaction) -> Result<T>,
    ) -> Result<T> {
        self.run_transaction(crate::Transaction::begin_fenced(&self.client, fence)?, body)
    }

    fn wrap(&self, lock: crate::Lock) -> Lock {
        Lock { fence: lock.fence().clone(), lock: Some(lock), runtime: self.runtime.clone() }
    }
}

impl Scan {
    /// See [`crate::Scan::next_record`].
    pub fn next_record(&mut self) -> Option<Result<(Bytes, Record)>> {
        self.runtime.block_on(self.scan.next_record())
    }
}

impl Snapshot {
    /// See [`crate::Snapshot::get_record`].
    pub fn get_record(&self, key: impl Into<Bytes>) -> Result<Option<Record>> {
        self.runtime.block_on(self.snapshot.get_record(key))
    }

    /// See [`crate::Snapshot::get_records`].
    pub fn get_records(&self, keys: Vec<Bytes>) -> Vec<Result<Option<Record>>> {
        self.runtime.block_on(self.snapshot.get_records(keys))
    }
}

impl Transaction {
    /// See [`crate::Transaction::get_record`].
    pub fn get_record(&mut self, key: impl Into<Bytes>) -> Result<Option<Record>> {
        self.runtime.block_on(self.transaction.get_record(key))
    }

    /// See [`crate::Transaction::put_expiring`].
    pub fn put_expiring(
        &mut self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        expiry: impl Into<Expiry>,
    ) {
        self.transaction.put_expiring(key, value, expiry);
    }

    /// See [`crate::Transaction::put_expiring_if`].
    pub fn put_expiring_if(
        &mut self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        expiry: impl Into<Expiry>,
        condition: Condition,
    ) {
        self.transaction.put_expiring_if(key, value, expiry, condition);
    }

    /// See [`crate::Transaction::touch`].
    pub fn touch(&mut self, key: impl Into<Bytes>, ttl: Duration) -> Result<bool> {
        self.runtime.block_on(self.transaction.touch(key, ttl))
    }

    /// See [`crate::Transaction::persist`].
    pub fn persist(&mut self, key: impl Into<Bytes>) -> Result<bool> {
        self.runtime.block_on(self.transaction.persist(key))
    }
}
