//! Shows each command of a shared entry the changes of the commands before it. The state of all their keys was
//! collected before the first was applied.

use std::collections::BTreeMap;

use bytes::Bytes;
use krita_engine::{Change, Deadline};
use krita_node_machine::Applied;
use krita_node_machine::history::{COPIED_VALUE_BYTES_MAX, Previous};
use krita_proto::counter::{self, COUNTER_BYTES_MAX};

use super::KeyState;

/// The keys that the entry has changed so far, each with its version, deadline and value. `None`: it is deleted.
#[derive(Default)]
pub struct EarlierChanges(BTreeMap<Bytes, Option<(u64, Deadline, Bytes)>>);

impl EarlierChanges {
    /// Records the changes of a command that may share an entry.
    pub(crate) fn record(&mut self, applied: &Applied) {
        let mut sum_versions = applied.sums.iter().map(|sum| sum.version);
        for change in &applied.changes {
            let version = sum_versions.next().unwrap_or(applied.version);
            match change {
                Change::Put { key, value, deadline, .. } | Change::Computed { key, value, deadline, .. } => {
                    self.0.insert(key.clone(), Some((version, *deadline, value.clone())));
                }
                Change::Delete { key } => drop(self.0.insert(key.clone(), None)),
                // No two commands of the entry name one idempotency record, and they read no other key space.
                Change::Insert { .. } | Change::Remove { .. } | Change::Trim { .. } => {}
                Change::Touch { .. }
                | Change::Renew { .. }
                | Change::DeleteRange { .. }
                | Change::DeleteWhere { .. } => {
                    unreachable!("such a command has an entry of its own")
                }
            }
        }
    }

    /// Brings the state of the next command's keys up to date.
    pub(crate) fn update(&self, state: &mut KeyState<'_>) {
        for (position, (key, stored)) in state.versions.iter_mut().enumerate() {
            let Some(changed) = self.0.get(*key) else { continue };
            *stored = changed.as_ref().map(|(version, deadline, _)| (*version, *deadline));
            let value = changed.as_ref().map(|(.., value)| value).filter(|it| it.len() <= COUNTER_BYTES_MAX);
            let counter = (position, value.and_then(|value| counter::parse(value)));
            match state.counters.binary_search_by_key(&position, |(position, _)| *position) {
                Ok(found) => state.counters[found] = counter,
                Err(free) => state.counters.insert(free, counter),
            }
        }
        if let Some(leases) = &mut state.leases {
            leases.retain(|key| !self.0.contains_key(key));
            let granted = self
                .0
                .iter()
                .filter(|(_, it)| it.as_ref().is_some_and(|(_, deadline, _)| deadline.is_lease()));
            leases.extend(granted.map(|(key, _)| key.clone()));
        }
        for (key, previous) in &mut state.previous {
            *previous = match self.0.get(key) {
                None => continue,
                Some(None) => Previous::Absent,
                Some(Some((.., value))) if value.len() <= COPIED_VALUE_BYTES_MAX => {
                    Previous::Value(value.clone())
                }
                Some(Some(_)) => Previous::Unknown,
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use krita_node_machine::command::{Condition, Operation, RequestId, WriteCommand};
    use krita_node_machine::{KeyVersions, Machine};

    use super::*;

    fn state(keys: &[&'static str]) -> KeyState<'static> {
        KeyState {
            versions: keys.iter().map(|key| (key.as_bytes(), Some((1, Deadline::NONE)))).collect(),
            counters: Vec::new(),
            touched: Vec::new(),
            previous: keys.iter().map(|key| (Bytes::from(*key), Previous::Value("old".into()))).collect(),
            records: Vec::new(),
            leases: None,
            next_version: 0.into(),
        }
    }

    #[test]
    fn history_gets_the_previous_values_that_earlier_commands_have_left() {
        let operations = vec![
            Operation::delete("a".into(), Condition::None),
            Operation::put("b".into(), "new".into(), Condition::None),
        ];
        let command = WriteCommand::new(0, RequestId::default(), operations).unwrap();
        let (mut earlier, mut next) = (EarlierChanges::default(), state(&["a", "b", "c"]));
        earlier.record(&Machine::new().apply(2, &command, &state(&["a"])));
        earlier.update(&mut next);
        let expected = [Previous::Absent, Previous::Value("new".into()), Previous::Value("old".into())];
        assert_eq!([b"a", b"b", b"c"].map(|key| next.previous_value(key)), expected);
        assert_eq!([b"a", b"b", b"c"].map(|key| next.version(key)), [None, Some(2), Some(1)]);
    }
}
