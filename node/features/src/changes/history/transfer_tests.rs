//! Tests of readers while hash ranges move between two real shards.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use krita_node_machine::Outcome;
use krita_node_machine::command::history::HistoryStep;
use krita_node_machine::command::step::{Decision, Step};
use krita_node_machine::history::{COPIED_VALUE_BYTES_MAX, HistoryRecord, Position};
use krita_node_machine::spaces::HISTORY;
use krita_node_machine::versions::version_at;
use krita_node_metadata::{Feed, Setting, Version};
use krita_node_shard::peers::free_space::FreeSpace;
use krita_proto::placement::KeyPlacement;
use krita_proto::ring::HashRange;
use krita_proto::routing::ring_position;
use krita_proto::sharding::ShardNumber;

use super::export;
use super::manual_transfer::{ManualTransfer, second_quarter};
use super::testing::{Fixture, SECOND, prefix, put, run, shown};
use crate::changes::history::interface::{History as _, RangeAfter};

const MINUTE: Duration = Duration::from_secs(60);
const HOUR_MS: u64 = 3_600_000;

fn slice(number: u32) -> HashRange {
    HashRange::of_slice(number, 2)
}

/// The first key in a hash range that consists of a prefix and a number.
fn key_in(range: HashRange, prefix: &str) -> String {
    (0..)
        .map(|number| format!("{prefix}{number}"))
        .find(|key| range.contains(ring_position(key.as_bytes())))
        .unwrap()
}

impl Fixture {
    async fn begin(&self, source: u32, range: HashRange) -> ManualTransfer<'_> {
        ManualTransfer::begin(&self.node.context, source, range).await
    }

    async fn finish(&self, mut transfer: ManualTransfer<'_>) {
        let ring = transfer.switch().await;
        self.node.ring.replace(Arc::new(ring));
        transfer.end().await;
    }

    async fn transfer(&self, source: u32, range: HashRange) {
        self.finish(self.begin(source, range).await).await;
    }

    /// Writes to the key's owner, and returns the change as [`shown`] does.
    async fn put(&self, key: &str, value: &'static str) -> String {
        let owner = self.node.ring.borrow().shard_of(key.as_bytes());
        self.write(owner.0, put(key, value)).await;
        self.sleep(Duration::from_millis(2)).await;
        format!("{key}={value}.")
    }

    /// Starts a recording of `a/` only in one part of the ring.
    async fn start_in(&self, part: HashRange) -> u64 {
        self.client.start(part, &[prefix("a/")], self.now() + SECOND).await.unwrap()
    }

    async fn shown_in(&self, part: HashRange, after: u64) -> Option<String> {
        self.shown(&mut self.client.reader(part, vec![RangeAfter { range: prefix("a/"), after }])).await
    }
}

#[test]
fn a_paused_reader_resumes_after_a_merge_a_split_and_an_election() {
    run(async |fixture| {
        let start = fixture.start("a/").await;
        let (mut sleeping, mut following) = (fixture.reader("a/", start), fixture.reader("a/", start));
        assert_eq!(fixture.shown(&mut sleeping).await.unwrap(), "");
        let keys = [slice(1), second_quarter(), slice(2)].map(|range| key_in(range, "a/"));
        let mut all = Vec::new();
        for (source, range) in [(2, slice(2)), (1, slice(2)), (1, second_quarter()), (2, second_quarter())] {
            let (mut transfer, mut written) = (fixture.begin(source, range).await, Vec::new());
            for value in ["before", "during"] {
                for key in &keys {
                    written.push(fixture.put(key, value).await);
                }
                transfer.copy().await;
            }
            assert_eq!(fixture.shown(&mut following).await.unwrap(), written.join(" "));
            fixture.finish(transfer).await;
            fixture.elect(3 - source).await;
            all.append(&mut written);
            all.push(fixture.put(&key_in(range, "a/"), "after").await);
            assert_eq!(fixture.shown(&mut following).await.as_ref(), all.last());
            // Until log time has passed the version ceilings, versions from different shards are not in write order.
            fixture.sleep(5 * SECOND).await;
        }
        assert_eq!(fixture.shown(&mut sleeping).await.unwrap(), all.join(" "));
        assert_eq!(fixture.shown(&mut fixture.reader("a/", start)).await.unwrap(), all.join(" "));
    });
}

#[test]
fn every_cursor_survives_many_splits_and_merges() {
    run(async |fixture| {
        let (mut cursors, mut changes) = (Vec::new(), Vec::new());
        fixture.transfer(2, slice(2)).await;
        for cycle in 0..80_u64 {
            cursors.push((fixture.start("a/").await, changes.len()));
            // Each cycle has another split point, and the shards take turns at being the target of the merge.
            let owner = 1 + (cycle % 2) as u32;
            let position = (cycle + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            let (low, high) = HashRange::ALL.split_at(position).unwrap();
            fixture.transfer(owner, high).await;
            // Start another recording, so that the two shards' recordings differ.
            fixture
                .client
                .start(high, &[prefix(["b/", "c/", "d/"][cycle as usize % 3])], fixture.now() + SECOND)
                .await
                .unwrap();
            changes.push(fixture.put(&format!("a/{cycle}"), "x").await);
            fixture.transfer(owner, low).await;
        }
        for (cursor, delivered) in cursors {
            let shown = fixture.shown(&mut fixture.reader("a/", cursor)).await;
            assert_eq!(shown, Some(changes[delivered..].join(" ")), "the cursor of cycle {delivered}");
        }
    });
}

#[test]
fn history_moved_away_and_back_counts_once_against_disk_space() {
    run(async |fixture| {
        let start = fixture.start("a/").await;
        fixture.write(1, put(&key_in(second_quarter(), "a/"), vec![7; 50_000])).await;
        for source in [1, 2].repeat(12) {
            fixture.transfer(source, second_quarter()).await;
        }
        let counted = fixture.history(1).buckets().bytes();
        let stored =
            fixture.replica(1, |replica| replica.store().space_bytes(replica.engine_shard(), HISTORY));
        assert!(stored < counted / 2, "{stored} of {counted}");
        // Three replicas share a tenth of the free space.
        let free_bytes = fixture.node.context.node.config().disk_reserve_bytes + 30 * (counted / 2);
        fixture.node.context.peers.set_own_space(FreeSpace { free_bytes, ..FreeSpace::default() });
        fixture.sleep(5 * SECOND).await;
        assert!(fixture.shown(&mut fixture.reader("a/", start)).await.is_some());
    });
}

#[test]
fn a_merge_into_a_shard_whose_recordings_have_just_stopped_keeps_the_history() {
    run(async |fixture| {
        fixture.change_metadata(|state| {
            state.settings.set.insert(Setting::HistoryRetainMs, (600_000, Version(1)));
        });
        fixture.start_in(slice(2)).await;
        fixture.sleep(9 * MINUTE).await;
        let start = fixture.start_in(slice(1)).await;
        let change = fixture.put(&key_in(slice(1), "a/"), "x").await;
        fixture.put(&key_in(slice(2), "a/"), "later").await;
        fixture.sleep(4 * MINUTE).await;
        assert!(fixture.history(2).recordings().is_empty());
        fixture.transfer(1, slice(1)).await;
        assert_eq!(fixture.shown_in(slice(1), start).await.unwrap(), change);
    });
}

#[test]
fn a_take_over_in_the_previous_format_keeps_the_history() {
    run(async |fixture| {
        let start = fixture.start("a/").await;
        let change = fixture.put(&key_in(second_quarter(), "a/"), "x").await;
        for (source, is_old) in [(1, true), (2, true), (1, true), (2, false)] {
            let mut transfer = fixture.begin(source, second_quarter()).await;
            transfer.has_old_handover = is_old;
            fixture.finish(transfer).await;
            assert_eq!(fixture.shown(&mut fixture.reader("a/", start)).await.unwrap(), change);
        }
    });
}

#[test]
fn a_transaction_keeps_its_order_however_the_ring_is_divided() {
    run(async |fixture| {
        let start = fixture.start("a/").await;
        let keys: Vec<_> = (10..30).map(|number| format!("a/{number}")).collect();
        let part = |number| {
            let keys = keys.iter().filter(|key| slice(number).contains(ring_position(key.as_bytes())));
            keys.map(|key| put(key, "t")).collect::<Vec<_>>()
        };
        let transaction = fixture.transaction();
        let Outcome::Prepared { version: above } = fixture.step(2, part(2), Step::Prepare(transaction)).await
        else {
            panic!("not prepared");
        };
        let decide = Step::Decide { transaction, others: vec![ShardNumber(2)], above };
        let Outcome::Applied(results) = fixture.step(1, part(1), decide).await else {
            panic!("not committed")
        };
        let decision = Decision::Commit { version: results[0].version };
        fixture.step(2, part(2), Step::Finish { transaction, decision }).await;
        let expected = format!("{}=t.", keys.join("=t "));
        for (source, range) in [(1, second_quarter()), (2, second_quarter()), (2, slice(2)), (1, slice(2))] {
            fixture.transfer(source, range).await;
            assert_eq!(fixture.shown(&mut fixture.reader("a/", start)).await.unwrap(), expected);
        }
    });
}

#[test]
fn reader_of_a_sealed_range_pauses_until_the_shard_map_is_updated() {
    run(async |fixture| {
        let mut reader = fixture.reader("a/", fixture.start("a/").await);
        assert_eq!(fixture.shown(&mut reader).await.unwrap(), "");
        let mut transfer = fixture.begin(1, second_quarter()).await;
        let ring = transfer.switch().await;
        let key = key_in(second_quarter(), "a/");
        let version = fixture.write(2, put(&key, "x")).await;
        fixture.write_ahead(2, 9, vec![put(&key_in(slice(2), "b/"), "x")]).await;
        let page = fixture.read(&mut reader, 10 * SECOND).await.unwrap();
        assert!(page.changes.is_empty() && page.resolved < version);
        assert_eq!(page.unavailable, [ShardNumber(1)]);
        fixture.node.ring.replace(Arc::new(ring));
        let page = fixture.read(&mut reader, SECOND).await.unwrap();
        assert_eq!((shown(&page.changes), page.unavailable), (format!("{key}=x."), vec![]));
    });
}

#[test]
fn transfer_target_writes_above_the_versions_promised_by_the_source() {
    run(async |fixture| {
        let (mut transfer, key) = (fixture.begin(1, second_quarter()).await, key_in(second_quarter(), "a/"));
        let ceiling = fixture.start("a/").await + version_at(HOUR_MS);
        fixture.step(1, Vec::new(), Step::History(HistoryStep::Reserve(ceiling))).await;
        transfer.switch().await;
        assert!(fixture.write(2, put(&key, "x")).await > ceiling);
    });
}

#[test]
fn a_recording_on_one_side_of_a_merge_covers_only_that_side() {
    for source in [1, 2] {
        run(async move |fixture| {
            let start = fixture.start_in(slice(1)).await;
            fixture.put(&key_in(slice(2), "a/"), "not recorded").await;
            let before = fixture.put(&key_in(slice(1), "a/"), "before").await;
            fixture.transfer(source, slice(source)).await;
            let after = fixture.put(&key_in(slice(1), "a/"), "after").await;
            assert_eq!(fixture.shown_in(slice(1), start).await.unwrap(), format!("{before} {after}"));
            assert_eq!(fixture.shown_in(slice(2), start).await, None);
            assert_eq!(fixture.shown_in(HashRange::ALL, start).await, None);
        });
    }
}

#[test]
fn the_floor_of_one_side_of_a_merge_applies_only_to_that_side() {
    for source in [1, 2] {
        run(async move |fixture| {
            let start = fixture.start("a/").await;
            let mut transfer = fixture.begin(source, slice(source)).await;
            let dropped = fixture.write_ahead(2, 5_000, vec![put(&key_in(slice(2), "a/"), "x")]).await;
            fixture.step(2, Vec::new(), Step::History(HistoryStep::Trim(dropped))).await;
            transfer.copy().await;
            fixture.finish(transfer).await;
            assert_eq!(fixture.shown_in(slice(1), start).await.unwrap(), "");
            assert_eq!(fixture.shown_in(slice(2), dropped - 1).await, None);
            assert_eq!(fixture.shown_in(HashRange::ALL, dropped).await.unwrap(), "");
        });
    }
}

#[test]
fn a_record_below_the_floor_of_the_target_is_reported_as_gone() {
    run(async |fixture| {
        let start = fixture.start("a/").await;
        fixture.put(&key_in(slice(1), "a/"), "lost").await;
        let dropped = fixture.write(2, put(&key_in(slice(2), "a/"), "x")).await;
        fixture.step(2, Vec::new(), Step::History(HistoryStep::Trim(dropped))).await;
        fixture.transfer(1, slice(1)).await;
        assert_eq!(fixture.shown_in(slice(1), start).await, None);
    });
}

#[test]
fn a_transaction_that_finishes_after_a_take_over_is_not_dropped_silently() {
    run(async |fixture| {
        let start = fixture.start("a/").await;
        let (transaction, part) = (fixture.transaction(), vec![put(&key_in(slice(2), "a/"), "t")]);
        let Outcome::Prepared { version } = fixture.step(2, part.clone(), Step::Prepare(transaction)).await
        else {
            panic!("not prepared");
        };
        fixture.transfer(1, slice(1)).await;
        let decision = Decision::Commit { version: version + 1 };
        fixture.step(2, part, Step::Finish { transaction, decision }).await;
        assert!(!fixture.shown_in(slice(2), start).await.unwrap().is_empty());
        fixture.step(2, Vec::new(), Step::History(HistoryStep::Trim(version + 1))).await;
        assert_eq!(fixture.shown_in(slice(2), version).await, None);
    });
}

#[test]
fn a_slow_transfer_to_a_shard_without_recordings_keeps_a_feed() {
    run(async |fixture| {
        fixture.transfer(2, slice(2)).await;
        fixture.change_metadata(|state| {
            drop(state.feeds.put(&Feed { prefix: "a/".into(), retain_ms: HOUR_MS }))
        });
        fixture.sleep(2 * SECOND).await;
        assert!(fixture.history(2).recordings().is_empty(), "it owns nothing");
        let start = fixture.start("a/").await;
        let change = fixture.put(&key_in(slice(2), "a/"), "x").await;
        let mut transfer = fixture.begin(1, slice(2)).await;
        transfer.copy().await;
        transfer.seal().await;
        fixture.sleep(15 * MINUTE).await;
        fixture.finish(transfer).await;
        assert_eq!(fixture.shown(&mut fixture.reader("a/", start)).await.unwrap(), change);
    });
}

#[test]
fn transfer_target_without_recordings_keeps_its_imported_history() {
    run(async |fixture| {
        let start = fixture.start_in(slice(1)).await;
        let change = fixture.put(&key_in(slice(1), "a/"), "x").await;
        let mut transfer = fixture.begin(1, slice(1)).await;
        transfer.copy().await;
        fixture.sleep(MINUTE).await;
        fixture.finish(transfer).await;
        assert_eq!(fixture.shown_in(slice(1), start).await.unwrap(), change);
    });
}

#[test]
fn export_includes_every_chunk_of_a_large_history_record() {
    run(async |fixture| {
        fixture.start("a/").await;
        for _ in 0..3 {
            fixture.write(1, put("a/1", vec![7; COPIED_VALUE_BYTES_MAX])).await;
        }
        let view = fixture.replica(1, |replica| replica.store().pinned(replica.engine_shard())).unwrap();
        let (mut records, mut next) = (Vec::new(), Some(Bytes::new()));
        while let Some(start) = next {
            let exported =
                export::scan(&view, KeyPlacement::WholeKey.keys_in(HashRange::ALL), &start, 0).await.unwrap();
            records.extend(exported.records);
            next = exported.next;
        }
        assert_eq!(records.len(), 3);
        assert_eq!(
            HistoryRecord::decode(&records[0].key(), records[0].value().clone()).as_ref(),
            records.first()
        );
        let first = [&records[1].key()[..16], &[0; 3][..]].concat();
        assert_eq!(
            export::get(&view, &first, KeyPlacement::WholeKey).await.unwrap().as_ref(),
            records.get(1)
        );
        assert_eq!(
            export::get(&view, &Position::after(0).key(), KeyPlacement::WholeKey).await.unwrap(),
            None
        );
    });
}
