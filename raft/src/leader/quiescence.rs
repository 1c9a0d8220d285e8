//! How a leader stops the heartbeats of an idle group, and resumes them.

use std::collections::BTreeSet;

use super::{Leader, Quiescence};
use crate::message::Body;
use crate::shared_state::Core;
use crate::types::{Payload, ReplicaId};

impl Leader {
    /// Whether everything is replicated to all members, committed and applied, and the group has been idle long enough.
    pub(super) fn may_quiesce<P: Payload>(&self, core: &Core<P>) -> bool {
        let Some(quiesce_after) = core.config.quiesce_after else { return false };
        let last = core.log.last();
        let long_enough = match &self.quiescence {
            // If the members do not all agree within an election timeout, resume heartbeats and start over.
            Quiescence::Requested { since, .. } => core.now < since.after(core.config.election_timeout),
            Quiescence::Awake | Quiescence::Quiesced => core.now >= self.idle_since.after(quiesce_after),
        };
        long_enough
            && self.transfer.is_none()
            && !core.configuration().is_joint()
            && self.reads.count() == 0
            && core.log.durable() == last
            && core.log.applied() == last
            && self.progress.values().all(|progress| progress.matched_counted() == last)
    }

    pub(super) fn request_quiescence<P: Payload>(&mut self, core: &mut Core<P>) {
        if !matches!(self.quiescence, Quiescence::Requested { .. }) {
            self.quiescence = Quiescence::Requested { agreed: BTreeSet::new(), since: core.now };
        }
        let last = core.last_position();
        for id in self.progress.keys() {
            core.send(*id, Body::Quiesce { last_index: last.index, last_term: last.term });
        }
    }

    pub(crate) fn quiesce_reply<P: Payload>(&mut self, core: &mut Core<P>, from: ReplicaId, agrees: bool) {
        let Some(progress) = self.progress.get_mut(&from) else { return };
        progress.last_seen_at = core.now;
        let Quiescence::Requested { agreed, .. } = &mut self.quiescence else { return };
        if !agrees {
            self.idle_since = core.now;
            self.resume_heartbeats(core);
            return;
        }
        agreed.insert(from);
        if self.progress.keys().all(|id| agreed.contains(id)) {
            self.quiescence = Quiescence::Quiesced;
            self.rounds.void();
        }
    }

    /// Resumes heartbeats if the group is quiesced or quiescing.
    pub(crate) fn wake<P: Payload>(&mut self, core: &mut Core<P>) {
        match self.quiescence {
            Quiescence::Awake => {}
            Quiescence::Requested { .. } | Quiescence::Quiesced => {
                self.idle_since = core.now;
                self.resume_heartbeats(core);
            }
        }
    }

    fn resume_heartbeats<P: Payload>(&mut self, core: &mut Core<P>) {
        self.quiescence = Quiescence::Awake;
        // Restart check-quorum, because the followers had no heartbeats to respond to while the group was quiesced.
        for progress in self.progress.values_mut() {
            progress.last_seen_at = core.now;
        }
        self.heartbeat_due = core.now.after(core.config.heartbeat_interval);
        self.beat(core, true);
    }
}
