//! Reads values from the store and sends the replies to gets, scans and batches, on the replica's core. `replier` and
//! `unconfirmed` decide when a read may start.
//!
//! A read whose value is in memory completes immediately. Any other read becomes a task, so that it delays no other
//! request while it waits for the disk.

use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;
use krita_engine::{Deadline, Index, ReadError, Slot};
use krita_net::Reservation;
use krita_node_failure::Failure;
use krita_node_request::responder::Responder;
use krita_node_request::validated::{KeyOperation, KeyOperationExt as _, Scan, Write};
use krita_node_telemetry::events;
use krita_proto::error::ErrorCode;
use krita_proto::routing::ENTRY_BYTES_MAX;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::{Instant, Runtime, TaskClass, timeout};

use crate::replica::batch_slots::BatchSlots;
use crate::replica::blocked::Blocked;
use crate::replica::expiry::live_keys::PageError;
use crate::replica::expiry::{Postponed, ReadTime};
use crate::replica::pages::{pinned_page, read_page, reserve_page_memory};
use crate::replica::range_reads::RangeRead;
use crate::replica::source::ReadSource;

/// The most attempts to read a value that compaction moves, or a write replaces, during the read.
const STALE_RETRIES_MAX: usize = 16;

/// An upper bound on the bytes that a value adds to a reply, besides its own length.
pub(super) const FOUND_BYTES: u64 = 32;

/// A read of up to this many bytes reserves no memory.
pub(super) const READING_COUNTED: u64 = 16 << 10;

/// How long a read waits for memory. The client would time out soon afterwards.
const READING_WAIT_MAX: Duration = Duration::from_secs(2);

/// A read that waits for confirmation.
pub struct PendingRead {
    pub read: Read,
    pub deadline: Instant,
}

/// A read, and where its result goes.
pub enum Read {
    Get {
        key: Bytes,
        responder: Responder,
    },
    Scan {
        scan: Box<Scan>,
        responder: Responder,
    },
    /// A task of this core pins a view of a range.
    Range(Box<RangeRead>),
    /// A task of this core waits until all earlier writes are applied.
    Barrier(oneshot::Sender<Result<AsOf, Failure>>),
}

impl PendingRead {
    /// Records that the read was confirmed at `now`, which saves reading the clock again.
    pub(crate) fn confirmed_at(&mut self, now: Instant) {
        if let Read::Get { responder, .. } = &mut self.read {
            responder.confirmed(Some(now));
        }
    }

    pub fn fail(self, failure: Failure) {
        match self.read {
            Read::Get { responder, .. } | Read::Scan { responder, .. } => responder.fail(&failure),
            Read::Range(read) => (read.pin)(Err(failure)),
            // The waiting task may have ended.
            Read::Barrier(sender) => drop(sender.send(Err(failure))),
        }
    }
}

/// The applied index at which a read was confirmed. The read must not see an older state. That could happen if an older
/// Raft snapshot replaces a corrupt state while the read is in progress.
#[derive(Clone, Copy, Debug)]
pub struct AsOf(Option<Index>);

impl AsOf {
    /// Captures the applied index for a read that is confirmed now.
    pub fn now(source: &ReadSource) -> Self {
        Self(source.store.applied(source.shard))
    }

    /// Fails if the store is now behind the index at which the read was confirmed.
    pub fn check(self, source: &ReadSource) -> Result<(), Failure> {
        self.is_reached_by(source.store.applied(source.shard))
            .ok_or_else(|| Failure::unavailable("this replica is catching up after corruption: retry"))
    }

    fn is_reached_by(self, applied: Option<Index>) -> bool {
        applied >= self.0
    }
}

/// A batch that waits for its gets. `results` has a placeholder for each, at the position that `gets` gives.
pub struct BatchGets {
    pub results: Vec<v1::OperationResult>,
    pub gets: Vec<(usize, Bytes)>,
    pub responder: Responder,
}

impl BatchGets {
    /// Creates the pending gets of a batch that has no writes.
    pub(super) fn of(write: &Write, responder: Responder) -> Self {
        let gets = write.operations.iter().map(|operation| operation.key.clone()).enumerate().collect();
        Self { results: vec![v1::OperationResult::default(); write.operations.len()], gets, responder }
    }

    /// Fails the batch. If it has writes, they are already applied, so the error is an unknown outcome: any other code
    /// would tell the client that they were not applied.
    pub(super) fn fail(self, mut failure: Failure) {
        if self.gets.len() < self.results.len() {
            let message =
                format!("the batch's writes were applied, but its gets failed: {}", failure.message);
            failure = Failure::unknown_outcome(message);
        }
        self.responder.fail(&failure);
    }
}

/// Whether a quorum has confirmed the state that a read sees.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Confirmed {
    Yes,
    /// The read is stale: it sees this replica's state at this version.
    No {
        applied_index: u64,
    },
}

impl Confirmed {
    pub(super) fn is_stale(self) -> bool {
        self != Self::Yes
    }

    /// The value of the reply's `applied_index` field, which only stale replies set.
    fn applied_index(self) -> u64 {
        match self {
            Self::Yes => 0,
            Self::No { applied_index } => applied_index,
        }
    }
}

/// Serves a read from the current applied state.
pub fn serve(
    source: &Rc<ReadSource>,
    served_by: v1::ServedBy,
    confirmed: Confirmed,
    time: ReadTime,
    read: Read,
) {
    source.load.count_read();
    if let Read::Get { key, .. } = &read {
        source.load.count_key(key);
    }
    let (runtime, source) = (&source.runtime, source.clone());
    match read {
        Read::Get { key, mut responder } => run(runtime, "get", async move {
            responder.confirmed(None);
            match value_for(&source, &time, &key, &responder).await {
                Ok(Some(Stored { value, version, deadline })) => responder.message(&v1::GetReply {
                    found: true,
                    value,
                    version,
                    served_by: Some(served_by),
                    stale: confirmed.is_stale(),
                    applied_index: confirmed.applied_index(),
                    trace: Vec::new(),
                    deadline: source.deadline_to_wire(deadline, &time),
                }),
                Ok(None) => responder.message(&v1::GetReply {
                    served_by: Some(served_by),
                    stale: confirmed.is_stale(),
                    applied_index: confirmed.applied_index(),
                    ..Default::default()
                }),
                Err(Stopped::Failed(failure)) => responder.fail(&failure),
                Err(Stopped::Postponed(postponed)) => {
                    postpone(&source, Read::Get { key, responder }, postponed)
                }
            }
        }),
        Read::Scan { scan, mut responder } => run(runtime, "scan", async move {
            responder.confirmed(None);
            match read_page(&source, &scan, time, &responder).await {
                Ok(reply) => responder.message(&v1::ScanReply {
                    served_by: Some(served_by),
                    stale: confirmed.is_stale(),
                    ..reply
                }),
                Err(Stopped::Failed(failure)) => responder.fail(&failure),
                Err(Stopped::Postponed(postponed)) => {
                    postpone(&source, Read::Scan { scan, responder }, postponed)
                }
            }
        }),
        Read::Range(read) => (read.pin)(Ok(time)),
        Read::Barrier(sender) => drop(sender.send(Ok(AsOf::now(&source)))),
    }
}

/// Returns a read to its replica, which starts it again once the obstacle is gone.
#[cold]
pub(super) fn postpone(source: &ReadSource, read: Read, postponed: Postponed) {
    let deadline = match &read {
        Read::Get { responder, .. } | Read::Scan { responder, .. } => {
            responder.deadline().unwrap_or_default()
        }
        Read::Range(read) => read.deadline,
        Read::Barrier(_) => unreachable!("a barrier reads no key"),
    };
    let read = Blocked::Read { read: PendingRead { read, deadline }, since: source.runtime.now() };
    source.postponed.push(ShardNumber(source.shard.0), read, postponed);
}

/// Opens once the obstacle is gone. Unlike a blocked read, it never stops a writer.
pub(crate) fn barrier_after(
    source: &ReadSource,
    postponed: Postponed,
    deadline: Instant,
) -> oneshot::Receiver<Result<AsOf, Failure>> {
    let (sender, barrier) = oneshot::channel();
    let read = PendingRead { read: Read::Barrier(sender), deadline };
    let read = Blocked::Read { read, since: source.runtime.now() };
    source.postponed.push(ShardNumber(source.shard.0), read, postponed);
    barrier
}

/// Serves a page of a snapshot from its pinned view. It never falls back to the current state, which no quorum has
/// confirmed for this request.
pub fn serve_pinned(
    source: &Rc<ReadSource>,
    served_by: v1::ServedBy,
    scan: Box<Scan>,
    mut responder: Responder,
) {
    let (runtime, source) = (&source.runtime, source.clone());
    let view = source.views.find(ShardNumber(source.shard.0), &scan, runtime.now());
    run(runtime, "held-scan", async move {
        responder.confirmed(None);
        let page = match (reserve_page_memory(&source, &scan, &responder).await, view) {
            (Ok(_share), Some(view)) => pinned_page(&source, &view, &scan).await,
            (Ok(_), None) => Ok(None),
            (Err(failure), _) => Err(failure),
        };
        match page {
            Ok(Some(page)) => responder.message(&v1::ScanReply { served_by: Some(served_by), ..page }),
            Ok(None) => responder.fail(&snapshot_ended()),
            Err(failure) => responder.fail(&failure),
        }
    });
}

/// Reads the gets of a batch whose writes have been applied, and sends the reply. `decided` replaces the results at
/// its positions.
pub(crate) fn complete_batch(
    source: &Rc<ReadSource>,
    served_by: v1::ServedBy,
    confirmed: Confirmed,
    time: ReadTime,
    batch: BatchGets,
    decided: Vec<(usize, v1::OperationResult)>,
) {
    let (runtime, source) = (&source.runtime, source.clone());
    run(runtime, "batch", async move {
        let keys: Vec<&[u8]> = batch.gets.iter().map(|(_, key)| &key[..]).collect();
        // The view prevents compaction from discarding the current values before they are read.
        let _view = (keys.len() > 1).then(|| source.store.pinned(source.shard));
        let values = match values_of(&source, AsOf::now(&source), &time, &keys, Some(&batch.responder)).await
        {
            Ok(values) => values,
            Err(Stopped::Failed(failure)) => return batch.fail(failure),
            Err(Stopped::Postponed(postponed)) => {
                let deadline = batch.responder.deadline().unwrap_or_default();
                return source.postponed.push(
                    ShardNumber(source.shard.0),
                    Blocked::Gets { gets: batch, deadline },
                    postponed,
                );
            }
        };
        let BatchGets { mut results, gets, responder } = batch;
        for ((position, _), found) in gets.iter().zip(values) {
            results[*position] = result_of(&source, &time, found);
        }
        for (position, result) in decided {
            results[position] = result;
        }
        responder.message(&v1::BatchReply {
            results,
            served_by: Some(served_by),
            stale: confirmed.is_stale(),
            applied_index: confirmed.applied_index(),
            ..Default::default()
        });
    });
}

/// Reads gets from the state at the time that the future is first polled, whatever is locked. The caller must have
/// pinned a view of that state. If no get needs its value, the results have only versions.
pub async fn results_of(
    source: &Rc<ReadSource>,
    time: &ReadTime,
    gets: &[KeyOperation],
    responder: &Responder,
) -> Result<Vec<v1::OperationResult>, Stopped> {
    let keys: Vec<&[u8]> = gets.iter().map(|get| &get.key[..]).collect();
    keys.iter().for_each(|key| source.load.count_key(key));
    if !gets.iter().any(KeyOperation::needs_value) {
        keys.iter().try_for_each(|key| source.owned.check_key(key))?;
        let version = |key: &[u8], slot: Slot| {
            time.is_live(key, slot.deadline).map(|is_live| is_live.then_some(slot.version.0))
        };
        let found = source.store.get_many_as(source.shard, &keys, version).await;
        let result = |found: Option<Result<Option<u64>, Postponed>>| {
            let version = found.transpose().map_err(Stopped::Postponed)?.flatten();
            let (existed, version) = (version.is_some(), version.unwrap_or(0));
            Ok(v1::OperationResult { version, existed, ..Default::default() })
        };
        return found.map_err(|error| index_failure(&error))?.into_iter().map(result).collect();
    }
    let values = values_of(source, AsOf::now(source), time, &keys, Some(responder)).await?;
    Ok(values.into_iter().map(|found| result_of(source, time, found)).collect())
}

fn result_of(source: &ReadSource, time: &ReadTime, found: Found) -> v1::OperationResult {
    found.map_or_else(Default::default, |Stored { value, version, deadline }| v1::OperationResult {
        version,
        existed: true,
        value,
        deadline: source.deadline_to_wire(deadline, time),
    })
}

/// The result for one key; `None` if the key is absent.
type Found = Option<Stored>;

/// An existing key.
pub struct Stored {
    pub value: Bytes,
    pub version: u64,
    pub deadline: Deadline,
}

/// Why a read has no result.
pub enum Stopped {
    Failed(Failure),
    Postponed(Postponed),
}

impl From<Failure> for Stopped {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

impl From<PageError> for Stopped {
    fn from(error: PageError) -> Self {
        match error {
            PageError::Index(error) => Self::Failed(index_failure(&error)),
            PageError::Value(error) => Self::Failed(read_failure(&error)),
            PageError::Postponed(postponed) => Self::Postponed(postponed),
        }
    }
}

impl Stopped {
    /// Converts the reason to an error, for a caller that retries instead of being postponed.
    pub(super) fn into_failure(self) -> Failure {
        match self {
            Self::Failed(failure) => failure,
            Self::Postponed(_) => {
                Failure::unavailable("a key is expiring while a transaction holds its lock: retry")
            }
        }
    }
}

/// Reads a key from the current state, even if the key has expired. Fails if that state is older than `as_of`.
pub async fn value_of(source: &Rc<ReadSource>, as_of: AsOf, key: &[u8]) -> Result<Found, Failure> {
    let mut values =
        values_of(source, as_of, &ReadTime::default(), &[key], None).await.map_err(Stopped::into_failure)?;
    Ok(values.pop().flatten())
}

/// Reads a key for a get. Stops early if the client is no longer waiting.
async fn value_for(
    source: &Rc<ReadSource>,
    time: &ReadTime,
    key: &[u8],
    responder: &Responder,
) -> Result<Found, Stopped> {
    let as_of = AsOf::now(source);
    source.owned.check_key(key)?;
    // Most values are inline, in memory and without a deadline. They need no list and no memory budget.
    if let Some(slot) = source.store.slot_now(source.shard, key)
        && slot.deadline.is_none()
        && slot.extents().is_empty()
        && slot.value_length() <= READING_COUNTED
        && let Ok(value) = source.store.value(source.shard, key, &slot).await
    {
        return Ok(Some(Stored { value, version: slot.version.0, deadline: slot.deadline }));
    }
    let mut values = values_of(source, as_of, time, &[key], Some(responder)).await?;
    Ok(values.pop().flatten())
}

/// Reads the keys atomically, from the state at the time that the future is first polled. A caller with several keys
/// must pin a view meanwhile. A single key is looked up again if it was overwritten before its value was read. Several
/// keys are never looked up again: a later state might show a write but miss an earlier transaction that still has
/// another of the keys locked.
pub(super) async fn values_of(
    source: &Rc<ReadSource>,
    as_of: AsOf,
    time: &ReadTime,
    keys: &[&[u8]],
    responder: Option<&Responder>,
) -> Result<Vec<Found>, Stopped> {
    let mut has_memory = false;
    'lookup: for _ in 0..STALE_RETRIES_MAX {
        as_of.check(source)?;
        keys.iter().try_for_each(|key| source.owned.check_key(key))?;
        // Look up all slots before reading any value: the replica continues to apply entries during a disk read.
        let slots = BatchSlots::look_up(&source.store, source.shard, time, keys).await?;
        let bytes = slots.value_bytes + slots.found * FOUND_BYTES;
        if bytes > ENTRY_BYTES_MAX as u64 {
            return Err(Failure::invalid(
                "the values read by the batch are too large for one response: get fewer keys",
            )
            .into());
        }
        let is_large = bytes > READING_COUNTED;
        if let (true, false, Some(responder)) = (is_large, has_memory, responder) {
            Box::pin(responder.reserve_space(&source.runtime, bytes)).await?;
            has_memory = true;
        }
        let _share = match is_large {
            true => Some(reserve_read_memory(source, bytes).await?),
            false => None,
        };
        if responder.is_some_and(|responder| !responder.is_wanted()) {
            return Err(Failure::unavailable("the client is no longer waiting for the response").into());
        }
        let slots = slots.load(keys).await.map_err(|error| index_failure(&error))?;
        let mut values = Vec::with_capacity(keys.len());
        for (key, slot) in keys.iter().zip(slots) {
            let Some(slot) = slot else {
                values.push(None);
                continue;
            };
            let stored = |value| Some(Stored { value, version: slot.version.0, deadline: slot.deadline });
            match source.value(key, &slot).await {
                Ok(value) => values.push(stored(value)),
                Err(ReadError::Stale) if keys.len() > 1 => {
                    let value = Box::pin(reread_value(source, key, slot.version)).await;
                    values.push(stored(value.map_err(|error| read_failure(&error))?));
                }
                Err(ReadError::Stale) => continue 'lookup,
                Err(error) => return Err(read_failure(&error).into()),
            }
        }
        return Ok(values);
    }
    Err(Failure::conflict(
        "the keys are changing faster than they can be read, or a corrupt value cannot be fetched from another replica \
         right now",
    ).into())
}

/// Retries the read of a value in a pinned view after it was found corrupt. The value may have been repaired since, or
/// a peer may be able to send it now.
pub(super) async fn reread_value(
    source: &Rc<ReadSource>,
    key: &[u8],
    version: Index,
) -> Result<Bytes, ReadError> {
    for _ in 1..STALE_RETRIES_MAX {
        let slot = source.store.get(source.shard, key).await?;
        let Some(slot) = slot.filter(|slot| slot.version == version) else { break };
        match source.value(key, &slot).await {
            Err(ReadError::Stale) => {}
            read => return read,
        }
    }
    Err(ReadError::Stale)
}

/// Reserves memory for `bytes` of values from the core's budget for reads.
pub(super) async fn reserve_read_memory(source: &Rc<ReadSource>, bytes: u64) -> Result<Reservation, Failure> {
    let share = timeout(&source.runtime, READING_WAIT_MAX, source.reading.take(bytes)).await;
    share.map_err(|_| Failure::shed("this node is reading too many large values at once"))
}

/// The error for a page of a snapshot whose view is no longer pinned.
pub fn snapshot_ended() -> Failure {
    let message = "the snapshot is no longer available: it expired, memory or disk space ran low, a node stopped, or a \
                   shard was moved";
    Failure::new(ErrorCode::SnapshotEnded, message)
}

/// The client's error for a failed read of the index. The read has started a repair, so a retry may succeed.
pub fn index_failure(error: &ReadError) -> Failure {
    match error {
        ReadError::Corruption(corruption) => {
            tracing::error!(%corruption, "a read found corruption in the index");
            Failure::unavailable("this replica has found a corrupt block, and is looking for a copy: retry")
        }
        ReadError::Io { .. } => {
            tracing::error!(%error, "cannot read the index");
            Failure::unavailable("this replica cannot read its index at the moment: retry")
        }
        other => read_failure(other),
    }
}

/// The client's error for a failed read of a value.
pub fn read_failure(error: &ReadError) -> Failure {
    match error {
        ReadError::Corruption(corruption) => {
            tracing::error!(name: events::CORRUPT_VALUE_READ, %corruption, "a read found corruption");
            Failure::new(
                ErrorCode::Corruption,
                "the value failed its checksum, and no other replica has an intact copy",
            )
        }
        ReadError::Stale => Failure::conflict(
            "a value was overwritten while it was being read, or is corrupt and cannot be fetched from another replica \
             right now",
        ),
        ReadError::Lost(_) => super::damage::lost_failure(),
        ReadError::Closed => Failure::not_ready("the node is stopping"),
        ReadError::Io { .. } => {
            Failure::unavailable(format!("cannot read a value at the moment: {error}; retry"))
        }
        ReadError::UnknownShard(_) | ReadError::Compacted { .. } => {
            Failure::new(ErrorCode::Internal, error.to_string())
        }
    }
}

/// Polls a future immediately, and spawns it as a task only if it has to wait.
fn run(runtime: &Runtime, name: &'static str, future: impl Future<Output = ()> + 'static) {
    let mut future: Pin<Box<dyn Future<Output = ()>>> = Box::pin(future);
    if future.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
        runtime.spawn(TaskClass::Foreground, name, future);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn confirmed_read_rejects_an_older_state() {
        let confirmed = AsOf(Some(Index(7)));
        // A corrupt state is replaced by a snapshot, which may be older. Until then, the shard has no applied index.
        let reached =
            [None, Some(Index(6)), Some(Index(7)), Some(Index(8))].map(|it| confirmed.is_reached_by(it));
        assert_eq!(reached, [false, false, true, true]);
    }
}
