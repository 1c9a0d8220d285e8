//! Suspects: replicas that may have forgotten what they acknowledged, and how they become whole again.
//!
//! Every quorum relies on a promise: a replica that acknowledged an entry has it, and one that gave a vote remembers
//! it. A disk that loses or damages a part of the log breaks that promise. The remedy follows Alagappan et al.,
//! "Protocol-Aware Recovery for Consensus-Based Storage" (FAST '18): such a replica does not count until the group
//! has given back what mattered.
//!
//! # The rules
//!
//! When the driver finds the damage, it durably marks the replica as suspect
//! ([`Restored::suspect`](crate::Restored::suspect), [`Raft::become_suspect`](crate::Raft::become_suspect)). From
//! then on
//!
//! 1. the replica does not campaign, not even if asked to; it grants no vote; it does not lead, so it serves no read;
//! 2. it marks all its messages ([`SuspectMark`]); and if nobody speaks to it, it *knocks*, so that a silent leader
//!    wakes;
//! 3. it regards only those entries as committed that it has applied, or that the leader of its term has since shown
//!    it to hold;
//! 4. if its state is damaged ([`Suspicion::NeedsSnapshot`]), it appends and applies nothing until a snapshot has
//!    replaced log and state, even an older one.
//!
//! A leader that learns of the suspicion
//!
//! 5. forgets what it knew of the replica's log, and finds out again what it holds;
//! 6. does not count it for commits or for rounds, and so neither for reads nor for leases; does not hand over to it,
//!    and does not fall silent. (Check-quorum does count it: that is about who can be reached, not who can be
//!    trusted.)
//! 7. *confirms*: it waits until an entry of its own term is committed, and until every other voter that is not
//!    suspect has answered, in its term, a round that began after it had learned of the last suspicion. In a group
//!    whose members have changed, those voters and itself must also hold an entry that it appended after that. The
//!    suspects must be fewer than a majority in each half of the configuration. Then it tells each of them its commit
//!    index as [`Heal::through`].
//!
//! The suspect is whole when, in that leader's term, its log is durable and equal to the leader's up to that index,
//! and the term is durable together with a vote: if it has not voted in this term, it votes for that leader. Then
//! [`Change::Whole`] is reported.
//!
//! # Why nothing committed is lost
//!
//! Let R be the suspect, L the leader that heals it in term T, and C the index up to which R is told to hold L's log.
//! R is still bound by what it did before it forgot; as a suspect it does nothing that could bind it further. Suppose
//! first that R is the only suspect.
//!
//! *Votes.* R may have forgotten that it voted for some Y in a term above T. Then Y was a candidate in that term. Its
//! request was sent only once that term was durable at Y, which was before R forgot, and so before L learned of the
//! suspicion. Y is a voter other than R, so after that it answered a round of L in term T, which is impossible from a
//! higher term. So there was no such vote. In T itself R now has a vote, for L or the one that it remembered, and
//! gives no other; and it ignores lower terms.
//!
//! *Candidacies.* R may have forgotten that it campaigned in a term above T. Later it may enter that term again, with
//! another log, while its old request for votes, or answers that grant it, are still on their way. These name the
//! life of R that asked ([`Marks::life`]), and R counts no vote that another of its lives asked for. If R had won
//! back then, a majority of the voters would have been in that term, and would not have answered in T.
//!
//! *Entries.* R may have forgotten an entry e that it acknowledged to a leader K of term k. If that acknowledgement
//! helped, or will help, to commit e, then e is at or below C in the log of L, and R gets it back:
//!
//! - k > T: K would have had to answer in T afterwards, which is impossible, as shown above. So there was no such K.
//! - k < T: K has answered in T, so it no longer leads, and whatever it has committed, it committed before that. All
//!   of it is in the log of L, by the usual argument: the quorum of e and the quorum that elected L share a voter. If
//!   that voter is R, then R voted after it had acknowledged e and before it forgot, since suspects do not vote. L
//!   has committed an entry of its own term, so all of it is at or below C.
//! - k = T: K is L. Whatever L counted before it learned of the suspicion is covered by C, which is read later. But
//!   messages that R sent before it forgot may arrive after that. They must not count, since they speak of entries
//!   that R has lost. So the leader numbers what it learns ([`Marks::doubts`]) and sends the number with every
//!   message to R, which repeats it. An answer with an older number was given before R heard the new one, and is
//!   ignored. Once R is whole, the same holds for what it said as a suspect.
//!
//! The answers in T need not be durable where they were given. If a voter forgets T in an ordinary crash, it still
//! does not lead or campaign in an earlier term again: it does not repeat the requests that it made there.
//!
//! Acknowledgements that L counts *before* it learns of the suspicion do no harm: it is as if R had forgotten later.
//!
//! *Leases and reads.* If R gave K a promise before it forgot, it can break that promise only once it is whole. By
//! then K has answered in T and no longer leads; or K is L, which does not count R's earlier answers, and from which
//! R has heard since.
//!
//! *What R itself commits.* The commit index in R's hard state may be newer than its log: the entry at that index may
//! come from an old leader, if R has forgotten its truncation. A heartbeat on its way may also name an index that R
//! acknowledged before it forgot. This is the reason for rule 3. Once R is whole, its log is right up to C, and no
//! such index is above C.
//!
//! # More than one
//!
//! L does not wait for answers of other suspect voters. They would prove little, because such a voter may have
//! forgotten that it was Y or K. But then it no longer is: it neither leads nor campaigns, and the candidacy of an
//! old life does not count in a new one. If it had *won* an election above T, it would have been elected by a
//! majority. The suspects are fewer than that, so one voter of that majority is whole: it would have been in the
//! higher term when L learned of the last suspicion, and would not have answered in T afterwards. This is why the
//! suspects must be fewer than a majority. In a group of five, two may be suspect at once, and the same confirmation
//! heals both. If a majority is suspect, something may be lost that nobody can name. Then nobody is healed and
//! nothing commits, which is visible, and an operator must decide.
//!
//! # When the members change
//!
//! So far, Y and K were voters, and L asks all voters. But with another configuration than L's, a replica may
//! campaign or lead that L does not ask: one that was promoted by an entry which L does not have, or one that L has
//! removed and that does not know it yet. So in a group whose members have ever changed, the voters' answers must
//! show one more thing: that they hold an entry e that L appended after it had learned of the last suspicion. If
//! nobody proposes one, L appends an empty entry.
//!
//! - A candidate Y above T, from before L learned of R, does not hold e, since it no longer accepts entries in T. It
//!   can never win either, with R's forgotten vote or without it. It needs a majority of the configuration in force
//!   at L, or of the old half of that, or else it lacks a committed configuration. Each such majority has a voter
//!   that is whole, holds e, and so refuses Y.
//! - A leader K above T, from before that time, would have been elected by such a majority, and one of its voters
//!   would not have accepted e in T afterwards. So there was none.
//! - For a leader of a term below T, see *Entries* above: whatever it may ever commit with acknowledgements from
//!   before L was elected is in the log of L, at or below C, even if L does not ask that leader. A lease that relies
//!   on R's promise had ended when L, or a leader between them, was elected, because voters other than R had waited.
//!
//! A joint configuration commits and elects by majorities of both halves, but before it was entered, a majority of
//! one half was enough. So the limit on suspects holds in each half, and all voters of both are asked. A suspect is
//! not promoted, but it may be removed; if the others are enough to commit that, this solves the problem too. The id
//! of a removed replica does not come back. If it does within a term nonetheless, the leader still knows its number
//! of doubts.
//!
//! # What happens meanwhile
//!
//! - *The leader changes while R heals.* What the old leader said no longer counts once its term is over. The next
//!   one learns of R from R's first answer, and confirms again. R stays marked.
//! - *R crashes while it heals.* The mark is durable. R comes back with another nonce, even if only its process died,
//!   because what it acknowledged to the leader may be gone with more of its disk. The leader starts over. A [`Heal`]
//!   that is still on its way names the old nonce and is ignored.
//! - *R is whole, and crashes before the driver has cleared the mark.* It heals once more, which costs only time.
//! - *R becomes suspect while it runs, with acknowledgements from before still waiting for its disk.* They are
//!   treated as what they are: said before.
//! - *There is no leader.* The others elect one without R, if they are a majority. In a group of two, or if another
//!   one is down, they wait, unless there was a leader all along.
//! - *A group of one.* Nobody can heal it. [`SuspectStatus::can_heal`] says so, and it stays suspect.

use std::fmt;

use crate::core::Core;
use crate::message::Body;
use crate::raft::Raft;
use crate::ready::Change;
use crate::types::{Index, Payload, ReplicaId};

/// What is wrong with a suspect, which decides what it needs to become whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Suspicion {
    /// It may have forgotten entries, votes and terms. What is left of its log and state is good.
    Forgetful,
    /// Its state or its log is damaged: nothing is applied or appended until a snapshot has replaced both.
    NeedsSnapshot,
}

/// Marks on a message that exist because replicas may forget. In a healthy group they are all empty.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Marks {
    /// In a request for a vote: the life of the candidate ([`Config::boot`](crate::Config::boot)). In the answer: the
    /// life that asked. Otherwise 0.
    pub life: u64,
    /// In a leader's message: how often the leader has learned, in its term, that the receiver is suspect or is no
    /// longer. In an answer: the greatest such number that the sender has heard in this term.
    pub doubts: u64,
    /// Set if the sender is suspect.
    pub suspect: Option<SuspectMark>,
    /// Set if the receiver is suspect: what the leader says it needs to become whole.
    pub heal: Option<Heal>,
}

/// How a suspect identifies itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SuspectMark {
    /// Identifies this suspicion. No other suspicion of this replica has the same number, in any of its lives.
    pub nonce: u64,
    /// See [`Suspicion::NeedsSnapshot`].
    pub needs_snapshot: bool,
}

/// What a suspect must hold durably to be whole: a part of the log of the leader that says so, in that leader's term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heal {
    /// The suspicion that this answers.
    pub nonce: u64,
    /// Everything that was ever committed with this replica's help is at or below this index.
    pub through: Index,
}

/// What a suspect knows of its own condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SuspectStatus {
    /// What is wrong.
    pub suspicion: Suspicion,
    /// How much of the log it must hold, according to the leader of this term; `None` if no leader has confirmed that
    /// yet.
    pub heal_through: Option<Index>,
    /// False in a group of one: nobody can heal it, and what is lost stays lost.
    pub can_heal: bool,
}

impl fmt::Display for Suspicion {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Suspicion::Forgetful => "it may have lost acknowledged entries",
            Suspicion::NeedsSnapshot => "its state is corrupt",
        })
    }
}

/// What a suspect knows.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Suspect {
    suspicion: Suspicion,
    nonce: u64,
    /// Up to here the log equals that of this term's leader, as shown by what it sent in this term. It may not be
    /// durable.
    pub(crate) matched: Index,
    /// How much of the log it must hold, according to this term's leader.
    heal_through: Option<Index>,
}

impl Suspect {
    /// Forgets what an earlier leader said: nobody else may know of its term.
    pub(crate) fn enter_term(&mut self) {
        self.matched = Index(0);
        self.heal_through = None;
    }

    /// Notes that a snapshot has replaced log and state.
    pub(crate) fn replaced(&mut self, index: Index) {
        self.suspicion = Suspicion::Forgetful;
        self.matched = index;
    }
}

impl<P: Payload> Core<P> {
    /// Becomes suspect, perhaps once more.
    pub(crate) fn suspect(&mut self, suspicion: Suspicion) {
        self.suspicions += 1;
        self.forget_snapshots();
        let is_damaged = self.needs_snapshot() || suspicion == Suspicion::NeedsSnapshot;
        self.suspect = Some(Suspect {
            suspicion: if is_damaged { Suspicion::NeedsSnapshot } else { Suspicion::Forgetful },
            nonce: nonce(self.config.boot, self.suspicions),
            matched: Index(0),
            heal_through: None,
        });
    }

    /// Whether nothing may be appended or applied until a snapshot is installed.
    pub(crate) fn needs_snapshot(&self) -> bool {
        self.suspect.is_some_and(|suspect| suspect.suspicion == Suspicion::NeedsSnapshot)
    }

    /// A suspect's timer reminds it to knock, unless there is nobody to hear it.
    pub(crate) fn has_election_timer(&self) -> bool {
        match self.suspect {
            Some(_) => !self.configuration().is_sole_voter(self.id()),
            None => self.may_lead(),
        }
    }

    /// Notes that this term's leader has shown its log to equal this one up to `index`.
    pub(crate) fn matches_leader(&mut self, index: Index) {
        if let Some(suspect) = &mut self.suspect {
            suspect.matched = suspect.matched.max(index);
        }
    }

    /// Reads the marks on a message from this term's leader.
    pub(crate) fn hear_marks(&mut self, marks: &Marks) {
        self.doubts_heard = self.doubts_heard.max(marks.doubts);
        if let Some(suspect) = &mut self.suspect
            && let Some(heal) = marks.heal
            && heal.nonce == suspect.nonce
        {
            suspect.heal_through = Some(heal.through);
        }
    }

    /// The marks for a message.
    pub(crate) fn marks(&self, to: ReplicaId, body: &Body<P>) -> Marks {
        let (doubts, heal) = self.told.get(&to).copied().unwrap_or((self.doubts_heard, None));
        let mark = |suspect: &Suspect| SuspectMark {
            nonce: suspect.nonce,
            needs_snapshot: suspect.suspicion == Suspicion::NeedsSnapshot,
        };
        Marks {
            life: if matches!(body, Body::Vote { .. }) { self.config.boot } else { 0 },
            doubts,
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
    /// Makes a suspect heard: the leader, even of a silent group, then speaks to it and learns of the suspicion.
    pub(crate) fn knock(&mut self) {
        self.become_follower(None);
        let core = &mut self.core;
        let others: Vec<ReplicaId> =
            core.configuration().all_voters().filter(|id| *id != core.id()).collect();
        for to in others {
            core.send(to, Body::Wake);
        }
    }

    /// Becomes whole if everything needed is durable here: the log, as far as the leader said, and the term together
    /// with a vote, so that no second vote can be given in it.
    pub(crate) fn try_to_heal(&mut self) {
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
            core.change(Change::Whole { term: core.term() });
        }
    }
}

/// A name for the `count`-th suspicion of a life. It is as unlikely to be repeated as the life's own number.
fn nonce(boot: u64, count: u64) -> u64 {
    let mut mixed = boot ^ count.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    mixed = (mixed ^ (mixed >> 32)).wrapping_mul(0xd6e8_feb8_6659_fd93);
    mixed ^ (mixed >> 32)
}
