//! The meta group's replicated state machine: the format of shard 0's entries, how they are applied, and how the state
//! is stored in checkpoints and snapshots.
//!
//! ```text
//! payload of a command entry of shard 0, little-endian
//! offset  size  field
//!      0     1  0x4d: no write command of a data shard begins like this
//!      1     1  format: 1, or 2 from feature version 19
//!      2     4  CRC-32 of the rest
//!      6        in format 2: the annotation (`super::events`), preceded by its length as a varint
//!               the command (`super::wire`)
//!
//! the machine in a checkpoint
//!      0     1  format: 1
//!      1     8  state hash
//!      9        the state (`super::snapshot`)
//! ```
//!
//! The state is copy-on-write. The cores keep the version that they were given, and the next command changes a copy.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use krita_proto::v1;
use prost::Message;
use twox_hash::XxHash3_64;

use crate::command::Command;
use crate::refusal::{Effect, Outcome};
use crate::snapshot::{META_BYTES_MAX, SnapshotError};
use crate::state::MetaState;
use crate::wire::CommandError;

const ENTRY_MAGIC: u8 = 0x4d;
const ENTRY_FORMAT: u8 = 1;
const ENTRY_FORMAT_ANNOTATED: u8 = 2;
const ENTRY_HEADER_BYTES: usize = 6;

const MACHINE_FORMAT: u8 = 1;
const MACHINE_HEADER_BYTES: usize = 9;

/// The maximum size of an encoded machine.
pub const META_MACHINE_BYTES_MAX: usize = MACHINE_HEADER_BYTES + META_BYTES_MAX;

/// The machine of shard 0.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MetaMachine {
    state: Arc<MetaState>,
    /// A rolling hash that is equal on all replicas that have applied the same entries.
    state_hash: u64,
}

impl MetaMachine {
    /// The machine of a cluster that has just been formed.
    pub fn new(genesis: Arc<MetaState>) -> Self {
        Self { state: genesis, state_hash: 0 }
    }

    /// The state as of the last entry applied.
    pub fn state(&self) -> &Arc<MetaState> {
        &self.state
    }

    /// Rolling hash over every entry applied and what it did.
    pub fn state_hash(&self) -> u64 {
        self.state_hash
    }

    /// Applies the command of the entry at `index`.
    pub fn apply(
        &mut self,
        index: u64,
        command: &Command,
        annotation: Option<v1::MetaAnnotation>,
    ) -> Outcome {
        let state = Arc::make_mut(&mut self.state);
        let outcome = match annotation.as_ref().and_then(|annotation| annotation.change) {
            Some(record) => state.apply_once(index, command, record),
            None => state.apply(index, command),
        };
        if let Some(annotation) = annotation {
            state.annotate(&outcome, annotation);
        }
        let effect = match &outcome {
            Ok(Effect::Changed) => 1,
            Ok(Effect::Unchanged) => 2,
            Ok(Effect::Joined { number, .. }) => 3 | u64::from(number.0) << 8,
            Ok(Effect::AlreadyMember { number }) => 4 | u64::from(number.0) << 8,
            Ok(Effect::JobStarted { job, .. }) => 5 | job.0 << 8,
            Err(_) => 6,
        };
        self.mix(index, effect, &command.encode());
        outcome
    }

    /// Applies an entry that carries no command.
    pub fn pass(&mut self, index: u64) {
        Arc::make_mut(&mut self.state).pass(index);
    }

    fn mix(&mut self, index: u64, effect: u64, command: &[u8]) {
        let facts = [index, effect, self.state.map().epoch(), u64::from(self.state.feature().0)];
        let mut bytes = [0; 32];
        for (place, fact) in bytes.as_chunks_mut().0.iter_mut().zip(facts) {
            *place = fact.to_le_bytes();
        }
        let hash = XxHash3_64::oneshot_with_seed(self.state_hash, &bytes);
        self.state_hash = XxHash3_64::oneshot_with_seed(hash, command);
    }

    /// The machine's part of a checkpoint or snapshot, at most [`META_MACHINE_BYTES_MAX`] bytes.
    pub fn encode(&self) -> Bytes {
        let state = self.state.encode();
        let mut out = BytesMut::with_capacity(MACHINE_HEADER_BYTES + state.len());
        out.put_u8(MACHINE_FORMAT);
        out.put_u64_le(self.state_hash);
        out.put_slice(&state);
        out.freeze()
    }

    /// Reads what [`MetaMachine::encode`] wrote.
    ///
    /// # Errors
    /// The bytes are corrupt or have an unknown format.
    pub fn decode(bytes: &[u8]) -> Result<Self, SnapshotError> {
        let (header, state) = bytes
            .split_first_chunk::<MACHINE_HEADER_BYTES>()
            .ok_or(SnapshotError("the data is truncated"))?;
        let [format, hash @ ..] = *header;
        if format != MACHINE_FORMAT {
            return Err(SnapshotError("its format is unknown to this version"));
        }
        Ok(Self { state: Arc::new(MetaState::decode(state)?), state_hash: u64::from_le_bytes(hash) })
    }
}

/// The payload of an entry that carries a command. An annotation requires [`MetaState::records_events`].
pub fn entry_of(command: &Command, annotation: Option<&v1::MetaAnnotation>) -> Bytes {
    let mut body = annotation.map(Message::encode_length_delimited_to_vec).unwrap_or_default();
    body.extend_from_slice(&command.encode());
    let mut out = BytesMut::with_capacity(ENTRY_HEADER_BYTES + body.len());
    out.put_u8(ENTRY_MAGIC);
    out.put_u8(if annotation.is_some() { ENTRY_FORMAT_ANNOTATED } else { ENTRY_FORMAT });
    out.put_u32_le(crc32fast::hash(&body));
    out.put_slice(&body);
    out.freeze()
}

/// The bytes of the annotation and the command in an entry's payload.
///
/// # Errors
/// The payload is corrupt or has an unknown format.
pub fn command_bytes(payload: &[u8]) -> Result<&[u8], CommandError> {
    let (header, command) = payload
        .split_first_chunk::<ENTRY_HEADER_BYTES>()
        .ok_or(CommandError::Unknown("the log entry is truncated"))?;
    let [magic, format, checksum @ ..] = *header;
    if magic != ENTRY_MAGIC || ![ENTRY_FORMAT, ENTRY_FORMAT_ANNOTATED].contains(&format) {
        return Err(CommandError::Unknown("the log entry has an unknown format"));
    }
    if u32::from_le_bytes(checksum) != crc32fast::hash(command) {
        return Err(CommandError::Unknown("its checksum does not match"));
    }
    Ok(command)
}

/// The command in an entry's payload, and its annotation.
///
/// # Errors
/// This version would not have written the payload. A replica stops at such an entry.
pub fn decode_entry(payload: &[u8]) -> Result<(Command, Option<v1::MetaAnnotation>), CommandError> {
    let body = command_bytes(payload)?;
    if payload[1] == ENTRY_FORMAT {
        return Ok((Command::decode(body)?, None));
    }
    let unknown = CommandError::Unknown("its annotation is unknown to this version");
    let Ok(annotation) = v1::MetaAnnotation::decode_length_delimited(body) else { return Err(unknown) };
    let command = body.strip_prefix(&annotation.encode_length_delimited_to_vec()[..]).ok_or(unknown)?;
    Ok((Command::decode(command)?, Some(annotation)))
}

#[cfg(test)]
mod tests {
    use krita_node_machine::command::regions_of;

    use super::*;
    use crate::Setting;
    use crate::testing::formed;
    use crate::types::Version;

    fn set(value: u64, expected: u64) -> Command {
        Command::SetSetting { setting: Setting::MovesMax, value, expected: Version(expected) }
    }

    #[test]
    fn entry_round_trips_and_corruption_is_detected() {
        for annotation in [None, Some(v1::MetaAnnotation { at_ms: 5, event: None, change: None })] {
            let payload = entry_of(&set(7, 0), annotation.as_ref());
            assert_eq!(decode_entry(&payload), Ok((set(7, 0), annotation)));
            assert!(regions_of(&payload).is_empty(), "the log finds no values in it");
            for position in 0..payload.len() {
                for flipped in [1, 3] {
                    let mut corrupt = payload.to_vec();
                    corrupt[position] ^= flipped;
                    assert!(decode_entry(&corrupt).is_err(), "byte {position}");
                }
                assert!(decode_entry(&payload[..position]).is_err(), "cut at {position}");
            }
        }
    }

    #[test]
    fn restored_machine_behaves_like_the_original() {
        let mut machine = MetaMachine::new(Arc::new(formed(3, 8, 3)));
        machine.pass(1);
        assert!(machine.apply(2, &set(7, 0), None).is_ok());
        let handed_out = machine.state().clone();
        let mut restored = MetaMachine::decode(&machine.encode()).expect("its own bytes");
        assert_eq!(restored, machine);
        for machine in [&mut machine, &mut restored] {
            assert!(machine.apply(3, &set(8, 0), None).is_err(), "the version is stale");
            assert!(machine.apply(4, &set(8, 2), None).is_ok());
        }
        assert_eq!(restored, machine);
        assert_eq!(handed_out.settings().get(Setting::MovesMax), 7, "a shared state is immutable");
        assert!(MetaMachine::decode(&machine.encode()[..20]).is_err());
    }

    #[test]
    fn state_hash_depends_on_commands_and_outcomes() {
        let hash = |value: u64, refused: bool| {
            let mut machine = MetaMachine::new(Arc::new(formed(3, 8, 3)));
            let _ = machine.apply(1, &set(value, u64::from(refused)), None);
            machine.state_hash()
        };
        assert_eq!(hash(7, false), hash(7, false));
        assert_ne!(hash(7, false), hash(8, false));
        assert_ne!(hash(7, false), hash(7, true));
    }
}
