//! Compresses the log entries of imports, so that a split or a merge writes and replicates a third of the bytes.
//!
//! A compressed entry starts like any step, with its format, kind and log time. One zstd frame with the command's whole
//! plain encoding follows. The index cannot point into that, so every replica stores the values inline.

use bytes::Bytes;
use krita_engine::INLINE_DATA_BYTES_MAX;

use super::{CommandError, FORMAT_COMPRESSED, KIND_STEP, WriteCommand};

const HEADER_BYTES: usize = 1 + 1 + 8;
const LEVEL: i32 = 1;

/// The longest plain encoding. Queues of entries are bounded by their stored bytes, and a replica decodes ahead.
const PLAIN_BYTES_MAX: usize = 256 << 10;

/// For the same reason, zeros pad an entry to this part of its plain length.
const RATIO_MAX: usize = 16;

/// Whether the values of an encoded command are compressed, and thus have no region in it.
#[inline]
pub fn is_compressed(payload: &[u8]) -> bool {
    matches!(payload, [FORMAT_COMPRESSED, KIND_STEP, ..])
}

impl WriteCommand {
    /// Like [`Self::encode`], but compresses an import if that saves an eighth. Requires feature version 21.
    pub fn encode_compressed(&self) -> Bytes {
        let plain = self.encode();
        if self.may_be_compressed()
            && plain.len() <= PLAIN_BYTES_MAX
            && let Ok(frame) = zstd::bulk::compress(&plain, LEVEL)
            && HEADER_BYTES + frame.len() <= plain.len() - plain.len() / 8
        {
            let padding = vec![0; (plain.len() / RATIO_MAX).saturating_sub(frame.len())];
            return [&[FORMAT_COMPRESSED], &plain[1..HEADER_BYTES], &frame, &padding].concat().into();
        }
        plain
    }

    #[cold]
    pub(super) fn decode_compressed(payload: &[u8]) -> Result<Self, CommandError> {
        let expand = || {
            let (header, frame) = payload.split_at_checked(HEADER_BYTES)?;
            let frame = frame.get(..zstd::zstd_safe::find_frame_compressed_size(frame).ok()?)?;
            let length = usize::try_from(zstd::zstd_safe::get_frame_content_size(frame).ok()??).ok()?;
            let plain = zstd::bulk::decompress(frame, length.min(PLAIN_BYTES_MAX)).ok()?;
            (!is_compressed(&plain) && plain.get(1..HEADER_BYTES)? == &header[1..]).then_some(plain)
        };
        let command = Self::decode(&expand().ok_or(CommandError::InvalidTransferStep)?.into())?;
        command.may_be_compressed().then_some(command).ok_or(CommandError::InvalidTransferStep)
    }

    fn may_be_compressed(&self) -> bool {
        let mut values = self.operations.iter().filter_map(|operation| operation.action.value());
        self.transfer().is_some()
            && !self.operations.is_empty()
            && values.all(|put| put.value.len() <= INLINE_DATA_BYTES_MAX)
    }
}

#[cfg(test)]
mod tests {
    use krita_engine::Deadline;
    use krita_proto::sharding::ShardNumber;
    use proptest::prelude::*;

    use super::super::transfer::{ImportBatch, KeyState, TransferId, TransferStep};
    use super::super::{log_time_of, regions_of, stores_values};
    use super::*;

    fn import(keys: u8, value_bytes: usize) -> WriteCommand {
        let (mut batch, state) = (ImportBatch::default(), KeyState { version: 1, deadline: Deadline::NONE });
        (0..keys).for_each(|key| batch.put(vec![key].into(), vec![key; value_bytes].into(), 0, state));
        let (action, puts) = batch.finish(0, Bytes::new());
        let step = TransferStep { id: TransferId(1), shard: ShardNumber(1), slice_count: 1, action };
        WriteCommand::of_transfer(77, step, puts).unwrap()
    }

    #[test]
    fn compressed_import_is_the_same_command_without_regions() {
        let (command, payload) = (import(7, 32 << 10), import(7, 32 << 10).encode_compressed());
        assert!(payload.len() / 1024 == 14 && stores_values(&payload) && regions_of(&payload).is_empty());
        assert_eq!((log_time_of(&payload), WriteCommand::decode(&payload)), (77, Ok(command)));
    }

    #[test]
    fn import_beyond_a_limit_is_neither_compressed_nor_accepted_so() {
        for command in [import(1, (32 << 10) + 1), import(8, 32 << 10)] {
            let plain = command.encode();
            assert_eq!(command.encode_compressed(), plain);
            let frame = zstd::bulk::compress(&plain, LEVEL).unwrap();
            let payload = [&[FORMAT_COMPRESSED], &plain[1..HEADER_BYTES], &frame].concat();
            assert_eq!(WriteCommand::decode(&payload.into()), Err(CommandError::InvalidTransferStep));
        }
    }

    proptest! {
        #[test]
        fn altered_entry_is_an_error_or_bounded(at: prop::sample::Index, byte: u8) {
            let mut payload = import(5, 600).encode_compressed().to_vec();
            *at.get_mut(&mut payload) = byte;
            prop_assert!(WriteCommand::decode(&payload.into()).map_or(0, |it| it.encoded_bytes()) <= PLAIN_BYTES_MAX);
        }
    }
}
