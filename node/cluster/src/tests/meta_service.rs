//! Reads and changes of the cluster metadata.

use std::pin::pin;
use std::sync::Arc;

use futures_util::FutureExt as _;
use krita_node_metadata::access::TokenTerms;
use krita_node_metadata::change::{ChangeRequest, MetaChange};
use krita_node_metadata::change_access::AccessChange;
use krita_node_metadata::resharding::Resharding;
use krita_node_metadata::testing::{description, raise_feature};
use krita_node_metadata::{Command, Grant, MemberState, NodeDescription, NodeNumber, Rights, Setting};
use krita_proto::error::ErrorCode;
use krita_proto::v1;

use super::{Fixture, join, run};
use crate::meta_service::MetaService;

async fn lead_at_newest_feature(fixture: &Fixture, nodes: u8) {
    fixture.lead(nodes).await;
    raise_feature(Arc::make_mut(fixture.host.led.borrow_mut().as_mut().unwrap()));
}

async fn change(fixture: &Fixture, change: MetaChange) -> Result<v1::ClusterChangeReply, ErrorCode> {
    let request = ChangeRequest { change, id: None };
    MetaService::new(&fixture.handles()).change(&fixture.host, request).await.map_err(|failure| failure.code)
}

async fn read_tokens(fixture: &Fixture, read: v1::ClusterRead) -> Vec<(String, bool)> {
    let reply = MetaService::new(&fixture.handles()).read(&fixture.host, read, fixture.deadline()).await;
    let tokens = reply.unwrap().state.unwrap().tokens;
    tokens.into_iter().map(|token| (token.name, !token.digest.is_empty())).collect()
}

/// Creates a token that may read the keys whose prefix is the token's name. The node generates the secret.
fn create_token(name: &'static str) -> MetaChange {
    let grants = vec![Grant { key_prefix: name.into(), rights: Rights::READ }];
    MetaChange::Access(AccessChange::CreateToken(
        name.to_owned(),
        TokenTerms { grants, ..Default::default() },
        0,
    ))
}

/// Node 2 with an empty data directory.
fn wiped_node() -> MetaChange {
    let (node_id, address) = ("node2".to_owned(), "node2:8080".to_owned());
    MetaChange::Join(join(NodeDescription { node_id, address, ..description(2) }))
}

#[test]
fn dry_run_of_a_merge_lists_its_steps_and_starts_nothing() {
    run(async |fixture| {
        lead_at_newest_feature(&fixture, 3).await;
        let merge = MetaChange::Reshard(Resharding::Merge(v1::ClusterMerge { shard: 2, neighbour: 0 }));
        let tried = change(&fixture, MetaChange::Trial(Box::new(merge.clone()))).await.unwrap();
        assert_eq!((tried.job, tried.steps.last().unwrap().as_str()), (0, "Remove shard 2."));
        assert_eq!(change(&fixture, merge.clone()).await.unwrap().job, 1);
        assert_eq!(change(&fixture, merge).await, Err(ErrorCode::InvalidArgument), "it is not started twice");
    });
}

#[test]
fn metadata_read_fails_if_its_read_barrier_fails() {
    run(async |fixture| {
        let service = MetaService::new(&fixture.handles());
        let read = service.read(&fixture.host, v1::ClusterRead::default(), fixture.deadline()).await;
        assert_eq!(read.unwrap_err().code, ErrorCode::Unavailable);
    });
}

#[test]
fn token_digests_are_returned_only_on_request() {
    run(async |fixture| {
        lead_at_newest_feature(&fixture, 1).await;
        assert!(!change(&fixture, create_token("app")).await.unwrap().secret.is_empty());
        for with_digests in [false, true] {
            let tokens = read_tokens(&fixture, v1::ClusterRead { with_digests, ..Default::default() }).await;
            assert_eq!(tokens, [("app".to_owned(), with_digests)]);
        }
    });
}

#[test]
fn the_admin_of_a_prefix_sees_only_its_tokens_and_no_digests() {
    run(async |fixture| {
        lead_at_newest_feature(&fixture, 1).await;
        for name in ["app", "shop"] {
            change(&fixture, create_token(name)).await.unwrap();
        }
        let access_view =
            Some(v1::AccessView { key_prefixes: vec!["shop".into()], quota_prefixes: Vec::new() });
        let read = v1::ClusterRead { access_view, with_digests: true, ..Default::default() };
        assert_eq!(read_tokens(&fixture, read).await, [("shop".to_owned(), false)]);
    });
}

#[test]
fn a_change_is_retried_after_a_version_conflict() {
    run(async |fixture| {
        lead_at_newest_feature(&fixture, 1).await;
        let (setting, state) = (Setting::MovesMax, fixture.host.state());
        let competing =
            Command::SetSetting { setting, value: 2, expected: state.settings().version(setting) };
        fixture.host.competing.replace(vec![competing]);
        let reply = change(&fixture, MetaChange::Setting(setting, 3)).await.unwrap();
        assert_eq!((reply.changed, reply.applied_index), (true, fixture.host.state().applied_index()));
        assert_eq!((fixture.host.proposals.get(), fixture.host.state().settings().get(setting)), (2, 3));
    });
}

#[test]
fn no_op_metadata_change_is_confirmed_by_a_read_barrier() {
    run(async |fixture| {
        fixture.lead(1).await;
        let reply = change(&fixture, MetaChange::Member(NodeNumber(1), MemberState::Active)).await.unwrap();
        assert_eq!((reply.changed, fixture.host.barriers.get(), fixture.host.proposals.get()), (false, 1, 0));
    });
}

#[test]
fn nodes_join_one_at_a_time() {
    run(async |fixture| {
        fixture.lead(1).await;
        let service = MetaService::new(&fixture.handles());
        let admit = |number| {
            let change = MetaChange::Join(join(description(number)));
            service.change(&fixture.host, ChangeRequest { change, id: None })
        };
        let gate = fixture.host.barrier_gate.lock().await;
        let mut first = pin!(admit(2));
        assert!(first.as_mut().now_or_never().is_none());
        assert_eq!(admit(3).await.unwrap_err().code, ErrorCode::Unavailable);
        drop(gate);
        assert_eq!(first.await.unwrap().node_number, 2);
        assert_eq!(admit(3).await.unwrap().node_number, 3);
    });
}

#[test]
fn a_wiped_node_is_admitted_only_once_its_old_identity_is_down() {
    run(async |fixture| {
        fixture.lead(3).await;
        fixture.set_alive(&[2]);
        assert_eq!(change(&fixture, wiped_node()).await, Err(ErrorCode::InvalidArgument));
        fixture.set_alive(&[]);
        assert_eq!(change(&fixture, wiped_node()).await.unwrap().node_number, 4);
    });
}

#[test]
fn a_wiped_node_is_rejected_if_shards_would_lose_their_quorum() {
    run(async |fixture| {
        fixture.lead(2).await;
        assert_eq!(change(&fixture, wiped_node()).await, Err(ErrorCode::InvalidArgument));
        assert_eq!(fixture.host.proposals.get(), 0);
    });
}

#[test]
fn versions_are_advanced_in_every_data_shard() {
    run(async |fixture| {
        lead_at_newest_feature(&fixture, 1).await;
        assert!(change(&fixture, MetaChange::AdvanceVersions(99)).await.unwrap().changed);
        assert_eq!(fixture.host.version_floors.take(), [(1, 99), (2, 99)].into());
    });
}

#[test]
fn attempts_of_one_change_apply_once_and_only_the_first_has_the_secret() {
    run(async |fixture| {
        lead_at_newest_feature(&fixture, 3).await;
        let service = MetaService::new(&fixture.handles());
        let attempt = async |change: MetaChange, time_ms: u64, random: u64| {
            let id = Some(v1::ChangeId { time_ms, random });
            service.change(&fixture.host, ChangeRequest { change, id }).await
        };
        let revoke = || MetaChange::Access(AccessChange::RevokeToken("app".to_owned()));
        assert!(!attempt(create_token("app"), 1, 1).await.unwrap().secret.is_empty());
        let repeated = attempt(create_token("app"), 1, 1).await.unwrap_err();
        assert_eq!((repeated.code, repeated.log_time_ms), (ErrorCode::UnknownOutcome, 0));
        assert!(attempt(revoke(), 1, 2).await.unwrap().changed);
        attempt(create_token("app"), 1, 3).await.unwrap();
        assert!(attempt(revoke(), 1, 2).await.unwrap().changed);
        let ahead = attempt(revoke(), u64::MAX, 4).await.unwrap_err();
        assert!(fixture.host.state().token("app").is_some());
        assert!(attempt(revoke(), ahead.log_time_ms, 4).await.unwrap().changed);
    });
}
