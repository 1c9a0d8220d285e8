//! The keys of a spread counter, and its total. Nodes and clients share these rules.
//!
//! A spread counter is the sum of its **cells**: the ordinary counters whose keys start with its name and `{~`. An add
//! goes to the cell whose [tag](SpreadTag) is on the shard that coordinates its transaction. So a counter has about as
//! many cells as the cluster has had shards, and at most [`CELLS_MAX`]. The total never depends on where a cell is.
//! A counter with a deadline has one more cell, whose key is only the name and `{~`.
//!
//! The cells start with the name, so a permission or a quota on a prefix of the name covers them all.

use std::borrow::Cow;

use bytes::Bytes;
use memchr::memmem;

use crate::counter::{self, AddError, quoted};
use crate::keys::prefix_end;
use crate::placement::hash_tag;
use crate::routing::KEY_BYTES_MAX;
use crate::spread::SpreadTag;
use crate::v1;
use crate::v1::operation::Operation as Kind;

/// The most cells of one counter.
pub const CELLS_MAX: usize = 1 << u16::BITS;

/// The longest name of a counter, in bytes.
pub const NAME_BYTES_MAX: usize = KEY_BYTES_MAX - "{~65535}".len();

/// Follows the name in the key of a cell. No name contains it, so no two counters share a cell.
const SEPARATOR: &[u8] = b"{~";

/// Why a counter's name is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NameError {
    /// It is empty or too long.
    #[error("the name of a spread counter must be 1 to {NAME_BYTES_MAX} bytes, not {0}")]
    Length(usize),
    /// It has a brace that would keep the tags of its cells from taking effect.
    #[error("the name of a spread counter must not contain `{{~`, nor `{{` unless it has a hash tag")]
    Brace,
    /// Its cells would share their prefix with the local partitions of a queue.
    #[error("the name of a spread counter must not end with `/`")]
    Slash,
}

/// The cells of one counter, whose name is valid.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Cells {
    prefix: Bytes,
}

impl Cells {
    /// Validates a counter's name.
    pub fn of(name: &[u8]) -> Result<Self, NameError> {
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) {
            return Err(NameError::Length(name.len()));
        }
        if name.contains(&b'{') && (hash_tag(name).is_none() || memmem::find(name, SEPARATOR).is_some()) {
            return Err(NameError::Brace);
        }
        if name.ends_with(b"/") {
            return Err(NameError::Slash);
        }
        Ok(Self { prefix: [name, SEPARATOR].concat().into() })
    }

    /// The counter whose adds could have written this key. Most keys are ruled out by their last bytes.
    pub fn of_cell(key: &[u8]) -> Option<Self> {
        let prefix = match key.strip_suffix(b"}") {
            Some(rest) => {
                let digits = rest.iter().rev().take_while(|byte| byte.is_ascii_digit()).count();
                (digits > 0).then_some(&rest[..rest.len() - digits])?
            }
            None => key,
        };
        Self::of(prefix.strip_suffix(SEPARATOR)?).ok()
    }

    /// The [prefix](Self::prefix) of the counter of which `key` would be a cell.
    pub fn prefix_of(key: &[u8]) -> Option<&[u8]> {
        memmem::find(key, SEPARATOR).map(|at| &key[..at + SEPARATOR.len()])
    }

    /// The counter's name.
    pub fn name(&self) -> &[u8] {
        &self.prefix[..self.prefix.len() - SEPARATOR.len()]
    }

    /// The start of every cell's key, and of their range.
    pub fn prefix(&self) -> &Bytes {
        &self.prefix
    }

    /// The exclusive end of the cells' range.
    pub fn end(&self) -> Bytes {
        prefix_end(&self.prefix)
    }

    /// Whether the name has a hash tag. That tag places every cell, so adds use only the first one.
    pub fn is_pinned(&self) -> bool {
        hash_tag(self.name()).is_some()
    }

    /// The key of one cell.
    pub fn key(&self, tag: SpreadTag) -> Bytes {
        [self.name(), tag.to_string().as_bytes()].concat().into()
    }

    /// The message for an error of [`total`]. It never contains a value.
    pub fn total_message(&self, error: AddError) -> String {
        let reason = match error {
            AddError::NotAnInteger => "one of its cells is not a signed 64-bit integer in decimal text",
            AddError::Overflow | AddError::OutOfBounds => "it does not fit in a signed 64-bit integer",
        };
        format!("cannot read the total of counter {}: {reason}", quoted(self.name()))
    }

    /// The message for a move that has failed in [`total`], or in the add to the key `to`.
    pub fn move_message(&self, to: &[u8], error: AddError) -> String {
        let reason = match error {
            AddError::NotAnInteger => "that key or a cell is not a signed 64-bit integer in decimal text",
            AddError::Overflow | AddError::OutOfBounds => "the sum would overflow a signed 64-bit integer",
        };
        let (name, to) = (quoted(self.name()), quoted(to));
        format!("cannot move the total of counter {name} to key {to}: {reason}; nothing was applied")
    }
}

/// Adds up the values of the cells. Only the result must fit in 64 bits, so the order does not matter.
pub fn total<'a>(values: impl IntoIterator<Item = &'a [u8]>) -> Result<i64, AddError> {
    let mut sum = 0_i128;
    for value in values {
        sum += i128::from(counter::parse(value).ok_or(AddError::NotAnInteger)?);
    }
    i64::try_from(sum).map_err(|_| AddError::Overflow)
}

impl v1::Transact {
    /// The operations, in which ordinary ones with the same reads and writes replace `once` and those on spread
    /// counters. They describe the request to the audit log and to rate limits, and are never executed.
    pub fn described_operations(&self) -> Cow<'_, [v1::Operation]> {
        if self.spread_adds.is_empty() && self.total.is_none() && self.once.is_none() {
            return Cow::Borrowed(&self.operations);
        }
        let add = |key: &Bytes| Kind::Add(v1::OperationAdd { key: key.clone(), ..Default::default() });
        let mut kinds: Vec<Kind> = self.operations.iter().filter_map(|it| it.operation.clone()).collect();
        kinds.extend(self.spread_adds.iter().map(|it| add(&it.key)));
        if let Some(once) = &self.once {
            kinds.push(Kind::Get(v1::OperationGet { key: once.key.clone(), shared: false }));
            kinds.extend(once.to_operation(once.result.clone()).operation.filter(|_| !once.check_only));
        }
        if let Some(v1::CounterTotal { key, move_to }) = &self.total {
            let start = Bytes::from([key, SEPARATOR].concat());
            let end = prefix_end(&start);
            kinds.push(Kind::CheckRange(v1::OperationCheckRange { start, end, ..Default::default() }));
            if let Some(to) = move_to {
                kinds.extend([
                    Kind::Delete(v1::OperationDelete { key: key.clone(), condition: None }),
                    add(to),
                ]);
            }
        }
        kinds.into_iter().map(|kind| v1::Operation { operation: Some(kind) }).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::placement::KeyPlacement;
    use crate::queue::{local_partition, partition_prefix};

    fn name() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(prop::sample::select(b"{}~a".to_vec()), 0..6)
    }

    #[test]
    fn longest_name_has_valid_cells() {
        assert_eq!(Cells::of(&[b'a'; NAME_BYTES_MAX]).unwrap().key(SpreadTag(u16::MAX)).len(), KEY_BYTES_MAX);
        assert_eq!(Cells::of(&[b'a'; NAME_BYTES_MAX + 1]), Err(NameError::Length(NAME_BYTES_MAX + 1)));
        assert_eq!(Cells::of(b"fees").unwrap().key(SpreadTag(7)), "fees{~7}");
    }

    #[test]
    fn no_counter_includes_the_keys_of_a_queue() {
        let key = partition_prefix("mail", local_partition("mail", SpreadTag(7)).unwrap());
        for cells in (0..=key.len()).filter_map(|length| Cells::of(&key[..length]).ok()) {
            assert!(!key.starts_with(cells.prefix()), "{cells:?}");
        }
    }

    #[test]
    fn only_the_whole_total_must_fit() {
        let highest = counter::format(i64::MAX);
        assert_eq!(total([&highest[..], b"5", b"-5"]), Ok(i64::MAX));
        assert_eq!(total([&highest[..], b"1"]), Err(AddError::Overflow));
        assert_eq!(total([&b"1"[..], b"1.0"]), Err(AddError::NotAnInteger));
        assert_eq!(total([]), Ok(0));
    }

    proptest! {
        #[test]
        fn cell_is_where_its_tag_or_its_name_says(name in name(), tag: u16) {
            let Ok(cells) = Cells::of(&name) else { return Ok(()) };
            let (key, position) = (cells.key(SpreadTag(tag)), |key: &[u8]| KeyPlacement::HashTag.position(key));
            let expected = if cells.is_pinned() { position(&name) } else { SpreadTag(tag).position() };
            prop_assert_eq!(position(&key), expected);
            prop_assert_eq!(Cells::prefix_of(&key), Some(&cells.prefix()[..]));
            prop_assert_eq!(Cells::of_cell(&key), Some(cells));
        }

        #[test]
        fn counters_share_no_cell(one in name(), other in name()) {
            let (Ok(one), Ok(other)) = (Cells::of(&one), Cells::of(&other)) else { return Ok(()) };
            prop_assert_eq!(other.key(SpreadTag(0)).starts_with(one.prefix()), one == other);
        }
    }
}
