//! Tests of sessions by slice, and of their transfer. `crate::tests` covers a single table.

use super::*;
use crate::OperationOutcome;

const NOW: u64 = 1_000_000;

fn request(session: u64, sequence: u64) -> RequestId {
    RequestId { session, sequence, lowest_unacknowledged: 1, register_until_ms: NOW + REGISTER_WINDOW_MAX_MS }
}

/// The outcome of a successful write that consists of `operations` add operations.
fn applied(version: u64, operations: usize) -> Outcome {
    Outcome::Applied(vec![OperationOutcome { version, existed: false, sum: Some(1) }; operations])
}

/// Submits a write, whose outcome is `new` unless it is a retry. Returns the response to the client.
fn write_with(sessions: &mut Sessions, slice: u32, request: RequestId, now_ms: u64, new: Outcome) -> Outcome {
    let Outcome::Applied(results) = &new else { panic!("the tests write successfully") };
    let incoming = SessionRequest {
        request,
        slice: SliceNumber(slice),
        result_bytes: 19 + 9 * results.len(),
        digest: 0,
    };
    match sessions.admit(incoming, now_ms, true) {
        Ok(()) => {
            sessions.remember(incoming, results[0].version, &new);
            new
        }
        Err(outcome) => outcome,
    }
}

fn write(sessions: &mut Sessions, slice: u32, request: RequestId, now_ms: u64, version: u64) -> Outcome {
    write_with(sessions, slice, request, now_ms, applied(version, 1))
}

fn assert_round_trip(sessions: &Sessions, now_ms: u64) {
    let mut out = BytesMut::new();
    sessions.encode(&mut out);
    assert_eq!(out.len(), sessions.encoded_bytes());
    assert!(Sessions::decode(&mut ByteReader::new(&out), now_ms).as_ref() == Ok(sessions));
}

/// Copies slice 1, and returns the number of chunks.
fn transfer(
    source: &Sessions,
    target: &mut Sessions,
    owned: Option<RangeInclusive<SliceNumber>>,
    now_ms: u64,
) -> usize {
    let (mut cursor, mut chunks) = (Some(SessionCursor::START), 0);
    while let Some(start) = cursor {
        let (chunk, next) = source.export(SliceNumber(1)..=SliceNumber(1), start, now_ms);
        let chunk = SessionChunk::decode(chunk.as_bytes().clone()).unwrap();
        target.import(&chunk, owned.clone(), now_ms).unwrap();
        (cursor, chunks) =
            (next.map(|next| SessionCursor::from_bytes(&next.to_bytes()).unwrap()), chunks + 1);
    }
    assert_round_trip(target, now_ms);
    chunks
}

#[test]
fn same_request_id_has_a_separate_outcome_in_each_slice() {
    let (mut source, mut target) = (Sessions::default(), Sessions::default());
    write(&mut source, UNSLICED.0, request(7, 1), NOW, 10);
    source.assign_to(SliceNumber(1));
    write(&mut target, 2, request(7, 1), NOW, 20);
    transfer(&source, &mut target, Some(SliceNumber(2)..=SliceNumber(2)), NOW);
    assert_eq!(write(&mut target, 1, request(7, 1), NOW, 30), applied(10, 1));
    assert_eq!(write(&mut target, 2, request(7, 1), NOW, 30), applied(20, 1));
    for slice in [1, 2] {
        assert_eq!(write(&mut target, slice, request(7, 2), NOW, 40), applied(40, 1));
    }
    target.retain(Some(SliceNumber(2)..=SliceNumber(2)));
    assert_eq!((target.knows(SliceNumber(1), 7), target.knows(SliceNumber(2), 7)), (false, true));
    assert_round_trip(&target, NOW);
}

#[test]
fn merged_session_has_all_outcomes_and_the_higher_watermark() {
    let (mut source, mut target) = (Sessions::default(), Sessions::default());
    write(&mut target, 1, request(7, 1), NOW, 10);
    write(&mut target, 1, request(7, 2), NOW, 20);
    write(&mut source, 1, RequestId { lowest_unacknowledged: 2, ..request(7, 3) }, NOW, 30);
    transfer(&source, &mut target, Some(SliceNumber(1)..=SliceNumber(1)), NOW);
    let answers = [1, 2, 3, 4].map(|sequence| write(&mut target, 1, request(7, sequence), NOW, 40));
    assert_eq!(answers, [Outcome::SessionUnknown, applied(20, 1), applied(30, 1), applied(40, 1)]);
}

#[test]
fn write_forgotten_by_one_shard_is_not_reapplied_after_a_merge() {
    let (mut forgetful, mut busy) = (Sessions::default(), Sessions::default());
    let later = NOW + SESSION_TTL_MS + 1;
    write(&mut forgetful, 1, request(7, 1), NOW, 10);
    write(&mut busy, 1, request(7, 2), NOW, 20);
    write(&mut busy, 1, request(7, 3), later - 1, 30);
    assert_eq!(write(&mut forgetful, 1, request(7, 1), later, 40), Outcome::SessionUnknown);
    for (source, mut target) in [(&forgetful, busy.clone()), (&busy, forgetful.clone())] {
        transfer(source, &mut target, Some(SliceNumber(1)..=SliceNumber(1)), later);
        assert_eq!(write(&mut target, 1, request(7, 1), later, 50), Outcome::SessionUnknown);
        assert_eq!(write(&mut target, 1, request(7, 2), later, 50), applied(20, 1));
    }
}

#[test]
fn merge_discards_both_outcomes_of_two_writes_with_the_same_id_and_slice() {
    let (mut source, mut target) = (Sessions::default(), Sessions::default());
    write(&mut source, 1, request(7, 1), NOW, 10);
    write(&mut target, 1, request(7, 1), NOW, 20);
    transfer(&source, &mut target, Some(SliceNumber(1)..=SliceNumber(1)), NOW);
    assert_eq!(write(&mut target, 1, request(7, 1), NOW, 30), Outcome::SessionUnknown);
}

fn one_large_session() -> Sessions {
    let mut sessions = Sessions::default();
    for sequence in 1..=7 {
        write_with(&mut sessions, 1, request(7, sequence), NOW, applied(sequence, 10_000));
    }
    sessions
}

#[test]
fn large_session_is_exported_in_several_chunks() {
    let (mut source, mut target) = (one_large_session(), Sessions::default());
    assert_eq!(transfer(&source, &mut target, None, NOW), 3);
    source.record_transfer(NOW);
    assert!(source == target);
}

#[test]
fn session_evicted_between_two_transfer_chunks_is_marked_closed() {
    let (first, next) =
        one_large_session().export(SliceNumber(1)..=SliceNumber(1), SessionCursor::START, NOW);
    let (second, _) = one_large_session().export(SliceNumber(1)..=SliceNumber(1), next.unwrap(), NOW);
    let (empty, _) = Sessions::default().export(SliceNumber(1)..=SliceNumber(1), next.unwrap(), NOW);
    for chunks in [&[first, empty][..], &[second]] {
        let mut target = Sessions::default();
        chunks.iter().for_each(|chunk| target.import(chunk, None, NOW).unwrap());
        assert_eq!(write(&mut target, 1, request(7, 7), NOW, 99), Outcome::SessionUnknown);
    }
}

#[test]
fn session_limit_of_a_slice_applies_to_writes_but_not_to_imports() {
    let (mut source, mut target, count) = (Sessions::default(), Sessions::default(), SESSIONS_MAX as u64);
    for session in 1..=count {
        write(&mut source, 1, request(session, 1), NOW, 10);
    }
    assert_eq!(write(&mut source, 1, request(count + 1, 1), NOW, 20), Outcome::SessionsFull);
    assert_eq!(write(&mut source, 2, request(count + 1, 1), NOW, 20), applied(20, 1));
    write(&mut target, 1, request(count + 2, 1), NOW, 30);
    assert!(transfer(&source, &mut target, Some(SliceNumber(1)..=SliceNumber(1)), NOW) > 1);
    assert_eq!(target.len(), SESSIONS_MAX + 1);
}

#[test]
fn a_shard_at_its_byte_limit_rejects_writes_until_a_session_is_idle() {
    let mut sessions = Sessions::default();
    write(&mut sessions, 1, request(7, 1), NOW, 10);
    // Simulates the full tables of other slices.
    sessions.table_bytes += ADMITTED_BYTES_MAX - sessions.encoded_bytes() - 40;
    assert_eq!(write(&mut sessions, 2, request(8, 1), NOW, 20), Outcome::SessionsFull);
    let later = NOW + IDLE_MS + 1;
    let new = RequestId { register_until_ms: later, ..request(8, 1) };
    assert_eq!(write(&mut sessions, 2, new, later, 20), applied(20, 1));

    sessions.table_bytes = SESSIONS_BYTES_MAX;
    let (chunk, _) = one_large_session().export(SliceNumber(1)..=SliceNumber(1), SessionCursor::START, NOW);
    assert_eq!(sessions.import(&chunk, None, later), Err(SessionLimitReached));
    assert!(sessions.knows(SliceNumber(2), 8));
}

#[test]
fn writes_to_one_slice_remove_the_expired_session_table_of_another() {
    let mut sessions = Sessions::default();
    write(&mut sessions, 1, request(7, 1), NOW, 10);
    let later = NOW + SESSION_TTL_MS + 1;
    for sequence in 1..=3 {
        write(&mut sessions, 2, RequestId { register_until_ms: later, ..request(8, sequence) }, later, 20);
    }
    assert_eq!((sessions.tables.len(), sessions.knows(SliceNumber(1), 7)), (1, false));
}

#[test]
fn corrupt_chunks_cause_no_panic() {
    let mut source = Sessions::default();
    for (slice, session) in [(1, 7), (1, 8), (2, 7)] {
        write(&mut source, slice, request(session, 1), NOW, 10);
    }
    let (chunk, _) = source.export(SliceNumber(1)..=SliceNumber(2), SessionCursor::START, NOW);
    for (position, byte) in (0..chunk.as_bytes().len()).flat_map(|at| [0, 1, 0xff].map(|byte| (at, byte))) {
        let mut bytes = chunk.as_bytes().to_vec();
        bytes[position] = byte;
        if let Ok(chunk) = SessionChunk::decode(bytes.into()) {
            let (mut target, now_ms) = (source.clone(), chunk.log_time_ms().max(NOW));
            target.import(&chunk, Some(SliceNumber(1)..=SliceNumber(2)), now_ms).unwrap();
            assert_round_trip(&target, now_ms);
        }
    }
}
