//! The reply to one poll of a watch. Its changes are encoded one by one, so that the watchers of a range can share the
//! encodings and each further watcher only copies bytes.

use std::rc::Rc;

use bytes::{Bytes, BytesMut};
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use prost::Message as _;
use prost::encoding::message;

/// The field number of `WatchReply.changes`.
const CHANGES_FIELD: u32 = 1;

/// The fields of a `v1::WatchReply`.
pub(super) struct Reply {
    pub(super) changes: Vec<EncodedChange>,
    /// The other fields. Its own `changes` stay empty.
    pub(super) rest: v1::WatchReply,
}

/// One element of `WatchReply.changes`, with its tag and length.
#[derive(Clone)]
pub(super) struct EncodedChange(Rc<Vec<u8>>);

impl Reply {
    pub(super) fn with_unavailable(mut self, shards: &[ShardNumber]) -> Self {
        self.rest.unavailable_shards = shards.iter().map(|shard| shard.0).collect();
        self
    }

    /// Encodes the `v1::WatchReply`. The fields of a protobuf message can be concatenated in any order.
    pub(super) fn encode(self) -> Bytes {
        let Self { changes, rest } = self;
        let changes_bytes: usize = changes.iter().map(|change| change.0.len()).sum();
        let mut encoded = BytesMut::with_capacity(changes_bytes + rest.encoded_len());
        changes.iter().for_each(|change| encoded.extend_from_slice(&change.0));
        rest.encode_raw(&mut encoded);
        encoded.freeze()
    }
}

impl EncodedChange {
    pub(super) fn new(change: &v1::Change) -> Self {
        let mut field = Vec::with_capacity(message::encoded_len(CHANGES_FIELD, change));
        message::encode(CHANGES_FIELD, change, &mut field);
        Self(Rc::new(field))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn separately_encoded_changes_decode_as_one_watch_reply() {
        let changes = ["a", "b"].map(|key| v1::Change { key: key.into(), version: 7, ..Default::default() });
        let reply = Reply {
            changes: changes.iter().map(EncodedChange::new).collect(),
            rest: v1::WatchReply {
                changes: Vec::new(),
                cursor: "c".to_owned(),
                resolved_version: 9,
                unavailable_shards: Vec::new(),
                selected: true,
                left_out: 2,
            },
        };
        let expected = v1::WatchReply {
            changes: changes.to_vec(),
            cursor: "c".to_owned(),
            resolved_version: 9,
            unavailable_shards: vec![3],
            selected: true,
            left_out: 2,
        };
        let reply = reply.with_unavailable(&[ShardNumber(3)]);
        assert_eq!(v1::WatchReply::decode(reply.encode()).unwrap(), expected);
    }
}
