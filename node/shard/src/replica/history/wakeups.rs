//! The reads of the history that wait for one replica to apply entries.

use std::collections::BTreeMap;

use krita_node_machine::Machine;
use krita_proto::ring::HashRange;
use krita_runtime::Notify;

/// What a read waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WakeOn {
    /// A change is recorded, or the shard's hash range changes. Writes to keys that are not recorded do not wake
    /// the read.
    Change,
    /// Any entry is applied.
    Entry,
}

/// The waiting reads of one replica. Each is woken once, at the latest when leadership ends, and removes itself when it
/// completes.
#[derive(Default)]
pub(crate) struct Wakeups {
    on_change: BTreeMap<u64, Notify>,
    on_entry: BTreeMap<u64, Notify>,
    /// The shard's state when `on_change` was last filled or woken.
    seen: Seen,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
struct Seen {
    changes_total: u64,
    owned: Option<HashRange>,
}

impl Seen {
    fn of(machine: &Machine) -> Self {
        Self { changes_total: machine.history().changes_total(), owned: machine.ownership().range() }
    }
}

impl Wakeups {
    pub(super) fn insert(&mut self, read: u64, wake_on: WakeOn, notify: Notify, machine: &Machine) {
        self.seen = Seen::of(machine);
        match wake_on {
            WakeOn::Change => self.on_change.insert(read, notify),
            WakeOn::Entry => self.on_entry.insert(read, notify),
        };
    }

    pub(super) fn remove(&mut self, read: u64) {
        self.on_change.remove(&read);
        self.on_entry.remove(&read);
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.on_change.is_empty() && self.on_entry.is_empty()
    }

    /// Called after entries were applied.
    pub(super) fn on_applied(&mut self, machine: &Machine) {
        if std::mem::replace(&mut self.seen, Seen::of(machine)) != self.seen {
            wake(&mut self.on_change);
        }
        wake(&mut self.on_entry);
    }
}

impl Drop for Wakeups {
    fn drop(&mut self) {
        wake(&mut self.on_change);
        wake(&mut self.on_entry);
    }
}

fn wake(reads: &mut BTreeMap<u64, Notify>) {
    while let Some((_, notify)) = reads.pop_first() {
        notify.notify();
    }
}
