//! Tests the hub against a fake history, in simulated time.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join;
use krita_net::MemoryBudget;
use krita_node_failure::Failure;
use krita_node_machine::command::step::KeyRange;
use krita_node_metadata::identity::ClusterId;
use krita_node_request::metrics::CoreMetrics;
use krita_node_request::metrics::table::Id;
use krita_node_request::validated::long_poll::RecordDelivery;
use krita_node_shard::handles::testing::run_with_config;
use krita_proto::error::ErrorCode;
use krita_proto::keys::{prefix_end, successor};
use krita_proto::placement::KeyPlacement;
use krita_proto::ring::{HashRange, slice_of};
use krita_proto::sharding::{ShardNumber, ShardRing};
use krita_proto::v1;
use krita_proto::v1::watch::From;
use krita_runtime::{Instant, Runtime, join_all};
use proptest::prelude::*;
use prost::Message as _;

use super::cursor::{CursorCodec, Phase, Position};
use super::range::tests::prefix;
use super::{ClusterInfo, Hub, ShardScanner};
use crate::changes::history::interface::{ChangeReader, History, HistoryError, Page, PageLimits, RangeAfter};

mod filters;
mod tags;

const SHARD_COUNT: u32 = 4;
const CLUSTER: ClusterInfo =
    ClusterInfo { id: ClusterId([1; 16]), log_time_ms: 10, tags_since_ms: 0, cursor_key: None };
const LATENCY: Duration = Duration::from_millis(5);

/// Pages are short, so that they often end inside a version.
const PAGE_CHANGES: usize = 3;

/// Shards that record every key.
#[derive(Clone)]
struct Fake(Rc<FakeShards>);

struct FakeShards {
    runtime: Runtime,
    clock: Cell<u64>,
    /// The version clock of another shard, on which no single-key watch depends. It matters only if it is the highest.
    other_clock: Cell<u64>,
    floor: Cell<u64>,
    /// The last version whose changes are placed by their whole keys.
    tags_after: Cell<u64>,
    log: RefCell<Vec<v1::Change>>,
    ring: RefCell<Arc<ShardRing>>,
    /// The next ring, which the hub learns after a scan has failed.
    moved: RefCell<Option<ShardRing>>,
    down: RefCell<BTreeSet<u32>>,
    /// The key and the coordinator of a transaction that stays prepared.
    prepared: RefCell<Option<(Bytes, u32)>>,
    starts: Cell<u32>,
    readers: Cell<u32>,
    records_previous: Cell<bool>,
}

struct FakeReader {
    fake: Fake,
    part: HashRange,
    range: RangeAfter,
    /// The index of the next change in the log.
    next: usize,
    last: Page,
    target: u64,
    stops_at_target: bool,
}

impl Fake {
    /// Commits one transaction. A key without a value is deleted.
    fn commit(&self, writes: &BTreeMap<Bytes, Option<Bytes>>) -> u64 {
        self.0.clock.update(|clock| clock + 1);
        let version = self.0.clock.get();
        let before = self.0.records_previous.get().then(|| replay(&self.0.log.borrow()));
        self.0.log.borrow_mut().extend(writes.iter().map(|(key, value)| v1::Change {
            kind: if value.is_some() { v1::ChangeKind::Put } else { v1::ChangeKind::Delete } as i32,
            key: key.clone(),
            value: value.clone().unwrap_or_default(),
            version,
            transaction: version,
            previous: before.as_ref().map(|before| match before.get(key) {
                Some((_, value)) => v1::PreviousValue { existed: true, value: value.clone() },
                None => v1::PreviousValue::default(),
            }),
            ..Default::default()
        }));
        version
    }

    fn put(&self, key: &str) -> u64 {
        self.commit(&[(key.to_owned().into(), Some("value".into()))].into())
    }

    /// Places the keys of all later changes by their hash tags.
    fn turn_on_tags(&self) {
        self.0.tags_after.set(self.0.clock.get());
        self.0.ring.replace(Arc::new(ShardRing::clone(&self.ring()).with_placement(KeyPlacement::HashTag)));
    }

    fn position_of(&self, change: &v1::Change) -> u64 {
        match change.version > self.0.tags_after.get() {
            true => KeyPlacement::HashTag.position(&change.key),
            false => KeyPlacement::WholeKey.position(&change.key),
        }
    }

    fn down(&self, part: HashRange) -> Vec<ShardNumber> {
        let is_needed = |shard: &u32| self.ring().parts(part).any(|(owner, _)| owner == ShardNumber(*shard));
        self.0.down.borrow().iter().copied().filter(is_needed).map(ShardNumber).collect()
    }
}

impl History for Fake {
    type Reader = FakeReader;

    async fn start(&self, part: HashRange, _: &[KeyRange], deadline: Instant) -> Result<u64, HistoryError> {
        self.0.starts.update(|starts| starts + 1);
        let version = self.0.clock.get();
        while !self.down(part).is_empty() && self.0.runtime.now() < deadline {
            self.0.runtime.sleep(LATENCY).await;
        }
        let down = self.down(part);
        if !down.is_empty() {
            return Err(HistoryError::Unavailable {
                shards: down,
                failure: Failure::unavailable("no leader"),
            });
        }
        self.0.runtime.sleep(LATENCY).await;
        Ok(version)
    }

    async fn record_previous(&self, _: HashRange, _: KeyRange, _: Instant) -> Result<(), HistoryError> {
        self.0.records_previous.set(true);
        Ok(())
    }

    async fn latest_version(&self, _: u64, _: Instant) -> Result<u64, HistoryError> {
        Ok(self.0.clock.get().max(self.0.other_clock.get()))
    }

    async fn promise(&self, _: HashRange, version: u64, _: Instant) -> Result<(), HistoryError> {
        self.0.clock.update(|clock| clock.max(version));
        Ok(())
    }

    async fn large_value(&self, _: &v1::Change) -> Result<Option<Bytes>, HistoryError> {
        Ok(None)
    }

    fn reader(&self, part: HashRange, mut ranges: Vec<RangeAfter>) -> FakeReader {
        self.0.readers.update(|readers| readers + 1);
        let range = ranges.remove(0);
        let next = self.0.log.borrow().partition_point(|change| change.version <= range.after);
        FakeReader {
            fake: self.clone(),
            part,
            range,
            next,
            last: Page::default(),
            target: 0,
            stops_at_target: false,
        }
    }
}

impl FakeReader {
    fn read(&mut self) -> Result<Page, HistoryError> {
        let mut unavailable = self.fake.down(self.part);
        if let Some((key, coordinator)) = &*self.fake.0.prepared.borrow()
            && is_between(key, &self.range.range.start, &self.range.range.end)
        {
            unavailable.push(ShardNumber(*coordinator));
        }
        let (resolved, log) = (self.last.resolved, self.fake.0.log.borrow());
        let mut page = Page { changes: Vec::new(), resolved, unavailable };
        if !page.unavailable.is_empty() {
            return Ok(page);
        }
        if self.range.after.max(resolved) < self.fake.0.floor.get() {
            return Err(HistoryError::Gone(Failure::new(ErrorCode::HistoryGone, "gone")));
        }
        while page.changes.len() < PAGE_CHANGES
            && let Some(change) = log.get(self.next)
        {
            self.next += 1;
            let KeyRange { start, end } = &self.range.range;
            if self.part.contains(self.fake.position_of(change)) && is_between(&change.key, start, end) {
                page.changes.push(change.clone());
            }
        }
        page.resolved = log.get(self.next).map_or(self.fake.0.clock.get(), |next| next.version - 1);
        Ok(page)
    }
}

impl ChangeReader for FakeReader {
    async fn next(&mut self, _: PageLimits, until: Instant) -> Result<Page, HistoryError> {
        assert!(!self.stops_at_target || self.last.resolved < self.target, "the read could wait forever");
        loop {
            self.fake.0.runtime.sleep(LATENCY).await;
            let page = self.read()?;
            if page != self.last || self.fake.0.runtime.now() >= until {
                self.last = Page { changes: Vec::new(), ..page.clone() };
                return Ok(page);
            }
        }
    }

    fn advance_to(&mut self, version: u64) {
        assert!(version <= self.fake.0.clock.get(), "a client's version must not advance a clock");
        self.target = self.target.max(version);
    }

    fn stop_at_target(&mut self) {
        self.stops_at_target = true;
    }
}

impl ShardScanner for Fake {
    fn ring(&self) -> Arc<ShardRing> {
        self.0.ring.borrow().clone()
    }

    async fn scan(&self, scan: v1::Scan) -> Result<v1::ScanReply, Failure> {
        self.0.runtime.sleep(LATENCY).await;
        let part = HashRange::from_wire(&scan.hash_range.unwrap()).unwrap();
        if let Some(ring) = self.0.moved.take() {
            self.0.ring.replace(Arc::new(ring));
        }
        if self.ring().owner_of(part).is_none() {
            return Err(Failure::range_moved(part));
        }
        if !self.down(part).is_empty() {
            return Err(Failure::unavailable("no leader"));
        }
        let mut state = replay(&self.0.log.borrow());
        state.retain(|key, _| {
            part.contains(self.ring().position(key)) && is_between(key, &scan.start, &scan.end)
        });
        let more = state.len() > scan.items_max as usize;
        let items = state.into_iter().take(scan.items_max as usize);
        let items =
            items.map(|(key, (version, value))| v1::ScanItem { key, value, version, ..Default::default() });
        Ok(v1::ScanReply { items: items.collect(), more, ..Default::default() })
    }
}

fn is_between(key: &Bytes, start: &Bytes, end: &Bytes) -> bool {
    key >= start && (end.is_empty() || key < end)
}

/// The version and value of each key after these changes.
fn replay(changes: &[v1::Change]) -> BTreeMap<Bytes, (u64, Bytes)> {
    let mut state = BTreeMap::new();
    for change in changes {
        match change.kind() == v1::ChangeKind::Put {
            true => state.insert(change.key.clone(), (change.version, change.value.clone())),
            false => state.remove(&change.key),
        };
    }
    state
}

/// The hubs of two nodes.
struct World {
    fake: Fake,
    hubs: [Rc<Hub<Fake>>; 2],
    metrics: Rc<CoreMetrics>,
    runtime: Runtime,
}

fn run(test: impl AsyncFnOnce(World) + 'static) {
    run_with_config("", async move |context| {
        let (runtime, metrics) = (context.runtime.clone(), context.metrics.clone());
        let fake = Fake(Rc::new(FakeShards {
            runtime: runtime.clone(),
            clock: Cell::new(100),
            other_clock: Cell::new(0),
            floor: Cell::new(0),
            tags_after: Cell::new(u64::MAX),
            log: RefCell::default(),
            ring: RefCell::new(Arc::new(ShardRing::plain(SHARD_COUNT))),
            moved: RefCell::default(),
            down: RefCell::default(),
            prepared: RefCell::default(),
            starts: Cell::new(0),
            readers: Cell::new(0),
            records_previous: Cell::new(false),
        }));
        let hubs = [(); 2]
            .map(|()| Hub::new(runtime.clone(), fake.clone(), metrics.clone(), &MemoryBudget::new(0), || 8));
        test(World { fake, hubs, metrics, runtime }).await;
    });
}

impl World {
    async fn poll_on(&self, node: usize, request: v1::Watch) -> Result<v1::WatchReply, ErrorCode> {
        let reply = self.hubs[node]
            .poll(&self.fake, CLUSTER, request, RecordDelivery::Omit, &Default::default())
            .await;
        Ok(v1::WatchReply::decode(reply.map_err(|failure| failure.code)?).unwrap())
    }

    async fn poll(&self, request: v1::Watch) -> v1::WatchReply {
        self.poll_on(0, request).await.unwrap()
    }

    /// Starts a watch, and returns its next request.
    async fn start(&self, request: v1::Watch) -> v1::Watch {
        after(&request, &self.poll(request.clone()).await.cursor)
    }

    /// Polls, and runs `event` one second into the poll.
    async fn poll_during(&self, request: v1::Watch, event: impl FnOnce()) -> v1::WatchReply {
        let later = async {
            self.runtime.sleep(Duration::from_secs(1)).await;
            event();
        };
        join(self.poll(request), later).await.0
    }
}

fn watch(prefix: &str) -> v1::Watch {
    let (start, end) = (prefix.to_owned().into(), prefix_end(prefix.as_bytes()));
    v1::Watch { start, end, wait_ms: 20_000, timeout_ms: 10_000, ..Default::default() }
}

fn watch_from(prefix: &str, from: From) -> v1::Watch {
    v1::Watch { from: Some(from), ..watch(prefix) }
}

fn after(request: &v1::Watch, cursor: &str) -> v1::Watch {
    v1::Watch { from: Some(From::Cursor(cursor.to_owned())), ..request.clone() }
}

fn keys(reply: &v1::WatchReply) -> Vec<&str> {
    reply.changes.iter().map(|change| std::str::from_utf8(&change.key).unwrap()).collect()
}

#[test]
fn watch_starts_between_acknowledged_and_future_writes() {
    run(async |world| {
        let other = world.start(watch("a"));
        let late = async {
            // The other watcher's request for the current version is in progress.
            world.runtime.sleep(LATENCY / 2).await;
            world.fake.put("a1");
            world.start(watch("a")).await
        };
        let (_, next) = join(other, late).await;
        world.fake.put("a2");
        assert_eq!(keys(&world.poll(next).await), ["a2"]);
    });
}

#[test]
fn parked_watcher_receives_the_change_that_wakes_it() {
    run(async |world| {
        let next = world.start(watch("a")).await;
        let reply = world.poll_during(next, || _ = ["b", "a1"].map(|key| world.fake.put(key))).await;
        assert_eq!(keys(&reply), ["a1"]);
    });
}

#[test]
fn poll_without_waiting_returns_every_acknowledged_write() {
    run(async |world| {
        let next = world.start(watch("a")).await;
        let version = world.fake.put("a1");
        let reply = world.poll(v1::Watch { wait_ms: 0, ..next }).await;
        assert_eq!((keys(&reply), reply.resolved_version), (vec!["a1"], version));
    });
}

#[test]
fn watchers_of_one_prefix_share_one_reader() {
    run(async |world| {
        let requests = join_all((0..200).map(|_| world.start(watch("a")))).await;
        let polls = join_all(requests[1..].iter().map(|request| world.poll(request.clone())));
        let (replies, _) =
            join(polls, world.poll_during(requests[0].clone(), || _ = world.fake.put("a1"))).await;
        assert!(replies.iter().all(|reply| keys(reply) == ["a1"]));
        assert_eq!((world.fake.0.readers.get(), world.fake.0.starts.get()), (1, 2));
    });
}

#[test]
fn watchers_of_distinct_prefixes_miss_nothing_while_tails_widen() {
    run(async |world| {
        let world = &world;
        let watchers = (0..300).map(async |number| {
            world.runtime.sleep(LATENCY * number).await;
            let key = format!("user/{number:03}/name");
            let next = world.start(watch(&key)).await;
            assert_eq!(keys(&world.poll_during(next, || _ = world.fake.put(&key)).await), [&key]);
        });
        join_all(watchers).await;
        assert!(world.metrics.cell(Id::WatchTails).get() <= 16);
    });
}

#[test]
fn idle_watcher_keeps_up_while_other_keys_overflow_the_buffer() {
    run(async |world| {
        world.start(watch("")).await;
        let next = world.start(watch("a")).await;
        let value = Bytes::from(vec![0; 1 << 20]);
        let flood =
            || (0..20).for_each(|_| _ = world.fake.commit(&[("b".into(), Some(value.clone()))].into()));
        let reply = world.poll_during(next, flood).await;
        assert_eq!((keys(&reply), reply.resolved_version), (vec![], world.fake.0.clock.get()));
        assert!((1..=16 << 20).contains(&world.metrics.cell(Id::WatchBufferBytes).get()));
        assert_eq!(world.metrics.cell(Id::WatchCatchUpReads).get(), 0);
    });
}

#[test]
fn cursor_at_the_history_floor_resumes_and_an_older_one_fails() {
    run(async |world| {
        let versions = ["a1", "a2"].map(|key| world.fake.put(key));
        world.fake.0.floor.set(versions[0]);
        assert_eq!(keys(&world.poll(watch_from("a", From::AfterVersion(versions[0]))).await), ["a2"]);
        let older = world.poll_on(1, watch_from("a", From::AfterVersion(versions[0] - 1))).await;
        assert_eq!(older, Err(ErrorCode::HistoryGone));
    });
}

#[test]
fn tail_that_loses_its_history_fails_its_watchers() {
    run(async |world| {
        let next = world.start(watch("a")).await;
        world.fake.0.floor.set(world.fake.put("a1"));
        assert_eq!(world.poll_on(0, next).await, Err(ErrorCode::HistoryGone));
    });
}

#[test]
fn position_that_the_cluster_has_not_reached_is_rejected() {
    run(async |world| {
        world.fake.0.clock.set(50_000);
        for after in [50_001, 1_800_000_000_000_000_000] {
            let reply = world.poll_on(0, watch_from("a", From::AfterVersion(after))).await;
            assert_eq!(reply, Err(ErrorCode::InvalidArgument));
        }
        let position = Position::after(50_001);
        let phases = [
            Phase::Following(position),
            Phase::Completing { position, until: 50_001 },
            Phase::Scanning { version: 50_001, next_key: Bytes::new() },
        ];
        for (node, phase) in [0, 1].into_iter().cycle().zip(phases) {
            let cursor = CursorCodec::new(CLUSTER.id, &prefix("a")).encode(&phase);
            assert_eq!(world.poll_on(node, after(&watch("a"), &cursor)).await, Err(ErrorCode::HistoryGone));
        }
        assert_eq!(world.fake.0.clock.get(), 50_000);
    });
}

#[test]
fn watch_accepts_a_version_ahead_of_log_time_if_another_shard_reached_it() {
    run(async |world| {
        world.fake.0.other_clock.set(50_000);
        let request = v1::Watch { end: successor(b"a1"), ..watch_from("a1", From::AfterVersion(50_000)) };
        let next = world.start(request).await;
        world.fake.put("a1");
        assert_eq!(keys(&world.poll_on(1, next).await.unwrap()), ["a1"]);
    });
}

#[test]
fn watch_from_a_past_version_misses_no_write_on_a_shard_with_a_slow_clock() {
    run(async |world| {
        let next = world.start(watch_from("a", From::AfterVersion(500))).await;
        let reply = world.poll_during(next, || _ = world.fake.put("a1")).await;
        assert_eq!(keys(&reply), ["a1"]);
        assert_eq!(reply.changes[0].version, 501);
    });
}

#[test]
fn forged_end_of_the_initial_state_is_rejected() {
    run(async |world| {
        let forged = Phase::Completing { position: Position::after(100), until: 999 };
        let forged = CursorCodec::new(CLUSTER.id, &prefix("a")).encode(&forged);
        assert_eq!(world.poll_on(0, after(&watch("a"), &forged)).await, Err(ErrorCode::InvalidArgument));
        assert_eq!(world.fake.0.clock.get(), 100);
    });
}

#[test]
fn since_ms_starts_the_watch_relative_to_log_time() {
    run(async |world| {
        for (clock, key) in [(3_000, "a1"), (8_000, "a2")] {
            world.fake.0.clock.set(clock);
            world.fake.put(key);
        }
        assert_eq!(keys(&world.poll(watch_from("a", From::SinceMs(5))).await), ["a2"]);
    });
}

#[test]
fn unavailable_shard_pauses_only_the_watches_that_need_it() {
    run(async |world| {
        let down = slice_of(b"a1", SHARD_COUNT) % SHARD_COUNT + 1;
        let range = world.start(watch("a")).await;
        let key = world.start(v1::Watch { end: successor(b"a1"), ..watch("a1") }).await;
        let notice =
            world.poll_during(range.clone(), || _ = world.fake.0.down.borrow_mut().insert(down)).await;
        assert_eq!(notice.unavailable_shards, [down]);
        world.fake.put("a1");
        assert_eq!(keys(&world.poll(key).await), ["a1"]);
        for node in [0, 1] {
            let paused = world.poll_on(node, range.clone()).await.unwrap();
            assert_eq!((keys(&paused), &paused.unavailable_shards), (vec![], &vec![down]));
        }
        assert_eq!(world.poll_on(0, watch("a")).await, Err(ErrorCode::Unavailable));
        let resumed = world.poll_during(range, || world.fake.0.down.borrow_mut().clear()).await;
        assert_eq!((keys(&resumed), &resumed.unavailable_shards), (vec!["a1"], &vec![]));
    });
}

#[test]
fn empty_initial_state_ends_with_a_resolved_version() {
    run(async |world| {
        let reply = world.poll(watch_from("a", From::Initial(true))).await;
        assert_eq!((keys(&reply), reply.resolved_version), (vec![], 100));
    });
}

#[test]
fn key_that_changes_during_the_scan_is_delivered_once() {
    run(async |world| {
        _ = ["a1", "a2", "a3"].map(|key| world.fake.put(key));
        let request = v1::Watch { changes_max: 1, ..watch_from("a", From::Initial(true)) };
        let mut reply = world.poll(request.clone()).await;
        world.fake.put("a2");
        let mut changes = reply.changes.clone();
        while reply.resolved_version == 0 {
            reply = world.poll(after(&request, &reply.cursor)).await;
            changes.extend(reply.changes.clone());
        }
        let changes: Vec<_> =
            changes.iter().map(|change| (&change.key[..], change.ends_transaction)).collect();
        assert_eq!(changes, [(&b"a1"[..], false), (b"a3", false), (b"a2", true)]);
    });
}

#[test]
fn short_election_during_the_scan_is_not_reported_as_a_pause() {
    run(async |world| {
        let version = world.fake.put("a1");
        let scanning = Phase::Scanning { version, next_key: Bytes::new() };
        let cursor = CursorCodec::new(CLUSTER.id, &prefix("a")).encode(&scanning);
        world.fake.0.down.borrow_mut().insert(1);
        let request = v1::Watch { wait_ms: 0, ..after(&watch("a"), &cursor) };
        let reply = world.poll_during(request, || world.fake.0.down.borrow_mut().clear()).await;
        assert_eq!((keys(&reply), &reply.unavailable_shards), (vec!["a1"], &vec![]));
    });
}

#[test]
fn scan_cursor_cannot_leave_its_range() {
    run(async |world| {
        let version = ["a", "b"].map(|key| world.fake.put(key))[1];
        let forged = Phase::Scanning { version, next_key: "a".into() };
        let forged = CursorCodec::new(CLUSTER.id, &prefix("b")).encode(&forged);
        assert_eq!(keys(&world.poll(after(&watch("b"), &forged)).await), ["b"]);
    });
}

#[test]
fn large_values_of_one_version_are_delivered_without_being_buffered() {
    run(async |world| {
        let mut next = world.start(watch("a")).await;
        let value = Bytes::from(vec![1; 3 << 20]);
        world.fake.commit(&(0..8).map(|number| (format!("a{number}").into(), Some(value.clone()))).collect());
        for number in 0..8 {
            let reply = world.poll(next.clone()).await;
            assert_eq!(keys(&reply), [format!("a{number}")]);
            assert!(reply.changes[0].value == value && !reply.changes[0].value_omitted);
            next = after(&next, &reply.cursor);
        }
        // With all of its values, the version would have overflowed the buffer.
        assert_eq!(world.metrics.cell(Id::WatchCatchUpReads).get(), 0);
    });
}

#[test]
fn initial_state_continues_across_a_split_and_a_merge() {
    run(async |world| {
        let names: Vec<_> = (10..40).map(|number| format!("a{number}")).collect();
        names.iter().for_each(|key| _ = world.fake.put(key));
        let mut request = v1::Watch { from: Some(From::Initial(true)), changes_max: 10, ..watch("a") };
        let mut seen = Vec::new();
        for starts in [vec![(0, 1), (77, 5)], vec![(0, 1), (77, 5), (1 << 63, 6)], vec![(0, 5)]] {
            let starts = starts.into_iter().map(|(first, shard)| (first, ShardNumber(shard))).collect();
            world.fake.0.moved.replace(ShardRing::new(SHARD_COUNT, starts));
            let reply = world.poll(request.clone()).await;
            assert!(reply.unavailable_shards.is_empty());
            seen.extend(keys(&reply).into_iter().map(str::to_owned));
            request = after(&request, &reply.cursor);
        }
        assert_eq!(seen, names);
    });
}

#[test]
fn transaction_prepared_on_another_key_does_not_pause_a_key_watch() {
    run(async |world| {
        let names = (100..).map(|number| format!("a{number}"));
        let names: Vec<_> = names.filter(|key| slice_of(key.as_bytes(), SHARD_COUNT) == 1).take(5).collect();
        let mut requests = Vec::new();
        for key in &names {
            requests.push(world.start(v1::Watch { end: successor(key.as_bytes()), ..watch(key) }).await);
        }
        // The fifth key has widened a tail.
        let tails: Vec<_> = world.hubs[0].tails.borrow().iter().cloned().collect();
        let widened = tails.iter().find(|tail| tail.range().single_key().is_none()).unwrap();
        world.fake.0.prepared.replace(Some((widened.range().start.clone(), 2)));
        let reply = world.poll_during(requests[4].clone(), || _ = world.fake.put(&names[4])).await;
        assert!(widened.is_paused());
        assert_eq!((keys(&reply), &reply.unavailable_shards), (vec![&names[4][..]], &vec![]));
    });
}

#[test]
fn tail_without_watchers_stops() {
    run(async |world| {
        world.start(watch("a")).await;
        assert_eq!(world.metrics.cell(Id::WatchTails).get(), 1);
        world.runtime.sleep(Duration::from_secs(40)).await;
        assert_eq!(world.metrics.cell(Id::WatchTails).get(), 0);
    });
}

#[derive(Clone, Debug)]
enum Step {
    Commit(BTreeMap<Bytes, Option<Bytes>>),
    /// A watcher polls a node, and resumes after at most `consumed` changes of the reply.
    Poll {
        watcher: usize,
        node: usize,
        changes_max: u32,
        consumed: usize,
    },
    EvictBuffers,
}

const PREFIXES: [&str; 3] = ["ab", "a", ""];

fn any_step() -> impl Strategy<Value = Step> {
    let writes = prop::collection::btree_map(
        "[ab]{1,3}".prop_map(Bytes::from),
        prop::option::weighted(0.7, "[xy]".prop_map(Bytes::from)),
        1..6,
    );
    let poll = (0..PREFIXES.len(), 0..2usize, 1..5u32, 1..6usize).prop_map(
        |(watcher, node, changes_max, consumed)| Step::Poll { watcher, node, changes_max, consumed },
    );
    prop_oneof![
        4 => writes.prop_map(Step::Commit),
        5 => poll,
        1 => Just(Step::EvictBuffers),
    ]
}

/// A client, and the changes that it has consumed.
struct Watcher {
    request: v1::Watch,
    changes: Vec<v1::Change>,
}

impl Watcher {
    /// Returns the resolved version if the whole reply was consumed, and otherwise 0.
    async fn poll(&mut self, world: &World, node: usize, changes_max: u32, consumed: usize) -> u64 {
        let request = v1::Watch { changes_max, wait_ms: 0, ..self.request.clone() };
        let mut reply = world.poll_on(node, request).await.unwrap();
        if let Some(last) = reply.changes.get(consumed - 1) {
            (reply.cursor, reply.resolved_version) = (last.cursor.clone(), 0);
        }
        self.request = after(&self.request, &reply.cursor);
        self.changes.extend(reply.changes.into_iter().take(consumed));
        reply.resolved_version
    }

    fn check(&self, log: &[v1::Change]) {
        let in_range =
            log.iter().filter(|change| is_between(&change.key, &self.request.start, &self.request.end));
        let log: Vec<_> = in_range.cloned().collect();
        let (initial, later) = self.changes.split_at(self.changes.partition_point(|change| change.initial));
        let (before, expected) = log.split_at(log.len() - later.len());
        assert_eq!(replay(initial), replay(before), "the initial state is a state of the range");
        for (at, change) in initial.iter().enumerate() {
            assert_eq!(change.ends_transaction, at + 1 == initial.len());
        }
        assert!(before.last().zip(expected.first()).is_none_or(|(last, first)| last.version < first.version));
        for (at, change) in later.iter().enumerate() {
            let ends_transaction = expected.get(at + 1).is_none_or(|next| next.version != change.version);
            assert_eq!(
                *change,
                v1::Change { ends_transaction, cursor: change.cursor.clone(), ..expected[at].clone() }
            );
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn initial_state_and_changes_have_no_gap_and_no_repetition(steps in prop::collection::vec(any_step(), 0..60)) {
        run(async move |world| {
            let requests = PREFIXES.map(|prefix| watch_from(prefix, From::Initial(true)));
            let mut watchers = requests.map(|request| Watcher { request, changes: Vec::new() });
            for step in steps {
                match step {
                    Step::Commit(writes) => _ = world.fake.commit(&writes),
                    Step::Poll { watcher, node, changes_max, consumed } => {
                        watchers[watcher].poll(&world, node, changes_max, consumed).await;
                    }
                    Step::EvictBuffers => world.hubs[0].tails.borrow().iter().for_each(|tail| tail.shrink_to(0)),
                }
            }
            for watcher in &mut watchers {
                while watcher.poll(&world, 0, 7, usize::MAX).await < world.fake.0.clock.get() {}
                watcher.check(&world.fake.0.log.borrow());
            }
        });
    }
}
