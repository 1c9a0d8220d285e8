//! Which hash range a shard owns, as replicated state. `krita_node_cluster::transfer` describes the design.
//!
//! The state machine alone knows what its shard owns; a shard map is only a hint. A command for anything else gets
//! [`Outcome::NotOwner`](crate::Outcome::NotOwner). A shard can also store **foreign** keys: those that it is
//! importing, those of a range that it has sealed, and **leftovers**, which wait to be purged.
//!
//! A **transfer** moves a range from a source to a target. Each step is one log entry, and changes the [`Stage`]:
//!
//! ```text
//! source:  Offer -> Offered -+- Seal -> Sealed - Release -> Released, with leftovers
//!                            +- Cancel -> Cancelled
//! target:  Accept -> Importing -+- TakeOver -> TakenOver
//!                               +- Abandon -> Abandoned, with leftovers
//! ```
//!
//! At most one shard owns a position: the source stops at `Seal`, which excludes `Cancel`, and the target starts at
//! `TakeOver`, which only a sealed source can build. Steps may be late or duplicated. Each names its transfer, and a
//! shard ignores those of transfers before its last. No transfer starts while there are leftovers, so a key that was
//! deleted elsewhere cannot reappear when its range returns.

use bytes::{BufMut, Bytes, BytesMut};
use krita_proto::placement::{KeyPlacement, PlacedRange};
use krita_proto::ring::HashRange;
use krita_proto::sharding::SliceNumber;

use crate::MachineError;
use crate::command::transfer::{
    CURSOR_BYTES_MAX, Outgoing, RANGE_BYTES, TransferId, put_optional_range, put_range, take_optional_range,
    take_range,
};
use crate::command::{CommandError, Reader};
use crate::indexes::{put_string, take_string};
use crate::sessions::UNSLICED;

mod guard;
pub mod journal;
mod predicate;
mod seed;
mod steps;
#[cfg(test)]
mod tests;

pub use predicate::decode_predicate;

/// The maximum size of the encoded state, in bytes.
pub(super) const OWNERSHIP_BYTES_MAX: usize =
    4 + (1 + RANGE_BYTES) + 8 + (1 + RANGE_BYTES + 8 + 2 + CURSOR_BYTES_MAX) + (8 + 2 + CURSOR_BYTES_MAX);

/// The hash range that a shard owns, and its role in transfers. The default describes a **plain** shard: one whose
/// number is that of its slice, and that has never applied a transfer step. A plain shard does not know its slice, and
/// treats every key that it receives as its own.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Ownership {
    /// `None` for a plain shard.
    state: Option<Box<State>>,
    placement: KeyPlacement,
}

impl Default for Ownership {
    fn default() -> Self {
        Self { state: None, placement: KeyPlacement::WholeKey }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct State {
    slice_count: u32,
    owned: Option<HashRange>,
    /// The highest transfer id that the shard has seen.
    last_transfer: TransferId,
    /// The stage of `last_transfer`.
    stage: Stage,
    /// The progress of the purge, if there are leftovers. Always `None` while a transfer is in progress.
    leftovers: Option<Leftovers>,
}

/// The stage of a shard's last transfer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Stage {
    /// The shard has not taken part in a transfer, or has reopened its last one.
    None,
    /// The source owns the range, and journals its changes.
    Offered(Outgoing),
    /// The source no longer owns the range, and keeps its keys and its journal unchanged.
    Sealed(Outgoing),
    /// The target is importing the range, and stores a part of it.
    Importing(Incoming),
    /// The transfer was cancelled, and the source has kept the range.
    Cancelled,
    /// The source has released the range to the target.
    Released,
    /// The target owns the range.
    TakenOver,
    /// The target has discarded the import.
    Abandoned,
    /// A forced recovery has set the shard's range.
    Reset,
}

/// A range that a target is importing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Incoming {
    /// The range.
    pub range: HashRange,
    /// The number of imports applied, which is the sequence of the next one.
    pub imports: u64,
    /// The cursor of the last import; empty before the first.
    pub cursor: Bytes,
}

/// The progress of a purge, which deletes every stored key that the shard does not own.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Leftovers {
    /// The log index at which this struct last changed; never 0. The next purge step must carry this number.
    pub round: u64,
    /// The keys from this one on have yet to be examined.
    pub next: Bytes,
}

impl Stage {
    /// The hash range that is being transferred; `None` if no transfer is in progress.
    pub fn moving_range(&self) -> Option<HashRange> {
        match self {
            Self::Offered(outgoing) | Self::Sealed(outgoing) => Some(outgoing.range),
            Self::Importing(incoming) => Some(incoming.range),
            Self::None
            | Self::Cancelled
            | Self::Released
            | Self::TakenOver
            | Self::Abandoned
            | Self::Reset => None,
        }
    }
}

impl Ownership {
    /// The ownership of a new shard with an explicit hash range, as opposed to a plain shard.
    pub fn new(slice_count: u32, owned: Option<HashRange>) -> Self {
        assert!(slice_count > 0, "a cluster has at least one slice");
        let last_transfer = TransferId::default();
        let state = State { slice_count, owned, last_transfer, stage: Stage::None, leftovers: None };
        Self { state: Some(Box::new(state)), ..Self::default() }
    }

    /// The same ownership with another placement of keys. A new or decoded one has [`KeyPlacement::WholeKey`].
    #[must_use]
    pub fn with_placement(self, placement: KeyPlacement) -> Self {
        Self { placement, ..self }
    }

    /// How the shard derives positions from keys.
    #[inline]
    pub fn placement(&self) -> KeyPlacement {
        self.placement
    }

    pub(crate) fn set_placement(&mut self, placement: KeyPlacement) {
        self.placement = placement;
    }

    /// Whether the shard is plain, as [`Ownership`] defines it.
    #[inline]
    pub fn is_plain(&self) -> bool {
        self.state.is_none()
    }

    /// The range that the shard owns; `None` if it owns nothing, and also if it is plain.
    pub fn range(&self) -> Option<HashRange> {
        self.state.as_ref()?.owned
    }

    /// Whether the shard owns all of a range.
    #[inline]
    pub fn owns(&self, range: HashRange) -> bool {
        self.state.as_ref().is_none_or(|state| state.owned.is_some_and(|owned| owned.covers(range)))
    }

    /// Whether the shard owns a key.
    #[inline]
    pub fn owns_key(&self, key: &[u8]) -> bool {
        let contains_key = |owned: HashRange| owned.contains(self.placement.position(key));
        self.state.as_ref().is_none_or(|state| state.owned.is_some_and(contains_key))
    }

    /// Whether the shard may store keys that it does not own.
    pub fn has_foreign_keys(&self) -> bool {
        self.leftovers().is_some() || matches!(self.stage(), Stage::Sealed(_) | Stage::Importing(_))
    }

    /// The range by which a read of `part` must filter keys; `None` if every stored key is within `part`. A plain shard
    /// assumes that `part` is its whole slice.
    pub fn filter(&self, part: HashRange) -> Option<PlacedRange> {
        let is_all = self.is_plain()
            || (!self.has_foreign_keys() && self.range().is_none_or(|owned| part.covers(owned)));
        (!is_all).then_some(self.placement.keys_in(part))
    }

    /// The highest transfer id that the shard has seen.
    pub fn last_transfer(&self) -> TransferId {
        self.state.as_ref().map_or_else(TransferId::default, |state| state.last_transfer)
    }

    /// The stage of the shard's last transfer.
    #[inline]
    pub fn stage(&self) -> &Stage {
        static NONE: Stage = Stage::None;
        self.state.as_ref().map_or(&NONE, |state| &state.stage)
    }

    /// The purge in progress.
    pub fn leftovers(&self) -> Option<&Leftovers> {
        self.state.as_ref()?.leftovers.as_ref()
    }

    /// The slice whose sessions are used for a command with this anchor.
    fn session_slice(&self, anchor: u64) -> SliceNumber {
        self.state.as_ref().map_or(UNSLICED, |state| SliceNumber::at(anchor, state.slice_count))
    }

    /// Encodes the ownership section of the machine state; `docs/internals/disk_format.md` has its layout. `None` for a
    /// plain shard. The placement has a section of its own.
    pub fn encode(&self) -> Option<Bytes> {
        let State { slice_count, owned, last_transfer, stage, leftovers } = self.state.as_deref()?;
        let mut out = BytesMut::new();
        out.put_u32_le(*slice_count);
        put_optional_range(&mut out, *owned);
        out.put_u64_le(last_transfer.0);
        stage.encode(&mut out);
        out.put_u64_le(leftovers.as_ref().map_or(0, |leftovers| leftovers.round));
        leftovers.iter().for_each(|leftovers| put_string(&mut out, &leftovers.next));
        Some(out.freeze())
    }

    /// Reads what [`Self::encode`] returned.
    ///
    /// # Errors
    /// The section is corrupt.
    pub fn decode(section: Option<&Bytes>) -> Result<Self, MachineError> {
        let Some(section) = section else { return Ok(Self::default()) };
        let mut reader = Reader::new(section);
        let state = State::read(&mut reader).ok().filter(|state| reader.is_at_end() && state.is_valid());
        let state = state.ok_or(MachineError("its ownership section is corrupt"))?;
        Ok(Self { state: Some(Box::new(state)), ..Self::default() })
    }
}

impl State {
    fn read(reader: &mut Reader<'_>) -> Result<Self, CommandError> {
        Ok(Self {
            slice_count: reader.u32("number of slices")?,
            owned: take_optional_range(reader)?,
            last_transfer: TransferId(reader.u64("transfer id")?),
            stage: Stage::decode(reader)?,
            leftovers: match reader.u64("round")? {
                0 => None,
                round => Some(Leftovers { round, next: take_string(reader, "position")? }),
            },
        })
    }

    fn is_valid(&self) -> bool {
        let is_stage_valid = match &self.stage {
            Stage::Offered(outgoing) => self.owned_without(outgoing.range).is_some(),
            Stage::Sealed(outgoing) => self.owned_with(outgoing.range).is_some(),
            Stage::Importing(incoming) => {
                self.owned_with(incoming.range).is_some() && incoming.cursor.len() <= CURSOR_BYTES_MAX
            }
            Stage::None
            | Stage::Cancelled
            | Stage::Released
            | Stage::TakenOver
            | Stage::Abandoned
            | Stage::Reset => true,
        };
        let are_leftovers_valid = self.leftovers.as_ref().is_none_or(|leftovers| {
            leftovers.next.len() <= CURSOR_BYTES_MAX && self.stage.moving_range().is_none()
        });
        self.slice_count != 0 && is_stage_valid && are_leftovers_valid
    }

    /// The shard's range after adding `range`; `None` if the result is not contiguous.
    fn owned_with(&self, range: HashRange) -> Option<HashRange> {
        self.owned.map_or(Some(range), |owned| owned.join(range))
    }

    /// The shard's range after removing `range`; `Some(None)` if nothing remains. `None` if `range` is not at one end
    /// of the shard's range.
    fn owned_without(&self, range: HashRange) -> Option<Option<HashRange>> {
        let owned = self.owned.filter(|owned| owned.covers(range))?;
        match (owned.first() == range.first(), owned.last() == range.last()) {
            (true, true) => Some(None),
            (true, false) => Some(HashRange::new(range.last() + 1, owned.last())),
            (false, true) => Some(HashRange::new(owned.first(), range.first() - 1)),
            (false, false) => None,
        }
    }
}

impl Stage {
    fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::None => out.put_u8(0),
            Self::Offered(outgoing) => {
                out.put_u8(1);
                outgoing.encode(out);
            }
            Self::Sealed(outgoing) => {
                out.put_u8(2);
                outgoing.encode(out);
            }
            Self::Importing(Incoming { range, imports, cursor }) => {
                out.put_u8(3);
                put_range(out, *range);
                out.put_u64_le(*imports);
                put_string(out, cursor);
            }
            Self::Cancelled => out.put_u8(4),
            Self::Released => out.put_u8(5),
            Self::TakenOver => out.put_u8(6),
            Self::Abandoned => out.put_u8(7),
            Self::Reset => out.put_u8(8),
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, CommandError> {
        Ok(match reader.u8("stage")? {
            0 => Self::None,
            1 => Self::Offered(Outgoing::decode(reader)?),
            2 => Self::Sealed(Outgoing::decode(reader)?),
            3 => Self::Importing(Incoming {
                range: take_range(reader)?,
                imports: reader.u64("number of imports")?,
                cursor: take_string(reader, "cursor")?,
            }),
            4 => Self::Cancelled,
            5 => Self::Released,
            6 => Self::TakenOver,
            7 => Self::Abandoned,
            8 => Self::Reset,
            _ => return Err(CommandError::InvalidTransferStep),
        })
    }
}
