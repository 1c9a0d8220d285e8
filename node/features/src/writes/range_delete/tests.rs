//! Tests range deletes against a map of keys that other clients change between the listing and the deletes.

use std::cell::{Cell, RefCell};

use krita_node_machine::command::step::KeyRange;
use krita_node_request::access::{Authorizer, Caller};
use krita_node_request::metrics::table::Id;
use krita_node_request::range::delete::listing_cursors;
use krita_node_request::range::position::Position;
use krita_node_shard::handles::testing::run_with_config;
use krita_proto::feature::FEATURE_MAX;
use krita_proto::keys::successor;
use krita_proto::queue::partition_prefix;
use krita_proto::queue_keys::QueueKey;
use krita_proto::ring::slice_of;
use krita_proto::routing::RangeDigest;
use krita_runtime::Runtime;
use prost::Message as _;

use super::*;

const SHARDS: u32 = 4;
/// The cursor for all keys that [`run`] creates.
const FIRST: &str = "b1-keep-queues";
const TIMEOUT: Duration = Duration::from_secs(8);
const LATENCY: Duration = Duration::from_millis(10);
/// The cells of a spread counter, ascending.
const CELLS: [&str; 3] = ["k/fees{~", "k/fees{~1}", "k/fees{~2}"];

/// The keys of all shards, with their versions.
struct FakeCluster {
    runtime: Runtime,
    deleter: RangeDeleter,
    keys: RefCell<BTreeMap<Bytes, u64>>,
    /// Changes that happen just after the next query: a new version, or `None` for a delete.
    races: RefCell<Vec<(Bytes, Option<u64>)>>,
    /// Shards whose batches fail.
    failures: RefCell<BTreeMap<u32, Failure>>,
    /// The batches that have failed because of `failures`.
    failed: RefCell<Vec<v1::Batch>>,
    batches: Cell<usize>,
    /// The transactions that were sent.
    transactions: RefCell<Vec<v1::Transact>>,
    /// Like `races`, but just before the next transaction.
    commit_races: RefCell<Vec<(Bytes, Option<u64>)>>,
    feature: Cell<u32>,
    page_items: Cell<usize>,
    scan_items: Cell<usize>,
    /// The kind of read that is stale.
    stale: Cell<Option<Read>>,
    /// The version that each shard has been told to pass.
    passed: RefCell<BTreeMap<u32, u64>>,
    interest: RefCell<Interest>,
    locks: RefCell<Vec<Bytes>>,
    /// The queues whose deletion was requested, each with its bound.
    deleted_queues: RefCell<Vec<(String, u64)>>,
}

#[derive(Clone, Copy, PartialEq)]
enum Read {
    Query,
    Scan,
}

fn key(number: usize) -> Bytes {
    format!("k/{number:05}").into()
}

/// The cursor that continues after a key.
fn after(key: Bytes) -> String {
    let range = KeyRange { start: "k/".into(), end: "k0".into() };
    FIRST.to_owned() + &listing_cursors(&range).encode(&Position::Ascending(key))
}

/// Runs a test on `k/00000` and so on, between two keys that are outside the range.
fn run(keys: usize, test: impl AsyncFnOnce(&FakeCluster) + 'static) {
    run_with_config("", async move |context| {
        let (runtime, clock) = (context.runtime.clone(), context.runtime.clone());
        let keys = (0..keys).map(key).chain(["k".into(), "k0".into()]);
        let cluster = FakeCluster {
            deleter: RangeDeleter::new(runtime.clone(), CoreMetrics::new(move || clock.now())),
            runtime,
            keys: RefCell::new(keys.map(|key| (key, 1)).collect()),
            races: RefCell::default(),
            failures: RefCell::default(),
            failed: RefCell::default(),
            batches: Cell::new(0),
            transactions: RefCell::default(),
            commit_races: RefCell::default(),
            feature: Cell::new(FEATURE_MAX),
            page_items: Cell::new(usize::MAX),
            scan_items: Cell::new(usize::MAX),
            stale: Cell::new(None),
            passed: RefCell::default(),
            interest: RefCell::default(),
            locks: RefCell::default(),
            deleted_queues: RefCell::default(),
        };
        test(&cluster).await;
        assert!(["k", "k0"].iter().all(|key| cluster.keys.borrow().contains_key(key.as_bytes())));
    });
}

impl FakeCluster {
    async fn delete(&self, cursor: &str) -> Result<(u64, String), ErrorCode> {
        self.delete_within(cursor, TIMEOUT).await
    }

    async fn delete_within(&self, cursor: &str, timeout: Duration) -> Result<(u64, String), ErrorCode> {
        let body = v1::DeleteRange { prefix: "k/".into(), cursor: cursor.into(), ..Default::default() };
        self.send(&body, timeout).await.map(|reply| (reply.deleted, reply.cursor))
    }

    async fn send(
        &self,
        body: &v1::DeleteRange,
        timeout: Duration,
    ) -> Result<v1::DeleteRangeReply, ErrorCode> {
        let authorizer = Authorizer::new(None, || 0);
        let request = RangeDelete::authorize(&authorizer, &Caller::Node, body, timeout).unwrap();
        let interest = self.interest.borrow().clone();
        self.deleter.delete_page(self, &request, timeout, &interest).await.map_err(|failure| failure.code)
    }

    /// Follows the cursors of a delete, and returns all replies.
    async fn finish(&self, mut body: v1::DeleteRange) -> Vec<v1::DeleteRangeReply> {
        let mut replies = Vec::new();
        while replies.is_empty() || !body.cursor.is_empty() {
            assert!(replies.len() < 10, "{replies:?}");
            replies.push(self.send(&body, TIMEOUT).await.unwrap());
            body.cursor.clone_from(&replies[replies.len() - 1].cursor);
        }
        replies
    }

    fn add_jobs(&self, queue: &str, jobs: usize) {
        let key = |job| [&partition_prefix(queue, 3)[..], format!("ready/{job}.kq").as_bytes()].concat();
        self.keys.borrow_mut().extend((0..jobs).map(|job| (key(job).into(), 1)));
    }

    /// Creates keys with version 1.
    fn add_keys(&self, keys: &[&'static str]) {
        self.keys.borrow_mut().extend(keys.iter().map(|key| (Bytes::from(*key), 1)));
    }

    fn change(&self, changes: Vec<(Bytes, Option<u64>)>) {
        for (key, version) in changes {
            match version {
                Some(version) => self.keys.borrow_mut().insert(key, version),
                None => self.keys.borrow_mut().remove(&key),
            };
        }
    }

    /// Writes a key with the lowest version that its shard may still issue.
    fn put(&self, key: Bytes) {
        let (shard, mut keys) = (slice_of(&key, SHARDS), self.keys.borrow_mut());
        let own = keys.iter().filter(|(key, _)| slice_of(key, SHARDS) == shard).map(|(_, version)| *version);
        let clock = own.chain(self.passed.borrow().get(&shard).copied()).max().unwrap_or(0);
        keys.insert(key, clock + 1);
    }

    /// The keys that are left in the range.
    fn left(&self) -> Vec<Bytes> {
        self.items(&"k/".into(), &"k0".into()).into_iter().map(|item| item.key).collect()
    }

    fn items(&self, start: &Bytes, end: &Bytes) -> Vec<v1::ScanItem> {
        let keys = self.keys.borrow();
        let items = keys.range(start.clone()..end.clone());
        items
            .map(|(key, version)| v1::ScanItem { key: key.clone(), version: *version, ..Default::default() })
            .collect()
    }

    fn apply(&self, batch: &v1::Batch) -> Result<v1::BatchReply, Failure> {
        assert!(batch.operations.len() <= BATCH_KEYS_MAX);
        let mut keys = self.keys.borrow_mut();
        let deletes = batch.operations.iter().map(|operation| match &operation.operation {
            Some(v1::operation::Operation::Delete(delete)) => delete,
            other => panic!("{other:?}"),
        });
        for (operation, delete) in (0..).zip(deletes.clone()) {
            assert_eq!(slice_of(&delete.key, SHARDS), batch.shard);
            let present = v1::condition::Condition::IfVersion(keys.get(&delete.key).copied().unwrap_or(0));
            if delete.condition.as_ref().is_some_and(|wanted| wanted.condition != Some(present)) {
                return Err(Failure { operation, ..Failure::new(ErrorCode::ConditionFailed, "") });
            }
        }
        for delete in deletes {
            keys.remove(&delete.key);
        }
        Ok(v1::BatchReply::default())
    }
}

impl FakeCluster {
    async fn query(&self, query: v1::Query) -> Result<v1::QueryReply, Failure> {
        let cursors = listing_cursors(&KeyRange { start: query.start.clone(), end: query.end.clone() });
        let from = cursors.decode(&query.cursor)?.to_wire();
        let mut items = self.items(&successor(&from).max(query.start.clone()), &query.end);
        let rest = items.split_off(items.len().min(self.page_items.get()).min(query.items_max as usize));
        let last = Position::Ascending(items.last().map_or(query.start, |item| item.key.clone()));
        let cursor = cursors.encode(if rest.is_empty() { &Position::End } else { &last });
        for lock in items.iter_mut().filter(|item| self.locks.borrow().contains(&item.key)) {
            lock.deadline = Some(v1::Deadline { lease: true, ..Default::default() });
        }
        self.change(self.races.take());
        Ok(v1::QueryReply {
            items,
            cursor,
            stale: self.stale.get() == Some(Read::Query),
            ..Default::default()
        })
    }

    async fn scan(&self, scan: v1::Scan) -> Result<v1::ScanReply, Failure> {
        let mut items = self.items(&scan.start, &scan.end);
        items.retain(|item| slice_of(&item.key, SHARDS) == scan.shard);
        let more = items.len() > self.scan_items.get();
        items.truncate(self.scan_items.get());
        Ok(v1::ScanReply { items, more, stale: self.stale.get() == Some(Read::Scan), ..Default::default() })
    }

    async fn batch(&self, batch: v1::Batch) -> Result<v1::BatchReply, Failure> {
        self.batches.update(|count| count + 1);
        self.runtime.sleep(LATENCY).await;
        let Some(failure) = self.failures.borrow().get(&batch.shard).cloned() else {
            return self.apply(&batch);
        };
        self.failed.borrow_mut().push(batch);
        Err(failure)
    }

    async fn transact(&self, transaction: v1::Transact) -> Result<v1::TransactReply, Failure> {
        self.transactions.borrow_mut().push(transaction.clone());
        self.runtime.sleep(LATENCY).await;
        self.change(self.commit_races.take());
        let mut deletes = Vec::new();
        for operation in transaction.operations {
            match operation.operation {
                Some(v1::operation::Operation::Delete(delete)) => deletes.push((delete.key, None)),
                Some(v1::operation::Operation::CheckRange(check)) => {
                    let mut found = RangeDigest::default();
                    self.items(&check.start, &check.end).iter().for_each(|it| found.add(&it.key, it.version));
                    if (found.keys, found.digest) != (check.keys, check.digest) {
                        return Err(Failure::new(ErrorCode::ConditionFailed, ""));
                    }
                }
                other => panic!("{other:?}"),
            }
        }
        self.change(deletes);
        Ok(v1::TransactReply::default())
    }
}

impl Requests for FakeCluster {
    fn ring(&self) -> Arc<ShardRing> {
        Arc::new(ShardRing::plain(SHARDS))
    }

    fn feature(&self) -> u32 {
        self.feature.get()
    }

    fn latest_version(&self) -> u64 {
        self.keys.borrow().values().copied().max().unwrap_or(0)
    }

    async fn pass_version(
        &self,
        (shard, _): (ShardNumber, HashRange),
        version: u64,
        _: Duration,
    ) -> Result<(), Failure> {
        self.failures.borrow().get(&shard.0).cloned().map_or(Ok(()), Err)?;
        self.passed.borrow_mut().insert(shard.0, version);
        Ok(())
    }

    async fn ask<M: RequestMessage + Clone + Into<Message>>(&self, request: &M) -> Result<M::Reply, Failure> {
        let message: Message = request.clone().into();
        let reply = match message {
            Message::Query(query) => self.query(*query).await?.encode_to_vec(),
            Message::Scan(scan) => self.scan(*scan).await?.encode_to_vec(),
            Message::Batch(batch) => self.batch(*batch).await?.encode_to_vec(),
            Message::Transact(transaction) => self.transact(*transaction).await?.encode_to_vec(),
            other => panic!("{other:?}"),
        };
        crate::transaction::decode_reply(reply.into())
    }

    /// Deletes at most 100 jobs.
    async fn delete_queue(
        &self,
        queue: &str,
        bound: u64,
        _: Instant,
    ) -> Result<v1::ChangeQueueReply, Failure> {
        self.deleted_queues.borrow_mut().push((queue.to_owned(), bound));
        let is_job = |key: &Bytes, _: &mut u64| QueueKey::parse(key).is_some_and(|it| it.queue == queue);
        let jobs = self.keys.borrow_mut().extract_if(.., is_job).take(100).count() as u64;
        Ok(v1::ChangeQueueReply { jobs, more: jobs == 100, ..Default::default() })
    }
}

#[test]
fn queues_and_locks_are_spared_and_reported_without_listing_every_job() {
    run(10, async |cluster| {
        cluster.add_jobs("k/00005", 1_000);
        cluster.locks.replace(vec![key(1), key(9)]);
        cluster.page_items.set(100);
        let replies = cluster.finish(v1::DeleteRange { prefix: "k/".into(), ..Default::default() }).await;
        let counts: Vec<_> = replies.iter().map(|it| (it.deleted, it.spared_locks)).collect();
        assert_eq!(counts, [(0, 0), (5, 1), (3, 1)]);
        assert_eq!(replies[1].spared_queues, ["k/00005"]);
        assert_eq!(cluster.left().len(), 1_002);
        assert!(cluster.deleted_queues.borrow().is_empty());
    });
}

#[test]
fn idempotency_markers_are_deleted_only_by_name() {
    run(0, async |cluster| {
        cluster.add_keys(&["~a", "~idempotency/1", "~z"]);
        for (prefix, deleted) in [("~", 2), ("~idempotency/", 1)] {
            let replies =
                cluster.finish(v1::DeleteRange { prefix: prefix.into(), ..Default::default() }).await;
            assert_eq!(replies.iter().map(|reply| reply.deleted).sum::<u64>(), deleted, "{prefix}");
        }
    });
}

#[test]
fn queues_are_deleted_by_their_own_deletion_with_the_bound() {
    run(1, async |cluster| {
        (0..20).for_each(|queue| cluster.add_jobs(&format!("k/q{queue}"), if queue == 0 { 150 } else { 1 }));
        cluster.keys.borrow_mut().insert(key(1), 7);
        let request = v1::DeleteRange { prefix: "k/".into(), delete_queues: true, ..Default::default() };
        let replies = cluster.finish(request).await;
        let counts: Vec<_> = replies.iter().map(|it| (it.deleted, it.queues.len())).collect();
        assert_eq!(counts, [(0, 0), (2 + 100 + 15, 16), (50 + 4, 5)]);
        assert!(cluster.left().is_empty());
        assert!(cluster.deleted_queues.borrow().iter().all(|(_, bound)| *bound == 7));
    });
}

#[test]
fn queue_that_reaches_beyond_the_range_is_spared() {
    run(0, async |cluster| {
        cluster.add_jobs("k/q", 5);
        let request =
            v1::DeleteRange { prefix: partition_prefix("k/q", 3), delete_queues: true, ..Default::default() };
        assert_eq!(cluster.finish(request).await[0].spared_queues, ["k/q"]);
        assert_eq!(cluster.left().len(), 5);
    });
}

#[test]
fn counter_is_deleted_by_one_transaction_that_changes_nothing_if_it_is_late() {
    run(1, async |cluster| {
        cluster.add_keys(&CELLS);
        // The first page ends within the counter.
        cluster.page_items.set(2);
        let replies = cluster.finish(v1::DeleteRange { prefix: "k/".into(), ..Default::default() }).await;
        assert_eq!(replies.iter().map(|it| it.deleted).collect::<Vec<_>>(), [0, 4, 0]);
        assert!(cluster.left().is_empty());
        let mut sent = cluster.transactions.take();
        assert_eq!((sent.len(), cluster.batches.get()), (1, 1));

        CELLS.into_iter().for_each(|cell| cluster.put(cell.into()));
        assert!(cluster.transact(sent.remove(0)).await.is_err());
        assert_eq!(cluster.delete(FIRST).await.unwrap().0, 0);
        assert_eq!(cluster.left(), CELLS);
    });
}

#[test]
fn counter_survives_whole_if_an_add_changes_or_creates_a_cell() {
    for (cell, cells) in [(CELLS[2], 3), ("k/fees{~7}", 4)] {
        for step in 0..3 {
            run(1, async move |cluster| {
                cluster.add_keys(&CELLS);
                let add = vec![(Bytes::from(cell), Some(2))];
                match step {
                    0 => cluster.change(add),
                    1 => *cluster.races.borrow_mut() = add,
                    _ => *cluster.commit_races.borrow_mut() = add,
                }
                assert_eq!(cluster.delete(FIRST).await, Ok((1, String::new())));
                assert_eq!(cluster.left().len(), cells);
            });
        }
    }
}

#[test]
fn counter_is_deleted_although_a_cell_expires_meanwhile() {
    run(0, async |cluster| {
        cluster.add_keys(&CELLS);
        cluster.commit_races.replace(vec![(CELLS[0].into(), None)]);
        assert_eq!(cluster.delete(FIRST).await, Ok((2, String::new())));
        assert!(cluster.left().is_empty());
    });
}

#[test]
fn range_that_divides_a_counter_is_refused() {
    run(0, async |cluster| {
        cluster.add_keys(&CELLS);
        for (start, end, expected) in [
            ("k/", CELLS[2], Err(ErrorCode::InvalidArgument)),
            (CELLS[1], "k0", Err(ErrorCode::InvalidArgument)),
            ("k/", CELLS[0], Ok(0)),
            (CELLS[0], "k/fees{\x7f", Ok(3)),
        ] {
            assert_eq!(cluster.left(), CELLS);
            let (start, end) = (Bytes::from(start), Bytes::from(end));
            let request = v1::DeleteRange { start, end, cursor: FIRST.into(), ..Default::default() };
            assert_eq!(cluster.send(&request, TIMEOUT).await.map(|reply| reply.deleted), expected);
        }
    });
}

#[test]
fn other_keys_and_cells_before_the_upgrade_need_no_transaction() {
    run(0, async |cluster| {
        cluster.add_keys(&["k/a{~1}", "k/a{~1}/b", "k/b{~}", "k/c/{~1}", "k/{tag}{~0}"]);
        cluster.locks.replace(vec!["k/a{~1}/b".into()]);
        assert_eq!(cluster.delete(FIRST).await, Ok((4, String::new())));
        cluster.add_keys(&CELLS);
        cluster.feature.set(Feature::WholeCounters.version() - 1);
        assert_eq!(cluster.delete(FIRST).await, Ok((3, String::new())));
        assert!(cluster.transactions.borrow().is_empty());
    });
}

#[test]
fn batches_span_slices_but_no_shards() {
    let ring = ShardRing::new(2, vec![(0, ShardNumber(1)), (1 << 62, ShardNumber(3))]).unwrap();
    let items = (0..100).map(|number| v1::ScanItem { key: key(number), ..Default::default() });
    let batches = into_batches(items.collect(), &ring);
    assert_eq!(batches.iter().map(|batch| batch.slice.0).collect::<Vec<_>>(), [0, 0]);
    for Batch { part, keys, .. } in batches {
        assert!(ring.owner_of(part).is_some());
        assert!(keys.iter().all(|(key, _)| part.contains(ring.position(key))));
    }
}

#[test]
fn pages_delete_the_range_with_parallel_batches() {
    run(12_000, async |cluster| {
        let began = cluster.runtime.now();
        assert_eq!(cluster.delete(FIRST).await, Ok((10_000, after(key(9_999)))));
        assert!(cluster.runtime.now().since(began) < 7 * LATENCY);
        assert_eq!(cluster.delete(&after(key(9_999))).await, Ok((2_000, String::new())));
        assert!(cluster.left().is_empty());
        assert_eq!(cluster.deleter.metrics.cell(Id::RangeDeletedKeys).get(), 12_000);
    });
}

#[test]
fn range_delete_returns_a_cursor_after_an_empty_page() {
    run(3, async |cluster| {
        cluster.page_items.set(0);
        assert_eq!(cluster.delete(FIRST).await, Ok((0, after("k/".into()))));
    });
}

#[test]
fn keys_written_after_the_listing_survive_while_the_others_are_deleted() {
    // If the second listing returns a short page, the keys after that page must not be treated as deleted.
    for scan_items in [0, 3, usize::MAX] {
        run(100, async move |cluster| {
            cluster.scan_items.set(scan_items);
            cluster.races.replace(vec![(key(0), Some(2)), (key(50), None), (key(99), Some(2))]);
            assert_eq!(cluster.delete(FIRST).await, Ok((97, String::new())));
            assert_eq!(cluster.left(), [key(0), key(99)]);
        });
    }
}

#[test]
fn range_that_another_client_has_deleted_costs_one_batch_per_shard() {
    run(400, async |cluster| {
        cluster.races.replace((0..400).map(|number| (key(number), None)).collect());
        assert_eq!(cluster.delete(FIRST).await, Ok((0, String::new())));
        assert_eq!(cluster.batches.get(), SHARDS as usize);
    });
}

#[test]
fn late_batch_cannot_delete_a_key_written_after_the_range_delete() {
    run(1, async |cluster| {
        cluster.failures.borrow_mut().insert(slice_of(&key(0), SHARDS), Failure::unknown_outcome("delayed"));
        assert_eq!(cluster.delete(FIRST).await, Err(ErrorCode::UnknownOutcome));
        cluster.failures.take();
        assert_eq!(cluster.delete(FIRST).await, Ok((1, String::new())));
        cluster.keys.borrow_mut().insert(key(0), 2);
        assert!(cluster.apply(&cluster.failed.take()[0]).is_err());
    });
}

#[test]
fn late_request_spares_later_keys_although_one_shard_is_far_ahead() {
    // The newest key is within the first listing, or beyond it.
    for keys in [10, BOUND_KEYS_MAX + 10] {
        run(keys, async move |cluster| {
            cluster.keys.borrow_mut().insert(key(keys - 1), 1_000_000);
            let (deleted, cursor) = cluster.delete("").await.unwrap();
            assert_eq!((deleted, cluster.left().len()), (0, keys));
            assert_eq!(cluster.delete(&cursor).await, Ok((keys as u64, String::new())));
            (0..20).for_each(|number| cluster.put(key(number)));
            assert_eq!(cluster.delete(&cursor).await, Ok((0, String::new())));
            assert_eq!(cluster.delete("").await.unwrap().0, 0);
            assert_eq!(cluster.left().len(), 20);
        });
    }
}

#[test]
fn every_cursor_keeps_the_bound() {
    run(100, async |cluster| {
        assert_eq!(cluster.delete("").await, Ok((0, FIRST.to_owned())));
        cluster.page_items.set(50);
        assert_eq!(cluster.delete(FIRST).await, Ok((50, after(key(49)))));
        cluster.failures.borrow_mut().insert(2, Failure::unavailable("no leader"));
        assert_eq!(cluster.delete(&after(key(49))).await.unwrap().1, after(key(49)));
    });
}

#[test]
fn empty_range_takes_one_request_and_no_log_entry() {
    run(0, async |cluster| {
        assert_eq!(cluster.delete("").await, Ok((0, String::new())));
        assert!(cluster.passed.borrow().is_empty());
    });
}

#[test]
fn no_bound_is_returned_unless_every_shard_has_passed_it() {
    run(1, async |cluster| {
        cluster.failures.borrow_mut().insert(2, Failure::unknown_outcome("lost"));
        assert_eq!(cluster.delete("").await, Err(ErrorCode::Unavailable));
    });
}

#[test]
fn request_deletes_nothing_once_its_caller_has_gone() {
    run(10, async |cluster| {
        cluster.interest.replace(Interest::scoped().0);
        assert_eq!(cluster.delete(FIRST).await, Err(ErrorCode::DeadlineExceeded));
        assert_eq!(cluster.left().len(), 10);
    });
}

#[test]
fn page_is_repeated_until_every_shard_has_succeeded() {
    run(100, async |cluster| {
        cluster.failures.borrow_mut().insert(2, Failure::unavailable("no leader"));
        let (deleted, cursor) = cluster.delete(FIRST).await.unwrap();
        assert_eq!((deleted + cluster.left().len() as u64, cursor.as_str()), (100, FIRST));
        assert_eq!(cluster.delete(&cursor).await, Err(ErrorCode::Unavailable));
        cluster.failures.take();
        assert_eq!(cluster.delete(&cursor).await, Ok((100 - deleted, String::new())));
    });
}

#[test]
fn unknown_outcome_takes_precedence_over_not_applied_errors() {
    for unknown in 1..=SHARDS {
        run(100, async move |cluster| {
            cluster.failures.replace((1..=SHARDS).map(|shard| (shard, Failure::deadline())).collect());
            cluster.failures.borrow_mut().insert(unknown, Failure::unknown_outcome("lost"));
            assert_eq!(cluster.delete(FIRST).await, Err(ErrorCode::UnknownOutcome));
        });
    }
}

#[test]
fn no_batch_starts_shortly_before_the_deadline() {
    run(10_000, async |cluster| {
        let began = cluster.runtime.now();
        let (deleted, cursor) = cluster.delete_within(FIRST, 4 * LATENCY).await.unwrap();
        assert!(cluster.runtime.now().since(began) < 3 * LATENCY);
        assert_eq!((deleted + cluster.left().len() as u64, cursor.as_str()), (10_000, FIRST));
    });
}

#[test]
fn stale_listing_is_rejected() {
    for read in [Read::Query, Read::Scan] {
        run(100, async move |cluster| {
            cluster.stale.set(Some(read));
            cluster.races.replace((0..50).map(|number| (key(number), Some(2))).collect());
            assert_eq!(cluster.delete(FIRST).await, Err(ErrorCode::Unavailable));
        });
    }
}

#[test]
fn requests_in_progress_are_bounded() {
    run(1, async |cluster| {
        let results = join_all((0..=REQUESTS_MAX.per_token).map(|_| cluster.delete(FIRST))).await;
        assert_eq!(results.into_iter().filter_map(Result::err).collect::<Vec<_>>(), [ErrorCode::Overloaded]);
    });
}
