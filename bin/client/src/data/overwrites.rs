//! Finds the keys whose stored values an import would replace. A key that already has the imported value and deadline
//! loses nothing, so an import can be repeated.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use bytes::Bytes;
use krita_toolkit::chunks::{CHUNK_BYTES, CHUNK_KEYS};
use krita_toolkit::counters::{self, Counters};
use kritaclient::blocking::Client;
use kritaclient::{Error, ReadOptions, ScanOptions};

use super::lines::Line;
use super::source::ImportReader;
use crate::failure::{Failure, Result, refused};
use crate::output::shown;

/// Each key's last value and deadline.
pub(super) type Pairs = BTreeMap<Bytes, (Bytes, u64)>;

/// The [`digest`]s of the rows that `--last-wins` may replace, because they come from the import itself.
pub(super) type OwnRows = BTreeSet<u64>;

/// Fails if importing a validated file after the offset `resumed_at` would replace a value. `imported` keys have been
/// written. With `last_wins`, returns the file's rows.
pub(super) fn check_file(
    client: &Client,
    mut source: ImportReader<'_>,
    last_wins: bool,
    resumed_at: Option<u64>,
    imported: u64,
) -> Result<OwnRows> {
    let (mut own, mut pairs, mut bytes) = (OwnRows::new(), Pairs::new(), 0);
    let (mut counters, mut replaced) = (Counters::default(), BTreeMap::new());
    // With `last_wins`, a later line can still give a key the value that it has.
    while (last_wins || replaced.is_empty())
        && let Some(line) = source.next(0)?
    {
        if !source.hold_back(&mut counters, &line, 0)?
            && let Line::Pair(key, value, deadline_ms) = line
        {
            let state = (value, deadline_ms);
            own.extend(last_wins.then(|| digest(&key, &state)));
            if resumed_at.is_none_or(|offset| source.offset() > offset) {
                replaced.remove(&key);
                bytes += state.0.len();
                pairs.insert(key, state);
            }
        }
        if pairs.len() >= CHUNK_KEYS || bytes >= CHUNK_BYTES {
            replaced.extend(remove_stored(client, &mut std::mem::take(&mut pairs))?);
            bytes = 0;
        }
    }
    replaced.extend(remove_stored(client, &mut pairs)?);
    // The interrupted import may have written any line of a repeated key, also beyond its saved offset.
    replaced.retain(|_, stored| resumed_at.is_none() || !own.contains(&stored.digest));
    refuse(replaced.keys().next(), imported)?;
    check_counters(client, &counters, imported).map(|()| own)
}

/// Stands for a key with its value and deadline, so that the values need not fit in memory.
pub(super) fn digest(key: &Bytes, state: &(Bytes, u64)) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one((key, state))
}

/// Fails if a spread counter exists with other cells. `imported` keys have been written.
pub(super) fn check_counters(client: &Client, counters: &Counters, imported: u64) -> Result {
    for (prefix, counter) in counters.iter() {
        let mut stored = Vec::new();
        for item in client.scan(ScanOptions::prefix(prefix.clone())) {
            let item = item.map_err(unreadable)?;
            if counters::is_cell(&item.key, &item.value) {
                stored.push((item.key, item.value));
            }
        }
        refuse(counters::would_lose(&stored, counter).then_some(prefix), imported)?;
    }
    Ok(())
}

/// The state of a key that an import would replace.
pub(super) struct Stored {
    pub(super) digest: u64,
    pub(super) version: u64,
}

/// Removes the pairs that are already stored, and returns the keys that exist in another state.
pub(super) fn remove_stored(client: &Client, pairs: &mut Pairs) -> Result<BTreeMap<Bytes, Stored>> {
    let keys: Vec<Bytes> = pairs.keys().cloned().collect();
    let reads = client.read_records_with(keys.clone(), ReadOptions::default().per_key());
    let mut replaced = BTreeMap::new();
    for (key, read) in keys.into_iter().zip(reads) {
        let Some(record) = read.map_err(unreadable)?.record else { continue };
        let stored = (record.value, record.deadline.map_or(0, |it| it.at_ms()));
        if pairs[&key] == stored {
            pairs.remove(&key);
        } else {
            let digest = digest(&key, &stored);
            replaced.insert(key, Stored { digest, version: record.version });
        }
    }
    Ok(replaced)
}

/// Fails if there is a key that would be replaced. `imported` keys have been written.
pub(super) fn refuse(replaced: Option<&Bytes>, imported: u64) -> Result {
    let Some(key) = replaced else { return Ok(()) };
    Err(refused!(
        "the key \"{}\" exists with another value or TTL: replace existing keys with --overwrite, or choose another \
         --key-prefix; {imported} keys were imported",
        shown(key)
    ))
}

fn unreadable(error: Error) -> Failure {
    let done = "the import stopped while it looked for existing keys; --overwrite skips that check";
    Failure::Interrupted { error, done: done.to_owned() }
}
