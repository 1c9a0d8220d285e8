//! The latest burst from each peer core that sends to this one, and which of those cores have fallen silent.
//!
//! Liveness is tracked per core, so that a healthy core cannot hide a stalled one on the same node.

use std::collections::BTreeMap;
use std::time::Duration;

use krita_proto::v1;
use krita_runtime::Instant;

use crate::peers::free_space::FreeSpace;
use crate::peers::peer_clock::PeerClock;
use crate::peers::{ELECTION_TIMEOUT_ASSUMED, PeerCore};

/// After a peer reports a promise, its reports of a longer one are ignored for this long. Bursts can be reordered, so
/// the longer one may be outdated.
const REORDER_WINDOW: Duration = Duration::from_secs(300);

/// The contacts of one core.
#[derive(Default)]
pub(super) struct Contacts {
    by_core: BTreeMap<PeerCore, Contact>,
    /// The cores of nodes that have left the cluster since [`Self::take_silent`], unless they were already silent.
    departed: Vec<PeerCore>,
}

/// The latest burst from one peer core.
#[derive(Clone, Copy)]
pub(super) struct Contact {
    pub(super) at: Instant,
    pub(super) space: FreeSpace,
    pub(super) is_node_full: bool,
    pub(super) is_silent: bool,
    boot_id: u64,
    /// The interval between keep-alives that the peer has announced; 0 if it is well below the election timeout.
    keep_alive_ms: u32,
    clock: PeerClock,
    /// The peer's promise, or [`ELECTION_TIMEOUT_ASSUMED`] if it reported none.
    promise_ms: u32,
    /// When the peer first reported that promise.
    promise_at: Instant,
}

/// What a burst reveals about its sender.
pub struct BurstChanges {
    /// The sender has restarted since its previous burst.
    pub has_restarted: bool,
    /// The sender's promise, if this is its first burst or the promise has changed.
    pub promise: Option<Duration>,
}

impl Contact {
    /// Whether the next burst is late by `tolerance` or more.
    pub(super) fn is_late(&self, now: Instant, tolerance: Duration) -> bool {
        self.at + Duration::from_millis(self.keep_alive_ms.into()) + tolerance <= now
    }

    /// The peer's wall clock minus this node's monotonic clock, wrapping. `None` if the peer is silent or sent no time.
    pub(super) fn clock_base_ms(&self) -> Option<u64> {
        self.clock.base_ms().filter(|_| !self.is_silent)
    }
}

impl Contacts {
    pub(super) fn get(&self, peer: PeerCore) -> Option<&Contact> {
        self.by_core.get(&peer)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (PeerCore, &Contact)> {
        self.by_core.iter().map(|(peer, contact)| (*peer, contact))
    }

    pub(super) fn of_node(&self, node_number: u32) -> impl Iterator<Item = &Contact> {
        self.by_core.range(PeerCore::all_of(node_number)).map(|(_, contact)| contact)
    }

    pub(super) fn is_any_full(&self) -> bool {
        self.by_core.values().any(|contact| contact.space.is_full())
    }

    /// Records a burst from a peer core, and returns what has changed since its previous one.
    #[inline]
    pub(super) fn record(&mut self, peer: PeerCore, burst: &v1::RaftBurst, now: Instant) -> BurstChanges {
        let promise_ms = match burst.election_timeout_ms {
            0 => ELECTION_TIMEOUT_ASSUMED.as_millis() as u32,
            reported => reported,
        };
        let known = self.by_core.get_mut(&peer);
        let clock = known.as_ref().map_or_else(PeerClock::default, |known| known.clock);
        let mut contact = Contact {
            at: now,
            space: FreeSpace::from_burst(burst.headroom, burst.free_bytes),
            is_node_full: burst.node_full,
            is_silent: false,
            boot_id: burst.boot_id,
            keep_alive_ms: burst.keep_alive_ms,
            clock: clock.with_reading(burst.wall_clock_ms, now),
            promise_ms,
            promise_at: now,
        };
        let before = match known {
            Some(known) => {
                let is_reordered = known.promise_ms < promise_ms && now < known.promise_at + REORDER_WINDOW;
                if known.promise_ms == promise_ms || is_reordered {
                    (contact.promise_ms, contact.promise_at) = (known.promise_ms, known.promise_at);
                }
                Some(std::mem::replace(known, contact))
            }
            None => self.by_core.insert(peer, contact),
        };
        let has_promise_changed = before.is_none_or(|before| before.promise_ms != contact.promise_ms);
        BurstChanges {
            has_restarted: before.is_some_and(|before| before.boot_id != contact.boot_id),
            promise: has_promise_changed.then(|| Duration::from_millis(u64::from(contact.promise_ms))),
        }
    }

    /// Returns the cores that have fallen silent or left the cluster since the last call.
    pub(super) fn take_silent(&mut self, now: Instant, election_timeout: Duration) -> Vec<PeerCore> {
        let mut silent = std::mem::take(&mut self.departed);
        for (peer, contact) in &mut self.by_core {
            if !contact.is_silent && contact.is_late(now, election_timeout) {
                contact.is_silent = true;
                silent.push(*peer);
            }
        }
        silent
    }

    /// Forgets the silent cores that have no reason to send, because their last reports would never be updated.
    pub(super) fn forget_silent(&mut self, is_expected: impl Fn(PeerCore) -> bool) {
        self.by_core.retain(|peer, contact| !contact.is_silent || is_expected(*peer));
    }

    /// Forgets the cores of the nodes that have left the cluster.
    pub(super) fn retain_members(&mut self, is_member: impl Fn(u32) -> bool) {
        self.by_core.retain(|peer, contact| {
            let stays = is_member(peer.node_number);
            // Report the core as departed. Nothing else would wake the quiescent groups whose leader was on it.
            self.departed.extend((!stays && !contact.is_silent).then_some(*peer));
            stays
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(750);
    const LEADER: PeerCore = PeerCore { node_number: 2, core: 3 };
    const LEARNER: PeerCore = PeerCore { node_number: 3, core: 0 };

    fn at(milliseconds: u64) -> Instant {
        Instant::default() + Duration::from_millis(milliseconds)
    }

    #[test]
    fn core_is_reported_once_when_its_announced_keep_alive_is_an_election_timeout_late() {
        let mut contacts = Contacts::default();
        contacts.record(LEADER, &v1::RaftBurst::default(), at(0));
        contacts.record(LEARNER, &v1::RaftBurst { keep_alive_ms: 2_000, ..Default::default() }, at(0));
        let silent = [749, 750, 2_749, 2_750, 9_000].map(|now| contacts.take_silent(at(now), TIMEOUT));
        assert_eq!(silent, [vec![], vec![LEADER], vec![], vec![LEARNER], vec![]]);
    }

    #[test]
    fn full_disk_of_a_core_that_no_longer_sends_is_forgotten() {
        let mut contacts = Contacts::default();
        contacts.record(LEADER, &v1::RaftBurst { headroom: 2, ..Default::default() }, at(0));
        contacts.forget_silent(|_| false);
        assert!(contacts.is_any_full(), "its silence must be reported first");
        contacts.take_silent(at(750), TIMEOUT);
        contacts.forget_silent(|peer| peer == LEADER);
        assert!(contacts.is_any_full(), "it still shares a group");
        contacts.forget_silent(|_| false);
        assert!(!contacts.is_any_full());
    }

    #[test]
    fn core_of_a_node_that_has_left_is_reported_as_silent() {
        let mut contacts = Contacts::default();
        contacts.record(LEADER, &v1::RaftBurst::default(), at(0));
        contacts.retain_members(|_| false);
        assert_eq!(contacts.take_silent(at(1), TIMEOUT), [LEADER]);
    }
}
