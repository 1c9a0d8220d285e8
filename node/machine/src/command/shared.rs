//! A log entry that several steps of transactions share. Since feature version 23.
//!
//! The commands are applied in order, each as if it had an entry of its own: it gets its own version and outcome, and
//! sees the changes of those before it. Only the log index is shared.
//!
//! ```text
//! offset  size  field, little-endian
//!      0     1  format version: 10
//!      1     1  kind: 2
//!      2     8  the log time of the first command
//!     10     -  at least two commands, each after its length (u16)
//! ```
//!
//! A replica cannot wait for the disk in the middle of an entry, so it reads the keys of all commands first, and then
//! updates what it has read with each command's changes. That is why no command may touch a key, which needs the stored
//! value, and no two may name one idempotency record. All values are stored inline.

use bytes::{BufMut, Bytes, BytesMut};
use krita_engine::INLINE_DATA_BYTES_MAX;
use smallvec::SmallVec;

use super::step::Step;
use super::{CommandError, FORMAT_CLOCKED, FORMAT_SHARED, KIND_STEP, Operation, WriteCommand, log_time_of};

/// The longest shared entry. Each further command copies it.
pub const SHARED_BYTES_MAX: usize = 32 << 10;

const HEADER_BYTES: usize = 1 + 1 + 8;
const LENGTH_BYTES: usize = 2;

const _: () = assert!(SHARED_BYTES_MAX <= u16::MAX as usize && SHARED_BYTES_MAX <= INLINE_DATA_BYTES_MAX);

/// The commands of one entry, in order. There is at least one.
pub type Commands = SmallVec<WriteCommand, 1>;

impl WriteCommand {
    /// Whether the command may be in a shared entry. `value_bytes_max` is the longest value to store inline.
    pub fn may_share_entry(&self, value_bytes_max: usize) -> bool {
        let is_simple = |Operation { action, .. }: &Operation| {
            !action.keeps_value() && action.value().is_none_or(|put| put.value.len() <= value_bytes_max)
        };
        // Without the version clock, the commands of one entry would have the same version.
        self.format >= FORMAT_CLOCKED
            && matches!(
                self.step(),
                Some(Step::Prepare(_) | Step::Decide { .. } | Step::Finish { .. } | Step::Forget(_))
            )
            && self.operations.iter().all(is_simple)
    }
}

/// Returns an entry with the commands of `entry`, and then `command`; `None` if that would be too long. The caller must
/// follow the rules of this module.
pub fn share_entry(entry: &[u8], command: &[u8]) -> Option<Bytes> {
    let start_bytes = if is_shared(entry) { 0 } else { HEADER_BYTES + LENGTH_BYTES };
    let length = start_bytes + entry.len() + LENGTH_BYTES + command.len();
    let mut out = (length <= SHARED_BYTES_MAX).then(|| BytesMut::with_capacity(length))?;
    if !is_shared(entry) {
        out.put_slice(&[FORMAT_SHARED, KIND_STEP]);
        out.put_u64_le(log_time_of(entry));
        out.put_u16_le(entry.len() as u16);
    }
    out.put_slice(entry);
    out.put_u16_le(command.len() as u16);
    out.put_slice(command);
    Some(out.freeze())
}

/// The encoded commands of any entry. The malformed rest of a shared one yields a command that does not decode.
pub fn commands_in(payload: &[u8]) -> impl Iterator<Item = &[u8]> {
    let is_shared = is_shared(payload);
    let mut rest = Some(if is_shared { payload.get(HEADER_BYTES..).unwrap_or_default() } else { payload });
    std::iter::from_fn(move || {
        let bytes = rest.take()?;
        if !is_shared {
            return Some(bytes);
        }
        let (length, after) = bytes.split_first_chunk().unwrap_or((&[0; LENGTH_BYTES], &[]));
        let (command, after) = after.split_at_checked(u16::from_le_bytes(*length).into()).unwrap_or_default();
        rest = Some(after).filter(|after| !after.is_empty());
        Some(command)
    })
}

/// Reads the commands of any entry, like [`WriteCommand::decode`].
///
/// # Errors
/// The bytes are corrupt or come from a newer version.
#[inline]
pub fn decode_commands(payload: &Bytes) -> Result<Commands, CommandError> {
    if is_shared(payload) { decode_shared(payload) } else { Ok([WriteCommand::decode(payload)?].into()) }
}

fn decode_shared(payload: &Bytes) -> Result<Commands, CommandError> {
    let (mut commands, mut records) = (Commands::new(), Vec::new());
    for encoded in commands_in(payload) {
        let mut command = WriteCommand::decode(&payload.slice_ref(encoded))?;
        command.operations.iter_mut().for_each(Operation::store_inline);
        records.extend(command.record_keys());
        commands.push(command);
    }
    records.sort_unstable();
    let is_valid = payload.len() <= SHARED_BYTES_MAX
        && commands.len() >= 2
        && commands[0].log_time_ms == log_time_of(payload)
        && commands.iter().all(|command| command.may_share_entry(INLINE_DATA_BYTES_MAX))
        && records.is_sorted_by(|a, b| a < b);
    if is_valid { Ok(commands) } else { Err(CommandError::InvalidSharedEntry) }
}

#[inline]
fn is_shared(payload: &[u8]) -> bool {
    matches!(payload, [FORMAT_SHARED, KIND_STEP, ..])
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::command::fingerprint::{Fingerprint, FingerprintId, TokenTag};
    use crate::command::step::TransactionId;
    use crate::command::{Action, Condition, RequestId, has_operations, regions_of, stores_values};

    fn decide(log_time_ms: u64, operation: Operation) -> WriteCommand {
        let step = Step::Decide { transaction: TransactionId::default(), others: Vec::new(), above: 0 };
        WriteCommand::of_step(log_time_ms, RequestId::default(), vec![operation], step).unwrap().clocked()
    }

    fn put(bytes: usize) -> Operation {
        Operation::put("k".into(), vec![7; bytes].into(), Condition::None)
    }

    fn entry_of(commands: &[WriteCommand]) -> Bytes {
        commands
            .iter()
            .map(WriteCommand::encode)
            .reduce(|entry, next| share_entry(&entry, &next).unwrap())
            .unwrap()
    }

    #[test]
    fn shared_entry_yields_its_commands_and_no_region() {
        let commands =
            [decide(5, Operation::delete("k".into(), Condition::None)), decide(6, put(1)), decide(7, put(2))];
        let entry = entry_of(&commands);
        let decoded = decode_commands(&entry).unwrap();
        assert!(decoded.iter().map(WriteCommand::encode).eq(commands.iter().map(WriteCommand::encode)));
        assert_eq!(decoded[2].operations[0].action.value().unwrap().payload_offset(), 0);
        assert!(stores_values(&entry) && has_operations(&entry) && regions_of(&entry).is_empty());
        assert_eq!((log_time_of(&entry), WriteCommand::decode(&entry).is_err()), (5, true));
        assert_eq!(share_entry(&entry, &decide(8, put(SHARED_BYTES_MAX - 200)).encode()), None);
    }

    #[test]
    fn truncated_entry_is_rejected() {
        let entry = entry_of(&[decide(5, put(1)), decide(6, put(2))]);
        assert!((0..entry.len()).all(|length| decode_commands(&entry.slice(..length)).is_err()));
    }

    #[test]
    fn commands_whose_keys_cannot_be_read_ahead_together_are_rejected() {
        let touch = Operation { action: Action::Touch { ttl_ms: None }, ..put(0) };
        let fingerprint =
            Fingerprint { id: FingerprintId([1; 16]), digest: 1, retain_ms: 1, token: TokenTag(1) };
        let recorded = decide(5, put(1)).with_fingerprint(fingerprint, 9);
        for commands in [[decide(5, put(1)), decide(5, touch)], [recorded.clone(), recorded]] {
            assert_eq!(decode_commands(&entry_of(&commands)), Err(CommandError::InvalidSharedEntry));
        }
    }
}
