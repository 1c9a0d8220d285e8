//! Tests which commands cause events, and which events a full list evicts.

use super::*;
use crate::replicated::{MetaMachine, decode_entry, entry_of};
use crate::testing::{description, formed, join, raise_feature, resharding_state, version, version_of};
use crate::{
    Command, Feed, JobState, MemberState, Replica, Setting, ShardNumber, StartTransfer, TransferCause,
    TransferPlan, TransferReason,
};

/// A machine that applies commands as a leader proposes them, one per second.
struct Leader(MetaMachine);

impl Leader {
    fn new() -> Self {
        Self(MetaMachine::new(Arc::new(resharding_state(formed(3, 8, 3)))))
    }

    fn state(&self) -> &MetaState {
        self.0.state()
    }

    fn now_ms(&self) -> u64 {
        1_000 * (self.state().applied_index() + 1)
    }

    fn entry(&self, command: &Command) -> bytes::Bytes {
        let at_ms = self.now_ms();
        entry_of(
            command,
            Some(&v1::MetaAnnotation { at_ms, event: describe(self.state(), command, at_ms), change: None }),
        )
    }

    fn apply(&mut self, entry: &[u8]) -> Outcome {
        let (command, annotation) = decode_entry(entry).unwrap();
        self.0.apply(self.state().applied_index() + 1, &command, annotation)
    }

    fn propose(&mut self, command: Command) -> Effect {
        self.apply(&self.entry(&command)).unwrap()
    }

    fn report(&mut self, node: u32, down_since_ms: u64) {
        let expected = version_of(self.state(), node);
        self.propose(Command::ReportDown { number: NodeNumber(node), expected, down_since_ms });
    }

    fn set_state(&mut self, node: u32, to: MemberState) {
        let expected = version_of(self.state(), node);
        self.propose(Command::SetMemberState { number: NodeNumber(node), expected, to });
    }

    fn lines(&self) -> Vec<String> {
        self.state().events.iter().map(|it| format!("{}: {} ({})", it.kind, it.message, it.reason)).collect()
    }
}

fn process(node_number: u32, boot_id: u64, release: &str) -> Command {
    let release = release.to_owned();
    Command::RecordProcesses(vec![v1::MetaProcess { node_number, boot_id, incarnation: boot_id, release }])
}

#[test]
fn split_has_two_events_and_its_job_has_times() {
    let mut leader = Leader::new();
    let (started_ms, job) = (leader.now_ms(), JobNumber(1));
    leader.propose(Command::StartTransfer(StartTransfer {
        source: ShardNumber(1),
        expected: version(leader.state(), 1),
        plan: TransferPlan::Split { position: 1 << 60, node: NodeNumber(1) },
        reason: TransferReason { cause: TransferCause::Size, bytes: 5_000, load: 0 },
    }));
    let expected = |leader: &Leader| leader.state().job(job).unwrap().version;
    let times = |leader: &Leader| leader.state().job(job).map(|job| (job.started_ms, job.ended_ms));
    leader.propose(Command::SwitchRing { job, expected: expected(&leader), at_ms: 1 });
    assert_eq!(times(&leader), Some((started_ms, 0)));
    let (state, failure) = (JobState::Done, String::new());
    leader.propose(Command::FinishJob { job, expected: expected(&leader), state, failure });
    assert_eq!(times(&leader), Some((started_ms, started_ms + 2_000)));
    assert_eq!(
        leader.lines(),
        [
            "split_started: shard 1 is being split (its 5000 bytes exceeded shard_bytes_max)",
            "split_finished: shard 1 was split into shards 1 and 9 (its 5000 bytes exceeded shard_bytes_max)"
        ]
    );
    let facts: Vec<_> = leader.state().events.iter().map(|it| (it.at_ms, it.job, it.duration_ms)).collect();
    assert_eq!(facts, [(started_ms, 1, None), (started_ms + 2_000, 1, Some(2_000))]);
    assert_eq!(MetaMachine::decode(&leader.0.encode()).as_ref(), Ok(&leader.0));
    assert_eq!(leader.state().to_message().events, None, "a read of the metadata omits the events");
}

#[test]
fn command_without_effect_adds_no_event() {
    let mut leader = Leader::new();
    let set = Command::SetSetting { setting: Setting::ReplaceAfterMs, value: 600_000, expected: Version(0) };
    for entry in [leader.entry(&set), leader.entry(&join(description(4)))] {
        leader.apply(&entry).unwrap();
        let _refused_or_unchanged = leader.apply(&entry);
    }
    assert_eq!(
        leader.lines(),
        [
            "setting_changed: replace_after_ms was changed from 5m to 10m (an operator requested it)",
            "node_joined: n4 joined the cluster at 10.0.0.4:7400 ()"
        ]
    );
}

#[test]
fn job_that_another_command_ends_gets_its_end_time() {
    let mut leader = Leader::new();
    leader.set_state(3, MemberState::Draining);
    let ended_ms = leader.now_ms();
    leader.set_state(3, MemberState::Active);
    let job = leader.state().job(JobNumber(1)).unwrap();
    assert_eq!((job.state, job.started_ms, job.ended_ms), (JobState::Cancelled, ended_ms - 1_000, ended_ms));
}

#[test]
fn restarts_and_upgrades_are_recorded_once() {
    let mut leader = Leader::new();
    for (node, boot_id, release) in
        [(1, 5, "1"), (2, 5, "1"), (2, 6, "1"), (2, 6, "1"), (2, 5, "1"), (2, 7, "2")]
    {
        leader.propose(process(node, boot_id, release));
    }
    let kinds: Vec<&str> = leader.state().events.iter().map(|event| event.kind.as_str()).collect();
    assert_eq!(kinds, ["feature_raised", "node_restarted", "node_upgraded"]);
    assert_eq!(leader.propose(process(9, 1, "1")), Effect::Unchanged, "node 9 is not a member");
}

#[test]
fn forced_recovery_is_recognized_by_its_configuration() {
    let mut leader = Leader::new();
    let record = |leader: &Leader| {
        let shard = leader.state().map().shard(ShardNumber(2)).unwrap();
        let replicas: Vec<Replica> = shard.replica_on(NodeNumber(1)).into_iter().collect();
        Command::RecordConfiguration { shard: ShardNumber(2), configuration_index: 1_000, replicas }
    };
    assert_eq!(describe(leader.state(), &record(&leader), 0), None, "the shard has a quorum");
    for node in [2, 3] {
        leader.report(node, 1);
        leader.set_state(node, MemberState::Retired);
    }
    leader.propose(record(&leader));
    let event = leader.state().events.iter().next_back().unwrap();
    assert_eq!(
        (event.message.as_str(), event.warning),
        ("shard 2 was recovered from its replica on n1", true)
    );
}

#[test]
fn quotas_and_rates_are_events_but_other_changes_of_tokens_are_not() {
    let mut leader = Leader::new();
    for limit_bytes in [1 << 30, 1 << 30, 1_000] {
        leader.propose(Command::Quota(crate::quotas::QuotaCommand::Set { prefix: "a/".into(), limit_bytes }));
    }
    for rate in [0, 50, 50, 0] {
        let grants = vec![crate::Grant { key_prefix: "a/".into(), rights: crate::Rights::READ }];
        let terms = crate::TokenTerms { digest: [1; 32], grants, rate, ..Default::default() };
        let expected = leader.state().token("shop").map_or(Version(0), |token| token.version);
        leader.propose(Command::PutToken { name: "shop".to_owned(), expected, terms });
    }
    assert_eq!(
        leader.lines(),
        [
            "quota_changed: a storage quota was set to 1GiB ()",
            "quota_changed: a storage quota was set to 1000 bytes ()",
            "quota_changed: the rate of token shop was set to 50 units per second ()",
            "quota_changed: the rate of token shop was deleted ()"
        ]
    );
}

#[test]
fn prefix_is_stored_only_in_its_field() {
    let feed = Feed { prefix: "secret/".repeat(100).into(), retain_ms: 60_000 };
    let event = describe(Leader::new().state(), &Command::PutFeed(feed), 0).unwrap();
    assert_eq!(event.prefix.as_ref().map(|prefix| prefix.len()), Some(128));
    assert!(!format!("{:?}", v1::ClusterEvent { prefix: None, ..event }).contains("secret"));
}

#[test]
fn frequent_events_displace_only_their_own() {
    let (mut log, mut id) = (EventLog::default(), 0);
    let mut push = |kind: EventKind, node: &str, times: usize| {
        for _ in 0..times {
            id += 1;
            let (category, nodes) = (kind.category().to_owned(), vec![node.to_owned()]);
            log.push(v1::ClusterEvent { id, category, nodes, ..Default::default() });
        }
    };
    push(EventKind::SettingChanged, "setting", 3);
    push(EventKind::NodeLost, "steady", 2);
    push(EventKind::MoveFinished, "move", EVENTS_MAX);
    push(EventKind::NodeLost, "flapping", 1_100);
    let count = |node: &str| log.iter().filter(|event| event.nodes == [node]).count();
    assert_eq!(["setting", "steady", "move", "flapping"].map(count), [3, 2, 999, 996]);
    assert_eq!((log.dropped(), log.iter().next_back().unwrap().id), (1_105, id));
    assert_eq!(EventLog::from_wire(log.to_wire().unwrap()), Some(log));
}

#[test]
fn state_without_events_is_encoded_as_before() {
    let mut state = formed(3, 8, 3);
    assert!(!state.records_events() && state.events.to_wire().is_none());
    assert!(state.check_proposal(&process(1, 1, "1")).is_err());
    raise_feature(&mut state);
    assert!(state.records_events() && state.check_proposal(&process(1, 1, "1")).is_ok());
}

#[test]
fn range_delete_names_the_longest_prefix_that_covers_it() {
    let state = crate::testing::formed(1, 1, 1);
    for (start, end, prefix, is_exact) in [
        ("a/", "a0", "a/", true),
        ("a/5", "a0", "a/", false),
        ("a/13", "a/17", "a/1", false),
        ("a", "", "", false),
    ] {
        let deletion = v1::MetaRangeDeletion { start: start.into(), end: end.into(), ..Default::default() };
        let event = describe(&state, &Command::decode(&Command::RangeDeleted(deletion).encode()).unwrap(), 0)
            .unwrap();
        assert_eq!(
            (event.prefix, event.message.contains("deleted a prefix")),
            (Some(prefix.into()), is_exact)
        );
    }
}

#[test]
fn prefix_of_a_feed_is_erased_only_once_the_feed_is_deleted() {
    let feed = Feed { prefix: "secret/".repeat(100).into(), retain_ms: 60_000 };
    let event = describe(Leader::new().state(), &Command::PutFeed(feed.clone()), 0).unwrap();
    assert!(!super::names_deleted_prefix(&event, &[feed]));
    assert!(super::names_deleted_prefix(&event, &[]));
}
