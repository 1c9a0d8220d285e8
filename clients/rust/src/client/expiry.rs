//! The async client's methods that set and read deadlines.

use std::time::Duration;

use bytes::Bytes;

use super::Client;
use crate::error::Result;
use crate::expiry::{ExpiringPut, Expiry, Record, RecordRead, Touch};
use crate::protocol::batch::{Plannable, plan_chunks_in, touched};
use crate::types::{BatchOperation, Operation, ReadOptions, WriteOptions, Written};

impl Client {
    /// Sets a key's value and its deadline. From the deadline on, the key is absent for every read and condition.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn sessions(client: &kritaclient::Client) -> kritaclient::Result<()> {
    /// client.put_expiring("session/x", "ann", Duration::from_secs(3600)).await?;
    /// client.put_expiring("session/x", "ann, admin", kritaclient::Expiry::Keep).await?;
    /// let left = client.get_record("session/x").await?.and_then(|record| record.expires_in());
    /// # Ok(()) }
    /// ```
    pub async fn put_expiring(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        expiry: impl Into<Expiry>,
    ) -> Result<Written> {
        self.put_expiring_with(key, value, expiry, WriteOptions::default()).await
    }

    /// Like [`Client::put_expiring`], with options.
    pub async fn put_expiring_with(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        expiry: impl Into<Expiry>,
        options: WriteOptions,
    ) -> Result<Written> {
        let put = ExpiringPut::new(key, value, expiry);
        if put.expiry == Expiry::Never {
            return self.put_with(put.key, put.value, options).await;
        }
        let result = self.write_one(put.condition(options.condition).into(), options.timeout).await?;
        Ok(Written { version: result.version })
    }

    /// Like [`Client::put_many`], with a deadline for each key. Conditions are not allowed, because one that failed
    /// would also fail the unrelated puts of its chunk.
    pub async fn put_many_expiring(&self, puts: Vec<(Bytes, Bytes, Expiry)>) -> Vec<Result<Written>> {
        let put = |(key, value, expiry)| BatchOperation::from(ExpiringPut::new(key, value, expiry));
        self.put_in_chunks(&puts.into_iter().map(put).collect::<Vec<_>>()).await
    }

    /// Makes a key expire `ttl` from now, and keeps its value. Returns `false` if the key does not exist.
    pub async fn touch(&self, key: impl Into<Bytes>, ttl: Duration) -> Result<bool> {
        Ok(self.touch_with(Touch::new(key, ttl)).await?.is_some())
    }

    /// Removes a key's deadline, and keeps its value. Returns `false` if the key does not exist.
    pub async fn persist(&self, key: impl Into<Bytes>) -> Result<bool> {
        Ok(self.touch_with(Touch::persist(key)).await?.is_some())
    }

    /// Like [`Client::touch`] or [`Client::persist`], with a condition. Returns the key's new version, or `None` if the
    /// key does not exist.
    pub async fn touch_with(&self, touch: Touch) -> Result<Option<Written>> {
        self.write_one(touch.into(), None).await.map(|result| touched(&result))
    }

    /// Like [`Client::get`], and also returns the key's deadline.
    pub async fn get_record(&self, key: impl Into<Bytes>) -> Result<Option<Record>> {
        self.read_record_with(key, ReadOptions::default()).await.map(|read| read.record)
    }

    /// Like [`Client::read_many_with`], and also returns the deadlines.
    pub async fn read_records_with(&self, keys: Vec<Bytes>, options: ReadOptions) -> Vec<Result<RecordRead>> {
        let operations: Vec<_> = keys.into_iter().map(Operation::get).collect();
        let results = self.grouped(&operations, plan_chunks_in, options).await;
        let read = |(result, stale_at)| RecordRead { record: Record::of_result(result), stale_at };
        results.into_iter().map(|result| result.map(read)).collect()
    }

    pub(super) async fn put_in_chunks(&self, puts: &[impl Plannable]) -> Vec<Result<Written>> {
        let results = self.grouped(puts, plan_chunks_in, ReadOptions::default()).await;
        results.into_iter().map(|result| Ok(Written { version: result?.0.version })).collect()
    }
}
