//! Opens and closes one local partition, on its shard's leader.
//!
//! Receivers find a local partition only through the directory of its fixed partition. So a send may use it only while
//! its *gate* is open, and expects the version of that key. A change of the gate takes three log entries:
//!
//! 1. The gate is sealed. No send can commit afterwards, so the worker now knows all jobs.
//! 2. The fixed partition changes its directory. The request carries the version of the seal, so that a late one from
//!    an earlier leader has no effect.
//! 3. The gate takes its new state, and the partition copies the queue's settings.
//!
//! A leader that finds the gate sealed starts again. While the gate is not open, sends use a fixed partition.
//!
//! The directory is on another shard, which can be lost or rolled back alone. So a listed partition repeats its request
//! at intervals.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_request::queue::layout::Area;
use krita_node_request::validated::Action;
use krita_proto::queue::PARTITIONS;
use krita_proto::queue_restore::RESTORED_ITEM;
use krita_proto::v1;
use krita_runtime::Instant;
use prost::Message as _;

use crate::queues::Requests;
use crate::queues::admin::{Administrator, PartitionResult};
use crate::queues::by_id::Index;
use crate::queues::partition::Partition;
use crate::queues::store::Store;

/// A gate opens after this many sends without a pause of [`QUIET`]. For fewer, its entries cost more than they save.
const SENDS_TO_OPEN: u32 = 3;

/// A partition that has no job to claim closes after this long without a send.
const QUIET: Duration = Duration::from_secs(5);

/// A partition is active for this long before a delayed job is due.
const LEAD_MS: u64 = 5_000;

/// How long the worker waits for the fixed partition, and how long it serves its own jobs before it asks again.
const ENLIST_TIMEOUT: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The shortest intervals at which an open and an idle partition renew their entries in the directory.
const RENEWAL_OPEN: Duration = Duration::from_secs(10);
const RENEWAL_IDLE: Duration = Duration::from_secs(600);

/// How the directory lists a local partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Gate {
    /// Not at all, because the partition has no keys. This is also the state of every fixed partition.
    Absent,
    /// In an unknown way.
    Sealed,
    Open,
    /// The partition has only dead letters, and jobs that are not due before this log time.
    Idle {
        until_ms: u64,
    },
}

impl Gate {
    /// Returns the stored gate and its version.
    pub(super) async fn load(store: &Store) -> Result<(Self, u64), Failure> {
        let stored = match store.layout.is_local() {
            true => store.get(store.layout.key(Area::Gate, "")).await?,
            false => None,
        };
        let Some(item) = stored else { return Ok((Self::Absent, 0)) };
        let gate = match item.value.and_then(|value| str::from_utf8(&value).ok()?.parse().ok()) {
            None => Self::Sealed,
            Some(0) => Self::Open,
            Some(until_ms) => Self::Idle { until_ms },
        };
        Ok((gate, item.version))
    }

    fn idle_until_ms(self) -> u64 {
        if let Self::Idle { until_ms } = self { until_ms } else { 0 }
    }
}

/// What the coordinators of a shard and the worker of its local partition tell each other.
#[derive(Default)]
pub(super) struct Demand {
    /// The version of the gate, while it is open.
    open_version: Cell<Option<u64>>,
    /// The time of the last send, and the number of sends since the last pause.
    sends: Cell<Option<(Instant, u32)>>,
    retry_at: Cell<Option<Instant>>,
    /// When the worker has started, or has last sent a request to the directory.
    enlisted_at: Cell<Option<Instant>>,
}

impl Demand {
    /// Counts a send, and returns the version of the gate if it is open.
    pub(super) fn record_send(&self, now: Instant) -> Option<u64> {
        let before = self.sends.get().filter(|(at, _)| now.since(*at) < QUIET).map_or(0, |(_, sends)| sends);
        let sends = if self.open_version.get().is_some() { SENDS_TO_OPEN } else { before.saturating_add(1) };
        self.sends.set(Some((now, sends)));
        self.open_version.get()
    }

    /// Keeps the partition active for a while, as sends would.
    pub(super) fn hold(&self, now: Instant) {
        self.sends.set(Some((now, SENDS_TO_OPEN)));
    }

    /// Whether sends get the gate. If so, all of them are counted.
    pub(super) fn is_offered(&self) -> bool {
        self.open_version.get().is_some()
    }

    /// Forgets the sends so far.
    pub(super) fn release(&self) {
        self.sends.set(None);
        self.retry_at.set(None);
    }

    /// Stops offering the gate to sends.
    pub(super) fn withhold(&self) {
        self.open_version.set(None);
    }

    fn wanted_until(&self, now: Instant) -> Option<Instant> {
        let (at, _) = self.sends.get().filter(|(_, sends)| *sends >= SENDS_TO_OPEN)?;
        Some(at + QUIET).filter(|until| now < *until)
    }
}

/// Gives the gate the state that the jobs and the sends need. Returns how soon to call this again.
pub(super) async fn tend<Q: Requests>(
    partition: &mut Partition<'_>,
    admin: &Administrator<Q>,
) -> Result<Option<Duration>, Failure> {
    let (runtime, demand) = (partition.store.runtime(), &partition.mailbox.demand);
    let mut now_ms = partition.refresh().await?;
    if partition.gate == Gate::Absent && partition.has_traces() {
        partition.gate = Gate::Sealed;
    }
    if partition.gate != wanted(partition, now_ms) {
        if demand.retry_at.get().is_none_or(|at| runtime.now() >= at) {
            change(partition, admin).await?;
            now_ms = partition.refresh().await?;
        }
        if partition.gate != wanted(partition, now_ms) {
            return Ok(Some(demand.retry_at.get().map_or(Duration::ZERO, |at| at.since(runtime.now()))));
        }
    }
    demand.open_version.set((partition.gate == Gate::Open).then_some(partition.gate_version));
    demand.enlisted_at.update(|at| at.or(Some(runtime.now())));
    let renewal = if partition.gate == Gate::Open { RENEWAL_OPEN } else { RENEWAL_IDLE };
    if partition.gate != Gate::Absent
        && demand.enlisted_at.get().is_some_and(|at| runtime.now() >= at + renewal)
    {
        // The next renewal makes up for a failure. Meanwhile the jobs may have changed, so the gate is tended again.
        let _ = enlist(partition, admin, partition.gate, partition.gate_version).await;
        return Ok(Some(Duration::ZERO));
    }
    Ok(match partition.gate {
        Gate::Open => demand.wanted_until(runtime.now()).map(|until| until.since(runtime.now())),
        Gate::Idle { until_ms } => Some(Duration::from_millis(until_ms.saturating_sub(now_ms + LEAD_MS))),
        Gate::Absent | Gate::Sealed => None,
    })
}

fn wanted(partition: &Partition<'_>, now_ms: u64) -> Gate {
    match partition.idle_until_ms() {
        _ if partition.mailbox.demand.wanted_until(partition.store.runtime().now()).is_some() => Gate::Open,
        Some(until_ms) if until_ms <= now_ms + LEAD_MS => Gate::Open,
        Some(until_ms) => Gate::Idle { until_ms },
        None => Gate::Absent,
    }
}

/// Leaves the gate sealed if the fixed partition does not respond.
async fn change<Q: Requests>(partition: &mut Partition<'_>, admin: &Administrator<Q>) -> Result<(), Failure> {
    let (store, mailbox) = (partition.store, partition.mailbox);
    let (layout, key) = (&store.layout, |area| store.layout.key(area, ""));
    mailbox.demand.withhold();
    let mut plan = partition.plan()?;
    plan.write(key(Area::Gate), Action::Put(Bytes::new()), None);
    // The next leader must find the partition, to finish the change.
    plan.write(layout.registration(), Action::Put(Bytes::new()), None);
    let stamp = partition.commit(plan).await?;
    partition.gate = Gate::Sealed;
    mailbox.is_reconfigured.set(true);

    // A send may have committed just before the seal.
    let now_ms = partition.refresh().await?;
    let gate = wanted(partition, now_ms);
    // Once the partition is listed, a change of the settings includes it, and the copy below must not undo that.
    let settings_version = store.get(key(Area::Settings)).await?.map_or(0, |item| item.version);
    let Ok(reply) = enlist(partition, admin, gate, stamp).await else {
        mailbox.demand.retry_at.set(Some(store.runtime().now() + RETRY_INTERVAL));
        return Ok(());
    };

    let restored = store.get(layout.key(Area::Paused, RESTORED_ITEM)).await?;
    let mut plan = partition.plan()?;
    if gate == Gate::Absent {
        // No restored job is left, and the queue's deletion would not find the key of an unlisted partition.
        if let Some(item) = restored {
            plan.write(item.key, Action::Delete, Some(item.version));
        }
        for key in [Area::Gate, Area::Settings, Area::Full, Area::Index]
            .map(key)
            .into_iter()
            .chain([layout.registration()])
        {
            plan.write(key, Action::Delete, None);
        }
        partition.index = Index::Absent;
    } else {
        let settings =
            reply.settings.map_or(Action::Delete, |settings| Action::Put(settings.encode_to_vec().into()));
        plan.write(key(Area::Settings), settings, Some(settings_version));
        plan.write(key(Area::Gate), Action::Put(gate.idle_until_ms().to_string().into()), Some(stamp));
        if reply.full {
            plan.write(key(Area::Full), Action::Put(Bytes::new()), None);
        }
    }
    partition.gate_version = partition.commit(plan).await?;
    partition.gate = gate;
    mailbox.has_new_settings.set(true);
    mailbox.is_reconfigured.set(true);
    Ok(())
}

/// Asks the fixed partition to list this one as `gate` says. `stamp` is a version of the gate's key.
async fn enlist<Q: Requests>(
    partition: &Partition<'_>,
    admin: &Administrator<Q>,
    gate: Gate,
    stamp: u64,
) -> PartitionResult {
    let (store, number) = (partition.store, partition.store.layout.partition());
    partition.mailbox.demand.enlisted_at.set(Some(store.runtime().now()));
    let (idle_until_ms, leaves) = (gate.idle_until_ms(), gate == Gate::Absent);
    let action = v1::queue_partition::Action::Enlist(v1::QueueMember {
        partition: number,
        idle_until_ms,
        stamp,
        leaves,
    });
    admin.request_once(store.layout.queue(), number % PARTITIONS, action, ENLIST_TIMEOUT).await
}
