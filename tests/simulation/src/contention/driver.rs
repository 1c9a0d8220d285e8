//! Drives the client library's transaction state machine over a simulated connection, as its tokio driver does.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use krita_proto::placement::{KeyPlacement, common_hash_tag};
use krita_proto::ring::Ring;
use krita_proto::v1;
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::{Request, Response};
use kritaclient::protocol::transaction::{
    Attempt, Context, Exchange, FunctionOutcome, HotKeys, Intent, KeyRange, LockPlan, Source, Step,
    Transaction,
};
use kritaclient::{Error, Record, ScanOptions};

use crate::client::Lane;
use crate::placement::shard_of;

const RELEASE_TIMEOUT_MS: u64 = 300;

/// Lock requests that were sent ahead of their turn, with their responses.
type EarlyLocks = VecDeque<(Exchange, Result<Response, Error>)>;

/// One client's connection and what it has learned about hot keys.
pub(crate) struct Session {
    pub(crate) lane: Lane,
    pub(crate) shard_count: u32,
    pub(crate) hot_keys: HotKeys,
}

/// One transaction in progress.
pub(crate) struct Driver<'a> {
    session: &'a mut Session,
    transaction: Transaction,
    /// The number of the current attempt.
    number: u32,
    /// The snapshot that the current attempt reads from.
    snapshot: Option<v1::MomentReply>,
}

/// How a transaction ended. The inner error comes from the closure that ran as the transaction.
pub(crate) struct Ended<T, E> {
    pub(crate) result: Result<Result<T, E>, Error>,
    pub(crate) attempts: u32,
}

impl Session {
    /// Runs a closure as a transaction. The closure returns a failed read as the outer error of its nested result.
    pub(crate) async fn transact<T, E>(
        &mut self,
        timeout_ms: u64,
        function: impl AsyncFn(&mut Driver<'_>) -> Result<Result<T, E>, Error>,
    ) -> Ended<T, E> {
        let transaction = Transaction::new(self.lane.now(), timeout_ms);
        let mut driver = Driver { session: self, transaction, number: 0, snapshot: None };
        driver.run(function).await
    }

    /// Like [`Self::transact`], but cancels the transaction after `patience`, and then returns `None`.
    pub(crate) async fn transact_or_cancel<T, E>(
        &mut self,
        timeout_ms: u64,
        patience: Duration,
        function: impl AsyncFn(&mut Driver<'_>) -> Result<Result<T, E>, Error>,
    ) -> Option<Ended<T, E>> {
        let runtime = self.lane.runtime.clone();
        let transaction = Transaction::new(self.lane.now(), timeout_ms);
        let mut driver = Driver { session: self, transaction, number: 0, snapshot: None };
        let ended = krita_runtime::timeout(&runtime, patience, driver.run(function)).await.ok();
        if ended.is_none() {
            driver.transaction.abandon();
            driver.release().await;
        }
        ended
    }

    /// Gets keys in parallel, outside a transaction.
    pub(crate) async fn get_many(&self, keys: &[Bytes]) -> Result<Vec<Option<Record>>, Error> {
        let gets = keys.iter().map(|key| async move {
            let request = Request::Get(v1::Get { key: key.clone(), ..v1::Get::default() });
            let mut lane = self.lane.sibling();
            let response = lane.run(CallKind::Read, shard_of(key, self.shard_count), request).await;
            response.map(|response| match response {
                Response::Get(reply) => Record::of_get(reply),
                other => panic!("unexpected response: {other:?}"),
            })
        });
        join_all(gets).await.into_iter().collect()
    }

    /// Locks a key for update, and never commits or releases it.
    pub(crate) async fn abandon_lock(&mut self, key: &Bytes, timeout_ms: u64) -> Result<(), Error> {
        let transaction = Transaction::new(self.lane.now(), timeout_ms);
        Driver { session: self, transaction, number: 0, snapshot: None }
            .read(key, Intent::Update)
            .await
            .map(drop)
    }
}

impl Driver<'_> {
    /// Reads a counter. An absent key is 0.
    pub(crate) async fn read(&mut self, key: &Bytes, intent: Intent) -> Result<i64, Error> {
        let fetched = self.fetch(key, intent).await;
        fetched.map_err(|error| self.read_failed(error))?;
        Ok(self.attempt().get(key)?.map_or(0, |entry| number_of(&entry.value)))
    }

    /// Reads counters in parallel, and never from a snapshot.
    pub(crate) async fn read_many(&mut self, keys: &[Bytes], intent: Intent) -> Result<Vec<i64>, Error> {
        let number = self.number;
        let plan = self.decide(|transaction, context| transaction.plan_get(number, keys, intent, context))?;
        self.lock(plan).await?;
        let missing = self.attempt().missing(keys);
        if !missing.is_empty() {
            let entries = self.session.get_many(&missing).await?;
            self.attempt().fetched(missing, entries, Source::Separate);
        }
        keys.iter().map(|key| Ok(self.attempt().get(key)?.map_or(0, |it| number_of(&it.value)))).collect()
    }

    /// Reads all counters whose keys start with `prefix`.
    pub(crate) async fn scan(&mut self, prefix: &'static str) -> Result<Vec<(Bytes, i64)>, Error> {
        let options = ScanOptions::prefix(prefix);
        let (number, range) = (self.number, KeyRange::of_scan(&options));
        let mut read = self.attempt().begin_scan(options);
        let fetched = async {
            let plan =
                self.decide(|transaction, context| transaction.plan_scan(number, range.clone(), context))?;
            self.lock(plan).await?;
            self.fetch_range(&range).await
        };
        let (items, source) = fetched.await.map_err(|error| self.read_failed(error))?;
        items.into_iter().try_for_each(|(key, record)| read.push(key, record))?;
        let items = self.attempt().end_scan(read, source)?;
        Ok(items.into_iter().map(|(key, record)| (key, number_of(&record.value))).collect())
    }

    /// Returns the current attempt, to which the caller adds writes.
    pub(crate) fn attempt(&mut self) -> &mut Attempt {
        self.transaction.attempt(self.number).expect("the function is running")
    }

    pub(crate) async fn sleep(&self, duration: Duration) {
        self.session.lane.runtime.sleep(duration).await;
    }

    async fn run<T, E>(
        &mut self,
        function: impl AsyncFn(&mut Driver<'_>) -> Result<Result<T, E>, Error>,
    ) -> Ended<T, E> {
        loop {
            let result = function(self).await;
            let outcome =
                if matches!(result, Ok(Ok(_))) { FunctionOutcome::Returned } else { FunctionOutcome::Failed };
            if let Some(ended) = self.finish(outcome).await {
                return Ended { result: ended.and(result), attempts: self.number + 1 };
            }
        }
    }

    async fn release(&mut self) {
        for release in self.transaction.take_releases() {
            // If the release fails, the lock's lease expires by itself.
            let _ = self.exchange(release, RELEASE_TIMEOUT_MS).await;
        }
    }

    /// Ends the attempt. Returns `None` if the transaction's function must run again.
    async fn finish(&mut self, outcome: FunctionOutcome) -> Option<Result<(), Error>> {
        self.snapshot = None;
        let mut early = EarlyLocks::new();
        let mut step = self.decide(|transaction, context| transaction.function_ended(outcome, context));
        loop {
            self.release().await;
            step = match step {
                Step::Done(result) => return Some(result),
                Step::Run(number) => {
                    self.number = number;
                    return None;
                }
                Step::Sleep(ms) => {
                    self.sleep(Duration::from_millis(ms)).await;
                    self.decide(Transaction::slept)
                }
                Step::Send(exchange) => {
                    let response = self.send(exchange, None, &mut early).await;
                    self.decide(|transaction, context| transaction.received(response, context))
                }
                Step::Snapshot { range: KeyRange { start, end }, timeout_ms } => {
                    let request =
                        Request::Moment(v1::Moment { shard: 1, start, end, ..v1::Moment::default() });
                    let taken = self.session.lane.run_within(CallKind::Read, 1, request, timeout_ms).await;
                    let result = taken.map(|response| match response {
                        Response::Moment(snapshot) => self.snapshot = Some(snapshot),
                        other => panic!("unexpected response: {other:?}"),
                    });
                    self.decide(|transaction, context| transaction.snapshot_taken(result, context))
                }
            };
        }
    }

    async fn fetch(&mut self, key: &Bytes, intent: Intent) -> Result<(), Error> {
        let (number, keys) = (self.number, vec![key.clone()]);
        let plan =
            self.decide(|transaction, context| transaction.plan_get(number, &keys, intent, context))?;
        self.lock(plan).await?;
        if !self.attempt().missing(&keys).is_empty() {
            let shard = shard_of(key, self.session.shard_count);
            let (mut items, source) = self.fetch_from(shard..=shard, &KeyRange::of_key(key)).await?;
            let entry = items.pop().map(|(_, record)| record);
            self.attempt().fetched(keys, vec![entry], source);
        }
        Ok(())
    }

    async fn fetch_range(&mut self, range: &KeyRange) -> Result<(Vec<(Bytes, Record)>, Source), Error> {
        let first = shard_of(&range.start, self.session.shard_count);
        let is_inside_tag = common_hash_tag(&range.start, &range.end).is_some();
        let shards = if is_inside_tag { first..=first } else { 1..=self.session.shard_count };
        self.fetch_from(shards, range).await
    }

    /// Reads from the snapshot if there is one and it is still open.
    async fn fetch_from(
        &mut self,
        shards: std::ops::RangeInclusive<u32>,
        range: &KeyRange,
    ) -> Result<(Vec<(Bytes, Record)>, Source), Error> {
        if let Some(snapshot) = self.snapshot.clone()
            && let Ok(items) = self.scan_shards(shards.clone(), range, Some(&snapshot)).await
        {
            return Ok((items, Source::Atomic));
        }
        Ok((self.scan_shards(shards, range, None).await?, Source::Separate))
    }

    async fn scan_shards(
        &mut self,
        shards: std::ops::RangeInclusive<u32>,
        range: &KeyRange,
        snapshot: Option<&v1::MomentReply>,
    ) -> Result<Vec<(Bytes, Record)>, Error> {
        let mut items: Vec<(Bytes, Record)> = Vec::new();
        for shard in shards {
            let mut scan =
                v1::Scan { shard, start: range.start.clone(), end: range.end.clone(), ..v1::Scan::default() };
            if let Some(snapshot) = snapshot {
                let index = shard as usize - 1;
                (scan.scan_id, scan.of_moment, scan.keep) = (snapshot.scan_id, true, true);
                (scan.applied_index, scan.held_by) = (snapshot.applied_index[index], snapshot.held_by[index]);
            }
            loop {
                let timeout_ms = self.transaction.remaining_ms(self.session.lane.now())?;
                let response = self.session.lane.run_within(
                    CallKind::Read,
                    shard,
                    Request::Scan(scan.clone()),
                    timeout_ms,
                );
                let Response::Scan(page) = response.await? else { panic!("unexpected response to a scan") };
                scan.start = page.items.last().map_or(scan.start, |last| KeyRange::of_key(&last.key).end);
                items.extend(page.items.into_iter().map(Record::of_item));
                if !page.more {
                    break;
                }
            }
        }
        items.sort_by(|a, b| a.0.cmp(&b.0));
        Ok(items)
    }

    async fn lock(&mut self, mut plan: LockPlan) -> Result<(), Error> {
        let number = self.number;
        let mut early = EarlyLocks::new();
        while let Some(exchange) =
            self.decide(|transaction, context| transaction.next_lock(number, &mut plan, context))?
        {
            let response = self.send(exchange, Some(&plan), &mut early).await;
            self.transaction.lock_received(number, &mut plan, response)?;
        }
        Ok(())
    }

    /// With pooled connections, this also sends the lock requests that follow `exchange`.
    async fn send(
        &mut self,
        exchange: Exchange,
        plan: Option<&LockPlan>,
        early: &mut EarlyLocks,
    ) -> Result<Response, Error> {
        match early.pop_front() {
            Some((sent, response)) if sent == exchange => return response,
            Some(_) | None => early.clear(),
        }
        let timeout_ms = self.transaction.remaining_ms(self.session.lane.now())?;
        let upcoming =
            if self.session.lane.is_pooled() { self.transaction.upcoming_locks(plan) } else { Vec::new() };
        if upcoming.is_empty() {
            return self.exchange(exchange, timeout_ms).await;
        }
        let session = &*self.session;
        let requests = std::iter::once(exchange).chain(upcoming).map(|exchange| async move {
            let mut lane = session.lane.sibling();
            let response = send_on(&mut lane, session.shard_count, exchange.clone(), timeout_ms).await;
            (exchange, response)
        });
        early.extend(join_all(requests).await);
        early.pop_front().expect("every request has a response").1
    }

    async fn exchange(&mut self, exchange: Exchange, timeout_ms: u64) -> Result<Response, Error> {
        send_on(&mut self.session.lane, self.session.shard_count, exchange, timeout_ms).await
    }

    fn read_failed(&mut self, error: Error) -> Error {
        self.transaction.read_failed(self.number, error, self.session.lane.now())
    }

    fn decide<T>(&mut self, decide: impl FnOnce(&mut Transaction, &mut Context<'_>) -> T) -> T {
        let Session { lane, hot_keys, .. } = self.session;
        let (now, random, ring) = (lane.now(), lane.random.next(), lane.ring());
        decide(&mut self.transaction, &mut Context { now, random, ring: ring.as_deref(), hot_keys })
    }
}

pub(crate) async fn send_on(
    lane: &mut Lane,
    shard_count: u32,
    exchange: Exchange,
    timeout_ms: u64,
) -> Result<Response, Error> {
    let (kind, call) = (exchange.kind(), exchange.call(lane.policy(), lane.now(), timeout_ms));
    let ring = Ring::plain(shard_count).with_placement(KeyPlacement::HashTag);
    let (shard, request) = exchange.into_wire_in(&ring, || lane.random.next());
    lane.run_call(kind, call, shard, request).await
}

pub(crate) fn number_of(value: &[u8]) -> i64 {
    krita_proto::counter::parse(value).expect("only counters are written")
}
