//! Raft for one group of replicas, as a pure state machine: no I/O, no clock, no randomness, std only.
//!
//! A group replicates one log, and agrees on it despite crashes, pauses and partitions (Ongaro and Ousterhout, "In
//! Search of an Understandable Consensus Algorithm", 2014; Ongaro's thesis of the same year for pre-votes, leadership
//! transfer and leases). Time is divided into *terms*. Each term has at most one *leader*, elected by a majority of the
//! voters. Only the leader appends entries. An entry that a majority has stored durably is *committed*: every later
//! leader has it, so every replica may apply it to its state machine, in order.
//!
//! # The contract
//!
//! The caller, here called the driver, owns the disk, the network and the clock. It reports each event with its time:
//! [`Raft::step`] for a message, [`Raft::tick`] when [`Raft::next_tick`] is due, [`Raft::propose`], [`Raft::read`],
//! [`Raft::durable`], [`Raft::applied`]. Then it calls [`Raft::ready`] to get the resulting work. [`Ready`] is the
//! whole contract: each field documents whether it must wait for durability.
//!
//! Durability is asynchronous. The driver may take more Readies while the records of an earlier one are being written,
//! so a slow flush delays neither heartbeats nor the next batch. Three rules make that safe:
//!
//! 1. Messages that depend on a record are in `messages_after`, and are sent once the record is durable: votes, vote
//!    requests (they claim a term), and append acknowledgements. All others are sent immediately, so a leader
//!    replicates in parallel with its own write.
//! 2. A replica counts *itself* only after [`Raft::durable`]: its own vote and, as leader, its own entries. A leader
//!    commits only entries that are durable on its own disk too.
//! 3. A truncation overrides writes in flight: entries that were truncated do not count as durable when their write
//!    completes.
//!
//! # Elections
//!
//! A follower that receives nothing from a leader for one to two election timeouts first runs a *pre-vote*, which
//! checks whether it could win without changing any state. Then it enters the next term, votes for itself and requests
//! votes. A voter votes once per term, and only for a log that is at least as up to date as its own, by the (term,
//! index) of the last entry.
//!
//! After each message from a leader, a voter supports no candidate, itself included, for one election timeout. This
//! *promise* survives term changes. A voter that has just started may have made a promise before it stopped, so it
//! waits for the longest election timeout. A leader that has no response from a quorum for an election timeout steps
//! down (*check-quorum*), so promises cannot keep an isolated leader in place. Only a leadership transfer, which the
//! leader itself requests, overrides them.
//!
//! # Replication
//!
//! The leader tracks a [`FollowerStatus`] for each other member. It *probes* with one append at a time until it finds
//! where the logs match, skipping whole terms, then *pipelines* within a window of messages and bytes. If its log no
//! longer has the entries that a follower needs, it requests a *snapshot* from the driver. Recent entries are in
//! memory; the driver reads older ones from disk ([`LogLoad`]). The leader detects a lost append when a later one is
//! rejected, or by the empty append that follows the next heartbeat response. The commit index travels with the next
//! append or heartbeat.
//!
//! A leader opens its term with an entry of its own ([`EntryKind::TermStart`]). Entries of earlier terms are never
//! committed by counting replicas, only together with an entry of its own. Until that one is committed the leader
//! serves no read, as it cannot know what its predecessor had committed.
//!
//! # Reads
//!
//! A read must reflect every write that completed before the read began. Each heartbeat broadcast starts a numbered
//! *round*. Once a quorum has acknowledged a round that started after a read arrived, no newer leader can have
//! committed anything before the read, so it is served at the commit index of the round's start (ReadIndex).
//!
//! A *lease* saves that round trip. When a quorum acknowledges a round, its promises hold for an election timeout from
//! when the round was *sent*. So no other leader can be elected for that long, minus clock drift. There is no lease
//! during a leadership transfer, for the rest of the term after [`Body::TimeoutNow`] was sent, in a quiesced group, or
//! from rounds that preceded a process pause. The lease is checked against the time passed to [`Raft::read`].
//!
//! # Quiescence
//!
//! An idle group may *quiesce* once everything is replicated, committed and applied ([`Config::quiesce_after`]): the
//! leader proposes it, and when all members have agreed, no timers run. Any message wakes a replica. Without
//! heartbeats, followers cannot detect a failed leader, so the driver must call [`Raft::peer_core_died`] when it
//! detects that a peer's core has died or restarted.
//!
//! # Data loss
//!
//! Raft assumes that a disk never loses durable data. If the driver detects such a loss, the replica is *suspect*: it
//! neither votes nor counts towards quorums until a leader has *healed* it by restoring what it may have lost.
//! `suspect.rs` has the rules and the safety argument.
//!
//! # Membership changes
//!
//! Log entries change the membership ([`Raft::propose_configuration`]). A replica uses the newest configuration in its
//! log as soon as it is appended, and reverts to the previous one if the entry is truncated. A new replica is a
//! *learner*, which does not count towards quorums, until it has caught up. Then it becomes a voter, perhaps in place
//! of another, through a *joint* configuration in which every quorum needs two majorities. The leader leaves the joint
//! configuration automatically. `reconfigure.rs` lists the changes that are rejected, and explains how a leader removes
//! itself. The driver stores the [`Membership`] as of the last applied entry ([`Raft::applied_membership`]) in its
//! checkpoints and snapshots. At the next start it passes that back, together with the memberships set by later entries
//! ([`Restored`]).
//!
//! A group that has permanently lost its majority needs a forced recovery by an operator ([`Raft::recover_alone`]).
//!
//! # What is not here
//!
//! Followers serve no linearizable reads. The driver transfers snapshots. Undetected data loss is not tolerated.
//!
//! # Example
//!
//! A group of one, with a disk that takes no time:
//!
//! ```
//! use krita_raft::*;
//!
//! let now = Time(0);
//! let members = Configuration::new([ReplicaId(1)], []);
//! let mut raft: Raft<Vec<u8>> =
//!     Raft::new(Config::new(ReplicaId(1)), Restored::first_start(members), now)?;
//! raft.tick(now);
//!
//! let mut log = Vec::new();
//! let mut turn = |raft: &mut Raft<Vec<u8>>| {
//!     let mut apply_through = Index(0);
//!     while let Some(ready) = raft.ready() {
//!         log.extend(ready.entries); // Written, then:
//!         raft.durable(now, ready.number);
//!         apply_through = ready.apply_through;
//!     }
//!     raft.applied(apply_through);
//!     log.len()
//! };
//! turn(&mut raft); // Votes for itself; leads once that is durable; opens its term.
//! let (term, index) = raft.propose(now, b"x=1".to_vec())?;
//! assert_eq!((term, index), (Term(1), Index(2)));
//! assert_eq!(turn(&mut raft), 2);
//! assert_eq!(raft.status().applied, Index(2));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod catch_up;
mod catch_up_by_snapshot;
mod config;
mod configuration;
mod election;
mod failover;
mod flow;
mod follower;
mod healer;
mod leader;
mod log;
mod membership;
mod message;
mod progress;
mod raft;
mod random;
mod ready;
mod reconfigure;
mod recover;
mod rounds;
mod shared_state;
mod status;
mod survey;
mod suspect;
mod types;
mod window;

pub use config::{Config, ConfigError, Restored, Timing};
pub use configuration::{Configuration, LEARNERS_MAX, VOTERS_MAX};
pub use flow::{EntryBytes, Flow};
pub use membership::Membership;
pub use message::{AppendResult, Body, Message};
pub use raft::Raft;
pub use ready::{
    CampaignError, Change, LogLoad, ProposeError, ReadError, ReadOutcome, Ready, SnapshotMeta,
    SnapshotNeeded, TransferError,
};
pub use reconfigure::{ConfigurationChange, ConfigurationError};
pub use status::{FollowerStatus, ReplicationMode, RoleKind, Status};
pub use suspect::{Heal, Marks, SuspectMark, SuspectStatus, Suspicion};
pub use types::{
    Entry, EntryKind, HardState, Index, Payload, Position, ReadToken, ReadyNumber, ReplicaId, Round, Term,
    TermRun, Time,
};
