//! Admission, gossip, the member cache, and a node's reports about itself.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use krita_node_metadata::identity::NodeUuid;
use krita_node_metadata::testing::{apply, description};
use krita_node_metadata::wire::node_to_wire;
use krita_node_metadata::{MetaState, NodeDescription};
use krita_node_request::core_messages::CoreMessage;
use krita_node_request::topology::cluster::Cluster;
use krita_node_request::topology::view::Standing;
use krita_node_security::cursor_key::CursorKey;
use krita_node_shard::handles::testing::Responses;
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;

use super::{Fixture, run};
use crate::gossip::GossipService;
use crate::join_service::JoinService;
use crate::member_cache::{self, MemberCache};
use crate::refresh::MembershipRefresher;
use crate::reports::{Reporter, describe};
use crate::requirements::{RequirementFile, saved_cursor_key};

/// Sends the join request of the node with this number.
async fn request_join(fixture: &Fixture, number: u8, clock_offset_ms: u64) -> Rc<Responses> {
    let node = NodeDescription { node_uuid: NodeUuid([number; 16]), ..description(number.into()) };
    let sender = v1::NodeIdentity { node_uuid: node.node_uuid.to_bytes(), ..Default::default() };
    let join = v1::Join {
        join: Some(v1::MetaJoin {
            cluster_name: "test".to_owned(),
            cluster_id: fixture.cluster(1).record.cluster_id.to_bytes(),
            node: Some(node_to_wire(&node)),
        }),
        wall_clock_ms: fixture.runtime.wall_clock().0 + clock_offset_ms,
        missing_safeguards: 0,
    };
    let responses = Rc::new(Responses::default());
    let join_service = Rc::new(JoinService::new(&fixture.handles()));
    join_service.answer(fixture.host.clone(), &sender, join, responses.responder());
    fixture.pass_seconds(1).await;
    responses
}

async fn cache(fixture: &Fixture, cluster: &Cluster, updates: u32) {
    let mut cache = MemberCache::default();
    for _ in 0..updates {
        cache.update(&fixture.runtime, &fixture.node.config().data_directory, cluster).await.unwrap();
    }
}

async fn cached_members(fixture: &Fixture) -> Option<usize> {
    let state = member_cache::load(&fixture.runtime, &fixture.node.config().data_directory).await?;
    Some(state.members().count())
}

#[test]
fn a_member_receives_the_metadata_without_the_leader() {
    run(async |fixture| {
        fixture.serve(3).await;
        let reply: v1::JoinReply = request_join(&fixture, 2, 0).await.take().unwrap();
        assert_eq!(reply.node_number, 2);
        assert_eq!(MetaState::decode(&reply.state).unwrap().members().count(), 3);
        assert_eq!(fixture.host.take_changes(), []);
    });
}

#[test]
fn join_request_of_a_new_node_is_forwarded_to_the_leader() {
    run(async |fixture| {
        fixture.serve(3).await;
        assert!(request_join(&fixture, 4, 0).await.take::<v1::Error>().is_some(), "the leader's error");
        assert!(matches!(fixture.host.take_changes()[..], [Change::Join(_)]));
    });
}

#[test]
fn join_request_with_a_skewed_clock_is_not_forwarded() {
    run(async |fixture| {
        fixture.serve(3).await;
        let reply: v1::JoinReply = request_join(&fixture, 4, 60_000).await.take().unwrap();
        assert_eq!(reply.node_number, 0);
        assert_eq!(fixture.host.take_changes(), []);
    });
}

#[test]
fn members_are_cached_once_they_are_stable() {
    run(async |fixture| {
        cache(&fixture, &fixture.grown_cluster(), 1).await;
        assert_eq!(cached_members(&fixture).await, None);
        cache(&fixture, &fixture.grown_cluster(), 2).await;
        assert_eq!(cached_members(&fixture).await, Some(2));
    });
}

#[test]
fn cursor_key_is_saved_and_outlasts_the_replay_of_the_log() {
    run(async |fixture| {
        let (runtime, input, key) = (&fixture.runtime, fixture.node.input(), Some(CursorKey([1; 64])));
        assert_eq!(saved_cursor_key(runtime, input).await, None);
        // After a restart, the metadata has no key at first.
        for known in [key, None] {
            RequirementFile::default().update(runtime, input, known).await.unwrap();
            assert_eq!(saved_cursor_key(runtime, input).await, key);
        }
    });
}

#[test]
fn founders_are_not_cached() {
    run(async |fixture| {
        cache(&fixture, &fixture.cluster(3), 2).await;
        assert_eq!(cached_members(&fixture).await, None);
    });
}

#[test]
fn only_newer_metadata_of_the_founders_replaces_the_cache() {
    run(async |fixture| {
        let founded = fixture.cluster(1);
        cache(&fixture, &fixture.grown_cluster(), 2).await;
        cache(&fixture, &founded, 2).await;
        assert_eq!(cached_members(&fixture).await, Some(2));

        // A join for another cluster only advances the applied index.
        let mut state = MetaState::clone(&founded.state);
        for _ in 0..2 {
            apply(&mut state, &krita_node_metadata::testing::join(description(2))).unwrap_err();
        }
        cache(&fixture, &founded.with_state(&Arc::new(state)).unwrap(), 2).await;
        assert_eq!(cached_members(&fixture).await, Some(1));
    });
}

#[test]
fn a_corrupt_member_cache_is_ignored() {
    run(async |fixture| {
        cache(&fixture, &fixture.grown_cluster(), 2).await;
        let path = fixture.node.config().data_directory.join("members");
        let mut file = fixture.runtime.read_small_file(&path, 1 << 20).await.unwrap().to_vec();
        file[0] ^= 1;
        fixture.runtime.replace_small_file(&path, &file).await.unwrap();
        assert_eq!(cached_members(&fixture).await, None);
    });
}

#[test]
fn a_node_without_a_leader_adopts_newer_cached_metadata_once() {
    run(async |fixture| {
        let grown = fixture.grown_cluster();
        cache(&fixture, &grown, 2).await;
        fixture.serve(3).await;
        fixture.spawn(MembershipRefresher::new(&fixture.handles(), fixture.host.clone()).run());
        fixture.pass_seconds(1).await;
        assert_eq!(fixture.host.metadata_updates.get(), 0, "an election may be in progress");
        fixture.pass_seconds(60).await;
        assert_eq!(fixture.host.metadata_updates.get(), 1);
        assert_eq!(fixture.meta.applied_index(), grown.state.applied_index());
        assert!(matches!(fixture.other_core.receive().await, CoreMessage::Meta(_)));
    });
}

#[test]
fn gossip_publishes_its_view_to_all_cores() {
    run(async |fixture| {
        let gossip = Rc::new(GossipService::new(&fixture.handles()));
        gossip.start(&fixture.cluster(1)).unwrap();
        let CoreMessage::GossipView(view) = fixture.other_core.receive().await else { panic!("not a view") };
        for view in [view, fixture.meta.gossip_view()] {
            assert!(matches!(view.standing(fixture.node.identity().node_uuid), Some(Standing::Up { .. })));
        }
    });
}

#[test]
fn gossip_reports_a_stalled_disk() {
    run(async |fixture| {
        let gossip = Rc::new(GossipService::new(&fixture.handles()));
        gossip.start(&fixture.cluster(1)).unwrap();
        for (log_write_waits_ms, is_failing) in [(1_999, false), (2_000, true), (0, false)] {
            let storage = Some(v1::StorageStatus { log_write_waits_ms, ..Default::default() });
            gossip.update_vitals(&v1::NodeStatusReply { storage, ..Default::default() });
            fixture.pass_seconds(10).await;
            assert_eq!(fixture.meta.gossip_view().is_failing(1), is_failing);
        }
    });
}

#[test]
fn node_keeps_reporting_its_description_while_the_metadata_is_outdated() {
    run(async |fixture| {
        fixture.serve(1).await;
        fixture.spawn(Reporter::new(&fixture.handles(), fixture.host.clone()).report_description());
        fixture.pass_seconds(1).await;
        let expected = Change::Describe(node_to_wire(&describe(&fixture.handles())));
        let changes = fixture.host.take_changes();
        assert!(changes.len() > 1 && changes.iter().all(|change| *change == expected), "{changes:?}");
        fixture.node.input().stop.stop();
        fixture.pass_seconds(1).await;
        fixture.host.take_changes();
        fixture.pass_seconds(10).await;
        assert_eq!(fixture.host.take_changes(), []);
    });
}

#[test]
fn each_used_token_is_reported() {
    run(async |fixture| {
        let used = || BTreeSet::from([Rc::from("app"), Rc::from("backup")]);
        fixture.spawn(Reporter::new(&fixture.handles(), fixture.host.clone()).report_token_uses(used));
        fixture.pass_seconds(11).await;
        assert_eq!(fixture.host.take_changes(), ["app", "backup"].map(|name| Change::TokenUsed(name.into())));
    });
}
