//! Reads on a real replica of shard 1, which starts with the first four eighths of the ring.

use krita_node_features::expiry::testing::{Fixture, SHARD, operation, run};
use krita_node_machine::command::step::Step;
use krita_node_machine::command::transfer::{TransferAction, TransferId, TransferStep};
use krita_node_request::access::testing::shard_request;
use krita_node_request::validated::{Action, Scan};
use krita_node_shard::replica::reads::{AsOf, Read, value_of};
use krita_node_shard::replica::unconfirmed::Unconfirmed;
use krita_proto::error::ErrorCode;
use krita_proto::routing::ring_position;
use krita_proto::v1;

use super::*;

const KEYS_PER_EIGHTH: usize = 6;

async fn fill(fixture: &Fixture) {
    let keys = (1..=4).flat_map(|number| keys_in(eighth(number), KEYS_PER_EIGHTH));
    fixture.write_all(keys.map(|key| operation(key, Action::Put("1".into()))).collect()).await.unwrap();
}

/// Makes the shard own the first `eighths` eighths of the ring. It still stores the other keys.
async fn own(fixture: &Fixture, id: u64, eighths: u32) {
    let action = TransferAction::Reset(HashRange::new(0, eighth(eighths).last()));
    let step = TransferStep { id: TransferId(id), shard: SHARD, slice_count: 2, action };
    fixture.step(Vec::new(), Step::Transfer(step)).await;
}

fn first_page(part: HashRange) -> Scan {
    Scan { part, items_max: 4, scan_id: 9, ..Scan::default() }
}

fn next_page(scan: &Scan, page: &v1::ScanReply) -> Scan {
    let after_last = page.items.last().map(|last| krita_proto::keys::successor(&last.key));
    let start = after_last.unwrap_or_else(|| scan.start.clone());
    Scan { start, applied_index: page.applied_index, ..scan.clone() }
}

async fn read(fixture: &Fixture, scan: &Scan) -> Result<v1::ScanReply, ErrorCode> {
    let page = fixture.send_read(|responder| Read::Scan { scan: Box::new(scan.clone()), responder });
    page.result().await.map_err(|error| ErrorCode::from_number(error.code))
}

fn keys_of(pages: &[&v1::ScanReply]) -> Vec<Bytes> {
    pages.iter().flat_map(|page| &page.items).map(|item| item.key.clone()).collect()
}

#[test]
fn read_of_a_key_that_moved_to_another_shard_is_redirected() {
    run(async |fixture| {
        fill(&fixture).await;
        let source = fixture.replica(|replica| replica.source().clone());
        let as_of = AsOf::now(&source);
        own(&fixture, 1, 2).await;
        // Check one key that is still stored, and one that is not.
        for key in [keys_in(eighth(3), 1).remove(0), keys_in(eighth(8), 1).remove(0)] {
            let get = fixture.send_read(|responder| Read::Get { key: key.clone(), responder });
            let error = get.result::<v1::GetReply>().await.unwrap_err();
            assert_eq!((ErrorCode::from_number(error.code), error.hint), (ErrorCode::NotLeader, None));
            // Conditions on values and patches read keys through `value_of`.
            assert!(value_of(&source, as_of, &key).await.is_err_and(|failure| failure.is_redirect()));
        }
    });
}

#[test]
fn shard_without_transfers_serves_stale_reads_only_within_its_slice() {
    run(async |fixture| {
        let is_served = |of_eighth| {
            let (key, consistency) = (keys_in(eighth(of_eighth), 1).remove(0), v1::Consistency::Any as i32);
            let request = shard_request(&v1::Get { key, consistency, ..Default::default() });
            matches!(
                fixture.replica(|replica| replica.unconfirmed_reads().classify(request)),
                Unconfirmed::Any(_)
            )
        };
        assert_eq!((is_served(4), is_served(5)), (true, false));
    });
}

#[test]
fn scan_returns_only_keys_in_the_requested_hash_range() {
    run(async |fixture| {
        fill(&fixture).await;
        own(&fixture, 1, 2).await;
        let part = eighth(1).join(eighth(2)).unwrap();
        let page = read(&fixture, &Scan { items_max: 100, ..first_page(part) }).await.unwrap();
        assert_eq!(page.items.len(), 2 * KEYS_PER_EIGHTH);
        assert!(!page.more && page.items.iter().all(|item| part.contains(ring_position(&item.key))));
    });
}

#[test]
fn scan_error_for_a_moved_hash_range_depends_on_how_the_range_is_addressed() {
    run(async |fixture| {
        own(&fixture, 1, 2).await;
        let scan = first_page(eighth(2).join(eighth(3)).unwrap());
        assert_eq!(read(&fixture, &scan).await, Err(ErrorCode::NotLeader));
        assert_eq!(read(&fixture, &Scan { names_part: true, ..scan }).await, Err(ErrorCode::RangeMoved));
    });
}

#[test]
fn parts_of_one_snapshot_keep_and_release_their_own_views() {
    run(async |fixture| {
        fill(&fixture).await;
        let mut started = Vec::new();
        for number in 1..=3 {
            let scan = Scan { of_moment: true, ..first_page(eighth(number)) };
            started.push((number, read(&fixture, &scan).await.unwrap(), scan));
            fixture.write(operation(keys_in(eighth(4), 1).remove(0), Action::Delete)).await;
        }
        for (number, first, scan) in started {
            // A snapshot's first page does not search for keys, so it may have been short.
            let rest = Scan { items_max: 100, ..next_page(&scan, &first) };
            let last = read(&fixture, &rest).await.unwrap();
            assert_eq!((last.held, last.more, last.applied_index), (true, false, first.applied_index));
            assert_eq!(keys_of(&[&first, &last]), keys_in(eighth(number), KEYS_PER_EIGHTH));
            assert_eq!(fixture.context.views.count(), 3 - number as usize);
        }
    });
}

#[test]
fn snapshot_stays_readable_by_slice_after_its_range_moves_to_another_shard() {
    run(async |fixture| {
        fill(&fixture).await;
        let pin = Scan { of_moment: true, keep: true, ..first_page(HashRange::of_slice(1, 2)) };
        let applied_index = read(&fixture, &pin).await.unwrap().applied_index;
        own(&fixture, 1, 2).await;
        let page_of = |number| Scan { part: eighth(number), applied_index, items_max: 100, ..pin.clone() };
        fixture.context.views.release(SHARD, &page_of(2));
        for number in [1, 3, 4] {
            let page = read(&fixture, &page_of(number)).await.unwrap();
            assert_eq!(keys_of(&[&page]), keys_in(eighth(number), KEYS_PER_EIGHTH));
        }
        own(&fixture, 2, 8).await;
        // Part 2 was released, and the view never had part 5.
        for number in [2, 5] {
            assert_eq!(read(&fixture, &page_of(number)).await, Err(ErrorCode::SnapshotEnded));
        }
    });
}

#[test]
fn plain_scan_keeps_no_view() {
    run(async |fixture| {
        fill(&fixture).await;
        let scan = Scan { keep: true, ..first_page(eighth(3)) };
        let first = read(&fixture, &scan).await.unwrap();
        assert_eq!(fixture.context.views.count(), 0);
        let last = read(&fixture, &next_page(&scan, &first)).await.unwrap();
        assert_eq!((keys_of(&[&first, &last]), last.held), (keys_in(eighth(3), KEYS_PER_EIGHTH), false));
    });
}

#[test]
fn empty_page_skips_keys_only_for_its_own_hash_range() {
    run(async |fixture| {
        let mut keys: Vec<Bytes> = (0..25_000).map(|number| Bytes::from(format!("a{number}"))).collect();
        keys.retain(|key| !eighth(1).contains(ring_position(key)));
        keys.extend(keys_in(eighth(1), 1));
        for chunk in keys.chunks(5_000) {
            let puts = chunk.iter().map(|key| operation(key.clone(), Action::Put(Bytes::new())));
            fixture.write_all(puts.collect()).await.unwrap();
        }
        let pin = Scan { of_moment: true, keep: true, ..first_page(HashRange::of_slice(1, 2)) };
        let applied_index = read(&fixture, &pin).await.unwrap().applied_index;
        let sparse = Scan { part: eighth(1), applied_index, ..pin.clone() };
        let empty = read(&fixture, &sparse).await.unwrap();
        assert!(empty.more && empty.items.is_empty());
        assert_eq!(keys_of(&[&read(&fixture, &sparse).await.unwrap()]), keys_in(eighth(1), 1));
        let other = read(&fixture, &Scan { part: eighth(2), ..sparse }).await.unwrap();
        assert_eq!(
            other.items.first().map(|item| &item.key),
            keys.iter().filter(|key| eighth(2).contains(ring_position(key))).min()
        );
    });
}
