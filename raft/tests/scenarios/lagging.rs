//! How far a follower falls behind under a steady load, if its responses take time.

use std::collections::VecDeque;

use krita_raft::{
    AppendResult, Body, Config, Configuration, Index, Message, Raft, ReplicaId, Restored, Term, Time,
};

const IDS: [ReplicaId; 3] = [ReplicaId(1), ReplicaId(2), ReplicaId(3)];

/// Proposes one entry per millisecond, and returns how many committed ones the slower follower lacks.
/// The followers respond at once at first, and then cycle through these delays.
fn final_lag(seconds: u64, delays_ms: [&[u64]; 2]) -> u64 {
    let reply = |from, body| Message { from, to: IDS[0], term: Term(1), body, marks: Default::default() };
    let config = Config { pre_vote: false, ..Config::new(IDS[0]) };
    let mut leader = Raft::new(config, Restored::first_start(Configuration::new(IDS, [])), Time(0)).unwrap();
    leader.campaign(Time(0)).unwrap();
    let mut links = [VecDeque::from([(1, Body::VoteReply { granted: true })]), VecDeque::new()];
    let mut delays_ms = delays_ms.map(|it| it.iter().cycle());
    for ms in 0..seconds * 1_000 {
        let now = Time(ms * 1_000_000);
        for (link, from) in links.iter_mut().zip(&IDS[1..]) {
            while let Some((_, body)) = link.pop_front_if(|(due_ms, _)| *due_ms <= ms) {
                leader.step(now, reply(*from, body));
            }
        }
        if leader.is_leader() {
            leader.propose(now, vec![0u8; 200]).unwrap();
        }
        while let Some(ready) = leader.ready() {
            leader.durable(now, ready.number);
            for Message { to, body, .. } in ready.messages {
                let Body::Append { previous_index, entries, round, .. } = body else { continue };
                let result =
                    AppendResult::Accepted { matched: Index(previous_index.0 + entries.len() as u64) };
                let follower = usize::from(to == IDS[2]);
                let delay_ms = if ms < 100 { 0 } else { *delays_ms[follower].next().unwrap() };
                links[follower].push_back((ms + delay_ms, Body::AppendReply { round, result }));
            }
        }
    }
    let status = leader.status();
    assert!(status.commit.0 > (seconds - 1) * 1_000, "the quorum keeps up");
    status.followers.iter().map(|it| status.commit.0 - it.matched.0).max().unwrap()
}

#[test]
fn follower_keeps_up_if_all_nodes_are_busy() {
    let lag = final_lag(3, [&[60], &[90]]);
    assert!(lag < 100, "{lag}");
}

#[test]
fn backlog_stays_at_the_leader_if_only_one_node_is_busy() {
    let lag = final_lag(3, [&[1], &[90]]);
    assert!(lag > 2_000, "{lag}");
}

#[test]
fn follower_with_lasting_and_uneven_delays_catches_up() {
    let cases: [[&[u64]; 2]; 3] =
        [[&[30], &[70, 70, 70, 70, 150, 150]], [&[200, 500], &[500, 300, 450]], [&[2], &[60, 60, 60, 5]]];
    for delays_ms in cases {
        let lag = final_lag(20, delays_ms);
        assert!(lag < 500, "{delays_ms:?}: {lag}");
    }
}
