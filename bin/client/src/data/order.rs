//! What an import meets in a file: the lines of an export in their order, or pairs from elsewhere, among which a key
//! may come again.

#![allow(clippy::disallowed_types, reason = "many keys are looked up, and nobody looks at their order")]

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};

use ring::digest::{SHA256, digest};

use super::lines::Line;
use crate::output::shown;

/// So many keys are remembered only to say how many came again: they take some 100 MB.
const NOTED_MAX: usize = 3_000_000;

/// What a file has had so far. One without a first line of its own is a list of pairs from elsewhere.
#[derive(Default)]
pub(crate) struct Order {
    /// Lines with a key and its value.
    pub(super) pairs: u64,
    has_header: bool,
    has_end: bool,
    /// `None` where no key can come again, all of them were looked at before, or there are too many.
    seen: Option<Seen>,
    /// With more keys than this nothing is remembered, unless one that comes again is an error.
    noted_max: usize,
    /// A key that comes again is an error.
    refuses_again: bool,
}

impl Order {
    /// Of a file that nobody has looked at.
    pub(super) fn of_unknown(refuses_again: bool) -> Self {
        Self { seen: Some(Seen::default()), noted_max: NOTED_MAX, refuses_again, ..Self::default() }
    }

    /// Of a file that was in order, behind so many pairs of it.
    pub(super) fn of_checked(pairs: u64) -> Self {
        Self { pairs, has_header: pairs > 0, ..Self::default() }
    }

    /// Takes the next line; `number` is where it stands.
    ///
    /// # Errors
    /// It cannot stand there.
    pub(super) fn take(&mut self, line: &Line, number: u64) -> Result<(), String> {
        if self.has_end {
            return Err("unexpected data after the export's end marker".to_owned());
        }
        match line {
            Line::Pair(key, ..) => {
                self.pairs += 1;
                let before = self.seen.as_mut().and_then(|seen| seen.add(key, number));
                if let Some(before) = before.filter(|_| self.refuses_again) {
                    return Err(format!(
                        "duplicate key \"{}\" (first on line {before}): select a unique column with --key-column, or \
                         keep the last row of each key with --last-wins",
                        shown(key)
                    ));
                }
                let are_too_many = self.seen.as_ref().is_some_and(|seen| seen.lines.len() > self.noted_max);
                if are_too_many && !self.refuses_again {
                    self.seen = None;
                }
            }
            Line::Header(_) if self.pairs == 0 && !self.has_header => {
                self.has_header = true;
                // An export has each key once.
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

    /// Looks whether the file may end here.
    ///
    /// # Errors
    /// It may not.
    pub(super) fn end(&self) -> Result<(), String> {
        if self.has_header && !self.has_end {
            return Err("the file is truncated: the export's end marker is missing".to_owned());
        }
        Ok(())
    }

    /// How many different keys there are; of too many to remember, how many lines have one.
    pub(super) fn keys(&self) -> u64 {
        self.seen.as_ref().map_or(self.pairs, |seen| seen.lines.len() as u64)
    }

    /// How many of them came more than once.
    pub(super) fn keys_again(&self) -> u64 {
        self.seen.as_ref().map_or(0, |seen| seen.again.len() as u64)
    }
}

/// So much of a key's SHA-256 stands for it: two keys that share it are not to be expected, whoever chose them.
type Hash = [u8; 16];

/// The keys that came: about 50 bytes of memory for each, however long it is.
#[derive(Default)]
struct Seen {
    /// Where each came first; beyond four thousand million lines the last that can be said.
    lines: HashMap<Hash, u32>,
    again: HashSet<Hash>,
}

impl Seen {
    /// Remembers a key. Returns the line on which it came first, if it is there again.
    fn add(&mut self, key: &[u8], line: u64) -> Option<u32> {
        let mut hash = Hash::default();
        hash.copy_from_slice(&digest(&SHA256, key).as_ref()[..size_of::<Hash>()]);
        match self.lines.entry(hash) {
            Entry::Vacant(entry) => {
                entry.insert(u32::try_from(line).unwrap_or(u32::MAX));
                None
            }
            Entry::Occupied(entry) => {
                self.again.insert(hash);
                Some(*entry.get())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_remembered_without_bound_only_where_that_is_needed() {
        let take = |refuses_again, keys: &[&'static str]| {
            let mut order = Order { noted_max: 2, ..Order::of_unknown(refuses_again) };
            let lines = keys.iter().map(|key| Line::Pair((*key).into(), "v".into(), 0));
            lines.zip(1..).try_for_each(|(line, number)| order.take(&line, number))?;
            Ok::<_, String>((order.keys(), order.keys_again()))
        };
        assert_eq!(take(false, &["a", "b", "a"]), Ok((2, 1)));
        assert_eq!(take(false, &["a", "b", "a", "c", "a"]), Ok((5, 0)), "lines are counted");
        assert_eq!(take(true, &["a", "b", "c", "d"]), Ok((4, 0)));
        assert!(take(true, &["a", "b", "c", "a"]).is_err_and(|error| error.contains("first on line 1")));
    }
}
