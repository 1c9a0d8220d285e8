//! Finds the keys whose stored values an import would replace. A key that already has the imported value and deadline
//! loses nothing, so an import can be repeated.

use std::collections::{BTreeMap, BTreeSet};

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

/// Fails if importing this validated file would replace a value.
pub(super) fn check_file(client: &Client, mut source: ImportReader<'_>, last_wins: bool) -> Result {
    let (mut pairs, mut bytes) = (Pairs::new(), 0);
    let (mut counters, mut replaced) = (Counters::default(), BTreeSet::new());
    // With `last_wins`, a later line can still give a key the value that it has.
    while (last_wins || replaced.is_empty())
        && let Some(line) = source.next(0)?
    {
        if !source.hold_back(&mut counters, &line, 0)?
            && let Line::Pair(key, value, deadline_ms) = line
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
    refuse(replaced.first(), 0)?;
    check_counters(client, &counters, 0)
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

/// Removes the pairs that are already stored, and returns the keys that exist with another value or deadline.
pub(super) fn remove_stored(client: &Client, pairs: &mut Pairs) -> Result<Vec<Bytes>> {
    let keys: Vec<Bytes> = pairs.keys().cloned().collect();
    let reads = client.read_records_with(keys.clone(), ReadOptions::default().per_key());
    let mut replaced = Vec::new();
    for (key, read) in keys.into_iter().zip(reads) {
        let Some(record) = read.map_err(unreadable)?.record else { continue };
        if pairs[&key] == (record.value, record.deadline.map_or(0, |it| it.at_ms())) {
            pairs.remove(&key);
        } else {
            replaced.push(key);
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
