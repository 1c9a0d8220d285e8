//! Suspects: replicas that may have lost acknowledged data, and how a leader heals them.
//!
//! Every quorum assumes that a replica retains the entries that it acknowledged and the votes that it granted. A disk
//! that loses or corrupts part of the log breaks that assumption. The remedy follows Alagappan et al., "Protocol-Aware
//! Recovery for Consensus-Based Storage" (FAST '18): such a replica does not count towards quorums until the group has
//! restored what it may have lost.
//!
//! # The rules
//!
//! When the driver detects the loss, it durably marks the replica as suspect
//! ([`Restored::suspect`](crate::Restored::suspect), [`Raft::become_suspect`](crate::Raft::become_suspect)). From
//! then on
//!
//! 1. the replica does not campaign, even on request; it grants no vote; it does not lead, so it serves no read;
//! 2. it marks all its messages ([`SuspectMark`]); if it receives nothing, it sends [`Body::Wake`] to the voters, so
//!    that a quiesced leader learns of the suspicion;
//! 3. it treats an entry as committed only if it has applied the entry, or has since matched it with the leader of its
//!    current term;
//! 4. if its state is corrupt ([`Suspicion::NeedsSnapshot`]), it appends and applies nothing until a snapshot, even an
//!    older one, has replaced its log and state.
//!
//! A leader that learns of the suspicion
//!
//! 5. resets the replica's progress, and probes its log again;
//! 6. does not count it for commits or rounds, and so not for reads or leases; does not transfer leadership to it; and
//!    does not quiesce. (Check-quorum does count it, because that tests reachability, not trust.)
//! 7. *confirms*: it waits until an entry of its own term is committed, and until every other healthy voter has
//!    acknowledged, in its term, a round that began after it learned of the last suspicion. If the membership has ever
//!    changed, those voters and the leader must also have an entry that it appended after that. The suspects must be
//!    fewer than a majority in each half of the configuration. Then it sends each suspect its commit index as
//!    [`Heal::through`].
//!
//! The suspect is healed when, in that leader's term, its log is durable and matches the leader's up to that index, and
//! the term is durable together with a vote: if it has not voted in this term, it votes for that leader. It then
//! reports [`Change::Healed`].
//!
//! # Why nothing committed is lost
//!
//! Let R be the suspect, L the leader that heals it in term T, and C the index up to which R must match L's log. R is
//! still bound by what it did before the loss; as a suspect it does nothing that binds it further. Suppose first that R
//! is the only suspect.
//!
//! *Votes.* Suppose R has lost its vote for some candidate Y in a term above T. Y sent its request only once that term
//! was durable at Y, which was before R's loss, and so before L learned of the suspicion. Y is a voter other than R, so
//! it later acknowledged a round of L in term T, which is impossible from a higher term. So there was no such vote. In
//! T itself, R now has a vote, for L or the one that it retained, and grants no other. It ignores lower terms.
//!
//! *Candidacies.* R may have lost the record that it campaigned in a term above T. It may later enter that term again,
//! with another log, while its old vote requests or their responses are still in flight. These carry R's boot ID
//! ([`Marks::boot_id`]), and R counts no vote that was requested under another one. If R had won that earlier election,
//! a majority of the voters would have been in that term, and would not have responded in T.
//!
//! *Entries.* R may have lost an entry e that it acknowledged to a leader K of term k. If that acknowledgement helped,
//! or will help, to commit e, then e is at or below C in the log of L, and R gets it back:
//!
//! - k > T: K would have had to respond in T afterwards, which is impossible, as shown above. So there was no such K.
//! - k < T: K has responded in T, so it no longer leads and commits nothing more. All that it committed is in the log
//!   of L, by the usual argument: the quorum of e and the quorum that elected L share a voter. If that voter is R, then
//!   R voted after it acknowledged e and before the loss, since suspects do not vote. L has committed an entry of its
//!   own term, so all of it is at or below C.
//! - k = T: K is L. Whatever L counted before it learned of the suspicion is covered by C, which is read later. But
//!   messages that R sent before the loss may arrive after that. They must not count, since they acknowledge entries
//!   that R has lost. So the leader counts R's changes of status ([`Marks::suspicion_epoch`]), and sends the count with
//!   every message to R, which echoes it. The leader ignores a response with an older count. Once R is healed, the same
//!   rule discards the messages that it sent as a suspect.
//!
//! The responses in T need not be durable at their senders. A voter that loses T in an ordinary crash still does not
//! lead or campaign in an earlier term again: it does not repeat the requests that it made there.
//!
//! Acknowledgements that L counts *before* it learns of the suspicion are harmless: it is as if the loss came later.
//!
//! *Leases and reads.* If R made a promise to K before the loss, it can break that promise only once it is healed. By
//! then K has responded in T and no longer leads; or K is L, which does not count R's earlier responses, and to which R
//! has made a new promise since.
//!
//! *What R itself commits.* The commit index in R's hard state may be newer than its log: if R has lost a truncation,
//! the entry at that index may come from an old leader. A heartbeat in flight may also carry an index that R
//! acknowledged before the loss. This is the reason for rule 3. Once R is healed, its log is correct up to C, and no
//! such index is above C.
//!
//! # Several suspects
//!
//! L does not wait for responses from other suspect voters. They would prove little, because such a voter may have lost
//! the record that it was Y or K. But then it no longer acts as one: it neither leads nor campaigns, and votes
//! requested under an old boot ID do not count. If it had *won* an election above T, a majority would have elected it.
//! The suspects are fewer than that, so one voter of that majority is healthy: it would have been in the higher term
//! when L learned of the last suspicion, and would not have responded in T afterwards. This is why the suspects must be
//! fewer than a majority. In a group of five, two may be suspect at once, and the same confirmation heals both. If a
//! majority is suspect, committed entries may be lost without a trace. Then no suspect is healed and nothing commits,
//! which is visible, and an operator must decide.
//!
//! # When the members change
//!
//! So far, Y and K were voters, and L waits for all voters. But under another configuration than L's, a replica that L
//! does not wait for may campaign or lead: one that was promoted by an entry that L lacks, or one that has missed its
//! removal. So if the membership has ever changed, the voters must also have an entry e that L appended after it
//! learned of the last suspicion. If there is no such proposal, L appends an empty entry.
//!
//! - A candidate Y above T, from before L learned of R, does not hold e, since it no longer accepts entries in T. It
//!   can never win either, with R's lost vote or without it. It needs a majority of the configuration in effect
//!   at L, or of the old half of that, or else it lacks a committed configuration. Each such majority has a voter
//!   that is healthy, holds e, and so refuses Y.
//! - A leader K above T, from before that time, would have been elected by such a majority, and one of its voters
//!   would not have accepted e in T afterwards. So there was none.
//! - For a leader of a term below T, see *Entries* above: whatever it may ever commit with acknowledgements from
//!   before L was elected is in the log of L, at or below C, even if L does not wait for that leader. A lease that
//!   relies on R's promise had ended when L, or a leader between them, was elected, because other voters waited.
//!
//! A joint configuration commits and elects by majorities of both halves, but before it was entered, a majority of one
//! half was enough. So the limit on suspects applies to each half, and L waits for the voters of both. A suspect cannot
//! be promoted, but it can be removed, if the others are enough to commit that. The ID of a removed replica is never
//! reused. If it returns within a term anyway, the leader still has its [`Marks::suspicion_epoch`].
//!
//! # Other cases
//!
//! - *The leader changes while R heals.* The old leader's heal index is void once its term is over. The next leader
//!   learns of the suspicion from R's first response, and confirms again. R stays marked.
//! - *R crashes while it heals.* The mark is durable. R restarts with another nonce, even if only its process died,
//!   because it may have lost more of what it acknowledged. The leader starts over. A [`Heal`] in flight carries the
//!   old nonce and is ignored.
//! - *R is healed, and crashes before the driver has cleared the mark.* It is healed again, which costs only time.
//! - *R becomes suspect at runtime, while earlier acknowledgements wait for its disk.* They count as messages sent
//!   before the loss.
//! - *There is no leader.* The others elect one without R, if they are a majority. In a group of two, or if another
//!   replica is down, the group stays without a leader. `survey.rs` describes a way out for some suspects.
//! - *The suspicion was unfounded* ([`Raft::withdraw_suspicion`]). R has kept its term, vote and log, so it has
//!   behaved like a follower whose messages were lost. A leader that knows of the suspicion ignores R until it has
//!   confirmed. If it needs R for a quorum meanwhile, it steps down (`Leader::blocks_recovery`), and the next term
//!   starts without the suspicion. A leader of release 0ab8f97 or earlier stays while other suspects respond to it.
//! - *A group of one.* No leader can heal it, so it stays suspect ([`SuspectStatus::can_heal`]).

use std::fmt;

use crate::message::Body;
use crate::raft::Raft;
use crate::ready::Change;
use crate::shared_state::Core;
use crate::types::{Index, Payload, ReplicaId};

/// What a suspect has lost, which decides how it is healed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Suspicion {
    /// The replica may have lost entries, votes and terms. The rest of its log and state is intact.
    LostWrites,
    /// The replica's state or log is corrupt. Nothing is applied or appended until a snapshot has replaced both.
    NeedsSnapshot,
}

/// The fields of a message that are used for recovery from data loss.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Marks {
    /// The candidate's boot ID ([`Config::boot`](crate::Config::boot)), in a vote request and echoed in its response.
    /// It is 0 in all other messages.
    pub boot_id: u64,
    /// In a leader's message, this counts how many times the leader has seen the receiver become suspect or be healed
    /// in this term. In a response, it is the greatest such count that the sender has received in this term.
    pub suspicion_epoch: u64,
    /// Set if the sender is suspect.
    pub suspect: Option<SuspectMark>,
    /// The heal index for a suspect receiver. It is set once the leader has confirmed how much of the log the suspect
    /// needs.
    pub heal: Option<Heal>,
}

/// The mark that a suspect puts on its messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SuspectMark {
    /// Identifies this suspicion. It is unique for this replica, also across restarts.
    pub nonce: u64,
    /// True if the suspect's state is corrupt; see [`Suspicion::NeedsSnapshot`].
    pub needs_snapshot: bool,
}

/// The prefix of the leader's log that a suspect must store durably, in that leader's term, to be healed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heal {
    /// The [`SuspectMark::nonce`] of the suspicion to heal.
    pub nonce: u64,
    /// Every entry that was committed with the suspect's acknowledgement is at or below this index.
    pub through: Index,
}

/// A suspect's own view of its condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SuspectStatus {
    /// What the replica has lost.
    pub suspicion: Suspicion,
    /// The index up to which the suspect must match the log of this term's leader; `None` until the leader has
    /// confirmed it.
    pub heal_through: Option<Index>,
    /// False in a group of one, which has no other replica to restore the data from.
    pub can_heal: bool,
}

impl fmt::Display for Suspicion {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Suspicion::LostWrites => "it may have lost acknowledged entries",
            Suspicion::NeedsSnapshot => "its state is corrupt or missing",
        })
    }
}

/// The state of a replica while it is suspect.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Suspect {
    suspicion: Suspicion,
    nonce: u64,
    /// The index up to which the log is known to match the current leader's log, from that leader's messages in this
    /// term. These entries may not be durable yet.
    pub(crate) matched: Index,
    /// The index up to which the suspect must match the log, according to this term's leader.
    heal_through: Option<Index>,
}

impl Suspect {
    /// Discards the healing progress, which is valid only in the previous leader's term.
    pub(crate) fn enter_term(&mut self) {
        self.matched = Index(0);
        self.heal_through = None;
    }

    /// Records that a snapshot has replaced log and state.
    pub(crate) fn replaced(&mut self, index: Index) {
        self.suspicion = Suspicion::LostWrites;
        self.matched = index;
    }
}

impl<P: Payload> Core<P> {
    /// Starts a new suspicion, even if this replica is already suspect.
    pub(crate) fn suspect(&mut self, suspicion: Suspicion) {
        self.suspicions += 1;
        self.survey = None;
        self.cancel_snapshots();
        let is_corrupt = self.needs_snapshot() || suspicion == Suspicion::NeedsSnapshot;
        self.suspect = Some(Suspect {
            suspicion: if is_corrupt { Suspicion::NeedsSnapshot } else { Suspicion::LostWrites },
            nonce: nonce(self.config.boot, self.suspicions),
            matched: Index(0),
            heal_through: None,
        });
    }

    /// Whether this replica has everything that it has acknowledged, so that it may campaign.
    pub(crate) fn is_trusted(&self) -> bool {
        self.suspect.is_none() && self.survey.is_none()
    }

    /// True if this replica's state is corrupt, so that it must not append or apply until a snapshot is installed.
    pub(crate) fn needs_snapshot(&self) -> bool {
        self.suspect.is_some_and(|suspect| suspect.suspicion == Suspicion::NeedsSnapshot)
    }

    /// Whether the election timer runs. A suspect uses the timer to announce its suspicion, unless it is the only
    /// voter.
    pub(crate) fn has_election_timer(&self) -> bool {
        match self.suspect {
            Some(_) => !self.configuration().is_sole_voter(self.id()),
            None => self.may_lead(),
        }
    }

    /// Records that this replica's log matches the current leader's log up to `index`.
    pub(crate) fn matches_leader(&mut self, index: Index) {
        if let Some(suspect) = &mut self.suspect {
            suspect.matched = suspect.matched.max(index);
        }
    }

    /// Processes the marks on a message from this term's leader.
    pub(crate) fn receive_marks(&mut self, marks: &Marks) {
        self.suspicion_epoch_received = self.suspicion_epoch_received.max(marks.suspicion_epoch);
        if let Some(suspect) = &mut self.suspect
            && let Some(heal) = marks.heal
            && heal.nonce == suspect.nonce
        {
            suspect.heal_through = Some(heal.through);
        }
    }

    /// The marks for a message.
    pub(crate) fn marks(&self, to: ReplicaId, body: &Body<P>) -> Marks {
        let (suspicion_epoch, heal) =
            self.suspect_marks.get(&to).copied().unwrap_or((self.suspicion_epoch_received, None));
        let mark = |suspect: &Suspect| SuspectMark {
            nonce: suspect.nonce,
            needs_snapshot: suspect.suspicion == Suspicion::NeedsSnapshot,
        };
        Marks {
            boot_id: if matches!(body, Body::Vote { .. }) { self.config.boot } else { 0 },
            suspicion_epoch,
            suspect: self.suspect.as_ref().map(mark),
            heal,
        }
    }

    pub(crate) fn suspect_status(&self) -> Option<SuspectStatus> {
        self.suspect.map(|suspect| SuspectStatus {
            suspicion: suspect.suspicion,
            heal_through: suspect.heal_through,
            can_heal: !self.configuration().is_sole_voter(self.id()),
        })
    }
}

impl<P: Payload> Raft<P> {
    /// Reports that a suspicion was unfounded. The replica must have been healthy before
    /// [`Raft::become_suspect`], and must have lost nothing and installed no snapshot since.
    pub fn withdraw_suspicion(&mut self) {
        let core = &mut self.core;
        assert!(core.needs_snapshot() && core.installing.is_none(), "no snapshot has replaced the log");
        assert!(core.survey.is_none(), "a restored suspicion may hide a loss");
        core.suspect = None;
    }

    /// Wakes the other voters, so that even a quiesced leader contacts this suspect and learns of the suspicion.
    pub(crate) fn announce_suspicion(&mut self) {
        self.become_follower(None);
        let core = &mut self.core;
        let others: Vec<ReplicaId> =
            core.configuration().all_voters().filter(|id| *id != core.id()).collect();
        for to in others {
            core.send(to, Body::Wake);
        }
    }

    /// Clears the suspicion once the log is durable up to the heal index, and the term is durable together with a vote,
    /// so that this replica cannot vote twice in it.
    pub(crate) fn try_to_heal(&mut self) {
        self.core.try_to_end_survey();
        let Some(leader) = self.leader() else { return };
        let core = &mut self.core;
        let Some(suspect) = core.suspect else { return };
        let Some(through) = suspect.heal_through else { return };
        let holds = suspect.matched >= through && core.log.durable() >= through;
        if !holds || core.installing.is_some() || core.needs_snapshot() {
            return;
        }
        core.log.set_commit(through);
        if core.vote().is_none() {
            core.set_vote(leader);
        }
        if core.vote_is_durable() {
            core.suspect = None;
            core.survey = None;
            core.change(Change::Healed { term: core.term() });
        }
    }
}

/// Returns the nonce of the `count`-th suspicion since this replica started. A nonce is as unlikely to repeat as the
/// boot ID.
fn nonce(boot: u64, count: u64) -> u64 {
    let mut mixed = boot ^ count.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    mixed = (mixed ^ (mixed >> 32)).wrapping_mul(0xd6e8_feb8_6659_fd93);
    mixed ^ (mixed >> 32)
}
