//! Sends Raft snapshots from the leaders on one core to followers that need entries which the log no longer has.
//!
//! A snapshot is read from a checkpoint. The sender waits for each chunk's reply before it reads the next, so neither
//! side holds more than one, and resends a chunk if the connection is lost. It then retains the log after the
//! snapshot until the follower has caught up, up to `snapshot_floor_bytes`. Otherwise a busy shard would keep writing
//! checkpoints, and the follower would need one snapshot after another.
//!
//! A snapshot for a learner is throttled to the cluster setting `move_bytes_per_second_max`, unless the previous one
//! was too slow for the learner to catch up. A snapshot for a voter is never throttled, since its group needs it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_engine::{ReadError, ShardId, SnapshotItem, SnapshotSource, Store};
use krita_net::RequestError;
use krita_node_metadata::node_of;
use krita_node_request::Lifecycle;
use krita_proto::error::ErrorCode;
use krita_proto::routing::{PAGE_BYTES_MAX, VALUE_BYTES_MAX};
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_raft::{Index, ReplicaId, ReplicationMode};
use krita_runtime::{Backoff, Instant, Rate, RateLimiter, Runtime, TaskClass};
use prost::Message;

use crate::handles::ReplicaSet;
use crate::peers::Peers;
use crate::replica::{Replica, raft_time};

/// The time limit for one chunk and its reply.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(20);

/// For how long, and at what interval, a chunk is resent after connection errors. The receiver waits slightly longer.
const RESUME_WITHIN: Duration = Duration::from_millis(23_500);
const RESUME_PAUSE: Duration = Duration::from_millis(200);

/// How often a follower's progress is checked after its snapshot, and how long it may go without progress.
const CATCH_UP_POLL: Duration = Duration::from_millis(100);
const CATCH_UP_STALL_MAX: Duration = Duration::from_secs(20);

/// A follower that lacks fewer entries than this can catch up from the log, which retains several thousand entries
/// before each checkpoint.
const CAUGHT_UP_LAG_MAX: u64 = 2_000;

/// The longest pause before a chunk, so that the receiver does not abort the snapshot as idle.
const THROTTLE_PAUSE_MAX: Duration = Duration::from_secs(1);

/// The pause after a failed snapshot. Without it, each heartbeat would cost an offer, and perhaps a checkpoint and all
/// the chunks before the one that fails. Failures that are further apart than the second time are unrelated.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(25), Duration::from_secs(2)).with_factor(4);
const FAILURE_LIFETIME: Duration = Duration::from_secs(10);

const ABORT_TIMEOUT: Duration = Duration::from_secs(2);

/// The most bytes of the encoded state machine in one message.
const MACHINE_PART_BYTES: usize = 8 << 20;

const _: () = assert!(MACHINE_PART_BYTES <= VALUE_BYTES_MAX, "a part fits in a frame");

/// Runs one background task per snapshot.
pub struct SnapshotSender {
    runtime: Runtime,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    peers: Rc<Peers>,
    transfers: Transfers,
    throttle: Throttle,
}

impl SnapshotSender {
    pub fn new(
        runtime: Runtime,
        lifecycle: Rc<Lifecycle>,
        replicas: Rc<ReplicaSet>,
        peers: Rc<Peers>,
    ) -> Self {
        Self {
            runtime,
            lifecycle,
            replicas,
            peers,
            transfers: Transfers::default(),
            throttle: Throttle::new(),
        }
    }

    /// Limits snapshots for learners to this core's share of a node-wide rate. 0 means no limit.
    pub(crate) fn set_rate(&self, node_bytes_per_second: u64, cores: u16) {
        self.throttle.set(node_bytes_per_second, cores);
    }

    /// Whether a snapshot is on its way to a follower.
    pub(crate) fn is_sending(&self, shard: ShardNumber, to: ReplicaId) -> bool {
        self.transfers.newest.borrow().get(&(shard, to)).is_some_and(|newest| !newest.is_next_urgent)
    }

    /// Sends the shard's last checkpoint to a follower in the background, and reports the result to Raft.
    pub fn send(self: &Rc<Self>, replica: &Replica, to: ReplicaId) {
        let (sender, shard, store) = (self.clone(), replica.shard(), replica.store().clone());
        let transfer = self.transfers.begin(shard, to);
        self.runtime.spawn(TaskClass::Background, "send-snapshot", async move {
            let sent = sender.send_checkpoint(&store, transfer).await;
            if sent.is_err() {
                sender.runtime.sleep(sender.transfers.record_failure(sender.runtime.now(), transfer)).await;
            }
            // A newer transfer has replaced this one, and will report to Raft instead.
            if !sender.transfers.is_newest(transfer) {
                return;
            }
            let is_still_urgent = transfer.is_urgent && sent.is_err();
            if is_still_urgent {
                sender.transfers.make_next_urgent(transfer);
            }
            sender.replicas.with_replica(shard, |replica| {
                let now = raft_time(sender.runtime.now());
                match &sent {
                    Ok(source) => replica.raft_mut().snapshot_sent(now, to, Index(source.meta().applied.0)),
                    Err(reason) => {
                        tracing::info!(shard = shard.0, to = to.0, reason, "cannot send a snapshot");
                        replica.raft_mut().snapshot_failed(now, to);
                    }
                }
            });
            if let Ok(source) = sent {
                sender.transfers.make_next_urgent(transfer);
                sender.retain_log(source, transfer).await;
            }
            if !is_still_urgent {
                sender.transfers.end(transfer);
            }
        });
    }

    /// Keeps the snapshot open, which retains the log after it, until the follower no longer needs that log.
    async fn retain_log(&self, source: SnapshotSource, transfer: Transfer) {
        let mut progress = (Index(0), self.runtime.now());
        while !self.lifecycle.is_ending() {
            self.runtime.sleep(CATCH_UP_POLL).await;
            let lagging = self.replicas.inspect(transfer.shard, |replica| {
                let status = replica.raft().status();
                let follower = status.followers.into_iter().find(|follower| follower.id == transfer.to)?;
                let is_behind = follower.matched.0 + CAUGHT_UP_LAG_MAX < status.last.0;
                (is_behind && follower.mode != ReplicationMode::Snapshot).then_some(follower.matched)
            });
            // `None` means that the follower has caught up, needs another snapshot, or has another leader.
            let Some(matched) = lagging.flatten() else { break };
            let now = self.runtime.now();
            if matched > progress.0 {
                progress = (matched, now);
            }
            if now > progress.1 + CATCH_UP_STALL_MAX || !self.transfers.is_newest(transfer) {
                break;
            }
        }
        drop(source);
    }

    /// Returns the snapshot once the follower has installed it.
    async fn send_checkpoint(&self, store: &Store, transfer: Transfer) -> Result<SnapshotSource, String> {
        let Transfer { shard, to, is_urgent, .. } = transfer;
        let about = self.replicas.inspect(shard, |replica| {
            let is_learner = replica.raft().configuration().learners.contains(&to);
            (replica.id(), replica.raft().term(), replica.checkpoint(), is_learner)
        });
        let Some((from, term, fresh, is_learner)) = about else {
            return Err("the shard is no longer open on this node".to_owned());
        };
        let node = node_of(to).0;
        if store.checkpoint_meta(ShardId(shard.0)).is_none_or(|meta| meta.applied.0 == 0) {
            store.checkpoint(ShardId(shard.0), fresh).await.map_err(|error| error.to_string())?;
        } else if self.needs_new_checkpoint(store, transfer)
            && store.checkpoint(ShardId(shard.0), fresh).await.is_ok()
        {
            self.replicas.with_replica(shard, Replica::update_log_start);
        }
        // Only local errors are this node's problem. A follower that cannot install the snapshot reports that itself.
        let record = |error: Option<&ReadError>| {
            self.replicas.task_failures().record(
                self.runtime.now(),
                "read a Raft snapshot",
                Some(shard.0),
                error,
            );
        };
        let unreadable = |error: ReadError| {
            record(Some(&error));
            error.to_string()
        };
        let mut source = store.snapshot_source(ShardId(shard.0)).await.map_err(unreadable)?;
        // Files include overwritten values, so a follower that is short of space gets only the live items.
        let space = self.peers.space_of(node, shard);
        if space.is_ample() {
            source.prefer_files(space.free_bytes);
        }
        let meta = source.meta().clone();
        let snapshot = self.runtime.random_u64();
        let mut machine = meta.machine.clone();
        let machine_bytes = machine.len() as u64;
        let begin = v1::SnapshotBegin {
            shard: shard.0,
            from: from.0,
            to: to.0,
            term: term.0,
            snapshot,
            index: meta.applied.0,
            index_term: meta.term.0,
            configuration: meta.configuration.clone(),
            machine: next_part(&mut machine),
            machine_bytes,
            disk_bytes: source.disk_bytes(),
        };
        if is_urgent {
            source.retain_log();
        }
        tracing::debug!(
            shard = shard.0,
            node,
            index = meta.applied.0,
            items_estimate = source.items_estimate(),
            "sending a snapshot"
        );
        let reply = self.peers.request(node, shard, &begin, CHUNK_TIMEOUT).await;
        // The follower is busy with other snapshots, and must not idle once it has installed them.
        if matches!(&reply, Err(RequestError::Refused(error)) if error.code == ErrorCode::Overloaded as u32) {
            self.transfers.forget_failures(transfer);
        }
        if reply.map_err(|error| error.to_string())?.installed {
            return Ok(source);
        }
        let mut items_total = 0;
        for sequence in 0.. {
            if !self.transfers.is_newest(transfer) {
                return Err("a newer snapshot transfer replaced it".to_owned());
            }
            let chunk = next_chunk(&mut machine, &mut source).await.map_err(unreadable);
            if chunk.is_err() {
                // The follower ignores appends until it aborts, which a chunk out of order makes it do at once.
                let abort = v1::SnapshotChunk { snapshot, sequence: sequence + 1, ..Default::default() };
                drop(self.peers.request(node, shard, &abort, ABORT_TIMEOUT).await);
            }
            let chunk = chunk?;
            let last = chunk.last;
            items_total += item_count(&chunk);
            let chunk = v1::SnapshotChunk {
                snapshot,
                sequence,
                items_total: if last { items_total } else { 0 },
                ..chunk
            };
            let reply = self.send_chunk(node, shard, &chunk).await?;
            if last {
                record(None);
                return match reply.installed {
                    true => Ok(source),
                    false => Err("the follower did not install it".to_owned()),
                };
            }
            let pause = match is_learner && !is_urgent {
                true => self.throttle.pause_after(self.runtime.now(), chunk.encoded_len() as u64),
                false => Duration::ZERO,
            };
            match pause.is_zero() {
                true => self.runtime.pause().await,
                false => self.runtime.sleep(pause).await,
            }
        }
        unreachable!("a snapshot ends")
    }

    /// A suspect follower may have discarded its data for lack of space. An old checkpoint and the log after it would
    /// fill its disk again, with values that have been deleted since.
    fn needs_new_checkpoint(&self, store: &Store, Transfer { shard, to, .. }: Transfer) -> bool {
        let id = ShardId(shard.0);
        let is_suspect = self.replicas.inspect(shard, |replica| {
            replica.lifecycle().has_valid_state()
                && replica.raft().status().followers.iter().any(|it| it.id == to && it.suspect)
        });
        store.has_changed_since_checkpoint(id) && is_suspect == Some(true)
    }

    /// Sends a chunk, and resends it after connection errors.
    async fn send_chunk(
        &self,
        node: u32,
        shard: ShardNumber,
        chunk: &v1::SnapshotChunk,
    ) -> Result<v1::SnapshotReply, String> {
        let until = self.runtime.now() + RESUME_WITHIN;
        loop {
            let error = match self.peers.request(node, shard, chunk, CHUNK_TIMEOUT).await {
                Ok(reply) => return Ok(reply),
                Err(error) => error,
            };
            let is_lost = matches!(error, RequestError::NotSent(_) | RequestError::Lost(_));
            if !is_lost || self.runtime.now() >= until || self.lifecycle.is_ending() {
                return Err(error.to_string());
            }
            tracing::debug!(shard = shard.0, node, sequence = chunk.sequence, %error, "resending a snapshot chunk");
            self.runtime.sleep(RESUME_PAUSE).await;
        }
    }
}

/// One attempt to send a snapshot.
#[derive(Clone, Copy, Debug)]
struct Transfer {
    shard: ShardNumber,
    to: ReplicaId,
    number: u64,
    /// True if this transfer is not throttled: the previous snapshot arrived, but the log after it was compacted before
    /// the follower had caught up.
    is_urgent: bool,
}

/// The newest transfer to each follower. Raft may ask for another while one is running, for example after the follower
/// has restarted. Only the newest continues; otherwise they would interrupt each other indefinitely.
#[derive(Default)]
struct Transfers {
    newest: RefCell<BTreeMap<(ShardNumber, ReplicaId), Newest>>,
    next_number: Cell<u64>,
    /// How many transfers to a follower have failed in a row, and when the last one did.
    failures: RefCell<BTreeMap<(ShardNumber, ReplicaId), (u32, Instant)>>,
}

struct Newest {
    number: u64,
    /// True if the next transfer to this follower must be urgent.
    is_next_urgent: bool,
}

impl Transfers {
    fn begin(&self, shard: ShardNumber, to: ReplicaId) -> Transfer {
        let number = self.next_number.replace(self.next_number.get() + 1);
        let replaced = self.newest.borrow_mut().insert((shard, to), Newest { number, is_next_urgent: false });
        Transfer { shard, to, number, is_urgent: replaced.is_some_and(|replaced| replaced.is_next_urgent) }
    }

    fn is_newest(&self, transfer: Transfer) -> bool {
        let newest = self.newest.borrow();
        newest.get(&(transfer.shard, transfer.to)).is_some_and(|newest| newest.number == transfer.number)
    }

    fn make_next_urgent(&self, transfer: Transfer) {
        if let Some(newest) = self.newest.borrow_mut().get_mut(&(transfer.shard, transfer.to)) {
            newest.is_next_urgent = true;
        }
    }

    /// Returns the pause before the next transfer.
    fn record_failure(&self, now: Instant, transfer: Transfer) -> Duration {
        let mut failures = self.failures.borrow_mut();
        failures.retain(|_, (_, at)| now.since(*at) < FAILURE_LIFETIME);
        let (count, at) = failures.entry((transfer.shard, transfer.to)).or_default();
        (*count, *at) = (*count + 1, now);
        RETRY_BACKOFF.delay(*count)
    }

    fn forget_failures(&self, transfer: Transfer) {
        self.failures.borrow_mut().remove(&(transfer.shard, transfer.to));
    }

    fn end(&self, transfer: Transfer) {
        if self.is_newest(transfer) {
            self.newest.borrow_mut().remove(&(transfer.shard, transfer.to));
        }
    }
}

/// A rate limit that all throttled transfers of the core share.
struct Throttle {
    /// `None` means no limit.
    rate: Cell<Option<Rate>>,
    limiter: RateLimiter,
}

impl Throttle {
    fn new() -> Self {
        // The limiter's debt is capped at one pause, so that a higher rate takes effect quickly.
        Self { rate: Cell::new(None), limiter: RateLimiter::with_debt_max(THROTTLE_PAUSE_MAX) }
    }

    fn set(&self, node_bytes_per_second: u64, cores: u16) {
        let bytes_per_second = node_bytes_per_second.div_ceil(u64::from(cores.max(1)));
        self.rate.set((bytes_per_second > 0).then(|| Rate::per_second(bytes_per_second)));
    }

    /// Returns how long to wait after sending this many bytes.
    fn pause_after(&self, now: Instant, bytes: u64) -> Duration {
        self.rate.get().map_or(Duration::ZERO, |rate| self.limiter.charge(now, rate.cost(bytes)))
    }
}

/// A part of a file counts as one item, so that a receiver which ignored it would refuse the snapshot.
pub(super) fn item_count(chunk: &v1::SnapshotChunk) -> u64 {
    chunk.items.len() as u64 + u64::from(!chunk.run_blocks.is_empty())
}

/// Reads the contents of the next chunk: first the rest of the state machine, then the files, and then the items.
async fn next_chunk(
    machine: &mut Bytes,
    source: &mut SnapshotSource,
) -> Result<v1::SnapshotChunk, ReadError> {
    let mut chunk = v1::SnapshotChunk::default();
    if !machine.is_empty() {
        chunk.machine = next_part(machine);
    } else if let Some(part) = source.next_run_part(PAGE_BYTES_MAX).await? {
        (chunk.run_space, chunk.run_blocks) = (part.space.0.into(), part.blocks);
    } else {
        chunk.items = source.next(PAGE_BYTES_MAX).await?.into_iter().map(item_to_wire).collect();
        chunk.last = chunk.items.is_empty();
    }
    Ok(chunk)
}

/// Splits off the next part of an encoded state machine. The part is empty at the end.
fn next_part(machine: &mut Bytes) -> Bytes {
    machine.split_to(machine.len().min(MACHINE_PART_BYTES))
}

/// The wire form of an item.
pub fn item_to_wire(item: SnapshotItem) -> v1::SnapshotItem {
    let SnapshotItem { space, key, version, deadline, checksum, value } = item;
    let (space, deadline_ms, lease_ms) = (u32::from(space.0), deadline.at_ms, deadline.lease_ms);
    v1::SnapshotItem { key, version: version.0, value, checksum, space, deadline_ms, lease_ms }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FOLLOWER: ReplicaId = ReplicaId(2);

    #[test]
    fn concurrent_transfers_share_the_rate() {
        let throttle = Throttle::new();
        throttle.set(2_000_000, 2);
        let mut now = Instant::default();
        for _ in 0..50 {
            let one = throttle.pause_after(now, 100_000);
            let other = throttle.pause_after(now, 100_000);
            assert_eq!((one, other), (Duration::from_millis(100), Duration::from_millis(200)));
            now = now + other;
        }
        assert_eq!(now.since(Instant::default()), Duration::from_secs(10), "10 MB at 1 MB/s");
    }

    #[test]
    fn throttle_pause_has_an_upper_limit() {
        let throttle = Throttle::new();
        assert_eq!(throttle.pause_after(Instant::default(), 1 << 40), Duration::ZERO, "no limit");
        throttle.set(1, 1);
        assert_eq!(throttle.pause_after(Instant::default(), 1 << 20), THROTTLE_PAUSE_MAX);
    }

    #[test]
    fn newer_transfer_replaces_the_older_one() {
        let transfers = Transfers::default();
        let [first, other_shard, second] =
            [1, 2, 1].map(|shard| transfers.begin(ShardNumber(shard), FOLLOWER));
        assert!(!second.is_urgent && !transfers.is_newest(first));
        transfers.end(first);
        assert!(transfers.is_newest(second) && transfers.is_newest(other_shard));
    }

    #[test]
    fn snapshot_is_urgent_if_the_follower_did_not_catch_up_after_the_previous_one() {
        let transfers = Transfers::default();
        transfers.make_next_urgent(transfers.begin(ShardNumber(1), FOLLOWER));
        let second = transfers.begin(ShardNumber(1), FOLLOWER);
        assert!(second.is_urgent);
        transfers.make_next_urgent(second);
        transfers.end(second);
        assert!(!transfers.begin(ShardNumber(1), FOLLOWER).is_urgent, "the follower caught up");
    }

    #[test]
    fn large_state_machine_is_split_into_parts() {
        let mut machine = Bytes::from(vec![7; 2 * MACHINE_PART_BYTES + 5]);
        let lengths = [(); 4].map(|()| next_part(&mut machine).len());
        assert_eq!(lengths, [MACHINE_PART_BYTES, MACHINE_PART_BYTES, 5, 0]);
    }
}
