//! Fuzzes what nodes and servers send: frames, gossip and Raft messages.

use bytes::{Bytes, BytesMut};
use krita_net::gossip::{
    Body, Cluster, ClusterId, Gossip, Message as GossipMessage, NodeUuid, Options, Page, Profile, Start,
};
use krita_node::parsers::{self, Payload};
use krita_proto::frame::{self, BODY_BYTES_MAX, Flags, FrameKind, FrameReader, HEADER_BYTES};
use krita_proto::v1;
use krita_raft::{Config, Configuration, Index, Membership, Raft, ReplicaId, Restored, Term, Time};
use krita_runtime::Instant;
use kritaclient::protocol::connection::{Connection, Greeting};
use kritaclient::protocol::message::Request;
use prost::Message;

const SECOND: u64 = 1_000_000_000;

/// Encodes the message as a frame.
pub(crate) fn framed(kind: FrameKind, message: &impl Message) -> Vec<u8> {
    let mut out = BytesMut::new();
    frame::encode_message(&mut out, kind, Flags::default(), 7, message).expect("examples are short");
    out.to_vec()
}

/// Decodes frames that arrive in chunks. The first byte selects the chunk size.
pub fn frames(input: &[u8]) {
    let Some((piece, bytes)) = input.split_first() else { return };
    let mut reader = FrameReader::new(BODY_BYTES_MAX);
    for piece in bytes.chunks(usize::from(*piece) * 8 + 1) {
        reader.feed(piece);
        loop {
            match reader.next_frame() {
                Ok(Some(frame)) => assert!(frame.body.len() + HEADER_BYTES <= bytes.len()),
                Ok(None) => break,
                Err(error) if error.recoverable().is_some() => {}
                Err(_) => return,
            }
        }
        // The reader must not allocate for an announced length before the bytes arrive.
        assert!(reader.buffer_bytes() <= (2 << 20) + 2 * bytes.len(), "{}", reader.buffer_bytes());
    }
}

/// A request followed by a response, in several chunk sizes.
pub fn frame_examples() -> Vec<Vec<u8>> {
    let put = v1::Put { key: "a".into(), value: "1".into(), ..Default::default() };
    let reply = v1::GetReply { found: true, value: vec![7; 300].into(), version: 4, ..Default::default() };
    let both = [framed(FrameKind::Put, &put), framed(FrameKind::GetReply, &reply)].concat();
    [0, 3, 255].map(|piece| [&[piece], &both[..]].concat()).to_vec()
}

fn gossiping() -> Gossip {
    let cluster = Cluster { name: "demo".into(), id: Some(ClusterId([9; 16])) };
    let profile = Profile { node_id: "one".into(), address: "one:8080".into(), ..Profile::default() };
    let start = Start { cluster, uuid: NodeUuid([1; 16]), profile, incarnation: 1, seed: 1 };
    Gossip::new(Instant::from_nanoseconds(0), Options::default(), start).expect("the profile is valid")
}

/// Delivers a gossip message repeatedly, over a few seconds.
pub fn gossip(input: &[u8]) {
    let Ok(message) = v1::Gossip::decode(input) else { return };
    let Ok(message) = GossipMessage::from_wire(message) else { return };
    let again = GossipMessage::from_wire(message.to_wire()).expect("an encoded value decodes");
    assert_eq!(again, message, "the message round-trips");
    let mut gossip = gossiping();
    let from = message.sender.uuid;
    for second in 1..4 {
        let now = Instant::from_nanoseconds(second * SECOND);
        // A rejection is a valid outcome.
        drop(gossip.step(now, from, message.clone()));
        gossip.tick(now);
        assert!(gossip.take_messages().len() < 1000);
        gossip.take_events();
    }
}

/// Example inputs: one gossip message of each kind.
pub fn gossip_examples() -> Vec<Vec<u8>> {
    let (node, sequence) = (NodeUuid([3; 16]), 5);
    let mut sender = gossiping().own().clone();
    sender.uuid = NodeUuid([2; 16]);
    let bodies = [
        Body::News,
        Body::Ping { sequence, target: Some(NodeUuid([1; 16])) },
        Body::Ack { sequence, on_behalf_of: Some(node) },
        Body::PingFor { sequence, target: node, address: "three:8080".into() },
        Body::Nack { sequence },
        Body::NotHere { sequence },
        Body::Exchange { sequence, wanted: Some(Page { after: None }), records: vec![sender.clone()] },
        Body::ExchangeReply { sequence, next: Some(node), records: vec![sender.clone()] },
        Body::WitnessRequest { sequence, subject: node, incarnation: 1 },
        Body::WitnessReply { sequence, subject: node, incarnation: 1, concurs: true },
    ];
    let message = |body| GossipMessage {
        cluster_name: "demo".into(),
        cluster_id: Some(ClusterId([9; 16])),
        sender: sender.clone(),
        news: vec![sender.clone()],
        vitals: Vec::new(),
        body,
    };
    bodies.into_iter().map(|body| message(body).to_wire().encode_to_vec()).collect()
}

/// Reports everything as durable and applied at once. Log reads and snapshots always fail.
fn settle(raft: &mut Raft<Payload>, now: Time) {
    while let Some(ready) = raft.ready() {
        raft.durable(now, ready.number);
        raft.applied(ready.apply_through);
        ready.log_loads.iter().for_each(|load| raft.log_load_failed(now, load.to));
        ready.snapshots.iter().for_each(|needed| raft.snapshot_failed(now, needed.to));
    }
}

/// Delivers a burst of Raft messages to a new replica, first as a follower and then as a candidate.
pub fn raft(input: &[u8]) {
    let messages = parsers::raft_burst(&Bytes::copy_from_slice(input));
    let restored = || Restored::first_start(Configuration::new((1..=3).map(ReplicaId), []));
    for leads in [false, true] {
        let mut now = Time(0);
        let mut raft = Raft::new(Config::new(ReplicaId(1)), restored(), now).expect("a valid start");
        if leads {
            raft.campaign(now).expect("the group has no leader");
            settle(&mut raft, now);
        }
        for message in &messages {
            now = Time(now.0 + SECOND / 20);
            let mut message = message.clone();
            message.to = ReplicaId(1);
            // The node checks each message's sender, so use only the other replicas' IDs.
            message.from = ReplicaId(2 + message.from.0 % 2);
            raft.step(now, message);
            settle(&mut raft, now);
            raft.tick(now);
            settle(&mut raft, now);
        }
        // Advance the time far enough for elections to start.
        for _ in 0..if messages.is_empty() { 0 } else { 10 } {
            now = Time(now.0 + SECOND);
            raft.tick(now);
            settle(&mut raft, now);
        }
    }
}

/// Example inputs: elections, appends, and the responses that a leader receives.
pub fn raft_examples() -> Vec<Vec<u8>> {
    use v1::raft_message::Body as Wire;
    let entry = |kind, payload: Vec<u8>| v1::RaftEntry { term: 2, kind, payload: payload.into() };
    let joint = Configuration::new([1, 2, 4].map(ReplicaId), [ReplicaId(3)]);
    let append = |previous_index, previous_term, entries| {
        Wire::Append(v1::RaftAppend { previous_index, previous_term, commit: 1, entries, round: 1 })
    };
    let accepted = v1::RaftAppendReply { accepted: true, matched: 1, round: 1, ..Default::default() };
    let rejected = v1::RaftAppendReply { rejected_index: 1, ..Default::default() };
    let asked = v1::RaftVote { last_index: 5, last_term: 2, transfer: false };
    let bursts = [
        vec![Wire::PreVote(asked), Wire::Vote(asked)],
        vec![
            append(0, 0, vec![entry(1, vec![]), entry(0, vec![7; 9])]),
            append(2, 2, vec![entry(2, joint.encode())]),
        ],
        vec![
            Wire::PreVoteReply(v1::RaftVoteReply { granted: true }),
            Wire::VoteReply(v1::RaftVoteReply { granted: true }),
        ],
        vec![
            Wire::PreVoteReply(v1::RaftVoteReply { granted: true }),
            Wire::VoteReply(v1::RaftVoteReply { granted: true }),
            Wire::AppendReply(accepted),
            Wire::AppendReply(rejected),
            Wire::HeartbeatReply(v1::RaftHeartbeatReply { round: 1 }),
            Wire::QuiesceReply(v1::RaftQuiesceReply { agreed: true }),
        ],
        vec![
            Wire::Heartbeat(v1::RaftHeartbeat { commit: 0, round: 1 }),
            Wire::Quiesce(v1::RaftQuiesce { last_index: 0, last_term: 0 }),
            Wire::Wake(v1::RaftWake {}),
            Wire::TimeoutNow(v1::RaftTimeoutNow {}),
        ],
    ];
    let message = |term, body| v1::RaftMessage {
        shard: 1,
        from: 2,
        to: 1,
        term,
        body: Some(body),
        suspect: Some(v1::RaftSuspect { nonce: 3, needs_snapshot: false }),
        ..Default::default()
    };
    let burst = |messages| v1::RaftBurst { messages, ..Default::default() }.encode_to_vec();
    let sound = bursts.into_iter().map(|bodies| bodies.into_iter().map(|body| message(2, body)).collect());
    let ends = [u64::MAX / 2, u64::MAX - 2, u64::MAX].into_iter().flat_map(|end| {
        [1, end].into_iter().flat_map(move |term| extreme_messages(end).map(|bodies| (term, bodies)))
    });
    let extreme = ends.map(|(term, bodies)| bodies.into_iter().map(|body| message(term, body)).collect());
    sound.chain(extreme).map(burst).collect()
}

/// Messages with extreme numbers, which no correct node sends.
fn extreme_messages(end: u64) -> [Vec<v1::raft_message::Body>; 4] {
    use v1::raft_message::Body as Wire;
    let vote = v1::RaftVote { last_index: end, last_term: end, transfer: true };
    let granted = v1::RaftVoteReply { granted: true };
    let entry = v1::RaftEntry { term: end, kind: 0, payload: "a".into() };
    let append = |previous_index, entries| v1::RaftAppend {
        previous_index,
        previous_term: previous_index.min(end),
        commit: end,
        entries,
        round: end,
    };
    let accepted = v1::RaftAppendReply { accepted: true, matched: end, round: end, ..Default::default() };
    let rejected = v1::RaftAppendReply {
        rejected_index: end,
        hint_index: end,
        hint_term: end,
        round: end,
        ..Default::default()
    };
    [
        vec![Wire::PreVote(vote), Wire::Vote(vote), Wire::TimeoutNow(v1::RaftTimeoutNow {})],
        vec![Wire::PreVoteReply(granted), Wire::VoteReply(granted), Wire::AppendReply(accepted)],
        vec![
            Wire::AppendReply(rejected),
            Wire::HeartbeatReply(v1::RaftHeartbeatReply { round: end }),
            Wire::QuiesceReply(v1::RaftQuiesceReply { agreed: true }),
        ],
        vec![
            Wire::Heartbeat(v1::RaftHeartbeat { commit: end, round: end }),
            Wire::Append(append(0, vec![entry.clone()])),
            Wire::Append(append(end, vec![])),
            Wire::Append(append(end - 2, vec![entry])),
            Wire::Quiesce(v1::RaftQuiesce { last_index: end, last_term: end }),
        ],
    ]
}

/// Decodes a group's members, as entries, checkpoints and snapshots store them.
pub fn membership(input: &[u8]) {
    if let Some(configuration) = Configuration::decode(input) {
        assert_eq!(configuration.encode(), input, "the encoding is canonical");
    }
    if let Some(membership) = Membership::decode(input) {
        assert_eq!(membership.encode(), input, "the encoding is canonical");
    }
}

/// Example inputs: simple and joint Raft configurations.
pub fn membership_examples() -> Vec<Vec<u8>> {
    let plain = Configuration::new((1..=3).map(ReplicaId), [ReplicaId(9)]);
    let mut joint = plain.clone();
    joint.voters_outgoing = [4, 5, 6].map(ReplicaId).into();
    let set_by = krita_raft::Position { index: Index(7), term: Term(2) };
    let later = Membership { configuration: joint.clone(), set_by };
    vec![plain.encode(), joint.encode(), later.encode()]
}

/// Feeds a server's bytes to a client that has sent a few requests.
pub fn server(input: &[u8]) {
    let greeting = Greeting {
        cluster_name: "demo".into(),
        token: String::new(),
        core: None,
        client_name: "any".into(),
        guarded: false,
    };
    let mut connection = Connection::new(&greeting);
    let mut has_sent = false;
    for piece in input.chunks(4096) {
        let mut rest = piece;
        while !rest.is_empty() {
            let space = connection.space();
            let length = space.len().min(rest.len());
            space[..length].copy_from_slice(&rest[..length]);
            connection.received(length);
            rest = &rest[length..];
        }
        loop {
            match connection.next_event() {
                Ok(Some(_)) if !has_sent => {
                    has_sent = true;
                    for request in requests() {
                        // The send may fail, because the server may have announced a tiny frame limit.
                        drop(connection.send(&request, None));
                    }
                }
                Ok(Some(_)) => {}
                Ok(None) => break,
                Err(_) => return,
            }
        }
    }
}

fn requests() -> [Request; 5] {
    [
        Request::Put(v1::Put { key: "a".into(), value: "1".into(), ..Default::default() }),
        Request::Get(v1::Get { key: "a".into(), ..Default::default() }),
        Request::Scan(v1::Scan { shard: 1, ..Default::default() }),
        Request::Batch(v1::Batch { shard: 1, ..Default::default() }),
        Request::ClusterStatus(v1::ClusterStatus::default()),
    ]
}

/// A handshake response followed by responses to the requests, and a rejected handshake.
pub fn server_examples() -> Vec<Vec<u8>> {
    let answer = |kind, correlation, message: &dyn Fn(&mut BytesMut)| {
        let mut body = BytesMut::new();
        message(&mut body);
        let mut out = BytesMut::new();
        frame::encode_body(&mut out, kind, Flags::default(), correlation, &body).expect("examples are short");
        out.to_vec()
    };
    let hello =
        v1::HelloReply { protocol_version: 1, frame_bytes_max: 1 << 20, cores: 2, ..Default::default() };
    let hello = answer(FrameKind::HelloReply, 1, &|out| hello.encode_raw(out));
    let written = v1::WriteReply { version: 3, ..Default::default() };
    let got = v1::GetReply { found: true, value: "1".into(), version: 3, ..Default::default() };
    let item = v1::ScanItem { key: "a".into(), value: "1".into(), version: 3, ..v1::ScanItem::default() };
    let page = v1::ScanReply { items: vec![item], ..Default::default() };
    let error = v1::Error { code: 5, message: "no".into(), ..Default::default() };
    let answers = [
        answer(FrameKind::WriteReply, 2, &|out| written.encode_raw(out)),
        answer(FrameKind::GetReply, 3, &|out| got.encode_raw(out)),
        answer(FrameKind::ScanReply, 4, &|out| page.encode_raw(out)),
        answer(FrameKind::Error, 5, &|out| error.encode_raw(out)),
    ];
    vec![[&hello[..], &answers.concat()].concat(), answer(FrameKind::Error, 1, &|out| error.encode_raw(out))]
}
