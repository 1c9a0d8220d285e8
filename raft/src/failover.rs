//! Fast failover: an election soon after the leader's process has died, without waiting for the election timeout.
//!
//! A refused connection does not prove that the leader is dead: a firewall can refuse it while the leader still serves
//! reads under its lease. So a follower never skips its promise. The driver keeps all leases within a *shorter*
//! promise, and a follower falls back to that one while it has evidence of a crash. A leader that is merely late still
//! gets the whole election timeout.

use std::time::Duration;

use crate::raft::{Raft, Role};
use crate::random::Random;
use crate::shared_state::Core;
use crate::types::{Payload, ReplicaId, Time};

/// The voters campaign in turns, each a promise divided by this after the previous, so that the vote is not split.
const TURNS_PER_PROMISE: u32 = 4;

/// The evidence that the last leader is dead. A message from any leader refutes it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Failover {
    began: Time,
    pub(crate) promise: Duration,
}

impl<P: Payload> Raft<P> {
    /// Reports that `peer` accepts no connection. If it is the leader, this replica supports other candidates from
    /// `promise` after the leader's last message, and soon campaigns itself.
    ///
    /// The caller must guarantee that every leader's `lease + clock_drift_max` is less than `promise`.
    pub fn suspect_crash(&mut self, now: Time, peer: ReplicaId, promise: Duration) {
        self.core.set_now(now);
        let core = &mut self.core;
        let Role::Follower(follower) = &mut self.role else { return };
        if follower.leader != Some(peer) || core.failover.is_some() {
            return;
        }
        core.failover = Some(Failover { began: core.now, promise });
        // All voters compute the same order, which differs between groups.
        let rank = |id: ReplicaId| Random::new(core.term().0, id.0).next();
        let earlier =
            core.configuration().all_voters().filter(|id| *id != peer && rank(*id) < rank(core.id()));
        let (turn, earlier) = (promise / TURNS_PER_PROMISE, earlier.count() as u32);
        // The other voters need some time to notice the crash too.
        let free_at = core.last_seen_at.unwrap_or(core.now).after(promise).max(core.now.after(turn));
        follower.election_due = free_at.after(turn * earlier);
        follower.quiesced = false;
    }

    /// Whether the leader seems to have crashed so recently that its successor can be expected at any moment.
    pub fn is_failing_over(&self, now: Time) -> bool {
        self.core.recent_failover(now).is_some()
    }
}

impl<P: Payload> Core<P> {
    /// When a pre-vote that starts now is repeated. During a failover, a rejection usually means only that the other
    /// voter's promise ends slightly later.
    pub(crate) fn next_pre_vote(&mut self) -> Time {
        match self.recent_failover(self.now) {
            Some(failover) => {
                let turn = failover.promise / TURNS_PER_PROMISE;
                self.now.after(turn + turn / 2)
            }
            None => self.next_election(),
        }
    }

    fn recent_failover(&self, now: Time) -> Option<Failover> {
        self.failover.filter(|failover| now < failover.began.after(self.config.election_timeout))
    }
}
