//! The two limits on the work that one core has in progress. Both count units of cost.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use krita_runtime::Instant;

use super::Ending;
use super::work::{Kind, Lane};
use crate::by_shard::ByShard;

/// The core's window changes at most this often, and by this fraction of itself.
pub(super) const ADAPT_INTERVAL: Duration = Duration::from_millis(5);
const STEP_DIVISOR: u64 = 7;

/// The core's window shrinks while its tasks wait longer than this.
const TARGET_DELAY: Duration = Duration::from_millis(10);

/// The window if the delay has other causes, such as the shards that the core follows, or a CPU quota.
const WINDOW_MIN: u64 = 256;

/// The core's window while it is little used.
const WINDOW_IDLE: u64 = 1_024;

/// A lane may hold what it completes in this time plus its lowest latency, which distance can make long. By Little's
/// law, a full lane therefore adds this time to each request.
const LANE_TIME: Duration = Duration::from_millis(150);

/// A lane's first requests may already meet a queue, so its lowest latency counts only up to this.
const BASE_LATENCY_MAX: Duration = Duration::from_millis(500);

/// A quicker response says little about what the lane sustains: it may have come from a cache, or have had a disk to
/// itself that many lanes share in a spike.
const LATENCY_MIN: Duration = Duration::from_millis(16);

/// About the largest window that a request can earn alone, as a multiple of its cost.
const LONE_EARNINGS: u64 = (LANE_TIME.as_millis() / LATENCY_MIN.as_millis()) as u64;

/// What a lane admits however little it has earned. A burst, or one page that waits for a lock, must not delay others.
const FLOOR_UNITS: u64 = 32;

/// The same for a lane of writes. Every core has one for each shard, and their floors add up in a slow log.
const WRITE_FLOOR_UNITS: u64 = 12;

/// The same for reports. They share the CPU, so each further one slows all of them.
const FLOOR_REPORTS: u64 = 2;

/// A full lane admits one request this often, in case its requests wait for something that others do not need.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// Transactions complete somewhat out of order, so a lane's backlog counts up to this multiple of the work that
/// has not been overtaken.
const REORDERING_MAX: u64 = 2;

/// Beyond its floor, the lane of reports holds this part of what it has earned, which covers round trips to other
/// nodes.
const REPORTS_EARNED_DIVISOR: u64 = 8;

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
}

impl Default for CoreWindow {
    fn default() -> Self {
        Self { load: Load::default(), limit: Cell::new(WINDOW_IDLE), adapted_at: Cell::default() }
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
    pub(super) fn adapt(&self, now: Instant, queueing_delay: impl FnOnce() -> Duration) {
        if now < self.adapted_at.get() + ADAPT_INTERVAL {
            return;
        }
        self.adapted_at.set(now);
        let is_congested = queueing_delay() > TARGET_DELAY;
        if is_congested {
            // Congestion makes steps rare, so they must not be spent on the unused part of the window.
            self.limit.set(self.limit().min(self.load.get()).max(self.limit() / 2));
        }
        let step = self.limit() / STEP_DIVISOR;
        let limit = if is_congested { self.limit() - step } else { self.limit() + step };
        // A window that is not used has not proven to be safe.
        self.limit.set(limit.clamp(WINDOW_MIN, WINDOW_IDLE + 3 * self.load.get() / 2));
    }
}

/// The windows of the lanes that the core has used.
#[derive(Default)]
pub(super) struct Lanes {
    by_shard: RefCell<ByShard<[Option<Rc<LaneWindow>>; Kind::COUNT]>>,
}

impl Lanes {
    #[inline]
    pub(super) fn of(&self, lane: Lane) -> Rc<LaneWindow> {
        let known =
            self.by_shard.borrow().get(lane.shard).and_then(|kinds| kinds[lane.kind as usize].clone());
        known.unwrap_or_else(|| self.create(lane))
    }

    #[cold]
    fn create(&self, Lane { shard, kind }: Lane) -> Rc<LaneWindow> {
        let mut by_shard = self.by_shard.borrow_mut();
        let mut kinds = by_shard.remove(shard).unwrap_or_default();
        let window = kinds[kind as usize].get_or_insert_with(|| Rc::new(LaneWindow::new(kind))).clone();
        by_shard.insert(shard, kinds);
        window
    }
}

/// Limits one lane to what it has shown that it completes in [`LANE_TIME`].
#[derive(Default)]
pub(super) struct LaneWindow {
    open: Cell<u64>,
    /// The cost of all requests so far, which is the position of the latest. `served_through <= started`.
    started: Cell<u64>,
    /// The highest position that was served. An open request before it was overtaken, so it may not be in a queue
    /// that the lane shares: it waits for a lock, for example.
    served_through: Cell<u64>,
    earned: Cell<u64>,
    floor: u64,
    /// The lowest latency of a served request.
    base_latency: Cell<Option<Duration>>,
    /// The value of `started` when the lane was last found full, and since when it has had that value.
    full: Cell<Option<(u64, Instant)>>,
}

/// A request's place in its lane.
#[derive(Clone, Copy)]
pub(super) struct Place {
    pub(super) cost: u32,
    /// The lane's backlog up to and including this request; 0 if the request is not timed.
    backlog: u32,
    position: u64,
    began: Instant,
}

impl LaneWindow {
    #[inline]
    pub(super) fn has_space(&self, now: impl FnOnce() -> Instant) -> bool {
        self.backlog() < self.limit() || self.is_probe_due(now())
    }

    /// Like [`Self::has_space`], but every open report counts, because it uses the CPU even if it was overtaken.
    pub(super) fn has_space_for_report(&self) -> bool {
        self.open.get() < FLOOR_REPORTS + self.earned.get() / REPORTS_EARNED_DIVISOR
    }

    /// Whether a token may exceed the window. A group commit frees all places at once, so a quiet token would otherwise
    /// wait for one commit before its own. The reserve is half a window, and one token gets at most half of that.
    pub(super) fn has_reserve_for(&self, token: &Load) -> bool {
        token.open() < self.limit() / 4 && self.backlog() < self.limit() + self.limit() / 2
    }

    /// Whether the lane has recently delayed a request.
    pub(super) fn was_full(&self, now: Instant) -> bool {
        self.full.get().is_some_and(|(_, since)| now < since + 2 * PROBE_INTERVAL)
    }

    #[inline]
    pub(super) fn begin(&self, cost: u32, now: impl FnOnce() -> Instant) -> Place {
        // Cached reads never overlap, so this spares them the clock.
        let is_timed =
            self.open.get() > 0 || self.earned.get() < self.floor.min(LONE_EARNINGS * u64::from(cost));
        self.open.update(|open| open + u64::from(cost));
        self.started.update(|started| started + u64::from(cost));
        let (backlog, began) = if is_timed { (self.backlog() as u32, now()) } else { Default::default() };
        Place { cost, backlog, position: self.started.get(), began }
    }

    /// Adapts the window to a request's latency. Over one round trip, the steps multiply it by about
    /// `target / latency`, whether requests complete one by one or in group commits.
    #[inline]
    pub(super) fn complete(&self, place: Place, ending: Ending, now: impl FnOnce() -> Instant) {
        // A few quick requests must not hide that most are slow, so an overtaken request still shrinks the window.
        let is_overtaken = place.position < self.served_through.get();
        if ending == Ending::Served && !is_overtaken {
            self.served_through.set(place.position);
        }
        if place.backlog == 0 {
            return;
        }
        let latency = now().since(place.began).max(LATENCY_MIN);
        if ending == Ending::Served {
            self.base_latency.update(|base| Some(latency.min(base.unwrap_or(BASE_LATENCY_MAX))));
        }
        let target = LANE_TIME + self.base_latency.get().unwrap_or_default();
        let scaled = |units: u32| u64::from(units) * target.as_nanos() as u64 / latency.as_nanos() as u64;
        let earned = self.earned.get();
        if latency > target {
            let used = if is_overtaken { earned } else { earned.min(self.open.get()) };
            self.earned.set(used.saturating_sub(u64::from(place.cost) - scaled(place.cost)));
        } else if ending == Ending::Served {
            self.earned.set(scaled(place.backlog).clamp(earned, earned + scaled(place.cost)));
        }
    }

    #[inline]
    pub(super) fn end(&self, cost: u64) {
        self.open.update(|open| open - cost);
    }

    fn new(kind: Kind) -> Self {
        let is_write = matches!(kind, Kind::Write | Kind::LargeWrite | Kind::Transaction);
        Self { floor: if is_write { WRITE_FLOOR_UNITS } else { FLOOR_UNITS }, ..Self::default() }
    }

    #[inline]
    fn limit(&self) -> u64 {
        self.earned.get().max(self.floor)
    }

    #[inline]
    fn backlog(&self) -> u64 {
        self.open.get().min(REORDERING_MAX * (self.started.get() - self.served_through.get()))
    }

    fn is_probe_due(&self, now: Instant) -> bool {
        let unchanged = self.full.get().filter(|(started, _)| *started == self.started.get());
        let since = unchanged.map_or(now, |(_, since)| since);
        self.full.set(Some((self.started.get(), since)));
        now >= since + PROBE_INTERVAL
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fills the lane, completes all its requests together, and returns how many there were.
    fn group_commit(lane: &LaneWindow, latency_of: impl Fn(u64) -> Duration) -> u64 {
        let admit = || lane.has_space(Instant::default).then(|| lane.begin(1, Instant::default));
        let places: Vec<_> = std::iter::from_fn(admit).collect();
        let count = places.len() as u64;
        for place in places {
            lane.complete(place, Ending::Served, || Instant::default() + latency_of(count));
            lane.end(1);
        }
        count
    }

    #[test]
    fn core_window_shrinks_to_its_minimum_only_above_the_target_delay() {
        let limit = |delay_ms| {
            let window = CoreWindow::default();
            for step in 1..=10 {
                let now = Instant::default() + ADAPT_INTERVAL * step;
                window.adapt(now, || Duration::from_millis(delay_ms));
            }
            window.limit()
        };
        assert_eq!([10, 11].map(limit), [WINDOW_IDLE, WINDOW_MIN]);
    }

    #[test]
    fn window_follows_the_throughput_of_group_commits() {
        let lane = LaneWindow::new(Kind::Read);
        let disk = |ms_each: u64| move |count| Duration::from_millis(count * ms_each);
        let fast = [(); 4].map(|()| group_commit(&lane, disk(1)));
        assert!(fast[0] == FLOOR_UNITS && (180..=182).contains(&fast[3]), "{fast:?}");
        let slow = [(); 6].map(|()| group_commit(&lane, disk(4)));
        assert!(slow[4..].iter().all(|count| (41..=45).contains(count)), "{slow:?}");
    }

    #[test]
    fn slow_lane_keeps_its_floor_and_admits_probes() {
        let lane = LaneWindow::new(Kind::Write);
        assert_eq!([(); 2].map(|()| group_commit(&lane, |_| Duration::from_secs(1))), [WRITE_FLOOR_UNITS; 2]);
        lane.begin(WRITE_FLOOR_UNITS as u32, Instant::default);
        let has_space = |after| lane.has_space(|| Instant::default() + after);
        assert_eq!([Duration::ZERO, PROBE_INTERVAL / 2, PROBE_INTERVAL].map(has_space), [false, false, true]);
    }

    #[test]
    fn window_grows_over_a_long_distance() {
        let lane = LaneWindow::new(Kind::Read);
        let counts = [(); 18].map(|()| group_commit(&lane, |_| Duration::from_millis(450)));
        assert!(counts[17] > 1_000, "{counts:?}");
    }

    #[test]
    fn slow_reports_start_only_as_others_end() {
        let lane = LaneWindow::new(Kind::Read);
        let admit = || lane.has_space_for_report().then(|| lane.begin(1, Instant::default));
        let last = std::iter::from_fn(admit).last().unwrap();
        assert_eq!(last.position, FLOOR_REPORTS);
        lane.complete(last, Ending::Served, || Instant::default() + Duration::from_secs(2));
        lane.end(1);
        assert_eq!(std::iter::from_fn(admit).count(), 1);
    }
}
