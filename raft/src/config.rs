//! The settings of a replica, the state from which it is restored, and their validation.

use std::fmt;
use std::time::Duration;

use crate::configuration::Configuration;
use crate::membership::Membership;
use crate::suspect::Suspicion;
use crate::types::{HardState, Index, Position, ReplicaId, TermRun};

/// The timing settings, which [`Raft::set_timing`](crate::Raft::set_timing) changes at runtime. [`Config`] documents
/// each field.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[expect(missing_docs, reason = "explained in Config")]
pub struct Timing {
    pub election_timeout: Duration,
    pub heartbeat_interval: Duration,
    pub lease: Option<Duration>,
    pub clock_drift_max: Duration,
}

/// Settings of one replica. [`Config::new`] gives defaults for all except the id; [`Raft::new`](crate::Raft::new)
/// validates them.
#[derive(Clone, Debug)]
pub struct Config {
    /// This replica's ID.
    pub id: ReplicaId,
    /// The election timeout T. A follower campaigns after a random time between T and 2 T without a message from its
    /// leader. After each message from its leader, it promises to support no other candidate for T.
    pub election_timeout: Duration,
    /// How often a leader sends heartbeats when there is nothing else to send. At most half of `election_timeout`.
    pub heartbeat_interval: Duration,
    /// How long a leader may serve reads locally after a quorum has acknowledged a round, counted from when the round
    /// was *sent*. `None` disables leases, so every read contacts a quorum. Requires `check_quorum`.
    ///
    /// Invariant: `lease + clock_drift_max < election_timeout`.
    pub lease: Option<Duration>,
    /// By how much two nodes' clocks may drift apart within one `election_timeout`.
    pub clock_drift_max: Duration,
    /// Maximum bytes of entries in one append; one entry is always allowed.
    pub append_bytes_max: usize,
    /// Maximum appends in flight to one follower.
    pub inflight_messages_max: usize,
    /// Maximum bytes of entries in flight to one follower.
    pub inflight_bytes_max: usize,
    /// Bytes of applied entries kept in memory for followers that are slightly behind. Every group constantly cycles
    /// through this much memory, so a large value overflows the CPU caches.
    pub applied_cache_bytes_max: usize,
    /// Bytes of durable entries kept in memory until they are applied. Entries that are not durable yet are always
    /// kept; they are limited by `proposals_pending_bytes_max` on a leader, and by the leader's in-flight window on a
    /// follower.
    pub entry_cache_bytes_max: usize,
    /// Maximum number of uncommitted proposals.
    pub proposals_pending_max: usize,
    /// Maximum bytes of uncommitted proposals; one entry is always allowed.
    pub proposals_pending_bytes_max: usize,
    /// Maximum number of pending reads.
    pub reads_pending_max: usize,
    /// The commit index is written together with new entries once it has advanced by this many entries.
    pub commit_record_interval: u64,
    /// An idle group quiesces after this long. `None` disables quiescence.
    pub quiesce_after: Option<Duration>,
    /// If a leader's own log write takes longer than this, it transfers leadership or steps down.
    pub write_stall_max: Duration,
    /// Run a pre-vote before campaigning, so that a partitioned replica does not disrupt the group when it returns.
    pub pre_vote: bool,
    /// A leader steps down if no quorum has responded within `election_timeout`.
    pub check_quorum: bool,
    /// Seed of the election jitter. It is mixed with `id`, so replicas may share it.
    pub jitter_seed: u64,
    /// The boot ID: a random number, chosen at every start. It distinguishes the replica's current messages from those
    /// sent before a data loss, so it must never repeat.
    pub boot: u64,
}

impl Config {
    /// Returns the default settings for replica `id`.
    pub fn new(id: ReplicaId) -> Self {
        Config {
            id,
            election_timeout: Duration::from_millis(1000),
            heartbeat_interval: Duration::from_millis(100),
            lease: Some(Duration::from_millis(800)),
            clock_drift_max: Duration::from_millis(100),
            append_bytes_max: 1 << 20,
            inflight_messages_max: 64,
            inflight_bytes_max: 32 << 20,
            applied_cache_bytes_max: 64 << 10,
            entry_cache_bytes_max: 4 << 20,
            proposals_pending_max: 16 << 10,
            proposals_pending_bytes_max: 64 << 20,
            reads_pending_max: 16 << 10,
            commit_record_interval: 256,
            quiesce_after: Some(Duration::from_secs(10)),
            write_stall_max: Duration::from_secs(5),
            pre_vote: true,
            check_quorum: true,
            jitter_seed: 0,
            boot: 0,
        }
    }

    /// Returns these settings with `timing` replaced.
    #[must_use]
    pub fn with_timing(self, timing: Timing) -> Self {
        let Timing { election_timeout, heartbeat_interval, lease, clock_drift_max } = timing;
        Config { election_timeout, heartbeat_interval, lease, clock_drift_max, ..self }
    }

    /// The longest time that a follower waits for its leader before it campaigns: 2 T.
    pub fn election_timeout_max(&self) -> Duration {
        self.election_timeout * 2
    }

    /// Checks all the constraints that are documented on the fields.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let nonzero = [
            ("heartbeat_interval", self.heartbeat_interval.is_zero()),
            ("append_bytes_max", self.append_bytes_max == 0),
            ("inflight_messages_max", self.inflight_messages_max == 0),
            ("inflight_bytes_max", self.inflight_bytes_max == 0),
            ("proposals_pending_max", self.proposals_pending_max == 0),
            ("proposals_pending_bytes_max", self.proposals_pending_bytes_max == 0),
            ("reads_pending_max", self.reads_pending_max == 0),
            ("commit_record_interval", self.commit_record_interval == 0),
            ("write_stall_max", self.write_stall_max.is_zero()),
        ];
        if let Some((field, _)) = nonzero.iter().find(|(_, zero)| *zero) {
            return Err(ConfigError::Zero { field });
        }
        if self.heartbeat_interval * 2 > self.election_timeout {
            return Err(ConfigError::HeartbeatTooSlow);
        }
        if let Some(lease) = self.lease {
            if !self.check_quorum {
                return Err(ConfigError::LeaseWithoutCheckQuorum);
            }
            if lease + self.clock_drift_max >= self.election_timeout {
                return Err(ConfigError::LeaseTooLong);
            }
        }
        Ok(())
    }
}

/// The recovered state from which a replica starts. All of it must be durable.
#[derive(Clone, Debug)]
pub struct Restored {
    /// The last hard state that was written, or the default if there is none.
    pub hard_state: HardState,
    /// The members as of `applied`, as recorded in the checkpoint.
    pub membership: Membership,
    /// The memberships set by configuration entries after `applied`, in order.
    pub memberships_after_applied: Vec<Membership>,
    /// The position just before the log's first entry, or the default if the log has never been compacted.
    pub log_start: Position,
    /// The terms of the entries after `log_start`, as ascending runs that begin at `log_start.index + 1`. Empty if the
    /// log is empty.
    pub terms: Vec<TermRun>,
    /// The log's last index, or `log_start.index` if it is empty.
    pub last: Index,
    /// The last entry that the state machine has applied; `log_start.index <= applied <= last`.
    pub applied: Index,
    /// The longest `election_timeout` that this replica may have used before this start. A leader's lease may still
    /// rely on a promise of that length. So after the start, the replica grants no vote, even to itself, for this long
    /// or for one maximum election timeout, whichever is longer. `None` only if the replica has certainly never run
    /// before.
    pub promised_before: Option<Duration>,
    /// Set if this replica may have lost an acknowledged entry or a vote. The driver sets it when it finds corruption,
    /// and keeps it set, even across restarts, until [`Change::Healed`](crate::Change::Healed) is reported.
    pub suspect: Option<Suspicion>,
}

impl Restored {
    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        let later = &self.memberships_after_applied;
        let are_well_formed = later.iter().all(|one| one.configuration.is_well_formed());
        if !self.membership.configuration.is_well_formed() || !are_well_formed {
            return Err(ConfigError::Configuration);
        }
        let problem = |problem| Err(ConfigError::Restored { problem });
        let start = self.log_start;
        if self.membership.set_by.index > self.applied {
            return problem("the membership must be that of the last applied entry");
        }
        let mut set_by = self.applied;
        for membership in later {
            if membership.set_by.index <= set_by || membership.set_by.index > self.last {
                return problem("later memberships must be in log order");
            }
            set_by = membership.set_by.index;
        }
        if self.applied < start.index || self.applied > self.last {
            return problem("the applied index must be inside the log");
        }
        if self.terms.is_empty() != (self.last == start.index) {
            return problem("the terms must cover the log");
        }
        if self.terms.first().is_some_and(|run| run.first != start.index.next()) {
            return problem("the terms must begin after the log's start");
        }
        let mut before = (start.index, start.term);
        for run in &self.terms {
            if run.first <= before.0 || run.term < before.1 || run.first > self.last {
                return problem("the terms must increase along the log");
            }
            before = (run.first, run.term);
        }
        if before.1 > self.hard_state.term.max(start.term) && self.suspect.is_none() {
            return problem("the log holds a newer term than the hard state");
        }
        Ok(())
    }
}

impl Restored {
    /// Returns the state of a replica that has never run: an empty log and term 0. Such a replica may vote at once.
    pub fn first_start(configuration: Configuration) -> Self {
        Restored {
            hard_state: HardState::default(),
            membership: Membership::first(configuration),
            memberships_after_applied: Vec::new(),
            log_start: Position::default(),
            terms: Vec::new(),
            last: Index(0),
            applied: Index(0),
            promised_before: None,
            suspect: None,
        }
    }
}

/// Why a replica cannot start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConfigError {
    /// A limit or duration is zero.
    Zero {
        /// The field.
        field: &'static str,
    },
    /// `heartbeat_interval` is more than half of `election_timeout`.
    HeartbeatTooSlow,
    /// `lease + clock_drift_max >= election_timeout`.
    LeaseTooLong,
    /// A lease is configured without `check_quorum`. A lease relies on the voters' promises, which require it.
    LeaseWithoutCheckQuorum,
    /// A replica is both learner and voter, there are members but no voters, or there are too many members.
    Configuration,
    /// The restored state is inconsistent.
    Restored {
        /// The violated condition.
        problem: &'static str,
    },
}

impl fmt::Display for ConfigError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ConfigError::Zero { field } => write!(formatter, "{field} must be greater than zero"),
            ConfigError::HeartbeatTooSlow => {
                formatter.write_str("heartbeat_interval must be at most half of election_timeout")
            }
            ConfigError::LeaseTooLong => {
                formatter.write_str("lease must be shorter than election_timeout minus clock_drift_max")
            }
            ConfigError::LeaseWithoutCheckQuorum => formatter.write_str("a lease requires check_quorum"),
            ConfigError::Configuration => formatter.write_str(
                "a group must have at least one voter, stay within the member limit, and have no replica \
                            that is both voter and learner",
            ),
            ConfigError::Restored { problem } => {
                write!(formatter, "restored state is inconsistent: {problem}")
            }
        }
    }
}

impl std::error::Error for ConfigError {}
