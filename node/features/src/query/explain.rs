//! Collects the shards' reports during a page, and describes its plan for the client. Plain data.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use krita_node_request::range::advice::useful_index;
use krita_node_request::range::planning::{Candidate, Plan};
use krita_node_request::range::query::{ClientQuery, IndexUse};
use krita_proto::ordering::SortCold as _;
use krita_proto::v1;

/// An index is suggested if a page examines more than this many keys, plus a number for each match.
const EXAMINED_WITHOUT_ADVICE: u64 = 100;
const EXAMINED_PER_MATCH_WITHOUT_ADVICE: u64 = 4;

/// The report of each part of a page, over all rounds. At most one has a type mismatch.
#[derive(Default)]
pub(super) struct Reports {
    by_part: BTreeMap<usize, v1::ShardReport>,
    has_mismatch: bool,
}

impl Reports {
    /// Records the report of a part's latest round.
    pub(super) fn record(&mut self, part: usize, report: Option<v1::ShardReport>) {
        let Some(report) = report.filter(|report| report.budget.is_some()) else { return };
        let known = self.by_part.entry(part).or_default();
        known.budget = report.budget;
        known.range_keys = known.range_keys.max(report.range_keys);
        // A last short round often scans, which says little about the page.
        if report.index_id != 0 || report.sorted {
            (known.index_id, known.sorted) = (report.index_id, report.sorted);
        }
        if !self.has_mismatch && !report.type_mismatch.is_empty() {
            (known.type_mismatch, self.has_mismatch) = (report.type_mismatch, true);
        }
    }

    /// The budget with which the part's next round continues.
    pub(super) fn budget(&self, part: usize) -> Option<v1::SortBudget> {
        self.by_part.get(&part)?.budget
    }

    /// The keys in the query's range, if the shards had to read them all; otherwise 0.
    pub(super) fn range_keys(&self) -> u64 {
        self.by_part.values().fold(0, |keys, report| keys.saturating_add(report.range_keys))
    }

    /// One report for each part. That of a part that was not read has no budget.
    pub(super) fn into_wire(mut self, part_count: usize) -> Vec<v1::ShardReport> {
        (0..part_count).map(|part| self.by_part.remove(&part).unwrap_or_default()).collect()
    }

    /// Fills in how the page was read. `shards_scanned` must be set. `any_indexed`: some shard has used an index.
    pub(super) fn explain(
        &self,
        request: &ClientQuery,
        plan: &Plan<'_>,
        any_indexed: bool,
        reply: &mut v1::QueryReply,
    ) {
        if request.query.filter.is_none() && request.query.order_by.is_none() {
            return;
        }
        if reply.count == 0 {
            reply.type_mismatch = self.by_part.values().map(|report| report.type_mismatch.as_str()).collect();
        }
        let name_of = |candidate: Option<&Candidate<'_>>| candidate.map(|it| it.index.name.clone());
        if plan.is_confined {
            reply.index = name_of(plan.candidates.first()).unwrap_or_default();
            (reply.examined, reply.shards_scanned) = (reply.count, 0);
            reply.plan = format!(
                "the shards used the index {} where it was cheapest; only matches count as examined, because this \
                 token may not read all keys that the indexes cover",
                reply.index
            );
            return;
        }
        let mut shard_counts: BTreeMap<(u64, bool), usize> = BTreeMap::new();
        for report in self.by_part.values() {
            *shard_counts.entry((report.index_id, report.sorted)).or_default() += 1;
        }
        let mut ways: Vec<_> = shard_counts.into_iter().collect();
        ways.sort_cold_by_key(|(_, shard_count)| Reverse(*shard_count));
        let candidate = |id: u64| plan.candidates.iter().find(|candidate| candidate.read.id.0 == id);
        let most_used = ways.iter().find_map(|((id, _), _)| candidate(*id));
        reply.index =
            name_of(most_used.or(plan.candidates.first()).filter(|_| any_indexed)).unwrap_or_default();
        let sentences = ways.iter().map(|&((id, sorted), shard_count)| {
            let shards = if shard_count == 1 { "shard" } else { "shards" };
            format!("{shard_count} {shards} {}", describe(request, plan, candidate(id), sorted))
        });
        reply.plan = sentences.collect::<Vec<_>>().join("; ");
        if reply.examined > EXAMINED_WITHOUT_ADVICE + EXAMINED_PER_MATCH_WITHOUT_ADVICE * reply.count
            && request.index_use == IndexUse::Allowed
            && let Some(useful) = useful_index(&request.query)
            && !plan.candidates.iter().any(|candidate| useful.is_like(&candidate.read.fields))
        {
            reply.suggested_index = useful.command();
        }
    }
}

/// What some shards did, and why.
fn describe(request: &ClientQuery, plan: &Plan<'_>, used: Option<&Candidate<'_>>, sorted: bool) -> String {
    let Some(Candidate { index, read }) = used else {
        let names: Vec<&str> = plan.candidates.iter().map(|it| it.index.name.as_str()).collect();
        if let Some(index) = plan.outside_tag.filter(|_| names.is_empty()) {
            return format!(
                "{} all keys of the range, because the index {} is per tag, and the range is not inside one hash tag",
                if request.query.order_by.is_some() { "scanned and sorted" } else { "scanned" },
                index.name
            );
        }
        return match (sorted, &request.index_use) {
            (true, _) => "sorted all keys of the range, because they are few compared with the index".into(),
            (false, IndexUse::Forbidden) => "scanned the keys, because the query forbids indexes".into(),
            (false, IndexUse::Named(name)) => {
                format!(
                    "scanned the keys, because the index {name} is not ready or has too many entries to sort"
                )
            }
            (false, IndexUse::Allowed) if names.is_empty() => {
                "scanned the keys, because no index can serve the filter".into()
            }
            (false, IndexUse::Allowed) => format!(
                "scanned the keys, because that was cheaper than any ready index among {}",
                names.join(", ")
            ),
        };
    };
    let restricted: Vec<String> =
        read.fields.paths()[..read.access.restricted].iter().map(ToString::to_string).collect();
    let mut entries = format!("the entries of the index {}", index.name);
    if !restricted.is_empty() {
        entries = format!("{entries} that match the filter on {}", restricted.join(" and "));
    }
    let order = request.query.order_by.as_ref().map_or_else(|| "key".to_owned(), ToString::to_string);
    let is_named = matches!(&request.index_use, IndexUse::Named(name) if *name == index.name);
    let reason = match sorted {
        _ if is_named => "the query names it",
        true => "they are fewer than reading in that order would examine",
        false if plan.candidates.len() > 1 => "it found matches faster than the other indexes",
        false => "it is the only index that can serve the query",
    };
    match sorted {
        true => format!("sorted {entries} by {order}, because {reason}"),
        false => format!("followed {entries} in {order} order, because {reason}"),
    }
}
