//! Reads what a transaction depends on without locking it, and detects later writes to it. Runs on the replica's core.
//! `krita_node_features::transaction::shard_reader` has the correctness argument.
//!
//! An **observer** is a read set in the leader's memory, which the first write to that set removes. So do the end of
//! the term, a change of ownership and the limits. Only an observer that still exists proves anything.

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_engine::Change;
use krita_node_machine::command::predicate::{Predicate, Written};
use krita_node_machine::command::step::{KeyRange, Step};
use krita_node_machine::command::{WriteCommand, decode_commands};
use krita_proto::placement::PlacedRange;
use krita_proto::routing::RangeDigest;
use krita_raft::EntryKind;
use krita_runtime::{Instant, Runtime};

use crate::replica::Replica;
use crate::replica::expiry::{Basis, ReadTime};
use crate::replica::pages::view_digest;
use crate::replica::reads::{AsOf, Stopped, index_failure};
use crate::replica::source::ReadSource;

/// The most observers of one shard, and how long each lasts. Every write checks all of them.
const OBSERVERS_MAX: usize = 256;
const OBSERVER_TTL: Duration = Duration::from_secs(3);

/// The most unapplied entries that are searched for a write to a range.
const UNAPPLIED_MAX: u64 = 1_024;

/// The writes that remove an observer.
#[derive(Clone)]
pub struct ReadSet {
    ranges: Vec<(KeyRange, Option<Predicate>)>,
}

/// The observers of one leader, oldest first, each with its id and the time at which it ends.
#[derive(Default)]
pub struct Observers(VecDeque<(u64, Instant, ReadSet)>);

/// A read of ranges from one state.
pub struct SetRead {
    source: Rc<ReadSource>,
    /// Each range with the number of keys after which its digest may stop.
    ranges: Vec<(KeyRange, u64, ReadTime)>,
    filter: Option<PlacedRange>,
}

/// The result of a [`SetRead`].
pub struct SetContent {
    pub ranges: Vec<RangeDigest>,
    /// No key of the ranges expires before this log time.
    pub live_until_ms: u64,
}

impl ReadSet {
    /// Copies the ranges, so that an observer does not retain the buffer of its request.
    pub fn new<'a>(ranges: impl Iterator<Item = (&'a KeyRange, Option<Predicate>)>) -> Self {
        let ranges = ranges.map(|(KeyRange { start, end }, predicate)| {
            (KeyRange { start: Bytes::copy_from_slice(start), end: Bytes::copy_from_slice(end) }, predicate)
        });
        Self { ranges: ranges.collect() }
    }

    fn covers(&self, key: &[u8], written: Written<'_>) -> bool {
        self.ranges.iter().any(|(range, predicate)| {
            range.contains(key) && predicate.as_ref().is_none_or(|it| it.covers(key, written))
        })
    }
}

impl Observers {
    /// Starts to observe a set, and returns the observer's id, which is never 0.
    pub fn begin(&mut self, runtime: &Runtime, set: ReadSet) -> u64 {
        if self.0.len() == OBSERVERS_MAX {
            self.0.pop_front();
        }
        let id = runtime.random_u64().max(1);
        self.0.push_back((id, runtime.now() + OBSERVER_TTL, set));
        id
    }

    /// Removes an observer. Returns true only if no write to its set has been applied since it began.
    pub fn end(&mut self, id: u64) -> bool {
        let position = self.0.iter().position(|(other, ..)| *other == id);
        position.and_then(|position| self.0.remove(position)).is_some()
    }

    #[inline]
    pub(super) fn on_applied(&mut self, runtime: &Runtime, command: &WriteCommand, changes: &[Change]) {
        if !self.0.is_empty() {
            self.remove_affected(runtime.now(), command, changes);
        }
    }

    #[inline(never)]
    fn remove_affected(&mut self, now: Instant, command: &WriteCommand, changes: &[Change]) {
        self.0.retain(|(_, until, _)| now < *until && !affects_unnamed_keys(command));
        for change in changes {
            let (key, written) = match change {
                Change::Put { key, value, .. } | Change::Computed { key, value, .. } => {
                    (key, Written::Value(&value[..]))
                }
                Change::Touch { key, .. } => (key, Written::Unknown),
                Change::Delete { key } => (key, Written::Nothing),
                Change::Renew { .. }
                | Change::Insert { .. }
                | Change::Remove { .. }
                | Change::Trim { .. }
                | Change::DeleteRange { .. }
                | Change::DeleteWhere { .. } => continue,
            };
            self.0.retain(|(.., set)| !set.covers(key, written));
        }
    }
}

impl SetRead {
    /// Prepares a read of the current state. The caller must call [`Self::run`] before it awaits anything.
    pub fn new<'a>(
        replica: &Replica,
        ranges: impl Iterator<Item = (&'a KeyRange, u64)>,
        filter: Option<PlacedRange>,
    ) -> Self {
        let state = &replica.state;
        state.source.load.count_read();
        let ranges =
            ranges.map(|(range, keys_max)| (range.clone(), keys_max, state.time_of_range(Basis::Now, range)));
        Self { source: state.source.clone(), ranges: ranges.collect(), filter }
    }

    /// Reads the state as of the first poll. It fails at a key whose expiry is not final yet.
    pub async fn run(self, as_of: AsOf) -> Result<SetContent, Stopped> {
        let source = &self.source;
        as_of.check(source)?;
        let view = source.store.pinned(source.shard).map_err(|error| index_failure(&error))?;
        let mut content = SetContent { ranges: Vec::new(), live_until_ms: u64::MAX };
        for (range, keys_max, time) in &self.ranges {
            let (digest, until_ms) = view_digest(source, &view, time, range, self.filter, *keys_max).await?;
            content.ranges.push(digest);
            content.live_until_ms = content.live_until_ms.min(until_ms);
        }
        Ok(content)
    }
}

/// Whether an entry that is in the log, but not applied yet, may make or prepare a write to the set.
pub fn has_unapplied_write(replica: &Replica, set: &ReadSet) -> bool {
    let last = replica.raft().last_index();
    let count = last.0.saturating_sub(replica.applied().0);
    if count == 0 || count > UNAPPLIED_MAX {
        return count != 0;
    }
    let is_unrelated = |command: WriteCommand| {
        // If the transaction is not prepared yet, its prepare is among these entries too.
        let command = match replica.machine().transactions() {
            Some(transactions) => command.with_prepared_writes(transactions),
            None => command,
        };
        !affects_unnamed_keys(&command)
            && !command
                .operations()
                .iter()
                .any(|it| it.action.is_exclusive() && set.covers(&it.key, Written::by(it)))
    };
    let unrelated = replica.raft().entries(replica.applied().next(), last).filter(|entry| {
        entry.kind != EntryKind::Command
            || decode_commands(&entry.payload.0).is_ok_and(|commands| commands.into_iter().all(is_unrelated))
    });
    // An entry that is no longer in memory counts as a write.
    unrelated.count() as u64 != count
}

/// Whether a command can move or change keys that its operations do not name, other than by expiry or escrow.
fn affects_unnamed_keys(command: &WriteCommand) -> bool {
    matches!(
        command.step(),
        Some(Step::Transfer(_) | Step::Tags(_) | Step::DeleteSpan(_) | Step::Skip(_) | Step::Adopt(_))
    )
}
