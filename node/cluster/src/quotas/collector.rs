//! Adds up the shards' usage of each quota, and records it in shard 0. It runs on core 0 of every node, and acts only
//! on the leader of shard 0. It has no state that a new leader would miss.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt as _};
use krita_node_failure::Failure;
use krita_node_metadata::{Command, META_SHARD, MetaState, QuotaCommand, Quotas};
use krita_node_request::Lifecycle;
use krita_proto::ring::HashRange;
use krita_proto::v1;
use krita_runtime::Runtime;

use crate::host::{MetaGroup, ShardRequests};

/// The pause between two rounds. In a large cluster it grows, so that the collector sends at most 1,000 requests a
/// second.
const INTERVAL_MIN: Duration = Duration::from_millis(500);
const INTERVAL_PER_SHARD: Duration = Duration::from_millis(1);

const POLL_TIMEOUT_MS: u32 = 500;
const POLLS_AT_ONCE: usize = 128;

/// A shard's range in the map, and its report if it has responded.
type Report = (HashRange, Option<v1::QuotaUsageReply>);

/// Runs until the node stops.
pub async fn collect_usage(runtime: Runtime, lifecycle: Rc<Lifecycle>, host: impl MetaGroup + ShardRequests) {
    let (mut previous, mut shards) = (Quotas::default(), 0);
    while !lifecycle.is_ending() && !lifecycle.is_stopping() {
        runtime.sleep(INTERVAL_MIN.max(INTERVAL_PER_SHARD * shards)).await;
        let Some((_, state)) = host.leader_state() else { continue };
        shards = state.map().ring().shards().len() as u32;
        let usages = changed_usages(&state.quotas, &poll(&host, &state).await);
        // A replica stores the commit index only with a later entry. Follow each change with one, so that a node that
        // restarts enforces the change before shard 0 has a leader again.
        if !usages.is_empty() || previous != state.quotas {
            let command = Command::Quota(QuotaCommand::RecordUsage(usages));
            let failure = host.propose_command(&command).await.err();
            host.record_attempt(
                "record the usage of quotas",
                META_SHARD,
                failure.as_ref().map(Failure::logged),
            );
            if let Some(failure) = failure {
                tracing::debug!(reason = failure.message, "cannot record the usage of quotas");
            }
        }
        previous = state.quotas.clone();
    }
}

async fn poll(host: &(impl MetaGroup + ShardRequests), state: &MetaState) -> Vec<Report> {
    if state.quotas.all().is_empty() {
        return Vec::new();
    }
    let polls = stream::iter(state.map().ring().shards()).map(|(shard, range)| async move {
        let request = v1::QuotaUsage { shard: shard.0, timeout_ms: POLL_TIMEOUT_MS };
        let report = host.send_request(&request).await;
        host.record_attempt("collect the usage of quotas", shard, report.as_ref().err().map(Failure::logged));
        (range, report.ok())
    });
    polls.buffer_unordered(POLLS_AT_ONCE).collect().await
}

/// The new usage of each quota for which it differs from the recorded one.
///
/// The sum of the tallies is exact only if they cover the whole ring. While a shard is unavailable, has a new leader or
/// has a new range, the recorded usage is carried forward by the reported growth instead.
fn changed_usages(quotas: &Quotas, reports: &[Report]) -> Vec<v1::MetaQuotaUsage> {
    // By quota, the sum of the valid tallies, and that of all growth.
    let mut sums: BTreeMap<u64, v1::ShardQuotaUsage> = BTreeMap::new();
    // Every shard has a valid tally for the quotas up to this id.
    let mut known_through = u64::MAX;
    for (range, report) in reports {
        let valid = report.as_ref().filter(|report| report.range == Some(range.to_wire()));
        known_through = known_through.min(valid.map_or(0, |report| report.newest_id));
        for tally in report.iter().flat_map(|report| &report.quotas) {
            let sum = sums.entry(tally.id).or_default();
            sum.bytes = sum.bytes.saturating_add(valid.map_or(0, |_| tally.bytes));
            sum.growth_bytes = sum.growth_bytes.saturating_add(tally.growth_bytes);
            sum.scanning |= tally.scanning;
        }
    }
    let usages = quotas.all().iter().filter_map(|quota| {
        let sum = sums.remove(&quota.id).unwrap_or_default();
        let is_exact = quota.id <= known_through && !sum.scanning;
        let carried = if is_exact { 0 } else { quota.used_bytes.saturating_add_signed(sum.growth_bytes) };
        let (used_bytes, measured) = (sum.bytes.max(carried), is_exact);
        let usage = v1::MetaQuotaUsage { id: quota.id, used_bytes, measured };
        ((used_bytes, measured) != (quota.used_bytes, quota.measured)).then_some(usage)
    });
    usages.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: u64 = 7;

    fn report(slice: u32, bytes: u64, growth_bytes: i64) -> v1::QuotaUsageReply {
        v1::QuotaUsageReply {
            quotas: vec![v1::ShardQuotaUsage { id: ID, bytes, growth_bytes, scanning: false }],
            newest_id: ID,
            range: Some(HashRange::of_slice(slice, 2).to_wire()),
        }
    }

    /// The next usage of a quota that had 1,000 bytes, of which the first of two shards now has 400 after losing 100.
    fn usage(second: Option<v1::QuotaUsageReply>) -> (u64, bool) {
        let mut quotas = Quotas::default();
        quotas.apply(ID, &QuotaCommand::Set { prefix: "a/".into(), limit_bytes: 1 }).unwrap();
        let before = v1::MetaQuotaUsage { id: ID, used_bytes: 1_000, measured: true };
        quotas.apply(ID + 1, &QuotaCommand::RecordUsage(vec![before])).unwrap();
        let reports =
            [(HashRange::of_slice(1, 2), Some(report(1, 400, -100))), (HashRange::of_slice(2, 2), second)];
        let usage = changed_usages(&quotas, &reports).remove(0);
        (usage.used_bytes, usage.measured)
    }

    #[test]
    fn complete_tallies_replace_the_recorded_usage() {
        assert_eq!(usage(Some(report(2, 50, 7))), (450, true));
        assert_eq!(usage(Some(v1::QuotaUsageReply { quotas: Vec::new(), ..report(2, 0, 0) })), (400, true));
    }

    #[test]
    fn usage_is_carried_forward_while_a_shard_has_no_complete_tally() {
        assert_eq!(usage(None), (900, false));
        assert_eq!(
            usage(Some(v1::QuotaUsageReply { quotas: Vec::new(), newest_id: 0, ..report(2, 0, 0) })),
            (900, false)
        );
        assert_eq!(usage(Some(report(1, 5_000, 7))), (907, false), "the shard has another range");
        let scanning = |bytes| {
            let mut report = report(2, bytes, 7);
            report.quotas[0].scanning = true;
            usage(Some(report))
        };
        assert_eq!([scanning(50), scanning(5_000)], [(907, false), (5_400, false)]);
    }
}
