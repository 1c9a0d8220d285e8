//! Reads one shard's part of a query from a pinned view, on the shard's core.
//!
//! | Query | Access path |
//! |---|---|
//! | Without an index | Scan the keys |
//! | Ordered by the index, or for one term | Follow the index entries, which are in the query's order |
//! | For several terms, in key order | Collect and sort their keys if they are few; otherwise scan |
//!
//! A query inside one hash tag reads only the entries of that tag.
//!
//! An index entry only nominates a key, and may be stale. The key's value in the view decides, as in a scan.

use std::ops::ControlFlow;
use std::rc::Rc;

use bytes::Bytes;
use krita_engine::{Direction, ScanPage, ScanRange, Slot};
use krita_json::{Aggregator, Term, TermRange, term_of};
use krita_node_api::range::position::Position;
use krita_node_api::range::query::Query;
use krita_node_machine::command::step::KeyRange;
use krita_proto::keys::successor;
use krita_proto::placement::PlacedRange;
use krita_proto::routing::PAGE_BYTES_MAX;
use krita_proto::v1::{self, QueryOutput};
use krita_runtime::{Instant, Runtime};

use crate::query::aggregates::aggregation_failure;
use crate::query::merge::Limits;
use crate::query::pacer::Slice;
use crate::replica::reads::{Stopped, index_failure};
use crate::replica::source::{ReadSource, ShardView};

/// The most keys or entries in one read of the view, and the fewest to read if a filter may reject some.
const CHUNK_MAX: usize = 256;
const FILTERED_CHUNK_MIN: usize = 32;

/// The work, counted in keys, that is charged when a run of a few thousand tombstones ends a read of the view early.
const TOMBSTONE_RUN_KEYS: usize = 1_024;

/// The most keys that are looked up together.
const LOOKUPS_MAX: usize = 32;

/// How many index entries a shard collects before it scans instead: a minimum, and a number per key that it may
/// examine. A failed attempt thus costs about as much as the scan that follows it.
const COLLECTED_MIN: usize = 512;
const COLLECTED_PER_KEY: usize = 2;

/// The most bytes of collected entries.
const COLLECTED_BYTES_MAX: usize = 512 << 10;

/// An index that is ready in the view.
#[derive(Clone, Copy)]
pub(super) struct IndexAccess<'a> {
    /// What precedes the term in the entries to read.
    pub(super) prefix: &'a [u8],
    /// The ranges of terms to read, ascending and disjoint.
    pub(super) terms: &'a [TermRange],
}

/// One attempt to read a part.
pub(super) struct ShardRead<'a, R: Runtime> {
    query: &'a Query,
    source: &'a Rc<ReadSource<R>>,
    view: &'a ShardView<R>,
    /// The hash range to read; `None` if the view has no keys outside it.
    filter: Option<PlacedRange>,
    slice: &'a Slice<'a, R>,
    limits: Limits,
    stop_at: Instant,
    part: v1::ShardPage,
    aggregator: Option<Aggregator<'a>>,
    bytes: usize,
    /// The work done so far, which counts against `limits.examined_max`.
    examined: usize,
}

/// A key that the index nominates.
struct Candidate {
    /// In an ordered query, the entry's term and then the key; otherwise only the key.
    sort_key: Bytes,
    term_bytes: usize,
}

/// Whether to continue reading. `Break` carries the sort key at which the part ends.
type Flow = Result<ControlFlow<Bytes>, Stopped>;

const CONTINUE: Flow = Ok(ControlFlow::Continue(()));

/// The sort keys that follow `after`, up to and including `until`.
pub(super) fn sort_keys_between(direction: Direction, after: &Position, until: &Position) -> KeyRange {
    let (after, until) = (after.to_wire(), until.to_wire());
    let beyond = |sort_key: Bytes| if sort_key.is_empty() { sort_key } else { successor(&sort_key) };
    match direction {
        Direction::Forward => KeyRange { start: beyond(after), end: beyond(until) },
        Direction::Backward => KeyRange { start: until, end: after },
    }
}

impl<'a, R: Runtime> ShardRead<'a, R> {
    pub(super) fn new(
        query: &'a Query,
        source: &'a Rc<ReadSource<R>>,
        view: &'a ShardView<R>,
        filter: Option<PlacedRange>,
        slice: &'a Slice<'a, R>,
        limits: Limits,
        stop_at: Instant,
    ) -> Self {
        Self {
            query,
            source,
            view,
            filter,
            slice,
            limits,
            stop_at,
            part: v1::ShardPage::default(),
            aggregator: query.aggregation.as_ref().map(|it| Aggregator::new(it, query.filter.as_ref())),
            bytes: 0,
            examined: 0,
        }
    }

    /// Reads the matches among `keys` whose sort keys are in `sort_keys`. An ordered query must have an index. The part
    /// always advances, even if nothing matches and the time is up.
    pub(super) async fn run(
        mut self,
        keys: &KeyRange,
        sort_keys: &KeyRange,
        index: Option<IndexAccess<'_>>,
    ) -> Result<v1::ShardPage, Stopped> {
        self.part.used_index = index.is_some();
        let flow = match index {
            None => self.scan(keys.clone()).await?,
            Some(index) if self.query.order_by.is_some() => self.follow_terms(index, keys, sort_keys).await?,
            Some(IndexAccess { prefix, terms: [term] }) if term.is_single_term() => {
                let sort_key_at = prefix.len() + term.start.len();
                self.follow_entries(entries_of(prefix, &term_keys(term, keys)), sort_key_at, keys).await?
            }
            Some(index) => self.sort_or_scan(index, keys).await?,
        };
        self.part.examined += self.examined as u64;
        self.part.examined_to = flow.break_value().unwrap_or_default();
        self.part.aggregates = self.aggregator.map(|aggregator| aggregator.groups().to_partial());
        Ok(self.part)
    }

    async fn scan(&mut self, mut keys: KeyRange) -> Flow {
        loop {
            let fewest = if self.query.inspects_values() { FILTERED_CHUNK_MIN } else { 1 };
            let wanted = self.chunk_size(fewest);
            self.slice.proceed().await;
            // Charge before the read. Otherwise all shards of the request would start their reads in one slice, and
            // finish together.
            self.slice.charge_keys(wanted);
            let chunk = self.view.keys.page(self.scan_range(&keys), wanted).await;
            let chunk = chunk.map_err(|error| index_failure(&error))?;
            let skipped = self.charge_chunk(&chunk, wanted);
            for (key, slot) in &chunk.items {
                self.examine(key, None, slot).await?;
                if self.is_complete() {
                    return Ok(ControlFlow::Break(key.clone()));
                }
            }
            self.examined += skipped;
            match chunk.examined_to {
                None => return CONTINUE,
                Some(last) if self.is_complete() => return Ok(ControlFlow::Break(last)),
                Some(last) => self.continue_after(&mut keys, last),
            }
        }
    }

    /// Follows the index in the order of its terms.
    async fn follow_terms(&mut self, index: IndexAccess<'_>, keys: &KeyRange, sort_keys: &KeyRange) -> Flow {
        let ranges = index.terms.iter().filter_map(|terms| term_keys(terms, keys).intersection(sort_keys));
        let mut ranges: Vec<KeyRange> = ranges.collect();
        if self.query.direction == Direction::Backward {
            ranges.reverse();
        }
        for range in ranges {
            let flow =
                self.follow_entries(entries_of(index.prefix, &range), index.prefix.len(), keys).await?;
            if flow.is_break() {
                return Ok(flow);
            }
        }
        CONTINUE
    }

    /// Examines the keys of a range of entries, whose sort keys begin at byte `sort_key_at`.
    async fn follow_entries(&mut self, mut entries: KeyRange, sort_key_at: usize, keys: &KeyRange) -> Flow {
        loop {
            let wanted = self.chunk_size(1);
            let (chunk, skipped) = self.read_entries(&entries, wanted).await?;
            let candidates =
                chunk.items.iter().filter_map(|entry| self.candidate(entry.slice(sort_key_at..)));
            let candidates: Vec<_> =
                candidates.filter(|candidate| keys.contains(candidate.as_ref())).collect();
            let flow = self.look_up(&candidates).await?;
            if flow.is_break() {
                return Ok(flow);
            }
            self.examined += skipped + chunk.items.len() - candidates.len();
            match chunk.examined_to {
                None => return CONTINUE,
                Some(last) if self.is_complete() => return Ok(ControlFlow::Break(last.slice(sort_key_at..))),
                Some(last) => self.continue_after(&mut entries, last),
            }
        }
    }

    async fn sort_or_scan(&mut self, index: IndexAccess<'_>, keys: &KeyRange) -> Flow {
        let Some(mut found) = self.collect_keys(index, keys).await? else {
            self.part.used_index = false;
            return self.scan(keys.clone()).await;
        };
        found.sort_unstable();
        // A key has a stale entry for each of its earlier terms.
        found.dedup();
        if self.query.direction == Direction::Backward {
            found.reverse();
        }
        let candidates: Vec<_> =
            found.into_iter().map(|sort_key| Candidate { sort_key, term_bytes: 0 }).collect();
        let flow = self.look_up(&candidates).await;
        // Do not count these keys twice: each was already counted as an index entry.
        self.examined = 0;
        flow
    }

    /// Collects the keys of all entries for the terms, unsorted. Returns `None` if there are too many.
    async fn collect_keys(
        &mut self,
        index: IndexAccess<'_>,
        keys: &KeyRange,
    ) -> Result<Option<Vec<Bytes>>, Stopped> {
        let entries_max = (COLLECTED_PER_KEY * self.limits.examined_max).max(COLLECTED_MIN) as u64;
        let (mut found, mut bytes) = (Vec::new(), 0);
        for terms in index.terms {
            let mut entries = entries_of(index.prefix, &term_keys(terms, keys));
            loop {
                if self.part.examined >= entries_max || bytes >= COLLECTED_BYTES_MAX || self.is_late() {
                    return Ok(None);
                }
                let (chunk, skipped) = self.read_entries(&entries, CHUNK_MAX).await?;
                self.part.examined += (chunk.items.len() + skipped) as u64;
                for entry in &chunk.items {
                    if let Some((_, key)) =
                        Term::split(&entry[index.prefix.len()..]).filter(|(_, key)| keys.contains(key))
                    {
                        bytes += entry.len();
                        found.push(entry.slice_ref(key));
                    }
                }
                let Some(last) = chunk.examined_to else { break };
                self.continue_after(&mut entries, last);
            }
        }
        Ok(Some(found))
    }

    /// Examines the candidates in order.
    async fn look_up(&mut self, mut candidates: &[Candidate]) -> Flow {
        while !candidates.is_empty() {
            let (now, later) = candidates.split_at(self.chunk_size(1).min(LOOKUPS_MAX).min(candidates.len()));
            self.slice.proceed().await;
            let slots = self.view.keys.get_many(now).await.map_err(|error| index_failure(&error))?;
            self.slice.charge_seeks(now.len());
            for (candidate, slot) in now.iter().zip(slots) {
                let (term, key) = candidate.sort_key.split_at(candidate.term_bytes);
                match slot {
                    Some(slot) => {
                        self.examine(key, Some(term).filter(|term| !term.is_empty()), &slot).await?
                    }
                    None => self.examined += 1,
                }
                if self.is_complete() {
                    return Ok(ControlFlow::Break(candidate.sort_key.clone()));
                }
            }
            candidates = later;
        }
        CONTINUE
    }

    /// Adds the key to the part if it matches. In an ordered query, `term` is that of the entry that nominated it.
    async fn examine(&mut self, key: &[u8], term: Option<&[u8]>, slot: &Slot) -> Result<(), Stopped> {
        self.examined += 1;
        let is_in_part = self.filter.is_none_or(|part| part.contains_key(key)) && !self.query.excepts(key);
        if !is_in_part || !self.view.time.is_live(key, slot.deadline).map_err(Stopped::Postponed)? {
            return Ok(());
        }
        let (query, stored_bytes) = (self.query, slot.value_length() as usize);
        let returns_value = query.output == QueryOutput::Values;
        if !query.inspects_values() && (!returns_value || self.omits(stored_bytes)) {
            self.add(key, term, slot, if returns_value { None } else { Some(&[]) });
            return Ok(());
        }
        self.slice.proceed().await;
        self.slice.charge_bytes(stored_bytes + query.filter_bytes);
        let loaded;
        let value = match slot.inline_value(key) {
            Some(value) => value,
            None => {
                loaded = Box::pin(self.source.pinned_value(key, slot)).await?;
                &loaded[..]
            }
        };
        if let Some(aggregator) = &mut self.aggregator {
            // The aggregator applies the filter, so that the value is parsed once.
            self.part.count += u64::from(aggregator.add(value).map_err(aggregation_failure)?);
            self.bytes = aggregator.groups().bytes();
            return Ok(());
        }
        // Ignore a stale entry. Otherwise the key would also appear at the position of an earlier value.
        let is_current = |field| term_of(value, field).as_ref().map(Term::as_bytes) == term;
        let is_match = query.filter.as_ref().is_none_or(|filter| filter.matches(value))
            && query.order_by.as_ref().is_none_or(is_current);
        if !is_match {
            return Ok(());
        }
        let projected = match query.projection.as_ref().map(|projection| projection.apply(value)) {
            Some(None) => return Ok(()),
            projected => projected.flatten(),
        };
        let value = if returns_value { projected.as_deref().unwrap_or(value) } else { &[] };
        self.add(key, term, slot, Some(value).filter(|value| !self.omits(value.len())));
        Ok(())
    }

    /// Records a match. `value` is `None` if it is omitted. The bytes are copied, so that they pin no blocks.
    fn add(&mut self, key: &[u8], term: Option<&[u8]>, slot: &Slot, value: Option<&[u8]>) {
        self.part.count += 1;
        if self.query.output == QueryOutput::Count {
            return;
        }
        self.bytes += key.len() + value.map_or(self.limits.bytes_max, <[u8]>::len);
        self.part.terms.extend(term.map(Bytes::copy_from_slice));
        self.part.items.push(v1::ScanItem {
            key: Bytes::copy_from_slice(key),
            value: value.map(Bytes::copy_from_slice).unwrap_or_default(),
            version: slot.version.0,
            omitted: value.is_none(),
            checksum: None,
            deadline: self.source.deadline_to_wire(slot.deadline, &self.view.time),
        });
    }

    fn omits(&self, value_bytes: usize) -> bool {
        value_bytes > self.limits.bytes_max && self.limits.bytes_max < PAGE_BYTES_MAX
    }

    fn is_complete(&self) -> bool {
        let Limits { items_max, bytes_max, examined_max } = self.limits;
        self.part.items.len() >= items_max
            || self.bytes >= bytes_max
            || self.examined >= examined_max
            || self.is_late()
    }

    fn is_late(&self) -> bool {
        self.source.runtime.now() >= self.stop_at
    }

    /// How many keys to read next: as many as the part still needs, doubled after each read that found too few.
    fn chunk_size(&self, fewest: usize) -> usize {
        let missing = match self.query.output {
            QueryOutput::Count => CHUNK_MAX,
            QueryOutput::Values | QueryOutput::Keys => self.limits.items_max - self.part.items.len(),
        };
        let rejected = self.examined - self.part.count as usize;
        missing.max(rejected).max(fewest).min(self.limits.examined_max - self.examined).min(CHUNK_MAX)
    }

    /// Returns the next entries, and the work spent on skipping tombstones.
    async fn read_entries(
        &self,
        entries: &KeyRange,
        wanted: usize,
    ) -> Result<(ScanPage<Bytes>, usize), Stopped> {
        self.slice.proceed().await;
        let chunk = self.view.keys.index_entries(self.scan_range(entries), wanted).await;
        let chunk = chunk.map_err(|error| index_failure(&error))?;
        self.slice.charge_keys(chunk.items.len());
        let skipped = self.charge_chunk(&chunk, wanted);
        Ok((chunk, skipped))
    }

    /// Charges the seek and the tombstones of a read to the slice. Returns the work for the tombstones, in keys.
    fn charge_chunk<T>(&self, chunk: &ScanPage<T>, wanted: usize) -> usize {
        let skipped =
            if chunk.examined_to.is_some() && chunk.items.len() < wanted { TOMBSTONE_RUN_KEYS } else { 0 };
        self.slice.charge_seeks(1);
        self.slice.charge_keys(skipped);
        skipped
    }

    /// Parses a sort key. Returns `None` if it is malformed, which its checksum rules out.
    fn candidate(&self, sort_key: Bytes) -> Option<Candidate> {
        let term_bytes = if self.query.order_by.is_some() { Term::split(&sort_key)?.0.len() } else { 0 };
        Some(Candidate { sort_key, term_bytes })
    }

    fn scan_range<'k>(&self, range: &'k KeyRange) -> ScanRange<'k> {
        let end = (!range.end.is_empty()).then_some(&range.end[..]);
        ScanRange { start: &range.start, end, direction: self.query.direction }
    }

    fn continue_after(&self, range: &mut KeyRange, last: Bytes) {
        match self.query.direction {
            Direction::Forward => range.start = successor(&last),
            Direction::Backward => range.end = last,
        }
    }
}

impl AsRef<[u8]> for Candidate {
    /// The key.
    fn as_ref(&self) -> &[u8] {
        &self.sort_key[self.term_bytes..]
    }
}

/// The range of (term, key) pairs to read for these terms. Only the entries of a single term are ordered by key, so
/// only they can be narrowed to `keys`.
fn term_keys(terms: &TermRange, keys: &KeyRange) -> KeyRange {
    let with_key = |key: &[u8]| Bytes::from([&terms.start[..], key].concat());
    let is_single = terms.is_single_term();
    KeyRange {
        start: with_key(if is_single { &keys.start } else { &[] }),
        end: if is_single && !keys.end.is_empty() { with_key(&keys.end) } else { terms.end.clone().into() },
    }
}

/// The entries of an index for a range that [`term_keys`] returned.
fn entries_of(prefix: &[u8], range: &KeyRange) -> KeyRange {
    KeyRange {
        start: [prefix, &range.start[..]].concat().into(),
        end: [prefix, &range.end[..]].concat().into(),
    }
}
