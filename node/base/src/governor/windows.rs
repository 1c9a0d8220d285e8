//! The two limits on the work that one core has in progress. Both count units of cost, and read the clock only when
//! they are nearly full.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use krita_runtime::Instant;

use super::work::{Kind, Lane};
use crate::by_shard::ByShard;

/// The core's window changes at most this often, and by this fraction of itself.
pub(super) const ADAPT_INTERVAL: Duration = Duration::from_millis(5);
const STEP_DIVISOR: u64 = 7;

/// The core's window while it is little used.
const WINDOW_IDLE: u64 = 1_024;

/// A lane may hold what it completes in this time. By Little's law, that is also its latency when it is full.
const LANE_TIME: Duration = Duration::from_millis(400);

/// What the lanes of one kind may hold together before any request has completed, and the least for each. A lane
/// has not earned its floor, so even a very slow disk or CPU must complete that much well within a timeout.
const LANES_FLOOR: u64 = 64;
const LANE_FLOOR_MIN: u64 = 16;

/// A full lane admits one request this often, in case its requests wait for something that others do not need.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// Reports share the CPU, so each further one slows all of them. Their lane holds this many, plus a part of what it
/// completes in [`LANE_TIME`], which covers round trips to other nodes.
const REPORTS_FLOOR: u64 = 4;
const REPORTS_EARNED_PART: f64 = 0.125;

/// Whether several tokens use the core.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(super) enum Sharing {
    /// Long rounds batch best, and delay only the token that causes them.
    #[default]
    Alone,
    /// Short rounds protect the latency of each token from the others.
    Shared,
}

impl Sharing {
    fn target_delay(self) -> Duration {
        match self {
            Self::Alone => Duration::from_millis(10),
            Self::Shared => Duration::from_millis(2),
        }
    }

    /// The window if the delay has other causes, such as the shards that the core follows, or a CPU quota.
    fn window_min(self) -> u64 {
        match self {
            Self::Alone => 256,
            Self::Shared => 48,
        }
    }
}

/// The work of a core or of a token.
#[derive(Default)]
pub(super) struct Load {
    open: Cell<u64>,
    /// The work that has started since the governor last yielded. A cached read ends at once, so only this limits it.
    this_turn: Cell<u64>,
}

impl Load {
    #[inline]
    pub(super) fn get(&self) -> u64 {
        self.open.get().max(self.this_turn.get())
    }

    pub(super) fn open(&self) -> u64 {
        self.open.get()
    }

    #[inline]
    pub(super) fn begin(&self, cost: u64) {
        self.open.update(|open| open + cost);
        self.this_turn.update(|started| started + cost);
    }

    #[inline]
    pub(super) fn end(&self, cost: u64) {
        self.open.update(|open| open.checked_sub(cost).expect("only work that has begun ends"));
    }

    pub(super) fn begin_turn(&self) {
        self.this_turn.set(0);
    }
}

/// Limits all work of a core, so that its tasks wait about as long as the target.
pub(super) struct CoreWindow {
    pub(super) load: Load,
    limit: Cell<u64>,
    adapted_at: Cell<Instant>,
    was_congested: Cell<bool>,
}

impl Default for CoreWindow {
    fn default() -> Self {
        Self {
            load: Load::default(),
            limit: Cell::new(WINDOW_IDLE),
            adapted_at: Cell::default(),
            was_congested: Cell::new(false),
        }
    }
}

impl CoreWindow {
    #[inline]
    pub(super) fn limit(&self) -> u64 {
        self.limit.get()
    }

    #[inline]
    pub(super) fn has_space(&self) -> bool {
        self.load.get() < self.limit()
    }

    /// Whether the governor should yield. That is due at half of the limit, so that no request waits for it.
    #[inline]
    pub(super) fn is_turn_over(&self) -> bool {
        2 * self.load.this_turn.get() >= self.limit()
    }

    /// Takes one step towards the target. Steps are bounded, so one long stall of the process has little effect.
    pub(super) fn adapt(&self, now: Instant, sharing: Sharing, queueing_delay: impl FnOnce() -> Duration) {
        if now < self.adapted_at.get() + ADAPT_INTERVAL {
            return;
        }
        self.adapted_at.set(now);
        let is_congested = queueing_delay() > sharing.target_delay();
        self.was_congested.update(|was| was || is_congested);
        if is_congested {
            // Congestion makes steps rare, so they must not be spent on the unused part of the window.
            self.limit.set(self.limit().min(self.load.get()).max(self.limit() / 2));
        }
        let step = self.limit() / STEP_DIVISOR;
        let limit = if is_congested { self.limit() - step } else { self.limit() + step };
        // A window that is not used has not proven to be safe.
        self.limit.set(limit.clamp(sharing.window_min(), WINDOW_IDLE + 3 * self.load.get() / 2));
    }

    /// Whether the delay has exceeded the target since the last call.
    pub(super) fn take_congestion(&self) -> bool {
        self.was_congested.take()
    }
}

/// The windows of the lanes that the core has used.
#[derive(Default)]
pub(super) struct Lanes {
    by_shard: RefCell<ByShard<[Option<Rc<LaneWindow>>; Kind::COUNT]>>,
    floor: Cell<u64>,
}

impl Lanes {
    #[inline]
    pub(super) fn of(&self, lane: Lane) -> Rc<LaneWindow> {
        let known =
            self.by_shard.borrow().get(lane.shard).and_then(|kinds| kinds[lane.kind as usize].clone());
        known.unwrap_or_else(|| self.create(lane))
    }

    #[inline]
    pub(super) fn floor(&self) -> u64 {
        self.floor.get()
    }

    #[cold]
    fn create(&self, Lane { shard, kind }: Lane) -> Rc<LaneWindow> {
        let mut by_shard = self.by_shard.borrow_mut();
        let mut kinds = by_shard.remove(shard).unwrap_or_default();
        let window = kinds[kind as usize].get_or_insert_default().clone();
        by_shard.insert(shard, kinds);
        self.floor.set(LANE_FLOOR_MIN.max(LANES_FLOOR / by_shard.len() as u64));
        window
    }
}

/// Limits one lane to a floor, plus what it completes in [`LANE_TIME`]. From idle, that doubles with each round trip.
#[derive(Default)]
pub(super) struct LaneWindow {
    open: Cell<u64>,
    /// The cost of all requests so far, which is the position of the latest. `served_through <= started`.
    started: Cell<u64>,
    /// The highest position that was served. An open request before it was overtaken, so it is not in a queue that
    /// the lane shares: it waits for a lock, for example. It no longer counts.
    served_through: Cell<u64>,
    /// The cost of the completed requests, which decays with a time constant of [`LANE_TIME`].
    completed: Cell<f64>,
    decayed_at: Cell<Instant>,
    /// The value of `started` when the lane was last found full, and since when it has had that value.
    full: Cell<Option<(u64, Instant)>>,
}

impl LaneWindow {
    #[inline]
    pub(super) fn has_space(&self, floor: u64, now: impl FnOnce() -> Instant) -> bool {
        let backlog = self.open.get().min(self.started.get() - self.served_through.get());
        backlog < floor || self.has_earned(backlog - floor, now())
    }

    /// Like [`Self::has_space`], but every open report counts, because it uses the CPU even if it was overtaken.
    pub(super) fn has_space_for_report(&self, now: Instant) -> bool {
        self.decay(now);
        self.open.get() < REPORTS_FLOOR + (self.completed.get() * REPORTS_EARNED_PART) as u64
    }

    /// Whether the lane has recently delayed a request.
    pub(super) fn was_full(&self, now: Instant) -> bool {
        self.full.get().is_some_and(|(_, since)| now < since + 2 * PROBE_INTERVAL)
    }

    /// Returns the request's position.
    #[inline]
    pub(super) fn begin(&self, cost: u64) -> u64 {
        self.open.update(|open| open + cost);
        self.started.update(|started| started + cost);
        self.started.get()
    }

    #[inline]
    pub(super) fn complete(&self, cost: u64, served_position: Option<u64>) {
        self.completed.update(|completed| completed + f64::from(cost as u32));
        self.served_through.update(|through| through.max(served_position.unwrap_or(0)));
    }

    #[inline]
    pub(super) fn end(&self, cost: u64) {
        self.open.update(|open| open - cost);
    }

    fn decay(&self, now: Instant) {
        // After a long interval, this yields the interval's average.
        let elapsed = now.since(self.decayed_at.replace(now));
        self.completed.update(|completed| completed / (1.0 + elapsed.div_duration_f64(LANE_TIME)));
    }

    fn has_earned(&self, excess: u64, now: Instant) -> bool {
        self.decay(now);
        if excess < self.completed.get() as u64 {
            return true;
        }
        let unchanged = self.full.get().filter(|(started, _)| *started == self.started.get());
        let since = unchanged.map_or(now, |(_, since)| since);
        self.full.set(Some((self.started.get(), since)));
        now >= since + PROBE_INTERVAL
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_reports_start_only_as_others_end() {
        let (lane, at) = (LaneWindow::default(), |seconds| Instant::default() + Duration::from_secs(seconds));
        let start =
            |now| (0..100).take_while(|_| lane.has_space_for_report(now)).map(|_| lane.begin(1)).max();
        assert_eq!([at(0), at(1)].map(start), [Some(REPORTS_FLOOR), None]);
        lane.complete(1, Some(REPORTS_FLOOR));
        lane.end(1);
        assert_eq!(start(at(2)), Some(REPORTS_FLOOR + 1));
    }
}
