//! Answers `ReadHistory` for the shards that this core leads. Each request runs as a task, which inspects its shards
//! again whenever one of them applies something relevant, until it has what its mode asks for or its time is up.
//!
//! What a leader returns from its applied state is true even if it has been replaced, so most reads need no quorum.
//! Leadership is confirmed where a stale answer would mislead: for the start of a watch, before HISTORY_GONE and
//! RANGE_MOVED, and when a long poll ends empty while another replica is silent.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use krita_engine::PinnedView;
use krita_node_failure::Failure;
use krita_node_machine::command::history::HistoryStep;
use krita_node_machine::command::step::KeyRange;
use krita_node_machine::history::{History, Recordings};
use krita_node_machine::versions::{CLOCK_MAX, VERSION_MAX};
use krita_node_request::RunningConfig;
use krita_node_request::responder::Responder;
use krita_node_shard::handles::fan_out::{BATCH_SHARDS_MAX, requested_part};
use krita_node_shard::handles::{Handles, LeaderHandle, ReplicaSet};
use krita_node_shard::peers::Peers;
use krita_node_shard::replica::Replica;
use krita_node_shard::replica::history::{LedHistory, Resolved, WakeOn};
use krita_node_shard::replica::proposals::Stamp;
use krita_node_shard::replica::reads::index_failure;
use krita_proto::error::ErrorCode;
use krita_proto::ring::HashRange;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1::{self, HistoryMode};
use krita_runtime::{Instant, Notify, Runtime, TaskClass, join_all, timeout};

use crate::changes::history::interface::{RANGES_MAX, RangeAfter};
use crate::changes::history::page::{ShardPage, position_from_wire, position_to_wire};

/// The limit on the total size of the pages in one response. Each shard may exceed it by one change.
pub(super) const REPLY_BYTES_MAX: usize = 4 << 20;

/// The longest wait of a request.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(5);

/// How long a quorum has to confirm the leader.
pub(super) const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

/// Every recorded change wakes every long poll on its shard. After this many wakeups without a change in its own
/// ranges, a poll pauses after each inspection, so that the readers of quiet ranges do not slow down writes to a busy
/// range.
const IDLE_ROUNDS_MAX: u32 = 8;
const IDLE_PAUSE: Duration = Duration::from_millis(20);

/// The highest version that a request may ask to resolve. It leaves a margin, because the ceiling that is reserved
/// above it must also be a valid version.
const RESOLVE_MAX: u64 = CLOCK_MAX.midpoint(VERSION_MAX);

pub struct HistoryService {
    runtime: Runtime,
    running: Rc<RunningConfig>,
    replicas: Rc<ReplicaSet>,
    leader: LeaderHandle,
    peers: Rc<Peers>,
    last_id: Cell<u64>,
    in_progress: Cell<usize>,
}

/// A validated request, without its shards.
struct HistoryRead {
    id: u64,
    mode: Mode,
    ranges: Vec<RangeAfter>,
    target: u64,
    /// Whether the request starts the recording of previous values instead of that of changes.
    is_for_previous: bool,
    notify: Notify,
}

impl HistoryRead {
    /// The recordings that the request starts or extends.
    fn recordings<'a>(&self, history: &'a History) -> &'a Recordings {
        if self.is_for_previous { history.previous_recordings() } else { history.recordings() }
    }

    /// The step that starts or extends them.
    fn record(&self, ranges: Vec<KeyRange>) -> HistoryStep {
        if self.is_for_previous { HistoryStep::RecordPrevious(ranges) } else { HistoryStep::Record(ranges) }
    }
}

/// See [`HistoryMode`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Mode {
    Start,
    Resolve,
    Fetch,
    Wait,
    Pieces,
}

/// The progress of a request on one shard.
struct ShardRead {
    requested: v1::HistoryPosition,
    /// The part of the ring that the shard must own.
    part: HashRange,
    page: ShardPage,
    resolved: Resolved,
    latest: u64,
    recording: Recording,
    failure: Option<Failure>,
}

/// Whether the request's ranges are recorded on a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Recording {
    Unknown,
    Proposed,
    Active,
}

impl HistoryService {
    pub fn new(handles: &Handles<'_>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            running: handles.running.clone(),
            replicas: handles.replicas.clone(),
            leader: LeaderHandle::new(handles),
            peers: handles.peers.clone(),
            last_id: Cell::new(0),
            in_progress: Cell::new(0),
        }
    }

    /// Starts a task that answers the request.
    pub fn on_request(self: &Rc<Self>, wire: v1::ReadHistory, responder: Responder) {
        if self.in_progress.get() >= self.running.counts().history_reads() {
            return responder.fail(&Failure::shed("too many reads of the history are in progress"));
        }
        let Some(cluster) = self.replicas.cluster() else {
            return responder.fail(&self.replicas.not_serving());
        };
        let deadline = self.runtime.now() + WAIT_MAX.min(Duration::from_millis(wire.wait_ms.into()));
        self.last_id.set(self.last_id.get() + 1);
        let Some((request, shards)) = decode(self.last_id.get(), cluster.slice_count(), wire) else {
            return responder
                .fail(&Failure::invalid("the request for the history exceeds a limit or has no mode"));
        };
        self.in_progress.set(self.in_progress.get() + 1);
        let service = self.clone();
        self.runtime.spawn(TaskClass::Foreground, "read-history", async move {
            responder.message(&service.serve(&request, shards, deadline).await);
            service.in_progress.set(service.in_progress.get() - 1);
        });
    }

    async fn serve(
        &self,
        request: &HistoryRead,
        mut shards: Vec<ShardRead>,
        deadline: Instant,
    ) -> v1::ReadHistoryReply {
        if request.mode == Mode::Start {
            self.confirm_all(shards.iter_mut()).await;
        }
        let is_ready = |shard: &ShardRead| shard.is_ready(request);
        for round in 0_u32.. {
            for shard in
                shards.iter_mut().filter(|shard| !is_ready(shard) || shard.recording == Recording::Unknown)
            {
                if shard.failure.is_none() {
                    shard.failure = self.advance(request, shard).await.err();
                }
            }
            let is_complete = match request.mode {
                Mode::Wait => shards.iter().any(is_ready),
                Mode::Start | Mode::Resolve | Mode::Fetch | Mode::Pieces => shards.iter().all(is_ready),
            };
            if is_complete {
                break;
            }
            if request.mode == Mode::Wait && round > IDLE_ROUNDS_MAX {
                self.runtime.sleep(IDLE_PAUSE).await;
            }
            let left = deadline.since(self.runtime.now());
            if left.is_zero() || timeout(&self.runtime, left, request.notify.notified()).await.is_err() {
                self.end_waiting(request, &mut shards).await;
                break;
            }
        }
        if let Some(serving) = self.replicas.serving_mut().as_mut() {
            for shard in &shards {
                if let Some(role) = serving.replicas.get_mut(shard.number()).and_then(Replica::role_mut) {
                    role.forget_history_read(request.id);
                }
            }
        }
        v1::ReadHistoryReply { shards: shards.into_iter().map(ShardRead::into_wire).collect() }
    }

    /// Finishes a request whose wait has timed out.
    async fn end_waiting(&self, request: &HistoryRead, shards: &mut [ShardRead]) {
        for shard in shards.iter_mut().filter(|shard| !shard.is_ready(request)) {
            shard.failure = match request.mode {
                Mode::Start | Mode::Resolve => {
                    Some(Failure::unavailable("the shard did not commit an entry in time"))
                }
                // Inspect the shard once more. Writes to other keys did not wake the request, but the reader needs
                // their versions to report progress.
                Mode::Wait => self.advance(request, shard).await.err(),
                Mode::Fetch | Mode::Pieces => None,
            };
        }
        // The leader of a quiescent group does not notice by itself that it is cut off.
        let is_doubtful =
            |shard: &&mut ShardRead| shard.page.is_empty() && self.has_silent_peer(shard.number());
        self.confirm_all(shards.iter_mut().filter(is_doubtful)).await;
    }

    /// Inspects the shard, and adds its resolved changes to the page.
    async fn advance(&self, request: &HistoryRead, shard: &mut ShardRead) -> Result<(), Failure> {
        let view = match self.inspect(request, shard) {
            Err(failure) if matches!(failure.code, ErrorCode::HistoryGone | ErrorCode::RangeMoved) => {
                // A later leader may have started the recording, or taken the range over.
                self.confirm(shard.number()).await?;
                self.inspect(request, shard)?
            }
            inspected => inspected?,
        };
        // The view was pinned together with the check, so a trim during the scan does not affect it.
        let Some(view) = view else { return Ok(()) };
        let last = if request.mode == Mode::Pieces { request.target } else { u64::MAX };
        shard.page.fill(&self.runtime, &view, &request.ranges, shard.resolved.version.min(last)).await
    }

    /// Does the part of [`Self::advance`] that needs the replica. Returns a view if there may be changes to read.
    fn inspect(&self, request: &HistoryRead, shard: &mut ShardRead) -> Result<Option<PinnedView>, Failure> {
        let stamp = self.leader.stamp();
        let mut guard = self.replicas.serving_mut();
        let serving = guard.as_mut().ok_or_else(|| self.replicas.not_serving())?;
        let replica = serving.replicas.get_mut(shard.number()).ok_or_else(no_replica)?;
        let last = replica.raft().last_index();
        let inspected = shard.inspect(request, replica, stamp);
        if replica.raft().last_index() != last {
            self.replicas.mark_dirty(replica);
        }
        inspected
    }

    fn has_silent_peer(&self, shard: ShardNumber) -> bool {
        let is_silent = |node: &u32| self.peers.is_silent_for_shard(*node, shard);
        self.replicas.inspect(shard, |replica| replica.source().others.borrow().iter().any(is_silent))
            == Some(true)
    }

    async fn confirm_all(&self, shards: impl Iterator<Item = &mut ShardRead>) {
        let healthy = shards.filter(|shard| shard.failure.is_none());
        join_all(healthy.map(async |shard| shard.failure = self.confirm(shard.number()).await.err())).await;
    }

    async fn confirm(&self, shard: ShardNumber) -> Result<(), Failure> {
        let now = self.runtime.now();
        let confirmed = self
            .replicas
            .with_replica(shard, |replica| replica.reads().confirm_leadership(now, now + CONFIRM_TIMEOUT));
        // Use a separate timeout, because the replica does not check the deadlines of reads while the node shuts down.
        match timeout(&self.runtime, CONFIRM_TIMEOUT, confirmed.ok_or_else(no_replica)?).await {
            Ok(result) => result.unwrap_or_else(|_| Err(no_replica())).map(drop),
            Err(_) => Err(Failure::unavailable(format!("no quorum confirmed the leader of shard {shard}"))),
        }
    }
}

impl ShardRead {
    fn number(&self) -> ShardNumber {
        ShardNumber(self.requested.shard)
    }

    /// Whether the shard has what the request waits for.
    fn is_ready(&self, request: &HistoryRead) -> bool {
        self.failure.is_some()
            || match request.mode {
                Mode::Start => self.recording == Recording::Active,
                Mode::Resolve => self.resolved.clock >= request.target,
                Mode::Fetch | Mode::Pieces => {
                    self.page.is_full() || self.page.next().version > request.target
                }
                Mode::Wait => self.page.is_full() || !self.page.is_empty(),
            }
    }

    fn inspect(
        &mut self,
        request: &HistoryRead,
        replica: &mut Replica,
        stamp: Stamp,
    ) -> Result<Option<PinnedView>, Failure> {
        let mut history = replica.led_history()?;
        // Check ownership on every inspection, because the version promise made below would not hold for a sealed
        // range.
        self.page.set_filter(history.filter(self.part)?);
        match request.mode {
            Mode::Start => self.start_recording(request, &mut history, stamp)?,
            Mode::Pieces => {
                self.page.check(history.replicated(), self.part, &request.ranges)?;
                self.recording = Recording::Active;
            }
            Mode::Resolve | Mode::Fetch | Mode::Wait => {
                self.page.check(history.replicated(), self.part, &request.ranges)?;
                self.recording = Recording::Active;
                extend_recordings(request, &mut history, stamp)?;
            }
        }
        let ranges = request.ranges.iter().map(|range| &range.range);
        self.resolved = history.resolve(stamp, request.target, ranges)?;
        let (newest, resolved) = (history.replicated().buckets().newest(), self.resolved.version);
        self.latest = history.replicated().latest();
        let is_caught_up = request.mode == Mode::Wait && newest <= resolved;
        let wake_on = if is_caught_up { WakeOn::Change } else { WakeOn::Entry };
        history.wake_read(request.id, wake_on, request.notify.clone());
        match request.mode {
            Mode::Start | Mode::Resolve => Ok(None),
            Mode::Fetch | Mode::Wait | Mode::Pieces if self.page.next().version > newest.min(resolved) => {
                self.page.skip_through(resolved);
                Ok(None)
            }
            Mode::Fetch | Mode::Wait | Mode::Pieces => replica
                .store()
                .pinned(replica.engine_shard())
                .map(Some)
                .map_err(|error| index_failure(&error)),
        }
    }

    fn start_recording(
        &mut self,
        request: &HistoryRead,
        history: &mut LedHistory<'_>,
        stamp: Stamp,
    ) -> Result<(), Failure> {
        let (recordings, now_ms) = (request.recordings(history.replicated()), history.log_time_ms(stamp));
        let ranges = request.ranges.iter().map(|range| &range.range);
        // Treat an expired recording as absent: the entry that stops it may already be in the log.
        if ranges
            .clone()
            .all(|range| recordings.coverage(range).is_some_and(|coverage| coverage.until_ms >= now_ms))
        {
            self.recording = Recording::Active;
            return extend_recordings(request, history, stamp);
        }
        if self.recording == Recording::Unknown {
            let step = request.record(recordings.due(ranges, now_ms));
            history.propose(stamp, step)?;
            self.recording = Recording::Proposed;
        }
        Ok(())
    }

    fn into_wire(self) -> v1::ShardHistory {
        if let Some(failure) = self.failure {
            return v1::ShardHistory {
                next: Some(self.requested),
                error: Some(failure.to_wire()),
                ..Default::default()
            };
        }
        v1::ShardHistory {
            next: Some(position_to_wire(self.number(), self.part, self.page.next())),
            more: self.page.is_full(),
            changes: self.page.into_changes(),
            clock: self.resolved.clock,
            latest: self.latest,
            blocking_shard: self.resolved.blocked_by.map_or(0, |transaction| transaction.coordinator.0),
            error: None,
        }
    }
}

/// Extends the recordings of the request's ranges if that is due, without waiting for the entry.
fn extend_recordings(
    request: &HistoryRead,
    history: &mut LedHistory<'_>,
    stamp: Stamp,
) -> Result<(), Failure> {
    let (recordings, now_ms) = (request.recordings(history.replicated()), history.log_time_ms(stamp));
    let due = recordings.due(request.ranges.iter().map(|range| &range.range), now_ms);
    match due.is_empty() || history.has_pending_step() {
        true => Ok(()),
        false => history.propose(stamp, request.record(due)),
    }
}

/// `None` if the request is not valid.
fn decode(id: u64, slice_count: u32, wire: v1::ReadHistory) -> Option<(HistoryRead, Vec<ShardRead>)> {
    let mode = match wire.mode() {
        HistoryMode::Unspecified => return None,
        HistoryMode::Start => Mode::Start,
        HistoryMode::Resolve => Mode::Resolve,
        HistoryMode::Fetch => Mode::Fetch,
        HistoryMode::Wait => Mode::Wait,
        HistoryMode::Pieces => Mode::Pieces,
    };
    let is_valid = (1..=BATCH_SHARDS_MAX).contains(&wire.positions.len())
        && wire.ranges.len() <= RANGES_MAX
        && wire.resolve <= RESOLVE_MAX;
    if !is_valid {
        return None;
    }
    let bytes_max = (wire.page_bytes_max as usize).min(REPLY_BYTES_MAX / wire.positions.len());
    let new_page = if mode == Mode::Pieces { ShardPage::of_pieces } else { ShardPage::new };
    let shards = wire.positions.into_iter().map(|requested| {
        let part = requested_part(ShardNumber(requested.shard), requested.hash_range.as_ref(), slice_count)?;
        Some(ShardRead {
            requested,
            part,
            page: new_page(position_from_wire(&requested)?, bytes_max),
            resolved: Resolved { version: 0, clock: 0, blocked_by: None },
            latest: 0,
            recording: Recording::Unknown,
            failure: None,
        })
    });
    let range = |v1::HistoryRange { start, end, after }| RangeAfter { range: KeyRange { start, end }, after };
    let ranges = wire.ranges.into_iter().map(range).collect();
    Some((
        HistoryRead {
            id,
            mode,
            ranges,
            target: wire.resolve,
            is_for_previous: wire.previous && mode == Mode::Start,
            notify: Notify::new(),
        },
        shards.collect::<Option<_>>()?,
    ))
}

fn no_replica() -> Failure {
    Failure::new(ErrorCode::NotLeader, "this core has no replica of the shard")
}
