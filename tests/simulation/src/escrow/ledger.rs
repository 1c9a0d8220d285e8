//! What the clients of the escrow scenario have observed, and its checks.
//!
//! Every write also puts a receipt. The final snapshot therefore shows which writes have committed, and at which
//! versions. Replaying them in version order gives every state that each account has had. Then:
//!
//! - No add leaves its bounds, and no two writes of an account have one version.
//! - An acknowledged write has a receipt, and a failed one has none. A rejected add could have left its bounds.
//! - Every read, returned sum and watched change is one of those states.
//! - A read sees a write on all of its accounts or on none, and respects the real-time order of writes and reads. A
//!   snapshot sees exactly the writes up to its version.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::counter::{self, Addition};
use krita_proto::v1;

use crate::scenario::client::Failure;

pub(super) const ACCOUNTS: usize = 5;
pub(super) const PREFIX: &str = "pay/";
pub(super) const ACCOUNTS_PREFIX: &str = "pay/account/";

pub(super) fn account(number: usize) -> Bytes {
    format!("{ACCOUNTS_PREFIX}{{{number}}}").into()
}

/// The receipt of a write. It has the hash tag of the write's first account.
pub(super) fn receipt(account: usize, write: usize) -> Bytes {
    format!("{PREFIX}receipt/{{{account}}}/{write}").into()
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Effect {
    Add(Addition),
    Put(i64),
}

#[derive(Debug)]
pub(super) struct Write {
    /// The accounts, each with its effect.
    effects: Vec<(usize, Effect)>,
    began: Duration,
    /// The write has taken effect, or failed, by this time.
    ended: Duration,
    result: Result<(), Failure>,
    /// The version of its receipt, once the audit has found one.
    version: Option<u64>,
}

/// The state of an account. An absent one has version 0 and value 0.
#[derive(Clone, Copy, Debug)]
pub(super) struct Seen {
    account: usize,
    value: i64,
    version: u64,
}

#[derive(Debug)]
pub(super) struct Read {
    pub(super) seen: Vec<Seen>,
    /// The version of the snapshot, if the read is one.
    pub(super) version: Option<u64>,
    pub(super) began: Duration,
    pub(super) ended: Duration,
}

#[derive(Default)]
pub(super) struct Ledger {
    writes: Vec<Write>,
    pub(super) reads: Vec<Read>,
    changes: Vec<v1::Change>,
    /// The first and the highest resolved version of the watch.
    resolved: Option<(u64, u64)>,
}

/// The value of each account at each of its versions.
type States = [BTreeMap<u64, i64>; ACCOUNTS];

impl Write {
    pub(super) fn new(effects: Vec<(usize, Effect)>, began: Duration) -> Self {
        Self { effects, began, ended: Duration::MAX, result: Err(Failure::Unknown), version: None }
    }

    fn effect_on(&self, account: usize) -> Option<Effect> {
        self.effects.iter().find(|(number, _)| *number == account).map(|(_, effect)| *effect)
    }

    /// Whether a read includes this committed write, for each account that they have in common.
    fn is_seen_by(&self, read: &Read) -> impl Iterator<Item = bool> {
        let common = read.seen.iter().filter(|seen| self.effect_on(seen.account).is_some());
        common.map(|seen| self.version <= Some(seen.version))
    }
}

impl Seen {
    pub(super) fn new(account: usize, value: &[u8], version: u64) -> Self {
        let value = if version == 0 { 0 } else { counter::parse(value).expect("an account is a counter") };
        Self { account, value, version }
    }

    /// The state of every account, given the result of a scan.
    pub(super) fn all_in(items: &[v1::ScanItem]) -> Vec<Self> {
        let seen = |number| {
            let (key, absent) = (account(number), Self::new(number, b"", 0));
            items
                .iter()
                .find(|item| item.key == key)
                .map_or(absent, |it| Self::new(number, &it.value, it.version))
        };
        (0..ACCOUNTS).map(seen).collect()
    }
}

impl Ledger {
    /// Returns the number of the write.
    pub(super) fn begin(&mut self, write: Write) -> usize {
        self.writes.push(write);
        self.writes.len() - 1
    }

    /// Records the response to a write. A returned sum counts as a read.
    pub(super) fn end(&mut self, number: usize, result: Result<Option<Seen>, Failure>, now: Duration) {
        let write = &mut self.writes[number];
        write.result = result.map(drop);
        if write.result != Err(Failure::Unknown) {
            write.ended = now;
        }
        if let Ok(Some(sum)) = result {
            self.reads.push(Read { seen: vec![sum], version: None, began: write.began, ended: now });
        }
    }

    pub(super) fn watched(&mut self, changes: Vec<v1::Change>, resolved: u64) {
        self.changes.extend(changes);
        if resolved != 0 {
            let (_, highest) = self.resolved.get_or_insert((resolved, resolved));
            *highest = resolved.max(*highest);
        }
    }

    /// Checks all observations against the final snapshot of accounts and receipts, which has this version.
    pub(super) fn check(mut self, items: &[v1::ScanItem], version: u64) -> Result<(), String> {
        self.match_receipts(items)?;
        let (began, ended) = (Duration::MAX, Duration::MAX);
        self.reads.push(Read { seen: Seen::all_in(items), version: Some(version), began, ended });
        // A write that a read has seen precedes everything that begins after that read.
        for write in self.writes.iter_mut().filter(|write| write.version.is_some()) {
            let seen_by = self.reads.iter().filter(|read| write.is_seen_by(read).any(|is_seen| is_seen));
            write.ended = seen_by.map(|read| read.ended).fold(write.ended, Duration::min);
        }
        let mut committed: Vec<&Write> = self.writes.iter().filter(|write| write.version.is_some()).collect();
        committed.sort_by_key(|write| write.version);
        let states = replay(&committed)?;
        self.reads.iter().try_for_each(|read| check_read(read, &committed, &states))?;
        self.writes.iter().try_for_each(|write| check_rejection(write, &committed))?;
        self.check_watch(items, &states)
    }

    fn match_receipts(&mut self, items: &[v1::ScanItem]) -> Result<(), String> {
        let versions: BTreeMap<&Bytes, u64> = items.iter().map(|item| (&item.key, item.version)).collect();
        for (number, write) in self.writes.iter_mut().enumerate() {
            write.version = versions.get(&receipt(write.effects[0].0, number)).copied();
            if write.result != Err(Failure::Unknown) && write.result.is_ok() != write.version.is_some() {
                return Err(format!("the receipt contradicts the response: {write:?}"));
            }
        }
        Ok(())
    }

    /// The watch must have delivered exactly the receipts and the states between its resolved versions.
    fn check_watch(&self, items: &[v1::ScanItem], states: &States) -> Result<(), String> {
        let Some((after, through)) = self.resolved else { return Ok(()) };
        let is_covered = |(version, ..): &(u64, Bytes, Bytes)| after < *version && *version <= through;
        let receipts = items.iter().filter(|item| !item.key.starts_with(ACCOUNTS_PREFIX.as_bytes()));
        let mut expected: Vec<_> =
            receipts.map(|it| (it.version, it.key.clone(), it.value.clone())).collect();
        for (number, states) in states.iter().enumerate() {
            expected.extend(states.iter().map(|(at, value)| (*at, account(number), counter::format(*value))));
        }
        expected.retain(is_covered);
        expected.sort();
        let found =
            self.changes.iter().map(|change| (change.version, change.key.clone(), change.value.clone()));
        let mut found: Vec<_> = found.filter(is_covered).collect();
        if !found.is_sorted_by_key(|(version, ..)| *version) {
            return Err("the watch has delivered changes out of order".to_owned());
        }
        found.sort();
        match (0..expected.len().max(found.len())).find(|at| expected.get(*at) != found.get(*at)) {
            Some(at) => Err(format!("the watch has {:?} instead of {:?}", found.get(at), expected.get(at))),
            None => Ok(()),
        }
    }
}

/// Applies the committed writes, which are in version order.
fn replay(committed: &[&Write]) -> Result<States, String> {
    let mut states: States = std::array::from_fn(|_| BTreeMap::from([(0, 0)]));
    for write in committed {
        for &(account, effect) in &write.effects {
            let before = states[account].values().next_back().copied().unwrap_or(0);
            let after = match effect {
                Effect::Add(addition) => addition.apply(before),
                Effect::Put(value) => Ok(value),
            };
            let after = after.map_err(|_| format!("account {account} had {before} before {write:?}"))?;
            if states[account].insert(write.version.unwrap_or(0), after).is_some() {
                return Err(format!("another write of account {account} has the version of {write:?}"));
            }
        }
    }
    Ok(states)
}

fn check_read(read: &Read, committed: &[&Write], states: &States) -> Result<(), String> {
    for seen in &read.seen {
        let expected = states[seen.account].get(&seen.version);
        if expected != Some(&seen.value) {
            return Err(format!("{read:?} has a wrong sum: account {} had {expected:?}", seen.account));
        }
    }
    // The read takes effect after the start of each write that it sees, and before the end of each that it misses.
    let (mut after, mut before) = (read.began, read.ended);
    for write in committed {
        let Some(is_seen) = write.is_seen_by(read).next() else { continue };
        if write.is_seen_by(read).any(|other| other != is_seen) {
            return Err(format!("{read:?} has a part of {write:?}"));
        }
        if read.version.is_some_and(|version| is_seen != (write.version <= Some(version))) {
            return Err(format!("the snapshot {read:?} is wrong about {write:?}"));
        }
        (after, before) =
            if is_seen { (after.max(write.began), before) } else { (after, before.min(write.ended)) };
        if after > before {
            return Err(format!("{read:?} violates the real-time order at {write:?}"));
        }
    }
    Ok(())
}

/// If an add has failed, some outcome of the concurrent writes must take it out of its bounds.
fn check_rejection(write: &Write, committed: &[&Write]) -> Result<(), String> {
    let Err(Failure::Add(position)) = write.result else { return Ok(()) };
    let Some(&(account, Effect::Add(addition))) = write.effects.get(position) else {
        return Err(format!("the error names no add: {write:?}"));
    };
    let (mut lowest, mut highest) = (0, 0);
    for other in committed.iter().filter(|other| other.began <= write.ended) {
        let is_earlier = other.ended < write.began;
        (lowest, highest) = match other.effect_on(account) {
            None => continue,
            Some(Effect::Put(value)) if is_earlier => (value, value),
            Some(Effect::Put(value)) => (lowest.min(value), highest.max(value)),
            Some(Effect::Add(Addition { delta, .. })) if is_earlier => (lowest + delta, highest + delta),
            Some(Effect::Add(Addition { delta, .. })) => (lowest + delta.min(0), highest + delta.max(0)),
        };
    }
    match addition.apply(lowest).and(addition.apply(highest)) {
        Ok(_) => Err(format!("{write:?} failed with {lowest} to {highest} in account {account}")),
        Err(_) => Ok(()),
    }
}
