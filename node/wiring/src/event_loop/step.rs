//! Passes Raft messages from other nodes to their replicas, on this core or another.

use std::collections::BTreeMap;

use krita_node_machine::command::{CommandError, WriteCommand, commands_in, is_sound_put, is_sound_step};
use krita_node_metadata as meta;
use krita_node_metadata::replicated::command_bytes;
use krita_node_metadata::{node_of, shard_of};
use krita_node_request::core_messages::CoreMessage;
use krita_node_request::metrics;
use krita_node_request::raft_wire::{GroupMessage, Payload};
use krita_node_shard::handles::Serving;
use krita_node_shard::replica::raft_time;
use krita_raft::{Body, EntryKind, Message};

use crate::event_loop::Core;

impl Core {
    /// Steps the messages of one burst. `node_number` is authenticated, so a message that claims to come from a replica
    /// on another node is dropped.
    pub(crate) fn step_messages(&self, node_number: u32, messages: Vec<GroupMessage>) {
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
            // If the queue is full, the messages are dropped, which Raft tolerates.
            let _ = self.mesh.try_send(core, CoreMessage::Raft { node_number, messages });
        }
    }

    fn step_message(
        &self,
        serving: &mut Serving,
        now: krita_raft::Time,
        node_number: u32,
        message: GroupMessage,
    ) {
        // A message for an unknown replica could create one.
        if self.meta.is_held() && message.shard != meta::META_SHARD {
            return;
        }
        let known = serving.replicas.get(message.shard).map(|replica| replica.id().0);
        if known != Some(message.message.to.0) {
            return self.replication.membership.on_message_for_unknown(serving, node_number, &message);
        }
        let Some(replica) = serving.replicas.get_mut(message.shard) else { return };
        let message = message.message;
        let is_sender_valid =
            node_of(message.from).0 == node_number && shard_of(message.from) == replica.shard();
        if !is_sender_valid || !replica.lifecycle().may_step() {
            return;
        }
        if matches!(message.body, Body::Append { .. } | Body::Heartbeat { .. } | Body::Quiesce { .. }) {
            replica.group_mut().record_leader_contact(self.runtime.now());
        }
        if replica.refuses_appends() && matches!(message.body, Body::Append { .. }) {
            return;
        }
        let verified = match replica.machine().meta_state() {
            Some(_) => verify_commands(&message).map_err(|error| error.to_string()),
            None => verify_values(&message).map_err(|error| error.to_string()),
        };
        if let Err(error) = verified {
            tracing::warn!(
                shard = replica.shard().0,
                node_number,
                error,
                "dropped log entries that were corrupted in transit"
            );
            return;
        }
        metrics::count(&self.metrics.raft_messages_received);
        if !self.replicas.flow().admit(replica.shard(), replica.raft(), &message.body) {
            return;
        }
        replica.raft_mut().step(now, message);
        self.replicas.mark_dirty(replica);
    }
}

/// Verifies the checksums of the meta group's commands.
fn verify_commands(message: &Message<Payload>) -> Result<(), meta::CommandError> {
    let Body::Append { entries, .. } = &message.body else { return Ok(()) };
    let mut commands = entries.iter().filter(|entry| entry.kind == EntryKind::Command);
    commands.try_for_each(|entry| command_bytes(&entry.payload.0).map(|_| ()))
}

/// Verifies each value, before it is written, against the checksum that was computed when it entered the cluster. A
/// command from a newer version passes this check, and stops the state machine when it is applied.
fn verify_values(message: &Message<Payload>) -> Result<(), CommandError> {
    let Body::Append { entries, .. } = &message.body else { return Ok(()) };
    for Payload(payload) in entries.iter().filter(|it| it.kind == EntryKind::Command).map(|it| &it.payload) {
        // Most commands have one simple put, and need not be decoded.
        for command in commands_in(payload).filter(|it| !is_sound_put(it) && !is_sound_step(it)) {
            match WriteCommand::decode(&payload.slice_ref(command)) {
                Ok(command) => command.verify_values()?,
                Err(error) if error.from_newer_version() => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(())
}
