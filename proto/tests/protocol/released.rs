//! Checks that messages which earlier releases have sent or stored keep their encoding.

use std::fmt::Debug;

use krita_proto::{queue, range_delete, v1};
use prost::Message;

fn check<M: Message + Default + PartialEq + Debug>(message: M, encoded: &[u8]) {
    assert_eq!(message.encode_to_vec(), encoded, "{message:?}");
    assert_eq!(M::decode(encoded).unwrap(), message);
}

#[test]
fn client_requests_keep_their_encoding() {
    let transact = v1::Transact { shard: 1, standby_epoch: 7, ..Default::default() };
    check(transact, b"\x08\x01\xb0\x04\x07");
    let watch = v1::Watch { start: "a".into(), idempotency_records: true, ..Default::default() };
    check(watch, b"\x0a\x01a\xb0\x04\x01");
    let receive = v1::ReceiveJobs { queue: "q".into(), prefetch: 2, receive_id: 3, ..Default::default() };
    check(receive, b"\x0a\x01q\x30\x02\x38\x03");
    let change = v1::ChangeQueue { cursor: queue::START_CURSOR.into(), withdraw: 3, ..Default::default() };
    check(change, b"\x32\x05start\x38\x03");
    let delete = v1::DeleteRange { cursor: range_delete::KEEP_QUEUES.into(), ..Default::default() };
    check(delete, b"\x2a\x0bkeep-queues");
}

#[test]
fn replies_keep_their_encoding() {
    let changed = v1::ChangeQueueReply { more: true, cursor: "c".into(), ..Default::default() };
    check(changed, b"\x10\x01\x22\x01c");
    let deleted = v1::DeleteRangeReply { cursor: "q61-d".into(), ..Default::default() };
    check(deleted, b"\x12\x05q61-d");
}

#[test]
fn records_of_shard_0_keep_their_encoding() {
    use v1::meta_command::Command;
    for (command, encoded) in [
        (Command::Restore(Default::default()), b"\x08\x15\xb2\x04\0"),
        (Command::ResetArchive(Default::default()), b"\x08\x15\xba\x04\0"),
        (Command::RangeDeleted(Default::default()), b"\x08\x15\xc2\x04\0"),
        (Command::Standby(Default::default()), b"\x08\x15\xca\x04\0"),
        (Command::RecordSlices(8), b"\x08\x15\xd0\x04\x08"),
    ] {
        check(v1::MetaCommand { feature: 21, command: Some(command) }, encoded);
    }
    let snapshot = v1::MetaSnapshot {
        format: 1,
        restore: Some(Default::default()),
        standby: Some(Default::default()),
        record_slices: 8,
        ..Default::default()
    };
    check(snapshot, b"\x08\x01\xb2\x04\0\xba\x04\0\xc0\x04\x08");
    let change = Some(v1::cluster_change::Change::RangeDeleted(Default::default()));
    check(v1::ClusterChange { change, timeout_ms: 0, id: None }, b"\xb2\x04\0");
}

#[test]
fn nested_errors_keep_their_encoding() {
    let error = v1::Error { code: 4, read_only: true, ..Default::default() };
    let outcome = v1::KeyOutcome {
        outcome: Some(v1::key_outcome::Outcome::Error(error.clone())),
        ..Default::default()
    };
    check(outcome, b"\x1a\x04\x08\x04\x50\x01");
    let parts = vec![v1::BatchPartReply { error: Some(error), ..Default::default() }];
    let reply = v1::BatchReply { parts, ..Default::default() };
    check(reply, b"\x3a\x06\x12\x04\x08\x04\x50\x01");
}
