//! Forced recovery: an operator's last resort when a majority of a group is permanently lost.
//!
//! One replica appends a configuration with itself as the only member, in a term that no other replica can have
//! reached, and elects itself. Its whole log is then committed. Entries that only the lost replicas had are gone, even
//! if they were acknowledged.
//!
//! This is safe unless the lost replicas return. Enough of them would form a quorum of the old configuration and cause
//! a split brain, so the driver must first fence them permanently. A late message that gets through anyway is stale
//! because of the gap in terms.

use crate::configuration::Configuration;
use crate::raft::{Raft, Role};
use crate::ready::CampaignError;
use crate::types::{Entry, EntryKind, Index, Payload, Term, Time};

/// How many terms a forced recovery skips. The lost replicas would need more than two months to hold this many
/// elections.
const TERMS_AHEAD: u64 = 1 << 24;

impl Term {
    /// Whether a jump from term `previous` to this term was caused by [`Raft::recover_alone`]. The two terms must
    /// belong to consecutive entries.
    pub fn follows_recovery(self, previous: Term) -> bool {
        self.0.saturating_sub(previous.0) >= TERMS_AHEAD
    }
}

impl<P: Payload> Raft<P> {
    /// Makes this replica the only member of its group, without a quorum. Returns the index of the configuration entry;
    /// the replica leads once that is durable. `recover.rs` explains what this loses, and what the driver must do
    /// first.
    ///
    /// The entry's index is above `beyond`, and the entries in between are empty. So indexes that the lost replicas
    /// may have given out are not used for anything else.
    ///
    /// # Errors
    /// If this replica is the leader or is suspect, if a lease may rely on it, or if it is installing a snapshot.
    pub fn recover_alone(&mut self, now: Time, beyond: Index) -> Result<Index, CampaignError> {
        self.core.set_now(now);
        if matches!(self.role, Role::Leader(_)) {
            return Err(CampaignError::AlreadyLeader);
        }
        if !self.core.is_trusted() {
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
