//! Decides when each attempt of a client is sent, so that the client does not amplify overload.
//!
//! An attempt waits here, where it can still fail as not applied, and not in its connection. It needs a slot on that
//! connection. A [lane](LaneKey) may hold twice as many slots as are free, so a stalled shard leaves some to others.
//! Once a node rejects its attempts, the lane's [`Limit`] keeps the excess here, where it costs the node nothing.
//!
//! A call that a node has rejected for overload, or that has waited too long for a slot, is *deferred*. It no longer
//! delays new calls, and its next attempt costs one retry from the client's [`Budget`]. Deferred calls go oldest first.

mod limit;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use krita_proto::frame::FrameKind;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use self::limit::Limit;
use crate::protocol::connection::IN_FLIGHT_MAX;
use crate::protocol::topology::Target;

/// The slots of a connection that only urgent requests may use.
const URGENT_SLOTS: usize = 128;

/// A call that has waited this long for a slot is deferred.
const QUEUEING_MAX: Duration = Duration::from_millis(250);

/// How often waiting calls are examined if no attempt ends.
const TICK: Duration = Duration::from_millis(50);

/// An attempt is slow if it takes this much more than twice its lane's lowest latency.
const SLOW_MARGIN: Duration = Duration::from_millis(20);

/// An attempt that fails sooner than this has met a fault, not a queue.
const QUEUED_MIN: Duration = Duration::from_millis(100);

/// Identifies the requests that compete for the same resource and have similar latencies.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct LaneKey {
    /// The shard or, for a bundle, the node.
    pub(crate) destination: u32,
    pub(crate) kind: FrameKind,
    pub(crate) class: Class,
}

/// Separates requests of one kind that must not wait for each other.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Class {
    Ordinary,
    /// A read that any replica may serve.
    Stale,
    /// A transaction's first lock request.
    Locking,
    /// A request that finishes work in progress. It is never deferred.
    Urgent,
}

/// What an attempt has shown about its node's load.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Load {
    Served,
    Overloaded,
    /// The attempt was redirected or canceled, or met a fault.
    Unknown,
}

/// An attempt that asks for a [`Permit`].
pub(crate) struct Candidate<'a> {
    pub(crate) lane: LaneKey,
    pub(crate) target: &'a Target,
    /// When its call began.
    pub(crate) began: Instant,
    pub(crate) is_deferred: bool,
}

/// The slots, queues and retry budget of one client.
pub(crate) struct Throttle(Arc<Mutex<State>>);

/// An attempt's place in a queue, and then its slot. Dropping it frees either.
pub(crate) struct Permit<'a> {
    throttle: &'a Throttle,
    lane: usize,
    stage: Stage,
    load: Load,
}

enum Stage {
    Waiting { number: u64, began: Instant, granted: oneshot::Receiver<Slot> },
    Granted(Slot),
}

#[derive(Clone, Copy)]
struct Slot {
    connection: usize,
    granted_at: Instant,
    is_deferred: bool,
}

struct Waiter {
    began: Instant,
    queued_at: Instant,
    grant: oneshot::Sender<Slot>,
}

#[derive(Default)]
struct Lane {
    is_urgent: bool,
    /// The connection that the lane's latest attempt has chosen.
    connection: usize,
    in_flight: usize,
    limit: Limit,
    /// The calls that wait only for a slot, in order of arrival.
    fresh: BTreeMap<u64, Waiter>,
    /// The deferred calls, oldest first.
    deferred: BTreeMap<(Instant, u64), Waiter>,
    /// Whether the lane is in `State::waiting`.
    is_listed: bool,
    /// When an attempt was last served, and on which connection.
    served: Option<(Instant, usize)>,
    latency_min: Duration,
}

struct State {
    /// The positions in `lanes`. There are a few per shard.
    lane_numbers: BTreeMap<LaneKey, usize>,
    lanes: Vec<Lane>,
    /// The positions in `in_flight`, by node and core.
    connection_numbers: BTreeMap<(u32, Option<u16>), usize>,
    /// The slots in use on each connection; at most `IN_FLIGHT_MAX`.
    in_flight: Vec<usize>,
    /// Every lane that has a waiter, in round-robin order.
    waiting: VecDeque<usize>,
    next_waiter: u64,
    budget: Budget,
    /// Runs while any call waits.
    ticker: Option<JoinHandle<()>>,
}

/// The attempts that deferred calls may make.
///
/// Five served new calls earn one retry, which bounds the extra load during overload. A served retry earns itself back
/// and a little more, so a burst drains at a rate that grows until the cluster rejects some of it. But it earns nothing
/// while new calls are queued, slow or rejected, so a backlog takes only the capacity that they leave.
struct Budget {
    retries: f64,
    in_flight: usize,
    /// The number of served retries that will earn nothing: one for each recent new call that was slow or rejected.
    penalty: u32,
    penalized_at: Instant,
    refilled_at: Instant,
}

impl Budget {
    const RETRIES_MAX: f64 = 64.0;
    const PER_NEW_CALL: f64 = 0.2;
    const PER_FAST_RETRY: f64 = 1.25;
    const PER_SLOW_RETRY: f64 = 1.1;
    /// Lets a client whose calls are all deferred notice that the overload has ended.
    const PER_SECOND: f64 = 2.0;
    const PENALTY_MAX: u32 = 32;
    const PENALTY_DURATION: Duration = Duration::from_millis(250);

    fn new(now: Instant) -> Self {
        Self { retries: Self::RETRIES_MAX, in_flight: 0, penalty: 0, penalized_at: now, refilled_at: now }
    }

    fn earn(&mut self, retries: f64) {
        self.retries = (self.retries + retries).min(Self::RETRIES_MAX);
    }

    fn advance(&mut self, now: Instant) {
        self.earn((now - self.refilled_at).as_secs_f64() * Self::PER_SECOND);
        self.refilled_at = now;
        if now - self.penalized_at >= Self::PENALTY_DURATION {
            self.penalty = 0;
        }
    }

    fn try_take(&mut self) -> bool {
        let has_retry = self.retries >= 1.0;
        if has_retry {
            self.retries -= 1.0;
            self.in_flight += 1;
        }
        has_retry
    }

    fn penalize(&mut self, now: Instant) {
        self.penalty = (self.penalty + 1).min(Self::PENALTY_MAX);
        self.penalized_at = now;
    }

    fn new_call_ended(&mut self, load: Load, is_slow: bool, now: Instant) {
        if load == Load::Served {
            self.earn(Self::PER_NEW_CALL);
        }
        if is_slow || load == Load::Overloaded {
            self.penalize(now);
        }
    }

    fn retry_ended(&mut self, load: Load, is_slow: bool) {
        self.in_flight -= 1;
        let earned = match load {
            Load::Overloaded => 0.0,
            Load::Unknown => 1.0,
            Load::Served if self.penalty > 0 => {
                self.penalty -= 1;
                // One retry at a time continues for as long as it succeeds.
                if self.in_flight == 0 { 1.0 } else { 0.0 }
            }
            Load::Served if is_slow => Self::PER_SLOW_RETRY,
            Load::Served => Self::PER_FAST_RETRY,
        };
        self.earn(earned);
    }
}

impl Throttle {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Mutex::new(State {
            lane_numbers: BTreeMap::new(),
            lanes: Vec::new(),
            connection_numbers: BTreeMap::new(),
            in_flight: Vec::new(),
            waiting: VecDeque::new(),
            next_waiter: 0,
            budget: Budget::new(Instant::now()),
            ticker: None,
        })))
    }

    /// Gives the attempt a slot, or a place in its lane's queue.
    pub(crate) fn enter(&self, candidate: &Candidate<'_>) -> Permit<'_> {
        let mut state = locked(&self.0);
        let now = Instant::now();
        let lane = state.lane_of(candidate);
        let stage =
            if !candidate.is_deferred && state.lanes[lane].fresh.is_empty() && state.has_slot(lane, now) {
                Stage::Granted(state.take_slot(lane, now))
            } else {
                // The task also ends if its runtime shuts down.
                if state.ticker.as_ref().is_none_or(JoinHandle::is_finished) {
                    state.ticker = Some(tokio::spawn(tick(self.0.clone())));
                }
                state.enqueue(lane, candidate, now)
            };
        Permit { throttle: self, lane, stage, load: Load::Unknown }
    }
}

fn locked(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

async fn tick(state: Arc<Mutex<State>>) {
    loop {
        tokio::time::sleep(TICK).await;
        let mut state = locked(&state);
        let now = Instant::now();
        state.budget.advance(now);
        state.dispatch(now);
        if state.waiting.is_empty() {
            state.ticker = None;
            return;
        }
    }
}

impl Permit<'_> {
    /// Whether the attempt may be sent.
    pub(crate) fn is_granted(&self) -> bool {
        matches!(self.stage, Stage::Granted(_))
    }

    /// Waits for a slot. Returns `false` if there is none before `until`.
    pub(crate) async fn wait(&mut self, until: Instant) -> bool {
        let Stage::Waiting { granted, .. } = &mut self.stage else { return true };
        if let Ok(slot) = tokio::time::timeout_at(until, granted).await {
            self.stage = Stage::Granted(slot.expect("only a grant or the permit removes a waiter"));
        }
        // This task may have run long after the grant.
        self.is_granted() && Instant::now() <= until + TICK
    }

    /// Whether the node has served this lane in the second half of the attempt. A timeout then means that the node is
    /// slow, not that it has failed.
    pub(crate) fn was_overtaken(&self) -> bool {
        let Stage::Granted(slot) = self.stage else { return false };
        let took = slot.granted_at.elapsed();
        let served = locked(&self.throttle.0).lanes[self.lane].served;
        took >= QUEUED_MIN && served.is_some_and(|(at, by)| by == slot.connection && at.elapsed() < took / 2)
    }

    /// Ends the attempt.
    pub(crate) fn finish(mut self, load: Load) {
        self.load = load;
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        // Slots are granted under this lock, so the waiter either has one or is still queued.
        let mut state = locked(&self.throttle.0);
        let slot = match &mut self.stage {
            Stage::Granted(slot) => Some(*slot),
            Stage::Waiting { number, began, granted } => {
                let lane = &mut state.lanes[self.lane];
                lane.fresh.remove(number);
                lane.deferred.remove(&(*began, *number));
                granted.try_recv().ok()
            }
        };
        if let Some(slot) = slot {
            state.release(self.lane, slot, self.load, Instant::now());
        }
    }
}

impl Lane {
    /// Records a served attempt, and returns whether it was slow.
    fn record_latency(&mut self, slot: Slot, now: Instant) -> bool {
        let latency = now - slot.granted_at;
        // The minimum rises by 1 ms per second, because the leader may have moved further away.
        let risen = self.served.map_or(latency, |(at, _)| self.latency_min + (now - at) / 1_000);
        self.latency_min = latency.min(risen);
        self.served = Some((now, slot.connection));
        latency > 2 * self.latency_min + SLOW_MARGIN
    }

    fn defer_stale(&mut self, now: Instant) {
        while !self.is_urgent
            && let Some(first) = self.fresh.first_entry()
            && now - first.get().queued_at >= QUEUEING_MAX
        {
            let (number, waiter) = first.remove_entry();
            self.deferred.insert((waiter.began, number), waiter);
        }
    }
}

impl State {
    fn lane_of(&mut self, Candidate { lane: key, target, .. }: &Candidate<'_>) -> usize {
        let lane = *self.lane_numbers.entry(*key).or_insert_with(|| {
            self.lanes.push(Lane { is_urgent: key.class == Class::Urgent, ..Lane::default() });
            self.lanes.len() - 1
        });
        let connection = self.connection_numbers.entry((target.node_number, target.core));
        self.lanes[lane].connection = *connection.or_insert_with(|| {
            self.in_flight.push(0);
            self.in_flight.len() - 1
        });
        lane
    }

    fn has_slot(&self, lane: usize, now: Instant) -> bool {
        let lane = &self.lanes[lane];
        let slots = if lane.is_urgent { IN_FLIGHT_MAX } else { IN_FLIGHT_MAX - URGENT_SLOTS };
        (lane.is_urgent || lane.in_flight < lane.limit.get(now))
            && lane.in_flight < 2 * slots.saturating_sub(self.in_flight[lane.connection])
    }

    fn take_slot(&mut self, lane: usize, now: Instant) -> Slot {
        let lane = &mut self.lanes[lane];
        lane.in_flight += 1;
        self.in_flight[lane.connection] += 1;
        debug_assert!(self.in_flight[lane.connection] <= IN_FLIGHT_MAX);
        Slot { connection: lane.connection, granted_at: now, is_deferred: false }
    }

    fn enqueue(&mut self, lane: usize, candidate: &Candidate<'_>, now: Instant) -> Stage {
        let (grant, granted) = oneshot::channel();
        let waiter = Waiter { began: candidate.began, queued_at: now, grant };
        let number = self.next_waiter;
        self.next_waiter += 1;
        let queues = &mut self.lanes[lane];
        if candidate.is_deferred {
            queues.deferred.insert((candidate.began, number), waiter);
        } else {
            queues.fresh.insert(number, waiter);
        }
        if !std::mem::replace(&mut queues.is_listed, true) {
            self.waiting.push_back(lane);
        }
        self.grant_next(lane, now);
        Stage::Waiting { number, began: candidate.began, granted }
    }

    fn release(&mut self, number: usize, slot: Slot, load: Load, now: Instant) {
        let lane = &mut self.lanes[number];
        lane.limit.adapt(load, lane.in_flight, now);
        lane.in_flight -= 1;
        self.in_flight[slot.connection] -= 1;
        let is_slow = load == Load::Served && lane.record_latency(slot, now);
        self.budget.advance(now);
        if slot.is_deferred {
            if !lane.fresh.is_empty() {
                self.budget.penalize(now);
            }
            self.budget.retry_ended(load, is_slow);
            // A lane keeps the retries that it earns back. Otherwise an overloaded lane would use them up.
            if load == Load::Served {
                self.grant_next(number, now);
            }
        } else {
            self.budget.new_call_ended(load, is_slow, now);
        }
        self.dispatch(now);
    }

    /// Grants slots to the waiting lanes in turn, until none can take another.
    fn dispatch(&mut self, now: Instant) {
        let mut blocked = 0;
        while blocked < self.waiting.len()
            && let Some(number) = self.waiting.pop_front()
        {
            let is_granted = self.grant_next(number, now);
            let lane = &mut self.lanes[number];
            lane.is_listed = !(lane.fresh.is_empty() && lane.deferred.is_empty());
            if lane.is_listed {
                self.waiting.push_back(number);
                blocked = if is_granted { 0 } else { blocked + 1 };
            }
        }
    }

    fn grant_next(&mut self, number: usize, now: Instant) -> bool {
        if !self.has_slot(number, now) {
            return false;
        }
        let lane = &mut self.lanes[number];
        lane.defer_stale(now);
        let is_deferred = !lane.deferred.is_empty() && self.budget.try_take();
        let next = match is_deferred {
            true => lane.deferred.pop_first().map(|(_, waiter)| waiter),
            false => lane.fresh.pop_first().map(|(_, waiter)| waiter),
        };
        let Some(waiter) = next else { return false };
        let sent = waiter.grant.send(Slot { is_deferred, ..self.take_slot(number, now) });
        debug_assert!(sent.is_ok(), "a dropped permit leaves its queue");
        true
    }
}
