//! Properties of the command's codec.

use krita_proto::sharding::ShardNumber;
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;

use super::regions::is_write;
use super::step::TransactionId;
use super::*;

fn any_condition() -> impl Strategy<Value = Condition> {
    prop_oneof![Just(Condition::None), any::<u64>().prop_map(Condition::IfVersion)]
}

fn any_command() -> impl Strategy<Value = WriteCommand> {
    let change = (any_condition(), prop::option::of(vec(any::<u8>(), 0..300)));
    let operations = btree_map(vec(any::<u8>(), 1..40), change, 1..8);
    let (format, scope) =
        (FORMAT_VERSION..=FORMAT_HAS_DIGEST, any::<(u64, u64)>().prop_map(|(a, b)| HashRange::new(a, b)));
    (any::<u64>(), any::<[u64; 4]>(), operations, format, scope).prop_map(
        |(log_time_ms, request, operations, format, scope)| {
            let [session, sequence, lowest_unacknowledged, register_until_ms] = request;
            let request = RequestId { session, sequence, lowest_unacknowledged, register_until_ms };
            let operations = operations.into_iter().map(|(key, (condition, value))| match value {
                Some(value) => Operation::put(key.into(), value.into(), condition),
                None => Operation::delete(key.into(), condition),
            });
            let command =
                WriteCommand::new(log_time_ms, request, operations.collect()).expect("within the limits");
            scope.into_iter().fold(command.in_old_format(format), WriteCommand::with_scope)
        },
    )
}

fn key(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

fn one(operation: Operation) -> Result<WriteCommand, CommandError> {
    WriteCommand::new(0, RequestId::default(), vec![operation])
}

#[test]
fn search_without_decoding_rules_out_only_keys_that_are_not_written() {
    let encode =
        |operations, step| WriteCommand::of_step(0, RequestId::default(), operations, step).unwrap().encode();
    let operations = vec![
        Operation::put(key("put"), key("value"), Condition::None),
        Operation::check(key("checked"), 1),
        Operation::delete(key("deleted"), Condition::None),
    ];
    let payload = encode(operations, Step::Prepare(TransactionId::default()));
    for (wanted, expected) in [("put", false), ("checked", true), ("deleted", false), ("other", true)] {
        assert_eq!(writes_only_other_keys(&payload, &|it| it == wanted.as_bytes()), expected, "{wanted}");
    }
    assert!(!writes_only_other_keys(&payload[..HEADER_BYTES + 40], &|_| false), "the check is truncated");
    let span = span::Span::of(&[(key("a"), 1), (key("c"), 2)]).unwrap();
    assert!(!writes_only_other_keys(&encode(Vec::new(), Step::DeleteSpan(span)), &|_| false));
}

#[test]
fn encoding_matches_the_documented_layout() {
    let request = RequestId { session: 2, sequence: 3, lowest_unacknowledged: 4, register_until_ms: 5 };
    let operations = vec![
        Operation::put(key("k"), key("value"), Condition::IfVersion(6)),
        Operation::delete(key("gone"), Condition::None),
    ];
    let command = WriteCommand::new(1, request, operations).expect("valid");
    let bytes = command.encode();
    let mut expected = vec![1u8, 1];
    for number in [1u64, 2, 3, 4, 5] {
        expected.extend_from_slice(&number.to_le_bytes());
    }
    expected.extend_from_slice(&[2, 0]);
    expected.extend_from_slice(&[1, 1, 6, 0, 0, 0, 0, 0, 0, 0, 1, 0]);
    expected.extend_from_slice(b"k");
    expected.extend_from_slice(&[5, 0, 0, 0]);
    expected.extend_from_slice(&crc32fast::hash(b"\x01\0\0\0kvalue").to_le_bytes());
    expected.extend_from_slice(b"value");
    expected.extend_from_slice(&[2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 4, 0]);
    expected.extend_from_slice(b"gone");
    assert_eq!(bytes, expected);
    expected[0] = 2;
    assert_eq!(command.clone().in_old_format(2).encode(), expected);
    expected[0] = 3;
    assert_eq!(command.in_old_format(3).encode(), expected);
}

fn add() -> Operation {
    Operation::add(key("n"), krita_proto::counter::Addition::new(-2, Some(1), None))
}

#[test]
fn add_encoding_matches_the_documented_layout() {
    let mut expected = vec![4, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, b'n'];
    expected.extend([-2, 1, i64::MAX].into_iter().flat_map(i64::to_le_bytes));
    assert_eq!(one(add()).expect("valid").encode()[HEADER_BYTES..], expected);
}

#[test]
fn compaction_finds_a_put_after_an_add() {
    let operations = vec![add(), Operation::put(key("k"), key("value"), Condition::None)];
    let command = WriteCommand::new(0, RequestId::default(), operations).expect("valid");
    let offsets: Vec<u32> = regions_of(&command.encode()).iter().map(|region| region.offset).collect();
    assert_eq!(offsets, [command.operations()[1].action.value().expect("a put").payload_offset()]);
}

#[test]
fn stores_values_is_true_for_puts_and_adds_but_not_for_deletes() {
    let put = Operation::put(key("k"), key("value"), Condition::None);
    for (operation, stores) in
        [(put, true), (add(), true), (Operation::delete(key("k"), Condition::None), false)]
    {
        assert_eq!(operation.action.stores_value(), stores);
        assert_eq!(stores_values(&one(operation).expect("valid").encode()), stores);
    }
}

#[test]
fn fast_path_accepts_only_intact_puts() {
    for condition in [Condition::None, Condition::IfVersion(6)] {
        let sound = one(Operation::put(key("key"), key("value"), condition)).expect("valid").encode();
        assert!(is_sound_put(&sound), "a plain put takes the fast path");
        let agrees = |payload: Vec<u8>| {
            let payload = Bytes::from(payload);
            let is_intact =
                WriteCommand::decode(&payload).is_ok_and(|command| command.verify_values().is_ok());
            assert!(is_intact || !is_sound_put(&payload), "{payload:?}");
        };
        for position in 0..sound.len() * 8 {
            let mut corrupt = sound.to_vec();
            corrupt[position / 8] ^= 1 << (position % 8);
            agrees(corrupt);
        }
        (0..sound.len()).for_each(|length| agrees(sound[..length].to_vec()));
        agrees([&sound[..], b"more"].concat());
    }
    let delete = one(Operation::delete(key("key"), Condition::None)).expect("valid").encode();
    assert!(!is_sound_put(&delete), "only a put takes the fast path");
}

#[test]
fn fast_path_accepts_only_intact_steps() {
    let transaction = TransactionId::default();
    for (step, scope) in [
        (Step::Prepare(transaction), None),
        (Step::Decide { transaction, others: vec![ShardNumber(2)], above: 4 }, Some(HashRange::at(9))),
        (Step::Finish { transaction, decision: step::Decision::Commit { version: 8 } }, None),
    ] {
        let put = Operation::put(key("key"), key("value"), Condition::IfVersion(6));
        let command = WriteCommand::of_step(1, RequestId::default(), vec![put], step).expect("valid");
        let command = scope.into_iter().fold(command, WriteCommand::with_scope);
        let sound = command.clocked().encode();
        assert!(is_sound_step(&sound), "a step with one put takes the fast path");
        let agrees = |payload: Vec<u8>| {
            let payload = Bytes::from(payload);
            let is_intact =
                WriteCommand::decode(&payload).is_ok_and(|command| command.verify_values().is_ok());
            assert!(is_intact || !is_sound_step(&payload), "{payload:?}");
        };
        for position in 0..sound.len() * 8 {
            let mut corrupt = sound.to_vec();
            corrupt[position / 8] ^= 1 << (position % 8);
            agrees(corrupt);
        }
        (0..sound.len()).for_each(|length| agrees(sound[..length].to_vec()));
        agrees([&sound[..], b"more"].concat());
    }
}

#[test]
fn newer_formats_are_distinguished_from_corruption() {
    let bytes = one(Operation::delete(key("k"), Condition::None)).expect("valid").encode();
    let with = |position: usize, byte: u8| {
        let mut bytes = bytes.to_vec();
        bytes[position] = byte;
        WriteCommand::decode(&bytes.into()).expect_err("altered")
    };
    assert_eq!(with(0, 4), CommandError::UnknownFormat(4));
    assert_eq!(with(1, 3), CommandError::UnknownKind(3));
    assert_eq!(with(44, 9), CommandError::UnknownOperation { operation: 0, kind: 9 });
    assert_eq!(with(45, 5), CommandError::UnknownCondition { operation: 0, condition: 5 });
    assert_eq!(with(46, 1), CommandError::StrayVersion(0));
    assert_eq!(with(42, 0), CommandError::TrailingBytes(13));
    for newer in [with(0, 4), with(1, 3), with(44, 9), with(45, 5)] {
        assert!(newer.from_newer_version());
    }
    assert!(!with(46, 1).from_newer_version());
}

#[test]
fn command_is_accepted_at_each_size_limit_and_rejected_above_it() {
    let key_of = |length: usize| Bytes::from(vec![b'k'; length]);
    assert!(one(Operation::delete(key_of(KEY_BYTES_MAX), Condition::None)).is_ok());
    for length in [0, KEY_BYTES_MAX + 1] {
        let refused = one(Operation::delete(key_of(length), Condition::None));
        assert_eq!(refused, Err(CommandError::KeyLength { operation: 0, length }));
    }
    let largest = Bytes::from(vec![0; VALUE_BYTES_MAX]);
    let whole = one(Operation::put(key_of(KEY_BYTES_MAX), largest, Condition::IfVersion(1))).expect("fits");
    assert!(whole.encode().len() <= ENTRY_BYTES_MAX);
    let length = VALUE_BYTES_MAX + 1;
    let refused = one(Operation::put(key("k"), Bytes::from(vec![0; length]), Condition::None));
    assert_eq!(refused, Err(CommandError::ValueLength { operation: 0, length }));
    let half = Bytes::from(vec![0; ENTRY_BYTES_MAX / 2]);
    let halves = ["a", "b"].map(|name| Operation::put(key(name), half.clone(), Condition::None));
    let refused = WriteCommand::new(0, RequestId::default(), halves.to_vec());
    assert!(matches!(refused, Err(CommandError::EntryLength(_))));
    assert_eq!(WriteCommand::new(0, RequestId::default(), Vec::new()), Err(CommandError::OperationCount(0)));
}

#[test]
fn step_digest_counts_towards_the_entry_limit() {
    let largest = Operation::put(key("a"), vec![0; VALUE_BYTES_MAX].into(), Condition::None);
    let transaction = TransactionId {
        number: 1,
        coordinator: ShardNumber(1),
        deadline_ms: 0,
        began_ms: 0,
        read_only: false,
        escrow: false,
        lane_doublings: 0,
    };
    let of = |second: usize| {
        let second = Operation::put(key("b"), vec![0; second].into(), Condition::None);
        let step = Step::Decide { transaction, others: Vec::new(), above: 0 };
        WriteCommand::of_step(0, RequestId::default(), vec![largest.clone(), second], step).expect("it fits")
    };
    let free_bytes = ENTRY_BYTES_MAX - of(0).encoded_bytes();
    let fits = of(free_bytes - DIGEST_BYTES).with_request_digest(7).for_one_entry().expect("it still fits");
    assert_eq!(fits.encode().len(), ENTRY_BYTES_MAX);
    let one_more = of(free_bytes - DIGEST_BYTES + 1).with_request_digest(7);
    assert_eq!(one_more.clone().for_one_entry(), Err(CommandError::EntryLength(ENTRY_BYTES_MAX + 1)));
    // A command that exceeds the limit only by its digest still decodes, so a committed one does not stop a replica.
    assert_eq!(WriteCommand::decode(&one_more.encode()), Ok(one_more));
}

#[test]
fn command_with_a_duplicate_key_is_rejected() {
    let operations = ["b", "a", "b"].map(|name| Operation::delete(key(name), Condition::None)).to_vec();
    let refused = WriteCommand::new(0, RequestId::default(), operations);
    assert_eq!(refused, Err(CommandError::KeyTwice { operation: 2 }));
    let bytes = WriteCommand {
        omits_prepared: false,
        protects_leases: false,
        format: FORMAT_VERSION,
        log_time_ms: 0,
        request: RequestId::default(),
        operations: ["a", "a"].map(|name| Operation::delete(key(name), Condition::None)).to_vec(),
        step: None,
        request_digest: 0,
        counter_note: None,
        scope: None,
        fingerprint: None,
        clearance: None,
    }
    .encode();
    assert_eq!(WriteCommand::decode(&bytes), Err(CommandError::KeyTwice { operation: 1 }));
}

fn regions_lie_within(payload: &[u8]) -> bool {
    regions_of(payload).iter().all(|region| {
        region.key_offset as usize + region.key_length as usize <= payload.len()
            && region.length >= 4
            && region.offset as usize + region.length as usize <= payload.len()
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn commands_round_trip_with_value_offsets(command in any_command()) {
        let payload = command.encode();
        let decoded = WriteCommand::decode(&payload).expect("decodes");
        prop_assert_eq!(&decoded, &command);
        prop_assert_eq!(decoded.verify_values(), Ok(()));
        let mut regions = regions_of(&payload).into_iter();
        for operation in decoded.operations() {
            if let Action::Put(put) = &operation.action {
                let start = put.payload_offset() as usize;
                let region = &payload[start..start + put.payload_length() as usize];
                let checksum = value_checksum(&operation.key, &put.value).to_le_bytes();
                prop_assert_eq!(&region[..4], checksum.as_slice());
                prop_assert_eq!(&region[4..], put.value.as_ref());
                prop_assert_eq!(put.value.as_ptr(), region[4..].as_ptr(), "a slice, not a copy");
                let found = regions.next().expect("every put has its region");
                let key = &payload[found.key_offset as usize..][..found.key_length as usize];
                prop_assert_eq!(key, &operation.key[..]);
                prop_assert_eq!((found.offset, found.length), (put.payload_offset(), put.payload_length()));
            }
        }
        prop_assert_eq!(regions.next(), None);
    }

    #[test]
    fn truncated_command_is_rejected(command in any_command(), at in any::<prop::sample::Index>()) {
        let payload = command.encode();
        prop_assert!(WriteCommand::decode(&payload.slice(..at.index(payload.len()))).is_err());
        let mut longer = payload.to_vec();
        longer.push(0);
        prop_assert_eq!(WriteCommand::decode(&longer.into()), Err(CommandError::TrailingBytes(1)));
    }

    /// Altering one byte gives an error, a checksum mismatch, or another command that encodes to the altered bytes.
    #[test]
    fn decoding_a_command_with_an_altered_byte_never_panics(
        command in any_command(), at in any::<prop::sample::Index>(), change in 1..=255u8,
    ) {
        let mut bytes = command.encode().to_vec();
        let position = at.index(bytes.len());
        bytes[position] ^= change;
        let bytes = Bytes::from(bytes);
        prop_assert!(regions_lie_within(&bytes));
        if let Ok(decoded) = WriteCommand::decode(&bytes) {
            prop_assert_eq!(decoded.encode(), &bytes);
            let in_a_value = command.operations().iter().any(|operation| match &operation.action {
                Action::Put(put) | Action::PutExpiring(put, _) => {
                    let start = put.payload_offset() as usize;
                    (start..start + put.payload_length() as usize).contains(&position)
                }
                Action::Delete
                | Action::Add { .. }
                | Action::Touch { .. }
                | Action::Renew { .. }
                | Action::Patch(..)
                | Action::Check
                | Action::Get => false,
            });
            if in_a_value {
                prop_assert!(decoded.verify_values().is_err());
            }
        }
    }

    #[test]
    fn decoding_arbitrary_bytes_never_panics(bytes in vec(any::<u8>(), 0..300)) {
        let _ = WriteCommand::decode(&Bytes::from(bytes.clone()));
        let mut versioned = vec![FORMAT_VERSION, KIND_WRITE];
        versioned.extend_from_slice(&bytes);
        prop_assert!(regions_of(&bytes).is_empty() || is_write(&bytes));
        prop_assert!(regions_lie_within(&versioned));
        let _ = WriteCommand::decode(&versioned.into());
    }
}
