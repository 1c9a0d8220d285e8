//! Implements [`History`] for the watches of one core, on top of the router.

use std::collections::BTreeSet;
use std::rc::Rc;

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_machine::command::step::KeyRange;
use krita_node_machine::history::Position;
use krita_node_shard::handles::fan_out::RETRY_BACKOFF;
use krita_proto::ordering::CollectTree as _;
use krita_proto::ring::HashRange;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1::{self, HistoryMode};
use krita_runtime::{Instant, join_all, timeout};

use crate::changes::history::interface::{History, HistoryError, RANGES_MAX, RangeAfter};
use crate::changes::history::large_values;
use crate::changes::history::page::{part_from_wire, position_to_wire};
use crate::changes::history::reader::Reader;
use crate::changes::history::router::{Host, Router};

/// How long a leader waits for its entry to commit before the request is sent again.
const COMMIT_WAIT_MS: u32 = 1_000;

/// Cheap to clone.
pub struct HistoryClient<H> {
    router: Rc<Router<H>>,
}

impl<H> Clone for HistoryClient<H> {
    fn clone(&self) -> Self {
        Self { router: self.router.clone() }
    }
}

impl<H: Host> HistoryClient<H> {
    pub fn new(host: H) -> Self {
        Self { router: Rc::new(Router::new(host)) }
    }

    /// Repeats a request until the owners of all these hash ranges have answered it, or one has reported a clock of at
    /// least `enough`. Returns their parts with their clocks.
    async fn send_to_all(
        &self,
        mut missing: Vec<HashRange>,
        request: v1::ReadHistory,
        enough: u64,
        deadline: Instant,
    ) -> Result<Vec<(HashRange, u64)>, HistoryError> {
        let runtime = self.router.host().runtime();
        let (mut clocks, mut failure, mut failures) = (Vec::new(), Failure::deadline(), 0);
        while !missing.is_empty() && highest(&clocks) < enough {
            if failures > 0 {
                runtime.sleep(RETRY_BACKOFF.delay(failures).min(deadline.since(runtime.now()))).await;
            }
            let left = deadline.since(runtime.now());
            let ring = self.router.host().ring();
            let parts: Vec<_> = missing.iter().flat_map(|range| ring.parts(*range)).collect();
            if left.is_zero() {
                let shards: BTreeSet<ShardNumber> = parts.iter().map(|(shard, _)| *shard).collect_tree();
                return Err(HistoryError::Unavailable { shards: shards.into_iter().collect(), failure });
            }
            missing = parts.iter().map(|(_, part)| *part).collect();
            let positions =
                parts.iter().map(|(shard, part)| position_to_wire(*shard, *part, Position::after(0)));
            let batches = self.router.batches(positions.collect()).into_iter();
            let sent = batches.map(|batch| timeout(runtime, left, self.router.send(batch, request.clone())));
            for (position, result) in join_all(sent).await.into_iter().flatten().flatten() {
                match result {
                    Ok(page) => {
                        let part = part_from_wire(&position).expect("it was encoded above");
                        clocks.push((part, page.clock));
                        missing.retain(|other| *other != part);
                    }
                    Err(error) => failure = error,
                }
            }
            failures += 1;
        }
        Ok(clocks)
    }
}

impl<H: Host> History for HistoryClient<H> {
    type Reader = Reader<H>;

    async fn start(
        &self,
        part: HashRange,
        ranges: &[KeyRange],
        deadline: Instant,
    ) -> Result<u64, HistoryError> {
        assert!(ranges.len() <= RANGES_MAX, "the caller coalesces its ranges");
        let ranges =
            ranges.iter().cloned().map(|KeyRange { start, end }| v1::HistoryRange { start, end, after: 0 });
        let start = v1::ReadHistory { ranges: ranges.collect(), ..request(HistoryMode::Start) };
        let clocks = self.send_to_all(vec![part], start, u64::MAX, deadline).await?;
        let version = highest(&clocks);
        // Advance the clocks that are behind. Otherwise such a shard could give a later write a version below the start
        // version.
        let behind = clocks.iter().filter(|(_, clock)| *clock < version).map(|(part, _)| *part);
        let resolve = v1::ReadHistory { resolve: version, ..request(HistoryMode::Resolve) };
        self.send_to_all(behind.collect(), resolve, u64::MAX, deadline).await?;
        Ok(version)
    }

    async fn record_previous(
        &self,
        part: HashRange,
        range: KeyRange,
        deadline: Instant,
    ) -> Result<(), HistoryError> {
        let ranges = vec![v1::HistoryRange { start: range.start, end: range.end, after: 0 }];
        let start = v1::ReadHistory { ranges, previous: true, ..request(HistoryMode::Start) };
        self.send_to_all(vec![part], start, u64::MAX, deadline).await.map(drop)
    }

    async fn latest_version(&self, enough: u64, deadline: Instant) -> Result<u64, HistoryError> {
        // A start request without ranges starts no recording.
        let start = request(HistoryMode::Start);
        Ok(highest(&self.send_to_all(vec![HashRange::ALL], start, enough, deadline).await?))
    }

    async fn promise(&self, part: HashRange, version: u64, deadline: Instant) -> Result<(), HistoryError> {
        let resolve = v1::ReadHistory { resolve: version, ..request(HistoryMode::Resolve) };
        self.send_to_all(vec![part], resolve, u64::MAX, deadline).await.map(drop)
    }

    async fn large_value(&self, change: &v1::Change) -> Result<Option<Bytes>, HistoryError> {
        large_values::read(&self.router, change).await
    }

    fn reader(&self, part: HashRange, ranges: Vec<RangeAfter>) -> Reader<H> {
        assert!((1..=RANGES_MAX).contains(&ranges.len()), "the caller coalesces its ranges");
        Reader::new(self.router.clone(), part, ranges)
    }
}

fn request(mode: HistoryMode) -> v1::ReadHistory {
    v1::ReadHistory { mode: mode.into(), wait_ms: COMMIT_WAIT_MS, ..Default::default() }
}

fn highest(clocks: &[(HashRange, u64)]) -> u64 {
    clocks.iter().map(|(_, clock)| *clock).max().unwrap_or(0)
}
