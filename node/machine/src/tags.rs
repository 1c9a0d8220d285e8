//! How a shard places keys on the ring, and how it changes from whole keys to hash tags.
//!
//! The two placements differ only for **tagged keys**, those with a hash tag. A shard can therefore change its
//! placement without moving anything, provided that it has no such key:
//!
//! ```text
//! off - Observe -> observing - Fence -> fenced - Enable -> on
//!  ^------ Lift -------+------------------+
//! ```
//!
//! An observing shard serves as before, but remembers the first tagged key in any command. Its leader meanwhile
//! searches the stored keys, and proposes `Fence` only if it has found none. `Fence` has no effect if the shard has
//! remembered a key. So a fenced shard neither stores nor has locked a tagged key. It places keys by their tags, and
//! rejects every command with a tagged key. Shard 0 turns hash tags on only after all shards are fenced.

use bytes::{BufMut, Bytes, BytesMut};
use krita_proto::placement::{KeyPlacement, hash_tag};
use krita_proto::routing::KEY_BYTES_MAX;

use crate::command::WriteCommand;
use crate::command::step::Step;
use crate::command::tags::{TagAction, TagStep};
use crate::{Machine, MachineError, Outcome};

/// The maximum size of the encoded state, in bytes.
pub(super) const SECTION_BYTES_MAX: usize = 1 + 8 + KEY_BYTES_MAX;

const ON: u8 = 1;
const OBSERVING: u8 = 2;
const FENCED: u8 = 3;

/// A shard's part in an attempt to turn on hash tags.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TagCheck {
    /// The shard places whole keys, and watches for tagged ones.
    Observing {
        /// The attempt.
        attempt: u64,
        /// The first tagged key that was locked when the attempt began, or that a command has named since.
        seen: Option<Bytes>,
    },
    /// The shard places keys by their tags, has no tagged key, and accepts none.
    Fenced {
        /// The attempt.
        attempt: u64,
    },
}

impl TagCheck {
    /// The number that shard 0 has given to the attempt.
    pub fn attempt(&self) -> u64 {
        let (Self::Observing { attempt, .. } | Self::Fenced { attempt }) = self;
        *attempt
    }
}

impl Machine {
    /// Sets the placement of an empty shard. A new machine has [`KeyPlacement::WholeKey`].
    #[must_use]
    pub fn with_placement(mut self, placement: KeyPlacement) -> Self {
        self.ownership.set_placement(placement);
        self
    }

    /// How the shard derives positions from keys.
    #[inline]
    pub fn placement(&self) -> KeyPlacement {
        self.ownership.placement()
    }

    /// The attempt to turn on hash tags that the shard takes part in.
    pub fn tag_check(&self) -> Option<&TagCheck> {
        self.tag_check.as_deref()
    }

    /// Whether the shard has turned on hash tags permanently.
    pub fn has_hash_tags(&self) -> bool {
        self.placement().uses_tags() && self.tag_check.is_none()
    }

    /// Whether a write to `key`, whose sender expects its session at `anchor`, could be applied with another anchor.
    /// The absence of a record at `anchor` then proves nothing.
    pub fn is_anchor_uncertain(&self, key: &[u8], anchor: u64) -> bool {
        let placement = self.placement();
        placement.other_position(key).is_some_and(|other| {
            anchor == other || (self.tag_check.is_some() && anchor == placement.position(key))
        })
    }

    /// Remembers a command's tagged key. Returns false if the fence rejects the command.
    #[inline(never)]
    pub(crate) fn admit_during_tag_check(&mut self, command: &WriteCommand) -> bool {
        let Some(key) = tagged_key(command) else { return true };
        match self.tag_check.as_deref_mut() {
            Some(TagCheck::Observing { seen, .. }) => {
                seen.get_or_insert_with(|| Bytes::copy_from_slice(key));
                true
            }
            // No transaction has prepared a tagged key, so its `Finish` is a duplicate, which must still be answered.
            // The parts of a batch are admitted one by one.
            Some(TagCheck::Fenced { .. }) => {
                matches!(command.step(), Some(Step::Finish { .. } | Step::Parts(_)))
            }
            None => true,
        }
    }

    /// Returns `Finished` if the step has taken effect, and `Over` if it does not fit the shard's state.
    pub(crate) fn apply_tag_step(&mut self, step: &TagStep) -> Outcome {
        let has_effect = match step.action {
            TagAction::Observe => self.observe(step.attempt),
            TagAction::Fence => self.fence(step),
            TagAction::Lift => self.lift(step.attempt),
            TagAction::Enable => self.enable(step),
        };
        self.mix(step.attempt, (step.action as u64) << 32 | u64::from(has_effect), &[]);
        if has_effect { Outcome::Finished } else { Outcome::Over }
    }

    fn observe(&mut self, attempt: u64) -> bool {
        if self.placement().uses_tags() || self.tag_check.is_some() {
            return false;
        }
        let locked = self.transactions.prepared_commands().find_map(|(_, command)| tagged_key(command));
        let locked = locked.map(Bytes::copy_from_slice);
        self.tag_check = Some(Box::new(TagCheck::Observing { attempt, seen: locked }));
        true
    }

    fn fence(&mut self, step: &TagStep) -> bool {
        let is_clean = self.tag_check() == Some(&TagCheck::Observing { attempt: step.attempt, seen: None });
        let is_idle = self.ownership.stage().moving_range().is_none();
        // A plain shard would accept a tagged key from a node that still places it by the whole key.
        if !(is_clean && is_idle && self.learn_range(step.shard, step.slice_count)) {
            return false;
        }
        self.ownership.set_placement(KeyPlacement::HashTag);
        self.tag_check = Some(Box::new(TagCheck::Fenced { attempt: step.attempt }));
        true
    }

    fn lift(&mut self, attempt: u64) -> bool {
        let is_current = self.tag_check().is_some_and(|check| check.attempt() == attempt);
        if is_current {
            self.ownership.set_placement(KeyPlacement::WholeKey);
            self.tag_check = None;
        }
        is_current
    }

    /// A shard that is not fenced either owns nothing, like the target of a later split, or has lost its fence in a
    /// forced recovery. Such a recovery can also bring back tagged keys that had been deleted, so the shard purges
    /// those that now belong elsewhere.
    fn enable(&mut self, step: &TagStep) -> bool {
        if !self.placement().uses_tags() {
            if !self.learn_range(step.shard, step.slice_count) {
                return false;
            }
            self.ownership.set_placement(KeyPlacement::HashTag);
            self.start_purge();
        }
        self.tag_check = None;
        true
    }
}

fn tagged_key(command: &WriteCommand) -> Option<&[u8]> {
    command.operations().iter().map(|operation| &operation.key[..]).find(|key| hash_tag(key).is_some())
}

/// Encodes the section of the machine state: 1 = on; or 2 = observing or 3 = fenced, then the attempt (u64,
/// little-endian), and then the key that an observing shard has seen, if any. `None` while hash tags are off.
pub(super) fn encode(placement: KeyPlacement, check: Option<&TagCheck>) -> Option<Bytes> {
    let (state, attempt, seen) = match check {
        None => return placement.uses_tags().then_some(Bytes::from_static(&[ON])),
        Some(TagCheck::Observing { attempt, seen }) => (OBSERVING, *attempt, seen.as_deref()),
        Some(TagCheck::Fenced { attempt }) => (FENCED, *attempt, None),
    };
    let mut out = BytesMut::new();
    out.put_u8(state);
    out.put_u64_le(attempt);
    out.put_slice(seen.unwrap_or_default());
    Some(out.freeze())
}

/// Reads what [`encode`] returned.
pub(super) fn decode(section: Option<&Bytes>) -> Result<(KeyPlacement, Option<TagCheck>), MachineError> {
    const CORRUPT: MachineError = MachineError("its hash tag section is corrupt");
    let Some(section) = section else { return Ok((KeyPlacement::WholeKey, None)) };
    if section[..] == [ON] {
        return Ok((KeyPlacement::HashTag, None));
    }
    let (state, rest) = section.split_first().ok_or(CORRUPT)?;
    let (attempt, key) = rest.split_first_chunk().ok_or(CORRUPT)?;
    let attempt = u64::from_le_bytes(*attempt);
    match *state {
        OBSERVING if key.len() <= KEY_BYTES_MAX => {
            let seen = (!key.is_empty()).then(|| Bytes::copy_from_slice(key));
            Ok((KeyPlacement::WholeKey, Some(TagCheck::Observing { attempt, seen })))
        }
        FENCED if key.is_empty() => Ok((KeyPlacement::HashTag, Some(TagCheck::Fenced { attempt }))),
        _ => Err(CORRUPT),
    }
}
