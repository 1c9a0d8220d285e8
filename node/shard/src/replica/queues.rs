//! Reports the changes that clients make to the keys of queues, as a leader applies them. It is part of the leader's
//! role, so its listener is dropped when the replica is deposed.

use bytes::Bytes;
use krita_engine::Change;
use krita_node_machine::Applied;
use krita_node_machine::command::WriteCommand;
use krita_node_machine::command::step::Step;
use krita_node_request::queue::layout::SUFFIX;

/// The most keys that are remembered until there is a listener.
const EARLY_KEYS_MAX: usize = 1024;

/// A change to a key that ends like the keys of queues.
pub struct KeyChange<'a> {
    pub key: &'a Bytes,
    pub version: u64,
    /// The new value, if the change is a put.
    pub value: Option<&'a Bytes>,
    /// `None` if the key was deleted. Otherwise its deadline in log time; 0 = none.
    pub deadline_ms: Option<u64>,
}

/// Receives changes before the store has them. It must not access the core's replicas, which are borrowed.
pub type Listener = Box<dyn Fn(KeyChange<'_>)>;

#[derive(Default)]
pub struct QueueChanges {
    listener: Option<Listener>,
    /// The keys that have changed since the election, until there is a listener.
    early_keys: Vec<Bytes>,
}

impl QueueChanges {
    /// Replaces the listener. Returns the keys whose changes no listener has received.
    pub fn listen(&mut self, listener: Listener) -> Vec<Bytes> {
        self.listener = Some(listener);
        std::mem::take(&mut self.early_keys)
    }

    #[inline]
    pub(super) fn observe(&mut self, command: &WriteCommand, applied: &Applied) {
        for change in &applied.changes {
            let (key, value, deadline_ms) = match change {
                Change::Put { key, value, deadline, .. } | Change::Computed { key, value, deadline, .. } => {
                    (key, Some(value), Some(deadline.at_ms))
                }
                Change::Touch { key, deadline } => (key, None, Some(deadline.at_ms)),
                Change::Delete { key } => (key, None, None),
                Change::Renew { .. }
                | Change::Insert { .. }
                | Change::Remove { .. }
                | Change::Trim { .. }
                | Change::DeleteRange { .. }
                | Change::DeleteWhere { .. } => continue,
            };
            if key.last_chunk() == Some(SUFFIX) {
                self.report(command, KeyChange { key, version: applied.version, value, deadline_ms });
            }
        }
    }

    #[cold]
    fn report(&mut self, command: &WriteCommand, change: KeyChange<'_>) {
        // A partition knows its own steps, and is loaded from the store after a transfer.
        if matches!(command.step(), Some(Step::Queue | Step::Transfer(_))) {
            return;
        }
        match &self.listener {
            Some(listener) => listener(change),
            None if self.early_keys.len() < EARLY_KEYS_MAX => {
                self.early_keys.push(Bytes::copy_from_slice(change.key));
            }
            None => {}
        }
    }
}
