//! Passes Raft messages from other nodes to their replicas, here or on another core.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use krita_raft::{Body, EntryKind, Message};
use krita_runtime::{CoreId, Runtime};

use crate::base::wire::{GroupMessage, Payload};
use crate::context::Serving;
use crate::context::messages::CoreMessage;
use crate::core::Core;
use crate::machine::command::{CommandError, WriteCommand, is_sound_put};
use crate::meta::replicated::command_bytes;
use crate::meta::{self, node_of, shard_of};
use crate::metrics;
use crate::peers::PeerCore;
use crate::replica::raft_time;

impl<R: Runtime> Core<R> {
    /// Takes in the messages of one burst. `node_number` has been verified: a message whose sender lives on
    /// another node is dropped.
    pub(crate) fn step_messages(self: &Rc<Self>, node_number: u32, messages: Vec<GroupMessage>) {
        let here = self.runtime.core();
        let now = raft_time(self.runtime.now());
        let mut elsewhere: BTreeMap<_, Vec<GroupMessage>> = BTreeMap::new();
        let mut guard = self.replicas.serving_mut();
        let Some(serving) = guard.as_mut() else { return };
        for message in messages {
            match serving.cluster.core_of(message.shard) {
                Some(core) if core == here => self.step_message(serving, now, node_number, message),
                Some(core) => elsewhere.entry(core).or_default().push(message),
                None => {}
            }
        }
        drop(guard);
        for (core, messages) in elsewhere {
            // A full mesh loses them, as a network may.
            let _ = self.mesh.try_send(core, CoreMessage::Raft { node_number, messages });
        }
    }

    fn step_message(
        self: &Rc<Self>,
        serving: &mut Serving<R>,
        now: krita_raft::Time,
        node_number: u32,
        message: GroupMessage,
    ) {
        let known = serving.replicas.get(message.shard).map(|replica| replica.id.0);
        if known != Some(message.message.to.0) {
            return self.on_message_to_stranger(serving, node_number, &message);
        }
        let Some(replica) = serving.replicas.get_mut(message.shard) else { return };
        let message = message.message;
        let is_from_there =
            node_of(message.from).0 == node_number && shard_of(message.from).0 == replica.shard;
        if !is_from_there || !replica.lifecycle().may_step() {
            return;
        }
        if matches!(message.body, Body::Append { .. } | Body::Heartbeat { .. } | Body::Quiesce { .. }) {
            replica.record_leader_contact(self.runtime.now());
        }
        let verified = match replica.machine.meta_state() {
            Some(_) => verify_commands(&message).map_err(|error| error.to_string()),
            None => verify_values(&message).map_err(|error| error.to_string()),
        };
        if let Err(error) = verified {
            tracing::warn!(
                shard = replica.shard,
                node_number,
                error,
                "dropped log entries that were corrupted in transit"
            );
            return;
        }
        metrics::count(&self.metrics.raft_messages_received);
        replica.raft.step(now, message);
        self.replicas.mark_dirty(replica);
    }

    /// A node goes by another election time-out than was known. Its acknowledgements may come by any core.
    pub(crate) fn on_promise(self: &Rc<Self>, node_number: u32, election_timeout: Duration) {
        if !self.peers.set_promise(node_number, election_timeout) {
            return;
        }
        let own = self.running.config().election_timeout;
        if election_timeout != own {
            tracing::warn!(
                node = node_number,
                theirs_ms = election_timeout.as_millis(),
                own_ms = own.as_millis(),
                "another node has a different election_timeout_ms; leases use the shortest value, and elections use \
                 each node's own"
            );
        }
        self.retime();
        for core in (0..self.mesh.cores()).map(CoreId).filter(|core| *core != self.runtime.core()) {
            self.mesh.send(core, CoreMessage::Promise { node_number, election_timeout });
        }
    }

    /// A core of another node has started anew since it was last heard: it has forgotten what it led.
    pub(crate) fn on_peer_restart(&self, peer: PeerCore) {
        let now = self.runtime.now();
        let mut guard = self.replicas.serving_mut();
        let mut orphaned = Vec::new();
        if let Some(serving) = guard.as_mut() {
            self.on_core_death(serving, now, peer);
            self.each_on_core(serving, peer, |replica, id| {
                // Nobody goes on with a snapshot that it has sent a part of.
                if replica.lifecycle().snapshot_sender() == Some(id) {
                    orphaned.push(replica.shard);
                }
            });
        }
        drop(guard);
        self.abandon_incoming(|incoming| orphaned.contains(&incoming.shard()));
    }
}

/// The same for commands of the meta group.
fn verify_commands(message: &Message<Payload>) -> Result<(), meta::CommandError> {
    let Body::Append { entries, .. } = &message.body else { return Ok(()) };
    let mut commands = entries.iter().filter(|entry| entry.kind == EntryKind::Command);
    commands.try_for_each(|entry| command_bytes(&entry.payload.0).map(|_| ()))
}

/// Checks every value against the checksum that was made where it entered the cluster, before it is written here. A
/// command that this version does not understand is let through: it is the state machine that stops at it.
fn verify_values(message: &Message<Payload>) -> Result<(), CommandError> {
    let Body::Append { entries, .. } = &message.body else { return Ok(()) };
    let commands = entries.iter().filter(|entry| entry.kind == EntryKind::Command);
    // Most are simple puts, which need not be decoded.
    for entry in commands.filter(|entry| !is_sound_put(&entry.payload.0)) {
        match WriteCommand::decode(&entry.payload.0) {
            Ok(command) => command.verify_values()?,
            Err(error) if error.from_newer_version() => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
