//! Compresses and decompresses the data blocks of runs with zstd.
//!
//! Each block is one frame, so a lookup decompresses only the block that it reads. The block's checksum covers the
//! stored bytes, and only a [`Checked`] block can be decompressed: zstd never sees what the disk has corrupted.

use std::io;

use bytes::Bytes;

use super::block::Malformed;
use super::envelope::{Checked, Codec, RUN_HEADER_BYTES, set_length};

/// Every replica compresses each value several times, so speed matters more than the last tenth of the size.
const LEVEL: i32 = 1;

/// A block is stored compressed only if that saves `1 / SAVING_DIVISOR` of it, because reads pay for decompression.
const SAVING_DIVISOR: usize = 8;

/// The most blocks that are stored without an attempt, after attempts have failed repeatedly.
const SKIPPED_MAX: u32 = 15;

/// The longest payload of a block of items, whose restart offsets have 16 bits.
const PAYLOAD_BYTES_MAX: u64 = 1 << 16;

/// Compresses the blocks of one run.
pub(super) struct Compressor {
    context: zstd::bulk::Compressor<'static>,
    /// How many attempts in a row have saved too little.
    failures: u32,
    /// How many of the next blocks are stored without an attempt.
    skipped: u32,
}

impl Compressor {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self { context: zstd::bulk::Compressor::new(LEVEL)?, failures: 0, skipped: 0 })
    }

    /// Returns the compressed payload, or `None` if the block should be stored as it is.
    pub(super) fn compress(&mut self, payload: &[u8]) -> Option<Vec<u8>> {
        assert!(payload.len() as u64 <= PAYLOAD_BYTES_MAX, "a reader accepts the block");
        if self.skipped > 0 {
            self.skipped -= 1;
            return None;
        }
        let bytes_max = payload.len() - payload.len() / SAVING_DIVISOR;
        let frame = self.context.compress(payload).ok().filter(|frame| frame.len() <= bytes_max);
        (self.skipped, self.failures) = match frame {
            Some(_) => (0, 0),
            None => (self.failures, SKIPPED_MAX.min(self.failures + 1)),
        };
        frame
    }
}

/// Decompresses blocks. Its context takes over 100 KiB, so the runs of a log share one.
#[derive(Default)]
pub(super) struct Decompressor(zstd::bulk::Decompressor<'static>);

impl Decompressor {
    /// Returns a copy of the block's header and plain payload, which pins no other memory.
    pub(super) fn expand(&mut self, block: &Checked<'_>) -> Result<Bytes, Malformed> {
        let frame = match block.content.codec {
            Codec::None => return Ok(Bytes::copy_from_slice(block.bytes)),
            Codec::Zstd => block.content.payload,
        };
        let length = zstd::zstd_safe::get_frame_content_size(frame).ok().flatten();
        let length = length.filter(|length| *length <= PAYLOAD_BYTES_MAX).ok_or(Malformed)? as usize;
        let mut plain = vec![0; RUN_HEADER_BYTES + length];
        let (header, payload) = plain.split_at_mut(RUN_HEADER_BYTES);
        header.copy_from_slice(&block.bytes[..RUN_HEADER_BYTES]);
        set_length(header, length);
        match self.0.decompress_to_buffer(frame, payload) {
            Ok(written) if written == length => Ok(plain.into()),
            Ok(_) | Err(_) => Err(Malformed),
        }
    }
}

#[cfg(test)]
mod tests {
    use krita_runtime::sim::Random;
    use proptest::prelude::*;

    use super::super::envelope::{BlockKind, Envelope, reopen};
    use super::*;

    fn expand(payload: &[u8]) -> Result<Vec<u8>, Malformed> {
        let content = Envelope { codec: Codec::Zstd, ..Envelope::part(BlockKind::Data, payload) };
        let plain =
            Decompressor::default().expand(&Checked { content, sum: 0, bytes: &[0; RUN_HEADER_BYTES] })?;
        Ok(reopen(&plain).unwrap().1.to_vec())
    }

    #[test]
    fn frame_that_expands_beyond_any_block_is_malformed() {
        let frame = |length| zstd::bulk::compress(&vec![0; length], LEVEL).unwrap();
        assert_eq!(expand(&frame(1 << 16)), Ok(vec![0; 1 << 16]));
        assert_eq!(expand(&frame((1 << 16) + 1)), Err(Malformed));
    }

    #[test]
    fn compression_resumes_soon_after_incompressible_blocks() {
        let (mut compressor, random) = (Compressor::new().unwrap(), Random::new(1));
        let noise: Vec<u8> = (0..4096).map(|_| random.next() as u8).collect();
        assert!((0..500).all(|_| compressor.compress(&noise).is_none()));
        let stored = (0..100).filter(|_| compressor.compress(&[7; 4096]).is_none()).count();
        assert!(stored <= SKIPPED_MAX as usize, "{stored}");
    }

    proptest! {
        #[test]
        fn altered_frame_is_malformed_or_bounded(
            payload in proptest::collection::vec(0u8..4, 200..3000),
            changes in proptest::collection::vec(any::<(prop::sample::Index, u8)>(), 1..4),
        ) {
            let mut frame = Compressor::new().unwrap().compress(&payload).unwrap();
            prop_assert_eq!(expand(&frame), Ok(payload));
            changes.into_iter().for_each(|(at, byte)| *at.get_mut(&mut frame) = byte);
            prop_assert!(expand(&frame).unwrap_or_default().len() as u64 <= PAYLOAD_BYTES_MAX);
        }
    }
}
