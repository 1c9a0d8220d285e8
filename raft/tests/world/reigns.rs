//! Short-lived leaders: they are partitioned right after their election, or crash on one of the first acknowledgements,
//! and each append carries one entry. This makes figure 8 of the Raft paper common: a majority has an entry of an
//! earlier term, while another replica has a conflicting one of a later term. These faults use a separate random
//! generator, so that they do not change the other runs.

use krita_raft::*;

use super::chance::Random;
use super::{Event, MILLISECOND, World};

/// Decides whether this seed has short-lived leaders.
pub(super) fn draw(seed: u64, base: &mut Config) -> Option<Random> {
    let mut chance = Random(seed.wrapping_mul(0x9e6c_63d0_876a_9f55));
    let short_reigns = chance.chance(33).then_some(chance);
    if short_reigns.is_some() {
        base.append_bytes_max = 1;
        base.inflight_messages_max = 1;
    }
    short_reigns
}

/// Whether the message is a follower's acknowledgement of entries.
pub(super) fn is_acknowledgement(message: &Message<Vec<u8>>) -> bool {
    matches!(message.body, Body::AppendReply { result: AppendResult::Accepted { .. }, .. })
}

impl Event {
    /// Whether this event happens even while the replica's process is paused.
    pub(super) fn is_external(&self) -> bool {
        matches!(
            self,
            Event::Client
                | Event::Fault
                | Event::Change
                | Event::Scenario(_)
                | Event::Restart
                | Event::CutInbound
                | Event::Reconnect
        )
    }
}

impl World {
    /// Partitions the new leader before it sends anything, or makes it crash soon.
    pub(super) fn begin_reign(&mut self, id: ReplicaId) {
        let Some(chance) = self.short_reigns.as_mut().filter(|_| !self.healed) else { return };
        let (is_cut_off, crashes) = (chance.chance(50), chance.chance(90));
        let joins = (1000 + chance.below(1500)) * MILLISECOND;
        if is_cut_off {
            self.trace(|| format!("{id} is partitioned on election"));
            let others = self.nodes.keys().copied().filter(|other| *other != id);
            self.cut.extend(others.flat_map(|other| [(id, other), (other, id)]));
            self.at(joins, id, Event::Reconnect);
        }
        self.nodes.get_mut(&id).unwrap().crashes_on_reply = crashes && !is_cut_off;
    }

    /// Lets a leader act on an acknowledgement that it has just received, and then possibly crashes it.
    pub(super) fn may_crash_leader(&mut self, id: ReplicaId) {
        let Some(chance) = self.short_reigns.as_mut().filter(|_| !self.healed) else { return };
        if !self.nodes[&id].crashes_on_reply || !chance.chance(40) {
            return;
        }
        let restart = (1500 + chance.below(2500)) * MILLISECOND;
        self.nodes.get_mut(&id).unwrap().crashes_on_reply = false;
        self.pump(id);
        self.apply(id);
        self.crash(id);
        self.at(restart, id, Event::Restart);
    }
}
