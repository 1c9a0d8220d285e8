//! Sends and receives a core's Raft messages.
//!
//! All messages for one peer core are sent as one *burst* at the end of a round. Every burst also reports the sender's
//! boot ID, clock, free space, log positions and promise. A keep-alive is a burst without messages.

use std::rc::Rc;

use krita_net::PeerLink;
use krita_node_request::raft_wire;
use krita_node_request::raft_wire::{GroupMessage, Queued};
use krita_proto::frame::FrameKind;
use krita_proto::v1;
use krita_runtime::Instant;

use crate::peers::contacts::BurstChanges;
use crate::peers::express::{BULK_BYTES, LONG_BYTES};
use crate::peers::links::Link;
use crate::peers::{PeerCore, Peers};

/// The most messages to one peer core in one round. Further ones are dropped, which Raft tolerates.
const BURST_MESSAGES_MAX: usize = 65_536;

/// The most bytes in a burst of several messages, so that its frame stays within the size limit.
const BURST_BYTES_MAX: usize = 4 << 20;

/// The capacity, in messages, that a peer core's queue retains between rounds.
const BURST_MESSAGES_RETAINED: usize = 1024;

/// The peer cores that have failed since the last tick.
pub struct PeerFailures {
    /// The cores whose connections were lost. Messages in flight to them may be lost too.
    pub lost: Vec<PeerCore>,
    /// The cores that do not accept a connection.
    pub unreachable: Vec<PeerCore>,
    /// The cores whose keep-alives are an election timeout late, or that have left the cluster.
    pub silent: Vec<PeerCore>,
}

impl Peers {
    /// Queues a message for the core that owns its shard on the given node.
    pub fn queue(&self, node_number: u32, message: GroupMessage) {
        let mut state = self.state.borrow_mut();
        let peer = state.directories.destination(node_number, message.shard, self.runtime.core().0);
        let queue = state.outgoing.entry(peer).or_default();
        if queue.len() < BURST_MESSAGES_MAX {
            queue.push(Queued::new(message));
        }
    }

    /// Sends the queued messages as one burst per peer core, or several if they are very large.
    pub fn flush(&self) {
        let mut outgoing = std::mem::take(&mut self.state.borrow_mut().outgoing);
        for (peer, messages) in outgoing.iter_mut().filter(|(_, messages)| !messages.is_empty()) {
            if let Some(link) = self.link(*peer) {
                link.connection.request_probe();
                match self.express_link(*peer, &link) {
                    None => self.send_all(*peer, &link, &link.connection, messages),
                    Some(express) => {
                        let count = self.state.borrow_mut().express.short_first(*peer, messages);
                        let (short, rest) = messages.split_at(count);
                        self.send_all(*peer, &link, &express, short);
                        self.send_all(*peer, &link, &link.connection, rest);
                    }
                }
            }
            messages.clear();
            if messages.capacity() > BURST_MESSAGES_RETAINED {
                messages.shrink_to(BURST_MESSAGES_RETAINED);
            }
        }
        // Nothing was queued meanwhile, so restoring the map loses no message.
        self.state.borrow_mut().outgoing = outgoing;
    }

    /// Records a burst from a peer core, and returns what has changed since its previous one.
    pub fn on_burst(&self, peer: PeerCore, burst: &v1::RaftBurst) -> BurstChanges {
        let mut state = self.state.borrow_mut();
        if !burst.unsettled {
            state.memory.record(peer.node_number, burst.boot_id, &burst.logs);
        }
        let changes = state.contacts.record(peer, burst, self.runtime.now());
        if changes.has_restarted {
            self.health.forget(peer.node_number);
            // A connection to the previous process fails only when it is written to.
            state.links.of_node(peer.node_number).for_each(|(_, link)| link.hasten_keep_alive());
        }
        changes
    }

    /// Sends the keep-alives that are due, and returns the peer cores that have failed since the last call.
    pub fn tick(&self, now: Instant) -> PeerFailures {
        let mut state = self.state.borrow_mut();
        let (lost, unreachable) = (std::mem::take(&mut state.lost), std::mem::take(&mut state.unreachable));
        let silent = state.contacts.take_silent(now, self.election_timeout.get());
        if !silent.is_empty() {
            // The path may be at fault, which an idle link would not notice.
            let links = silent.iter().filter_map(|peer| state.links.get(*peer));
            links.for_each(|link| link.connection.request_probe());
            state.refresh_at = None;
        }
        let due = state.links.iter().filter(|(_, link)| link.is_keep_alive_due(now));
        let due: Vec<(PeerCore, Rc<Link>)> = due.map(|(peer, link)| (peer, link.clone())).collect();
        state.express.retain(now, |_| false);
        drop(state);
        for (peer, link) in due {
            let express = self.express_link(peer, &link);
            self.send_burst(peer, &link, express.as_ref().unwrap_or(&link.connection), &[]);
            self.keep_alives_sent.update(|count| count + 1);
        }
        PeerFailures { lost, unreachable, silent }
    }

    /// The express link to a peer core, if the regular link is busy.
    fn express_link(&self, peer: PeerCore, regular: &Link) -> Option<PeerLink> {
        let mut state = self.state.borrow_mut();
        // This is on the path of every put, so it avoids reading the clock.
        match state.express.is_empty() {
            true => None,
            false => state.express.bypass(peer, &regular.connection, self.runtime.now()),
        }
    }

    /// Sends messages on `connection`, which is that of `link` or of its express link.
    fn send_all(&self, peer: PeerCore, link: &Link, connection: &PeerLink, mut messages: &[Queued]) {
        if messages.len() == 1 {
            return self.send_burst(peer, link, connection, messages);
        }
        while !messages.is_empty() {
            let mut bytes = 0;
            let fits = messages.iter().take_while(|message| {
                bytes += message.length();
                bytes <= BURST_BYTES_MAX
            });
            // A burst has at least one message, and almost always all of them.
            let (burst, rest) = messages.split_at(fits.count().max(1));
            self.send_burst(peer, link, connection, burst);
            messages = rest;
        }
    }

    fn send_burst(&self, peer: PeerCore, link: &Link, connection: &PeerLink, messages: &[Queued]) {
        let space = self.own_space.get();
        let facts = v1::RaftBurst {
            messages: Vec::new(),
            from_core: u32::from(self.runtime.core().0),
            boot_id: self.input.boot_id,
            headroom: space.number(),
            free_bytes: space.free_bytes,
            logs: self.log_marks.borrow().clone(),
            unsettled: self.unsaved_suspect_marks.get() > 0,
            wall_clock_ms: self.runtime.wall_clock().0,
            election_timeout_ms: u32::try_from(self.promise.get().as_millis()).unwrap_or(u32::MAX),
            keep_alive_ms: link.announced_ms(),
            node_full: self.is_node_full.get(),
        };
        // A burst that cannot be sent is dropped. Raft retransmits its messages.
        let length = raft_wire::burst_length(&facts, messages);
        if length >= LONG_BYTES {
            self.open_express_link(peer);
        }
        if length >= BULK_BYTES {
            self.state.borrow_mut().express.record(peer, messages);
        }
        connection.send_one_way_with(FrameKind::RaftBurst, length, |out| {
            raft_wire::put_burst(out, &facts, messages)
        });
        link.on_burst_sent(self.runtime.now());
    }
}
