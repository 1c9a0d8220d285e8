//! The synchronous methods for deadlines and locks.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::{Client, Scan, Snapshot, Threads, Transaction, may_block};
use crate::error::{Error, Result};
use crate::expiry::{Expiry, Record, RecordRead, Touch};
use crate::lock::Fence;
use crate::protocol::lock::LockOptions;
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

forward! { async Client.client:
    pub fn put_expiring(&self, key: impl Into<Bytes>, value: impl Into<Bytes>, expiry: impl Into<Expiry>)
        -> Result<Written>;
    pub fn put_expiring_with(
        &self, key: impl Into<Bytes>, value: impl Into<Bytes>, expiry: impl Into<Expiry>, options: WriteOptions
    ) -> Result<Written>;
    pub fn put_many_expiring(&self, puts: Vec<(Bytes, Bytes, Expiry)>) -> Vec<Result<Written>>;
    pub fn touch(&self, key: impl Into<Bytes>, ttl: Duration) -> Result<bool>;
    pub fn persist(&self, key: impl Into<Bytes>) -> Result<bool>;
    pub fn touch_with(&self, touch: Touch) -> Result<Option<Written>>;
    pub fn get_record(&self, key: impl Into<Bytes>) -> Result<Option<Record>>;
    pub fn read_record_with(&self, key: impl Into<Bytes>, options: ReadOptions) -> Result<RecordRead>;
    pub fn read_records_with(&self, keys: Vec<Bytes>, options: ReadOptions) -> Vec<Result<RecordRead>>;
    pub fn get_records_together(&self, keys: Vec<Bytes>) -> Result<Vec<Option<Record>>>;
}

forward! { async Scan.scan:
    pub fn next_record(&mut self) -> Option<Result<(Bytes, Record)>>;
}

forward! { async Snapshot.snapshot:
    pub fn get_record(&self, key: impl Into<Bytes>) -> Result<Option<Record>>;
    pub fn get_records(&self, keys: Vec<Bytes>) -> Vec<Result<Option<Record>>>;
}

forward! { async Transaction.transaction:
    pub fn get_record(&mut self, key: impl Into<Bytes>) -> Result<Option<Record>>;
    pub fn touch(&mut self, key: impl Into<Bytes>, ttl: Duration) -> Result<bool>;
    pub fn persist(&mut self, key: impl Into<Bytes>) -> Result<bool>;
}

forward! { sync Transaction.transaction:
    pub fn put_expiring(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>, expiry: impl Into<Expiry>);
    pub fn put_expiring_if(
        &mut self, key: impl Into<Bytes>, value: impl Into<Bytes>, expiry: impl Into<Expiry>, condition: Condition
    );
}
