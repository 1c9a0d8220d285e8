//! Detects a record that can never become final, because a data directory that it names was lost during forming.

use super::{Forming, PeerStatus};
use crate::identity::Member;

impl Forming {
    /// Whether this node holds a record that cannot become final. The caller may then erase the data directory, which
    /// holds no data yet, but must not call [`Forming::step`] again.
    ///
    /// Only the proposer makes a record final, so it decides first. The other nodes follow once its UUID has changed.
    /// Every peer must have responded, because one of them may know that the record became final before the loss.
    pub fn is_stuck(&self) -> bool {
        let Some(state) = self.stored.as_ref().filter(|state| !state.formed && self.pending.is_none()) else {
            return false;
        };
        let peer = |address: &String| match self.seen.get(address)? {
            PeerStatus::Node(node) => Some(node),
            PeerStatus::Unavailable(_) => None,
        };
        let is_lost =
            |member: &Member| peer(&member.address).is_some_and(|node| node.node_uuid != member.node_uuid);
        let members = &state.record.members;
        self.others().all(|address| peer(address).is_some_and(|node| !node.formed))
            && match self.proposes(&state.record) {
                true => members.iter().any(is_lost),
                false => members.first().is_some_and(is_lost),
            }
    }
}
