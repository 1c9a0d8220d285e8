//! Tests of readers against real shards: order, resolved versions, retention and failures.

use std::time::Duration;

use krita_engine::Headroom;
use krita_node_machine::Outcome;
use krita_node_machine::command::history::HistoryStep;
use krita_node_machine::command::step::{Decision, Step, TransactionId};
use krita_node_machine::command::{Action, DueKey, Operation, Sweep};
use krita_node_machine::history::COPIED_VALUE_BYTES_MAX;
use krita_node_machine::versions::version_at;
use krita_node_metadata::{Feed, Setting, Version};
use krita_node_shard::peers::free_space::FreeSpace;
use krita_node_shard::replica::raft_time;
use krita_proto::ring::HashRange;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_raft::Index;

use super::testing::{Fixture, LIMITS, SECOND, delete, prefix, put, run, shown};
use crate::changes::history::interface::{
    ChangeReader as _, History as _, HistoryError, PageLimits, RangeAfter,
};

const MINUTE: Duration = Duration::from_secs(60);
const HOUR_MS: u64 = 3_600_000;

/// A transaction that writes `a/1` on its coordinator, shard 1, and `a/2` on shard 2.
struct Transfer {
    transaction: TransactionId,
    prepared: u64,
}

impl Transfer {
    fn part() -> Vec<Operation> {
        vec![put("a/2", "t")]
    }

    async fn prepare(fixture: &Fixture) -> Self {
        let transaction = fixture.transaction();
        match fixture.step(2, Self::part(), Step::Prepare(transaction)).await {
            Outcome::Prepared { version } => Self { transaction, prepared: version },
            other => panic!("not prepared: {other:?}"),
        }
    }

    async fn decide(&self, fixture: &Fixture) -> u64 {
        let step = Step::Decide {
            transaction: self.transaction,
            others: vec![ShardNumber(2)],
            above: self.prepared,
        };
        match fixture.step(1, vec![put("a/1", "t")], step).await {
            Outcome::Applied(results) => results[0].version,
            other => panic!("not committed: {other:?}"),
        }
    }

    async fn finish(&self, fixture: &Fixture, decision: Decision) {
        let operations = if decision.commits() { Self::part() } else { Vec::new() };
        fixture.step(2, operations, Step::Finish { transaction: self.transaction, decision }).await;
    }
}

fn retain_for(fixture: &Fixture, retain_ms: u64) {
    fixture.change_metadata(|state| {
        state.settings.set.insert(Setting::HistoryRetainMs, (retain_ms, Version(1)));
    });
}

#[test]
fn changes_of_all_shards_arrive_once_in_version_order() {
    run(async |fixture| {
        fixture.write(1, put("a/0", "before")).await;
        let mut reader = fixture.reader("a/", fixture.start("a/").await);
        for (shard, operation) in [(2, put("a/2", "x")), (1, put("b/1", "y")), (1, delete("a/0"))] {
            fixture.sleep(SECOND).await;
            fixture.write(shard, operation).await;
        }
        assert_eq!(fixture.shown(&mut reader).await.unwrap(), "a/2=x. -a/0.");
        fixture.write_ahead(2, 0, vec![put("a/4", "z"), put("a/3", "z")]).await;
        assert_eq!(fixture.shown(&mut reader).await.unwrap(), "a/3=z a/4=z.");
        assert_eq!([1, 2].map(|shard| fixture.history(shard).changes_total()), [1, 3]);
    });
}

#[test]
fn long_poll_delivers_promptly_while_another_range_is_busy() {
    run(async |fixture| {
        fixture.start("b/").await;
        let mut reader = fixture.reader("a/", fixture.start("a/").await);
        assert_eq!(fixture.shown(&mut reader).await.unwrap(), "");
        for _ in 0..30 {
            fixture.write(1, put("b/1", "busy")).await;
        }
        fixture.write(1, put("a/1", "x")).await;
        let page = fixture.read(&mut reader, SECOND / 10).await.unwrap();
        assert_eq!(shown(&page.changes), "a/1=x.");
    });
}

#[test]
fn no_reader_skips_a_transaction_that_finishes_late() {
    run(async |fixture| {
        let mut reader = fixture.reader("a/", fixture.start("a/").await);
        assert_eq!(fixture.shown(&mut reader).await.unwrap(), "");
        let transfer = Transfer::prepare(&fixture).await;
        let version = transfer.decide(&fixture).await;
        fixture.sleep(SECOND).await;
        fixture.write(2, put("a/3", "later")).await;
        let page = fixture.read(&mut reader, 3 * SECOND).await.unwrap();
        assert!(page.changes.is_empty() && page.resolved < version);
        assert_eq!(page.unavailable, [ShardNumber(1)], "the coordinator holds the reader up");
        transfer.finish(&fixture, Decision::Commit { version }).await;
        let page = fixture.read(&mut reader, SECOND).await.unwrap();
        assert_eq!((shown(&page.changes), page.unavailable), ("a/1=t a/2=t. a/3=later.".to_owned(), vec![]));
        assert_eq!(page.changes[1].transaction, transfer.transaction.number);
    });
}

#[test]
fn reader_gets_all_changes_of_a_transaction_prepared_before_recording_began() {
    run(async |fixture| {
        let transfer = Transfer::prepare(&fixture).await;
        let mut reader = fixture.reader("a/", fixture.start("a/").await);
        let version = transfer.decide(&fixture).await;
        assert_eq!(fixture.shown(&mut reader).await.unwrap(), "");
        transfer.finish(&fixture, Decision::Commit { version }).await;
        assert_eq!(fixture.shown(&mut reader).await.unwrap(), "a/1=t a/2=t.");
    });
}

#[test]
fn prepared_transaction_delays_only_readers_of_the_keys_it_writes() {
    run(async |fixture| {
        let start = fixture.start("").await;
        let transfer = Transfer::prepare(&fixture).await;
        fixture.step(2, Vec::new(), Step::Freeze(fixture.transaction())).await;
        fixture.write(1, put("b/1", "x")).await;
        assert_eq!(fixture.shown(&mut fixture.reader("b/", start)).await.unwrap(), "b/1=x.");
        transfer.finish(&fixture, Decision::Abort).await;
        assert_eq!(fixture.shown(&mut fixture.reader("", start)).await.unwrap(), "b/1=x.");
    });
}

#[test]
fn a_write_on_a_slow_clock_is_ordered_after_the_start_version() {
    run(async |fixture| {
        let earlier = fixture.write_ahead(1, HOUR_MS, vec![put("a/1", "x")]).await;
        let start = fixture.start("a/").await;
        assert!(start >= earlier && fixture.write(2, put("a/2", "y")).await > start);
        assert_eq!(fixture.shown(&mut fixture.reader("a/", start)).await.unwrap(), "a/2=y.");
    });
}

#[test]
fn write_after_an_election_gets_a_version_above_the_start_version() {
    run(async |fixture| {
        fixture.write_ahead(1, HOUR_MS, vec![put("a/1", "x")]).await;
        let start = fixture.start("a/").await;
        fixture.elect(2).await;
        assert!(fixture.write(2, put("a/2", "y")).await > start);
    });
}

#[test]
fn a_reader_misses_nothing_across_elections() {
    run(async |fixture| {
        let mut reader = fixture.reader("a/", fixture.start("a/").await);
        for (shard, key) in [(1, "a/1"), (2, "a/2"), (1, "a/3")] {
            fixture.elect(shard).await;
            fixture.write(shard, put(key, "x")).await;
            assert_eq!(fixture.shown(&mut reader).await.unwrap(), format!("{key}=x."));
        }
    });
}

#[test]
fn a_future_version_from_a_client_advances_no_clock() {
    run(async |fixture| {
        let start = fixture.start("a/").await;
        for after in [start + version_at(HOUR_MS), u64::MAX] {
            let mut reader = fixture.reader("a/", after);
            fixture.read(&mut reader, 20 * SECOND).await.unwrap();
            assert!(fixture.write(1, put("a/1", "x")).await < start + version_at(60_000));
            assert_eq!(fixture.shown(&mut reader).await.unwrap(), "");
        }
    });
}

#[test]
fn resolving_versions_needs_no_log_entry_per_change() {
    run(async |fixture| {
        let mut reader = fixture.reader("a/", fixture.start("a/").await);
        fixture.shown(&mut reader).await;
        let (entries, requests) = (fixture.entries(), fixture.node.requests.get());
        for _ in 0..200 {
            fixture.write(1, put("a/1", "x")).await;
            let page = fixture.read(&mut reader, SECOND / 50).await.unwrap();
            assert_eq!(shown(&page.changes), "a/1=x.");
        }
        assert!(fixture.entries() - entries <= 200 + 5, "{}", fixture.entries() - entries);
        assert!(fixture.node.requests.get() - requests <= 2 * 200 + 5);
    });
}

#[test]
fn idle_reader_advances_past_other_writes_and_then_only_extends_its_recording() {
    run(async |fixture| {
        let mut reader = fixture.reader("a/", fixture.start("a/").await);
        fixture.read(&mut reader, MINUTE).await.unwrap();
        let version = fixture.write(1, put("b/1", "x")).await;
        assert!(fixture.read(&mut reader, 10 * SECOND).await.unwrap().resolved >= version);
        let entries = fixture.entries();
        fixture.read(&mut reader, 20 * MINUTE).await.unwrap();
        assert!(fixture.entries() - entries <= 2 * 11, "one entry for each shard in two minutes");
    });
}

#[test]
fn a_position_stays_valid_for_the_whole_retention_without_a_poll() {
    run(async |fixture| {
        let feed = Feed { prefix: "feed/".into(), retain_ms: 24 * HOUR_MS };
        fixture.change_metadata(|state| drop(state.feeds.put(&feed)));
        fixture.start("b/").await;
        fixture.sleep(10 * MINUTE).await;
        let start = fixture.start("a/").await;
        fixture.write(1, put("a/1", "x")).await;
        fixture.sleep(60 * MINUTE - 2 * SECOND).await;
        fixture.write(2, put("a/2", "y")).await;
        assert_eq!(fixture.shown(&mut fixture.reader("a/", start)).await.unwrap(), "a/1=x. a/2=y.");
        assert!(
            !fixture.history(1).recordings().contains(b"b/1"),
            "a feed does not prolong other recordings"
        );
    });
}

#[test]
fn reading_the_latest_version_advances_no_clock_but_promising_it_does() {
    run(async |fixture| {
        let ahead = fixture.write_ahead(1, HOUR_MS, vec![put("a/1", "x")]).await;
        let latest = async |enough| fixture.client.latest_version(enough, fixture.now() + SECOND).await;
        assert_eq!(latest(ahead + 1).await.unwrap(), ahead);
        assert!(fixture.write(2, put("a/2", "y")).await < ahead);
        fixture.client.promise(HashRange::of_slice(2, 2), ahead, fixture.now() + SECOND).await.unwrap();
        assert!(fixture.write(2, put("a/2", "y")).await > ahead);
        assert!(fixture.history(1).recordings().is_empty());

        fixture.node.unreachable.set(Some(1));
        assert!(latest(ahead).await.unwrap() > ahead, "one shard is proof enough");
        let refused = latest(2 * ahead).await;
        assert!(
            matches!(refused, Err(HistoryError::Unavailable { shards, .. }) if shards == [ShardNumber(1)])
        );
    });
}

#[test]
fn unread_recording_stops_without_losing_changes_silently() {
    run(async |fixture| {
        retain_for(&fixture, 60_000);
        let start = fixture.start("a/").await;
        fixture.write(1, put("a/1", "x")).await;
        fixture.sleep(10 * MINUTE - SECOND).await;
        assert_eq!(fixture.history(1).recordings().len(), 1);
        fixture.sleep(3 * MINUTE).await;
        assert_eq!((fixture.history(1).recordings().len(), fixture.history(1).buckets().bytes()), (0, 0));
        let last_seen = fixture.write(2, put("a/2", "x")).await;
        fixture.write(2, put("a/2", "not recorded")).await;
        assert_eq!(fixture.shown(&mut fixture.reader("a/", start)).await, None);
        fixture.start("a/").await;
        assert_eq!(fixture.shown(&mut fixture.reader("a/", last_seen)).await, None);
    });
}

#[test]
fn reader_that_needs_a_trimmed_delete_gets_history_gone() {
    run(async |fixture| {
        retain_for(&fixture, 20_000);
        fixture.start("a/").await;
        fixture.write(1, put("a/1", "x")).await;
        let deleted = fixture.write(1, delete("a/1")).await;
        assert_eq!(fixture.shown(&mut fixture.reader("a/", deleted - 1)).await.unwrap(), "-a/1.");
        fixture.sleep(MINUTE).await;
        assert_eq!(fixture.history(1).floor(), deleted);
        fixture.write(1, put("a/1", "y")).await;
        assert_eq!(fixture.shown(&mut fixture.reader("a/", deleted - 1)).await, None);
        assert_eq!(fixture.shown(&mut fixture.reader("a/", deleted)).await.unwrap(), "a/1=y.");
    });
}

#[test]
fn a_feed_is_recorded_and_retained_without_a_reader() {
    run(async |fixture| {
        retain_for(&fixture, 1_000);
        let feed = Feed { prefix: "a/".into(), retain_ms: HOUR_MS };
        fixture.change_metadata(|state| drop(state.feeds.put(&feed)));
        fixture.sleep(2 * SECOND).await;
        let version = fixture.write(1, put("a/1", "x")).await;
        fixture.sleep(20 * MINUTE).await;
        assert_eq!(fixture.shown(&mut fixture.reader("a/", version - 1)).await.unwrap(), "a/1=x.");
    });
}

#[test]
fn a_full_disk_drops_the_history_but_a_reader_that_keeps_up_continues() {
    run(async |fixture| {
        let start = fixture.start("a/").await;
        let mut reader = fixture.reader("a/", start);
        fixture.write(1, put("a/1", "x")).await;
        fixture.node.context.peers.set_own_space(FreeSpace { headroom: Headroom::Full, free_bytes: 1 << 30 });
        fixture.write(1, delete("a/1")).await;
        assert_eq!(shown(&fixture.read(&mut reader, 3 * SECOND).await.unwrap().changes), "a/1=x. -a/1.");
        assert_eq!(fixture.history(1).buckets().bytes(), 0);
        assert_eq!(fixture.shown(&mut fixture.reader("a/", start)).await, None);
        assert!(fixture.node.context.counters.history_trims_for_space.get() > 0);
    });
}

#[test]
fn restore_invalidates_all_cursors() {
    run(async |fixture| {
        let start = fixture.start("a/").await;
        fixture.step(2, Vec::new(), Step::AdvanceClock(1)).await;
        fixture.start("a/").await;
        assert_eq!(fixture.shown(&mut fixture.reader("a/", start)).await, None);
    });
}

#[test]
fn forced_recovery_invalidates_cursors_issued_only_by_the_lost_replicas() {
    run(async |fixture| {
        let lost = fixture.start("a/").await + version_at(30_000);
        fixture.replica(2, |replica| {
            let now = raft_time(fixture.now());
            replica.raft_mut().step_down(now);
            replica.raft_mut().recover_alone(now, Index(20)).expect("it may recover");
        });
        fixture.sleep(2 * SECOND).await;
        fixture.start("a/").await;
        assert_eq!(fixture.shown(&mut fixture.reader("a/", lost)).await, None);
    });
}

#[test]
fn an_unreachable_shard_pauses_only_the_readers_that_need_it() {
    run(async |fixture| {
        let start = fixture.start("a/").await;
        fixture.node.unreachable.set(Some(2));
        let refused = fixture.client.start(HashRange::ALL, &[prefix("b/")], fixture.now() + SECOND).await;
        assert!(
            matches!(refused, Err(HistoryError::Unavailable { shards, .. }) if shards == [ShardNumber(2)])
        );
        fixture.write(1, put("a/1", "x")).await;
        let mut reader = fixture.reader("a/", start);
        let page = fixture.read(&mut reader, 3 * SECOND).await.unwrap();
        assert_eq!((page.changes, page.resolved, page.unavailable), (vec![], 0, vec![ShardNumber(2)]));
        let mut single = fixture
            .client
            .reader(HashRange::of_slice(1, 2), vec![RangeAfter { range: prefix("a/1"), after: start }]);
        assert_eq!(fixture.shown(&mut single).await.unwrap(), "a/1=x.");
        fixture.node.unreachable.set(None);
        let page = fixture.read(&mut reader, SECOND).await.unwrap();
        assert_eq!((shown(&page.changes), page.unavailable), ("a/1=x.".to_owned(), vec![]));
    });
}

#[test]
fn change_omits_a_large_value_only_after_the_key_is_overwritten() {
    run(async |fixture| {
        let start = fixture.start("a/").await;
        let (copied, large) = (COPIED_VALUE_BYTES_MAX, COPIED_VALUE_BYTES_MAX + 1);
        for length in [copied, large, large] {
            fixture.write(1, put("a/1", vec![7; length])).await;
        }
        let page = fixture.read(&mut fixture.reader("a/", start), SECOND).await.unwrap();
        let values: Vec<_> =
            page.changes.iter().map(|change| (change.value.len(), change.value_omitted)).collect();
        assert_eq!(values, [(copied, false), (0, true), (large, false)]);
    });
}

#[test]
fn small_pages_deliver_large_transactions_in_order() {
    run(async |fixture| {
        let start = fixture.start("").await;
        let mut last = 0;
        for shard in [1, 2, 1] {
            let puts = (0..700)
                .rev()
                .map(|number| put(&format!("{}/{number:03}", ["a", "b"][number % 2]), vec![7; 100]));
            last = fixture.write_ahead(shard, 0, puts.collect()).await;
        }
        let (mut reader, mut changes) = (fixture.reader("a/", start), Vec::<v1::Change>::new());
        reader.advance_to(last);
        loop {
            let page =
                reader.next(PageLimits { bytes_max: 1_000, ..LIMITS }, fixture.now() + SECOND).await.unwrap();
            assert!(page.changes.len() <= 10);
            changes.extend(page.changes);
            if page.resolved >= last {
                break;
            }
        }
        assert!(
            changes
                .is_sorted_by(|a, b| (a.version, a.transaction, &a.key) < (b.version, b.transaction, &b.key))
        );
        let ends = (1..).zip(&changes).filter(|(_, change)| change.ends_transaction).map(|(count, _)| count);
        assert_eq!(ends.collect::<Vec<_>>(), [350, 700, 1_050]);
    });
}

#[test]
fn a_touch_is_recorded_with_its_value_and_deadline() {
    run(async |fixture| {
        let lengths = [1, COPIED_VALUE_BYTES_MAX, COPIED_VALUE_BYTES_MAX + 1];
        let each = |action: Action| {
            let operation = |length| Operation { action: action.clone(), ..put(&format!("a/{length}"), "") };
            lengths.map(operation).to_vec()
        };
        fixture
            .write_ahead(1, 0, lengths.map(|length| put(&format!("a/{length}"), vec![7; length])).to_vec())
            .await;
        let start = fixture.start("a/").await;
        fixture.write_ahead(1, 0, each(Action::Touch { ttl_ms: Some(HOUR_MS) })).await;
        let deleted = fixture.write_ahead(1, 0, each(Action::Delete)).await;
        let changes = fixture.read(&mut fixture.reader("a/", start), SECOND).await.unwrap().changes;
        let touches = changes.iter().filter(|change| change.version < deleted && change.deadline.is_some());
        let values: Vec<_> = touches.map(|change| (change.value.len(), change.value_omitted)).collect();
        assert_eq!(values, [(1, false), (COPIED_VALUE_BYTES_MAX, false), (0, true)]);
    });
}

#[test]
fn archived_history_keeps_a_large_value_that_is_touched_with_many_keys() {
    run(async |fixture| {
        let shard = fixture.node.ring.borrow().shard_of(b"a/0").0;
        let value = |number: u32| vec![7_u8; if number == 0 { 100_000 } else { 1 }];
        let puts: Vec<_> = (0..200).map(|number| put(&format!("a/{number}"), value(number))).collect();
        let touch =
            |it: &Operation| Operation { action: Action::Touch { ttl_ms: Some(HOUR_MS) }, ..it.clone() };
        let touches = puts.iter().map(touch).collect();
        fixture.write_ahead(shard, 0, puts).await;
        fixture.step(shard, Vec::new(), Step::History(HistoryStep::SetArchived(true))).await;
        let start = fixture.start("a/").await;
        fixture.write_ahead(shard, 0, touches).await;
        fixture.write(shard, delete("a/0")).await;
        let changes = fixture.read(&mut fixture.reader("a/", start), SECOND).await.unwrap().changes;
        let omitted = changes.iter().find(|change| change.value_omitted).unwrap();
        assert!(fixture.client.large_value(omitted).await.unwrap().is_some_and(|copy| copy == value(0)));
    });
}

#[test]
fn an_expiry_is_not_recorded_as_a_delete() {
    run(async |fixture| {
        fixture.write(1, put("a/1", "x")).await;
        fixture.write(1, Operation { action: Action::Touch { ttl_ms: Some(1) }, ..put("a/1", "") }).await;
        fixture.sleep(SECOND).await;
        let start = fixture.start("a/").await;
        let checked_ms = fixture.replica(1, |replica| replica.machine().log_time_ms());
        let keys = vec![DueKey { key: "a/1".into(), remaining_ms: 0 }];
        fixture.step(1, Vec::new(), Step::Expire(Sweep { checked_ms, keys, ..Sweep::default() })).await;
        let changes = fixture.read(&mut fixture.reader("a/", start), SECOND).await.unwrap().changes;
        assert_eq!(changes.iter().map(v1::Change::kind).collect::<Vec<_>>(), [v1::ChangeKind::Expire]);
    });
}

#[test]
fn archiving_stops_only_after_shard_0_confirms_it() {
    run(async |fixture| {
        fixture.step(1, Vec::new(), Step::History(HistoryStep::ArchiveRecords)).await;
        for (reported, expected) in [(None, true), (Some(true), true), (Some(false), false)] {
            fixture.is_archived.set(reported);
            fixture.sleep(MINUTE).await;
            assert_eq!(fixture.history(1).has_idempotency_records(), expected, "{reported:?}");
        }
    });
}
