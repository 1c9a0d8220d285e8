//! The reads of the history that wait for one replica to apply entries.

use std::collections::BTreeMap;

use krita_runtime::Notify;

use crate::machine::history::History;

/// What a read waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WakeOn {
    /// A change is recorded. Writes to keys that are not recorded do not wake the read.
    Change,
    /// Any entry is applied.
    Entry,
}

/// Each read is woken once, and also when leadership ends. It removes itself when it completes.
#[derive(Default)]
pub(crate) struct Wakeups {
    on_change: BTreeMap<u64, Notify>,
    on_entry: BTreeMap<u64, Notify>,
    /// [`History::changes_total`] when `on_change` was last filled or woken.
    changes_total: u64,
}

impl Wakeups {
    pub(super) fn insert(&mut self, read: u64, wake_on: WakeOn, notify: Notify, history: &History) {
        self.changes_total = history.changes_total();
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
    pub(super) fn on_applied(&mut self, history: &History) {
        if std::mem::replace(&mut self.changes_total, history.changes_total()) != self.changes_total {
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
