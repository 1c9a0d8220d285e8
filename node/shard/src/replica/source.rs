//! The part of a replica that reads share with their tasks: the store, and what is needed to interpret it. A corrupt
//! value is fetched from a peer, and repaired locally in the background.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_engine::{Corruption, Deadline, Index, ReadError, ShardId, Slot, Store, value_checksum};
use krita_net::Pool;
use krita_node_failure::Failure;
use krita_node_machine::command::step::KeyRange;
use krita_node_machine::expiry::has_expired;
use krita_node_machine::ownership::Ownership;
use krita_node_request::rejection::shown;
use krita_node_request::validated::Scan;
use krita_node_time::clock::Clock;
use krita_proto::cells::Cells;
use krita_proto::error::ErrorCode;
use krita_proto::placement::{KeyPlacement, PlacedRange};
use krita_proto::ring::HashRange;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::{Runtime, TaskClass};

use crate::peers::Peers;
use crate::replica::expiry::{LeaseTracker, PostponedReads, ReadTime};
use crate::replica::load::Load;
use crate::replica::owned::Owned;
use crate::replica::proofs::PreparedWrites;
use crate::replica::reads::index_failure;
use crate::replica::views::Views;

/// How many of a counter's cells on one shard are examined for its deadline, which they all share.
const EXAMINED_CELLS_MAX: usize = 256;

/// How long one peer has to return a value.
const FETCH_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause before a read retries a corrupt value that no peer could send.
const FETCH_PAUSE: Duration = Duration::from_millis(50);

/// A read reports a lease's stored deadline, unless the lease will outlast it by more than this.
const LEASE_DELAY_IGNORED_MS: u64 = 100;

/// The most data losses that the node's status lists. All of them are logged.
const LOSSES_MAX: usize = 16;

/// Counts repairs and other rare events on one core since it started.
#[derive(Default)]
pub struct Counters {
    pub values_repaired: Cell<u64>,
    pub ranges_repaired: Cell<u64>,
    /// The size of the requests for copies of ranges, and of their replies.
    pub range_repair_bytes: Cell<u64>,
    pub divergences: Cell<u64>,
    /// How many times history was dropped because it exceeded its share of the disk.
    pub history_trims_for_space: Cell<u64>,
    /// How many logs are being scrubbed now.
    pub scrubs_running: Cell<u32>,
    /// Whether a step of an erasure is running.
    pub is_erasing: Cell<bool>,
    pub logs_erased: Cell<u64>,
    pub erasure_problems: Cell<u64>,
    /// Descriptions of corrupt data of which no other replica has an intact copy.
    pub losses: RefCell<Vec<String>>,
}

impl Counters {
    fn record_loss(&self, loss: String) {
        let mut losses = self.losses.borrow_mut();
        if losses.len() < LOSSES_MAX && !losses.contains(&loss) {
            losses.push(loss);
        }
    }
}

/// Reads the values of one replica.
pub struct ReadSource {
    pub runtime: Runtime,
    pub store: Store,
    pub shard: ShardId,
    pub peers: Rc<Peers>,
    /// The nodes with the group's other replicas.
    pub others: RefCell<Vec<u32>>,
    pub counters: Rc<Counters>,
    /// Views that scans read from.
    pub views: Rc<Views>,
    /// Limits the memory of values that are read for replies, over all replicas of this core.
    pub reading: Pool,
    /// The version of the last command that the shard's state machine has applied to `store`.
    pub(crate) machine_version: Cell<u64>,
    /// Which of the keys in `store` may be read.
    pub owned: Owned,
    /// The core's clock for the log.
    pub clock: Rc<Cell<Clock>>,
    /// How long the leases in `store` have left.
    pub leases: RefCell<LeaseTracker>,
    /// The queue for reads that must wait because a key is expiring.
    pub postponed: Rc<PostponedReads>,
    pub load: Load,
}

/// A pinned view of a shard, with the shard's version at that point.
pub struct ShardView {
    pub keys: krita_engine::PinnedView,
    /// See [`ReadSource::version_at`]. For the view of a cut, it is the cut's version.
    pub version: u64,
    /// The read time, which decides which of the view's keys have expired.
    pub time: ReadTime,
    /// For the view of a cut, the latest log time at which any of its views evaluates expiry. Otherwise 0.
    pub latest_log_time_ms: u64,
    /// The most recent key ranges in which a page found no live key, each with that page's part of the ring, oldest
    /// first.
    pub skipped: RefCell<Vec<(HashRange, KeyRange)>>,
    /// Empty unless the view is pinned for a read with a proof.
    pub prepared: PreparedWrites,
    /// What the shard owned when the view was pinned.
    ownership: Rc<Ownership>,
    /// The keys that may be read. A snapshot's view can lack a part of a transaction outside the snapshot's range.
    pub(super) range: KeyRange,
    /// The keys that may not be read, because it is unknown whether a transaction that writes them is in the snapshot.
    pub(super) in_doubt: BTreeSet<Bytes>,
}

impl ShardView {
    /// Fails unless the view has the state of all these keys.
    pub fn check_readable(&self, keys: &KeyRange) -> Result<(), Failure> {
        if !keys.is_empty() && self.range.intersection(keys).as_ref() != Some(keys) {
            return Err(Failure::outside_snapshot());
        }
        if self.in_doubt.range::<Bytes, _>(&keys.start..).next().is_some_and(|key| keys.contains(key)) {
            let message = "cannot read a key that a transaction was writing: its coordinator shard was unavailable \
                           when the snapshot was taken; take a new snapshot";
            return Err(Failure::new(ErrorCode::SnapshotEnded, message));
        }
        Ok(())
    }

    /// Fails if these keys are exactly the cells of a spread counter, and the view shows a cell although another view
    /// of the snapshot may have reached the counter's deadline.
    pub async fn check_counter_is_whole(&self, keys: &KeyRange) -> Result<(), Failure> {
        if !is_spread_counter(keys) {
            return Ok(());
        }
        // Boxed, so that this rare path does not enlarge the future of every read.
        let slots = Box::pin(self.keys.scan(&keys.start, Some(&keys.end[..]), EXAMINED_CELLS_MAX)).await;
        let is_expiring = slots.map_err(|error| index_failure(&error))?.iter().any(|(key, slot)| {
            has_expired(slot.deadline, self.latest_log_time_ms)
                && self.time.is_live(key, slot.deadline) == Ok(true)
        });
        if is_expiring {
            let message = "cannot read a spread counter that was expiring when the snapshot was taken: take a new \
                           snapshot";
            return Err(Failure::new(ErrorCode::SnapshotEnded, message));
        }
        Ok(())
    }

    /// The memory that the view uses for transactions that were prepared when it was pinned, in bytes.
    pub(super) fn overlay_bytes(&self) -> usize {
        self.keys.overlay_bytes() + self.in_doubt.iter().map(Bytes::len).sum::<usize>()
    }

    /// Whether the view has all keys of this part of the ring.
    pub fn owns(&self, part: HashRange) -> bool {
        self.ownership.owns(part)
    }

    /// The hash range by which a read of `part` must filter keys; `None` if the view has no keys outside `part`.
    pub fn filter(&self, part: HashRange) -> Option<PlacedRange> {
        self.ownership.filter(part)
    }

    /// Whether the scan's sender has placed its keys differently than the view, so that the view would lack them.
    pub(crate) fn is_misdirected(&self, scan: &Scan) -> bool {
        self.ownership.placement().is_misdirected(scan.part, &scan.start, &scan.end)
    }

    /// How the view's keys are placed.
    pub fn placement(&self) -> KeyPlacement {
        self.ownership.placement()
    }

    /// The approximate ratio of the view's keys in `range` to those of them that are in `part`; at least 1.
    pub(crate) fn keys_per_match(&self, part: HashRange, range: &KeyRange) -> usize {
        if part.covers(self.placement().positions(&range.start, &range.end)) {
            return 1;
        }
        let width = self.ownership.range().map_or(0, HashRange::width);
        usize::try_from(width / part.width()).unwrap_or(usize::MAX).max(1)
    }
}

impl ReadSource {
    /// The shard's version at applied index `applied`. No key has a higher version, and it grows with every change. The
    /// protocol calls it `applied_index`, because the two are equal until the version clock starts.
    pub fn version_at(&self, applied: u64) -> u64 {
        self.machine_version.get().max(applied)
    }

    /// Copies the state machine's ownership, which is `None` while the store is being replaced.
    pub(crate) fn set_ownership(&self, ownership: Option<&Ownership>) {
        if self.owned.update(ownership) {
            // Other keys have become visible or invisible, although the store has not changed them.
            self.store.raise_floor(self.shard);
        }
    }

    /// Pins a view of the shard's current state.
    pub fn pinned(&self, time: ReadTime) -> Result<ShardView, ReadError> {
        let keys = self.store.pinned(self.shard)?;
        let (version, ownership) = (self.version_at(keys.applied().0), self.owned.current());
        let (skipped, prepared, range, in_doubt) = Default::default();
        Ok(ShardView {
            version,
            keys,
            time,
            latest_log_time_ms: 0,
            skipped,
            prepared,
            ownership,
            range,
            in_doubt,
        })
    }

    /// A deadline as the reply to a read reports it.
    #[inline]
    pub fn deadline_to_wire(&self, deadline: Deadline, time: &ReadTime) -> Option<v1::Deadline> {
        (!deadline.is_none()).then(|| {
            let now = self.runtime.now();
            let (now_ms, mut at_ms) = (self.clock.get().now_ms(now).max(time.reached_ms()), deadline.at_ms);
            if deadline.is_lease() {
                // After a restart or a clock jump, a lease outlasts its deadline.
                let left_ms = u64::from(self.leases.borrow().remaining_ms(deadline, now));
                if left_ms > at_ms.saturating_sub(now_ms).saturating_add(LEASE_DELAY_IGNORED_MS) {
                    at_ms = now_ms.saturating_add(left_ms);
                }
            }
            v1::Deadline { at_ms, remaining_ms: at_ms.saturating_sub(now_ms), lease: deadline.is_lease() }
        })
    }

    /// Reads the value of a slot. A corrupt value is fetched from a peer, and repaired locally in the background.
    pub async fn value(self: &Rc<Self>, key: &[u8], slot: &Slot) -> Result<Bytes, ReadError> {
        let error = match self.store.value(self.shard, key, slot).await {
            Err(error @ (ReadError::Corruption(_) | ReadError::Io { .. })) => error,
            read => return read,
        };
        // Boxed, so that this rare path does not enlarge the future of every read.
        let value = match Box::pin(self.fetch(key, slot)).await {
            Fetched::Value(value) => value,
            Fetched::Nowhere => return Err(error),
            Fetched::NotNow => {
                // After the pause, a peer may be reachable or have applied more, or the key may have a newer value.
                self.runtime.sleep(FETCH_PAUSE).await;
                return Err(ReadError::Stale);
            }
        };
        tracing::warn!(shard = self.shard.0, %error, "a local value is corrupt; served the read from another replica");
        let (source, key, slot, fetched) =
            (self.clone(), Bytes::copy_from_slice(key), slot.clone(), value.clone());
        self.runtime.spawn(TaskClass::Background, "repair", async move {
            source.repair(&key, &slot, fetched).await;
        });
        Ok(value)
    }

    /// Requests the key's value at the slot's version from each peer in turn.
    async fn fetch(&self, key: &[u8], slot: &Slot) -> Fetched {
        let mut corrupt = 0;
        let request = v1::FetchValue {
            shard: self.shard.0,
            key: Bytes::copy_from_slice(key),
            version: slot.version.0,
            repair: None,
        };
        let others = self.others.borrow().clone();
        for node in &others {
            let reply = self.peers.request(*node, ShardNumber(self.shard.0), &request, FETCH_TIMEOUT).await;
            match reply {
                Ok(reply) if reply.found && value_checksum(key, &reply.value) == slot.checksum => {
                    // Copy the value, because a slice would keep the whole frame in memory.
                    return Fetched::Value(Bytes::copy_from_slice(&reply.value));
                }
                Ok(reply) => corrupt += usize::from(reply.damaged),
                Err(error) => tracing::debug!(node, %error, "cannot fetch a value from another replica"),
            }
        }
        if corrupt == others.len() { Fetched::Nowhere } else { Fetched::NotNow }
    }

    async fn repair(&self, key: &[u8], slot: &Slot, value: Bytes) {
        match self.store.repair_value(self.shard, key, slot, value).await {
            Ok(true) => {
                self.counters.values_repaired.set(self.counters.values_repaired.get() + 1);
                tracing::info!(
                    shard = self.shard.0,
                    key = %shown(key),
                    "repaired a corrupt value from another replica"
                );
            }
            Ok(false) => {}
            Err(error) => tracing::warn!(shard = self.shard.0, %error, "cannot repair a corrupt value yet"),
        }
    }

    /// Repairs a value that the scrubber or a read has found corrupt.
    pub(crate) async fn repair_from_peers(&self, key: &[u8], slot: &Slot, corruption: &Corruption) {
        let fetched = self.fetch(key, slot).await;
        if let Fetched::Value(value) = fetched {
            return self.repair(key, slot, value).await;
        }
        let Index(version) = slot.version;
        let (shard, key) = (self.shard.0, shown(key));
        if matches!(fetched, Fetched::Nowhere) {
            tracing::error!(
                name: "data_loss",
                shard,
                %key,
                version,
                %corruption,
                "a value is lost: no other node has an intact copy"
            );
            // Reading the status requires only the monitoring permission, so the status must not reveal the key.
            self.counters
                .record_loss(format!("a value in {} is lost, see the node's log: {corruption}", self.shard));
        } else {
            tracing::warn!(
                shard,
                %key,
                version,
                %corruption,
                "a value is corrupt, and no other replica can provide it right now"
            );
        }
    }
}

/// Whether these keys are exactly the cells of a counter that is spread over several shards.
pub(super) fn is_spread_counter(keys: &KeyRange) -> bool {
    let cells = keys.start.strip_suffix(b"{~").and_then(|name| Cells::of(name).ok());
    cells.is_some_and(|cells| !cells.is_pinned() && cells.end() == keys.end)
}

/// The result of requesting a corrupt value from the peers.
enum Fetched {
    Value(Bytes),
    /// Every other replica's copy is corrupt too, or there is no other replica.
    Nowhere,
    /// Some replica was unreachable, or has an older or newer version of the key.
    NotNow,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_of_reported_data_losses_is_bounded() {
        let counters = Counters::default();
        for number in 0..100 {
            counters.record_loss(format!("value {}", number % 50));
        }
        assert_eq!(counters.losses.borrow().len(), LOSSES_MAX);
    }
}
