//! What the decision of a transaction needs to know about spread counters. Since feature version 23.
//!
//! The coordinator chooses the cells of adds, and computes the amount of a move. A retry may get other cells after a
//! split, and would find another amount. So the recorded outcome must ignore the cells, and must hold the amount.
//!
//! ```text
//! offset  size  field, little-endian
//!  120, cells:
//!      1     2  the number of cells
//!  121, move:
//!      1     8  the amount, signed
//! ```

use bytes::{BufMut, BytesMut};

use super::{CommandError, Reader, WriteCommand};
use crate::{OperationOutcome, Outcome};

// A note precedes its step, so no step may have these numbers.
const CELLS: u8 = 120;
const MOVED: u8 = 121;

/// Changes how a decision's outcome is recorded, but not its effect on keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CounterNote {
    /// This many operations at the end are adds to cells that the coordinator has chosen. They have no
    /// [rank](crate::ranks), and a failure of one is recorded as its index among them.
    Cells(u16),
    /// The transaction moves this amount. A success has one result, with the amount as its sum.
    Moved(i64),
}

impl CounterNote {
    pub(super) fn encoded_bytes(&self) -> usize {
        match self {
            Self::Cells(_) => 1 + 2,
            Self::Moved(_) => 1 + 8,
        }
    }

    pub(super) fn encode(&self, out: &mut BytesMut) {
        match *self {
            Self::Cells(count) => {
                out.put_u8(CELLS);
                out.put_u16_le(count);
            }
            Self::Moved(amount) => {
                out.put_u8(MOVED);
                out.put_i64_le(amount);
            }
        }
    }

    /// Reads a note if one comes next in `payload`.
    pub(super) fn decode(payload: &[u8], reader: &mut Reader<'_>) -> Result<Option<Self>, CommandError> {
        if !matches!(payload.get(reader.position()), Some(&(CELLS | MOVED))) {
            return Ok(None);
        }
        Ok(Some(match reader.u8("kind of note")? {
            CELLS => Self::Cells(reader.u16("number of cells")?),
            _ => Self::Moved(reader.u64("moved amount")?.cast_signed()),
        }))
    }
}

impl WriteCommand {
    /// Adds a note to a step. Requires feature version 23.
    #[must_use]
    pub fn with_counter_note(self, counter_note: Option<CounterNote>) -> Self {
        assert!(self.step.is_some(), "only a transaction uses spread counters");
        Self { counter_note, ..self }
    }

    /// The number of operations that come before the chosen cells.
    pub(crate) fn operations_before_cells(&self) -> usize {
        let cells = if let Some(CounterNote::Cells(count)) = self.counter_note { count } else { 0 };
        self.operations.len().saturating_sub(cells.into())
    }

    /// The space that the note needs in a session.
    pub(crate) fn noted_result_bytes(&self) -> usize {
        self.counter_note.as_ref().map_or(0, CounterNote::encoded_bytes)
    }

    /// Replaces the results of a move with its amount. The caller must record the outcome afterwards.
    #[inline]
    pub(crate) fn report_moved(&self, outcome: &mut Outcome) {
        if let (Some(CounterNote::Moved(amount)), Outcome::Applied(results)) = (self.counter_note, outcome) {
            let version = results.iter().map(|result| result.version).max().unwrap_or(0);
            *results =
                [OperationOutcome { version, existed: false, sum: Some(amount) }].into_iter().collect();
        }
    }
}
