//! Message-level tests of suspects: responses that are stale, reordered or from an earlier boot, and joint
//! configurations. `scripts/suspect*.txt` covers the scenarios in which links preserve order.

use std::time::Duration;

use krita_raft::*;

const MILLISECOND: u64 = 1_000_000;

type Sent = Vec<Message<Vec<u8>>>;

fn message(from: u64, to: u64, term: u64, body: Body<Vec<u8>>) -> Message<Vec<u8>> {
    Message { from: ReplicaId(from), to: ReplicaId(to), term: Term(term), body, marks: Marks::default() }
}

fn marked(mut message: Message<Vec<u8>>, marks: Marks) -> Message<Vec<u8>> {
    message.marks = marks;
    message
}

fn plain(voters: u64) -> Configuration {
    Configuration::new((1..=voters).map(ReplicaId), [])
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

/// Makes everything durable at once. Returns the messages sent, and the changes.
fn drain(raft: &mut Raft<Vec<u8>>, now: Time) -> (Sent, Vec<Change>) {
    let (mut sent, mut changes) = (Vec::new(), Vec::new());
    while let Some(ready) = raft.ready() {
        raft.durable(now, ready.number);
        sent.extend(ready.messages);
        sent.extend(ready.messages_after);
        changes.extend(ready.changes);
    }
    (sent, changes)
}

/// A leader of term 1, elected with all votes. The `committers` have acknowledged its first entry.
fn leader(configuration: Configuration, committers: &[u64]) -> Raft<Vec<u8>> {
    let others: Vec<u64> = configuration.all_voters().map(|id| id.0).filter(|id| *id != 1).collect();
    let config = Config::new(ReplicaId(1));
    let mut raft = Raft::new(config, Restored::first_start(configuration), Time(0)).expect("a valid start");
    raft.campaign(Time(0)).expect("no promise is active");
    drain(&mut raft, Time(0));
    for granted in [Body::PreVoteReply { granted: true }, Body::VoteReply { granted: true }] {
        for from in &others {
            raft.step(Time(0), message(*from, 1, 1, granted.clone()));
        }
        drain(&mut raft, Time(0));
    }
    assert_eq!(raft.status().role, RoleKind::Leader);
    for from in committers {
        raft.step(Time(0), accepted(*from, 1));
    }
    drain(&mut raft, Time(0));
    raft
}

fn accepted(from: u64, matched: u64) -> Message<Vec<u8>> {
    let result = AppendResult::Accepted { matched: Index(matched) };
    message(from, 1, 1, Body::AppendReply { round: Round(1), result })
}

fn heartbeat_reply(from: u64, round: u64) -> Message<Vec<u8>> {
    message(from, 1, 1, Body::HeartbeatReply { round: Round(round) })
}

fn suspect(nonce: u64, suspicion_epoch: u64) -> Marks {
    Marks { suspicion_epoch, suspect: Some(SuspectMark { nonce, needs_snapshot: false }), ..Marks::default() }
}

fn echoed(suspicion_epoch: u64) -> Marks {
    Marks { suspicion_epoch, ..Marks::default() }
}

/// The last heal index that the leader sent to `to`.
fn heal_of(sent: &Sent, to: u64) -> Option<Heal> {
    sent.iter().rev().find(|message| message.to == ReplicaId(to)).and_then(|message| message.marks.heal)
}

/// Starts a round, and returns what the leader sends in it.
fn beat(raft: &mut Raft<Vec<u8>>, at: u64) -> Sent {
    let now = Time(at * MILLISECOND);
    raft.tick(now);
    drain(raft, now).0
}

#[test]
fn acknowledgements_from_a_suspect_do_not_commit_entries() {
    let mut raft = leader(plain(3), &[2]);
    raft.propose(Time(1), vec![1]).expect("the replica is the leader");
    drain(&mut raft, Time(1));
    raft.step(Time(2), marked(heartbeat_reply(3, 1), suspect(7, 0)));
    assert!(raft.status().followers[1].suspect);
    raft.step(Time(3), accepted(3, 2));
    assert_eq!(raft.status().commit, Index(1), "a response from before the loss must not count");
    raft.step(Time(4), marked(accepted(3, 2), suspect(7, 1)));
    assert_eq!(raft.status().commit, Index(1), "a suspect's response must not count");
    raft.step(Time(5), accepted(2, 2));
    assert_eq!(raft.status().commit, Index(2));
}

#[test]
fn response_from_before_the_loss_does_not_end_the_healing() {
    let mut raft = leader(plain(3), &[2]);
    raft.propose(Time(1), vec![1]).expect("the replica is the leader");
    drain(&mut raft, Time(1));
    raft.step(Time(2), marked(heartbeat_reply(3, 1), suspect(7, 0)));
    beat(&mut raft, 100);
    raft.step(Time(101 * MILLISECOND), heartbeat_reply(2, 2));
    assert!(heal_of(&beat(&mut raft, 200), 3).is_some());
    raft.step(Time(201 * MILLISECOND), accepted(3, 2));
    assert_eq!(raft.status().commit, Index(1));
    assert!(raft.status().followers[1].suspect);
}

#[test]
fn suspect_cannot_support_a_lease_or_receive_leadership() {
    let mut raft = leader(plain(3), &[3]);
    assert!(raft.status().lease_until.is_some());
    raft.step(Time(2), marked(heartbeat_reply(3, 1), suspect(7, 0)));
    assert_eq!(raft.status().lease_until, None, "the lease relied on the suspect's promise");
    raft.step(Time(2), marked(heartbeat_reply(3, 1), suspect(7, 1)));
    assert_eq!(raft.status().lease_until, None);
    assert_eq!(raft.transfer_leadership(Time(3), ReplicaId(3)), Err(TransferError::Suspect));
}

#[test]
fn healing_requires_all_healthy_voters_to_acknowledge_a_new_round() {
    let mut raft = leader(plain(5), &[2, 3]);
    let begun_before = beat(&mut raft, 100);
    assert!(!begun_before.is_empty());
    raft.step(Time(101 * MILLISECOND), marked(heartbeat_reply(5, 2), suspect(7, 0)));
    for from in [2, 3, 4] {
        raft.step(Time(102 * MILLISECOND), heartbeat_reply(from, 2));
    }
    assert_eq!(heal_of(&beat(&mut raft, 200), 5), None, "round 2 began before the suspicion");
    for from in [2, 3] {
        raft.step(Time(201 * MILLISECOND), heartbeat_reply(from, 3));
    }
    assert_eq!(heal_of(&beat(&mut raft, 300), 5), None, "replica 4 may lead a later term with a lost vote");
    raft.step(Time(301 * MILLISECOND), heartbeat_reply(4, 3));
    assert_eq!(heal_of(&beat(&mut raft, 400), 5), Some(Heal { nonce: 7, through: Index(1) }));
}

#[test]
fn healing_waits_for_commit_in_current_term() {
    let mut raft = leader(plain(3), &[]);
    raft.step(Time(1), marked(heartbeat_reply(3, 1), suspect(7, 0)));
    beat(&mut raft, 100);
    raft.step(Time(101 * MILLISECOND), heartbeat_reply(2, 2));
    assert_eq!(heal_of(&beat(&mut raft, 200), 3), None);
    raft.step(Time(201 * MILLISECOND), accepted(2, 1));
    assert_eq!(heal_of(&beat(&mut raft, 300), 3), Some(Heal { nonce: 7, through: Index(1) }));
}

#[test]
fn suspect_counts_towards_neither_majority_of_a_joint_configuration() {
    let mut joint = Configuration::new([1, 2, 3].map(ReplicaId), []);
    joint.voters_outgoing = [1, 4, 5].map(ReplicaId).into();
    let mut raft = leader(joint, &[]);
    raft.step(Time(1), marked(heartbeat_reply(5, 1), suspect(7, 0)));
    raft.step(Time(2), accepted(2, 1));
    raft.step(Time(2), marked(accepted(5, 1), suspect(7, 1)));
    assert_eq!(raft.status().commit, Index(0), "the outgoing half has only the leader");
    raft.step(Time(3), accepted(4, 1));
    assert_eq!(raft.status().commit, Index(1));
    beat(&mut raft, 100);
    for from in [2, 3] {
        raft.step(Time(101 * MILLISECOND), heartbeat_reply(from, 2));
    }
    assert_eq!(heal_of(&beat(&mut raft, 200), 5), None, "replica 4 has not responded");
    raft.step(Time(201 * MILLISECOND), marked(heartbeat_reply(4, 2), suspect(8, 0)));
    beat(&mut raft, 300);
    for from in [2, 3] {
        raft.step(Time(301 * MILLISECOND), heartbeat_reply(from, 4));
    }
    assert_eq!(heal_of(&beat(&mut raft, 400), 5), None, "the suspects are a majority of the outgoing half");
}

#[test]
fn new_suspicion_restarts_healing() {
    let mut raft = leader(plain(3), &[2]);
    raft.step(Time(1), marked(heartbeat_reply(3, 1), suspect(7, 0)));
    beat(&mut raft, 100);
    raft.step(Time(101 * MILLISECOND), heartbeat_reply(2, 2));
    assert!(heal_of(&beat(&mut raft, 200), 3).is_some());
    raft.step(Time(201 * MILLISECOND), marked(accepted(3, 1), suspect(7, 1)));
    assert_eq!(raft.status().followers[1].matched, Index(1));
    // Replica 3 loses data again after it has received the leader's first suspicion epoch.
    raft.step(Time(202 * MILLISECOND), marked(heartbeat_reply(3, 3), suspect(8, 1)));
    let status = raft.status().followers[1];
    assert_eq!((status.matched, status.suspect), (Index(0), true));
    raft.step(Time(203 * MILLISECOND), marked(heartbeat_reply(3, 3), echoed(1)));
    raft.step(Time(203 * MILLISECOND), marked(heartbeat_reply(3, 3), suspect(7, 1)));
    assert!(raft.status().followers[1].suspect, "responses from between the two losses are stale");
    assert_eq!(heal_of(&beat(&mut raft, 300), 3), None);
    raft.step(Time(301 * MILLISECOND), heartbeat_reply(2, 4));
    assert_eq!(heal_of(&beat(&mut raft, 400), 3).map(|heal| heal.nonce), Some(8));
}

#[test]
fn stale_suspect_mark_is_ignored_after_healing() {
    let mut raft = leader(plain(3), &[2]);
    raft.step(Time(1), marked(heartbeat_reply(3, 1), suspect(7, 0)));
    beat(&mut raft, 100);
    raft.step(Time(101 * MILLISECOND), heartbeat_reply(2, 2));
    beat(&mut raft, 200);
    raft.step(Time(201 * MILLISECOND), marked(heartbeat_reply(3, 3), echoed(1)));
    assert!(!raft.status().followers[1].suspect);
    raft.step(Time(202 * MILLISECOND), marked(heartbeat_reply(3, 2), suspect(7, 1)));
    assert!(!raft.status().followers[1].suspect, "a stale response must be ignored");
    raft.step(Time(203 * MILLISECOND), marked(heartbeat_reply(3, 3), suspect(8, 2)));
    assert!(raft.status().followers[1].suspect, "a new loss must be recorded");
}

/// Returns replica 2 of a group of three. It is in term 2, and its log has three entries that may all be uncommitted.
fn forgetful(boot: u64) -> Raft<Vec<u8>> {
    let mut config = Config::new(ReplicaId(2));
    config.boot = boot;
    let restored = Restored {
        hard_state: HardState { term: Term(2), vote: None, commit: Index(3) },
        terms: vec![TermRun { first: Index(1), term: Term(1) }],
        last: Index(3),
        promised_before: Some(Duration::ZERO),
        suspect: Some(Suspicion::LostWrites),
        ..Restored::first_start(plain(3))
    };
    Raft::new(config, restored, Time(0)).expect("a valid start")
}

fn mark_of(raft: &mut Raft<Vec<u8>>) -> SuspectMark {
    raft.tick(Time(0));
    let (sent, _) = drain(raft, Time(0));
    assert!(sent.iter().all(|message| message.body == Body::Wake), "a suspect sends only Wake");
    sent.first().and_then(|message| message.marks.suspect).expect("a suspect marks its messages")
}

#[test]
fn suspect_commits_only_entries_known_to_match_the_leader() {
    let mut raft = forgetful(1);
    assert_eq!(raft.status().commit, Index(0), "the hard state may be newer than the log");
    let heartbeat = Body::Heartbeat { commit: Index(3), round: Round(9) };
    raft.step(Time(1), message(1, 2, 2, heartbeat.clone()));
    assert_eq!(raft.status().commit, Index(0), "the heartbeat refers to the lost log");
    raft.step(Time(1), message(1, 2, 2, append((1, 1), vec![entry(2, 2)])));
    drain(&mut raft, Time(1));
    raft.step(Time(2), message(1, 2, 2, heartbeat));
    assert_eq!((raft.status().commit, raft.status().last), (Index(2), Index(2)));
}

#[test]
fn suspect_is_healed_when_log_term_and_vote_are_durable() {
    let mut raft = forgetful(1);
    let nonce = mark_of(&mut raft).nonce;
    let heal = |nonce, through| Marks {
        suspicion_epoch: 1,
        heal: Some(Heal { nonce, through: Index(through) }),
        ..Marks::default()
    };
    let first = message(1, 2, 2, append((1, 1), vec![entry(2, 2)]));
    raft.step(Time(1), marked(first, heal(nonce + 1, 2)));
    drain(&mut raft, Time(1));
    assert!(raft.status().suspect.is_some(), "the heal index was for another nonce");
    raft.step(Time(2), marked(message(1, 2, 2, append((2, 2), vec![entry(3, 2)])), heal(nonce, 4)));
    drain(&mut raft, Time(2));
    assert!(raft.status().suspect.is_some(), "entry 4 is missing");
    raft.step(Time(3), message(1, 2, 2, append((3, 2), vec![entry(4, 2)])));
    let entries = raft.ready().expect("an entry to write");
    raft.durable(Time(3), entries.number);
    assert!(raft.status().suspect.is_some(), "no vote is durable in this term yet");
    let vote = raft.ready().expect("a vote to write");
    assert_eq!(vote.hard_state.and_then(|state| state.vote), Some(ReplicaId(1)));
    assert_eq!(raft.status().commit, Index(4));
    raft.durable(Time(4), vote.number);
    let (_, changes) = drain(&mut raft, Time(4));
    assert_eq!(changes, [Change::Healed { term: Term(2) }]);
    raft.step(Time(5), message(1, 2, 2, Body::Heartbeat { commit: Index(4), round: Round(9) }));
    let (sent, _) = drain(&mut raft, Time(5));
    assert_eq!(sent[0].marks, echoed(1), "the response echoes the count, without a suspect mark");
}

#[test]
fn new_term_discards_heal_index() {
    let mut raft = forgetful(1);
    let nonce = mark_of(&mut raft).nonce;
    let heal =
        Marks { suspicion_epoch: 1, heal: Some(Heal { nonce, through: Index(2) }), ..Marks::default() };
    raft.step(Time(1), marked(message(1, 2, 2, append((0, 0), vec![entry(1, 2)])), heal));
    drain(&mut raft, Time(1));
    raft.step(Time(2), message(3, 2, 3, append((1, 2), vec![entry(2, 3)])));
    let (sent, changes) = drain(&mut raft, Time(2));
    assert!(!changes.iter().any(|change| matches!(change, Change::Healed { .. })));
    let reply = sent.last().expect("an acknowledgement");
    assert!(reply.marks.suspect.is_some() && reply.marks.suspicion_epoch == 0);
}

#[test]
fn new_term_discards_matched_index() {
    let mut raft = forgetful(1);
    raft.step(Time(1), message(1, 2, 2, append((0, 0), vec![entry(1, 2), entry(2, 2)])));
    drain(&mut raft, Time(1));
    raft.step(Time(2), message(3, 2, 3, Body::Heartbeat { commit: Index(2), round: Round(1) }));
    assert_eq!((raft.status().commit, raft.status().last), (Index(0), Index(2)));
}

#[test]
fn suspect_does_not_quiesce() {
    let mut raft = forgetful(1);
    raft.step(Time(1), message(1, 2, 2, Body::Quiesce { last_index: Index(3), last_term: Term(1) }));
    let (sent, _) = drain(&mut raft, Time(1));
    assert_eq!(sent.last().map(|message| &message.body), Some(&Body::QuiesceReply { agreed: false }));
    assert_eq!((raft.status().quiesced, raft.status().commit), (false, Index(0)));
}

#[test]
fn suspect_cannot_declare_itself_healed() {
    let mut raft = leader(plain(3), &[2]);
    raft.step(Time(1), marked(heartbeat_reply(3, 1), suspect(7, 0)));
    raft.step(Time(2), marked(heartbeat_reply(3, 1), echoed(1)));
    raft.step(Time(2), marked(accepted(3, 1), echoed(1)));
    let status = raft.status().followers[1];
    assert_eq!((status.suspect, status.matched), (true, Index(0)));
}

#[test]
fn a_suspect_neither_votes_nor_campaigns() {
    let mut raft = forgetful(1);
    let late = Time(10_000 * MILLISECOND);
    let position = |transfer| Body::Vote { last_index: Index(9), last_term: Term(2), transfer };
    raft.step(late, message(1, 2, 3, Body::PreVote { last_index: Index(9), last_term: Term(2) }));
    raft.step(late, message(1, 2, 3, position(false)));
    raft.step(late, message(1, 2, 4, position(true)));
    let (sent, _) = drain(&mut raft, late);
    let granted = [Body::PreVoteReply { granted: true }, Body::VoteReply { granted: true }];
    assert!(sent.len() == 3 && sent.iter().all(|message| !granted.contains(&message.body)));
    raft.step(late, message(1, 2, 4, Body::Heartbeat { commit: Index(0), round: Round(1) }));
    raft.step(late, message(1, 2, 4, Body::TimeoutNow));
    assert_eq!(raft.status().role, RoleKind::Follower);
    assert_eq!(raft.campaign(late), Err(CampaignError::Suspect));
}

#[test]
fn suspicion_nonces_are_unique() {
    let mut nonces = vec![mark_of(&mut forgetful(1)).nonce, mark_of(&mut forgetful(2)).nonce];
    let mut raft = forgetful(3);
    nonces.push(mark_of(&mut raft).nonce);
    raft.become_suspect(Time(1), Suspicion::NeedsSnapshot);
    let (sent, _) = drain(&mut raft, Time(1));
    nonces.push(sent[0].marks.suspect.expect("a suspect marks its messages").nonce);
    nonces.sort_unstable();
    nonces.dedup();
    assert_eq!(nonces.len(), 4);
}

#[test]
fn candidate_ignores_a_vote_requested_before_its_restart() {
    let mut config = Config::new(ReplicaId(1));
    config.boot = 5;
    let mut raft: Raft<Vec<u8>> =
        Raft::new(config, Restored::first_start(plain(3)), Time(0)).expect("a valid start");
    raft.campaign(Time(0)).expect("no promise is active");
    drain(&mut raft, Time(0));
    raft.step(Time(0), message(2, 1, 1, Body::PreVoteReply { granted: true }));
    let (sent, _) = drain(&mut raft, Time(0));
    assert!(sent.iter().all(|message| message.marks.boot_id == 5));
    let vote = |boot_id| {
        marked(message(2, 1, 1, Body::VoteReply { granted: true }), Marks { boot_id, ..Marks::default() })
    };
    raft.step(Time(1), vote(4));
    assert_eq!(raft.status().role, RoleKind::Candidate, "the vote is for an earlier boot");
    raft.step(Time(1), vote(5));
    assert_eq!(raft.status().role, RoleKind::Leader);
}

#[test]
fn vote_reply_echoes_boot_id() {
    let restored = Restored::first_start(plain(3));
    let mut raft: Raft<Vec<u8>> =
        Raft::new(Config::new(ReplicaId(2)), restored, Time(0)).expect("a valid start");
    let request = Body::Vote { last_index: Index(0), last_term: Term(0), transfer: false };
    raft.step(Time(1), marked(message(1, 2, 1, request), Marks { boot_id: 9, ..Marks::default() }));
    let (sent, _) = drain(&mut raft, Time(1));
    assert_eq!((&sent[0].body, sent[0].marks.boot_id), (&Body::VoteReply { granted: true }, 9));
}

#[test]
fn corrupt_replica_accepts_old_snapshot_but_no_appends() {
    let mut raft: Raft<Vec<u8>> =
        Raft::new(Config::new(ReplicaId(2)), Restored::first_start(plain(3)), Time(0))
            .expect("a valid start");
    let entries = (1..=4).map(|index| entry(index, 1)).collect();
    let Body::Append { previous_index, previous_term, entries, round, .. } = append((0, 0), entries) else {
        unreachable!("append builds an Append")
    };
    let body = Body::Append { previous_index, previous_term, commit: Index(4), entries, round };
    raft.step(Time(1), message(1, 2, 1, body));
    drain(&mut raft, Time(1));
    raft.applied(Index(4));
    let position = Position { index: Index(2), term: Term(1) };
    let old = SnapshotMeta { position, membership: Membership::first(plain(3)) };
    assert!(!raft.snapshot_begin(Time(2), &old), "a healthy replica rejects an older snapshot");
    raft.become_suspect(Time(3), Suspicion::NeedsSnapshot);
    raft.step(Time(3), message(1, 2, 1, append((4, 1), vec![entry(5, 1)])));
    let (sent, _) = drain(&mut raft, Time(3));
    assert_eq!(raft.status().last, Index(4));
    assert!(sent.iter().all(|message| message.marks.suspect.is_some_and(|mark| mark.needs_snapshot)));
    assert!(raft.snapshot_begin(Time(4), &old));
    raft.snapshot_installed(Time(5), old.clone());
    let status = raft.status();
    assert_eq!((status.last, status.commit, status.applied), (Index(2), Index(2), Index(2)));
    assert_eq!(status.suspect.map(|suspect| suspect.suspicion), Some(Suspicion::LostWrites));
    raft.step(Time(6), message(1, 2, 1, append((2, 1), vec![entry(3, 1)])));
    drain(&mut raft, Time(6));
    assert_eq!(raft.status().durable, Index(3));
    assert!(!raft.snapshot_begin(Time(7), &old), "the snapshot is already installed");
}

#[test]
fn leader_does_not_resend_a_snapshot_after_a_stale_response() {
    let mut raft = leader(plain(3), &[2]);
    let corrupt = |suspicion_epoch| Marks {
        suspect: Some(SuspectMark { nonce: 7, needs_snapshot: true }),
        suspicion_epoch,
        ..Marks::default()
    };
    raft.step(Time(1), marked(heartbeat_reply(3, 1), corrupt(0)));
    let ready = raft.ready().expect("a snapshot is requested");
    assert_eq!(ready.snapshots, [SnapshotNeeded { to: ReplicaId(3) }]);
    raft.durable(Time(1), ready.number);
    raft.step(Time(2), marked(heartbeat_reply(3, 1), corrupt(1)));
    raft.snapshot_sent(Time(3), ReplicaId(3), Index(1));
    raft.step(Time(4), marked(heartbeat_reply(3, 1), corrupt(1)));
    let mut snapshots = Vec::new();
    while let Some(ready) = raft.ready() {
        raft.durable(Time(4), ready.number);
        snapshots.extend(ready.snapshots);
    }
    assert!(snapshots.is_empty(), "the response predates the installation");
}

#[test]
fn suspect_leader_transfers_leadership_and_fails_pending_reads() {
    let mut raft = leader(plain(3), &[2]);
    raft.read(Time(900 * MILLISECOND), ReadToken(1)).expect("the replica is the leader");
    raft.become_suspect(Time(900 * MILLISECOND), Suspicion::NeedsSnapshot);
    let mut reads = Vec::new();
    let mut sent = Vec::new();
    while let Some(ready) = raft.ready() {
        raft.durable(Time(900 * MILLISECOND), ready.number);
        reads.extend(ready.reads);
        sent.extend(ready.messages);
        assert!(ready.snapshots.is_empty(), "a corrupt state must not be sent");
    }
    assert_eq!(reads, [ReadOutcome::Failed { token: ReadToken(1) }]);
    assert!(sent.iter().any(|message| message.body == Body::TimeoutNow && message.to == ReplicaId(2)));
    assert_eq!(raft.status().role, RoleKind::Follower);
}

/// A surveying suspect in term 2 whose log ends at entry 3, after pre-vote requests as `(from, term, last index)`.
fn after_survey(requests: &[(u64, u64, u64)]) -> (Raft<Vec<u8>>, Vec<Change>) {
    let mut raft = forgetful(1);
    raft.begin_survey();
    for &(from, term, last) in requests {
        raft.step(
            LATE,
            message(from, 2, term, Body::PreVote { last_index: Index(last), last_term: Term(1) }),
        );
    }
    let (_, changes) = drain(&mut raft, LATE);
    (raft, changes)
}

/// A time at which no promise from before the start holds.
const LATE: Time = Time(60_000 * MILLISECOND);

#[test]
fn survey_needs_every_other_voter_in_the_same_term() {
    for incomplete in [(1, 3, 3), (9, 3, 3), (3, 2, 3), (3, 4, 3)] {
        assert_eq!(after_survey(&[(1, 3, 3), incomplete]).1, [], "{incomplete:?}");
    }
    assert_eq!(
        after_survey(&[(1, 3, 3), (3, 3, 2)]).1,
        [Change::Reinstated, Change::Healed { term: Term(2) }]
    );
}

#[test]
fn reinstated_replica_elects_only_a_log_with_the_entries_that_it_may_have_lost() {
    let (mut raft, changes) = after_survey(&[(1, 3, 4), (3, 3, 3)]);
    assert_eq!(changes, [Change::Reinstated]);
    assert_eq!(raft.campaign(LATE), Err(CampaignError::Suspect));
    raft.tick(LATE);
    assert_eq!(raft.status().role, RoleKind::Follower);
    for (from, last, granted) in [(3, 3, false), (1, 4, true)] {
        let request = Body::Vote { last_index: Index(last), last_term: Term(1), transfer: false };
        raft.step(LATE, message(from, 2, 3, request));
        assert_eq!(drain(&mut raft, LATE).0.pop().unwrap().body, Body::VoteReply { granted });
    }
}

#[test]
fn reinstated_replica_is_healed_once_its_durable_log_reaches_the_floor() {
    let (mut raft, _) = after_survey(&[(1, 3, 4), (3, 3, 3)]);
    let healed = Change::Healed { term: Term(3) };
    raft.step(LATE, message(1, 2, 3, Body::Heartbeat { commit: Index(3), round: Round(1) }));
    assert!(!drain(&mut raft, LATE).1.contains(&healed) && raft.status().commit == Index(0));
    raft.step(LATE, message(1, 2, 3, append((3, 1), vec![entry(4, 1)])));
    let ready = raft.ready().expect("the entry must be written");
    assert!(!ready.changes.contains(&healed));
    raft.durable(LATE, ready.number);
    assert!(drain(&mut raft, LATE).1.contains(&healed));
}

#[test]
fn new_suspicion_ends_a_survey() {
    let (mut raft, _) = after_survey(&[(1, 3, 3)]);
    raft.become_suspect(LATE, Suspicion::NeedsSnapshot);
    raft.step(LATE, message(3, 2, 3, Body::PreVote { last_index: Index(3), last_term: Term(1) }));
    assert!(raft.status().suspect.is_some());
}

/// Whether a leader keeps its role for ten seconds, if 2 and 3 become suspect and it then keeps receiving `responses`.
fn keeps_leading(voters: u64, responses: &[Message<Vec<u8>>]) -> bool {
    let mut raft = leader(plain(voters), &[2, 3]);
    for from in [2, 3] {
        raft.step(Time(0), marked(heartbeat_reply(from, 1), suspect(7, 0)));
    }
    for at in (0..10_000).step_by(50) {
        for response in responses {
            raft.step(Time(at * MILLISECOND), response.clone());
        }
        beat(&mut raft, at);
    }
    raft.status().role == RoleKind::Leader
}

fn still_suspect(from: u64) -> Message<Vec<u8>> {
    marked(heartbeat_reply(from, 1), suspect(7, 1))
}

#[test]
fn leader_steps_down_if_it_needs_a_voter_that_has_withdrawn_its_suspicion() {
    assert!(keeps_leading(3, &[still_suspect(2), still_suspect(3)]));
    let withdrawn = marked(heartbeat_reply(2, 1), echoed(1));
    let responses = [withdrawn, still_suspect(3), heartbeat_reply(4, 1), heartbeat_reply(5, 1)];
    assert!(!keeps_leading(3, &responses[..2]));
    assert!(!keeps_leading(5, &responses[..3]), "voter 5 is down");
    assert!(keeps_leading(5, &responses));
}

#[test]
fn leader_steps_down_only_for_a_survey_that_can_succeed() {
    let request = |from, nonce| {
        let body = Body::PreVote { last_index: Index(1), last_term: Term(1) };
        marked(message(from, 1, 2, body), suspect(nonce, 1))
    };
    let responses = |nonce| [still_suspect(2), still_suspect(3), request(2, 7), request(3, nonce)];
    assert!(!keeps_leading(3, &responses(7)));
    assert!(keeps_leading(3, &responses(6)), "the survey of 3 was for an earlier suspicion");
}

#[test]
fn heartbeats_do_not_hide_a_survey_from_the_leader() {
    for (mut raft, surveys) in [(after_survey(&[]).0, true), (forgetful(1), false)] {
        raft.step(LATE, message(1, 2, 2, Body::Heartbeat { commit: Index(0), round: Round(1) }));
        let (sent, _) = drain(&mut raft, LATE);
        let request = sent.iter().find(|message| matches!(message.body, Body::PreVote { .. }));
        assert_eq!(request.is_some_and(|request| request.marks.suspect.is_some()), surveys);
    }
}
