//! Finds the leases that a command would break, without a lookup for most blind writes.
//!
//! A [`LeaseFilter`] covers every lease in the applied state. It is read from the queue of leases, which has an item
//! for each, while nothing is applied, and then follows the changes. A key that matches is looked up. So the filter
//! only saves reads: replicas whose filters differ still reach the same outcome.

use std::collections::BTreeSet;

use bytes::Bytes;
use krita_engine::{Change, ShardId, Store};
use krita_node_machine::command::{Commands, WriteCommand};
use krita_node_machine::expiry::{Queue, parse_queue_item};
use krita_proto::routing::value_checksum;

use super::{KeyState, ReadAhead, WINDOW_ENTRIES_MAX, WINDOW_KEY_BYTES_MAX, Wanted, commands_of};

/// A filter is read from fewer items than this, and read again after this many changes of the queue. That drops the
/// leases that have ended, and costs at most one item for each change.
const ITEMS_MAX: usize = 4_096;

/// The keys of a shard that may be leases.
pub(super) struct LeaseFilter {
    /// The keys' hashes. `None`: any key may be one, because the queue is too long or cannot be read. Every
    /// change then counts.
    hashes: Option<BTreeSet<u32>>,
    changes: usize,
}

impl LeaseFilter {
    pub(super) async fn read(store: &Store, shard: ShardId) -> Self {
        let items =
            store.scan_space(shard, Queue::Leases.space(), &[], None, ITEMS_MAX, WINDOW_KEY_BYTES_MAX).await;
        let whole = items.ok().filter(|items| {
            items.len() < ITEMS_MAX
                && items.iter().map(|(item, _)| item.len()).sum::<usize>() < WINDOW_KEY_BYTES_MAX
        });
        let hashes = whole
            .and_then(|items| items.iter().map(|(item, _)| Some(hash(&parse_queue_item(item)?.1))).collect());
        Self { hashes, changes: 0 }
    }

    /// Follows the changes of a command. Returns false if the filter must be read again.
    #[inline]
    pub(super) fn update(&mut self, changes: &[Change]) -> bool {
        let Some(hashes) = &mut self.hashes else {
            self.changes += changes.len();
            return self.changes < ITEMS_MAX;
        };
        for change in changes {
            match change {
                Change::Put { key, deadline, .. } if deadline.is_lease() => _ = hashes.insert(hash(key)),
                Change::Insert { space, .. } | Change::Remove { space, .. } | Change::Trim { space, .. } => {
                    self.changes += usize::from(*space == Queue::Leases.space());
                }
                Change::Put { .. }
                | Change::Computed { .. }
                | Change::Delete { .. }
                | Change::Touch { .. }
                | Change::Renew { .. }
                | Change::DeleteRange { .. }
                | Change::DeleteWhere { .. } => {}
            }
        }
        self.changes < ITEMS_MAX
    }

    fn may_contain(&self, key: &[u8]) -> bool {
        self.hashes.as_ref().is_none_or(|hashes| !hashes.is_empty() && hashes.contains(&hash(key)))
    }
}

impl ReadAhead {
    /// Adds the leases to the result of [`Self::state_for`]. Returns false if the state of a key must be read first.
    #[inline]
    pub(crate) fn add_leases(
        &self,
        store: &Store,
        shard: ShardId,
        command: &WriteCommand,
        state: &mut KeyState<'_>,
    ) -> bool {
        let Some(leases) = &mut state.leases else { return true };
        self.possible_leases(command).all(|key| {
            let stored = self.stored(store, shard, key);
            if stored.flatten().is_some_and(|(_, deadline)| deadline.is_lease()) {
                leases.insert(key.clone());
            }
            stored.is_some()
        })
    }

    /// Also reads what [`Self::add_leases`] needs for the next commands.
    pub(crate) fn plan_leases(&self, mut wanted: Wanted, entries: impl Iterator<Item = Commands>) -> Wanted {
        let mut bytes = 0;
        for (starts_entry, command) in commands_of(entries.take(WINDOW_ENTRIES_MAX)) {
            wanted.leases |= self.leases.is_none() && command.protects_leases();
            // A new filter will exclude most keys. Only the last attempt must read all that the next entry may need.
            if (wanted.leases && !wanted.is_for_next_entry())
                || (starts_entry && bytes > WINDOW_KEY_BYTES_MAX)
            {
                break;
            }
            for key in self.possible_leases(&command) {
                bytes += key.len();
                wanted.versions.push(key.clone());
            }
        }
        wanted.versions.sort_unstable();
        wanted.versions.dedup();
        wanted
    }

    fn possible_leases<'a>(&'a self, command: &'a WriteCommand) -> impl Iterator<Item = &'a Bytes> {
        let checked =
            command.operations().iter().filter(|it| command.protects_leases() && it.may_break_lease());
        checked
            .map(|it| &it.key)
            .filter(|key| self.leases.as_ref().is_none_or(|leases| leases.may_contain(key)))
    }
}

fn hash(key: &[u8]) -> u32 {
    value_checksum(key, &[])
}
