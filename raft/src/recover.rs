//! Going on without a quorum: an operator may order this when most of a group is lost for ever and nothing else
//! helps.
//!
//! One replica declares itself the whole group: it appends a configuration with itself as the only member, in a term
//! that no other can have reached, and elects itself. From then on its log counts, committed or not. Entries that
//! only the lost replicas held are gone, even if they had been acknowledged.
//!
//! This is safe unless the lost replicas return. If enough of them came back, they would be a quorum of the old
//! configuration, and would go on separately. So before the driver calls this, it must make sure that nobody will
//! ever listen to them again. If a late message gets through nonetheless, the distance in terms makes it outdated.

use crate::configuration::Configuration;
use crate::raft::{Raft, Role};
use crate::ready::CampaignError;
use crate::types::{Entry, EntryKind, Index, Payload, Term, Time};

/// The lost replicas would need more than two months for this many elections.
const TERMS_AHEAD: u64 = 1 << 24;

impl Term {
    /// Whether [`Raft::recover_alone`] was called between an entry of term `previous` and the next, of this term.
    pub fn follows_recovery(self, previous: Term) -> bool {
        self.0.saturating_sub(previous.0) >= TERMS_AHEAD
    }
}

impl<P: Payload> Raft<P> {
    /// Makes this replica its whole group, whatever the others say. Returns the index of the entry that does it; the
    /// replica leads once that is durable. `recover.rs` says what this loses, and what the driver must have done
    /// before.
    ///
    /// The entry's index is above `beyond`, and the entries in between are empty. So indexes that the lost replicas
    /// may have given out are not used for anything else.
    ///
    /// # Errors
    /// If it leads, if a leader may rely on it, or if it may have forgotten what it acknowledged itself.
    pub fn recover_alone(&mut self, now: Time, beyond: Index) -> Result<Index, CampaignError> {
        self.core.set_now(now);
        if matches!(self.role, Role::Leader(_)) {
            return Err(CampaignError::AlreadyLeader);
        }
        if self.core.suspect.is_some() {
            return Err(CampaignError::Suspect);
        }
        if self.core.is_promised() || self.core.installing.is_some() {
            return Err(CampaignError::Promised);
        }
        self.enter_term(Term(self.core.term().0 + TERMS_AHEAD));
        let core = &mut self.core;
        let term = core.term();
        while core.log.last() < beyond {
            let (index, kind) = (core.log.last().next(), EntryKind::TermStart);
            core.append(Entry { index, term, kind, payload: P::default() });
        }
        let alone = Configuration::new([core.id()], []);
        let index = core.log.last().next();
        let payload = P::from_bytes(alone.encode());
        core.append(Entry { index, term, kind: EntryKind::Configuration, payload });
        self.become_candidate(false);
        Ok(index)
    }
}
