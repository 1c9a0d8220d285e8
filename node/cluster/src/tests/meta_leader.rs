//! The reconciliation loop of the leader of shard 0.

use std::sync::Arc;

use krita_node_metadata::identity::NodeUuid;
use krita_node_metadata::testing::{description, raise_feature};
use krita_node_metadata::{
    Command, JobKind, META_SHARD, NamedIndex, NodeDescription, NodeNumber, Setting, Version, node_of,
};
use krita_proto::v1;

use super::{Fixture, run};
use crate::meta_leader::MetaLeader;

fn start(fixture: &Fixture) {
    fixture.spawn(MetaLeader::new(&fixture.handles(), fixture.host.clone()).run());
}

fn down_nodes(fixture: &Fixture) -> Vec<u32> {
    fixture.host.state().members().filter(|member| member.is_down()).map(|member| member.number.0).collect()
}

#[test]
fn follower_of_shard_0_runs_no_reconciliation() {
    run(async |fixture| {
        fixture.serve(3).await;
        start(&fixture);
        fixture.pass_seconds(30).await;
        assert_eq!((fixture.host.proposals.get(), fixture.host.requests.borrow().len()), (0, 0));
    });
}

#[test]
fn a_silent_node_is_marked_down_after_a_grace_period_and_up_when_it_returns() {
    run(async |fixture| {
        fixture.lead(3).await;
        fixture.set_alive(&[2]);
        start(&fixture);
        fixture.pass_seconds(4).await;
        assert_eq!(down_nodes(&fixture), [0; 0]);
        fixture.pass_seconds(3).await;
        assert_eq!(down_nodes(&fixture), [3]);
        fixture.set_alive(&[2, 3]);
        fixture.pass_seconds(2).await;
        assert_eq!(down_nodes(&fixture), [0; 0]);
    });
}

#[test]
fn the_grace_period_restarts_with_each_leadership() {
    run(async |fixture| {
        fixture.lead(3).await;
        start(&fixture);
        fixture.pass_seconds(3).await;
        let state = fixture.host.led.take();
        fixture.pass_seconds(3).await;
        fixture.host.led.replace(state);
        fixture.pass_seconds(3).await;
        assert_eq!(down_nodes(&fixture), [0; 0]);
        fixture.pass_seconds(4).await;
        assert_eq!(down_nodes(&fixture), [2, 3]);
    });
}

#[test]
fn a_healthy_cluster_needs_no_proposals() {
    run(async |fixture| {
        fixture.lead(3).await;
        fixture.set_alive(&[2, 3]);
        start(&fixture);
        fixture.pass_seconds(30).await;
        assert_eq!(fixture.host.proposals.get(), 0);
        assert!(!fixture.host.requests.borrow().is_empty(), "the shards are compared with the map");
    });
}

#[test]
fn a_node_that_joins_is_added_to_shard_0() {
    run(async |fixture| {
        fixture.lead(1).await;
        let node = NodeDescription { node_uuid: NodeUuid([2; 16]), ..description(2) };
        fixture.host.apply(&Command::Join(super::join(node))).unwrap();
        fixture.set_alive(&[2]);
        start(&fixture);
        fixture.pass_seconds(10).await;
        let state = fixture.host.state();
        let adds_node = |kind| match kind {
            JobKind::Change(change) => {
                change.shard == META_SHARD && change.enters.map(node_of) == Some(NodeNumber(2))
            }
            JobKind::Drain(_) | JobKind::Decommission(_) | JobKind::Transfer(_) => false,
        };
        assert!(state.jobs().any(|job| adds_node(job.kind)));
    });
}

#[test]
fn change_of_the_floating_replication_factor_is_audited() {
    run(async |fixture| {
        fixture.lead(5).await;
        raise_feature(Arc::make_mut(fixture.host.led.borrow_mut().as_mut().unwrap()));
        for (setting, value) in [(Setting::ReplicationFactorMin, 3), (Setting::ReplaceAfterMs, 1_000)] {
            fixture.host.apply(&Command::SetSetting { setting, value, expected: Version(0) }).unwrap();
        }
        fixture.set_alive(&[2, 3]);
        start(&fixture);
        fixture.pass_seconds(10).await;
        let details: Vec<String> =
            fixture.host.audited.take().into_iter().map(|event| event.details).collect();
        assert!(
            details.contains(&"shard 1 goes from 5 to 4 replicas: node node4 is lost".to_owned()),
            "{details:?}"
        );
    });
}

#[test]
fn rebuilt_index_is_not_swapped_in_while_a_shard_does_not_report_it_ready() {
    run(async |fixture| {
        fixture.lead(1).await;
        raise_feature(Arc::make_mut(fixture.host.led.borrow_mut().as_mut().unwrap()));
        for name in ["a", "b"] {
            let index = v1::MetaIndex { name: name.into(), field: vec![name.into()], ..Default::default() };
            fixture.host.apply(&Command::CreateIndex(NamedIndex::from_wire(index).unwrap())).unwrap();
        }
        start(&fixture);
        fixture.pass_seconds(60).await;
        let state = fixture.host.state();
        assert!(state.indexes().all().iter().all(|index| index.definition.has_text_terms()));
        let [replacement] = state.indexes().hidden() else { panic!("one index is rebuilt at a time") };
        assert_eq!(replacement.name, "a");
    });
}
