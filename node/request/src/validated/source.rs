//! The message from which a request was validated, for when the request leaves the node or is routed again.
//!
//! A put, a delete or a get is derived from its operation, so the hot path neither copies nor allocates a message.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_proto::frame::FrameKind;
use krita_proto::sharding::ShardRing;
use krita_proto::v1;

use super::{Action, Condition, ShardOperation, ShardRequest, decode};
use crate::header;
use crate::message::Message;

/// A request's message, unless it can be derived or is never needed.
#[derive(Clone, Default, Debug)]
pub struct Source(Option<Arc<Message>>);

impl Source {
    #[inline]
    pub(super) fn of(message: &Message) -> Self {
        let is_derived = matches!(message, Message::Put(_) | Message::Delete(_) | Message::Get(_));
        Self((!is_derived).then(|| Arc::new(message.clone())))
    }
}

impl ShardRequest {
    pub fn kind(&self) -> FrameKind {
        match (&self.source.0, &self.operation) {
            (Some(message), _) => message.kind(),
            (None, ShardOperation::Get { .. }) => FrameKind::Get,
            (None, ShardOperation::Scan(_)) => FrameKind::Scan,
            (None, ShardOperation::Write(write)) if write.operations[0].action.value().is_some() => {
                FrameKind::Put
            }
            (None, _) => FrameKind::Delete,
        }
    }

    /// The request's message as of now: one for keys states the time left, and a read its current consistency.
    pub fn message(&self) -> Message {
        let mut message = self.source.0.as_deref().cloned().unwrap_or_else(|| self.derive_message());
        // 0 would mean the default.
        let timeout_ms = u32::try_from(self.timeout.as_millis()).unwrap_or(u32::MAX).max(1);
        let read = (timeout_ms, i32::from(self.consistency), self.proves);
        match &mut message {
            Message::Get(get) => (get.timeout_ms, get.consistency, _) = read,
            Message::Scan(scan) => (scan.timeout_ms, scan.consistency, scan.prove) = read,
            Message::Batch(batch) => (batch.timeout_ms, batch.consistency, batch.prove) = read,
            Message::Put(put) => put.timeout_ms = timeout_ms,
            Message::Delete(delete) => delete.timeout_ms = timeout_ms,
            Message::Transact(transact) => transact.timeout_ms = timeout_ms,
            Message::TransactionStep(step) => step.timeout_ms = timeout_ms,
            Message::QueuePartition(request) => request.timeout_ms = timeout_ms,
            _ => {}
        }
        message
    }

    /// Replaces the message that another node receives. The caller changes `operation` to match.
    pub fn set_message(&mut self, message: impl Into<Message>) {
        self.source = Source::of(&message.into());
    }

    /// The body of the frame that forwards the request to another node.
    pub fn encode(&self) -> Bytes {
        header::encode(&self.message(), self.tenant, self.identity.as_deref(), self.trace.as_deref())
    }

    /// Routes the request again, by a newer map.
    pub fn reroute(&mut self, ring: &ShardRing) -> Result<(), Failure> {
        let checked = decode::check(&self.message(), self.identity.as_deref(), ring, Duration::ZERO);
        let Self { shard, slice, spans_shards, .. } = checked.expect("it is a request to one shard")?;
        (self.shard, self.slice, self.spans_shards) = (shard, slice, spans_shards);
        Ok(())
    }

    fn derive_message(&self) -> Message {
        let trace = self.is_traced;
        let write = match &self.operation {
            ShardOperation::Get { key } => {
                return v1::Get { key: key.clone(), trace, ..Default::default() }.into();
            }
            ShardOperation::Write(write) => write,
            _ => unreachable!("a request for a replica of its own core is never forwarded"),
        };
        let operation = &write.operations[0];
        let (key, condition) = (operation.key.clone(), operation.condition.as_ref().map(Condition::to_wire));
        let request_id = Some(write.request_id).filter(|id| *id != v1::RequestId::default());
        match &operation.action {
            Action::Put(value) => {
                v1::Put { key, value: value.clone(), condition, request_id, timeout_ms: 0, trace }.into()
            }
            Action::Delete => v1::Delete { key, condition, request_id, timeout_ms: 0, trace }.into(),
            _ => unreachable!("any other write keeps its message"),
        }
    }
}

#[cfg(test)]
mod tests {
    use krita_proto::frame::{Flags, Frame};
    use krita_proto::routing::VALUE_BYTES_MAX;
    use krita_proto::v1::condition::Condition as Wire;
    use prost::Message as _;

    use super::*;
    use crate::access::Caller;
    use crate::access::testing::shard_request;
    use crate::header::Request;

    #[test]
    fn derived_message_is_the_one_that_was_validated() {
        let list = |versions: &[u64]| v1::VersionList { versions: versions.to_vec() };
        let id = v1::RequestId { session: 7, sequence: 2, coordinate_by_key: true, ..Default::default() };
        let (key, timeout_ms, trace) = (Bytes::from("a"), 9, true);
        let mut messages: Vec<Message> = vec![
            v1::Get { key: key.clone(), timeout_ms, consistency: v1::Consistency::Any.into(), trace }.into(),
            v1::Put { key: key.clone(), timeout_ms, ..Default::default() }.into(),
        ];
        for condition in [
            Wire::IfVersion(0),
            Wire::IfValue("v".into()),
            Wire::IfVersionIn(list(&[1, 2])),
            Wire::IfVersionNotIn(list(&[0])),
            Wire::IfVersionNotIn(list(&[1, 2])),
        ] {
            let (condition, request_id) = (Some(v1::Condition { condition: Some(condition) }), Some(id));
            let delete =
                v1::Delete { key: key.clone(), condition: condition.clone(), request_id, timeout_ms, trace };
            let put =
                v1::Put { key: key.clone(), value: "b".into(), condition, request_id, timeout_ms, trace };
            messages.extend([Message::from(delete), put.into()]);
        }
        for message in messages {
            let request = shard_request(&message);
            assert_eq!((request.kind(), request.message()), (message.kind(), message));
        }
    }

    fn validate(kind: FrameKind, body: Vec<u8>) -> Option<Result<ShardRequest, Failure>> {
        let frame = Frame { kind, flags: Flags::FORWARDED, correlation: 0, body: body.into() };
        let request = Request::decode(&frame, &Caller::Node)?.unwrap();
        ShardRequest::validate(&request, &ShardRing::plain(1), Duration::ZERO)
    }

    #[test]
    fn kinds_for_one_shard_are_those_that_are_validated() {
        for &kind in FrameKind::ALL {
            assert_eq!(ShardRequest::has_kind(kind), validate(kind, Vec::new()).is_some(), "{kind}");
        }
    }

    #[test]
    fn padded_request_has_the_size_of_its_frame() {
        let body = v1::Put { key: "a".into(), ..Default::default() }.encode_to_vec().repeat(100);
        assert_eq!(validate(FrameKind::Put, body).unwrap().unwrap().bytes, 300);
    }

    #[test]
    fn forwarded_body_states_the_time_left() {
        let put = v1::Put { key: "a".into(), timeout_ms: 2_000, ..Default::default() };
        let mut request = Request::new(Caller::Node, put.clone());
        for (limit_ms, timeout_ms) in [(3_000, 2_000), (700, 700), (0, 1)] {
            request.header.limit = Some(Duration::from_millis(limit_ms));
            let valid = ShardRequest::validate(&request, &ShardRing::plain(1), Duration::ZERO);
            assert_eq!(
                valid.unwrap().unwrap().encode(),
                v1::Put { timeout_ms, ..put.clone() }.encode_to_vec()
            );
        }
    }

    #[test]
    fn request_that_could_not_be_forwarded_is_rejected() {
        let value = Bytes::from(vec![0; VALUE_BYTES_MAX]);
        let count = header::MESSAGE_BYTES_MAX / VALUE_BYTES_MAX + 1;
        let delete = |number: usize| {
            let condition = Some(v1::Condition { condition: Some(Wire::IfValue(value.clone())) });
            let delete = v1::OperationDelete { key: number.to_string().into(), condition };
            v1::Operation { operation: Some(v1::operation::Operation::Delete(delete)) }
        };
        let batch =
            v1::Batch { shard: 1, operations: (0..count).map(delete).collect(), ..Default::default() };
        let failure = ShardRequest::of_node(batch, &ShardRing::plain(1), Duration::ZERO).unwrap_err();
        assert!(failure.message.starts_with("a request must be at most"), "{failure:?}");
    }
}
