//! The hold of a node whose cluster is below the previous release's feature version. The fixture's is at version 1.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use krita_node_metadata::testing::raise_feature;
use krita_node_metadata::{META_SHARD, MetaState, ShardNumber};
use krita_node_request::access::Caller;
use krita_node_request::header::Request;
use krita_node_request::message::Message;
use krita_node_request::validated::ShardRequest;
use krita_proto::error::ErrorCode;
use krita_proto::feature::FEATURE_PREVIOUS;
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;

use super::{Fixture, run};
use crate::hold::{self, Hold};

fn is_active(fixture: &Fixture, shard: ShardNumber) -> bool {
    let read = |replica: &krita_node_shard::replica::Replica| {
        let lifecycle = replica.lifecycle();
        [lifecycle.may_step(), lifecycle.may_emit(), lifecycle.may_serve()]
    };
    let allowed = fixture.replicas.inspect(shard, read).unwrap();
    assert!(allowed == [true; 3] || allowed == [false; 3]);
    allowed[0]
}

fn decode<M: Clone + Into<Message>>(fixture: &Fixture, message: &M) -> ShardRequest {
    let request = Request::new(Caller::Node, message.clone());
    fixture.replicas.validate(&request, Duration::from_secs(1)).unwrap().unwrap()
}

#[test]
fn data_replicas_are_inert_until_the_feature_version_has_risen() {
    run(async |fixture| {
        fixture.serve(3).await;
        let hold = Hold::begin(&fixture.handles(), Arc::default());
        fixture.spawn(async move { assert!(hold.released().await) });
        fixture.pass_seconds(60).await;
        assert!(fixture.meta.is_held() && is_active(&fixture, META_SHARD));
        assert!(!is_active(&fixture, ShardNumber(1)));

        let mut state = MetaState::clone(&fixture.cluster(3).state);
        raise_feature(&mut state);
        fixture.meta.set(Arc::new(state));
        fixture.pass_seconds(1).await;
        assert!(!fixture.meta.is_held() && is_active(&fixture, ShardNumber(1)));
    });
}

#[test]
fn core_with_proof_is_not_held_while_shard_0_is_replayed() {
    for is_proven_by_other_core in [false, true] {
        run(async move |fixture| {
            fixture.serve(3).await;
            if !is_proven_by_other_core {
                fixture.store().enable_entry_copies().await.unwrap();
            }
            Hold::begin(&fixture.handles(), Arc::new(AtomicBool::new(is_proven_by_other_core)));
            fixture.meta.set(fixture.cluster(3).state.clone());
            assert!(!fixture.meta.is_held() && is_active(&fixture, ShardNumber(1)));
            assert_eq!(fixture.meta.feature(), FEATURE_PREVIOUS);
        });
    }
}

#[test]
fn held_core_admits_only_what_can_end_the_hold_and_names_the_old_nodes() {
    run(async |fixture| {
        fixture.serve(3).await;
        fixture.meta.set(fixture.cluster(3).state.clone());
        Hold::begin(&fixture.handles(), Arc::default());
        let admit = |request: ShardRequest| hold::admit(&fixture.meta, &request);
        let change =
            |change| decode(&fixture, &v1::ClusterChange { change: Some(change), ..Default::default() });

        let put = decode(&fixture, &v1::Put { key: "a".into(), ..Default::default() });
        let failure = admit(put).unwrap_err();
        assert_eq!(failure.code, ErrorCode::NotReady);
        assert!(failure.message.contains("node1, node2, node3"), "{}", failure.message);
        assert!(admit(change(Change::Setting(v1::ClusterSetting { setting: 1, value: 3 }))).is_err());

        assert!(admit(decode(&fixture, &v1::ClusterRead::default())).is_ok());
        assert!(admit(change(Change::Retire(3))).is_ok());
    });
}
