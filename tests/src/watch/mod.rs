//! Checks what watchers received against the writers' responses, against each other, and against the final state.
//! It is pure: the cluster simulation records the histories.
//!
//! No watcher is trusted as the reference. A change is *known* if its write was acknowledged with a version, if any
//! watcher received it, or if the final state has it. Each stream must contain every known change in the range of keys
//! and versions that it covers, and each received change must come from a write that may have been applied.

mod order;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use krita_proto::counter;
use krita_proto::v1::{self, ChangeKind};

/// The largest value that a change always carries.
const DELIVERED_BYTES_MAX: usize = 64 << 10;

/// One atomic write that was acknowledged or has an unknown outcome. Rejected writes are left out.
#[derive(Clone, Debug)]
pub struct Write {
    /// When the first attempt was sent, in true time.
    pub sent: Duration,
    /// What it does to each key.
    pub effects: Vec<(Bytes, Effect)>,
    /// What the client received.
    pub outcome: Outcome,
}

/// What a write does to one key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Stores a value that no other write stores under this key.
    Put(Bytes),
    /// Stores a unique value, as [`Self::Put`] does, with a TTL.
    PutExpiring(Bytes),
    /// Stores a value that the client does not know, as an add does.
    Update,
    /// Deletes the key if it exists.
    Delete,
}

/// The outcome of a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The write changed each of its keys, at this version.
    Applied(u64),
    /// The write was applied at an unknown version, because the response to a transaction has none.
    Committed,
    /// It may have been applied.
    Unknown,
}

/// What one watch received, over all its requests.
#[derive(Clone, Default, Debug)]
pub struct Stream {
    /// The first key.
    pub start: Bytes,
    /// The end of the range, exclusive; empty = to the last key.
    pub end: Bytes,
    /// Where it started.
    pub origin: Origin,
    /// When it received the first event after its initial state, in true time.
    pub opened: Option<Duration>,
    /// The events, in the order of their arrival.
    pub events: Vec<Event>,
    /// Whether it has read past the last write of the run.
    pub is_caught_up: bool,
}

/// The starting point of a watch.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub enum Origin {
    /// A version that the server chose.
    #[default]
    Now,
    /// The watch starts with the current state of its keys.
    Initial,
    /// The watch starts after this version.
    After(u64),
}

/// One item of a stream.
#[derive(Clone, Debug)]
pub enum Event {
    /// A change.
    Change(v1::Change),
    /// Every change up to this version has been delivered.
    Resolved(u64),
}

/// Checks all streams. `state` is the result of a scan of all keys after the last change.
///
/// Keys that appear in no write belong to other workloads. Their changes need no matching write, but all other rules
/// apply.
///
/// # Errors
/// The first rule that is violated.
pub fn check(writes: &[Write], streams: &[Stream], state: &[v1::ScanItem]) -> Result<(), String> {
    let received = received_changes(streams)?;
    let versions = versions_of(writes, &received)?;
    let mut known: BTreeSet<(&Bytes, u64)> = received.keys().copied().collect();
    known.extend(state.iter().map(|item| (&item.key, item.version)));
    for (write, version) in writes.iter().zip(&versions) {
        known.extend(version.iter().flat_map(|version| write.changed_keys().map(|key| (key, *version))));
    }
    for stream in streams {
        order::check(stream)
            .and_then(|()| stream.check_complete(&known))
            .and_then(|()| stream.check_later_writes(writes, &versions))
            .and_then(|()| stream.check_replay(state))
            .map_err(|problem| format!("{}: {problem}", stream.name()))?;
    }
    Ok(())
}

/// Checks that the counters in `accounts` add up to 0 at the end of each transaction. The check starts once the stream
/// has delivered every counter.
///
/// # Errors
/// The first transaction after which the sum is not 0.
pub fn check_total(stream: &Stream, accounts: &[Bytes]) -> Result<(), String> {
    let mut balances: BTreeMap<&Bytes, i64> = match stream.origin {
        Origin::Initial => accounts.iter().filter(|key| stream.covers(key)).map(|key| (key, 0)).collect(),
        Origin::Now | Origin::After(_) => BTreeMap::new(),
    };
    for change in stream.changes() {
        if accounts.contains(&change.key) {
            balances.insert(&change.key, counter::parse(&change.value).unwrap_or(0));
        }
        if change.ends_transaction && balances.len() == accounts.len() && balances.values().sum::<i64>() != 0
        {
            return Err(format!("{}: the accounts are {balances:?} after {}", stream.name(), show(change)));
        }
    }
    Ok(())
}

impl Stream {
    /// The received changes.
    pub fn changes(&self) -> impl Iterator<Item = &v1::Change> {
        self.events.iter().filter_map(|event| match event {
            Event::Change(change) => Some(change),
            Event::Resolved(_) => None,
        })
    }

    /// The last change of each key.
    pub fn replay(&self) -> BTreeMap<&Bytes, &v1::Change> {
        self.changes().map(|change| (&change.key, change)).collect()
    }

    /// The range of versions `(after, through]` in which the stream must contain every change.
    pub fn covered_versions(&self) -> Option<(u64, u64)> {
        let bounds = self.events.iter().filter_map(|event| match event {
            Event::Change(change) => (!change.initial).then(|| change.version.saturating_sub(1)),
            Event::Resolved(version) => Some(*version),
        });
        let after = match self.origin {
            Origin::After(version) => version,
            Origin::Now | Origin::Initial => bounds.clone().next()?,
        };
        Some((after, bounds.max()?))
    }

    /// The range and starting point, for messages.
    pub fn name(&self) -> String {
        format!(
            "the watch of {:?}..{:?} from {:?}, opened at {:?}",
            self.start, self.end, self.origin, self.opened
        )
    }

    fn covers(&self, key: &Bytes) -> bool {
        *key >= self.start && (self.end.is_empty() || *key < self.end)
    }

    fn delivered(&self) -> BTreeSet<(&Bytes, u64)> {
        self.changes().map(|change| (&change.key, change.version)).collect()
    }

    /// Checks that the stream has every known change in the range of versions that it covers, and every known change
    /// between its initial state and the start of that range.
    fn check_complete(&self, known: &BTreeSet<(&Bytes, u64)>) -> Result<(), String> {
        let Some((after, through)) = self.covered_versions() else { return Ok(()) };
        let initial = self.changes().filter(|change| change.initial);
        let initial: BTreeMap<&Bytes, u64> = initial.map(|change| (&change.key, change.version)).collect();
        let is_due = |(key, version): &&(&Bytes, u64)| {
            self.covers(key) && *version > *initial.get(key).unwrap_or(&after) && *version <= through
        };
        match known.difference(&self.delivered()).find(is_due) {
            Some((key, version)) => Err(format!("{key:?} at {version} is missing in ({after}, {through}]")),
            None => Ok(()),
        }
    }

    /// Checks that the stream delivers every acknowledged write that began after the watch, whatever the write's
    /// version.
    fn check_later_writes(&self, writes: &[Write], versions: &[Option<u64>]) -> Result<(), String> {
        let Some(opened) = self.opened.filter(|_| self.is_caught_up) else { return Ok(()) };
        let delivered = self.delivered();
        for (write, version) in writes.iter().zip(versions) {
            let is_excluded =
                matches!(self.origin, Origin::After(after) if version.is_none_or(|it| it <= after));
            if write.sent <= opened || write.outcome == Outcome::Unknown || is_excluded {
                continue;
            }
            // A write without a version can be identified only by a unique value.
            let is_missing = |key: &&Bytes| match version {
                Some(version) => !delivered.contains(&(*key, *version)),
                None => write.effects.iter().any(|(own, effect)| own == *key && effect.value().is_some()),
            };
            if let Some(key) = write.changed_keys().filter(|key| self.covers(key)).find(is_missing) {
                return Err(format!("{key:?} at {version:?}, sent at {:?}, is missing", write.sent));
            }
        }
        Ok(())
    }

    fn check_replay(&self, state: &[v1::ScanItem]) -> Result<(), String> {
        if !self.is_caught_up {
            return Ok(());
        }
        let mut replayed = self.replay();
        for item in state.iter().filter(|item| self.covers(&item.key)) {
            let is_right = match replayed.remove(&item.key) {
                Some(last) => {
                    (last.kind(), last.version, &last.value) == (ChangeKind::Put, item.version, &item.value)
                }
                None => self.origin != Origin::Initial,
            };
            if !is_right {
                return Err(format!("the replay does not end with {:?} at {}", item.key, item.version));
            }
        }
        match replayed.values().find(|last| last.kind() == ChangeKind::Put) {
            Some(last) => Err(format!("the replay ends with {}, but the key is absent", show(last))),
            None => Ok(()),
        }
    }
}

impl Write {
    /// The keys that the write has certainly changed, if it was applied.
    fn changed_keys(&self) -> impl Iterator<Item = &Bytes> {
        let is_certain =
            |effect: &Effect| *effect != Effect::Delete || matches!(self.outcome, Outcome::Applied(_));
        self.effects.iter().filter(move |(_, effect)| is_certain(effect)).map(|(key, _)| key)
    }
}

impl Effect {
    fn value(&self) -> Option<&Bytes> {
        match self {
            Self::Put(value) | Self::PutExpiring(value) => Some(value),
            Self::Update | Self::Delete => None,
        }
    }

    fn explains(&self, change: &v1::Change) -> bool {
        let is_put_of = |value: &Bytes| match change.value_omitted {
            true => value.len() > DELIVERED_BYTES_MAX,
            false => change.kind() == ChangeKind::Put && *value == change.value,
        };
        match self {
            Self::Put(value) => is_put_of(value) && change.deadline.is_none(),
            Self::PutExpiring(value) => is_put_of(value) && change.deadline.is_some(),
            Self::Update => change.kind() == ChangeKind::Put && !change.value_omitted,
            Self::Delete => change.kind() == ChangeKind::Delete,
        }
    }
}

/// Changes by key and version.
type Received<'a> = BTreeMap<(&'a Bytes, u64), &'a v1::Change>;

/// Merges the streams, which must agree on each change. A copy of a change that has the value replaces a copy that
/// lacks it.
fn received_changes(streams: &[Stream]) -> Result<Received<'_>, String> {
    let mut received = Received::new();
    for change in streams.iter().flat_map(Stream::changes) {
        let first = received.entry((&change.key, change.version)).or_insert(change);
        let agree = first.kind == change.kind
            && (first.value == change.value || first.value_omitted || change.value_omitted)
            && (first.transaction == change.transaction || first.initial || change.initial);
        if !agree {
            return Err(format!("two watchers received {} and {}", show(first), show(change)));
        }
        if first.value_omitted {
            *first = change;
        }
    }
    Ok(received)
}

/// Matches each received change with its write, and returns the version of each write as far as it is known.
fn versions_of(writes: &[Write], received: &Received<'_>) -> Result<Vec<Option<u64>>, String> {
    let mut by_key: BTreeMap<&Bytes, Vec<(usize, &Effect)>> = BTreeMap::new();
    let mut versions = Vec::new();
    for (index, write) in writes.iter().enumerate() {
        write.effects.iter().for_each(|(key, effect)| by_key.entry(key).or_default().push((index, effect)));
        versions.push(match write.outcome {
            Outcome::Applied(version) => Some(version),
            Outcome::Committed | Outcome::Unknown => None,
        });
    }
    // Match the changes with unique values first. They determine the version of their write, which then applies to its
    // other keys too.
    let written = received.values().filter(|change| change.kind() != ChangeKind::Expire);
    let (with_value, others): (Vec<&v1::Change>, Vec<_>) = written.partition(|change| {
        let mut effects = by_key.get(&change.key).into_iter().flatten();
        effects.any(|(_, effect)| effect.value() == Some(&change.value))
    });
    for change in with_value {
        let own = by_key[&change.key].iter().find(|(_, effect)| effect.value() == Some(&change.value));
        let (index, effect) = own.expect("it has a write with its value");
        let version = *versions[*index].get_or_insert(change.version);
        if version != change.version || !effect.explains(change) {
            return Err(format!("{} differs from its write, which has version {version}", show(change)));
        }
    }
    for change in others {
        let Some(effects) = by_key.get(&change.key) else { continue };
        let explains = |(index, effect): &(usize, &Effect)| {
            versions[*index].is_none_or(|version| version == change.version) && effect.explains(change)
        };
        if !effects.iter().any(explains) {
            return Err(format!("no write that may have been applied explains {}", show(change)));
        }
    }
    Ok(versions)
}

/// Describes a change without its whole value.
fn show(change: &v1::Change) -> String {
    let v1::Change { key, version, transaction, initial, .. } = change;
    let (kind, value) = (change.kind(), change.value.slice(..change.value.len().min(24)));
    format!("[{kind:?} {key:?} = {value:?} at {version}, transaction {transaction:x}, initial: {initial}]")
}
