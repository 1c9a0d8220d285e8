//! Follows the history of a set of shards for one reader, on the core that serves the watch. It has no task: requests
//! are sent and responses are processed only while the reader is polled, so a slow reader costs the shards nothing.
//!
//! Each shard that has been read to its end has a long poll open. A change from one shard raises the reader's *target*,
//! and the other shards are then *fetched* up to that version. The long polls stay open meanwhile, so a change costs
//! one round trip to each leading core.
//!
//! Each request names the part of the ring that its shard must own. While a request fails, the reader compares its plan
//! with the core's current ring, and replaces the parts that have moved.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{FutureExt as _, LocalBoxFuture};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use krita_node_failure::Failure;
use krita_node_machine::versions::VERSION_MAX;
use krita_node_shard::handles::fan_out::RETRY_BACKOFF;
use krita_proto::error::ErrorCode;
use krita_proto::ring::HashRange;
use krita_proto::routing::PAGE_BYTES_MAX;
use krita_proto::sharding::{ShardNumber, ShardRing};
use krita_proto::v1::{self, HistoryMode};
use krita_runtime::{Instant, timeout};

use crate::changes::history::interface::{
    ChangeReader, HistoryError, Page, PageLimits, RangeAfter, previous_bytes,
};
use crate::changes::history::merge::Merge;
use crate::changes::history::page::{part_from_wire, position_from_wire, position_to_wire};
use crate::changes::history::read_ahead::ReadAhead;
use crate::changes::history::router::{Host, Router, ShardResult};
use crate::changes::history::service::{REPLY_BYTES_MAX, WAIT_MAX};

/// How long a leader may wait for the target before it returns what it has.
const FETCH_WAIT: Duration = Duration::from_millis(500);

/// A shard that stalls the reader for this long is reported as unavailable.
const STALL_MAX: Duration = Duration::from_secs(2);

/// How often the target is raised to cover writes outside the ranges. The interval is shorter than a long poll, whose
/// response reports those writes.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(4);

/// How often the recording is extended on a shard that is not read because its buffer is full.
const EXTEND_INTERVAL: Duration = Duration::from_secs(60);

/// The reader fetches this many of its caller's pages at a time, and at least the minimum size below from each shard.
const PAGES_AHEAD: usize = 4;
const SHARD_PAGE_BYTES_MIN: usize = 4 << 10;

pub struct Reader<H> {
    router: Rc<Router<H>>,
    ranges: Vec<v1::HistoryRange>,
    hash_range: HashRange,
    /// The ring that divides `hash_range` into `shards`.
    ring: Arc<ShardRing>,
    /// How many times `ring` has changed.
    plan: u64,
    /// The shards that are read, in ring order like the parts of `merge`.
    shards: Vec<Shard>,
    merge: Merge,
    read_ahead: ReadAhead,
    /// The change that follows the last page, if it was already popped from the merge.
    following: Option<Following>,
    /// The requests in flight: at most three for each shard, and one get.
    requests: FuturesUnordered<LocalBoxFuture<'static, Response>>,
    /// Every shard is asked to resolve this version. It never comes from a client.
    target: u64,
    /// True if the reader waits for changes beyond the target.
    is_following: bool,
    /// The highest version that any shard has given to a write.
    latest: u64,
    progress_at: Instant,
    gone: Option<Failure>,
    /// The last page that was returned to the caller, without its changes.
    reported: Page,
}

/// A shard's part of the reader's hash range.
#[derive(Clone)]
struct Shard {
    number: ShardNumber,
    part: HashRange,
    /// The value of the reader's `plan` when this part was created. A response to a request of an earlier plan may
    /// start after the part's position, and so skip changes.
    plan: u64,
    state: State,
    is_fetching: bool,
    is_waiting: bool,
    /// When a request was last sent.
    sent_at: Instant,
    /// The time since which the shard has been failing or below the target version.
    stalled_since: Option<Instant>,
    /// The coordinator of a transaction that keeps this shard below the target.
    blocking_shard: Option<ShardNumber>,
    /// True once the shard has confirmed that its history reaches back far enough.
    has_answered: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    /// The shard may have further changes to return.
    Behind,
    /// The shard has returned every change up to its resolved version.
    CaughtUp,
    /// The last requests have failed.
    Failing { failures: u32, retry_at: Instant },
}

struct Following {
    shard: ShardNumber,
    change: v1::Change,
    value: Value,
}

/// Whether the value of a change must still be read from the key, because the history has no copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Value {
    Final,
    Needed,
    Requested { since: Instant },
}

enum Response {
    History { mode: HistoryMode, target: u64, plan: u64, results: Vec<ShardResult> },
    Value(v1::GetReply),
}

impl Shard {
    fn new(number: ShardNumber, part: HashRange, plan: u64) -> Self {
        Self {
            number,
            part,
            plan,
            state: State::Behind,
            is_fetching: false,
            is_waiting: false,
            sent_at: Instant::default(),
            stalled_since: None,
            blocking_shard: None,
            has_answered: false,
        }
    }
}

impl<H: Host> Reader<H> {
    pub(super) fn new(router: Rc<Router<H>>, hash_range: HashRange, ranges: Vec<RangeAfter>) -> Self {
        let wire =
            |RangeAfter { range, after }| v1::HistoryRange { start: range.start, end: range.end, after };
        let after = ranges.iter().map(|range| range.after).fold(VERSION_MAX, u64::min);
        let ring = router.host().ring();
        let shards: Vec<_> =
            ring.parts(hash_range).map(|(number, part)| Shard::new(number, part, 0)).collect();
        Self {
            ranges: ranges.into_iter().map(wire).collect(),
            hash_range,
            ring,
            plan: 0,
            merge: Merge::new(shards.iter().map(|shard| shard.part), after),
            shards,
            read_ahead: router.read_ahead.share(),
            following: None,
            requests: FuturesUnordered::new(),
            target: 0,
            is_following: true,
            latest: 0,
            progress_at: router.host().runtime().now() + PROGRESS_INTERVAL,
            gone: None,
            reported: Page::default(),
            router,
        }
    }

    /// Removes the changes that are ready from the merge.
    fn take_changes(&mut self, limits: PageLimits) -> Vec<v1::Change> {
        let (mut changes, mut bytes) = (Vec::new(), 0);
        while changes.is_empty() || (changes.len() < limits.changes_max && bytes < limits.bytes_max) {
            if self.following.is_none() {
                self.following = self.merge.pop().map(|(index, change)| Following {
                    shard: self.shards[index].number,
                    value: if change.value_omitted { Value::Needed } else { Value::Final },
                    change,
                });
            }
            let fits =
                |change: &v1::Change| changes.is_empty() || bytes + change.value.len() <= PAGE_BYTES_MAX;
            let is_ready =
                |following: &mut Following| following.value == Value::Final && fits(&following.change);
            let Some(Following { change, .. }) = self.following.take_if(is_ready) else { break };
            bytes += change.key.len() + change.value.len() + previous_bytes(&change);
            changes.push(change);
        }
        changes
    }

    /// Adopts the core's current ring if a request has failed. Shards whose parts are unchanged keep their state.
    fn replan(&mut self) {
        if !self.shards.iter().any(|shard| matches!(shard.state, State::Failing { .. })) {
            return;
        }
        let ring = self.router.host().ring();
        if ring == self.ring {
            return;
        }
        let (old, plan) = (std::mem::take(&mut self.shards), self.plan + 1);
        let kept = |number, part| index_of(&old, number, part);
        self.merge.replan(
            ring.placement(),
            ring.parts(self.hash_range).map(|(number, part)| (part, kept(number, part))),
        );
        let shards = ring.parts(self.hash_range).map(|(number, part)| match kept(number, part) {
            Some(index) => old[index].clone(),
            None => {
                let mut sources = old.iter().filter(|source| source.part.intersection(part).is_some());
                Shard {
                    has_answered: sources.all(|source| source.has_answered),
                    ..Shard::new(number, part, plan)
                }
            }
        });
        self.shards = shards.collect();
        (self.ring, self.plan) = (ring, plan);
    }

    /// Creates the requests that are due. They are sent when `requests` is next polled.
    fn request(&mut self, now: Instant, limits: PageLimits) {
        if now >= self.progress_at && self.latest > self.target {
            (self.target, self.progress_at) = (self.latest, now + PROGRESS_INTERVAL);
        }
        let wanted = limits.bytes_max.saturating_mul(PAGES_AHEAD).min(REPLY_BYTES_MAX);
        let bytes = self.read_ahead.grow(wanted, self.router.host().read_ahead_bytes_max());
        let page_bytes = (bytes / self.shards.len()).max(SHARD_PAGE_BYTES_MIN);
        let (mut fetch, mut wait, mut extend) = (Vec::new(), Vec::new(), Vec::new());
        for (index, shard) in self.shards.iter_mut().enumerate().filter(|(_, shard)| !shard.is_fetching) {
            let next = self.merge.next(index);
            let list = match shard.state {
                State::Failing { retry_at, .. } if now < retry_at => continue,
                _ if self.merge.buffered_bytes(index) >= page_bytes => {
                    shard.stalled_since = None;
                    if now < shard.sent_at + EXTEND_INTERVAL {
                        continue;
                    }
                    &mut extend
                }
                State::CaughtUp if next.version > self.target => {
                    shard.stalled_since = None;
                    if !self.is_following || std::mem::replace(&mut shard.is_waiting, true) {
                        continue;
                    }
                    &mut wait
                }
                State::CaughtUp | State::Behind | State::Failing { .. } => {
                    shard.is_fetching = true;
                    shard.stalled_since.get_or_insert(now);
                    &mut fetch
                }
            };
            shard.sent_at = now;
            list.push(position_to_wire(shard.number, shard.part, next));
        }
        let is_idle =
            |(index, shard): (usize, &Shard)| !shard.is_fetching && self.merge.buffered_bytes(index) == 0;
        if self.shards.iter().enumerate().all(is_idle) {
            self.read_ahead.release();
        }
        self.send(HistoryMode::Fetch, fetch, page_bytes);
        self.send(HistoryMode::Wait, wait, page_bytes);
        self.send(HistoryMode::Resolve, extend, page_bytes);
        if let Some(following) = self.following.as_mut().filter(|following| following.value == Value::Needed)
        {
            following.value = Value::Requested { since: now };
            self.requests.push(get(self.router.clone(), following.change.key.clone()).boxed_local());
        }
    }

    fn send(&self, mode: HistoryMode, positions: Vec<v1::HistoryPosition>, page_bytes: usize) {
        let (target, wait) =
            if mode == HistoryMode::Fetch { (self.target, FETCH_WAIT) } else { (0, WAIT_MAX) };
        for batch in self.router.batches(positions) {
            let request = v1::ReadHistory {
                mode: mode.into(),
                ranges: self.ranges.clone(),
                positions: Vec::new(),
                resolve: target,
                wait_ms: wait.as_millis() as u32,
                page_bytes_max: page_bytes as u32,
                previous: false,
            };
            let (router, plan) = (self.router.clone(), self.plan);
            let response = async move {
                Response::History { mode, target, plan, results: router.send(batch, request).await }
            };
            self.requests.push(response.boxed_local());
        }
    }

    /// Sends the new requests, and processes the responses that have arrived. Returns whether there were any.
    fn receive_ready(&mut self) -> bool {
        let mut has_received = false;
        while let Some(Some(response)) = self.requests.next().now_or_never() {
            self.receive(response);
            has_received = true;
        }
        has_received
    }

    fn receive(&mut self, response: Response) {
        match response {
            Response::Value(reply) => {
                let Following { change, value, .. } =
                    self.following.as_mut().expect("it waits for its value");
                if reply.found && reply.version == change.version {
                    (change.value, change.value_omitted) = (reply.value, false);
                }
                *value = Value::Final;
            }
            // This request only extended the recordings.
            Response::History { mode: HistoryMode::Resolve, .. } => {}
            Response::History { mode, target, plan, results } => {
                for (requested, result) in results {
                    let index = part_from_wire(&requested)
                        .and_then(|part| index_of(&self.shards, ShardNumber(requested.shard), part));
                    let Some(index) = index.filter(|index| self.shards[*index].plan <= plan) else {
                        continue;
                    };
                    let shard = &mut self.shards[index];
                    *(if mode == HistoryMode::Fetch {
                        &mut shard.is_fetching
                    } else {
                        &mut shard.is_waiting
                    }) = false;
                    match result {
                        Ok(part) => {
                            self.receive_page(index, (mode == HistoryMode::Fetch).then_some(target), part)
                        }
                        Err(failure) => self.receive_failure(index, &requested, failure),
                    }
                }
            }
        }
    }

    /// Handles one shard's page. `target` is the requested version if the request was a fetch.
    fn receive_page(&mut self, index: usize, target: Option<u64>, part: v1::ShardHistory) {
        let Some(next) = part.next.as_ref().and_then(position_from_wire) else { return };
        let shard = &mut self.shards[index];
        if next >= self.merge.next(index) {
            shard.state = if part.more { State::Behind } else { State::CaughtUp };
        }
        if target.is_some_and(|target| part.more || next.version > target) {
            shard.stalled_since = None;
        }
        shard.has_answered = true;
        shard.blocking_shard = (part.blocking_shard != 0).then_some(ShardNumber(part.blocking_shard));
        self.latest = self.latest.max(part.latest);
        self.target = self.target.max(part.changes.last().map_or(0, |change| change.version));
        self.merge.push(index, part.changes, next);
    }

    fn receive_failure(&mut self, index: usize, requested: &v1::HistoryPosition, failure: Failure) {
        // A concurrent request may have read the changes before they were dropped, so the shard is retried while that
        // request is open. No new long poll starts meanwhile, so changes that are really missing are reported once that
        // request has returned.
        if failure.code == ErrorCode::HistoryGone
            && !self.shards[index].is_waiting
            && !self.shards[index].is_fetching
            && position_from_wire(requested) == Some(self.merge.next(index))
        {
            self.gone = Some(failure);
            return;
        }
        let (shard, now) = (&mut self.shards[index], self.router.host().runtime().now());
        let failures = match shard.state {
            State::Failing { failures, .. } => failures.saturating_add(1),
            State::Behind | State::CaughtUp => 1,
        };
        shard.state = State::Failing { failures, retry_at: now + RETRY_BACKOFF.delay(failures) };
        shard.stalled_since.get_or_insert(now);
        shard.blocking_shard = None;
    }

    /// The shards that stall the reader, each with the time from which it counts as unavailable.
    fn stalls(&self) -> impl Iterator<Item = (ShardNumber, Instant)> {
        let reads = self
            .shards
            .iter()
            .filter_map(|shard| Some((shard.blocking_shard.unwrap_or(shard.number), shard.stalled_since?)));
        let get = self.following.as_ref().and_then(|following| match following.value {
            Value::Requested { since } => Some((following.shard, since)),
            Value::Final | Value::Needed => None,
        });
        reads.chain(get).map(|(shard, since)| (shard, since + STALL_MAX))
    }

    /// Returns a page that reports the reader's progress and has no changes.
    fn status(&self, now: Instant) -> Page {
        let mut unavailable: Vec<ShardNumber> =
            self.stalls().filter(|(_, at)| *at <= now).map(|(shard, _)| shard).collect();
        unavailable.sort_unstable();
        unavailable.dedup();
        let resolved = match &self.following {
            _ if self.shards.iter().any(|shard| !shard.has_answered) => 0,
            Some(following) => following.change.version.saturating_sub(1),
            None => self.merge.resolved(),
        };
        Page { changes: Vec::new(), resolved, unavailable }
    }

    /// The next time at which the reader must act even if no response arrives.
    fn next_timer(&self, now: Instant) -> Instant {
        let retries = self.shards.iter().filter_map(|shard| match shard.state {
            State::Failing { retry_at, .. } => Some(retry_at),
            State::Behind | State::CaughtUp => None,
        });
        let timers = retries.chain(self.stalls().map(|(_, at)| at)).filter(|at| *at > now);
        timers.fold(now + EXTEND_INTERVAL, Instant::min)
    }
}

impl<H: Host> ChangeReader for Reader<H> {
    async fn next(&mut self, limits: PageLimits, until: Instant) -> Result<Page, HistoryError> {
        let runtime = self.router.host().runtime().clone();
        loop {
            self.receive_ready();
            let changes = self.take_changes(limits);
            if let (Some(failure), true) = (&self.gone, changes.is_empty()) {
                return Err(HistoryError::Gone(failure.clone()));
            }
            let now = runtime.now();
            self.replan();
            self.request(now, limits);
            let status = self.status(now);
            let has_received = self.receive_ready();
            if !changes.is_empty() || status != self.reported || now >= until {
                self.reported = status.clone();
                return Ok(Page { changes, ..status });
            }
            let left = self.next_timer(now).min(until).since(now);
            if self.requests.is_empty() && !has_received {
                runtime.sleep(left).await;
            } else if !has_received
                && let Ok(Some(response)) = timeout(&runtime, left, self.requests.next()).await
            {
                self.receive(response);
            }
        }
    }

    fn advance_to(&mut self, version: u64) {
        self.target = self.target.max(version);
    }

    fn stop_at_target(&mut self) {
        self.is_following = false;
    }
}

fn index_of(shards: &[Shard], number: ShardNumber, part: HashRange) -> Option<usize> {
    shards.binary_search_by_key(&(part, number), |shard| (shard.part, shard.number)).ok()
}

/// Reads a key, and retries until that succeeds.
async fn get<H: Host>(router: Rc<Router<H>>, key: bytes::Bytes) -> Response {
    let mut failures = 0_u32;
    loop {
        match router.host().get(key.clone()).await {
            Ok(reply) => return Response::Value(reply),
            Err(_) => failures = failures.saturating_add(1),
        }
        router.host().runtime().sleep(RETRY_BACKOFF.delay(failures)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::changes::history::testing::run;

    #[test]
    fn reader_reports_history_gone_only_after_concurrent_requests_return() {
        run(async |fixture| {
            let mut reader = fixture.reader("a/", fixture.start("a/").await);
            let requested = position_to_wire(ShardNumber(1), reader.shards[0].part, reader.merge.next(0));
            for is_waiting in [true, false] {
                reader.shards[0].is_waiting = is_waiting;
                reader.receive_failure(0, &requested, Failure::new(ErrorCode::HistoryGone, "gone"));
                assert_eq!(reader.gone.is_some(), !is_waiting);
            }
        });
    }
}
