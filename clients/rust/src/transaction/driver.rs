//! Performs the I/O of a [`Transaction`] on tokio. The async, blocking and Python APIs are thin layers over it.
//!
//! Requests are boxed where they start. Otherwise each layer would copy their futures, even if it sends nothing.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use krita_json::Aggregation;
use krita_proto::queue::JobEdit;
use tokio::runtime::Handle;

use crate::aggregate::Aggregates;
use crate::client::Client;
use crate::client::query::{self, QueryResults};
use crate::cluster::outage::{LockHolder, on_behalf_of};
use crate::error::{Error, Result};
use crate::expiry::{Expiry, Record};
use crate::lock::Fence;
use crate::protocol::call::CallKind;
use crate::protocol::message::Response;
use crate::protocol::queue::{JobStatus, JobUpdate, NewJob, Schedule, invalid};
use crate::protocol::transaction::{
    Attempt, Context, Exchange, FunctionOutcome, Intent, KeyRange, LockPlan, QueryKind, QueryRead, RangeRead,
    Source, Step, Transaction,
};
use crate::query::{Direction, Query};
use crate::queue::wall_time_ms;
use crate::scan::Scan;
use crate::snapshot::Snapshot;
use crate::types::{Add, Condition, Consistency, Patch, ReadOptions, ScanOptions};

/// A read is canceled this long after the deadline, so that its own, more specific error normally arrives first.
const DEADLINE_GRACE: Duration = Duration::from_millis(50);

/// The timeout of a lock release. If the release fails, the lease expires.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// One attempt of a transaction, for language bindings and other callers that cannot pass a closure to
/// [`Client::transact`]. Read and write through it, then call [`TransactionAttempt::finish`].
///
/// Clones refer to the same attempt and may read concurrently. Dropping the last one aborts the transaction.
#[derive(Clone, Debug)]
pub struct TransactionAttempt {
    shared: Arc<Shared>,
    number: u32,
    snapshot: Option<Snapshot>,
}

/// Lock requests that were sent ahead of their turn, with their responses.
type EarlyLocks = VecDeque<(Exchange, Result<Response>)>;

/// The state that all attempts share.
#[derive(Debug)]
struct Shared {
    client: Client,
    transaction: Mutex<Transaction>,
    /// Serializes the lock requests of concurrent reads.
    locking: tokio::sync::Mutex<()>,
    /// The runtime that sent the requests. It also sends the releases, even if another thread drops the transaction.
    runtime: OnceLock<Handle>,
    fence: Option<Fence>,
}

impl TransactionAttempt {
    /// Starts a transaction with the client's timeout, and returns its first attempt. Does no I/O.
    pub fn begin(client: &Client) -> Self {
        Self::first(client, None)
    }

    /// Like [`TransactionAttempt::begin`], for [`Client::transact_fenced`].
    ///
    /// # Errors
    /// [`Error::LockLost`] if the lock is already known to be lost.
    pub fn begin_fenced(client: &Client, fence: &Fence) -> Result<Self> {
        fence.remaining().map(|_| Self::first(client, Some(fence.clone())))
    }

    fn first(client: &Client, fence: Option<Fence>) -> Self {
        let mut transaction = Transaction::new(client.cluster().now(), client.timeout_ms());
        if let Some(fence) = &fence {
            transaction = transaction.fenced(fence.key(), fence.number());
        }
        let shared = Shared {
            client: client.clone(),
            transaction: Mutex::new(transaction),
            locking: tokio::sync::Mutex::default(),
            runtime: OnceLock::new(),
            fence,
        };
        Self { shared: Arc::new(shared), number: 0, snapshot: None }
    }

    /// Reads keys, including the attempt's own writes, which have version 0. Returns one result per key, in order.
    pub async fn get_many(&self, keys: Vec<Bytes>, intent: Intent) -> Result<Vec<Option<Record>>> {
        self.before_deadline(self.fetch(&keys, intent)).await?;
        self.with_attempt(|attempt| keys.iter().map(|key| attempt.get(key)).collect())?
    }

    /// See [`crate::Transaction::scan`]. The attempt's own writes have version 0.
    pub async fn scan(&self, options: ScanOptions) -> Result<Vec<(Bytes, Record)>> {
        self.read_range(self.with_attempt(|attempt| attempt.begin_scan(options))?).await
    }

    /// See [`crate::Transaction::scan_reverse`]. The attempt's own writes have version 0.
    pub async fn scan_reverse(&self, options: ScanOptions) -> Result<Vec<(Bytes, Record)>> {
        self.read_range(self.with_attempt(|attempt| attempt.begin_reverse_scan(options))?).await
    }

    async fn read_range(&self, read: RangeRead) -> Result<Vec<(Bytes, Record)>> {
        let (read, source) = self.before_deadline(self.fetch_range(read)).await?;
        self.with_attempt(|attempt| attempt.end_scan(read, source))?
    }

    /// See [`crate::Transaction::query`]. The attempt's own writes have version 0.
    pub async fn query(&self, query: Query) -> Result<Vec<(Bytes, Record)>> {
        self.read_query(query, QueryKind::Items).await.map(QueryRead::into_items)
    }

    /// See [`crate::Transaction::count`].
    pub async fn count(&self, query: Query) -> Result<u64> {
        Ok(self.read_query(query, QueryKind::Count).await?.count())
    }

    /// See [`crate::Transaction::aggregate`].
    pub async fn aggregate(&self, query: Query, aggregation: &Aggregation) -> Result<Aggregates> {
        self.read_query(query, QueryKind::Aggregate(aggregation.clone()))
            .await
            .map(QueryRead::into_aggregates)
    }

    async fn read_query(&self, query: Query, kind: QueryKind) -> Result<QueryRead> {
        let written = self.with_attempt(|attempt| attempt.written_in(&KeyRange::of_query(&query)))?;
        self.before_deadline(self.fetch(&written, Intent::Read)).await?;
        let read = self.with_attempt(|attempt| attempt.begin_query(query, &kind))??;
        let (read, source) = self.before_deadline(Box::pin(self.fetch_query(read))).await?;
        self.with_attempt(|attempt| attempt.end_query(&read, source))??;
        Ok(read)
    }

    /// See [`crate::Transaction::put_if`].
    ///
    /// # Panics
    /// Like the other writes, if the attempt has finished.
    pub fn put(&self, key: Bytes, value: Bytes, condition: Condition) {
        self.write(|attempt| attempt.put(key, value, condition));
    }

    /// See [`crate::Transaction::put_expiring_if`].
    pub fn put_expiring(&self, key: Bytes, value: Bytes, expiry: Expiry, condition: Condition) {
        self.write(|attempt| attempt.put_expiring(key, value, expiry, condition));
    }

    /// See [`crate::Transaction::touch`]. Without a TTL, it removes the deadline.
    pub async fn touch(&self, key: Bytes, ttl: Option<Duration>) -> Result<bool> {
        let expiry = ttl.map_or(Expiry::Never, Expiry::After);
        expiry.check()?;
        self.before_deadline(self.fetch(std::slice::from_ref(&key), Intent::Read)).await?;
        self.with_attempt(|attempt| attempt.touch(key, expiry))?
    }

    /// See [`crate::Transaction::patch_with`].
    pub async fn patch(&self, patch: Patch) -> Result<()> {
        // A field is incremented because many clients change it, so queue for the key instead of conflicting.
        let intent = if patch.increments.is_empty() { Intent::Read } else { Intent::Update };
        self.before_deadline(self.fetch(std::slice::from_ref(&patch.key), intent)).await?;
        self.with_attempt(|attempt| attempt.patch(patch))?
    }

    /// See [`crate::Transaction::delete_if`].
    pub fn delete(&self, key: Bytes, condition: Condition) {
        self.write(|attempt| attempt.delete(key, condition));
    }

    /// See [`crate::Transaction::add_with`].
    pub fn add(&self, add: &Add) {
        self.write(|attempt| attempt.add(add));
    }

    /// See [`crate::QueueTransaction::send`].
    pub fn send_job(&self, queue: &str, job: NewJob) -> String {
        let (ids, mut id) = (self.shared.client.job_ids(), String::new());
        self.write(|attempt| id = attempt.send_job(queue, job, ids));
        id
    }

    /// Buffers an ack, a nack or an extension; see [`crate::QueueTransaction`].
    pub fn update_job(&self, queue: &str, receipt: &str, update: &JobUpdate) {
        self.write(|attempt| attempt.update_job(queue, receipt, update));
    }

    /// See [`crate::Transaction::get_job`].
    pub async fn get_job(&self, queue: &str, id: &str) -> Result<Option<JobStatus>> {
        let known = || self.with_attempt(|attempt| attempt.jobs_by_id().get(queue, id, wall_time_ms()));
        if known()?.is_none() {
            let status =
                self.before_deadline(self.shared.client_until_deadline()?.queue(queue).get(id)).await?;
            self.with_attempt(|attempt| attempt.jobs_by_id().fetched(queue, id, status))?;
        }
        known().map(Option::flatten)
    }

    /// Reschedules a job, or cancels it without a schedule; see [`crate::Transaction::cancel_job`].
    pub async fn edit_job(&self, queue: &str, id: &str, schedule: Option<Schedule>) -> Result<bool> {
        let edit = schedule.map_or(JobEdit::Cancel, |schedule| JobEdit::Reschedule(schedule.delay_ms()));
        edit.check().map_err(invalid)?;
        self.get_job(queue, id).await?;
        self.with_attempt(|attempt| attempt.jobs_by_id().edit(queue, id, edit, wall_time_ms()))
    }

    /// Commits the attempt, or only validates its reads if the function failed. Returns `None` if the function's result
    /// is final. After a conflict, returns the next attempt, with which the function must run again.
    ///
    /// # Errors
    /// Those of [`Client::transact`]. They replace the function's result.
    pub async fn finish(self, outcome: FunctionOutcome) -> Result<Option<Self>> {
        let Self { shared, number, snapshot } = self;
        drop(snapshot);
        let mut step = shared.decide(|transaction, context| {
            transaction.attempt(number).map(drop).map(|()| transaction.function_ended(outcome, context))
        })?;
        let (mut snapshot, mut early) = (None, EarlyLocks::new());
        loop {
            step = match step {
                Step::Run(number) => return Ok(Some(Self { shared, number, snapshot })),
                Step::Done(result) => {
                    match (&result, &shared.fence) {
                        (Err(error @ Error::LockLost { .. }), Some(fence)) => fence.end(error.clone()),
                        (Ok(()), Some(fence)) if shared.transaction().deletes_fence() => {
                            fence.deleted_by_holder()
                        }
                        _ => {}
                    }
                    return result.map(|()| None);
                }
                Step::Sleep(milliseconds) => {
                    tokio::time::sleep(Duration::from_millis(milliseconds)).await;
                    shared.decide(|transaction, context| transaction.slept(context))
                }
                Step::Send(exchange) => {
                    // The deadline may have just passed. Send the request anyway, so that a local timeout error is not
                    // mistaken for the commit's response.
                    let timeout = shared.remaining().unwrap_or_default();
                    let holder = Arc::downgrade(&shared);
                    let response =
                        on_behalf_of(holder, shared.send(exchange, None, &mut early, timeout)).await;
                    shared.decide(|transaction, context| transaction.received(response, context))
                }
                Step::Snapshot { range: KeyRange { start, end }, timeout_ms } => {
                    let timeout = Some(Duration::from_millis(timeout_ms));
                    let range = ScanOptions { start, end, timeout, ..Default::default() };
                    let taken =
                        shared.client.take_snapshot(range, krita_proto::v1::SnapshotCoverage::Available);
                    let result = Box::pin(taken).await.map(|taken| snapshot = Some(taken));
                    shared.decide(|transaction, context| transaction.snapshot_taken(result, context))
                }
            };
        }
    }

    /// Locks the keys as needed, and fetches those that are still missing.
    pub(super) async fn fetch(&self, keys: &[Bytes], intent: Intent) -> Result<()> {
        if intent == Intent::Update {
            let client = self.shared.client_until_deadline()?;
            client.cluster().with_topology(&mut client.call(CallKind::Read, None), |_| ()).await?;
        }
        self.lock(|transaction, context| transaction.plan_get(self.number, keys, intent, context)).await?;
        let missing = self.with_attempt(|attempt| attempt.missing(keys))?;
        if missing.is_empty() {
            return Ok(());
        }
        let (entries, source) = self.read_keys(&missing).await?;
        self.with_attempt(|attempt| attempt.fetched(missing, entries, source))
    }

    pub(super) async fn read_keys(&self, keys: &[Bytes]) -> Result<(Vec<Option<Record>>, Source)> {
        if let Some(snapshot) = self.snapshot_of(keys.iter().map(KeyRange::of_key))?
            && let Ok(entries) = Box::pin(snapshot.get_records(keys.to_vec())).await.into_iter().collect()
        {
            return Ok((entries, Source::Atomic));
        }
        let client = self.shared.client_until_deadline()?;
        let entries = match keys {
            [key] => vec![Box::pin(client.get_record(key.clone())).await?],
            _ => {
                // The commit validates what the transaction has read.
                let options = ReadOptions { consistency: Consistency::PerKey, ..ReadOptions::default() };
                let reads = Box::pin(client.read_records_with(keys.to_vec(), options)).await;
                reads.into_iter().map(|read| Ok(read?.record)).collect::<Result<_>>()?
            }
        };
        Ok((entries, Source::Separate))
    }

    pub(super) async fn fetch_range(&self, read: RangeRead) -> Result<(RangeRead, Source)> {
        let options = read.options();
        let range = KeyRange::of_scan(&options);
        self.lock(|transaction, context| transaction.plan_scan(self.number, range.clone(), context)).await?;
        if let Some(snapshot) = self.snapshot_of(std::iter::once(range))? {
            let items = match read.direction() {
                Direction::Forward => Items::Forward(Box::new(snapshot.scan(options.clone()))),
                Direction::Reverse => Items::Reverse(Box::new(snapshot.scan_reverse(options.clone()))),
            };
            if let Ok(read) = items.fill(read.clone()).await {
                return Ok((read, Source::Atomic));
            }
        }
        // The commit validates the range.
        let (client, options) = (self.shared.client_until_deadline()?, options.per_key());
        let items = match read.direction() {
            Direction::Forward => Items::Forward(Box::new(client.scan(options))),
            Direction::Reverse => Items::Reverse(Box::new(client.scan_reverse(options))),
        };
        Ok((items.fill(read).await?, Source::Separate))
    }

    async fn fetch_query(&self, read: QueryRead) -> Result<(QueryRead, Source)> {
        let range = read.range().clone();
        if read.request()?.is_some() {
            self.lock(|transaction, context| transaction.plan_query(self.number, &read, context)).await?;
        }
        if let Some(snapshot) = self.snapshot_of(std::iter::once(range))?
            && let Ok(read) = self.complete(read.clone().on_snapshot(snapshot.to_wire())).await
        {
            return Ok((read, Source::Atomic));
        }
        Ok((self.complete(read).await?, Source::Separate))
    }

    async fn complete(&self, mut read: QueryRead) -> Result<QueryRead> {
        while let Some(request) = read.request()? {
            let timeout = Some(self.shared.remaining()?);
            read.received(query::fetch(self.shared.client.cluster(), request, timeout).await?)?;
        }
        Ok(read)
    }

    /// Returns the attempt's snapshot if it covers `ranges`. It can expire at any time, so a read that fails on it is
    /// repeated without it.
    fn snapshot_of(&self, mut ranges: impl Iterator<Item = KeyRange>) -> Result<Option<&Snapshot>> {
        let Some(snapshot) = &self.snapshot else { return Ok(None) };
        self.with_attempt(|attempt| ranges.all(|range| attempt.snapshot_covers(&range)).then_some(snapshot))
    }

    async fn lock(
        &self,
        plan: impl FnOnce(&mut Transaction, &mut Context<'_>) -> Result<LockPlan>,
    ) -> Result<()> {
        let shared = &self.shared;
        let _one_at_a_time = shared.locking.lock().await;
        let (mut plan, mut early) = (shared.decide(plan)?, EarlyLocks::new());
        while let Some(exchange) =
            shared.decide(|transaction, context| transaction.next_lock(self.number, &mut plan, context))?
        {
            let response = shared.send(exchange, Some(&plan), &mut early, shared.remaining()?).await;
            shared.decide(|transaction, _| transaction.lock_received(self.number, &mut plan, response))?;
        }
        Ok(())
    }

    /// Cancels a read at the transaction's deadline. Request timeouts alone cannot ensure this, because each chunk and
    /// page has its own timeout.
    pub(super) async fn before_deadline<T>(&self, read: impl Future<Output = Result<T>>) -> Result<T> {
        let remaining = self.shared.remaining().unwrap_or_default();
        let holder = Arc::downgrade(&self.shared);
        let result =
            tokio::time::timeout(remaining.saturating_add(DEADLINE_GRACE), on_behalf_of(holder, read)).await;
        match result {
            Ok(Ok(value)) => Ok(value),
            Ok(Err(error)) => {
                Err(self.shared.decide(|t, context| t.read_failed(self.number, error, context.now)))
            }
            Err(_elapsed) => Err(self.shared.decide(|t, context| t.timed_out(context.now))),
        }
    }

    pub(super) fn with_attempt<T>(&self, access: impl FnOnce(&mut Attempt) -> T) -> Result<T> {
        self.shared.transaction().attempt(self.number).map(access)
    }

    pub(super) fn write(&self, buffer: impl FnOnce(&mut Attempt)) {
        self.with_attempt(buffer).expect("a write after the attempt has finished would be lost");
    }
}

impl Shared {
    fn transaction(&self) -> MutexGuard<'_, Transaction> {
        self.transaction.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Calls the state machine, and sends any lock release requests that it produces.
    fn decide<T>(&self, decide: impl FnOnce(&mut Transaction, &mut Context<'_>) -> T) -> T {
        let mut transaction = self.transaction();
        let cluster = self.client.cluster();
        let decision = cluster.with_context(|context| decide(&mut transaction, context));
        let releases = transaction.take_releases();
        // Without a runtime no request was sent, so no lock is held.
        if let Some(runtime) = self.runtime.get().filter(|_| !releases.is_empty()) {
            let sender = cluster.clone();
            let release = async move { sender.exchange_all(releases, Some(RELEASE_TIMEOUT)).await };
            cluster.lifetime.spawn_release(runtime, release);
        }
        decision
    }

    fn remaining(&self) -> Result<Duration> {
        self.transaction().remaining_ms(self.client.cluster().now()).map(Duration::from_millis)
    }

    fn client_until_deadline(&self) -> Result<Client> {
        self.remaining().map(|remaining| self.client.with_timeout(remaining))
    }

    /// Returns the response to a request. With a lock request, it also sends those for the other shards,
    /// and stores their responses in `early`. `plan` is that of a read's lock request.
    async fn send(
        &self,
        exchange: Exchange,
        plan: Option<&LockPlan>,
        early: &mut EarlyLocks,
        timeout: Duration,
    ) -> Result<Response> {
        self.runtime.get_or_init(Handle::current);
        match early.pop_front() {
            Some((sent, response)) if sent == exchange => return response,
            Some(_) | None => early.clear(),
        }
        let cluster = self.client.cluster();
        let upcoming = self.transaction().upcoming_locks(plan);
        if upcoming.is_empty() {
            return Box::pin(cluster.exchange(exchange, Some(timeout))).await;
        }
        let exchanges: Vec<Exchange> = std::iter::once(exchange).chain(upcoming).collect();
        let responses = Box::pin(cluster.exchange_all(exchanges.clone(), Some(timeout))).await;
        early.extend(exchanges.into_iter().zip(responses));
        early.pop_front().expect("every request has a response").1
    }
}

impl LockHolder for Shared {
    fn on_outage(&self) {
        self.decide(|transaction, _| transaction.yield_locks());
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.decide(|transaction, _| transaction.abandon());
    }
}

/// The stored items of a range, in either direction.
enum Items {
    Forward(Box<Scan>),
    Reverse(Box<QueryResults>),
}

impl Items {
    async fn fill(mut self, mut read: RangeRead) -> Result<RangeRead> {
        loop {
            let item = match &mut self {
                Self::Forward(scan) => scan.next_record().await,
                Self::Reverse(results) => results.next_record().await,
            };
            let Some((key, record)) = item.transpose()? else { return Ok(read) };
            read.push(key, record)?;
        }
    }
}
