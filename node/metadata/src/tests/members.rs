//! Tests of joining, leaving and the reasons for refusals.

use super::{CLUSTER, apply, description, formed, join, raise_feature, set_state, uuid, version_of};
use crate::access::{Grant, Rights, TokenTerms};
use crate::identity::ClusterId;
use crate::refusal::{Effect, Refusal};
use crate::wire::CommandError;
use crate::{
    Command, JobNumber, JobState, Join, META_SHARD, MemberState, NodeNumber, Setting, Version, replica_id,
};

fn joined(number: u32) -> Effect {
    Effect::Joined { number: NodeNumber(number), retired: None }
}

#[test]
fn join_is_idempotent() {
    let mut state = formed(3, 8, 3);
    assert_eq!(apply(&mut state, &join(description(4))), Ok(joined(4)));
    let again = apply(&mut state, &join(description(4)));
    assert_eq!(again, Ok(Effect::AlreadyMember { number: NodeNumber(4) }));
    let first = apply(&mut state, &join(description(1)));
    assert_eq!(first, Ok(Effect::AlreadyMember { number: NodeNumber(1) }));
}

#[test]
fn join_with_the_wrong_cluster_name_or_id_is_refused() {
    let mut state = formed(1, 1, 1);
    let ask = |cluster_name: &str, cluster_id| {
        Command::Join(Join { cluster_name: cluster_name.to_owned(), cluster_id, node: description(2) })
    };
    let wrong_name = apply(&mut state, &ask("shapes", None));
    assert!(matches!(wrong_name, Err(Refusal::WrongClusterName { .. })));
    assert_eq!(apply(&mut state, &ask("colours", Some(ClusterId([1; 16])))), Err(Refusal::WrongClusterId));
    assert_eq!(apply(&mut state, &ask("colours", Some(CLUSTER))), Ok(joined(2)));
}

#[test]
fn duplicate_name_is_refused_unless_it_replaces_a_wiped_member() {
    let mut state = formed(3, 8, 3);
    let mut twin = description(2);
    twin.node_uuid = uuid(99);
    twin.address = "10.0.9.9:7400".to_owned();
    let refused = apply(&mut state, &join(twin.clone()));
    assert!(matches!(refused, Err(Refusal::DuplicateNodeId { holder: NodeNumber(2), .. })), "{refused:?}");
    // Once the old member is reported down, the new node is assumed to replace it.
    let report = |expected| Command::ReportDown { number: NodeNumber(2), expected, down_since_ms: 17 };
    let version = version_of(&state, 2);
    assert_eq!(apply(&mut state, &report(version)), Ok(Effect::Changed));
    let retired = Some(NodeNumber(2));
    assert_eq!(apply(&mut state, &join(twin)), Ok(Effect::Joined { number: NodeNumber(4), retired }));
    assert_eq!(state.member(NodeNumber(2)).map(|member| member.state), Some(MemberState::Retired));
    // A node at the member's own address replaces it immediately.
    let mut wiped = description(3);
    wiped.node_uuid = uuid(98);
    let retired = Some(NodeNumber(3));
    assert_eq!(apply(&mut state, &join(wiped)), Ok(Effect::Joined { number: NodeNumber(5), retired }));
    // The old data directories cannot rejoin under any name.
    for old in [2, 3] {
        let mut ghost = description(old);
        assert_eq!(apply(&mut state, &join(ghost.clone())), Err(Refusal::DirectoryRemoved(NodeNumber(old))));
        ghost.node_id = "other".to_owned();
        assert_eq!(apply(&mut state, &join(ghost)), Err(Refusal::DirectoryRemoved(NodeNumber(old))));
    }
}

#[test]
fn join_with_an_invalid_address_name_or_feature_version_is_refused() {
    let mut state = formed(2, 4, 2);
    let mut node = description(3);
    node.address = description(1).address;
    let refused = apply(&mut state, &join(node.clone()));
    assert!(matches!(refused, Err(Refusal::AddressInUse { holder: NodeNumber(1), .. })));
    let mut renamed = description(1);
    renamed.node_id = "other".to_owned();
    assert!(matches!(apply(&mut state, &join(renamed)), Err(Refusal::DirectoryRenamed { .. })));
    let mut newer = description(3);
    (newer.feature_min, newer.feature_max) = (2, 3);
    let refused = apply(&mut state, &join(newer));
    assert_eq!(refused, Err(Refusal::VersionOutOfBounds { lowest: 2, highest: 3, active: 1 }));
    let mut nameless = description(3);
    nameless.node_id.clear();
    let mut weightless = description(3);
    weightless.weight = 0;
    for broken in [nameless, weightless] {
        assert!(matches!(apply(&mut state, &join(broken)), Err(Refusal::Invalid(_))));
    }
}

#[test]
fn command_with_a_stale_expected_version_changes_nothing() {
    let mut state = formed(3, 8, 3);
    assert_eq!(set_state(&mut state, 2, MemberState::Draining).map(|_| ()), Ok(()));
    let before = state.encode();
    let stale =
        Command::SetMemberState { number: NodeNumber(2), expected: Version(0), to: MemberState::Active };
    let refused = apply(&mut state, &stale);
    assert_eq!(refused, Err(Refusal::Version { expected: Version(0), current: Version(1) }));
    state.applied_index -= 1;
    assert_eq!(state.encode(), before);
}

#[test]
fn decommission_requires_enough_remaining_nodes() {
    let mut state = formed(3, 8, 3);
    let refused = set_state(&mut state, 1, MemberState::Decommissioning);
    assert_eq!(refused, Err(Refusal::TooFewLeft { left: 2, needed: 3 }));
    let set =
        |value| Command::SetSetting { setting: Setting::ReplicationFactor, value, expected: Version(0) };
    assert!(matches!(apply(&mut state, &set(8)), Err(Refusal::SettingValue { value: 8, .. })));
    assert_eq!(apply(&mut state, &set(2)), Ok(Effect::Changed));
    let started = set_state(&mut state, 1, MemberState::Decommissioning);
    assert_eq!(started, Ok(Effect::JobStarted { job: JobNumber(1), enters: None }));
    let expected = version_of(&state, 1);
    let remove = Command::RemoveMember { number: NodeNumber(1), expected };
    let refused = apply(&mut state, &remove);
    assert_eq!(refused, Err(Refusal::StillHolds { number: NodeNumber(1), replicas: 9 }));
    // Cancelling the job recommissions the node.
    let cancel = Command::CancelJob { job: JobNumber(1), expected: Version(state.applied_index - 1) };
    assert_eq!(apply(&mut state, &cancel), Ok(Effect::Changed));
    assert_eq!(state.member(NodeNumber(1)).map(|member| member.state), Some(MemberState::Active));
    assert_eq!(state.job(JobNumber(1)).map(|job| job.state), Some(JobState::Cancelled));
}

#[test]
fn only_a_down_node_can_be_retired() {
    let mut state = formed(4, 8, 3);
    assert_eq!(set_state(&mut state, 2, MemberState::Retired), Err(Refusal::NotDown(NodeNumber(2))));
    let expected = version_of(&state, 2);
    let down = Command::ReportDown { number: NodeNumber(2), expected, down_since_ms: 17 };
    assert_eq!(apply(&mut state, &down), Ok(Effect::Changed));
    assert_eq!(set_state(&mut state, 2, MemberState::Retired), Ok(Effect::Changed));
    assert_eq!(apply(&mut state, &join(description(2))), Err(Refusal::DirectoryRemoved(NodeNumber(2))));
    assert!(set_state(&mut state, 2, MemberState::Active).is_err(), "retirement is permanent");
    let mut wiped = description(2);
    wiped.node_uuid = uuid(99);
    assert_eq!(apply(&mut state, &join(wiped)), Ok(joined(5)), "its name and address are free");
}

#[test]
fn a_removed_member_leaves_a_tombstone() {
    let mut state = formed(1, 2, 1);
    assert_eq!(apply(&mut state, &join(description(2))), Ok(joined(2)));
    let active = set_state(&mut state, 2, MemberState::Active);
    assert!(matches!(active, Err(Refusal::Configuration { shard: META_SHARD, .. })), "{active:?}");
    assert!(set_state(&mut state, 2, MemberState::Decommissioning).is_ok(), "it holds nothing yet");
    let remove = |expected| Command::RemoveMember { number: NodeNumber(2), expected };
    let expected = version_of(&state, 2);
    assert_eq!(apply(&mut state, &remove(expected)), Ok(Effect::Changed));
    assert_eq!(apply(&mut state, &remove(expected)), Err(Refusal::UnknownMember(NodeNumber(2))));
    assert_eq!(apply(&mut state, &join(description(2))), Err(Refusal::DirectoryRemoved(NodeNumber(2))));
    let mut fresh = description(2);
    fresh.node_uuid = uuid(77);
    assert_eq!(apply(&mut state, &join(fresh)), Ok(joined(3)), "the name is free, the number is not");
}

#[test]
fn commands_of_a_newer_feature_wait_until_every_member_knows_them() {
    let mut state = formed(2, 2, 2);
    let grants = vec![Grant { key_prefix: "user:".into(), rights: Rights::READ.and(Rights::WRITE) }];
    let role = Command::PutRole { name: "app".to_owned(), expected: Version(0), grants };
    assert_eq!(apply(&mut state, &role), Err(Refusal::Feature { needed: 2, active: 1 }));
    let raise = Command::RaiseFeature { to: 2, expected: Version(0) };
    let refused = apply(&mut state, &raise);
    assert_eq!(refused, Err(Refusal::VersionOutOfBounds { lowest: 1, highest: 1, active: 2 }));
    for number in 1..=2 {
        let node = description(number);
        let update = Command::UpdateMember { number: NodeNumber(number), expected: Version(0), node };
        assert_eq!(apply(&mut state, &update), Ok(Effect::Changed));
    }
    assert_eq!(apply(&mut state, &raise), Ok(Effect::Changed));
    assert_eq!(apply(&mut state, &role), Ok(Effect::Changed));
    let mut old = description(3);
    old.feature_max = 1;
    assert!(matches!(apply(&mut state, &join(old)), Err(Refusal::VersionOutOfBounds { .. })));
}

#[test]
fn role_must_exist_as_long_as_a_token_refers_to_it() {
    let mut state = formed(1, 1, 1);
    let node = description(1);
    let update = Command::UpdateMember { number: NodeNumber(1), expected: Version(0), node };
    assert!(apply(&mut state, &update).is_ok());
    assert!(apply(&mut state, &Command::RaiseFeature { to: 2, expected: Version(0) }).is_ok());
    let token = |name: &str| Command::PutToken {
        name: name.to_owned(),
        expected: Version(0),
        terms: TokenTerms { digest: [3; 32], roles: vec!["app".to_owned()], ..Default::default() },
    };
    assert_eq!(apply(&mut state, &token("t")), Err(Refusal::UnknownName("role")));
    let grants = vec![Grant { key_prefix: "".into(), rights: Rights::ADMINISTER }];
    let role = Command::PutRole { name: "app".to_owned(), expected: Version(0), grants };
    assert!(apply(&mut state, &role).is_ok());
    assert_eq!(apply(&mut state, &token("t")), Ok(Effect::Changed));
    assert!(matches!(apply(&mut state, &token("u")), Err(Refusal::Invalid(_))), "one digest, one token");
    let role_version = state.role("app").expect("a role").version;
    let delete = Command::DeleteRole { name: "app".to_owned(), expected: role_version };
    assert_eq!(apply(&mut state, &delete), Err(Refusal::RoleInUse("t".to_owned())));
    let expected = state.token("t").expect("a token").version;
    let revoke = Command::DeleteToken { name: "t".to_owned(), expected };
    assert_eq!(apply(&mut state, &revoke), Ok(Effect::Changed));
    assert_eq!(apply(&mut state, &delete), Ok(Effect::Changed));
}

#[test]
fn unknown_commands_and_fields_are_rejected() {
    let bytes = join(description(2)).encode();
    assert!(Command::decode(&bytes).is_ok());
    // An unknown kind of command: field 100, empty.
    let unknown_kind = [8, 1, 0xa2, 0x06, 0];
    assert!(matches!(Command::decode(&unknown_kind), Err(CommandError::Unknown(_))));
    // A known command with an unknown field.
    let mut unknown_field = bytes.to_vec();
    unknown_field.extend_from_slice(&[0xa0, 0x06, 1]);
    assert!(matches!(Command::decode(&unknown_field), Err(CommandError::Unknown(_))));
    let newer = [8, 200, 1];
    assert_eq!(Command::decode(&newer), Err(CommandError::Newer(200)));
    for length in 0..bytes.len() {
        assert!(Command::decode(&bytes[..length]).is_err(), "cut at {length}");
    }
}

#[test]
fn the_meta_group_of_a_new_cluster_has_three_voters_at_most() {
    for (nodes, voters) in [(1, 1), (2, 1), (3, 3), (5, 3)] {
        let state = formed(nodes, 2, 3);
        let shard = state.map().shard(META_SHARD).expect("shard 0");
        assert_eq!((shard.replicas.len(), shard.voters().count()), (nodes as usize, voters));
        assert_eq!(shard.preferred_leader, replica_id(META_SHARD, NodeNumber(1), 0));
    }
}

/// A replica would stop at an entry that it cannot decode, and would stop there again after every restart.
#[test]
fn undecodable_command_is_not_proposed() {
    let mut state = formed(3, 8, 3);
    let role = |rights: Rights, prefixes: usize| Command::PutRole {
        name: "many".to_owned(),
        grants: vec![Grant { key_prefix: vec![b'a'; 250].into(), rights }; prefixes],
        expected: Version(0),
    };
    let early = state.check_proposal(&role(Rights::READ, 1));
    assert!(matches!(early, Err(Refusal::Feature { needed: 2, .. })), "{early:?}");
    raise_feature(&mut state);
    assert_eq!(state.check_proposal(&role(Rights::READ, 64)), Ok(()));
    let long = state.check_proposal(&role(Rights::READ, 300));
    assert!(matches!(long, Err(Refusal::Unreadable(CommandError::Length(_)))), "{long:?}");
}
