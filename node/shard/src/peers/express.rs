//! Express links: second connections to the cores of other nodes, for short messages. On a slow network, a heartbeat
//! that is queued after a value of many MiB arrives too late, and its shard loses its leader.
//!
//! An express link is opened when a large frame is sent, and closed a while later. It is used only while the regular
//! link is busy. The appends of shards without large entries use it too, so that their writes do not wait either.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use krita_net::PeerLink;
use krita_node_request::raft_wire::Queued;
use krita_proto::sharding::ShardNumber;
use krita_runtime::Instant;

use crate::peers::PeerCore;

/// A frame of this size can block a slow link for too long.
pub(super) const LONG_BYTES: usize = 256 << 10;

/// An append of this size keeps its shard off the express link, where it would delay heartbeats.
pub(super) const BULK_BYTES: usize = 16 << 10;

/// How long an express link stays open after the last large frame. That suffices to send the frame on the slowest link.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// How long the kernel's socket buffer may take to drain after the link's own queue is empty.
const DRAIN_TIME: Duration = Duration::from_secs(2);

/// A regular link that writes nothing for this long is stuck, not slow. Heartbeats then stop bypassing it, so that the
/// shards elect a leader that can also send values.
const STUCK_AFTER: Duration = Duration::from_secs(5);

struct Express {
    link: PeerLink,
    until: Instant,
    /// The regular link is busy until at least this time.
    busy_until: Instant,
    /// The regular link's count of bytes written, and when it last made progress.
    written: u64,
    progressed_at: Instant,
    /// The shards whose appends stay on the regular link. A follower rejects an append that has overtaken another, and
    /// the leader then sends both again.
    bulk_shards: BTreeSet<ShardNumber>,
}

/// The express links of one core.
pub(super) struct ExpressLinks(BTreeMap<PeerCore, Express>);

impl ExpressLinks {
    pub(super) fn new() -> Self {
        Self(BTreeMap::new())
    }

    /// Whether no express link is open, which is the common case.
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Keeps the express link to `peer` open for another large frame. Returns false if there is no such link yet.
    pub(super) fn renew(&mut self, peer: PeerCore, now: Instant) -> bool {
        let Some(express) = self.0.get_mut(&peer) else { return false };
        (express.until, express.busy_until) = (now + IDLE_MAX, now + DRAIN_TIME);
        true
    }

    pub(super) fn add(&mut self, peer: PeerCore, link: PeerLink, now: Instant) {
        let (until, busy_until) = (now + IDLE_MAX, now + DRAIN_TIME);
        self.0.insert(
            peer,
            Express { link, until, busy_until, written: 0, progressed_at: now, bulk_shards: BTreeSet::new() },
        );
    }

    /// Records which shards have large appends among these messages.
    pub(super) fn record(&mut self, peer: PeerCore, messages: &[Queued]) {
        if let Some(express) = self.0.get_mut(&peer) {
            let large = messages.iter().filter(|message| message.length() >= BULK_BYTES);
            express.bulk_shards.extend(large.filter_map(Queued::appending_shard));
        }
    }

    /// Moves the messages for the express link first, preserving the order within each group. Returns their number.
    pub(super) fn short_first(&mut self, peer: PeerCore, messages: &mut [Queued]) -> usize {
        self.record(peer, messages);
        let Some(Express { bulk_shards, link, .. }) = self.0.get_mut(&peer) else { return 0 };
        // Many short appends would delay the heartbeats too.
        let short =
            messages.iter().filter(|it| it.appending_shard().is_some_and(|it| !bulk_shards.contains(&it)));
        if link.queued_bytes() + short.map(Queued::length).sum::<usize>() >= 2 * BULK_BYTES {
            bulk_shards.extend(messages.iter().filter_map(Queued::appending_shard));
        }
        let is_bulk =
            |message: &Queued| message.appending_shard().is_some_and(|it| bulk_shards.contains(&it));
        messages.sort_by_key(is_bulk);
        messages.partition_point(|message| !is_bulk(message))
    }

    /// The express link, if short messages should use it to bypass the regular link.
    pub(super) fn bypass(&mut self, peer: PeerCore, regular: &PeerLink, now: Instant) -> Option<PeerLink> {
        let express = self.0.get_mut(&peer)?;
        let (written, queued) = (regular.bytes_written(), regular.queued_bytes());
        if written != express.written || queued == 0 {
            (express.written, express.progressed_at) = (written, now);
        }
        if queued >= LONG_BYTES {
            (express.until, express.busy_until) = (now + IDLE_MAX, now + DRAIN_TIME);
        }
        if now >= express.busy_until {
            express.bulk_shards.clear();
        }
        let is_useful = now < express.busy_until && now < express.progressed_at + STUCK_AFTER;
        (is_useful && express.link.is_connected()).then(|| express.link.clone())
    }

    /// Closes the links that have expired, and those for which `is_gone` returns true.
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
