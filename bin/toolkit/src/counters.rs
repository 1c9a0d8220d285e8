//! Copies spread counters as whole values, for imports and restores into a cluster that may already have them.
//!
//! Which cells a counter has depends on the shards that have added to it, so overwriting them one by one would mix two
//! totals. The cells of one counter can be anywhere in a copy. They are therefore held back in memory until the whole
//! copy has been read. One transaction per counter then replaces all of its cells.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use krita_proto::cells::Cells;
use krita_proto::counter;
use kritaclient::blocking::Client;
use kritaclient::{Error, ErrorCode, ScanOptions};

use crate::chunks::{ATTEMPTS, OnTimeout, expiry_at};
use crate::shown;

/// How many counters are replaced at a time.
const THREADS: usize = 8;

/// The most memory that one [`Counters`] may take.
const HELD_BYTES_MAX: usize = 1 << 30;

/// The approximate memory of a counter without its cells, and of a cell without its key.
const COUNTER_BYTES: usize = 1_024;
const CELL_BYTES: usize = 256;

/// The cells of one counter by key, each with its value, and its deadline in milliseconds since 1970 or 0.
pub type Counter = BTreeMap<Bytes, (Bytes, u64)>;

/// The spread counters among some keys.
#[derive(Default, Debug)]
pub struct Counters {
    by_prefix: BTreeMap<Bytes, Counter>,
    /// An estimate of the memory that `by_prefix` takes.
    held_bytes: usize,
}

impl Counters {
    /// Keeps a key if it is a cell, and returns whether it is. The last value of a key wins.
    ///
    /// # Errors
    /// The cells take too much memory. The counters are then incomplete, and must not be written.
    pub fn take(&mut self, key: &[u8], value: &[u8], deadline_ms: u64) -> Result<bool, String> {
        let Some(prefix) = Cells::prefix_of(key).filter(|_| is_cell(key, value)) else { return Ok(false) };
        self.held_bytes += match self.by_prefix.get(prefix) {
            Some(counter) if counter.contains_key(key) => 0,
            Some(_) => CELL_BYTES + key.len(),
            None => COUNTER_BYTES + CELL_BYTES + key.len(),
        };
        if self.held_bytes > HELD_BYTES_MAX {
            return Err(format!(
                "cannot hold more than {} GiB of spread counters in memory: copy fewer keys at a time, by prefix",
                HELD_BYTES_MAX >> 30
            ));
        }
        // The arguments may be parts of large buffers.
        let (key, value) = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
        self.by_prefix.entry(key.slice(..prefix.len())).or_default().insert(key, (value, deadline_ms));
        Ok(true)
    }

    /// Each counter, with the prefix of its cells.
    pub fn iter(&self) -> impl Iterator<Item = (&Bytes, &Counter)> {
        self.by_prefix.iter()
    }

    /// The counter whose cells have this prefix. It is empty if no such cell was taken.
    pub fn get(&self, prefix: &[u8]) -> &Counter {
        static ABSENT: Counter = Counter::new();
        self.by_prefix.get(prefix).unwrap_or(&ABSENT)
    }

    /// Fails if the keys were selected by a prefix that can omit cells of one of the counters.
    pub fn check_selected_by(&self, prefix: &[u8]) -> Result<(), String> {
        match self.by_prefix.keys().find(|cells| !cells.starts_with(prefix)) {
            None => Ok(()),
            Some(cells) => Err(format!(
                "cannot copy only some cells of a spread counter: use the prefix \"{}\" instead of \"{}\"",
                shown(cells),
                shown(prefix)
            )),
        }
    }
}

/// Gives each counter exactly these cells, atomically. It is safe to repeat, and needs read permission too.
/// Without `overwrite`, it fails on a counter that exists with other cells.
pub fn replace<'a>(
    client: &Client,
    counters: impl Iterator<Item = (&'a Bytes, &'a Counter)> + Send,
    overwrite: bool,
    on_timeout: OnTimeout,
) -> Result<(), Error> {
    // The first error takes the place of the remaining counters, and so stops all threads.
    let remaining = Mutex::new(Ok(counters));
    let lock = || remaining.lock().unwrap_or_else(PoisonError::into_inner);
    let next = || lock().as_mut().ok()?.next();
    std::thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                while let Some((prefix, counter)) = next() {
                    if let Err(error) = replace_one(client, prefix, counter, overwrite, on_timeout) {
                        *lock() = Err(error);
                    }
                }
            });
        }
    });
    remaining.into_inner().unwrap_or_else(PoisonError::into_inner).map(drop)
}

fn replace_one(
    client: &Client,
    prefix: &Bytes,
    counter: &Counter,
    overwrite: bool,
    on_timeout: OnTimeout,
) -> Result<(), Error> {
    let attempt = || {
        client.transact(|transaction| {
            let mut stored = transaction.scan(ScanOptions::prefix(prefix.clone()))?;
            stored.retain(|(key, value)| is_cell(key, value));
            // The commit validates the scan, so this also sees a counter that another client creates meanwhile.
            if !overwrite && would_lose(&stored, counter) {
                let message =
                    format!("the counter \"{}\" exists: replace it with --overwrite", shown(prefix));
                return Err(Error::new(ErrorCode::ConditionFailed, message));
            }
            for (key, _) in stored {
                transaction.delete(key);
            }
            for (key, (value, deadline_ms)) in counter {
                transaction.put_expiring(key.clone(), value.clone(), expiry_at(*deadline_ms));
            }
            Ok(())
        })
    };
    // A commit with an unknown outcome cannot apply after a later one, because its scan is then outdated.
    let may_help =
        |error: &Error| matches!(error, Error::Unavailable(_)) || error.code() == ErrorCode::UnknownOutcome;
    for _ in 1..ATTEMPTS {
        match attempt() {
            Err(error) if on_timeout == OnTimeout::Retry && may_help(&error) => {}
            result => return result,
        }
    }
    attempt()
}

/// Whether the `stored` cells, in key order, exist and differ from those of `counter`.
pub fn would_lose(stored: &[(Bytes, Bytes)], counter: &Counter) -> bool {
    let cells = counter.iter().map(|(key, (value, _))| (key, value));
    !stored.is_empty() && stored.iter().map(|(key, value)| (key, value)).ne(cells)
}

/// Whether a spread add could have written this key and value.
pub fn is_cell(key: &[u8], value: &[u8]) -> bool {
    Cells::of_cell(key).is_some() && counter::parse(value).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cells_are_grouped_by_counter_in_any_order() {
        let mut counters = Counters::default();
        for (key, value) in [("a{~1}", "1"), ("{b}{~0}", "2"), ("a{~", "3"), ("a{~1}", "-4")] {
            assert!(counters.take(key.as_bytes(), value.as_bytes(), 9).unwrap(), "{key}");
        }
        for (key, value) in [("a", "1"), ("mail/{~1}", "1"), ("a{~1}/b", "1"), ("a{~}", "1"), ("a{~2}", "{}")]
        {
            assert!(!counters.take(key.as_bytes(), value.as_bytes(), 0).unwrap(), "{key}");
        }
        let cells = [("a{~".into(), ("3".into(), 9)), ("a{~1}".into(), ("-4".into(), 9))];
        assert_eq!(counters.get(b"a{~"), &Counter::from(cells));
        assert_eq!(counters.iter().count(), 2);
    }

    #[test]
    fn only_an_absent_or_equal_counter_loses_nothing() {
        let counter = Counter::from([("a{~1}".into(), ("1".into(), 0))]);
        let loses =
            |key: &'static str, value: &'static str| would_lose(&[(key.into(), value.into())], &counter);
        assert!(!would_lose(&[], &counter) && !loses("a{~1}", "1"));
        assert!(loses("a{~1}", "2") && loses("a{~2}", "1"));
    }

    #[test]
    fn memory_is_bounded() {
        let held_bytes = HELD_BYTES_MAX - COUNTER_BYTES - CELL_BYTES - "a{~1}".len();
        let mut counters = Counters { held_bytes, ..Counters::default() };
        let taken = ["a{~1}", "a{~1}", "b", "a{~2}"].map(|key| counters.take(key.as_bytes(), b"1", 0).ok());
        assert_eq!(taken, [Some(true), Some(true), Some(false), None]);
    }

    #[test]
    fn prefix_must_not_divide_a_counter() {
        let mut counters = Counters::default();
        counters.take(b"a{~12}", b"1", 0).unwrap();
        let is_whole = ["", "a", "a{~", "a{~1"].map(|it| counters.check_selected_by(it.as_bytes()).is_ok());
        assert_eq!(is_whole, [true, true, true, false]);
    }
}
