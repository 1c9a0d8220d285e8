//! Which operation made a write fail, and the two bytes that store this in commands, sessions and idempotency records.
//!
//! | Value | Meaning |
//! |---|---|
//! | 0 to 9,999 | [`FailedOperation::Index`] |
//! | 10,000 to 29,999 | [`FailedOperation::Rank`] |
//! | `0x8000` plus 0 to 9,999 | [`FailedOperation::InRequest`] |
//! | `0xfffe` | [`FailedOperation::Divided`] |
//! | `0xffff` | [`FailedOperation::Settled`] |

use crate::command::OPERATIONS_MAX;
use crate::ranks::RANKS;

/// The operation whose condition or add failed, or the reason why a write was rejected although no operation failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FailedOperation {
    /// An index into the command's operations. For a transaction, these are the operations in the anchor's slice, or
    /// its [chosen cells](crate::command::CounterNote::Cells) if it has any.
    Index(u16),
    /// A rank, which locates the operation relative to the transaction's anchor; see [`ranks`](crate::ranks).
    Rank(u16),
    /// A position in the client's request.
    InRequest(u16),
    /// No operation failed. The batch's slice is divided between shards, so its writes are applied one by one and never
    /// together. Only an idempotency record stores this variant.
    Divided,
    /// No operation failed: the write was settled as not applied before it arrived.
    Settled,
}

/// The bit that marks a position in the client's request.
pub const IN_REQUEST: u16 = 0x8000;
const DIVIDED: u16 = u16::MAX - 1;
const SETTLED: u16 = u16::MAX;

const _: () = {
    assert!(OPERATIONS_MAX <= RANKS.start && RANKS.end <= IN_REQUEST as usize);
    assert!(IN_REQUEST as usize + OPERATIONS_MAX <= DIVIDED as usize);
};

impl FailedOperation {
    /// The stored form.
    #[inline]
    pub const fn encode(self) -> u16 {
        match self {
            Self::Index(number) | Self::Rank(number) => number,
            Self::InRequest(position) => position | IN_REQUEST,
            Self::Divided => DIVIDED,
            Self::Settled => SETTLED,
        }
    }

    /// Reads the stored form. A value that the module's table does not list decodes to an index or a position that is
    /// too high for any request.
    pub fn decode(stored: u16) -> Self {
        match stored {
            SETTLED => Self::Settled,
            DIVIDED => Self::Divided,
            IN_REQUEST.. => Self::InRequest(stored & !IN_REQUEST),
            _ if RANKS.contains(&usize::from(stored)) => Self::Rank(stored),
            _ => Self::Index(stored),
        }
    }

    /// The index, rank or position. For `Divided` and `Settled`, returns a number beyond the end of every request.
    pub fn number(self) -> usize {
        usize::from(self.encode() & !IN_REQUEST)
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::Outcome;
    use crate::sessions::{decode_outcome, encode_outcome};

    #[test]
    fn failed_operation_keeps_its_released_encoding() {
        for (operation, [low, high]) in [
            (FailedOperation::Index(0), [0x00, 0x00]),
            (FailedOperation::Index(9_999), [0x0f, 0x27]),
            (FailedOperation::Rank(10_000), [0x10, 0x27]),
            (FailedOperation::Rank(29_999), [0x2f, 0x75]),
            (FailedOperation::InRequest(0), [0x00, 0x80]),
            (FailedOperation::InRequest(9_999), [0x0f, 0xa7]),
            (FailedOperation::Divided, [0xfe, 0xff]),
            (FailedOperation::Settled, [0xff, 0xff]),
        ] {
            let outcome = Outcome::ConditionFailed { operation, current_version: 7 };
            let mut stored = BytesMut::new();
            encode_outcome(0, &outcome, &mut stored);
            assert_eq!(stored[..], [2, low, high, 7, 0, 0, 0, 0, 0, 0, 0], "{operation:?}");
            assert_eq!(decode_outcome(&stored), Some(outcome));
        }
    }

    #[test]
    fn every_stored_value_round_trips_through_decode_and_encode() {
        for stored in 0..=u16::MAX {
            assert_eq!(FailedOperation::decode(stored).encode(), stored);
        }
    }
}
