//! The advisory locks of one transaction: which to request, which it holds, and which to release.
//!
//! A lock request is a batch of gets on one shard, which the leader answers once it has granted the locks. Leaders
//! prevent deadlocks by wound-wait, so the shards can safely be locked in any order. A transaction first queues
//! on the first shard where it needs an exclusive lock, and then locks all other shards at once.
//!
//! A lock needs write permission, and a node denies a request as a whole. The transaction then halves the request until
//! it has found the denied locks, and reads those keys without one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use krita_proto::error::ErrorCode;
use krita_proto::ring::{HashRange, Ring};
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Wire;

use super::commit::{Commit, Subject};
use super::exchange::{Exchange, entries};
use super::scan::KeyRange;
use super::{Intent, Phase, Transaction};
use crate::error::{Error, Result};
use crate::expiry::Record;
use crate::protocol::message::Response;

/// The duration of the first attempt's lock lease, and the maximum duration that a node grants.
const LEASE_MS_MIN: u64 = 1_000;
const LEASE_MS_MAX: u64 = 6_000;

/// Each denial costs a round trip. After this many, a transaction requests only the locks that it was granted before or
/// has conflicted on.
const DENIALS_MAX: u32 = 32;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum LockMode {
    Shared,
    Exclusive,
}

/// Which locks the transaction requests automatically. The scope only ever narrows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Scope {
    #[default]
    All,
    /// Lock nothing, because the cluster does not support locks.
    Nothing,
}

/// The lock requests that one read or one attempt still needs.
#[derive(Debug)]
pub struct LockPlan {
    /// The first is the request in flight, or the next one.
    requests: VecDeque<LockRequest>,
    /// The ranges that are locked once all requests are granted.
    ranges: Vec<KeyRange>,
    /// The encoded query whose filter narrows the locks on `ranges`.
    pub(super) query: Option<Bytes>,
    intent: Intent,
}

/// The locks to request from one shard.
#[derive(Debug)]
struct LockRequest {
    shard: HashRange,
    keys: Vec<(Bytes, LockMode)>,
    ranges: Vec<KeyRange>,
}

impl LockRequest {
    fn len(&self) -> usize {
        self.keys.len() + self.ranges.len()
    }

    fn has(&self, wanted: LockMode) -> bool {
        self.keys.iter().any(|(_, mode)| *mode == wanted)
    }

    /// Takes some of several locks away: the ranges, or else the shared locks, or else half. Those are denied more
    /// often than the locks of written keys.
    fn split_off(&mut self) -> Self {
        let (mut keys, mut ranges) = (Vec::new(), Vec::new());
        if self.keys.is_empty() {
            ranges = self.ranges.split_off(self.ranges.len() / 2);
        } else if !self.ranges.is_empty() {
            ranges = std::mem::take(&mut self.ranges);
        } else if self.has(LockMode::Exclusive) && self.has(LockMode::Shared) {
            (self.keys, keys) = self.keys.drain(..).partition(|(_, mode)| *mode == LockMode::Exclusive);
        } else {
            keys = self.keys.split_off(self.keys.len() / 2);
        }
        Self { shard: self.shard, keys, ranges }
    }
}

/// The locks of the current attempt.
#[derive(Debug, Default)]
struct HeldLocks {
    /// The owner id, or 0 before the first request.
    id: u64,
    /// The ranges of the shards that may have granted a lock, including those whose response is outstanding.
    shards: BTreeSet<HashRange>,
    /// At least the number of requests that may have been granted.
    requests: usize,
    keys: BTreeMap<Bytes, LockMode>,
    ranges: Vec<KeyRange>,
    /// The keys whose lock requests had to wait in a queue.
    waited: BTreeSet<Bytes>,
    /// True if the locks were released early, and none has been granted since.
    are_yielded: bool,
}

#[derive(Debug, Default)]
pub(super) struct Locks {
    /// The transaction's start time from its first lock grant, which serves as its priority.
    began_ms: Option<u64>,
    lease_ms: u64,
    scope: Scope,
    /// The ranges and the single keys that the token may not lock.
    denied: BTreeSet<KeyRange>,
    denials: u32,
    /// The ranges and the single keys on which earlier attempts conflicted.
    conflicted: BTreeSet<KeyRange>,
    /// The keys that earlier attempts locked.
    granted: BTreeMap<Bytes, LockMode>,
    held: HeldLocks,
    releases: Vec<Exchange>,
}

impl Locks {
    /// Plans the requests for those of the keys and ranges that are not locked yet.
    pub(super) fn plan(
        &mut self,
        keys: BTreeMap<Bytes, LockMode>,
        mut ranges: Vec<KeyRange>,
        intent: Intent,
        ring: Option<&Ring>,
    ) -> LockPlan {
        ranges.retain(|range| !range.is_empty() && !self.covers(range));
        let mut plan = LockPlan { requests: VecDeque::new(), ranges, query: None, intent };
        let Some(ring) = ring else { return plan };
        let mut shards: BTreeMap<HashRange, Vec<(Bytes, LockMode)>> = BTreeMap::new();
        for range in &plan.ranges {
            let positions = ring.placement().positions(&range.start, &range.end);
            let owned =
                ring.shards().map(|(_, owned)| owned).filter(|owned| owned.intersection(positions).is_some());
            shards.extend(owned.map(|owned| (owned, Vec::new())));
        }
        for (key, mode) in keys {
            if self.held.keys.get(&key) < Some(&mode) {
                let owned = ring.range_of(ring.shard_of(&key)).expect("the key's shard owns a range");
                shards.entry(owned).or_default().push((key, mode));
            }
        }
        let requests =
            shards.into_iter().map(|(shard, keys)| LockRequest { shard, keys, ranges: plan.ranges.clone() });
        plan.requests.extend(requests);
        plan.requests.make_contiguous().sort_by_key(|request| !request.has(LockMode::Exclusive));
        self.narrow(&mut plan);
        plan
    }

    /// Returns the plan's next request, or `None` if it is complete.
    pub(super) fn next(&mut self, plan: &mut LockPlan, random: u64) -> Option<Exchange> {
        let request = plan.requests.front()?;
        if self.held.id == 0 {
            self.held.id = random.max(1);
        }
        Some(self.request(request, plan))
    }

    /// Returns the requests that follow the one in flight, to be sent with it. They need the transaction's priority.
    pub(super) fn upcoming(&mut self, plan: &LockPlan) -> Vec<Exchange> {
        if self.began_ms.is_none() {
            return Vec::new();
        }
        plan.requests.iter().skip(1).map(|request| self.request(request, plan)).collect()
    }

    /// Builds a request, and records that its shard may grant locks.
    fn request(&mut self, locks: &LockRequest, plan: &LockPlan) -> Exchange {
        let LockRequest { shard, ref keys, ref ranges } = *locks;
        self.held.shards.insert(shard);
        self.held.requests += 1;
        let operations = keys.iter().map(|(key, mode)| {
            let get = v1::OperationGet { key: key.clone(), shared: *mode == LockMode::Shared };
            v1::Operation { operation: Some(Wire::Get(get)) }
        });
        let operations = operations.chain(ranges.iter().filter_map(|range| {
            let KeyRange { start, end } = range.clone();
            let check =
                v1::OperationCheckRange { start, end, query: plan.query.clone()?, ..Default::default() };
            Some(v1::Operation { operation: Some(Wire::CheckRange(check)) })
        }));
        let ranges = ranges.iter().cloned().map(|KeyRange { start, end }| v1::LockRange { start, end });
        let lock = v1::LockRequest {
            owner: Some(self.current_owner()),
            lease_ms: self.lease_ms.clamp(LEASE_MS_MIN, LEASE_MS_MAX) as u32,
            ranges: ranges.collect(),
            release: false,
        };
        let request = v1::Batch { operations: operations.collect(), lock: Some(lock), ..Default::default() };
        Exchange::lock(shard, request).advising_add(locks.has(LockMode::Exclusive))
    }

    /// Records the response to the plan's request in flight. Returns the keys that it read, and their entries.
    pub(super) fn received(
        &mut self,
        plan: &mut LockPlan,
        response: Result<Response>,
    ) -> Result<(Vec<Bytes>, Vec<Option<Record>>)> {
        let request = plan.requests.pop_front().expect("a lock request is in flight");
        let reply = match response {
            Ok(Response::Batch(reply)) if reply.results.len() == request.keys.len() => reply,
            Ok(_) => {
                return Err(Error::new(ErrorCode::Internal, "the response does not match the lock request"));
            }
            Err(Error::Denied(_)) if plan.intent == Intent::Read => {
                self.handle_denial(plan, request);
                return Ok(Default::default());
            }
            // The request or its values are too large, or the shard has split. Fall back to reads without locks.
            Err(error)
                if matches!(error, Error::InvalidRequest(_)) || error.code() == ErrorCode::RangeMoved =>
            {
                plan.retain_ranges(|_| false);
                self.narrow(plan);
                return Ok(Default::default());
            }
            Err(error) => {
                // A node never rejects a release, so one for each rejected request would add to its overload.
                if (error.is_shed() || error.is_lock_timeout()) && self.held.requests == 1 {
                    self.held.requests = 0;
                    self.held.shards.clear();
                }
                return Err(error);
            }
        };
        let LockRequest { shard, keys, .. } = request;
        match &reply.lock_owner {
            Some(owner) => {
                self.began_ms.get_or_insert(owner.began_ms);
                self.held.are_yielded = false;
                self.held.keys.extend(keys.iter().cloned());
                if reply.waited {
                    self.held.waited.extend(keys.iter().map(|(key, _)| key.clone()));
                }
                if plan.requests.is_empty() && plan.query.is_none() {
                    self.held.ranges.append(&mut plan.ranges);
                }
            }
            None => {
                self.held.shards.remove(&shard);
                self.scope = Scope::Nothing;
                plan.requests.clear();
            }
        }
        Ok((keys.into_iter().map(|(key, _)| key).collect(), entries(reply.results)))
    }

    fn handle_denial(&mut self, plan: &mut LockPlan, mut request: LockRequest) {
        self.denials += 1;
        if request.len() == 1 {
            self.denied.extend(request.keys.iter().map(|(key, _)| KeyRange::of_key(key)));
            self.denied.extend(request.ranges);
        } else {
            plan.requests.push_front(request.split_off());
            plan.requests.push_front(request);
        }
        self.narrow(plan);
    }

    fn may_request(&self, lock: &KeyRange) -> bool {
        let was_granted = || self.granted.contains_key(&lock.start) && *lock == KeyRange::of_key(&lock.start);
        self.scope == Scope::All
            && !self.denied.contains(lock)
            && (self.denials <= DENIALS_MAX || self.conflicted.contains(lock) || was_granted())
    }

    /// Records that the attempt has conflicted on `lock`, and releases its locks.
    pub(super) fn release_after_conflict(&mut self, lock: Option<KeyRange>) {
        self.conflicted.extend(lock);
        self.granted.append(&mut self.held.keys);
        self.release();
    }

    /// The owner to send with a commit, if the attempt may hold a lock.
    pub(super) fn owner(&self) -> Option<v1::LockOwner> {
        (self.began_ms.is_some() && !self.held.shards.is_empty()).then(|| self.current_owner())
    }

    /// Whether the attempt was granted a lock on all of `range`.
    pub(super) fn covers(&self, range: &KeyRange) -> bool {
        (self.held.keys.contains_key(&range.start) && *range == KeyRange::of_key(&range.start))
            || self.held.ranges.iter().any(|held| held.covers(range))
    }

    pub(super) fn is_exclusive(&self, key: &Bytes) -> bool {
        self.held.keys.get(key) == Some(&LockMode::Exclusive)
    }

    pub(super) fn exclusive_keys(&self) -> impl Iterator<Item = &Bytes> {
        self.held.keys.keys().filter(|key| self.is_exclusive(key))
    }

    pub(super) fn waited_for(&self, key: &Bytes) -> bool {
        self.held.waited.contains(key)
    }

    /// Makes later leases long enough for an attempt that takes twice as long as the previous one.
    pub(super) fn extend_lease(&mut self, attempt_ms: u64) {
        self.lease_ms = self.lease_ms.max(attempt_ms.saturating_mul(2).saturating_add(LEASE_MS_MIN));
    }

    /// Records that a commit has released the locks on the shards that it involved.
    pub(super) fn committed(&mut self, commit: &Commit, ring: Option<&Ring>) {
        let Some(ring) = ring.filter(|_| self.owner().is_some()) else { return };
        for subject in commit.subjects() {
            match subject {
                Subject::Read(key) | Subject::Write(key) => {
                    let position = ring.position(key);
                    self.held.shards.retain(|owned| !owned.contains(position));
                }
                Subject::Range(range) => {
                    let positions = ring.placement().positions(&range.start, &range.end);
                    self.held.shards.retain(|owned| owned.intersection(positions).is_none());
                }
                Subject::Counter(_) => {}
            }
        }
    }

    /// Releases the attempt's remaining locks. The next attempt has a new owner id, so a late release cannot free its
    /// locks.
    pub(super) fn release(&mut self) {
        self.queue_releases();
        self.held = HeldLocks::default();
    }

    /// Makes the next attempt queue like a new transaction.
    pub(super) fn forget_priority(&mut self) {
        assert!(self.held.shards.is_empty(), "a release needs the priority");
        self.began_ms = None;
    }

    fn queue_releases(&mut self) {
        let owner = self.current_owner();
        for &shard in &self.held.shards {
            let lock = v1::LockRequest { owner: Some(owner), release: true, ..Default::default() };
            self.releases.push(Exchange::lock(shard, v1::Batch { lock: Some(lock), ..Default::default() }));
        }
    }

    pub(super) fn take_releases(&mut self) -> Vec<Exchange> {
        std::mem::take(&mut self.releases)
    }

    fn current_owner(&self) -> v1::LockOwner {
        v1::LockOwner { began_ms: self.began_ms.unwrap_or(0), id: self.held.id }
    }

    /// Removes the locks that are denied or outside the scope from a plan, and drops the requests that become empty.
    fn narrow(&self, plan: &mut LockPlan) {
        if plan.intent == Intent::Read && (self.scope != Scope::All || self.denials > 0) {
            plan.retain_ranges(|range| self.may_request(range));
            for request in &mut plan.requests {
                request.keys.retain(|(key, _)| self.may_request(&KeyRange::of_key(key)));
            }
        }
        plan.requests.retain(|request| request.len() > 0);
    }
}

impl LockPlan {
    fn retain_ranges(&mut self, is_kept: impl Fn(&KeyRange) -> bool) {
        self.ranges.retain(&is_kept);
        self.requests.iter_mut().for_each(|request| request.ranges.retain(&is_kept));
    }
}

impl Transaction {
    /// Releases the locks while a request waits for an unavailable shard; see [`Transaction::take_releases`].
    ///
    /// The attempt continues as if their leases had expired, which is safe because the commit validates its reads. It
    /// keeps its record of them, so that its end also releases a lock whose request is still in flight.
    pub fn yield_locks(&mut self) {
        if self.locks.owner().is_some() && !std::mem::replace(&mut self.locks.held.are_yielded, true) {
            self.locks.queue_releases();
        }
    }

    /// Returns the lock requests that will probably follow the one in flight, if the driver may send them with it.
    /// `plan` is that of [`Transaction::next_lock`], or `None` for a [`super::Step::Send`]. When the transaction
    /// later returns an equal request, the driver passes it the response that it already has.
    pub fn upcoming_locks(&mut self, plan: Option<&LockPlan>) -> Vec<Exchange> {
        match (plan, &self.phase) {
            (Some(plan), _) | (None, Phase::Locking(plan)) => self.locks.upcoming(plan),
            (None, _) => Vec::new(),
        }
    }
}
