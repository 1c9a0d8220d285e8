//! Records the writes and queries of a run, and checks each query against the states that its keys may have had.
//!
//! A write is *possible* during a query if it was sent before the query ended, and no later write was acknowledged
//! before the query began. The query must return a key if all of the key's possible states match. It may return the key
//! if at least one matches, but only once, because all pages show one point in time.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use krita_node::machine::versions::VERSIONS_PER_MS;

use super::model::{self, Document, Selection};
use crate::scenario::clocks::Tolerances;

/// The Unix time at which the simulator's wall clocks start.
const START_MS: u64 = 1_767_225_600_000;

#[derive(Default)]
pub(super) struct History {
    last_id: Cell<u64>,
    writes: RefCell<BTreeMap<Bytes, Vec<Write>>>,
    reads: RefCell<Vec<Read>>,
}

/// A write to one key that may have been applied.
#[derive(Clone, Copy, Debug)]
pub(super) struct Write {
    pub(super) effect: Effect,
    pub(super) sent: Duration,
    /// When the write was acknowledged, or [`Duration::MAX`] if its outcome is unknown.
    pub(super) acknowledged: Duration,
    /// The write's version, if the response had one.
    pub(super) version: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Effect {
    Put(Document),
    PutExpiring(Document, Duration),
    /// A patch of a key that may have a TTL. The patch does not change the TTL.
    PatchExpiring(Document),
    Delete,
}

/// A read and its time span. The span runs from a query's first page to its last. For a query on a snapshot, it is the
/// time that opening the snapshot took.
#[derive(Debug)]
pub(super) struct Read {
    pub(super) selection: Selection,
    pub(super) began: Duration,
    pub(super) ended: Duration,
    pub(super) found: Found,
}

#[derive(PartialEq, Eq, Debug)]
pub(super) enum Found {
    Items(Vec<Item>),
    Count(u64),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Item {
    pub(super) key: Bytes,
    pub(super) version: u64,
    pub(super) document: Document,
}

impl History {
    pub(super) fn next_id(&self) -> u64 {
        self.last_id.update(|id| id + 1);
        self.last_id.get()
    }

    pub(super) fn record_write(&self, key: Bytes, write: Write) {
        tracing::debug!(?key, ?write, "history");
        self.writes.borrow_mut().entry(key).or_default().push(write);
    }

    pub(super) fn record_read(&self, read: Read) {
        tracing::debug!(?read, "history");
        self.reads.borrow_mut().push(read);
    }

    /// Checks the history. Returns how many keys the queries were required to return, which shows that the check was
    /// not vacuous.
    pub(super) fn check(&self, tolerance: &Tolerances) -> Result<u64, String> {
        self.check_versions()?;
        let check = |read: &Read| {
            self.check_read(read, tolerance).map_err(|problem| format!("{problem}\nin {read:?}"))
        };
        self.reads.borrow().iter().map(check).sum()
    }

    /// Detects a write that was applied twice, because such a write has two versions.
    fn check_versions(&self) -> Result<(), String> {
        let (writes, reads) = (self.writes.borrow(), self.reads.borrow());
        let acknowledged =
            writes.values().flatten().filter_map(|write| Some((write.effect.document()?.id, write.version?)));
        let seen = reads.iter().flat_map(Read::items).map(|item| (item.document.id, item.version));
        let mut versions = BTreeMap::new();
        for (id, version) in acknowledged.chain(seen) {
            if let Some(other) = versions.insert(id, version).filter(|other| *other != version) {
                return Err(format!("write {id} has the versions {other} and {version}"));
            }
        }
        Ok(())
    }

    /// Returns the latest time from which a write's TTL may count.
    ///
    /// That is the acknowledgement, unless a participant applies a transaction later *and* the commit version is ahead
    /// of the clocks, as after an election. The participant uses the earlier of those two times.
    fn ttl_start(&self, key: &[u8], write: &Write) -> Duration {
        // Of the puts, only those of a transaction get no version in their response.
        let (None, Some(document)) = (write.version, write.effect.document()) else {
            return write.acknowledged;
        };
        let reads = self.reads.borrow();
        // A count reveals no version, so it is no evidence that the version was ahead.
        let Some(seen) = reads.iter().flat_map(Read::items).find(|item| item.document == document) else {
            return write.acknowledged;
        };
        let version_ms = (seen.version / VERSIONS_PER_MS).saturating_sub(START_MS);
        let waits_for_participant = |read: &&Read| {
            write.acknowledged < read.began
                && key.starts_with(read.selection.prefix.as_bytes())
                && read.selection.term(document).is_some()
        };
        let applied_by = reads.iter().filter(waits_for_participant).map(|read| read.ended);
        applied_by.fold(Duration::from_millis(version_ms), Duration::min).max(write.acknowledged)
    }

    fn check_read(&self, read: &Read, tolerance: &Tolerances) -> Result<u64, String> {
        let (selection, writes) = (&read.selection, self.writes.borrow());
        read.check_order()?;
        let (mut count_min, mut count_max) = (0, 0);
        for key in model::keys().filter(|key| key.starts_with(selection.prefix.as_bytes())) {
            let writes = writes.get(&key).map_or(&[][..], Vec::as_slice);
            let states = read.possible_states(writes, tolerance, |write| self.ttl_start(&key, write));
            let terms: Vec<Option<u64>> =
                states.iter().map(|state| state.and_then(|document| selection.term(document))).collect();
            let is_required = terms.iter().all(Option::is_some);
            count_min += u64::from(is_required);
            count_max += u64::from(terms.iter().any(Option::is_some));

            let Found::Items(items) = &read.found else { continue };
            let returned: Vec<&Item> = items.iter().filter(|item| item.key == key).collect();
            if !(usize::from(is_required)..=1).contains(&returned.len())
                || returned.iter().any(|item| !states.contains(&Some(item.document)))
            {
                return Err(format!("{key:?} was one of {states:?}, but the query returned {returned:?}"));
            }
        }
        let count = match &read.found {
            Found::Items(items) => items.len() as u64,
            Found::Count(count) => *count,
        };
        if !(count_min..=count_max).contains(&count) {
            return Err(format!("the query found {count} keys, but {count_min} to {count_max} matched"));
        }
        Ok(count_min)
    }
}

impl Effect {
    fn document(self) -> Option<Document> {
        match self {
            Self::Put(document) | Self::PutExpiring(document, _) | Self::PatchExpiring(document) => {
                Some(document)
            }
            Self::Delete => None,
        }
    }
}

impl Read {
    fn items(&self) -> &[Item] {
        match &self.found {
            Found::Items(items) => items,
            Found::Count(_) => &[],
        }
    }

    /// Checks that every item is in the range, matches the query, and is in order.
    fn check_order(&self) -> Result<(), String> {
        let mut sort_keys = Vec::new();
        for item in self.items() {
            let is_in_range = item.key.starts_with(self.selection.prefix.as_bytes());
            let term = self.selection.term(item.document).filter(|_| is_in_range);
            sort_keys.push((term.ok_or_else(|| format!("{item:?} does not match"))?, &item.key));
        }
        if self.selection.is_sorted(&sort_keys) {
            Ok(())
        } else {
            Err("the items are out of order".to_owned())
        }
    }

    /// Returns the states that a key with these writes may have had during the read. `None` means absent. The result is
    /// never empty.
    fn possible_states(
        &self,
        writes: &[Write],
        tolerance: &Tolerances,
        ttl_start: impl Fn(&Write) -> Duration,
    ) -> Vec<Option<Document>> {
        let last_sent =
            writes.iter().filter(|write| write.acknowledged < self.began).map(|write| write.sent).max();
        let is_possible = |write: &&Write| {
            write.sent <= self.ended && last_sent.is_none_or(|sent| write.acknowledged >= sent)
        };
        let mut states = if last_sent.is_none() { vec![None] } else { Vec::new() };
        for write in writes.iter().filter(is_possible) {
            match write.effect {
                Effect::Put(document) => states.push(Some(document)),
                Effect::PutExpiring(document, ttl) => {
                    let early = tolerance.during(write.sent..write.acknowledged).early;
                    let late = tolerance.during(self.began..self.ended).late;
                    let latest = ttl_start(write).saturating_add(ttl).saturating_add(late);
                    if self.began <= latest {
                        states.push(Some(document));
                    }
                    if self.ended >= (write.sent + ttl).saturating_sub(early) {
                        states.push(None);
                    }
                }
                Effect::PatchExpiring(document) => states.extend([Some(document), None]),
                Effect::Delete => states.push(None),
            }
        }
        states
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::EXPIRING_PREFIX;

    fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    fn document(id: u64) -> Document {
        Document::parse(format!("{{\"id\":{id}}}").as_bytes()).expect("it is a document")
    }

    /// Records a put with a TTL of 100 ms that is acknowledged at 10 ms, and reads that take 10 ms and find it.
    fn record_reads(is_transaction: bool, version_ms: u64, starts_ms: &[u64]) -> History {
        let (history, effect) = (History::default(), Effect::PutExpiring(document(1), ms(100)));
        let key = model::key(EXPIRING_PREFIX, 0);
        let version = (START_MS + version_ms) * VERSIONS_PER_MS;
        let write = Write {
            effect,
            sent: ms(0),
            acknowledged: ms(10),
            version: (!is_transaction).then_some(version),
        };
        history.record_write(key.clone(), write);
        for &began_ms in starts_ms {
            let mut selection = Selection::all(None);
            selection.prefix = EXPIRING_PREFIX;
            let found = Found::Items(vec![Item { key: key.clone(), version, document: document(1) }]);
            history.record_read(Read { selection, began: ms(began_ms), ended: ms(began_ms + 10), found });
        }
        history
    }

    fn check_reads(is_transaction: bool, version_ms: u64, starts_ms: &[u64]) -> Result<u64, String> {
        record_reads(is_transaction, version_ms, starts_ms).check(&Tolerances::default())
    }

    #[test]
    fn ttl_of_a_transaction_with_an_unknown_version_starts_by_its_acknowledgement() {
        for (began_ms, is_allowed) in [(110, true), (111, false)] {
            let history = record_reads(true, 4_000, &[began_ms]);
            history.reads.borrow_mut()[0].found = Found::Count(1);
            assert_eq!(history.check(&Tolerances::default()).is_ok(), is_allowed);
        }
    }

    #[test]
    fn read_that_begins_after_the_deadline_must_not_find_the_key() {
        for (is_transaction, version_ms) in [(false, 5), (false, 4_000), (true, 5)] {
            assert!(check_reads(is_transaction, version_ms, &[110]).is_ok());
            assert!(check_reads(is_transaction, version_ms, &[111]).is_err());
        }
    }

    #[test]
    fn ttl_of_a_transaction_starts_by_its_version_and_by_the_next_read() {
        assert!(check_reads(true, 4_000, &[4_100]).is_ok());
        assert!(check_reads(true, 4_000, &[4_101]).is_err());
        assert!(check_reads(true, 4_000, &[500, 610]).is_ok());
        assert!(check_reads(true, 4_000, &[500, 611]).is_err());
    }
}
