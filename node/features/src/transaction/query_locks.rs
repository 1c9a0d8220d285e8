//! Builds the [predicates](Predicate) with which a participant locks the ranges of queries.
//!
//! A predicate must list every key that matches when the prepare is applied. The leader lists the matches of an earlier
//! state, and an observer proves that no matching value was written from then on. From the prepare to the decision, no
//! key can then enter, leave or change within the matches, which is all that [`super::query_checks`] needs. Expiry is
//! still delayed in the whole range.
//!
//! Such a prepare does not queue for its range. After three lost races, an attempt locks the whole range, and does.

use krita_node_machine::command::predicate::Predicate;
use krita_node_machine::command::step::{KeyRange, TransactionId};
use krita_node_request::validated::transaction::ScannedRange;
use krita_node_shard::replica::read_sets::ReadSet;
use krita_node_telemetry::events;
use krita_proto::keys::prefix_end;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;

use crate::transaction::host::{RangeReads, timeout_ms};
use crate::transaction::shard_reader::Reads;

/// The most matching keys that one prepare lists, and the most keys that it examines for each query. A query that
/// exceeds either locks its whole range on this shard.
pub(super) const KEYS_MAX: usize = 4_096;

/// The predicates of one prepare. The default locks whole ranges.
#[derive(Default)]
pub(super) struct QueryLocks {
    /// Empty, or one for each range.
    pub(super) predicates: Vec<Option<Predicate>>,
    observer: Option<u64>,
}

impl QueryLocks {
    pub(super) async fn list(host: &impl RangeReads, reads: Reads<'_>) -> Self {
        let filtered = reads.ranges.iter().filter_map(|it| Some((&it.range, Some(it.predicate()?))));
        let set = ReadSet::new(filtered);
        let observer = host.reader().and_then(|reader| reader.begin_observer(reads.shard, set));
        let mut predicates = Vec::new();
        let mut keys_left = KEYS_MAX;
        for scanned in reads.ranges.iter().filter(|_| observer.is_some()) {
            predicates.push(list_matches(host, reads, scanned, &mut keys_left).await);
        }
        if predicates.iter().all(Option::is_none) {
            predicates.clear();
        }
        Self { predicates, observer }
    }

    /// The ranges to queue for. One with a predicate becomes empty, so that the others keep their indexes.
    pub(super) fn claims(&self, ranges: &[KeyRange]) -> Vec<KeyRange> {
        let claims = ranges.iter().enumerate().map(|(index, range)| match self.predicates.get(index) {
            Some(Some(_)) => KeyRange { start: "\0".into(), end: "\0".into() },
            Some(None) | None => range.clone(),
        });
        claims.collect()
    }

    /// Whether the predicates still list all matches. This ends the observer, so it can be asked only once.
    pub(super) fn are_current(&self, host: &impl RangeReads, shard: ShardNumber) -> bool {
        let is_unchanged =
            host.reader().zip(self.observer).is_some_and(|(it, id)| it.end_observer(shard, id));
        is_unchanged || self.predicates.is_empty()
    }

    /// Whether the applied prepare has locked all matches. It may have come from another copy of the request.
    pub(super) fn are_complete(
        &self,
        host: &impl RangeReads,
        shard: ShardNumber,
        id: &TransactionId,
    ) -> bool {
        let is_unchanged = self.are_current(host, shard);
        let are_complete = host.transactions(shard, |known| {
            let locked = known.locks().predicates_of(id);
            locked.is_empty() || (is_unchanged && *locked == self.predicates[..])
        });
        are_complete == Some(true)
    }
}

/// Returns the query's predicate with the keys that match in the applied state; `None` locks the whole range.
pub(super) async fn list_matches(
    host: &impl RangeReads,
    reads: Reads<'_>,
    scanned: &ScannedRange,
    keys_left: &mut usize,
) -> Option<Predicate> {
    let predicate = scanned.predicate()?;
    let KeyRange { start, end } = scanned.range.clone();
    let index_ids: Vec<u64> = host.inspect(reads.shard, |shard| {
        let definitions = shard.machine().indexes().live().iter().map(|index| &index.definition);
        let covering = definitions.filter(|index| {
            let indexed = KeyRange { start: index.prefix.clone(), end: prefix_end(&index.prefix) };
            indexed.intersection(&scanned.range).as_ref() == Some(&scanned.range)
        });
        covering.map(|index| index.id.0).collect()
    })?;
    let query = v1::Query {
        start,
        end,
        filter: Some(predicate.filter().to_wire()),
        output: v1::QueryOutput::Keys.into(),
        // This reads the applied state, which the observer follows, and waits for no lock.
        consistency: v1::Consistency::Any.into(),
        timeout_ms: timeout_ms(reads.deadline.since(host.now()) / 4),
        ..Default::default()
    };
    let hash_range = Some(reads.scope?.to_wire());
    let request = v1::QueryShards {
        query: Some(query),
        positions: vec![v1::QueryPosition { shard: reads.shard.0, hash_range, ..Default::default() }],
        items_max: KEYS_MAX as u32,
        bytes_max: u32::MAX,
        examined_max: KEYS_MAX as u32,
        plan: Some(v1::QueryPlan { index_ids, ..Default::default() }),
        ..Default::default()
    };
    let page = host.query_here(request).await.ok()?.shards.pop();
    let page = page.filter(|page| page.error.is_none() && page.examined_to.is_empty())?;
    *keys_left = keys_left.checked_sub(page.items.len())?;
    tracing::trace!(name: events::MATCHES_LISTED, "listed the matches of a query");
    Some(predicate.with_keys(page.items.iter().map(|item| &item.key[..])))
}
