//! Finds the keys whose stored values an import would replace. A key that already has the imported value and deadline
//! loses nothing, so an import can be repeated.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use bytes::Bytes;
use krita_toolkit::chunks::{CHUNK_BYTES, CHUNK_KEYS};
use krita_toolkit::counters::{self, Counter, Counters};
use kritaclient::blocking::Client;
use kritaclient::{Error, ReadOptions, ScanOptions};

use super::lines::Line;
use super::source::ImportReader;
use crate::failure::{Failure, Result};
use crate::output::shown;

/// Each key's last value and deadline.
pub(super) type Pairs = BTreeMap<Bytes, (Bytes, u64)>;

/// Fails if importing a validated file after the offset `resumed_at` would replace a value. `imported` keys have been
/// written.
pub(super) fn check_file<'a>(
    client: &Client,
    open: impl Fn() -> Result<ImportReader<'a>>,
    last_wins: bool,
    resumed_at: Option<u64>,
    imported: u64,
) -> Result {
    let (mut source, mut pairs, mut bytes) = (open()?, Pairs::new(), 0);
    let (mut counters, mut replaced) = (Counters::default(), BTreeMap::new());
    // With `last_wins`, a later line can still give a key the value that it has.
    while (last_wins || replaced.is_empty())
        && let Some(line) = source.next(0)?
    {
        if !source.hold_back(&mut counters, &line, 0)?
            && let Line::Pair(key, value, deadline_ms) = line
            && resumed_at.is_none_or(|offset| source.offset() > offset)
        {
            replaced.remove(&key);
            bytes += value.len();
            pairs.insert(key, (value, deadline_ms));
        }
        if pairs.len() >= CHUNK_KEYS || bytes >= CHUNK_BYTES {
            replaced.extend(remove_stored(client, &mut std::mem::take(&mut pairs))?);
            bytes = 0;
        }
    }
    replaced.extend(remove_stored(client, &mut pairs)?);
    // The interrupted import may have written any line of a repeated key, also beyond its saved offset.
    if resumed_at.is_some() && !replaced.is_empty() {
        source = open()?;
        while let Some(line) = source.next(0)? {
            if let Line::Pair(key, value, deadline_ms) = line
                && replaced.get(&key) == Some(&digest(&(value, deadline_ms)))
            {
                replaced.remove(&key);
            }
        }
    }
    refuse(replaced.keys().next(), imported)?;
    check_counters(client, &counters, imported)
}

/// Stands for a value and its deadline, so that the stored values need not fit in memory.
fn digest(state: &(Bytes, u64)) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(state)
}

/// Fails if a spread counter exists with other cells. `imported` keys have been written.
pub(super) fn check_counters(client: &Client, counters: &Counters, imported: u64) -> Result {
    for (prefix, counter) in counters.iter() {
        let mut stored = Counter::new();
        for item in client.scan(ScanOptions::prefix(prefix.clone())) {
            let item = item.map_err(unreadable)?;
            if counters::is_cell(&item.key, &item.value) {
                stored.insert(item.key, (item.value, 0));
            }
        }
        let is_same = stored
            .iter()
            .map(|(key, cell)| (key, &cell.0))
            .eq(counter.iter().map(|(key, cell)| (key, &cell.0)));
        refuse((!stored.is_empty() && !is_same).then_some(prefix), imported)?;
    }
    Ok(())
}

/// Removes the pairs that are already stored, and returns the keys that exist in another state, with its [`digest`].
pub(super) fn remove_stored(client: &Client, pairs: &mut Pairs) -> Result<BTreeMap<Bytes, u64>> {
    let keys: Vec<Bytes> = pairs.keys().cloned().collect();
    let reads = client.read_records_with(keys.clone(), ReadOptions::default().per_key());
    let mut replaced = BTreeMap::new();
    for (key, read) in keys.into_iter().zip(reads) {
        let Some(record) = read.map_err(unreadable)?.record else { continue };
        let stored = (record.value, record.deadline.map_or(0, |it| it.at_ms()));
        if pairs[&key] == stored {
            pairs.remove(&key);
        } else {
            replaced.insert(key, digest(&stored));
        }
    }
    Ok(replaced)
}

/// Fails if there is a key that would be replaced. `imported` keys have been written.
pub(super) fn refuse(replaced: Option<&Bytes>, imported: u64) -> Result {
    let Some(key) = replaced else { return Ok(()) };
    Err(Failure::Refused(format!(
        "the key \"{}\" exists with another value or TTL: replace existing keys with --overwrite, or choose another \
         --key-prefix; {imported} keys were imported",
        shown(key)
    )))
}

fn unreadable(error: Error) -> Failure {
    let done = "the import stopped while it looked for existing keys; --overwrite skips that check";
    Failure::Interrupted { error, done: done.to_owned() }
}
