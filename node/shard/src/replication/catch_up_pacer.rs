//! Slows the bulk writes of one core's leaders while a node that was down catches up.
//!
//! A bulk write costs a follower almost as much as its leader. So if such writes saturate a majority, an equal third
//! node has hardly any capacity left for what it has missed, and the shards tolerate no further fault for a long time.
//! Small writes are never delayed: most of their cost is the leader's.
//!
//! A node that returns therefore limits bulk writes to a quarter of the rate at which it has missed entries. It then
//! needs at most a third longer than it was down. The limit must cost little if there is spare capacity, or if the node
//! is faulty:
//!
//! | The node | The limit |
//! |---|---|
//! | Is down or starting, or is only slow and was never down | Does not apply |
//! | Gains fast enough to catch up in as long as it was down | Does not apply |
//! | Has applied what was committed a moment ago, also by other leaders | Ends |
//! | Does not gain on its leaders | Ends after [`PATIENCE`] |
//! | Gains too slowly | Ends after twice the time in which it has missed writes, or after [`PACED_MAX`] |

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use krita_node_metadata::node_of;
use krita_node_request::Lifecycle;
use krita_proto::ordering::CollectTree as _;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_raft::Index;
use krita_runtime::{Instant, OwnedFuture, Rate, RateLimiter, Runtime};

use crate::handles::{Handles, ReplicaSet};
use crate::peers::Peers;
use crate::replica::Replica;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Bulk writes keep this fraction of the earlier rate, and at least this many bytes per second.
const RATE_DIVISOR: u64 = 4;
const BYTES_PER_SECOND_MIN: u64 = 64 << 10;

/// A node catches up by itself after a shorter absence.
const MISSED_MIN: Duration = Duration::from_secs(2);

/// A node gains nothing while it receives a snapshot, or writes a large checkpoint.
const PATIENCE: Duration = Duration::from_secs(15);

/// A node has caught up after this many reports without a lag.
const CURRENT_REPORTS: u32 = 4;

/// The limit outlasts a report of too little gain by this time, so that a readiness probe sees the node before the load
/// returns.
const LIMIT_LASTS: Duration = Duration::from_secs(2);

const PACED_MAX: Duration = Duration::from_secs(300);

/// The longest time between two bulk writes. The governor rejects one that has waited much longer.
const HOLD_MAX: Duration = Duration::from_secs(1);

/// Follows the absences of other nodes, and tells the governor how long bulk writes must wait.
pub struct CatchUpPacer {
    runtime: Runtime,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    peers: Rc<Peers>,
    /// The nodes that are down or catching up, by their numbers.
    absences: RefCell<BTreeMap<u32, Absence>>,
}

/// What one node has missed of the shards that this core leads, and how it catches up.
struct Absence {
    missed_bytes: u64,
    /// For how long the node was down while there were writes.
    missed_for: Duration,
    back_for: Duration,
    /// The value of `back_for` at which the limit ends.
    limited_until: Duration,
    last_lag: Option<u64>,
    /// Whether the last report showed too little gain.
    was_slow: bool,
    /// The fewest entries that it has lacked since it came back, and the value of `back_for` then.
    best: Option<(u64, Duration)>,
    current_reports: u32,
    limiter: RateLimiter,
}

impl Absence {
    fn new() -> Self {
        Self {
            missed_bytes: 0,
            missed_for: Duration::ZERO,
            back_for: Duration::ZERO,
            limited_until: Duration::ZERO,
            last_lag: None,
            was_slow: false,
            best: None,
            current_reports: 0,
            limiter: RateLimiter::with_debt_max(HOLD_MAX),
        }
    }

    fn record_missed(&mut self, bytes: u64, elapsed: Duration) {
        (self.limited_until, self.last_lag, self.best) = (Duration::ZERO, None, None);
        if bytes > 0 {
            self.missed_bytes += bytes;
            self.missed_for += elapsed;
        }
    }

    /// Records that the node is up, and lacks this many entries; `u64::MAX` if that is unknown. Returns false once
    /// it can cause no further limit.
    fn record_lag(&mut self, lag: u64, elapsed: Duration) -> bool {
        self.back_for += elapsed;
        let reports_left = self.missed_for.saturating_sub(self.back_for).div_duration_f64(elapsed);
        let gain = self.last_lag.replace(lag).map(|last| last.saturating_sub(lag));
        let is_slow = gain.is_some_and(|gain| gain as f64 * reports_left < lag as f64);
        // A node gains in steps, so one report without a gain proves nothing.
        if std::mem::replace(&mut self.was_slow, is_slow) && is_slow {
            self.limited_until = self.back_for + LIMIT_LASTS;
        }
        let best = self.best.filter(|(least, _)| *least <= lag).unwrap_or((lag, self.back_for));
        self.best = Some(best);
        self.current_reports += u32::from(lag == 0);
        self.current_reports < CURRENT_REPORTS
            && self.back_for < (best.1 + PATIENCE).min(2 * self.missed_for).min(PACED_MAX)
    }

    fn is_limiting(&self) -> bool {
        self.back_for < self.limited_until
    }

    fn rate(&self) -> Rate {
        let missed_per_second = (self.missed_bytes as f64 / self.missed_for.as_secs_f64()) as u64;
        Rate::per_second((missed_per_second / RATE_DIVISOR).max(BYTES_PER_SECOND_MIN))
    }
}

impl CatchUpPacer {
    pub fn new(handles: &Handles<'_>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            lifecycle: handles.lifecycle.clone(),
            replicas: handles.replicas.clone(),
            peers: handles.peers.clone(),
            absences: RefCell::default(),
        }
    }

    /// Whether [`Self::hold`] can delay any write.
    #[inline]
    pub fn is_pacing(&self) -> bool {
        self.absences.borrow().values().any(Absence::is_limiting)
    }

    /// How long a bulk write to a shard must still wait. Otherwise `other_hold` decides, and if that lets the write
    /// start, its bytes delay the next one.
    pub fn hold(
        &self,
        shard: ShardNumber,
        bytes: usize,
        other_hold: impl FnOnce() -> Option<Duration>,
    ) -> Option<Duration> {
        let (absences, now) = (self.absences.borrow(), self.runtime.now());
        let follows = |node: u32| self.replicas.inspect(shard, |it| followers(it).any(|other| other == node));
        let returning =
            || absences.iter().filter(|(node, it)| it.is_limiting() && follows(**node) == Some(true));
        let delay = returning().map(|(_, absence)| absence.limiter.delay(now)).max();
        let hold = delay.filter(|delay| !delay.is_zero()).or_else(other_hold);
        for (_, absence) in returning().filter(|_| hold.is_none()) {
            absence.limiter.charge(now, absence.rate().cost(bytes as u64));
        }
        hold
    }

    /// Runs until the core shuts down.
    pub fn run(self: Rc<Self>) -> OwnedFuture<()> {
        Box::pin(async move {
            while !self.lifecycle.is_ending() {
                let (began, commits) = (self.runtime.now(), self.commits());
                self.runtime.sleep(POLL_INTERVAL).await;
                self.record_missed(&commits, self.runtime.now().since(began));
                let nodes: Vec<u32> = self.absences.borrow().keys().copied().collect();
                for node in nodes.into_iter().filter(|node| !self.is_down(*node)) {
                    self.review(node, &commits, began).await;
                }
            }
        })
    }

    /// The commit index of each replica on this core. A leader that looked only at its own shards would resume early,
    /// and take the node's capacity from the others.
    fn commits(&self) -> BTreeMap<ShardNumber, Index> {
        let serving = self.replicas.serving();
        let replicas = serving.iter().flat_map(|serving| serving.replicas.values());
        replicas.map(|replica| (replica.shard(), replica.raft().status().commit)).collect_tree()
    }

    fn is_down(&self, node: u32) -> bool {
        !self.peers.is_connected(node) || self.peers.has_stopped_responding(node)
    }

    /// Counts the entries after `commits` for the nodes that are down.
    fn record_missed(&self, commits: &BTreeMap<ShardNumber, Index>, elapsed: Duration) {
        let mut missed: BTreeMap<u32, u64> = BTreeMap::new();
        for (shard, commit) in commits {
            self.replicas.inspect(*shard, |replica| {
                let [from, through] =
                    [commit.next(), replica.raft().status().commit].map(|it| krita_engine::Index(it.0));
                for node in followers(replica).filter(|node| self.is_down(*node)) {
                    *missed.entry(node).or_default() +=
                        replica.store().entries_bytes(replica.engine_shard(), from, through, usize::MAX);
                }
            });
        }
        let mut absences = self.absences.borrow_mut();
        // A node that is down and follows nothing here may have left the cluster.
        absences.retain(|node, _| missed.contains_key(node) || !self.is_down(*node));
        for (node, bytes) in missed {
            absences.entry(node).or_insert_with(Absence::new).record_missed(bytes, elapsed);
        }
    }

    /// Asks a node that is back what it has applied. Its acknowledgements would not tell, because it can write entries
    /// much faster than it applies them.
    async fn review(&self, node: u32, commits: &BTreeMap<ShardNumber, Index>, began: Instant) {
        if self.absences.borrow()[&node].missed_for < MISSED_MIN {
            self.absences.borrow_mut().remove(&node);
            return;
        }
        // Under a CPU quota, a node that catches up looks faulty. It would then stay unready for much longer.
        self.peers.health().excuse(node);
        let request = v1::NodeStatus { shards: true, ..Default::default() };
        let report = self.peers.request_any_core(node, &request, REPORT_TIMEOUT).await;
        // The node is still opening its logs.
        if report.as_ref().is_ok_and(|report| report.shards.is_empty()) {
            return;
        }
        let lag = report.map_or(u64::MAX, |report| self.lag(node, commits, &report.shards));
        tracing::debug!(node, lag, "a node is catching up");
        let mut absences = self.absences.borrow_mut();
        if absences.get_mut(&node).is_some_and(|it| !it.record_lag(lag, self.runtime.now().since(began))) {
            absences.remove(&node);
        }
    }

    /// How many of the entries up to `commits` a node has not applied.
    fn lag(&self, node: u32, commits: &BTreeMap<ShardNumber, Index>, report: &[v1::ShardStatus]) -> u64 {
        let applied: BTreeMap<u32, u64> = report.iter().map(|it| (it.shard, it.applied_index)).collect_tree();
        let follows = |shard| {
            self.replicas
                .inspect(shard, |it| it.raft().configuration().all_voters().any(|id| node_of(id).0 == node))
        };
        let followed = commits.iter().filter(|(shard, _)| follows(**shard) == Some(true));
        followed.map(|(shard, commit)| commit.0.saturating_sub(*applied.get(&shard.0).unwrap_or(&0))).sum()
    }
}

/// The nodes of the other voters, if the replica leads.
fn followers(replica: &Replica) -> impl Iterator<Item = u32> {
    let others =
        replica.raft().configuration().all_voters().filter(|id| replica.is_leader() && *id != replica.id());
    others.map(|id| node_of(id).0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// A node that has missed 4 MiB per second for `busy` seconds, and nothing for another minute.
    fn absence(busy: u32) -> Absence {
        let mut absence = Absence::new();
        absence.record_missed(u64::from(busy) << 22, busy * SECOND);
        absence.record_missed(0, 60 * SECOND);
        absence
    }

    /// For how many seconds the limit applies, given the node's lag in each.
    fn paced_seconds(mut absence: Absence, lag: impl Fn(u64) -> u64) -> u64 {
        (1..1_000).find(|second| !absence.record_lag(lag(*second), SECOND)).expect("the limit ends")
    }

    #[test]
    fn bulk_writes_keep_a_quarter_of_the_missed_rate() {
        assert_eq!(absence(15).rate().cost(1 << 20), SECOND);
    }

    #[test]
    fn limit_applies_only_while_the_node_gains_too_slowly() {
        let limited_seconds = |lag: fn(u64) -> u64| {
            let mut absence = absence(15);
            let mut record = |second| absence.record_lag(lag(second), SECOND).then(|| absence.is_limiting());
            (1..100).map_while(&mut record).filter(|is_limiting| *is_limiting).count()
        };
        assert_eq!(limited_seconds(|second| 10_u64.saturating_sub(second)), 0);
        assert_eq!(limited_seconds(|second| 20_u64.saturating_sub(second)), 18);
        assert_eq!(limited_seconds(|second| 10_u64.saturating_sub(second / 2 * 2)), 0, "it gains in steps");
        assert_eq!(limited_seconds(|_| u64::MAX), 13);
    }

    #[test]
    fn limit_ends_whatever_the_node_does() {
        assert_eq!(paced_seconds(absence(15), |second| 20_u64.saturating_sub(second)), 23, "it catches up");
        assert_eq!(paced_seconds(absence(15), |second| 20 + second), 16, "it falls behind");
        assert_eq!(paced_seconds(absence(15), |_| u64::MAX), 16, "it does not report");
        assert_eq!(paced_seconds(absence(15), |second| 10_000 - second), 30, "it gains slowly");
        assert_eq!(paced_seconds(absence(3_600), |second| 10_000 - second), 300);
    }
}
