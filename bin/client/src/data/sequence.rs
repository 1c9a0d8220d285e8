//! Validates the sequence of lines in an import. An export must have a header, its pairs and an end marker, in that
//! order. Other input has only pairs, whose duplicate keys are counted or rejected.

#![allow(clippy::disallowed_types, reason = "the hash tables are never iterated")]

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};

use ring::digest::{SHA256, digest};

use super::lines::Line;
use crate::output::shown;

/// The most keys to track when duplicates are allowed and only counted. This many keys take about 100 MB.
const TRACKED_KEYS_MAX: usize = 3_000_000;

/// Checks each line of an import against the earlier ones. A file without a header is a plain list of pairs.
#[derive(Default)]
pub(crate) struct SequenceCheck {
    /// The number of lines with a key and a value.
    pub(super) pairs: u64,
    /// The number of those lines that `--skip-queues` leaves out.
    pub(super) skipped: u64,
    has_header: bool,
    has_end: bool,
    /// The keys seen so far. `None` for an export, for a file that is already validated, or if there are too many keys.
    seen: Option<Seen>,
    /// If duplicates are allowed, tracking stops after this many keys.
    tracked_max: usize,
    /// Whether a duplicate key is an error.
    rejects_duplicates: bool,
}

impl SequenceCheck {
    /// Creates a check for input that has not been validated.
    pub(super) fn of_unknown(rejects_duplicates: bool) -> Self {
        Self {
            seen: Some(Seen::default()),
            tracked_max: TRACKED_KEYS_MAX,
            rejects_duplicates,
            ..Self::default()
        }
    }

    /// Creates a check that continues in a validated file, after its first `pairs` pairs.
    pub(super) fn of_checked(pairs: u64) -> Self {
        Self { pairs, has_header: pairs > 0, ..Self::default() }
    }

    /// Checks the next line. `number` is its line number.
    ///
    /// # Errors
    /// The line is out of place, a rejected duplicate, or an end marker with a wrong count.
    pub(super) fn take(&mut self, line: &Line, number: u64) -> Result<(), String> {
        if self.has_end {
            return Err("unexpected data after the export's end marker".to_owned());
        }
        match line {
            Line::Pair(key, ..) => {
                self.pairs += 1;
                let before = self.seen.as_mut().and_then(|seen| seen.add(key, number));
                if let Some(before) = before.filter(|_| self.rejects_duplicates) {
                    return Err(format!(
                        "duplicate key \"{}\" (first on line {before}): keep every row with a key such as \
                         --key-template '<COLUMN>/<#>', select a unique column with --key-column, or drop all but the \
                         last row of each key with --last-wins",
                        shown(key)
                    ));
                }
                let are_too_many = self.seen.as_ref().is_some_and(|seen| seen.lines.len() > self.tracked_max);
                if are_too_many && !self.rejects_duplicates {
                    self.seen = None;
                }
            }
            Line::Header(_) if self.pairs == 0 && !self.has_header => {
                self.has_header = true;
                // Stop tracking keys, because an export has no duplicates.
                self.seen = None;
            }
            Line::Header(_) => {
                return Err("unexpected export header: import each export separately".to_owned());
            }
            Line::End(keys) if *keys != self.pairs => {
                return Err(format!(
                    "the export's end marker counts {keys} keys, but the file has {}",
                    self.pairs
                ));
            }
            Line::End(_) => self.has_end = true,
        }
        Ok(())
    }

    /// Checks that the file may end here.
    ///
    /// # Errors
    /// An export lacks its end marker.
    pub(super) fn end(&self) -> Result<(), String> {
        if self.has_header && !self.has_end {
            return Err("the file is truncated: the export's end marker is missing".to_owned());
        }
        Ok(())
    }

    /// The number of distinct keys, or the number of pairs if keys are not tracked.
    pub(super) fn keys(&self) -> u64 {
        self.seen.as_ref().map_or(self.pairs, |seen| seen.lines.len() as u64)
    }

    /// The number of keys that appeared more than once.
    pub(super) fn duplicate_keys(&self) -> u64 {
        self.seen.as_ref().map_or(0, |seen| seen.duplicates.len() as u64)
    }
}

/// A prefix of a key's SHA-256. It is long enough to make collisions negligible, even for adversarial keys.
type Hash = [u8; 16];

/// The keys seen so far. Each takes about 50 bytes, regardless of its length.
#[derive(Default)]
struct Seen {
    /// The line on which each key first appeared, saturating at `u32::MAX`.
    lines: HashMap<Hash, u32>,
    duplicates: HashSet<Hash>,
}

impl Seen {
    /// Records a key. For a duplicate, returns the line on which it first appeared.
    fn add(&mut self, key: &[u8], line: u64) -> Option<u32> {
        let mut hash = Hash::default();
        hash.copy_from_slice(&digest(&SHA256, key).as_ref()[..size_of::<Hash>()]);
        match self.lines.entry(hash) {
            Entry::Vacant(entry) => {
                entry.insert(u32::try_from(line).unwrap_or(u32::MAX));
                None
            }
            Entry::Occupied(entry) => {
                self.duplicates.insert(hash);
                Some(*entry.get())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_of_tracked_keys_is_limited_if_duplicates_are_allowed() {
        let take = |rejects_duplicates, keys: &[&'static str]| {
            let mut order = SequenceCheck { tracked_max: 2, ..SequenceCheck::of_unknown(rejects_duplicates) };
            let lines = keys.iter().map(|key| Line::Pair((*key).into(), "v".into(), 0));
            lines.zip(1..).try_for_each(|(line, number)| order.take(&line, number))?;
            Ok::<_, String>((order.keys(), order.duplicate_keys()))
        };
        assert_eq!(take(false, &["a", "b", "a"]), Ok((2, 1)));
        assert_eq!(take(false, &["a", "b", "a", "c", "a"]), Ok((5, 0)), "lines are counted");
        assert_eq!(take(true, &["a", "b", "c", "d"]), Ok((4, 0)));
        assert!(take(true, &["a", "b", "c", "a"]).is_err_and(|error| error.contains("first on line 1")));
    }
}
