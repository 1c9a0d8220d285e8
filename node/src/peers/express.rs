//! Second connections to cores of other nodes, for short messages: heartbeats that wait behind a value of many MiB on a
//! slow line come too late, and their shards lose their leader.
//!
//! One is made when something long is sent, and ends a while after. It is used only while the first one is busy.

use std::collections::BTreeMap;
use std::time::Duration;

use krita_net::PeerLink;
use krita_node_base::wire::Queued;
use krita_runtime::{Instant, Runtime};

use crate::peers::PeerCore;

/// What is as long as this may take a slow line for too long.
pub(super) const LONG_BYTES: usize = 256 << 10;

/// How long a second connection stays after the last long frame: on the slowest line that frame has left by then.
const LASTS: Duration = Duration::from_secs(60);

/// How long the system's own buffer may take to empty once nothing waits before it.
const DRAINS: Duration = Duration::from_secs(2);

/// A first connection that passes nothing on for so long is stuck, not slow. Then no heartbeat may pass it: somebody
/// should lead who can send values, too.
const STUCK: Duration = Duration::from_secs(5);

struct Express<R: Runtime> {
    link: PeerLink<R>,
    until: Instant,
    /// The first connection is busy until then at least.
    busy_until: Instant,
    /// What the first connection had written when that last changed, and when that was.
    written: u64,
    moved_at: Instant,
}

/// The second connections of a core.
pub(super) struct ExpressLinks<R: Runtime>(BTreeMap<PeerCore, Express<R>>);

impl<R: Runtime> ExpressLinks<R> {
    pub(super) fn new() -> Self {
        Self(BTreeMap::new())
    }

    /// Whether there is none, as mostly.
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Something long goes to `peer`. False: there is no second connection yet.
    pub(super) fn keep(&mut self, peer: PeerCore, now: Instant) -> bool {
        let Some(express) = self.0.get_mut(&peer) else { return false };
        (express.until, express.busy_until) = (now + LASTS, now + DRAINS);
        true
    }

    pub(super) fn add(&mut self, peer: PeerCore, link: PeerLink<R>, now: Instant) {
        let (until, busy_until) = (now + LASTS, now + DRAINS);
        self.0.insert(peer, Express { link, until, busy_until, written: 0, moved_at: now });
    }

    /// The second connection, if short messages should take it.
    pub(super) fn past(&mut self, peer: PeerCore, first: &PeerLink<R>, now: Instant) -> Option<PeerLink<R>> {
        let express = self.0.get_mut(&peer)?;
        let (written, queued) = (first.bytes_written(), first.queued_bytes());
        if written != express.written || queued == 0 {
            (express.written, express.moved_at) = (written, now);
        }
        if queued >= LONG_BYTES {
            (express.until, express.busy_until) = (now + LASTS, now + DRAINS);
        }
        let is_of_use = now < express.busy_until && now < express.moved_at + STUCK;
        (is_of_use && express.link.is_connected()).then(|| express.link.clone())
    }

    /// Ends those that are not needed any more, and all for which `is_gone` holds.
    pub(super) fn retain(&mut self, now: Instant, is_gone: impl Fn(PeerCore) -> bool) {
        self.0.retain(|peer, express| {
            let stays = now < express.until && !is_gone(*peer);
            if !stays {
                express.link.stop();
            }
            stays
        });
    }
}

/// Puts short messages first, each kind in its order. Returns how many they are.
pub(super) fn short_first(messages: &mut [Queued]) -> usize {
    messages.sort_by_key(Queued::is_append);
    messages.partition_point(|message| !message.is_append())
}
