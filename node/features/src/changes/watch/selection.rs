//! Decides which changes a watcher gets, and in which form, from its filter and whether it wants previous values. It
//! does no I/O.
//!
//! A change is left out only if the key's value is known not to match, both before and after it. Each decision depends
//! on one change alone, so a cursor needs no state for the filter, and counts the changes that were left out too.

use krita_json::Filter;
use krita_node_failure::Failure;
use krita_proto::v1::{self, ChangeKind};

use super::buffer::Page;

/// What a watcher wants of the changes to its range.
pub(super) struct Selection {
    /// Boxed, so that a watch without a filter stays small.
    filter: Option<Box<Filter>>,
    wants_previous: bool,
}

/// What [`Selection::retain`] has done to a page.
pub(super) struct Retained {
    pub(super) left_out: u64,
    /// The transaction of the page's last change continues beyond the page, perhaps only with changes to leave out.
    pub(super) is_undecided: bool,
}

impl Selection {
    pub(super) fn of(request: &v1::Watch) -> Result<Self, Failure> {
        let filter = request.filter.as_ref().map(Filter::from_wire).transpose();
        let filter = filter.map_err(|error| Failure::invalid(format!("invalid filter: {error}")))?;
        Ok(Self { filter: filter.map(Box::new), wants_previous: request.previous })
    }

    /// Whether the watcher depends on previous values. If not, it gets the same changes as any such watcher.
    pub(super) fn needs_previous(&self) -> bool {
        self.has_filter() || self.wants_previous
    }

    pub(super) fn has_filter(&self) -> bool {
        self.filter.is_some()
    }

    pub(super) fn matches(&self, value: &[u8]) -> bool {
        self.filter.as_ref().is_none_or(|filter| filter.matches(value))
    }

    /// Whether the watcher gets a recorded change.
    pub(super) fn selects(&self, change: &v1::Change) -> bool {
        let may_match =
            change.kind() == ChangeKind::Put && (change.value_omitted || self.matches(&change.value));
        may_match
            || change
                .previous
                .as_ref()
                .is_none_or(|previous| previous.existed && self.matches(&previous.value))
    }

    /// Keeps the first `changes_max` selected changes of a page, and marks the last one of each transaction.
    pub(super) fn retain(&self, page: &mut Page, changes_max: usize) -> Retained {
        let mut retained = Retained { left_out: 0, is_undecided: false };
        for item in std::mem::take(&mut page.items) {
            let is_selected = self.selects(item.change());
            let is_full = page.items.len() >= changes_max;
            match page.items.last_mut() {
                Some(last) if is_selected && is_full => {
                    page.next = last.position;
                    return Retained { is_undecided: false, ..retained };
                }
                _ if is_selected => {
                    retained.is_undecided = !item.ends_transaction;
                    page.items.push(item);
                }
                Some(last) if item.ends_transaction => {
                    last.ends_transaction = true;
                    retained = Retained { left_out: retained.left_out + 1, is_undecided: false };
                }
                Some(_) | None => retained.left_out += 1,
            }
        }
        retained
    }

    /// Converts a selected change to the form in which the watcher gets it.
    pub(super) fn present(&self, mut change: v1::Change) -> v1::Change {
        if change.kind() == ChangeKind::Put && !change.value_omitted && !self.matches(&change.value) {
            change.kind = ChangeKind::Leave.into();
        }
        change.previous = change.previous.filter(|_| self.wants_previous);
        change
    }

    /// The previous state of a key that the initial state lists: the watcher did not know the key.
    pub(super) fn initial_previous(&self) -> Option<v1::PreviousValue> {
        self.wants_previous.then(v1::PreviousValue::default)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::changes::watch::buffer::{Buffer, PageLimit};
    use crate::changes::watch::cursor::Position;
    use crate::changes::watch::range::tests::prefix;

    const OPEN: &str = r#"{"open":true}"#;
    const CLOSED: &str = r#"{"open":false}"#;

    fn selection() -> Selection {
        let filter = Some(Filter::parse("open = true").unwrap().to_wire());
        Selection::of(&v1::Watch { filter, ..Default::default() }).unwrap()
    }

    /// In `before` and `after`, "" is an absent key and "?" an unknown value.
    fn change(before: &'static str, after: &'static str) -> v1::Change {
        let kind = if after.is_empty() { ChangeKind::Delete } else { ChangeKind::Put };
        let previous = v1::PreviousValue { existed: !before.is_empty(), value: before.into() };
        v1::Change {
            kind: kind.into(),
            key: "k".into(),
            value: after.into(),
            value_omitted: after == "?",
            previous: (before != "?").then_some(previous),
            ..Default::default()
        }
    }

    #[test]
    fn change_is_left_out_only_if_neither_value_can_match() {
        let (put, leave, delete) = (Some(ChangeKind::Put), Some(ChangeKind::Leave), Some(ChangeKind::Delete));
        for (before, expected) in [
            ("", [put, None, put, None]),
            (CLOSED, [put, None, put, None]),
            (OPEN, [put, leave, put, delete]),
            ("?", [put, leave, put, delete]),
        ] {
            let kinds = [OPEN, CLOSED, "?", ""].map(|after| {
                let change = Some(change(before, after)).filter(|change| selection().selects(change));
                let delivered = selection().present(change?);
                assert_eq!(delivered.previous, None, "the watcher has not asked for it");
                Some(delivered.kind())
            });
            assert_eq!(kinds, expected, "from {before:?}");
        }
    }

    #[test]
    fn last_selected_change_ends_its_transaction() {
        let changes = [(5, OPEN), (5, CLOSED), (6, CLOSED), (7, OPEN), (7, OPEN), (7, CLOSED)]
            .map(|(version, after)| v1::Change { version, transaction: version, ..change("", after) });
        let mut buffer = Buffer::new(0);
        buffer.append(changes.to_vec(), 20);
        let select = |read, kept| {
            let limit = PageLimit { changes_max: read, bytes_max: usize::MAX };
            let mut page = buffer.page(&prefix(""), Position::after(0), u64::MAX, limit);
            let is_undecided = selection().retain(&mut page, kept).is_undecided;
            (page.items.iter().map(|item| item.ends_transaction).collect::<Vec<_>>(), page.next, is_undecided)
        };
        assert_eq!(select(9, 9), (vec![true, false, true], Position::after(20), false));
        assert_eq!(select(9, 2), (vec![true, false], Position { after: 6, skip: 1 }, false));
        assert_eq!(select(5, 9), (vec![true, false, false], Position { after: 6, skip: 2 }, true));
    }
}
