//! The rules that one stream must follow by itself: version order, no repetition, and contiguous transactions.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use krita_proto::v1::{self, ChangeKind};

use super::{Event, Origin, Stream, show};

/// Returns the first event that is out of place.
pub(super) fn check(stream: &Stream) -> Result<(), String> {
    let mut reader = Reader::default();
    if let Origin::After(version) = stream.origin {
        reader.resolved = version;
    }
    for event in &stream.events {
        match event {
            Event::Change(change) => {
                if let Some(problem) = reader.problem_with(stream, change) {
                    let previous = reader.previous.map(show).unwrap_or_default();
                    return Err(format!("{} {problem}; it follows {previous}", show(change)));
                }
                reader.advance(change);
            }
            Event::Resolved(version) => {
                reader.resolved = reader.resolved.max(*version);
                if let Some(open) = reader.open_transaction().filter(|open| open.version <= *version) {
                    return Err(format!(
                        "{version} is resolved, but the transaction of {} is open",
                        show(open)
                    ));
                }
            }
        }
    }
    Ok(())
}

#[derive(Default)]
struct Reader<'a> {
    resolved: u64,
    previous: Option<&'a v1::Change>,
    previous_by_key: BTreeMap<&'a Bytes, &'a v1::Change>,
    /// The version and ID of each transaction that has ended.
    ended_transactions: BTreeSet<(u64, u64)>,
}

impl<'a> Reader<'a> {
    /// Returns the previous change if its transaction has not ended. A resolved version also ends the initial state,
    /// whose last change lacks `ends_transaction` if the remaining keys expired.
    fn open_transaction(&self) -> Option<&'a v1::Change> {
        let has_ended =
            |change: &v1::Change| change.ends_transaction || (change.initial && self.resolved > 0);
        self.previous.filter(|previous| !has_ended(previous))
    }

    fn problem_with(&self, stream: &Stream, change: &v1::Change) -> Option<&'static str> {
        let of_key = self.previous_by_key.get(&change.key);
        if !stream.covers(&change.key) {
            return Some("is outside the range");
        }
        if of_key.is_some_and(|earlier| earlier.version >= change.version) {
            return Some("does not raise the version of its key");
        }
        if change.initial {
            let has_ended = self.resolved > 0 || self.previous.is_some_and(|it| it.ends_transaction);
            return (stream.origin != Origin::Initial || has_ended).then_some("is not in the initial state");
        }
        let transaction = (change.version, change.transaction);
        let follows_its_put = of_key.is_none_or(|earlier| match change.kind() {
            ChangeKind::Put => true,
            ChangeKind::Delete => earlier.kind() == ChangeKind::Put,
            ChangeKind::Leave => false,
            ChangeKind::Expire => earlier.kind() == ChangeKind::Put && earlier.deadline.is_some(),
            ChangeKind::Unspecified => false,
        });
        if change.version <= self.resolved {
            Some("is not above the resolved version")
        } else if self.previous.is_some_and(|previous| previous.version > change.version) {
            Some("is out of order")
        } else if self.open_transaction().is_some_and(|open| (open.version, open.transaction) != transaction)
        {
            Some("interrupts a transaction")
        } else if self.ended_transactions.contains(&transaction) {
            Some("belongs to a transaction that has ended")
        } else if !follows_its_put {
            Some("removes a key that is absent, or expires one without a deadline")
        } else {
            None
        }
    }

    fn advance(&mut self, change: &'a v1::Change) {
        self.previous = Some(change);
        self.previous_by_key.insert(&change.key, change);
        if change.ends_transaction {
            self.ended_transactions.insert((change.version, change.transaction));
        }
    }
}
