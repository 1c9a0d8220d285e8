//! Checks that the handwritten codec agrees with prost's code for the published `.proto` file.

use krita_proto::v1::raft_message::Body as Wire;

use super::*;

const PAYLOAD_BYTES: [usize; 4] = [0, 7, 200, UNPINNED_BYTES];

fn append(entries: Vec<Entry<Payload>>) -> Body<Payload> {
    Body::Append {
        previous_index: Index(7),
        previous_term: Term(2),
        commit: Index(6),
        entries,
        round: Round(u64::MAX),
    }
}

fn entries() -> Vec<Entry<Payload>> {
    let kinds = [EntryKind::TermStart, EntryKind::Command, EntryKind::Configuration, EntryKind::Command];
    let numbered = (8..).zip(kinds).zip(PAYLOAD_BYTES);
    let entry = |((index, kind), length)| Entry {
        term: Term(300),
        index: Index(index),
        kind,
        payload: Payload(Bytes::from(vec![index as u8; length])),
    };
    numbered.map(entry).collect()
}

/// Every kind of body, with its equivalent in the published schema.
fn bodies() -> Vec<(Body<Payload>, Wire)> {
    let (last_index, last_term) = (Index(1 << 40), Term(3));
    let vote = |transfer| v1::RaftVote { last_index: 1 << 40, last_term: 3, transfer };
    let wire_entries = entries().into_iter().map(|entry| v1::RaftEntry {
        term: 300,
        kind: u32::from(kind_number(entry.kind)),
        payload: entry.payload.0,
    });
    let wire_append =
        |entries| v1::RaftAppend { previous_index: 7, previous_term: 2, commit: 6, entries, round: u64::MAX };
    let rejected =
        AppendResult::Rejected { rejected_index: Index(5), hint_index: Index(4), hint_term: Term(1) };
    let wire_rejected = v1::RaftAppendReply {
        rejected_index: 5,
        hint_index: 4,
        hint_term: 1,
        round: 128,
        ..Default::default()
    };
    let accepted = AppendResult::Accepted { matched: Index(127) };
    let wire_accepted = v1::RaftAppendReply { accepted: true, matched: 127, ..Default::default() };
    vec![
        (Body::PreVote { last_index, last_term }, Wire::PreVote(vote(false))),
        (Body::PreVoteReply { granted: true }, Wire::PreVoteReply(v1::RaftVoteReply { granted: true })),
        (Body::Vote { last_index, last_term, transfer: true }, Wire::Vote(vote(true))),
        (Body::VoteReply { granted: false }, Wire::VoteReply(v1::RaftVoteReply { granted: false })),
        (append(entries()), Wire::Append(wire_append(wire_entries.collect()))),
        (append(Vec::new()), Wire::Append(wire_append(Vec::new()))),
        (Body::AppendReply { round: Round(128), result: rejected }, Wire::AppendReply(wire_rejected)),
        (Body::AppendReply { round: Round(0), result: accepted }, Wire::AppendReply(wire_accepted)),
        (
            Body::Heartbeat { commit: Index(9), round: Round(5) },
            Wire::Heartbeat(v1::RaftHeartbeat { commit: 9, round: 5 }),
        ),
        (Body::HeartbeatReply { round: Round(5) }, Wire::HeartbeatReply(v1::RaftHeartbeatReply { round: 5 })),
        (Body::TimeoutNow, Wire::TimeoutNow(v1::RaftTimeoutNow {})),
        (
            Body::Quiesce { last_index, last_term },
            Wire::Quiesce(v1::RaftQuiesce { last_index: 1 << 40, last_term: 3 }),
        ),
        (Body::QuiesceReply { agreed: true }, Wire::QuiesceReply(v1::RaftQuiesceReply { agreed: true })),
        (Body::Wake, Wire::Wake(v1::RaftWake {})),
    ]
}

/// Messages of every kind, with and without [`Marks`], and their equivalents in the published schema.
fn messages() -> (Vec<GroupMessage>, Vec<v1::RaftMessage>) {
    let marks = [
        Marks::default(),
        Marks {
            boot_id: u64::MAX,
            suspicion_epoch: 7,
            suspect: Some(SuspectMark { nonce: 1 << 63, needs_snapshot: true }),
            heal: Some(Heal { nonce: 9, through: Index(1 << 40) }),
        },
        Marks { suspect: Some(SuspectMark { nonce: 0, needs_snapshot: false }), ..Marks::default() },
    ];
    let bodies = bodies();
    let all = bodies.iter().flat_map(|body| marks.iter().map(move |marks| (body, marks)));
    let pair = |((body, wire), marks): (&(Body<Payload>, Wire), &Marks)| {
        let (from, to, term) = (ReplicaId(1 << 36 | 4 << 16 | 1), ReplicaId(4 << 16 | 2), Term(3));
        let message = Message { from, to, term, body: body.clone(), marks: *marks };
        let wire = v1::RaftMessage {
            shard: 4,
            from: from.0,
            to: to.0,
            term: 3,
            body: Some(wire.clone()),
            life: marks.boot_id,
            doubts: marks.suspicion_epoch,
            suspect: marks
                .suspect
                .map(|mark| v1::RaftSuspect { nonce: mark.nonce, needs_snapshot: mark.needs_snapshot }),
            heal: marks.heal.map(|heal| v1::RaftHeal { nonce: heal.nonce, through: heal.through.0 }),
        };
        (GroupMessage { shard: ShardNumber(4), message }, wire)
    };
    all.map(pair).unzip()
}

fn header() -> v1::RaftBurst {
    let logs = vec![v1::LogMark { log: 1, nonce: 2, sequence: 3 }, v1::LogMark::default()];
    v1::RaftBurst { from_core: 3, boot_id: 1 << 60, free_bytes: 1 << 40, logs, ..Default::default() }
}

fn burst_of(messages: Vec<GroupMessage>) -> Bytes {
    let queued: Vec<Queued> = messages.into_iter().map(Queued::new).collect();
    let mut bytes = BytesMut::new();
    put_burst(&mut bytes, &header(), &queued);
    assert_eq!(bytes.len(), burst_length(&header(), &queued), "the computed length is exact");
    bytes.freeze()
}

#[test]
fn encoding_matches_prost() {
    let (messages, expected) = messages();
    for (message, expected) in messages.iter().zip(&expected) {
        let mut bytes = BytesMut::new();
        let queued = Queued::new(message.clone());
        message.put(&mut bytes, queued.body_bytes);
        assert_eq!(bytes, expected.encode_to_vec(), "{expected:?}");
        assert_eq!(queued.bytes, bytes.len());
    }
    let burst = v1::RaftBurst::decode(burst_of(messages)).expect("prost reads it");
    assert_eq!(burst, v1::RaftBurst { messages: expected, ..header() });
}

#[test]
fn burst_decodes_in_any_field_order() {
    let (messages, expected) = messages();
    assert_eq!(read_burst(&burst_of(messages.clone())), Ok((header(), messages.clone())));
    let by_prost = Bytes::from(v1::RaftBurst { messages: expected, ..header() }.encode_to_vec());
    assert_eq!(read_burst(&by_prost), Ok((header(), messages)));
}

#[test]
fn only_large_payloads_pin_their_frame() {
    let message = Message {
        from: ReplicaId(1),
        to: ReplicaId(2),
        term: Term(3),
        body: append(entries()),
        marks: Marks::default(),
    };
    let frame = burst_of(vec![GroupMessage { shard: ShardNumber(4), message }]);
    let (_, messages) = read_burst(&frame).expect("it was just written");
    let within = |entry: &Entry<Payload>| frame.as_ptr_range().contains(&entry.payload.0.as_ptr());
    let kept: Vec<bool> = entries_of(&messages[0].message.body).iter().map(within).collect();
    assert_eq!(kept, [false, false, false, true]);
}

#[test]
fn unknown_fields_and_messages_are_skipped() {
    let unknown = |wire: v1::RaftMessage| {
        let burst = v1::RaftBurst { messages: vec![wire], ..header() };
        read_burst(&Bytes::from(burst.encode_to_vec()))
    };
    assert_eq!(unknown(v1::RaftMessage::default()), Ok((header(), Vec::new())), "no body");
    let entry = |kind| v1::RaftEntry { kind, ..Default::default() };
    let append = |previous_index, kind| v1::RaftMessage {
        body: Some(Wire::Append(v1::RaftAppend {
            previous_index,
            entries: vec![entry(kind)],
            ..Default::default()
        })),
        ..Default::default()
    };
    assert_eq!(unknown(append(1, 3)), Ok((header(), Vec::new())), "an entry of another kind");
    assert_eq!(unknown(append(u64::MAX, 0)), Ok((header(), Vec::new())), "the index would overflow");
    let last = unknown(append(u64::MAX - 2, 0)).expect("it is well formed").1;
    assert_eq!(
        entries_of(&last[0].message.body)[0].index,
        Index(u64::MAX - 1),
        "the highest index that has a successor"
    );
    let (messages, _) = messages();
    let mut bytes = burst_of(messages[..1].to_vec()).to_vec();
    // Fields 100 to 103: a varint, eight bytes, four bytes, and a string.
    bytes.extend([0xa0, 0x06, 0x80, 0x01]);
    bytes.extend([0xa9, 0x06, 1, 2, 3, 4, 5, 6, 7, 8]);
    bytes.extend([0xb5, 0x06, 1, 2, 3, 4]);
    bytes.extend([0xba, 0x06, 2, b'a', b'b']);
    assert_eq!(read_burst(&Bytes::from(bytes)), Ok((header(), messages[..1].to_vec())));
}

#[test]
fn corrupt_bytes_never_panic() {
    let (messages, _) = messages();
    let small = |message: &GroupMessage| Queued::new(message.clone()).bytes < 100;
    let intact = burst_of(messages.into_iter().filter(small).collect()).to_vec();
    for length in 0..intact.len() {
        let cut = Bytes::copy_from_slice(&intact[..length]);
        let (by_prost, by_hand) = (v1::RaftBurst::decode(cut.clone()), read_burst(&cut));
        assert_eq!(by_prost.is_ok(), by_hand.is_ok(), "cut to {length} bytes");
    }
    let mut refused = 0;
    for position in 0..intact.len() * 8 {
        let mut corrupt = intact.clone();
        corrupt[position / 8] ^= 1 << (position % 8);
        refused += usize::from(read_burst(&Bytes::from(corrupt)).is_err());
    }
    assert!(refused > intact.len(), "{refused} of {} flipped bits were detected", intact.len() * 8);
}
