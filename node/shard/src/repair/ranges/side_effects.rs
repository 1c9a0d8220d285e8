//! Describes what a drop of lost keys may cost besides those keys, so that the operator can consent to it separately.
//! It runs on the leader's core.

use std::collections::BTreeSet;

use bytes::Bytes;
use krita_engine::{DamagedRange, KeyRange, Space};
use krita_node_failure::Failure;
use krita_node_machine::command::WriteCommand;
use krita_raft::Index;

use super::last_resort::whole_commands_of;
use super::{Target, unusable};
use crate::replica::Replica;
use crate::replica::damage::Stall;

/// Beyond this size, one line stands for all further entries, so that the reply fits in a frame.
const TEXT_BYTES_MAX: usize = 256 << 10;

impl Target {
    /// One line for each side effect of dropping these ranges.
    pub(super) async fn side_effects(
        &self,
        lost: &[DamagedRange],
        unfinished_nodes: &BTreeSet<u32>,
    ) -> Result<String, Failure> {
        let mut lines = self.affected_entries(lost).await?;
        lines.extend(unfinished_nodes.iter().map(|node| {
            format!(
                "node number {node} may still read some of these keys, and the drop overwrites its replica; copy its \
                 data directory first"
            )
        }));
        Ok(lines.join("\n"))
    }

    /// The unapplied entries that may have been acknowledged with another outcome than they will have after the drop.
    async fn affected_entries(&self, lost: &[DamagedRange]) -> Result<Vec<String>, Failure> {
        let mut lines = Vec::new();
        let Some(stall) = self.inspect(|it| it.health().stall())? else { return Ok(lines) };
        let first = self.inspect(|it| it.applied().next())?;
        let through = self.inspect(|it| it.raft().durable_through())?;
        // Commands name no internal keys, and only the replica that has dropped keys knew which.
        let affects_all = stall == Stall::Superseded || lost.iter().any(|it| it.space != Space::DATA);
        let mut affected =
            Affected { keys: BTreeSet::new(), ranges: lost.iter().map(|it| it.keys.clone()).collect() };
        let mut bytes = 0;
        let mut next = first;
        while next <= through {
            let records = self.read_log(next, through).await?;
            next = Index(records.last().ok_or_else(unusable)?.index.0).next();
            for record in &records {
                let index = Index(record.index.0);
                // No outcome that a client has of these entries depends on a lost key. Omitting them also keeps the
                // digest stable.
                let is_safe = |it: &Replica| it.raft().term_of(index) == Some(it.raft().term());
                if index > first && self.inspect(is_safe)? {
                    return Ok(lines);
                }
                if bytes > TEXT_BYTES_MAX {
                    lines.push(format!(
                        "log entries from {} on may change their outcome, for any key",
                        index.0
                    ));
                    return Ok(lines);
                }
                let commands = self.inspect(|it| whole_commands_of(record, it.machine().data()?))?;
                for command in commands.unwrap_or_default() {
                    if index == first || affects_all || affected.is_used_by(&command) {
                        let line = format!(
                            "log entry {} may change its outcome: {}",
                            index.0,
                            affected.add(&command)
                        );
                        bytes += line.len();
                        lines.push(line);
                    }
                }
            }
        }
        Ok(lines)
    }
}

/// The keys whose state may differ after the drop. An entry that uses one of them affects all of its keys.
struct Affected {
    keys: BTreeSet<Bytes>,
    ranges: Vec<KeyRange>,
}

impl Affected {
    fn is_used_by(&self, command: &WriteCommand) -> bool {
        keys_of(command).any(|key| self.keys.contains(key) || self.ranges.iter().any(|it| it.contains(key)))
            || span_of(command).is_some_and(|span| {
                self.keys.iter().any(|key| span.contains(key))
                    || self.ranges.iter().any(|it| it.intersection(&span).is_some())
            })
    }

    /// Adds the command's keys, and names them.
    fn add(&mut self, command: &WriteCommand) -> String {
        if let Some(span) = span_of(command) {
            self.ranges.push(span.clone());
            let end = span.end.unwrap_or_default();
            return format!(
                "deleted keys from \"{}\" to before \"{}\" may return; repeat that delete",
                span.start.escape_ascii(),
                end.escape_ascii()
            );
        }
        self.keys.extend(keys_of(command).map(|key| Bytes::copy_from_slice(key)));
        let names: Vec<_> = keys_of(command).map(|key| format!("\"{}\"", key.escape_ascii())).collect();
        match names.is_empty() {
            true => "a step that names no keys, such as the commit of a prepared transaction".to_owned(),
            false => format!("check {}", names.join(", ")),
        }
    }
}

fn keys_of(command: &WriteCommand) -> impl Iterator<Item = &Bytes> {
    command.operations().iter().map(|it| &it.key).chain(command.due_keys().iter().map(|it| &it.key))
}

fn span_of(command: &WriteCommand) -> Option<KeyRange> {
    let range = command.span()?.range();
    Some(KeyRange { start: range.start.clone(), end: (!range.end.is_empty()).then(|| range.end.clone()) })
}

#[cfg(test)]
mod tests {
    use krita_node_machine::command::{Condition, Operation};

    use super::*;

    #[test]
    fn entry_with_a_lost_key_affects_later_entries_through_its_other_keys() {
        let deletes = |keys: [&'static str; 2]| {
            let operations = keys.map(|key| Operation::delete(key.into(), Condition::None));
            WriteCommand::new(1, Default::default(), operations.to_vec()).unwrap()
        };
        let lost = KeyRange { start: "k".into(), end: Some("l".into()) };
        let mut affected = Affected { keys: BTreeSet::new(), ranges: vec![lost] };
        assert!(!affected.is_used_by(&deletes(["x", "y"])));
        assert!(affected.is_used_by(&deletes(["k", "x"])));
        assert_eq!(affected.add(&deletes(["k", "x"])), r#"check "k", "x""#);
        assert!(affected.is_used_by(&deletes(["x", "y"])));
    }
}
