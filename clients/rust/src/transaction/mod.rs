//! The async API for transactions and atomic requests. The state machine is in [`crate::protocol::transaction`].

mod atomic_batch;
mod batch;
mod counters;
mod driver;
mod idempotency;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use krita_json::Aggregation;
use krita_proto::error::ErrorCode;
use serde::Serialize;

pub use self::atomic_batch::AtomicBatch;
pub use self::batch::{StepResult, TransactionStep};
pub use self::driver::TransactionAttempt;
pub(crate) use self::idempotency::MarkedTransaction;
pub use self::idempotency::{IdempotencyKey, Marker, Once};
use crate::aggregate::Aggregates;
use crate::client::Client;
use crate::codec::encode_json;
use crate::error::{Error, Result};
use crate::expiry::{Expiry, Record, RecordRead};
use crate::lock::Fence;
use crate::protocol::transaction::{FunctionOutcome, Intent};
use crate::query::{Direction, Query};
use crate::types::{
    Add, BatchOperation, Condition, Entry, Operation, Patch, ReadOptions, ScanOptions, ScannedRange,
};

/// Decides whether a put may replace a key's stored record.
type PutCheck = fn(&[u8], Option<Record>) -> Result<()>;

/// One attempt of a transaction; see [`Client::transact`].
///
/// Writes are buffered until the commit, so [`Client::transact`] returns their errors.
#[derive(Debug)]
pub struct Transaction {
    attempt: TransactionAttempt,
    /// The typed puts of keys that the attempt has not read. A put is not async, so they are checked at the end.
    unchecked: BTreeMap<Bytes, PutCheck>,
}

impl Transaction {
    fn of(attempt: TransactionAttempt) -> Self {
        Self { attempt, unchecked: BTreeMap::new() }
    }

    /// Reads a key, including this transaction's own writes. Returns `None` if it does not exist.
    pub async fn get(&mut self, key: impl Into<Bytes>) -> Result<Option<Bytes>> {
        Ok(self.values(vec![key.into()], Intent::Read).await?.remove(0))
    }

    /// Returns a key's record if this attempt has read or written it.
    pub(crate) fn seen(&self, key: &Bytes) -> Option<Record> {
        self.attempt.with_attempt(|attempt| attempt.peek(key, None)).ok()?.ok()?
    }

    /// Runs `check` before the commit, unless this attempt already knows the key, for example by having deleted it.
    pub(crate) fn check_later(&mut self, key: &Bytes, check: PutCheck) {
        let missing = self.attempt.with_attempt(|attempt| attempt.missing(std::slice::from_ref(key)));
        self.unchecked.extend(missing.into_iter().flatten().map(|key| (key, check)));
    }

    async fn check_puts(&self) -> Result<()> {
        // A key that was deleted after its put needs no check.
        let keys: Vec<Bytes> =
            self.unchecked.keys().filter(|key| self.seen(key).is_some()).cloned().collect();
        if keys.is_empty() {
            return Ok(());
        }
        let (records, _) = Box::pin(self.attempt.before_deadline(self.attempt.read_keys(&keys))).await?;
        keys.iter().zip(records).try_for_each(|(key, record)| self.unchecked[key](key, record))
    }

    /// Like [`Transaction::get`], with the key's version and deadline. This transaction's own writes have neither yet.
    pub async fn get_record(&mut self, key: impl Into<Bytes>) -> Result<Option<Record>> {
        Ok(self.attempt.get_many(vec![key.into()], Intent::Read).await?.remove(0))
    }

    /// Like [`Transaction::get`] for many keys, in few round trips. Returns one result per key, in order.
    pub async fn get_many(&mut self, keys: Vec<Bytes>) -> Result<Vec<Option<Bytes>>> {
        self.values(keys, Intent::Read).await
    }

    /// Like [`Transaction::get`], but first waits for an exclusive lock on the key, so other writers queue behind this
    /// attempt instead of conflicting with it. Requires write permission on the key.
    pub async fn get_for_update(&mut self, key: impl Into<Bytes>) -> Result<Option<Bytes>> {
        Ok(self.values(vec![key.into()], Intent::Update).await?.remove(0))
    }

    /// Like [`Transaction::get_for_update`] for many keys. Returns one result per key, in order.
    pub async fn get_many_for_update(&mut self, keys: Vec<Bytes>) -> Result<Vec<Option<Bytes>>> {
        self.values(keys, Intent::Update).await
    }

    /// Like [`Transaction::get`], but the commit neither checks nor locks the key, so the transaction commits even if
    /// the value has changed. Use it for data such as prices, and never to compute the key's next value.
    pub async fn get_unvalidated(&mut self, key: impl Into<Bytes>) -> Result<Option<Bytes>> {
        Ok(self.get_many_unvalidated(vec![key.into()]).await?.remove(0))
    }

    /// Like [`Transaction::get_unvalidated`] for many keys. Returns one result per key, in order.
    pub async fn get_many_unvalidated(&mut self, keys: Vec<Bytes>) -> Result<Vec<Option<Bytes>>> {
        let entries = self.attempt.get_many_unvalidated(keys).await?;
        Ok(entries.into_iter().map(|entry| entry.map(|entry| entry.value)).collect())
    }

    /// Runs gets, scans and patches as if in order, but sends their requests together. Returns one result per step.
    ///
    /// # Errors
    /// That of a failed request, or else of the first step that fails. The patches before that step stay buffered.
    pub async fn batch(&mut self, steps: Vec<TransactionStep>) -> Result<Vec<StepResult>> {
        self.attempt.batch(steps).await
    }

    /// Reads a range in key order, including this transaction's own writes. The result is held in memory and limited to
    /// 100,000 keys. If another client adds, changes or deletes a key in the range before the commit, the transaction
    /// is retried. With a limit, only the range up to the last returned key is checked. A transaction that scans
    /// involves every shard in its commit.
    pub async fn scan(&mut self, options: ScanOptions) -> Result<Vec<(Bytes, Bytes)>> {
        self.scan_records(options, Direction::Forward).await.map(without_versions)
    }

    /// Like [`Transaction::scan`], in descending key order. With a limit, only the range from the last returned key to
    /// the end is checked.
    pub async fn scan_reverse(&mut self, options: ScanOptions) -> Result<Vec<(Bytes, Bytes)>> {
        self.scan_records(options, Direction::Reverse).await.map(without_versions)
    }

    pub(crate) async fn scan_records(
        &self,
        options: ScanOptions,
        direction: Direction,
    ) -> Result<Vec<(Bytes, Record)>> {
        match direction {
            Direction::Forward => self.attempt.scan(options).await,
            Direction::Reverse => self.attempt.scan_reverse(options).await,
        }
    }

    /// Returns the matches of a query, including this transaction's own writes; at most 100,000. The commit runs the
    /// query again, and the transaction is retried if a match was added, changed or removed. With a limit, only the
    /// returned matches count. Other writes to the range cause no retry.
    ///
    /// The query's consistency level and timeout are ignored. It may examine at most 250,000 keys and index entries.
    pub async fn query(&mut self, query: Query) -> Result<Vec<(Bytes, Bytes)>> {
        self.query_records(query).await.map(without_versions)
    }

    pub(crate) async fn query_records(&self, query: Query) -> Result<Vec<(Bytes, Record)>> {
        self.attempt.query(query).await
    }

    /// Like [`Transaction::query`], but only counts the matches. The transaction is retried only if their number
    /// changes.
    pub async fn count(&mut self, query: impl Into<Query>) -> Result<u64> {
        self.attempt.count(query.into()).await
    }

    /// Like [`Client::aggregate`], including this transaction's own writes. The transaction is retried only if the
    /// result changes. The limits of [`Transaction::query`] apply.
    pub async fn aggregate(
        &mut self,
        query: impl Into<Query>,
        aggregation: &Aggregation,
    ) -> Result<Aggregates> {
        self.attempt.aggregate(query.into(), aggregation).await
    }

    /// Like [`Transaction::put`], with the JSON encoding of `value`. It fails only if `value` cannot be encoded as
    /// JSON.
    pub fn put_json(&mut self, key: impl Into<Bytes>, value: &(impl Serialize + ?Sized)) -> Result<()> {
        encode_json(value).map(|value| self.put(key, value))
    }

    /// Reads a key, applies a JSON merge patch to it, and writes the result; see [`Patch`]. The key keeps its deadline.
    ///
    /// # Errors
    /// Those of a read, and [`Error::PatchFailed`] if the value is not JSON.
    pub async fn patch(&mut self, key: impl Into<Bytes>, patch: impl Into<Bytes>) -> Result<()> {
        self.patch_with(Patch::new(key, patch)).await
    }

    /// Like [`Transaction::patch`], with a TTL, increments, or a condition as for [`Transaction::put_if`]. A patch with
    /// increments reads its key for update. If an increment fails or the key is absent, this call returns the error.
    pub async fn patch_with(&mut self, patch: Patch) -> Result<()> {
        self.attempt.patch(patch).await
    }

    /// Sets a key's value when the transaction commits.
    pub fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.put_if(key, value, Condition::None);
    }

    /// Like [`Transaction::put`], if `condition` holds for the key as it was before this transaction. Otherwise the
    /// transaction fails with [`Error::WriteConditionFailed`] and is not retried.
    pub fn put_if(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>, condition: Condition) {
        self.attempt.put(key.into(), value.into(), condition);
    }

    /// Like [`Transaction::put`], and sets the key's deadline. A TTL counts from the commit.
    pub fn put_expiring(
        &mut self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        expiry: impl Into<Expiry>,
    ) {
        self.put_expiring_if(key, value, expiry, Condition::None);
    }

    /// Like [`Transaction::put_expiring`], with a condition as for [`Transaction::put_if`].
    pub fn put_expiring_if(
        &mut self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        expiry: impl Into<Expiry>,
        condition: Condition,
    ) {
        self.attempt.put_expiring(key.into(), value.into(), expiry.into(), condition);
    }

    /// Reads a key and writes its value back with a new TTL. Returns `false` if the key does not exist.
    pub async fn touch(&mut self, key: impl Into<Bytes>, ttl: Duration) -> Result<bool> {
        self.attempt.touch(key.into(), Some(ttl)).await
    }

    /// Like [`Transaction::touch`], but removes the key's deadline.
    pub async fn persist(&mut self, key: impl Into<Bytes>) -> Result<bool> {
        self.attempt.touch(key.into(), None).await
    }

    /// Deletes a key when the transaction commits.
    pub fn delete(&mut self, key: impl Into<Bytes>) {
        self.delete_if(key, Condition::None);
    }

    /// Like [`Transaction::delete`], with a condition as for [`Transaction::put_if`].
    pub fn delete_if(&mut self, key: impl Into<Bytes>, condition: Condition) {
        self.attempt.delete(key.into(), condition);
    }

    /// Adds `delta` to a key's integer value when the transaction commits; see [`Add`]. Adds do not conflict with each
    /// other, unless the transaction also reads the key.
    pub fn add(&mut self, key: impl Into<Bytes>, delta: i64) {
        self.add_with(Add::new(key, delta));
    }

    /// Like [`Transaction::add`], with bounds. If the add fails, the transaction fails with
    /// [`Error::AddFailed`] and is not retried.
    pub fn add_with(&mut self, add: Add) {
        self.attempt.add(&add);
    }

    async fn values(&self, keys: Vec<Bytes>, intent: Intent) -> Result<Vec<Option<Bytes>>> {
        let entries = self.attempt.get_many(keys, intent).await?;
        Ok(entries.into_iter().map(|entry| entry.map(|entry| entry.value)).collect())
    }

    pub(crate) fn attempt(&self) -> &TransactionAttempt {
        &self.attempt
    }

    pub(crate) fn begin(client: &Client) -> Self {
        Self::of(TransactionAttempt::begin(client))
    }

    pub(crate) fn begin_fenced(client: &Client, fence: &Fence) -> Result<Self> {
        TransactionAttempt::begin_fenced(client, fence).map(Self::of)
    }

    /// Runs `body` for this attempt, and again for each retry.
    async fn run<T>(mut self, mut body: impl AsyncFnMut(&mut Self) -> Result<T>) -> Result<T> {
        loop {
            let result = body(&mut self).await;
            match self.finish(&result).await? {
                Some(next) => self = next,
                None => return result,
            }
        }
    }

    /// Ends this attempt with its function's `result`. Returns the next attempt, or `None` if the result is final.
    pub(crate) fn finish<T>(self, result: &Result<T>) -> impl Future<Output = Result<Option<Self>>> + use<T> {
        let has_returned = result.is_ok();
        async move {
            let checked = if has_returned { self.check_puts().await } else { Ok(()) };
            let commits = has_returned && checked.is_ok();
            let outcome = if commits { FunctionOutcome::Returned } else { FunctionOutcome::Failed };
            match self.attempt.finish(outcome).await? {
                Some(next) => Ok(Some(Self::of(next))),
                None => checked.map(|()| None),
            }
        }
    }
}

fn without_versions(items: Vec<(Bytes, Record)>) -> Vec<(Bytes, Bytes)> {
    items.into_iter().map(|(key, record)| (key, record.value)).collect()
}

impl Client {
    /// Runs `body` as a serializable transaction, and commits its writes atomically across all shards. After a conflict
    /// with another writer, `body` runs again, so it should have no other side effects. Those later attempts queue for
    /// locks instead of conflicting again. The client's timeout covers all attempts together.
    ///
    /// If `body` returns an error, nothing is written. The error is returned only if the reads of `body` were
    /// consistent; otherwise `body` runs again.
    ///
    /// ```no_run
    /// # use kritaclient::{Add, Condition};
    /// # async fn pay(client: &kritaclient::Client) -> kritaclient::Result<()> {
    /// client
    ///     .transact(async |t| {
    ///         if t.get("frozen/ann").await?.is_none() {
    ///             t.add_with(Add::new("balance/ann", -5).at_least(0));
    ///             t.add("balance/shop", 5);
    ///             t.put_if("receipt/17", "paid", Condition::IfVersion(0));
    ///         }
    ///         Ok(())
    ///     })
    ///     .await
    /// # }
    /// ```
    ///
    /// # Errors
    /// - The error that `body` returned.
    /// - [`Error::AddFailed`] if an add failed.
    /// - [`Error::WriteConditionFailed`] if a write's condition did not hold.
    /// - [`Error::Contention`] if conflicts used up the time. It names the key.
    /// - [`Error::UnknownOutcome`] if the transaction wrote and may have committed.
    pub async fn transact<T>(&self, body: impl AsyncFnMut(&mut Transaction) -> Result<T>) -> Result<T> {
        Transaction::begin(self).run(body).await
    }

    /// Like [`Client::transact`], but succeeds only while a lock is held. The commit itself checks the lock, so it
    /// cannot succeed after another client has acquired the lock, despite clock errors or process pauses.
    ///
    /// # Errors
    /// Those of [`Client::transact`], and [`Error::LockLost`], which is not retried.
    pub async fn transact_fenced<T>(
        &self,
        fence: &Fence,
        body: impl AsyncFnMut(&mut Transaction) -> Result<T>,
    ) -> Result<T> {
        Transaction::begin_fenced(self, fence)?.run(body).await
    }

    /// Like [`Client::get_many`], but fails as a whole, also instead of returning a stale result.
    pub async fn get_together(&self, keys: Vec<Bytes>) -> Result<Vec<Option<Entry>>> {
        let records = self.get_records_together(keys).await?;
        Ok(records.into_iter().map(|record| record.map(Entry::from)).collect())
    }

    /// Like [`Client::get_together`], and also returns the deadlines.
    pub async fn get_records_together(&self, keys: Vec<Bytes>) -> Result<Vec<Option<Record>>> {
        let reads = self.read_records_with(keys, ReadOptions::default()).await;
        let confirmed = |read: RecordRead| match read.stale_at {
            None => Ok(read.record),
            Some(_) => Err(Error::new(ErrorCode::Unavailable, "no quorum confirmed the read of a shard")),
        };
        reads.into_iter().map(|read| confirmed(read?)).collect()
    }

    /// Applies puts and deletes atomically across shards, if their own conditions hold and each key in `checks` still
    /// has the given version (0 means that the key must not exist). Otherwise it applies nothing. Keys in `operations`
    /// must be unique.
    ///
    /// # Errors
    /// [`Error::ConditionFailed`], whose `operation` is an index into `operations`
    /// followed by the remaining keys of `checks` in key order. After any error except
    /// [`Error::UnknownOutcome`], nothing was applied.
    pub async fn commit(&self, checks: Vec<(Bytes, u64)>, operations: Vec<Operation>) -> Result<()> {
        self.commit_scanned(checks, Vec::new(), operations).await
    }

    /// Like [`Client::commit`], and also requires that no key in `ranges` was added, changed or deleted since the scan.
    ///
    /// # Errors
    /// The same as for [`Client::commit`]. The ranges come last in the numbering of `operation`.
    pub async fn commit_scanned(
        &self,
        checks: Vec<(Bytes, u64)>,
        ranges: Vec<ScannedRange>,
        operations: Vec<Operation>,
    ) -> Result<()> {
        self.commit_batch(checks, ranges, operations.into_iter().map(Into::into).collect()).await
    }

    /// Like [`Client::commit_scanned`], and also accepts adds, patches, expiring puts and touches. It returns no
    /// results.
    ///
    /// # Errors
    /// The same as for [`Client::commit_scanned`], [`Error::AddFailed`] and
    /// [`Error::PatchFailed`].
    pub async fn commit_batch(
        &self,
        checks: Vec<(Bytes, u64)>,
        ranges: Vec<ScannedRange>,
        operations: Vec<BatchOperation>,
    ) -> Result<()> {
        self.commit_atomic(AtomicBatch { operations, checks, ranges, ..AtomicBatch::default() }).await
    }
}
