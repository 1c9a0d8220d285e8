//! Reads one shard's part of a query from a pinned view, on the shard's core.
//!
//! Streams nominate keys in the query's order, and [`Race`] decides whose turn it is, or that a range is to be sorted
//! instead. An index entry only nominates a key, and may be stale. The key's value in the view decides, as in a scan:
//! every match passes through [`Matches`].
//!
//! A query inside one hash tag reads only the entries of that tag.

use std::ops::ControlFlow;

use bytes::Bytes;
use krita_engine::{Direction, Slot, Space};
use krita_net::{Lane, Reservation};
use krita_node_api::range::planning::IndexRead;
use krita_node_api::range::query::Query;
use krita_node_base::failure::Failure;
use krita_node_machine::command::step::KeyRange;
use krita_node_replica::replica::reads::Stopped;
use krita_proto::queue_keys::QueueKey;
use krita_proto::v1;
use krita_runtime::Instant;

use crate::query::matches::{Matches, TYPE_CHECKS_MAX};
use crate::query::merge::Limits;
use crate::query::progress::{Nominee, Progress};
use crate::query::race::{Race, ReadyIndex, Rules, SortAttempt, Tally};
use crate::query::sort::{Sorted, Sorter};
use crate::query::view_reader::{CHUNK_MAX, LOOKUPS_MAX, ViewReader};

/// The fewest keys that a scan reads at once if a filter may reject some.
const FILTERED_CHUNK_MIN: usize = 32;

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
    /// The last sort key at which the part may end. It is `None` until the part has advanced.
    end: Option<Bytes>,
    /// The keys and entries that have been examined.
    examined: usize,
    /// Those of them that count against `limits.examined_max`: not the work of sorting, nor that before the part first
    /// advanced. The next round would have to repeat such work.
    charged: usize,
}

/// Whether to continue reading. `Break` means that the part ends at [`ShardRead::end`].
type Flow = Result<ControlFlow<()>, Stopped>;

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
        Self { query, rules, reader, keys, bounds, progress, matches, end: None, examined: 0, charged: 0 }
    }

    /// Reads the part. It always advances, even if nothing matches and the time is up. With `order_by`, one of the
    /// indexes must follow the order.
    pub(super) async fn run(
        mut self,
        indexes: &[ReadyIndex<'_>],
        budget: v1::SortBudget,
    ) -> Result<v1::ShardPage, Stopped> {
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
        let (part, type_mismatch) = self.matches.finish();
        let index_id = index.map_or(0, |index| index.id.0);
        Ok(v1::ShardPage {
            examined: self.examined as u64,
            examined_to: self.end.filter(|_| flow.is_break()).unwrap_or_default(),
            used_index: index.is_some(),
            report: Some(v1::ShardReport { budget: Some(race.budget()), index_id, sorted, type_mismatch }),
            ..part
        })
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
        let is_filtered_scan = runner.index.is_none() && self.query.inspects_values();
        let expected = self.expected().max(if is_filtered_scan { FILTERED_CHUNK_MIN } else { 1 });
        let count = count.min(expected);
        let batch = runner.stream.next(self.reader, &self.progress, self.keys, count, expected).await?;
        let narrower = runner.index.filter(|_| runner.is_narrower);
        let mut turn = Tally { examined: batch.overhead, stale: batch.overhead, ..Tally::default() };
        self.examined += batch.overhead;
        self.charged += if self.end.is_some() { batch.overhead } else { 0 };
        let flow = self.examine_all(&batch.nominees, narrower, &mut turn).await?;
        race.record(number, turn);
        Ok(if self.is_complete() { ControlFlow::Break(()) } else { flow })
    }

    /// Examines nominees in order, and adds the work to `turn`. Stale entries of `narrower` are told from other misses.
    async fn examine_all(
        &mut self,
        mut nominees: &[Nominee],
        narrower: Option<&IndexRead>,
        turn: &mut Tally,
    ) -> Flow {
        let keys = self.keys;
        while !nominees.is_empty() {
            let (now, later) = nominees.split_at(self.expected().min(LOOKUPS_MAX).min(nominees.len()));
            let needs_lookup = |nominee: &Nominee| nominee.slot.is_none() && keys.contains(nominee.key());
            let looked_up: Vec<&[u8]> = now.iter().filter(|it| needs_lookup(it)).map(Nominee::key).collect();
            let mut slots = self.reader.slots(&looked_up).await?.into_iter();
            for nominee in now {
                let found = if needs_lookup(nominee) { slots.next().flatten() } else { None };
                let slot = nominee.slot.as_ref().or(found.as_ref());
                let (work, matches) = (usize::from(!nominee.is_counted), turn.matches);
                turn.examined += work;
                self.examined += work;
                // Several entries can nominate a key, if the index is on elements or they are stale.
                if self.progress.is_ahead(&nominee.sort_key) {
                    self.progress.advance(nominee.sort_key.clone());
                    if !self.rules.is_confined || keys.contains(nominee.key()) {
                        self.end = Some(nominee.sort_key.clone());
                    }
                    turn.redeemed += usize::from(nominee.is_counted);
                    match slot {
                        Some(slot) => self.examine(nominee, slot, narrower, turn).await?,
                        None => turn.stale += 1,
                    }
                }
                if turn.matches == matches && needs_lookup(nominee) {
                    self.reader.record_miss(nominee.key());
                }
                self.charged += usize::from(self.end.is_some());
                // A short value takes too little time to read the clock for each. But whole turns of all
                // shards can exceed the deadline on a busy core.
                let is_quick = !self.charged.is_multiple_of(16)
                    && self.query.filter_bytes <= QUICK_BYTES_MAX
                    && slot.is_some_and(|slot| {
                        slot.extents().is_empty() && slot.value_length() as usize <= QUICK_BYTES_MAX
                    });
                if self.is_at_limit() || (!is_quick && self.is_complete()) {
                    return Ok(ControlFlow::Break(()));
                }
            }
            nominees = later;
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Adds the nominee to the part if it matches.
    async fn examine(
        &mut self,
        nominee: &Nominee,
        slot: &Slot,
        narrower: Option<&IndexRead>,
        turn: &mut Tally,
    ) -> Result<(), Stopped> {
        let (reader, key, terms) = (self.reader, nominee.key(), self.rules.terms);
        if self.query.skips_queues()
            && let Some(QueueKey { prefix, .. }) = QueueKey::parse(key)
        {
            self.skip_prefix(prefix);
            return Ok(());
        }
        if self.query.excepts(key) || !reader.is_visible(key, slot)? {
            return Ok(());
        }
        let deadline = || reader.source.deadline_to_wire(slot.deadline, &reader.view.time);
        if self.matches.add_unread(nominee, slot, deadline) {
            turn.matches += 1;
            return Ok(());
        }
        let (query, matches) = (self.query, &mut self.matches);
        let inspect = |value: &[u8]| -> Result<(), Failure> {
            let is_stale = |index: &IndexRead| {
                index.access.first_term(&index.fields.stored_terms(key, value)).is_none()
                    || !nominee.is_current(query, terms, value)
            };
            match matches.add(nominee, slot, value, deadline)? {
                true => turn.matches += 1,
                false => turn.stale += usize::from(narrower.is_some_and(is_stale)),
            }
            Ok(())
        };
        reader.with_value(key, slot, query.filter_bytes, inspect).await?.map_err(Stopped::Failed)
    }

    /// Moves past a prefix in which nothing matches, so that the work does not grow with the depth of a queue.
    fn skip_prefix(&mut self, prefix: &[u8]) {
        let last = Bytes::from(match self.query.direction {
            Direction::Forward => [prefix, &[u8::MAX]].concat(),
            Direction::Backward => prefix.to_vec(),
        });
        if self.query.order_by.is_none() && self.keys.contains(&last) && self.progress.is_ahead(&last) {
            self.progress.advance(last.clone());
            self.end = Some(last);
        }
    }

    /// Checks the first values of the range for a type mismatch. An index does not lead to values of another type.
    async fn check_types(&mut self) -> Result<(), Stopped> {
        let (reader, query) = (self.reader, self.query);
        for (key, slot) in reader.read(Space::DATA, self.keys, query.direction, TYPE_CHECKS_MAX).await?.items
        {
            if let Some(slot) = slot
                && reader.is_visible(&key, &slot)?
            {
                reader
                    .with_value(&key, &slot, query.filter_bytes, |value| self.matches.check_types(value))
                    .await?;
            }
        }
        Ok(())
    }

    fn is_complete(&self) -> bool {
        self.is_at_limit() || (self.end.is_some() && self.reader.now() >= self.bounds.stop_at)
    }

    fn is_at_limit(&self) -> bool {
        self.end.is_some() && (self.matches.is_full() || self.charged >= self.bounds.limits.examined_max)
    }

    /// How many keys the part will probably need next: as many as it lacks, or as it has rejected. At least 1.
    fn expected(&self) -> usize {
        let rejected = self.examined.saturating_sub(self.matches.count());
        let allowed = self.bounds.limits.examined_max.saturating_sub(self.charged);
        self.matches.missing().max(rejected).min(allowed).clamp(1, CHUNK_MAX)
    }
}
