//! Measures how long a snapshot of all keys delays puts, in simulated time.
//!
//! Writers on several shards put without a pause, so each has a put in flight whenever its shard blocks writes. The
//! delay is the highest latency of a put during a snapshot, minus the highest without one.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::v1;
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::Request;

use super::UNTAGGED;
use super::cluster::{Cluster, TIMEOUT};

/// The most shards that have a writer. They are spread evenly over the ring, starting with the first.
const WRITERS_MAX: usize = 6;

/// The number of snapshots. Each meets the writers at another point of their puts.
const SNAPSHOTS: usize = 3;

/// How long the writers run to warm up, to measure without a snapshot, and after each snapshot.
const PERIOD: Duration = Duration::from_millis(20);

/// The highest latencies of a put.
#[derive(Clone, Copy, Debug)]
pub(super) struct PutLatencies {
    pub(super) undisturbed: Duration,
    during_snapshot: Duration,
}

impl PutLatencies {
    /// The longest delay of a put by a snapshot.
    pub(super) fn delay(self) -> Duration {
        self.during_snapshot.saturating_sub(self.undisturbed)
    }
}

pub(super) fn measure(cluster: &Cluster) -> PutLatencies {
    let writers = Writers::start(cluster);
    // The first puts also open connections and sessions, and wake their Raft groups.
    writers.longest_put(cluster, || {});
    let undisturbed = writers.longest_put(cluster, || {});
    let mut during_snapshot = Duration::ZERO;
    for _ in 0..SNAPSHOTS {
        let mut opened = String::new();
        let longest =
            writers.longest_put(cluster, || opened = cluster.rest(UNTAGGED, "POST /v1/snapshots", ""));
        during_snapshot = during_snapshot.max(longest);
        let token = opened.split_once(r#""snapshot":""#).and_then(|(_, rest)| rest.split('"').next());
        let close = format!("DELETE /v1/snapshots?snapshot={}", token.expect("a snapshot has a token"));
        writers.longest_put(cluster, || drop(cluster.rest(UNTAGGED, &close, "")));
    }
    writers.is_stopped.set(true);
    PutLatencies { undisturbed, during_snapshot }
}

/// What the writers share.
struct Writers {
    /// For each writer, when its put in flight was sent.
    sent_at: Vec<Cell<Duration>>,
    /// The highest latency of a put since this was last reset.
    longest: Cell<Duration>,
    is_stopped: Cell<bool>,
}

impl Writers {
    fn start(cluster: &Cluster) -> Rc<Self> {
        let ring = cluster.ring();
        let shards = ring.shards().step_by(ring.shard_count().div_ceil(WRITERS_MAX));
        let key_on = |(shard, _)| {
            let mut keys = (0..u32::MAX).map(|number| Bytes::from(format!("writer/{number}")));
            keys.find(|key| ring.shard_of(key) == shard).expect("every shard owns some key")
        };
        let keys: Vec<Bytes> = shards.map(key_on).collect();
        let sent_at = vec![Cell::default(); keys.len()];
        let writers = Rc::new(Self { sent_at, longest: Cell::default(), is_stopped: Cell::new(false) });
        for (number, key) in keys.into_iter().enumerate() {
            let (writers, simulation) = (writers.clone(), cluster.simulation.clone());
            let (mut lane, slice) = (cluster.lane(), ring.slice_of(&key));
            let put = Request::Put(v1::Put { key, value: "1".into(), ..Default::default() });
            cluster.simulation.spawn_on(cluster.client, move |_| async move {
                while !writers.is_stopped.get() {
                    let sent_at = simulation.now();
                    writers.sent_at[number].set(sent_at);
                    let kind = CallKind::Write { condition_is_remembered: true };
                    lane.run(kind, slice, put.clone()).await.expect("every put succeeds");
                    writers.longest.update(|longest| longest.max(simulation.now() - sent_at));
                }
            });
        }
        writers
    }

    /// The highest latency of the puts that are in flight during `event`, or in the period after it.
    fn longest_put(&self, cluster: &Cluster, event: impl FnOnce()) -> Duration {
        self.longest.take();
        event();
        cluster.simulation.run_for(PERIOD);
        let end = cluster.simulation.now();
        let have_returned = || self.sent_at.iter().all(|sent_at| sent_at.get() > end);
        assert!(cluster.simulation.run_until(TIMEOUT, have_returned), "a put does not return");
        self.longest.get()
    }
}
