//! How an archived history keeps a value too large for one record: the change's own record omits it, and further
//! records of the same transaction hold its **pieces**. Those are trimmed and transferred like any record. Readers skip
//! them, and ask for them only when the key no longer has the value, so no page or buffer grows.
//!
//! A piece is the value's length (u32, little-endian), its own offset in the value (u32), and its bytes.

use bytes::{Buf, Bytes};
use krita_proto::routing::VALUE_BYTES_MAX;
use krita_proto::v1;
use smallvec::SmallVec;

use super::record::{COPIED_VALUE_BYTES_MAX, Event};

const HEADER_BYTES: usize = 4 + 4;
const PIECE_BYTES_MAX: usize = COPIED_VALUE_BYTES_MAX - HEADER_BYTES;

/// Whether a record that the [`Assembler`](super::Assembler) returned is a piece, and not a change.
pub fn is_piece(record: &v1::Change) -> bool {
    record.kind == v1::ChangeKind::Unspecified as i32
}

/// Joins the pieces of one value.
#[derive(Default)]
pub struct LargeValue(Vec<u8>);

impl LargeValue {
    /// Takes a piece, and returns the value if that completes it. Ignores a piece that is not the next one, because a
    /// shard may store a piece twice after a transfer.
    pub fn push(&mut self, mut piece: &[u8]) -> Option<Bytes> {
        let (length, offset) = (piece.try_get_u32_le().ok()? as usize, piece.try_get_u32_le().ok()? as usize);
        if offset != self.0.len() || offset + piece.len() > length.min(VALUE_BYTES_MAX) {
            return None;
        }
        self.0.extend_from_slice(piece);
        (self.0.len() == length).then(|| std::mem::take(&mut self.0).into())
    }
}

/// Moves each large value into pieces. They follow all changes, so that a change has the same ordinal on a replica that
/// could not read some touched value.
pub(super) fn divide_large_values(events: &mut SmallVec<(Bytes, Event), 1>) {
    for index in 0..events.len() {
        let (key, Event::Put { value, .. }) = &mut events[index] else { continue };
        let Some(value) = value.take_if(|value| value.len() > COPIED_VALUE_BYTES_MAX) else { continue };
        let (key, length) = (key.clone(), (value.len() as u32).to_le_bytes());
        for (offset, bytes) in (0u32..).step_by(PIECE_BYTES_MAX).zip(value.chunks(PIECE_BYTES_MAX)) {
            events.push((key.clone(), Event::Piece([&length, &offset.to_le_bytes(), bytes].concat().into())));
        }
    }
}
