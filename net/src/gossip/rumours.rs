//! The retransmission queue for news. It has at most one entry per node, so it cannot outgrow the member table. The
//! least sent entry goes first, and is dropped after enough transmissions.

use std::collections::{BTreeMap, BTreeSet};

use super::member::NodeUuid;
use super::random::Random;

/// A queue for one kind of news. It stores only UUIDs; the content is looked up when a message is sent.
#[derive(Clone, Default, Debug)]
pub(super) struct Rumours {
    sent: BTreeMap<NodeUuid, Key>,
    order: BTreeSet<(Key, NodeUuid)>,
}

/// The sort key of an entry: how many times it was sent, then a random number so that nodes do not all send the same
/// news first.
type Key = (u32, u64);

impl Rumours {
    /// Adds news about a node. It counts as having been sent `sent` times already.
    pub(super) fn add(&mut self, about: NodeUuid, sent: u32, random: &mut Random) {
        let key = (sent, random.next());
        if let Some(old) = self.sent.insert(about, key) {
            self.order.remove(&(old, about));
        }
        self.order.insert((key, about));
    }

    pub(super) fn remove(&mut self, about: NodeUuid) {
        if let Some(old) = self.sent.remove(&about) {
            self.order.remove(&(old, about));
        }
    }

    /// Counts one transmission, and drops the entry after `times_max`.
    pub(super) fn sent(&mut self, about: NodeUuid, times_max: u32) {
        let Some(&(sent, tie)) = self.sent.get(&about) else { return };
        self.remove(about);
        if sent + 1 < times_max {
            self.sent.insert(about, (sent + 1, tie));
            self.order.insert(((sent + 1, tie), about));
        }
    }

    pub(super) fn contains(&self, about: NodeUuid) -> bool {
        self.sent.contains_key(&about)
    }

    /// Returns the nodes that have news, least sent first.
    pub(super) fn iter(&self) -> impl Iterator<Item = NodeUuid> + '_ {
        self.order.iter().map(|&(_, about)| about)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.sent.is_empty()
    }
}
