//! The leader's replication state and flow control for one other member.

use std::collections::VecDeque;
use std::time::Duration;

use crate::catch_up::CatchUp;
use crate::flow::Credit;
use crate::healer::SuspectProgress;
use crate::shared_state::Core;
use crate::status::ReplicationMode;
use crate::types::{Index, Payload, Round, Time};
use crate::window::{QuorumLatency, Sample, Window};

/// A removed member briefly continues to receive entries, so that it learns of its removal.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Departing {
    /// The index of the entry that removed the member.
    pub(crate) removed_by: Index,
    /// When the leader stops sending to the member. It is set once the removal is committed.
    pub(crate) until: Option<Time>,
}

/// Invariants: `matched < next`; the in-flight indexes ascend and are within `matched + 1 ..= next - 1`.
pub(crate) struct Progress {
    /// The index up to which the member's log is durable and matches the leader's. Only the member's own
    /// acknowledgements raise it.
    pub(crate) matched: Index,
    /// The index of the next entry to send to the member.
    pub(crate) next: Index,
    pub(crate) mode: ReplicationMode,
    /// True in `Probe` mode while an append is in flight. The next append waits for an append or heartbeat response.
    pub(crate) waiting: bool,
    /// True while old entries for this member are being read from disk. Nothing else is sent in the meantime.
    pub(crate) loading: bool,
    /// The newest round that the member has acknowledged.
    pub(crate) acknowledged: Round,
    /// When the member's last response in this term arrived.
    pub(crate) last_seen_at: Time,
    /// How many times the member has become suspect or been healed in this term; see `Marks::suspicion_epoch`.
    pub(crate) suspicion_epoch: u64,
    /// Set while the member is suspect, and so does not count towards quorums.
    pub(crate) suspect: Option<SuspectProgress>,
    /// The leader ignores the member's snapshot requests in responses to this round or earlier ones. Such a request
    /// asks for a snapshot that the member has since installed.
    pub(crate) snapshot_round: Round,
    /// Measures the member's replication lag.
    pub(crate) catch_up: CatchUp,
    /// Set if the member has been removed but still receives entries.
    pub(crate) departing: Option<Departing>,
    /// The last index and the size in bytes of each append in flight. Used only in `Pipeline` mode.
    inflight: VecDeque<(Index, usize, Sample)>,
    pub(crate) inflight_bytes: usize,
    /// The size of the entries that the driver reads. Used only while `loading`.
    pub(crate) load_bytes: usize,
    pub(crate) credit: Credit,
    window: Window,
}

impl Progress {
    pub(crate) fn new(next: Index, now: Time) -> Self {
        Progress {
            matched: Index(0),
            next,
            mode: ReplicationMode::Probe,
            waiting: false,
            loading: false,
            acknowledged: Round(0),
            last_seen_at: now,
            suspicion_epoch: 0,
            suspect: None,
            snapshot_round: Round(0),
            catch_up: CatchUp::new(next, now),
            departing: None,
            inflight: VecDeque::new(),
            inflight_bytes: 0,
            load_bytes: 0,
            credit: Credit::UNLIMITED,
            window: Window::UNLIMITED,
        }
    }

    pub(crate) fn inflight(&self) -> usize {
        self.inflight.len()
    }

    /// The part of `matched` that counts towards a quorum.
    pub(crate) fn matched_counted(&self) -> Index {
        if self.suspect.is_some() { Index(0) } else { self.matched }
    }

    /// The value of `acknowledged` that counts towards a quorum.
    pub(crate) fn acknowledged_counted(&self) -> Round {
        if self.suspect.is_some() { Round(0) } else { self.acknowledged }
    }

    /// Whether the member still needs entries, and its mode and window allow an append now.
    pub(crate) fn is_due<P: Payload>(&self, core: &Core<P>) -> bool {
        let last = core.log.last();
        let is_ready = match self.mode {
            ReplicationMode::Probe => !self.waiting && self.matched < last,
            ReplicationMode::Pipeline => self.next <= last && self.has_capacity(core),
            ReplicationMode::Snapshot => false,
        };
        is_ready && !self.loading
    }

    /// Whether the window of a pipelined member allows another append.
    fn has_capacity<P: Payload>(&self, core: &Core<P>) -> bool {
        self.inflight.len() < core.config.inflight_messages_max
            && self.inflight_bytes < core.config.inflight_bytes_max
            && self.window(core).has_space(self.inflight_bytes)
    }

    /// The largest size of the next append.
    pub(crate) fn append_bytes_max<P: Payload>(&self, core: &Core<P>) -> usize {
        core.config.append_bytes_max.min(self.window(core).append_bytes_max())
    }

    /// A member that keeps up with the quorum has no window, because commits would wait for it.
    fn window<P: Payload>(&self, core: &Core<P>) -> &Window {
        if self.matched < core.log.commit() { &self.window } else { &Window::UNLIMITED }
    }

    /// Records that an append up to `through` was sent.
    pub(crate) fn sent(&mut self, through: Index, bytes: usize, now: Time) {
        match self.mode {
            ReplicationMode::Probe => self.waiting = true,
            ReplicationMode::Pipeline => {
                if through >= self.next {
                    let sample = Sample::new(now, self.inflight_bytes, bytes, through.next().0 - self.next.0);
                    self.next = through.next();
                    self.inflight.push_back((through, bytes, sample));
                    self.inflight_bytes += bytes;
                }
            }
            ReplicationMode::Snapshot => unreachable!("nothing is appended while a snapshot is in flight"),
        }
    }

    /// Records that the member acknowledged everything up to `matched`. Returns the latency of the oldest append among
    /// that.
    pub(crate) fn accepted(&mut self, matched: Index, quorum: QuorumLatency, now: Time) -> Option<Duration> {
        let mut latency = None;
        self.matched = self.matched.max(matched);
        while let Some(&(through, bytes, sample)) = self.inflight.front()
            && through <= matched
        {
            self.inflight.pop_front();
            self.inflight_bytes -= bytes;
            self.window.adapt(sample, quorum, now);
            latency.get_or_insert(now.since(sample.sent_at));
        }
        if self.mode == ReplicationMode::Probe && matched.next() >= self.next {
            self.mode = ReplicationMode::Pipeline;
            self.waiting = false;
        }
        self.next = self.next.max(self.matched.next());
        latency
    }

    /// Switches to `Probe` mode, which sends one append at a time, starting at `next`.
    pub(crate) fn probe(&mut self, next: Index) {
        self.mode = ReplicationMode::Probe;
        self.next = next.max(self.matched.next());
        self.waiting = false;
        self.loading = false;
        self.inflight.clear();
        self.inflight_bytes = 0;
    }

    /// Stops sending appends until a snapshot has been installed or has failed.
    pub(crate) fn snapshot(&mut self) {
        self.probe(self.next);
        self.mode = ReplicationMode::Snapshot;
    }
}
