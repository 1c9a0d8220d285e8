//! Converts between `krita_raft::Message` and the bytes of a `krita.v1.RaftMessage`, and between many messages and a
//! `krita.v1.RaftBurst`.
//!
//! The codec is written by hand, because each put causes four messages. It takes a third fewer instructions than
//! prost's types, and the tests compare the two. Most message bodies are only a few numeric fields, numbered from 1;
//! see [`numbers_of`].

use bytes::{Bytes, BytesMut};
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_raft::{
    AppendResult, Body, Entry, EntryKind, Heal, Index, Marks, Message, ReplicaId, Round, SuspectMark, Term,
};
use prost::Message as _;

use self::fields::{FieldBuffer, Fields, Value, bytes_length, fixed_length, number_length, numbers};

mod fields;

pub(crate) use self::fields::Malformed;

/// An entry's payload: an encoded command, shared and never copied.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Payload(pub Bytes);

impl krita_raft::Payload for Payload {
    fn length(&self) -> usize {
        self.0.len()
    }

    fn from_bytes(bytes: Vec<u8>) -> Self {
        Self(Bytes::from(bytes))
    }

    fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

/// One message of one group, as a burst carries it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GroupMessage {
    /// The shard whose Raft group the message belongs to.
    pub shard: ShardNumber,
    /// The Raft message.
    pub message: Message<Payload>,
}

/// Payloads below this size are copied out of their frame.
const UNPINNED_BYTES: usize = 16 * 1024;

/// The field of a `RaftBurst` that has the messages.
const MESSAGES: u32 = 1;

// The estimated size of a message in bytes, and the maximum number of messages for which decoding a burst reserves
// capacity.
const MESSAGE_BYTES: usize = 32;
const MESSAGES_EXPECTED_MAX: usize = 64;

// The fields of a `RaftMessage`. The body is one of PRE_VOTE to WAKE.
const SHARD: u32 = 1;
const FROM: u32 = 2;
const TO: u32 = 3;
const TERM: u32 = 4;
const PRE_VOTE: u32 = 5;
const PRE_VOTE_REPLY: u32 = 6;
const VOTE: u32 = 7;
const VOTE_REPLY: u32 = 8;
const APPEND: u32 = 9;
const APPEND_REPLY: u32 = 10;
const HEARTBEAT: u32 = 11;
const HEARTBEAT_REPLY: u32 = 12;
const TIMEOUT_NOW: u32 = 13;
const QUIESCE: u32 = 14;
const QUIESCE_REPLY: u32 = 15;
const WAKE: u32 = 16;
const LIFE: u32 = 17;
const DOUBTS: u32 = 18;
const SUSPECT: u32 = 19;
const HEAL: u32 = 20;

/// The field of a `RaftAppend` that has the entries. Its other fields are numbers.
const ENTRIES: u32 = 4;

/// The field of a `RaftEntry` that has the payload. It follows two numbers.
const PAYLOAD: u32 = 3;

/// The field of a `RaftMessage` that holds this body, and the values of the body's own fields 1 to 6.
fn numbers_of(body: &Body<Payload>) -> (u32, [u64; 6]) {
    match *body {
        Body::PreVote { last_index, last_term } => (PRE_VOTE, [last_index.0, last_term.0, 0, 0, 0, 0]),
        Body::PreVoteReply { granted } => (PRE_VOTE_REPLY, [granted.into(), 0, 0, 0, 0, 0]),
        Body::Vote { last_index, last_term, transfer } => {
            (VOTE, [last_index.0, last_term.0, transfer.into(), 0, 0, 0])
        }
        Body::VoteReply { granted } => (VOTE_REPLY, [granted.into(), 0, 0, 0, 0, 0]),
        Body::Append { previous_index, previous_term, commit, round, .. } => {
            (APPEND, [previous_index.0, previous_term.0, commit.0, 0, round.0, 0])
        }
        Body::AppendReply { round, result: AppendResult::Accepted { matched } } => {
            (APPEND_REPLY, [1, matched.0, 0, 0, 0, round.0])
        }
        Body::AppendReply {
            round,
            result: AppendResult::Rejected { rejected_index, hint_index, hint_term },
        } => (APPEND_REPLY, [0, 0, rejected_index.0, hint_index.0, hint_term.0, round.0]),
        Body::Heartbeat { commit, round } => (HEARTBEAT, [commit.0, round.0, 0, 0, 0, 0]),
        Body::HeartbeatReply { round } => (HEARTBEAT_REPLY, [round.0, 0, 0, 0, 0, 0]),
        Body::TimeoutNow => (TIMEOUT_NOW, [0; 6]),
        Body::Quiesce { last_index, last_term } => (QUIESCE, [last_index.0, last_term.0, 0, 0, 0, 0]),
        Body::QuiesceReply { agreed } => (QUIESCE_REPLY, [agreed.into(), 0, 0, 0, 0, 0]),
        Body::Wake => (WAKE, [0; 6]),
    }
}

/// The inverse of [`numbers_of`], except for appends. `None`: the body is from a newer version.
fn body_of(field: u32, numbers: [u64; 6]) -> Option<Body<Payload>> {
    let [first, second, third, fourth, fifth, sixth] = numbers;
    let (last_index, last_term) = (Index(first), Term(second));
    Some(match field {
        PRE_VOTE => Body::PreVote { last_index, last_term },
        PRE_VOTE_REPLY => Body::PreVoteReply { granted: first != 0 },
        VOTE => Body::Vote { last_index, last_term, transfer: third != 0 },
        VOTE_REPLY => Body::VoteReply { granted: first != 0 },
        APPEND_REPLY => {
            let result = match first {
                0 => AppendResult::Rejected {
                    rejected_index: Index(third),
                    hint_index: Index(fourth),
                    hint_term: Term(fifth),
                },
                _ => AppendResult::Accepted { matched: Index(second) },
            };
            Body::AppendReply { round: Round(sixth), result }
        }
        HEARTBEAT => Body::Heartbeat { commit: Index(first), round: Round(second) },
        HEARTBEAT_REPLY => Body::HeartbeatReply { round: Round(first) },
        TIMEOUT_NOW => Body::TimeoutNow,
        QUIESCE => Body::Quiesce { last_index, last_term },
        QUIESCE_REPLY => Body::QuiesceReply { agreed: first != 0 },
        WAKE => Body::Wake,
        _ => return None,
    })
}

fn entries_of(body: &Body<Payload>) -> &[Entry<Payload>] {
    if let Body::Append { entries, .. } = body { entries } else { &[] }
}

/// The values of fields 1 and 2 of a `RaftEntry`.
fn entry_numbers(entry: &Entry<Payload>) -> [u64; 2] {
    [entry.term.0, kind_number(entry.kind).into()]
}

fn numbers_length(numbers: &[u64]) -> usize {
    (1..).zip(numbers).map(|(field, number)| number_length(field, *number)).sum()
}

fn entry_length(entry: &Entry<Payload>) -> usize {
    let payload = entry.payload.0.len();
    numbers_length(&entry_numbers(entry)) + if payload == 0 { 0 } else { bytes_length(PAYLOAD, payload) }
}

fn body_length(body: &Body<Payload>) -> usize {
    let entries = entries_of(body).iter().map(|entry| bytes_length(ENTRIES, entry_length(entry)));
    numbers_length(&numbers_of(body).1) + entries.sum::<usize>()
}

fn suspect_length(mark: SuspectMark) -> usize {
    fixed_length(1, mark.nonce) + number_length(2, mark.needs_snapshot.into())
}

fn heal_length(heal: Heal) -> usize {
    fixed_length(1, heal.nonce) + number_length(2, heal.through.0)
}

impl GroupMessage {
    /// The encoded length of the `RaftMessage`, given the encoded length of its body.
    fn length(&self, body_bytes: usize) -> usize {
        let Message { from, to, term, body, marks } = &self.message;
        numbers_length(&[self.shard.0.into(), from.0, to.0, term.0])
            + bytes_length(numbers_of(body).0, body_bytes)
            + fixed_length(LIFE, marks.boot_id)
            + number_length(DOUBTS, marks.suspicion_epoch)
            + marks.suspect.map_or(0, |mark| bytes_length(SUSPECT, suspect_length(mark)))
            + marks.heal.map_or(0, |heal| bytes_length(HEAL, heal_length(heal)))
    }

    /// Appends the `RaftMessage`, in field order.
    fn put(&self, out: &mut BytesMut, body_bytes: usize) {
        let Message { from, to, term, body, marks } = &self.message;
        let (field, numbers) = numbers_of(body);
        let mut buffer = FieldBuffer::new();
        buffer.number(SHARD, self.shard.0.into());
        buffer.number(FROM, from.0);
        buffer.number(TO, to.0);
        buffer.number(TERM, term.0);
        buffer.begin_bytes(field, body_bytes);
        let (before, after) = numbers.split_at(ENTRIES as usize - 1);
        (1..).zip(before).for_each(|(field, number)| buffer.number(field, *number));
        for entry in entries_of(body) {
            buffer.begin_bytes(ENTRIES, entry_length(entry));
            (1..).zip(entry_numbers(entry)).for_each(|(field, number)| buffer.number(field, number));
            if !entry.payload.0.is_empty() {
                buffer.begin_bytes(PAYLOAD, entry.payload.0.len());
            }
            out.extend_from_slice(buffer.take());
            out.extend_from_slice(&entry.payload.0);
        }
        (ENTRIES..).zip(after).for_each(|(field, number)| buffer.number(field, *number));
        buffer.fixed(LIFE, marks.boot_id);
        buffer.number(DOUBTS, marks.suspicion_epoch);
        if let Some(mark) = marks.suspect {
            buffer.begin_bytes(SUSPECT, suspect_length(mark));
            buffer.fixed(1, mark.nonce);
            buffer.number(2, mark.needs_snapshot.into());
        }
        if let Some(heal) = marks.heal {
            buffer.begin_bytes(HEAL, heal_length(heal));
            buffer.fixed(1, heal.nonce);
            buffer.number(2, heal.through.0);
        }
        out.extend_from_slice(buffer.take());
    }

    /// Decodes a `RaftMessage` that is part of `frame`. `None` if this version does not know its kind or shape.
    /// Dropping it is safe, because Raft tolerates lost messages.
    fn read(frame: &Bytes, bytes: &[u8]) -> Result<Option<Self>, Malformed> {
        let (mut head, mut found, mut marks) = ([0; 4], None, Marks::default());
        let mut fields = Fields(bytes);
        while let Some((field, value)) = fields.next()? {
            match (field, value) {
                (SHARD..=TERM, Value::Number(number)) => head[field as usize - 1] = number,
                (PRE_VOTE..=WAKE, Value::Bytes(body)) => found = Some((field, body)),
                (LIFE, Value::Number(life)) => marks.boot_id = life,
                (DOUBTS, Value::Number(doubts)) => marks.suspicion_epoch = doubts,
                (SUSPECT, Value::Bytes(mark)) => {
                    let [nonce, needs_snapshot] = numbers(mark)?;
                    marks.suspect = Some(SuspectMark { nonce, needs_snapshot: needs_snapshot != 0 });
                }
                (HEAL, Value::Bytes(heal)) => {
                    let [nonce, through] = numbers(heal)?;
                    marks.heal = Some(Heal { nonce, through: Index(through) });
                }
                (SHARD..=HEAL, _) => return Err(Malformed),
                // A field from a newer version.
                (_, _) => {}
            }
        }
        let body = match found {
            None => None,
            Some((APPEND, append)) => read_append(frame, append)?,
            Some((field, body)) => body_of(field, numbers(body)?),
        };
        let [shard, from, to, term] = head;
        // Protobuf truncates a varint to the field's width.
        let shard = shard as u32;
        let message =
            |body| Message { from: ReplicaId(from), to: ReplicaId(to), term: Term(term), body, marks };
        Ok(body.map(|body| Self { shard: ShardNumber(shard), message: message(body) }))
    }
}

fn read_append(frame: &Bytes, append: &[u8]) -> Result<Option<Body<Payload>>, Malformed> {
    let (mut numbers, mut entries) = ([0; 5], Vec::new());
    let mut fields = Fields(append);
    while let Some((field, value)) = fields.next()? {
        match (field, value) {
            (ENTRIES, Value::Bytes(entry)) => match read_entry(frame, entry)? {
                Some(entry) => entries.push(entry),
                None => return Ok(None),
            },
            (1..=3 | 5, Value::Number(number)) => numbers[field as usize - 1] = number,
            (1..=5, _) => return Err(Malformed),
            (_, _) => {}
        }
    }
    let [previous_index, previous_term, commit, _, round] = numbers;
    // Indexes come from a peer: their sum must not overflow.
    if previous_index.checked_add(entries.len() as u64 + 1).is_none() {
        return Ok(None);
    }
    // `entries` comes first in the zip, so that the range is not advanced past the last entry, where it could overflow.
    for (entry, index) in entries.iter_mut().zip(previous_index + 1..) {
        entry.index = Index(index);
    }
    Ok(Some(Body::Append {
        previous_index: Index(previous_index),
        previous_term: Term(previous_term),
        commit: Index(commit),
        entries,
        round: Round(round),
    }))
}

/// Decodes a `RaftEntry`, which does not include its index. `None`: its kind is from a newer version.
fn read_entry(frame: &Bytes, entry: &[u8]) -> Result<Option<Entry<Payload>>, Malformed> {
    let (mut term, mut kind, mut payload) = (Term(0), 0, Payload::default());
    let mut fields = Fields(entry);
    while let Some((field, value)) = fields.next()? {
        match (field, value) {
            (1, Value::Number(number)) => term = Term(number),
            (2, Value::Number(number)) => kind = number as u32,
            (PAYLOAD, Value::Bytes(bytes)) => payload = Payload(unpinned(frame, bytes)),
            (1..=PAYLOAD, _) => return Err(Malformed),
            (_, _) => {}
        }
    }
    Ok(kind_of(kind).map(|kind| Entry { term, index: Index(0), kind, payload }))
}

/// Copies a small payload out of its frame. It may stay in memory for a long time, and would pin the whole frame.
fn unpinned(frame: &Bytes, payload: &[u8]) -> Bytes {
    match payload.len() < UNPINNED_BYTES {
        true => Bytes::copy_from_slice(payload),
        false => frame.slice_ref(payload),
    }
}

/// The number of an entry's kind, in messages and on disk.
pub fn kind_number(kind: EntryKind) -> u8 {
    match kind {
        EntryKind::Command => 0,
        EntryKind::TermStart => 1,
        EntryKind::Configuration => 2,
    }
}

/// The inverse of [`kind_number`]; `None` for an unknown number.
pub fn kind_of(number: u32) -> Option<EntryKind> {
    match number {
        0 => Some(EntryKind::Command),
        1 => Some(EntryKind::TermStart),
        2 => Some(EntryKind::Configuration),
        _ => None,
    }
}

/// A message that is queued for the next burst.
pub struct Queued {
    message: GroupMessage,
    /// The encoded lengths of the `RaftMessage` and of its body.
    bytes: usize,
    body_bytes: usize,
}

impl Queued {
    /// Computes the encoded lengths of the message.
    pub fn new(message: GroupMessage) -> Self {
        let body_bytes = body_length(&message.message.body);
        Self { bytes: message.length(body_bytes), body_bytes, message }
    }

    /// The encoded length of the message in a burst.
    pub fn length(&self) -> usize {
        bytes_length(MESSAGES, self.bytes)
    }

    /// The shard, if this is an append, with or without entries. One shard's appends should stay in order.
    pub fn appending_shard(&self) -> Option<ShardNumber> {
        matches!(self.message.message.body, Body::Append { .. }).then_some(self.message.shard)
    }

    fn put(&self, out: &mut BytesMut) {
        let mut buffer = FieldBuffer::new();
        buffer.begin_bytes(MESSAGES, self.bytes);
        out.extend_from_slice(buffer.take());
        self.message.put(out, self.body_bytes);
    }
}

/// The encoded length of a burst. `header` is a `RaftBurst` without messages.
pub fn burst_length(header: &v1::RaftBurst, messages: &[Queued]) -> usize {
    header.encoded_len() + messages.iter().map(Queued::length).sum::<usize>()
}

/// Appends a burst.
pub fn put_burst(out: &mut BytesMut, header: &v1::RaftBurst, messages: &[Queued]) {
    header.encode_raw(out);
    messages.iter().for_each(|message| message.put(out));
}

/// Decodes a frame's body. Returns the burst's header and its messages separately.
pub fn read_burst(frame: &Bytes) -> Result<(v1::RaftBurst, Vec<GroupMessage>), Malformed> {
    let mut header = v1::RaftBurst::default();
    let mut messages = Vec::with_capacity((frame.len() / MESSAGE_BYTES).min(MESSAGES_EXPECTED_MAX));
    let mut fields = Fields(frame);
    // Prost decodes the header fields, in one call for each run of header fields between two messages.
    let mut between = fields.0;
    loop {
        let before = fields.0;
        let next = fields.next()?;
        if !matches!(next, None | Some((MESSAGES, _))) {
            continue;
        }
        let chunk = &between[..between.len() - before.len()];
        if !chunk.is_empty() {
            header.merge(chunk).map_err(|_| Malformed)?;
        }
        between = fields.0;
        match next {
            None => return Ok((header, messages)),
            Some((_, Value::Bytes(message))) => messages.extend(GroupMessage::read(frame, message)?),
            Some((_, Value::Number(_))) => return Err(Malformed),
        }
    }
}

#[cfg(test)]
mod tests;
