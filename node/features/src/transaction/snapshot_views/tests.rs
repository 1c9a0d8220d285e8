//! The search for a view on core 0 of node 1, which has two cores.

use krita_node_request::access::testing::shard_request;
use krita_node_shard::handles::testing;
use krita_node_shard::replica::reads::Read;
use krita_proto::error::ErrorCode;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;

use super::*;
use crate::expiry::testing::{SHARD, run};

fn page(held_by: u32) -> v1::Scan {
    v1::Scan { shard: SHARD.0, scan_id: 9, of_moment: true, keep: true, held_by, ..Default::default() }
}

fn has_ended(hop: &Hop) -> bool {
    matches!(hop, Hop::Fail(failure) if failure.code == ErrorCode::SnapshotEnded)
}

#[test]
fn request_goes_to_the_node_that_has_the_view() {
    testing::run(async |context| {
        context.serve(3).await;
        let (finder, request) = (ViewFinder::new(&context.handles()), shard_request(&page(1)));
        assert!(matches!(finder.first_hop(1, &request), Hop::Core(CoreId(0))));
        assert!(matches!(finder.first_hop(2, &request), Hop::Node(2)));
        assert!(has_ended(&finder.first_hop(4, &request)), "that node has been removed");
        let forwarded = ShardRequest { forwarded: true, ..request };
        assert!(matches!(finder.first_hop(2, &forwarded), Hop::Core(CoreId(0))));
    });
}

#[test]
fn search_for_a_missing_view_ends_after_all_cores_are_checked() {
    run(async |fixture| {
        let finder = ViewFinder::new(&fixture.context.handles());
        let last_hop = |scan: v1::Scan| {
            let mut request = shard_request(&scan);
            assert!(matches!(finder.search(&mut request), Some(Hop::Core(CoreId(1)))));
            finder.search(&mut request).unwrap()
        };
        assert!(has_ended(&last_hop(page(1))));
        assert!(matches!(last_hop(v1::Scan { release: true, ..page(1) }), Hop::Released));
    });
}

#[test]
fn view_is_found_in_the_replica_that_pinned_it() {
    run(async |fixture| {
        let ShardOperation::Scan(scan) = shard_request(&page(0)).operation else { panic!("not a scan") };
        fixture
            .send_read(|responder| Read::Scan { scan, responder })
            .result::<v1::ScanReply>()
            .await
            .unwrap();
        let mut request = ShardRequest { shard: ShardNumber(7), ..shard_request(&page(1)) };
        assert!(ViewFinder::new(&fixture.context.handles()).search(&mut request).is_none());
        assert_eq!(request.shard, SHARD);
    });
}
