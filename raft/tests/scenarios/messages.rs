//! Tests that inject individual messages: reordered ones, late ones, and ones from invalid senders. Also tests joint
//! configurations. The scripts cannot cover these cases, because their links preserve order.

use std::time::Duration;

use krita_raft::*;

const MILLISECOND: u64 = 1_000_000;

fn replica(id: u64, configuration: Configuration) -> Raft<Vec<u8>> {
    let config = Config::new(ReplicaId(id));
    Raft::new(config, Restored::first_start(configuration), Time(0)).expect("a valid start")
}

fn plain() -> Configuration {
    Configuration::new((1..=3).map(ReplicaId), [])
}

fn three(id: u64) -> Raft<Vec<u8>> {
    replica(id, plain())
}

fn message(from: u64, to: u64, term: u64, body: Body<Vec<u8>>) -> Message<Vec<u8>> {
    Message { from: ReplicaId(from), to: ReplicaId(to), term: Term(term), body, marks: Marks::default() }
}

fn entry(index: u64, term: u64) -> Entry<Vec<u8>> {
    Entry { term: Term(term), index: Index(index), kind: EntryKind::Command, payload: vec![] }
}

fn append(previous: (u64, u64), entries: Vec<Entry<Vec<u8>>>) -> Body<Vec<u8>> {
    Body::Append {
        previous_index: Index(previous.0),
        previous_term: Term(previous.1),
        commit: Index(0),
        entries,
        round: Round(1),
    }
}

/// Makes everything durable at once. Returns the messages sent.
fn drain(raft: &mut Raft<Vec<u8>>, now: Time) -> Vec<Message<Vec<u8>>> {
    let mut sent = Vec::new();
    while let Some(ready) = raft.ready() {
        raft.durable(now, ready.number);
        sent.extend(ready.messages);
        sent.extend(ready.messages_after);
    }
    sent
}

fn grants(sent: &[Message<Vec<u8>>]) -> bool {
    sent.iter().any(|message| message.body == Body::VoteReply { granted: true })
}

#[test]
fn promise_not_to_vote_survives_a_term_change() {
    let mut voter = three(2);
    let vote = || message(3, 2, 5, Body::Vote { last_index: Index(0), last_term: Term(0), transfer: false });
    voter.step(Time(0), message(1, 2, 1, Body::Heartbeat { commit: Index(0), round: Round(1) }));
    // A late refusal from a replica that is stuck in term 5.
    voter.step(Time(1), message(3, 2, 5, Body::PreVoteReply { granted: false }));
    assert_eq!(voter.status().term, Term(5));
    voter.step(Time(900 * MILLISECOND), vote());
    assert!(!grants(&drain(&mut voter, Time(900 * MILLISECOND))), "leader 1 may hold a lease");
    voter.step(Time(1000 * MILLISECOND), vote());
    assert!(grants(&drain(&mut voter, Time(1000 * MILLISECOND))));
}

#[test]
fn suspected_crash_shortens_the_promise_until_the_leader_sends_again() {
    let heartbeat = || message(1, 2, 1, Body::Heartbeat { commit: Index(0), round: Round(1) });
    let votes = |suspected: u64, is_refuted: bool, milliseconds: u64| {
        let (mut voter, now) = (three(2), Time(milliseconds * MILLISECOND));
        voter.step(Time(0), heartbeat());
        voter.suspect_crash(Time(0), ReplicaId(suspected), Duration::from_millis(300));
        if is_refuted {
            voter.step(Time(0), heartbeat());
        }
        voter.step(
            now,
            message(3, 2, 2, Body::Vote { last_index: Index(0), last_term: Term(0), transfer: false }),
        );
        grants(&drain(&mut voter, now))
    };
    assert!(!votes(1, false, 299), "the leader may be alive, and hold a lease");
    assert!(votes(1, false, 300));
    assert!(!votes(1, true, 999));
    assert!(!votes(3, false, 999), "that replica is not the leader");
}

#[test]
fn voters_campaign_in_turns_after_a_suspected_crash() {
    let mut due = [2, 3].map(|id| {
        let mut voter = three(id);
        voter.step(Time(0), message(1, id, 1, Body::Heartbeat { commit: Index(0), round: Round(1) }));
        voter.suspect_crash(Time(1), ReplicaId(1), Duration::from_millis(400));
        voter.next_tick().0 / MILLISECOND
    });
    due.sort_unstable();
    assert_eq!(due, [400, 500]);
}

#[test]
fn promise_not_to_vote_survives_a_timing_change() {
    let shorter = Timing {
        election_timeout: Duration::from_millis(200),
        heartbeat_interval: Duration::from_millis(50),
        lease: None,
        clock_drift_max: Duration::ZERO,
    };
    let vote = || message(3, 2, 5, Body::Vote { last_index: Index(0), last_term: Term(0), transfer: false });
    let voted_at = |voter: &mut Raft<Vec<u8>>, milliseconds: u64| {
        let now = Time(milliseconds * MILLISECOND);
        voter.step(now, vote());
        grants(&drain(voter, now))
    };
    let mut voter = three(2);
    voter.step(Time(0), message(1, 2, 1, Body::Heartbeat { commit: Index(0), round: Round(1) }));
    voter.set_timing(Time(1), shorter).expect("valid timing");
    assert!(!voted_at(&mut voter, 900), "leader 1 may hold a lease");
    assert!(voted_at(&mut voter, 1000));

    // The promise also holds if the timing changes across a restart.
    let earlier =
        Restored { promised_before: Some(Duration::from_secs(1)), ..Restored::first_start(plain()) };
    let config = Config::new(ReplicaId(2)).with_timing(shorter);
    let mut voter = Raft::new(config, earlier, Time(0)).expect("a valid start");
    assert!(!voted_at(&mut voter, 900), "leader 1 may hold a lease");
    assert!(voted_at(&mut voter, 1000));
}

#[test]
fn set_timing_validates_and_applies_immediately() {
    let mut leader = leader(plain());
    let mut timing = Timing {
        election_timeout: Duration::from_millis(200),
        heartbeat_interval: Duration::from_millis(50),
        lease: Some(Duration::from_millis(200)),
        clock_drift_max: Duration::ZERO,
    };
    let due = leader.next_tick();
    assert_eq!(leader.set_timing(Time(0), timing), Err(ConfigError::LeaseTooLong));
    assert_eq!(leader.next_tick(), due);
    timing.lease = Some(Duration::from_millis(100));
    leader.set_timing(Time(0), timing).expect("valid timing");
    assert_eq!(leader.next_tick(), Time(50 * MILLISECOND));
}

#[test]
fn leadership_transfer_overrides_the_promise_not_to_vote() {
    let mut voter = three(2);
    voter.step(Time(0), message(1, 2, 1, Body::Heartbeat { commit: Index(0), round: Round(1) }));
    let vote = Body::Vote { last_index: Index(0), last_term: Term(0), transfer: true };
    voter.step(Time(1), message(3, 2, 2, vote));
    assert!(grants(&drain(&mut voter, Time(1))));
}

#[test]
fn malformed_appends_change_nothing() {
    let malformed = [
        ("a gap", append((0, 0), vec![entry(2, 1)])),
        ("terms that decrease", append((0, 0), vec![entry(1, 1), entry(2, 0)])),
        ("a term beyond the sender's", append((0, 0), vec![entry(1, 3)])),
        ("an entry older than the one before", append((4, 2), vec![entry(5, 1)])),
    ];
    for (what, body) in malformed {
        let mut follower = three(2);
        follower.step(Time(0), message(1, 2, 2, body));
        assert_eq!(follower.status().last, Index(0), "{what}");
        assert!(drain(&mut follower, Time(0)).is_empty(), "{what} got a response");
    }
}

#[test]
fn misaddressed_messages_are_ignored() {
    let mut follower = three(2);
    follower.step(Time(0), message(1, 7, 9, append((0, 0), vec![entry(1, 9)])));
    follower.step(Time(0), message(2, 2, 9, append((0, 0), vec![entry(1, 9)])));
    assert_eq!((follower.status().last, follower.status().term), (Index(0), Term(0)));
}

#[test]
fn term_above_maximum_is_ignored() {
    let mut raft = three(1);
    let heartbeat = Body::Heartbeat { commit: Index(0), round: Round(1) };
    raft.step(Time(0), message(2, 1, u64::MAX, heartbeat));
    assert_eq!(drain(&mut raft, Time(0)), [], "the message must be ignored");
    let later = raft.next_tick();
    raft.tick(later);
    let asked =
        |message: &Message<Vec<u8>>| matches!(message.body, Body::PreVote { .. }) && message.term == Term(1);
    assert_eq!(drain(&mut raft, later).iter().filter(|message| asked(message)).count(), 2);
}

#[test]
fn stale_append_does_not_truncate_the_log() {
    let mut follower = three(2);
    follower.step(Time(0), message(1, 2, 1, append((0, 0), vec![entry(1, 1), entry(2, 1)])));
    follower.step(Time(0), message(1, 2, 1, append((0, 0), vec![entry(1, 1)])));
    assert_eq!(follower.status().last, Index(2));
}

#[test]
fn truncated_entries_do_not_become_durable_when_their_write_completes() {
    let mut follower = three(2);
    follower.step(Time(0), message(1, 2, 1, append((0, 0), vec![entry(1, 1), entry(2, 1)])));
    let first = follower.ready().expect("entries to write");
    follower.step(Time(0), message(3, 2, 2, append((1, 1), vec![entry(2, 2)])));
    let second = follower.ready().expect("a truncation and an entry to write");
    assert_eq!((second.truncate_after, second.entries.len()), (Some(Index(1)), 1));
    follower.durable(Time(1), first.number);
    assert_eq!(follower.status().durable, Index(1), "the write's second entry was truncated");
    follower.durable(Time(2), second.number);
    assert_eq!(follower.status().durable, Index(2));
}

/// A leader of term 1 in this configuration, elected with all votes.
fn leader(configuration: Configuration) -> Raft<Vec<u8>> {
    let others: Vec<u64> = configuration.all_voters().map(|id| id.0).filter(|id| *id != 1).collect();
    let mut raft = replica(1, configuration);
    raft.campaign(Time(0)).expect("no promise is active");
    drain(&mut raft, Time(0));
    for granted in [Body::PreVoteReply { granted: true }, Body::VoteReply { granted: true }] {
        for from in &others {
            raft.step(Time(0), message(*from, 1, 1, granted.clone()));
        }
        drain(&mut raft, Time(0));
    }
    assert_eq!(raft.status().role, RoleKind::Leader);
    raft
}

fn accepted(from: u64, matched: u64) -> Message<Vec<u8>> {
    let result = AppendResult::Accepted { matched: Index(matched) };
    message(from, 1, 1, Body::AppendReply { round: Round(1), result })
}

#[test]
fn joint_commit_and_lease_need_both_majorities() {
    let mut joint = Configuration::new([1, 2, 3].map(ReplicaId), []);
    joint.voters_outgoing = [1, 4, 5].map(ReplicaId).into();
    let mut raft = leader(joint);
    raft.step(Time(1), accepted(2, 1));
    raft.step(Time(1), accepted(3, 1));
    assert_eq!(
        (raft.status().commit, raft.status().lease_until),
        (Index(0), None),
        "one majority is not enough"
    );
    raft.step(Time(1), accepted(5, 1));
    assert_eq!(raft.status().commit, Index(1));
    assert_eq!(raft.status().lease_until, Some(Time(800 * MILLISECOND)));
}

#[test]
fn invalid_acknowledgements_are_ignored() {
    let mut raft = leader(Configuration::new([1, 2, 3].map(ReplicaId), []));
    raft.step(Time(1), message(2, 1, 1, Body::HeartbeatReply { round: Round(1000) }));
    raft.step(Time(1), accepted(9, 1));
    assert_eq!(raft.status().lease_until, None);
    raft.step(Time(1), accepted(2, 1000));
    assert_eq!(raft.status().commit, Index(0));
}

#[test]
fn leader_limits_pending_proposals_and_reads() {
    let mut config = Config::new(ReplicaId(1));
    config.proposals_pending_max = 3;
    config.reads_pending_max = 1;
    let restored = Restored::first_start(Configuration::new([ReplicaId(1)], []));
    let mut raft: Raft<Vec<u8>> = Raft::new(config, restored, Time(0)).expect("a valid start");
    raft.tick(Time(0));
    let ready = raft.ready().expect("a vote to write");
    raft.durable(Time(0), ready.number);
    // The entry that starts the term counts too.
    assert!(raft.propose(Time(0), vec![1]).is_ok());
    assert!(raft.propose(Time(0), vec![2]).is_ok());
    assert_eq!(raft.propose(Time(0), vec![3]), Err(ProposeError::TooMuchPending));
    assert!(raft.read(Time(0), ReadToken(1)).is_ok());
    assert_eq!(raft.read(Time(0), ReadToken(2)), Err(ReadError::TooMuchPending));
    drain(&mut raft, Time(0));
    assert!(raft.propose(Time(0), vec![4]).is_ok());
    assert!(raft.read(Time(0), ReadToken(3)).is_ok());
}

#[test]
fn unsafe_settings_and_contradictory_state_are_refused() {
    let valid = Config::new(ReplicaId(1));
    let lease = |lease| Config { lease: Some(lease), ..valid.clone() };
    assert_eq!(lease(Duration::from_millis(900)).validate(), Err(ConfigError::LeaseTooLong));
    assert_eq!(lease(Duration::from_millis(899)).validate(), Ok(()));
    let silent = Config { check_quorum: false, ..valid.clone() };
    assert_eq!(silent.validate(), Err(ConfigError::LeaseWithoutCheckQuorum));
    let slow = Config { heartbeat_interval: Duration::from_millis(501), ..valid.clone() };
    assert_eq!(slow.validate(), Err(ConfigError::HeartbeatTooSlow));

    let mut restored = Restored::first_start(Configuration::new([ReplicaId(1)], []));
    restored.applied = Index(1);
    assert!(matches!(
        Raft::<Vec<u8>>::new(valid.clone(), restored, Time(0)),
        Err(ConfigError::Restored { .. })
    ));
    let both = Configuration::new([ReplicaId(1)], [ReplicaId(1)]);
    assert!(matches!(
        Raft::<Vec<u8>>::new(valid, Restored::first_start(both), Time(0)),
        Err(ConfigError::Configuration)
    ));
}

#[test]
fn snapshot_does_not_replace_matching_log() {
    let configuration = Configuration::new((1..=3).map(ReplicaId), []);
    let mut follower = three(2);
    follower.step(Time(0), message(1, 2, 1, append((0, 0), vec![entry(1, 1), entry(2, 1), entry(3, 1)])));
    drain(&mut follower, Time(0));
    let position = Position { index: Index(2), term: Term(1) };
    let meta = SnapshotMeta { position, membership: Membership::first(configuration) };
    assert!(!follower.snapshot_begin(Time(1), &meta), "entry 3 is acknowledged and must stay");
    assert_eq!((follower.status().last, follower.status().commit), (Index(3), Index(2)));
}

#[test]
fn requested_snapshot_must_cover_every_acknowledged_entry() {
    let at = |index| SnapshotMeta {
        position: Position { index: Index(index), term: Term(1) },
        membership: Membership::first(plain()),
    };
    let fourth = || message(1, 2, 1, append((3, 1), vec![entry(4, 1)]));
    let mut follower = three(2);
    follower.step(Time(0), message(1, 2, 1, append((0, 0), vec![entry(1, 1), entry(2, 1), entry(3, 1)])));
    drain(&mut follower, Time(0));
    assert!(!follower.snapshot_begin(Time(1), &at(3)), "it was not requested");
    assert_eq!(follower.await_snapshot(), Index(3));
    follower.step(Time(1), fourth());
    assert!(drain(&mut follower, Time(1)).is_empty());
    assert!(!follower.snapshot_begin(Time(1), &at(2)), "entry 3 is acknowledged and must stay");
    assert!(follower.snapshot_begin(Time(1), &at(3)));
    follower.snapshot_installed(Time(2), at(3));
    follower.step(Time(2), fourth());
    assert_eq!((follower.status().last, follower.status().suspect), (Index(4), None));
}

/// A leader whose followers have its whole log.
fn established_leader(now: Time) -> Raft<Vec<u8>> {
    let mut leader = three(1);
    leader.tick(now);
    drain(&mut leader, now);
    leader.step(now, message(2, 1, 1, Body::PreVoteReply { granted: true }));
    drain(&mut leader, now);
    leader.step(now, message(2, 1, 1, Body::VoteReply { granted: true }));
    drain(&mut leader, now);
    for from in [2, 3] {
        leader.step(now, accepted(from, 1));
    }
    leader
}

/// Such a leader, which then holds back the appends of two entries.
fn leader_with_held_entries(now: Time) -> Raft<Vec<u8>> {
    let mut leader = established_leader(now);
    for _ in 0..2 {
        leader.propose(now, Vec::new()).expect("it leads");
        leader.hold_appends();
        assert_eq!(entries_per_append(&mut leader, now), [0; 0]);
    }
    leader
}

fn entries_per_append(leader: &mut Raft<Vec<u8>>, now: Time) -> Vec<usize> {
    let length = |message: Message<Vec<u8>>| match message.body {
        Body::Append { entries, .. } => Some(entries.len()),
        _ => None,
    };
    drain(leader, now).into_iter().filter_map(length).collect()
}

#[test]
fn held_entries_share_one_append_when_the_hold_ends() {
    let now = Time(10_000 * MILLISECOND);
    let sent_after = |end: fn(&mut Raft<Vec<u8>>, Time)| {
        let mut leader = leader_with_held_entries(now);
        end(&mut leader, now);
        assert!(!leader.holds_appends());
        entries_per_append(&mut leader, now)
    };
    assert_eq!(sent_after(|leader, _| leader.release_appends()), [2, 2]);
    assert_eq!(sent_after(|leader, now| assert!(leader.propose(now, Vec::new()).is_ok())), [3, 3]);
    assert_eq!(sent_after(|leader, now| leader.transfer_leadership(now, ReplicaId(2)).unwrap()), [2, 2]);
    assert_eq!(sent_after(|leader, now| leader.tick(Time(now.0 + 200 * MILLISECOND))), [2, 2]);
}

#[test]
fn only_the_last_proposal_can_be_amended_and_only_until_it_is_handed_out() {
    let now = Time(10_000 * MILLISECOND);
    let mut leader = established_leader(now);
    let extend = |payload: &Vec<u8>| Some([payload, &b"+"[..]].concat());
    let [first, second] = [b"a", b"b"].map(|it| leader.propose(now, it.to_vec()).expect("it leads"));
    let pending_bytes = leader.pending_bytes();
    assert!(!leader.amend(first, extend) && !leader.amend((Term(0), second.1), extend));
    assert!(leader.amend(second, extend));
    assert_eq!(leader.pending_bytes(), pending_bytes + 1);
    let payloads = |message: Message<Vec<u8>>| match message.body {
        Body::Append { entries, .. } => {
            Some(entries.into_iter().flat_map(|it| it.payload).collect::<Vec<_>>())
        }
        _ => None,
    };
    assert_eq!(
        drain(&mut leader, now).into_iter().filter_map(payloads).collect::<Vec<_>>(),
        [b"ab+", b"ab+"]
    );
    assert!(!leader.amend(second, extend), "the followers may have the entry");
    let third = leader.propose(now, Vec::new()).expect("it leads");
    leader.transfer_leadership(now, ReplicaId(2)).unwrap();
    assert!(!leader.amend(third, extend), "a transfer rejects proposals");
}
