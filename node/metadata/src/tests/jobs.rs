//! Follows replica changes through the job driver, step by step.

use super::{apply, formed, raise_feature, version_of};
use crate::driver::{Next, ShardAction, ShardView, Waiting, next};
use crate::map::{Replica, Role};
use crate::refusal::{Effect, Refusal};
use crate::state::MetaState;
use crate::{
    Change, Command, Enters, JobKind, JobNumber, JobState, MemberState, NodeNumber, Reason, ShardNumber,
    StartChange, Version, replica_id,
};

const SHARD: ShardNumber = ShardNumber(1);

/// A cluster of four nodes with one shard on nodes 1 to `voters`. A job moves the replica of node 1 to node 4.
struct Scenario {
    state: MetaState,
    view: ShardView,
    impaired: Vec<u32>,
}

impl Scenario {
    fn begin(voters: u32) -> Self {
        let mut state = formed(4, 1, voters);
        let id = |node| replica_id(SHARD, NodeNumber(node), 0);
        let replicas: Vec<Replica> =
            (1..=voters).map(|node| Replica { id: id(node), role: Role::Voter }).collect();
        state.map.shard_mut(ShardNumber(1)).replicas = replicas.clone();
        state.map.shard_mut(ShardNumber(1)).preferred_leader = id(1);
        let start = StartChange {
            shard: SHARD,
            expected: Version(0),
            enters: Enters::NewOn(NodeNumber(4)),
            enters_as_learner: false,
            leaves: Some(id(1)),
            leaves_to_learner: false,
            reason: Reason::Operator,
        };
        let started = apply(&mut state, &Command::StartChange(start));
        let enters = Some(replica_id(SHARD, NodeNumber(4), 1));
        assert_eq!(started, Ok(Effect::JobStarted { job: JobNumber(1), enters }));
        let again = apply(&mut state, &Command::StartChange(StartChange { expected: Version(1), ..start }));
        assert_eq!(again, Err(Refusal::ShardBusy(JobNumber(1))));
        let (caught_up, suspect) = (Vec::new(), Vec::new());
        Self {
            state,
            view: ShardView { configuration_index: 0, replicas, leader: id(1), caught_up, suspect },
            impaired: Vec::new(),
        }
    }

    fn next(&self) -> Next {
        let job = self.state.job(JobNumber(1)).expect("the job");
        // A new meta leader that decodes the state must decide the same step.
        let successor = MetaState::decode(&self.state.encode()).expect("a state");
        let is_impaired = |node: NodeNumber| self.impaired.contains(&node.0);
        let found = next(&self.state, job, Some(&self.view), |_| true, is_impaired);
        assert_eq!(found, next(&successor, job, Some(&self.view), |_| true, is_impaired));
        found
    }

    fn expect_action(&self, action: ShardAction) {
        match self.next() {
            Next::Order(order) => {
                assert_eq!(
                    (order.action, order.configuration_index),
                    (action, self.view.configuration_index)
                );
            }
            other => panic!("{action:?} was expected, not {other:?}"),
        }
    }

    /// Changes the shard's configuration, and checks that the driver records it in the map first.
    fn reconfigure(&mut self, replicas: &[(u32, u32, Role)]) {
        let replica = |(node, generation, role): &(u32, u32, Role)| Replica {
            id: replica_id(SHARD, NodeNumber(*node), *generation),
            role: *role,
        };
        self.view.replicas = replicas.iter().map(replica).collect();
        self.view.replicas.sort_unstable();
        self.view.configuration_index += 5;
        match self.next() {
            Next::Propose(command @ Command::RecordConfiguration { .. }) => {
                assert_eq!(apply(&mut self.state, &command), Ok(Effect::Changed));
            }
            other => panic!("expected the map to be updated first, not {other:?}"),
        }
    }

    fn apply_proposal(&mut self) -> Command {
        match self.next() {
            Next::Propose(command) => {
                assert_eq!(apply(&mut self.state, &command), Ok(Effect::Changed));
                command
            }
            other => panic!("a command was expected, not {other:?}"),
        }
    }

    fn job_state(&self) -> JobState {
        self.state.job(JobNumber(1)).expect("the job").state
    }

    fn cancel(&mut self) {
        let expected = self.state.job(JobNumber(1)).expect("the job").version;
        let cancel = Command::CancelJob { job: JobNumber(1), expected };
        assert_eq!(apply(&mut self.state, &cancel), Ok(Effect::Changed));
    }
}

use Role::{Incoming, Learner, Outgoing, Voter};

#[test]
fn replica_moves_through_joint_consensus() {
    let mut scenario = Scenario::begin(3);
    let new = replica_id(SHARD, NodeNumber(4), 1);
    let old = replica_id(SHARD, NodeNumber(1), 0);
    let second = replica_id(SHARD, NodeNumber(2), 0);
    scenario.expect_action(ShardAction::AddLearner(new));
    scenario.reconfigure(&[(1, 0, Voter), (2, 0, Voter), (3, 0, Voter), (4, 1, Learner)]);
    assert_eq!(scenario.next(), Next::Wait(Waiting::ForCatchUp));
    scenario.view.caught_up = vec![new];
    scenario.expect_action(ShardAction::TransferLeader(second));
    scenario.view.leader = second;
    scenario.expect_action(ShardAction::Swap { promote: Some(new), demote: Some(old) });
    scenario.reconfigure(&[(1, 0, Outgoing), (2, 0, Voter), (3, 0, Voter), (4, 1, Incoming)]);
    assert_eq!(scenario.next(), Next::Wait(Waiting::ForJointEnd));
    assert_eq!(scenario.state.map().shard(SHARD).map(|shard| shard.preferred_leader), Some(new));
    scenario.reconfigure(&[(1, 0, Learner), (2, 0, Voter), (3, 0, Voter), (4, 1, Voter)]);
    scenario.expect_action(ShardAction::RemoveLearner(old));
    scenario.reconfigure(&[(2, 0, Voter), (3, 0, Voter), (4, 1, Voter)]);
    scenario.apply_proposal();
    assert_eq!(scenario.job_state(), JobState::Done);
    assert_eq!(scenario.state.map().shard(SHARD).and_then(|shard| shard.job), None);
    assert_eq!(scenario.next(), Next::Wait(Waiting::HasEnded));
}

#[test]
fn leaving_leader_avoids_an_impaired_successor() {
    let mut scenario = Scenario::begin(3);
    let id = |node, generation| replica_id(SHARD, NodeNumber(node), generation);
    scenario.reconfigure(&[(1, 0, Voter), (2, 0, Voter), (3, 0, Voter), (4, 1, Learner)]);
    scenario.view.caught_up = vec![id(2, 0), id(4, 1)];
    scenario.impaired = vec![2];
    scenario.expect_action(ShardAction::Swap { promote: Some(id(4, 1)), demote: None });
    scenario.view.caught_up.push(id(3, 0));
    scenario.expect_action(ShardAction::TransferLeader(id(3, 0)));
    scenario.impaired = vec![2, 3];
    scenario.expect_action(ShardAction::Swap { promote: Some(id(4, 1)), demote: None });
    scenario.reconfigure(&[(1, 0, Voter), (2, 0, Voter), (3, 0, Voter), (4, 1, Voter)]);
    scenario.expect_action(ShardAction::TransferLeader(id(4, 1)));
    scenario.impaired = vec![2, 3, 4];
    assert!(matches!(scenario.next(), Next::Order(_)), "the move does not wait for a recovery");
}

#[test]
fn move_is_cancelled_if_the_new_replica_cannot_be_repaired() {
    let mut scenario = Scenario::begin(3);
    scenario.reconfigure(&[(1, 0, Voter), (2, 0, Voter), (3, 0, Voter), (4, 1, Learner)]);
    scenario.view.suspect = vec![replica_id(SHARD, NodeNumber(4), 1)];
    assert_eq!(
        scenario.next(),
        Next::Wait(Waiting::ForCatchUp),
        "it is repaired once all voters have responded"
    );
    let job = scenario.state.job(JobNumber(1)).expect("the job");
    let found = next(&scenario.state, job, Some(&scenario.view), |node| node != NodeNumber(2), |_| false);
    assert!(matches!(found, Next::Propose(Command::CancelJob { .. })), "{found:?}");
}

#[test]
fn sole_voter_moves_via_a_temporary_second_voter() {
    let mut scenario = Scenario::begin(1);
    let new = replica_id(SHARD, NodeNumber(4), 1);
    let old = replica_id(SHARD, NodeNumber(1), 0);
    scenario.expect_action(ShardAction::AddLearner(new));
    scenario.reconfigure(&[(1, 0, Voter), (4, 1, Learner)]);
    scenario.view.caught_up = vec![new];
    scenario.expect_action(ShardAction::Swap { promote: Some(new), demote: None });
    scenario.reconfigure(&[(1, 0, Voter), (4, 1, Voter)]);
    scenario.expect_action(ShardAction::TransferLeader(new));
    scenario.view.leader = new;
    scenario.expect_action(ShardAction::Swap { promote: None, demote: Some(old) });
    scenario.reconfigure(&[(1, 0, Learner), (4, 1, Voter)]);
    scenario.expect_action(ShardAction::RemoveLearner(old));
    scenario.reconfigure(&[(4, 1, Voter)]);
    scenario.apply_proposal();
    assert_eq!(scenario.job_state(), JobState::Done);
}

#[test]
fn cancelled_job_invalidates_in_flight_commands_before_it_ends() {
    let mut scenario = Scenario::begin(3);
    scenario.cancel();
    let expected = scenario.state.job(JobNumber(1)).expect("the job").version;
    let state = JobState::Cancelled;
    let early = Command::FinishJob { job: JobNumber(1), expected, state, failure: String::new() };
    assert!(matches!(apply(&mut scenario.state, &early), Err(Refusal::Job { .. })));
    let new = replica_id(SHARD, NodeNumber(4), 1);
    scenario.expect_action(ShardAction::AddLearner(new));
    scenario.reconfigure(&[(1, 0, Voter), (2, 0, Voter), (3, 0, Voter), (4, 1, Learner)]);
    scenario.expect_action(ShardAction::RemoveLearner(new));
    scenario.reconfigure(&[(1, 0, Voter), (2, 0, Voter), (3, 0, Voter)]);
    scenario.apply_proposal();
    assert_eq!(scenario.job_state(), JobState::Cancelled);
}

#[test]
fn cancelled_job_removes_its_learner() {
    let mut scenario = Scenario::begin(3);
    scenario.reconfigure(&[(1, 0, Voter), (2, 0, Voter), (3, 0, Voter), (4, 1, Learner)]);
    scenario.cancel();
    scenario.expect_action(ShardAction::RemoveLearner(replica_id(SHARD, NodeNumber(4), 1)));
    scenario.reconfigure(&[(1, 0, Voter), (2, 0, Voter), (3, 0, Voter)]);
    scenario.apply_proposal();
    assert_eq!(scenario.job_state(), JobState::Cancelled);
    // The id has been used, so a configuration that names it again is refused.
    let ghost = replica_id(SHARD, NodeNumber(4), 1);
    let mut replicas = scenario.view.replicas.clone();
    replicas.push(Replica { id: ghost, role: Learner });
    let record = Command::RecordConfiguration { shard: SHARD, configuration_index: 99, replicas };
    assert!(matches!(apply(&mut scenario.state, &record), Err(Refusal::Configuration { .. })));
}

#[test]
fn cancelled_job_completes_if_the_new_replica_already_votes() {
    let mut scenario = Scenario::begin(3);
    scenario.reconfigure(&[(1, 0, Voter), (2, 0, Voter), (3, 0, Voter), (4, 1, Learner)]);
    scenario.reconfigure(&[(1, 0, Learner), (2, 0, Voter), (3, 0, Voter), (4, 1, Voter)]);
    scenario.cancel();
    scenario.expect_action(ShardAction::RemoveLearner(replica_id(SHARD, NodeNumber(1), 0)));
    scenario.reconfigure(&[(2, 0, Voter), (3, 0, Voter), (4, 1, Voter)]);
    scenario.apply_proposal();
    assert_eq!(scenario.job_state(), JobState::Done);
}

#[test]
fn job_fails_with_a_reason_if_its_target_node_dies() {
    let mut scenario = Scenario::begin(3);
    scenario.reconfigure(&[(1, 0, Voter), (2, 0, Voter), (3, 0, Voter), (4, 1, Learner)]);
    let down = Command::ReportDown { number: NodeNumber(4), expected: Version(0), down_since_ms: 5 };
    assert_eq!(apply(&mut scenario.state, &down), Ok(Effect::Changed));
    assert!(matches!(scenario.apply_proposal(), Command::CancelJob { .. }));
    scenario.expect_action(ShardAction::RemoveLearner(replica_id(SHARD, NodeNumber(4), 1)));
    scenario.reconfigure(&[(1, 0, Voter), (2, 0, Voter), (3, 0, Voter)]);
    scenario.apply_proposal();
    assert_eq!(scenario.job_state(), JobState::Failed);
    let job = scenario.state.job(JobNumber(1)).expect("the job");
    assert!(!job.failure.is_empty());
    assert!(matches!(job.kind, JobKind::Change(Change { shard: SHARD, .. })));
}

/// A replica on a retired node cannot be added, so the rollback cannot add it and remove it again as usual.
#[test]
fn job_fails_if_its_target_is_retired_before_the_first_step() {
    let mut scenario = Scenario::begin(3);
    raise_feature(&mut scenario.state);
    let number = NodeNumber(4);
    let expected = version_of(&scenario.state, 4);
    let down = Command::ReportDown { number, expected, down_since_ms: 5 };
    assert_eq!(apply(&mut scenario.state, &down), Ok(Effect::Changed));
    let expected = scenario.state.member(number).expect("a member").version;
    let gone = Command::SetMemberState { number, expected, to: MemberState::Retired };
    assert_eq!(apply(&mut scenario.state, &gone), Ok(Effect::Changed));
    assert!(matches!(scenario.apply_proposal(), Command::CancelJob { .. }));
    assert!(matches!(scenario.apply_proposal(), Command::FinishJob { .. }));
    assert_eq!(scenario.job_state(), JobState::Failed);
}

#[test]
fn stale_shard_report_is_ignored() {
    let mut scenario = Scenario::begin(3);
    let before = scenario.view.clone();
    scenario.reconfigure(&[(1, 0, Voter), (2, 0, Voter), (3, 0, Voter), (4, 1, Learner)]);
    scenario.view = before;
    assert_eq!(scenario.next(), Next::Wait(Waiting::ForLeader));
    let stale = Command::RecordConfiguration {
        shard: SHARD,
        configuration_index: 3,
        replicas: scenario.view.replicas.clone(),
    };
    assert_eq!(apply(&mut scenario.state, &stale), Err(Refusal::Stale { shard: SHARD, known: 5 }));
}

#[test]
fn replica_change_is_refused_if_the_shard_would_lose_its_quorum() {
    let mut state = formed(3, 1, 3);
    for node in [2, 3] {
        let down = Command::ReportDown { number: NodeNumber(node), expected: Version(0), down_since_ms: 5 };
        assert!(apply(&mut state, &down).is_ok());
    }
    let remove = |node| {
        Command::StartChange(StartChange {
            shard: SHARD,
            expected: Version(0),
            enters: Enters::Nobody,
            enters_as_learner: false,
            leaves: Some(replica_id(SHARD, NodeNumber(node), 0)),
            leaves_to_learner: false,
            reason: Reason::Operator,
        })
    };
    let refused = Err(Refusal::QuorumAtRisk { shard: SHARD, live: 1, quorum: 2 });
    assert_eq!(apply(&mut state, &remove(3)), refused);
    assert_eq!(apply(&mut state, &remove(1)), refused);
}
