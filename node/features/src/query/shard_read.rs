//! Reads one shard's part of a query from a pinned view, on the shard's core.
//!
//! Streams nominate keys in the query's order, and [`Race`] decides whose turn it is, or that a range is to be sorted
//! instead. An index entry only nominates a key, and may be stale. The key's value in the view decides, as in a scan,
//! unless the entry's stamp shows that it is current. Every match passes through [`Matches`], which copies it out of
//! the block or memtable that has lent it.
//!
//! A query inside one hash tag reads only the entries of that tag.

use std::ops::ControlFlow;

use bytes::Bytes;
use krita_engine::{Direction, Finder, NotCached, Scan, SlotRef};
use krita_json::Path;
use krita_net::{Lane, Reservation};
use krita_node_failure::Failure;
use krita_node_machine::command::step::KeyRange;
use krita_node_machine::indexes::Stamp;
use krita_node_request::range::planning::IndexRead;
use krita_node_request::range::query::Query;
use krita_node_shard::replica::reads::{Stopped, index_failure};
use krita_proto::queue_keys::QueueKey;
use krita_proto::v1;
use krita_runtime::Instant;

use crate::query::matches::{Matches, TYPE_CHECKS_MAX};
use crate::query::merge::Limits;
use crate::query::progress::{Nominee, Progress, SortKey};
use crate::query::race::{Race, ReadyIndex, Rules, SortAttempt, Tally};
use crate::query::select::select;
use crate::query::sort::{Sorted, Sorter};
use crate::query::view_reader::{CHUNK_MAX, LOOKUPS_MAX, TOMBSTONE_RUN_KEYS, ViewReader};

/// The fewest keys for which a scan reads ahead if a filter may reject some.
const FILTERED_CHUNK_MIN: usize = 32;

/// The memory that is charged for each match that a selection is to find.
const SELECTED_BYTES: usize = 1 << 10;

/// The longest value, and the longest filter, that count as quick to examine.
const QUICK_BYTES_MAX: usize = 1 << 10;

/// What bounds one attempt to read a part.
#[derive(Clone, Copy)]
pub(super) struct Bounds {
    pub(super) limits: Limits,
    /// The most memory for sorting.
    pub(super) sort_bytes_max: usize,
    /// The part ends at this time, if it can.
    pub(super) stop_at: Instant,
    /// A confined part that has found no place to end fails at this time.
    pub(super) deadline: Instant,
}

/// One attempt to read a part.
pub(super) struct ShardRead<'a> {
    query: &'a Query,
    rules: Rules,
    reader: &'a ViewReader<'a>,
    keys: &'a KeyRange,
    bounds: Bounds,
    progress: Progress,
    matches: Matches<'a>,
    /// The last sort key at which the part may end. It is empty until the part has advanced.
    end: Vec<u8>,
    /// The cursor of the scan between its turns.
    scan: Option<Scan<'a>>,
    /// The keys and entries that have been examined.
    examined: usize,
    /// Those of them that count against `limits.examined_max`: not the work of sorting, nor that before the part first
    /// advanced. The next round would have to repeat such work.
    charged: usize,
    /// See [`v1::ShardReport::range_keys`].
    range_keys: u64,
}

/// Whether to continue reading. `Break` means that the part ends at [`ShardRead::end`].
type Flow = Result<ControlFlow<()>, Stopped>;

/// A key whose value decides whether it matches.
struct Found<'a> {
    sort_key: SortKey<'a>,
    slot: SlotRef<'a>,
    /// That of the index entry that led to the key.
    stamp: Option<Stamp>,
}

/// Why a scan cannot continue with its next key.
enum Interruption {
    /// Another stream has passed the cursor, or a queue was skipped. The next turn seeks.
    Overtaken,
    /// The current key's value is in the log or is corrupt, or must wait for the next slice.
    MustWait,
    PartEnds,
}

impl<'a> Found<'a> {
    fn scanned(key: &'a [u8], slot: SlotRef<'a>) -> Self {
        Self { sort_key: SortKey { bytes: key, term_bytes: 0 }, slot, stamp: None }
    }
}

impl<'a> ShardRead<'a> {
    /// Prepares to read the matches among `keys` whose sort keys are ahead of `progress`.
    pub(super) fn new(
        query: &'a Query,
        rules: Rules,
        reader: &'a ViewReader<'a>,
        keys: &'a KeyRange,
        progress: Progress,
        bounds: Bounds,
    ) -> Self {
        let matches = Matches::new(query, rules.terms, bounds.limits);
        Self {
            query,
            rules,
            reader,
            keys,
            bounds,
            progress,
            matches,
            end: Vec::new(),
            scan: None,
            examined: 0,
            charged: 0,
            range_keys: 0,
        }
    }

    /// Reads the part. It advances even if nothing matches and the time is up. With `order_by`, one of the indexes must
    /// follow the order. If there are none, the part must read all its keys before the deadline.
    pub(super) async fn run(
        mut self,
        indexes: &[ReadyIndex<'_>],
        budget: v1::SortBudget,
    ) -> Result<v1::ShardPage, Stopped> {
        if let Some(field) = self.query.order_by.as_ref().filter(|_| indexes.is_empty()) {
            let flow = Box::pin(self.examine_selection(field)).await?;
            return Ok(self.finish(flow, None, true, budget));
        }
        let mut race = Race::new(self.query, self.rules.terms, indexes, self.keys, budget);
        let (flow, index, sorted) = loop {
            if let Some((index, nominees, _memory)) = self.try_sort(&mut race).await? {
                // The entries are paid for, so only the items, the bytes and the time limit the part.
                self.bounds.limits.examined_max = usize::MAX;
                break (self.examine_all(&nominees, None, &mut Tally::default()).await?, index, true);
            }
            let (number, count) = race.next_turn();
            let flow = self.take_turn(&mut race, number, count).await?;
            if flow.is_break() || race.runner(number).stream.is_finished() {
                break (flow, race.winner(), false);
            }
            if self.rules.is_confined && self.reader.now() >= self.bounds.deadline {
                return Err(Failure::deadline().into());
            }
        };
        if self.query.check_types && index.is_some() && self.matches.wants_type_checks() {
            Box::pin(self.check_types()).await?;
        }
        Ok(self.finish(flow, index, sorted, race.budget()))
    }

    fn finish(
        self,
        flow: ControlFlow<()>,
        index: Option<&IndexRead>,
        sorted: bool,
        budget: v1::SortBudget,
    ) -> v1::ShardPage {
        let (part, type_mismatch) = self.matches.finish();
        let index_id = index.map_or(0, |index| index.id.0);
        v1::ShardPage {
            examined: self.examined as u64,
            examined_to: if flow.is_break() { self.end.into() } else { Bytes::new() },
            used_index: index.is_some(),
            report: Some(v1::ShardReport {
                budget: Some(budget),
                index_id,
                sorted,
                type_mismatch,
                range_keys: self.range_keys,
            }),
            ..part
        }
    }

    /// Reads an ordered part without an index.
    async fn examine_selection(&mut self, field: &Path) -> Flow {
        let limits = (self.matches.missing(), self.bounds.sort_bytes_max);
        let _memory = self
            .reader
            .source
            .peers
            .budget()
            .charge(Lane::Sorts, limits.1.min(limits.0.saturating_mul(SELECTED_BYTES)));
        let selection =
            select(self.reader, (self.query, field, self.rules.terms), self.keys, &self.progress, limits)
                .await?;
        self.examined += selection.examined;
        self.range_keys = selection.examined as u64;
        // The next part would read the whole range again, so only the items and the bytes limit this one.
        (self.bounds.limits.examined_max, self.bounds.stop_at) = (usize::MAX, self.bounds.deadline);
        let flow = self.examine_all(&selection.nominees, None, &mut Tally::default()).await?;
        Ok(if selection.is_truncated { ControlFlow::Break(()) } else { flow })
    }

    /// Sorts a range if that has become the cheapest way. Returns its index, and all remaining nominees.
    async fn try_sort<'r>(
        &mut self,
        race: &mut Race<'r>,
    ) -> Result<Option<(Option<&'r IndexRead>, Vec<Nominee>, Reservation)>, Stopped> {
        let attempt = race.sort_attempt(self.reader, &self.progress, self.matches.missing());
        let Some(SortAttempt { candidates, budget }) = attempt else { return Ok(None) };
        let estimate = candidates.iter().map(|(_, estimate)| *estimate).min().unwrap_or_default();
        let now = self.reader.now();
        let mut sorter = Sorter {
            reader: self.reader,
            query: self.query,
            terms: self.rules.terms,
            keys: self.keys,
            progress: &self.progress,
            budget,
            bytes_max: self.bounds.sort_bytes_max,
            memory: self.reader.source.peers.budget().empty(Lane::Sorts),
            // If sorting fails, half of the time remains for progress.
            stop_at: now + self.bounds.stop_at.max(now).since(now) / 2,
            examined: 0,
        };
        let sorted = Box::pin(sorter.run(&candidates)).await?;
        let Sorter { examined, memory, .. } = sorter;
        drop(candidates);
        self.examined += examined;
        race.record_sort(&sorted, budget, estimate, examined);
        Ok(match sorted {
            Sorted::Done(index, nominees) => Some((index, nominees, memory)),
            Sorted::OverBudget | Sorted::MemoryBusy | Sorted::TooLarge => None,
        })
    }

    /// Examines up to `count` nominees of one runner.
    async fn take_turn(&mut self, race: &mut Race<'_>, number: usize, count: usize) -> Flow {
        let runner = race.runner(number);
        let mut turn = Tally::default();
        let flow = if let Some(index) = runner.index {
            let expected = self.expected();
            let batch = runner
                .stream
                .next(self.reader, &self.progress, self.keys, count.min(expected), expected)
                .await?;
            self.add_overhead(batch.overhead, &mut turn);
            self.examine_all(&batch.nominees, runner.is_narrower.then_some(index), &mut turn).await?
        } else {
            let flow = self.scan(count, &mut turn).await?;
            flow.unwrap_or_else(|| {
                runner.stream.finish();
                ControlFlow::Continue(())
            })
        };
        race.record(number, turn);
        Ok(if self.is_complete() { ControlFlow::Break(()) } else { flow })
    }

    fn add_overhead(&mut self, keys: usize, turn: &mut Tally) {
        turn.examined += keys;
        turn.stale += keys;
        self.examined += keys;
        self.charged += if self.end.is_empty() { 0 } else { keys };
    }

    /// Examines up to `count` keys in key order, as the view lends them. Returns `None` at the end of the range.
    async fn scan(&mut self, count: usize, turn: &mut Tally) -> Result<Option<ControlFlow<()>>, Stopped> {
        let (reader, query) = (self.reader, self.query);
        let mut scan = match (self.scan.take(), self.keys.intersection(&self.progress.rest())) {
            (_, None) => return Ok(None),
            (Some(scan), Some(_)) => scan,
            (None, Some(rest)) => {
                reader.slice.proceed().await?;
                reader.slice.charge_seeks(1);
                let least = if self.query.inspects_values() { FILTERED_CHUNK_MIN } else { 1 };
                reader.view.keys.scan_keys(rest.to_scan(self.query.direction), self.expected().max(least))
            }
        };
        let mut remaining = count;
        while remaining > 0 {
            reader.slice.proceed().await?;
            let visit = scan.visit(|key, slot| {
                remaining -= 1;
                match self.examine_scanned(key, slot, turn) {
                    Ok(None) if remaining > 0 && !reader.slice.is_used_up() => ControlFlow::Continue(()),
                    result => ControlFlow::Break(result),
                }
            });
            let Some(result) = visit.await.map_err(|error| index_failure(&error))? else { return Ok(None) };
            match result? {
                None => {}
                Some(Interruption::Overtaken) => return Ok(Some(ControlFlow::Continue(()))),
                Some(Interruption::PartEnds) => return Ok(Some(ControlFlow::Break(()))),
                Some(Interruption::MustWait) => {
                    let (key, slot) = scan.current();
                    let found = Found::scanned(key, slot.expect("a key with a value has a slot"));
                    let inspect = |value: &[u8]| self.inspect(&found, value, None, turn);
                    Box::pin(reader.with_value(key, found.slot, query.filter_bytes, inspect)).await??;
                    if self.ends_after(slot) {
                        return Ok(Some(ControlFlow::Break(())));
                    }
                }
            }
        }
        self.scan = Some(scan);
        Ok(Some(ControlFlow::Continue(())))
    }

    /// Examines a key of the scan as far as that is possible without waiting.
    #[inline(always)]
    fn examine_scanned(
        &mut self,
        key: &[u8],
        slot: Option<SlotRef<'_>>,
        turn: &mut Tally,
    ) -> Result<Option<Interruption>, Stopped> {
        if self.progress.has_reached(key) {
            return Ok(Some(Interruption::Overtaken));
        }
        self.reader.slice.charge_keys(if slot.is_some() { 1 } else { TOMBSTONE_RUN_KEYS });
        if self.progress.is_left_out(key) {
            return Ok(None);
        }
        self.add_overhead(if slot.is_some() { 0 } else { TOMBSTONE_RUN_KEYS }, turn);
        turn.examined += 1;
        self.examined += 1;
        if let Some(slot) = self.advance(SortKey { bytes: key, term_bytes: 0 }, slot, turn)? {
            // Other shards of the request may have used up the slice while this one was reading a block.
            let value = if self.reader.slice.is_used_up() { None } else { slot.inline_value(key) };
            let Some(value) = value else { return Ok(Some(Interruption::MustWait)) };
            self.reader.slice.charge_bytes(value.len() + self.query.filter_bytes);
            self.inspect(&Found::scanned(key, slot), value, None, turn)?;
        }
        Ok(self.ends_after(slot).then_some(Interruption::PartEnds))
    }

    /// Examines nominees in order, and adds the work to `turn`. Stale entries of `narrower` are told from other misses.
    async fn examine_all(
        &mut self,
        nominees: &[Nominee],
        narrower: Option<&IndexRead>,
        turn: &mut Tally,
    ) -> Flow {
        let (reader, query, keys) = (self.reader, self.query, self.keys);
        let mut finder: Finder<'_> = reader.view.keys.finder();
        // The entries of the next nominees, which were read together because one of them was not cached.
        let mut loaded = Vec::new().into_iter();
        for (position, nominee) in nominees.iter().enumerate() {
            if position.is_multiple_of(LOOKUPS_MAX) && nominees.len() > position + 1 {
                finder.expect(nominees[position..].iter().take(LOOKUPS_MAX).map(Nominee::key));
            }
            let (key, matches) = (nominee.key(), turn.matches);
            let is_inside = keys.contains(key);
            let mut held = if is_inside { loaded.next() } else { Some(None) };
            let mut slot = None;
            if held.is_none() {
                reader.slice.proceed().await?;
                reader.slice.charge_seeks(1);
                match finder.find(key) {
                    Ok(found) => slot = found,
                    Err(NotCached) => {
                        let next = nominees[position..].iter().take(self.expected().min(LOOKUPS_MAX));
                        let next: Vec<&[u8]> =
                            next.map(Nominee::key).filter(|key| keys.contains(key)).collect();
                        loaded = Box::pin(reader.entries(&next)).await?.into_iter();
                        held = loaded.next();
                    }
                }
            }
            let slot = slot.or_else(|| held.as_ref()?.as_ref()?.slot());
            turn.examined += usize::from(!nominee.is_counted);
            self.examined += usize::from(!nominee.is_counted);
            // Several entries can nominate a key, if the index is on elements or they are stale.
            if self.progress.is_ahead(&nominee.sort_key) {
                turn.redeemed += usize::from(nominee.is_counted);
                if let Some(slot) = self.advance(nominee.borrowed(), slot, turn)? {
                    let found = Found { sort_key: nominee.borrowed(), slot, stamp: nominee.stamp };
                    let inspect = |value: &[u8]| self.inspect(&found, value, narrower, turn);
                    reader.with_value(key, slot, query.filter_bytes, inspect).await??;
                }
            }
            if turn.matches == matches && is_inside {
                reader.record_miss(key);
            }
            if self.ends_after(slot) {
                return Ok(ControlFlow::Break(()));
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Charges the part for a key that it has examined. Returns whether the part ends there.
    #[inline(always)]
    fn ends_after(&mut self, slot: Option<SlotRef<'_>>) -> bool {
        self.charged += usize::from(!self.end.is_empty());
        // A short value takes too little time to read the clock for each. But whole turns of all shards can exceed the
        // deadline on a busy core.
        let is_quick = !self.charged.is_multiple_of(16)
            && self.query.filter_bytes <= QUICK_BYTES_MAX
            && slot.and_then(SlotRef::unchecked_value).is_some_and(|value| value.len() <= QUICK_BYTES_MAX);
        self.is_at_limit() || (!is_quick && self.is_complete())
    }

    /// Advances to a sort key, and adds its key to the part if it matches whatever its value. Returns the slot if the
    /// value decides; the caller then passes that to [`Self::inspect`].
    #[inline(always)]
    fn advance<'s>(
        &mut self,
        sort_key: SortKey<'_>,
        slot: Option<SlotRef<'s>>,
        turn: &mut Tally,
    ) -> Result<Option<SlotRef<'s>>, Stopped> {
        self.progress.advance(sort_key.bytes);
        if !self.rules.is_confined || self.keys.contains(sort_key.key()) {
            sort_key.bytes.clone_into(&mut self.end);
        }
        let Some(slot) = slot else {
            turn.stale += 1;
            return Ok(None);
        };
        let (reader, key) = (self.reader, sort_key.key());
        if self.query.skips_queues()
            && let Some(QueueKey { prefix, .. }) = QueueKey::parse(key)
        {
            self.skip_prefix(prefix);
            return Ok(None);
        }
        if self.query.excepts(key)
            || (self.query.except_locks && slot.deadline.is_lease())
            || !reader.is_visible(key, slot)?
        {
            return Ok(None);
        }
        let is_added = self.matches.add_unread(sort_key, slot, || reader.deadline_to_wire(slot));
        if is_added {
            self.count_match(key, turn);
        }
        Ok((!is_added).then_some(slot))
    }

    /// Adds a key to the part if its value matches. Stale entries of `narrower` are told from other misses.
    #[inline(always)]
    fn inspect(
        &mut self,
        &Found { sort_key, slot, stamp }: &Found<'_>,
        value: &[u8],
        narrower: Option<&IndexRead>,
        turn: &mut Tally,
    ) -> Result<(), Failure> {
        let is_proven = stamp.is_some_and(|stamp| stamp == Stamp::new(slot.version.0, slot.checksum));
        let is_stale = |index: &IndexRead| {
            index.access.first_term(&index.fields.stored_terms(sort_key.key(), value)).is_none()
                || !sort_key.is_current(self.query, self.rules.terms, value)
        };
        match self.matches.add(sort_key, slot, (value, is_proven), || self.reader.deadline_to_wire(slot))? {
            true => self.count_match(sort_key.key(), turn),
            false => turn.stale += usize::from(narrower.is_some_and(is_stale)),
        }
        Ok(())
    }

    /// Any prepared write to a match could change the answer.
    #[inline(always)]
    fn count_match(&self, key: &[u8], turn: &mut Tally) {
        turn.matches += 1;
        self.reader.view.prepared.flag_key(key);
    }

    /// Moves past a prefix in which nothing matches, so that the work does not grow with the depth of a queue.
    fn skip_prefix(&mut self, prefix: &[u8]) {
        let last = match self.query.direction {
            Direction::Forward => [prefix, &[u8::MAX]].concat(),
            Direction::Backward => prefix.to_vec(),
        };
        if self.query.order_by.is_none() && self.keys.contains(&last) && self.progress.is_ahead(&last) {
            self.progress.advance(&last);
            self.end = last;
        }
    }

    /// Checks the first values of the range for a type mismatch. An index does not lead to values of another type.
    async fn check_types(&mut self) -> Result<(), Stopped> {
        let (reader, query) = (self.reader, self.query);
        let mut scan = reader.view.keys.scan_keys(self.keys.to_scan(query.direction), TYPE_CHECKS_MAX);
        for _ in 0..TYPE_CHECKS_MAX {
            let Some((key, Some(slot))) = scan.next().await.map_err(|error| index_failure(&error))? else {
                break;
            };
            if reader.is_visible(key, slot)? {
                reader
                    .with_value(key, slot, query.filter_bytes, |value| self.matches.check_types(value))
                    .await?;
            }
        }
        Ok(())
    }

    fn is_complete(&self) -> bool {
        self.is_at_limit() || (!self.end.is_empty() && self.reader.now() >= self.bounds.stop_at)
    }

    fn is_at_limit(&self) -> bool {
        !self.end.is_empty() && (self.matches.is_full() || self.charged >= self.bounds.limits.examined_max)
    }

    /// How many keys the part will probably need next: as many as it lacks, or as it has rejected. At least 1.
    fn expected(&self) -> usize {
        let rejected = self.examined.saturating_sub(self.matches.count());
        let allowed = self.bounds.limits.examined_max.saturating_sub(self.charged);
        self.matches.missing().max(rejected).min(allowed).clamp(1, CHUNK_MAX)
    }
}
