//! The parts of a batch: consecutive operations that succeed or fail together, independently of the other parts.
//!
//! A request keeps all operations in one [`Write`], so that it is authorized, routed and read like any batch. Only the
//! leader splits it, and only if it cannot serve it as a whole.

use krita_node_failure::Failure;
use krita_node_machine::command::fingerprint::{Fingerprint, FingerprintId, ID_BYTES};
use krita_proto::batch::ANY_SLICE;
use krita_proto::routing::BATCH_PARTS_MAX;
use krita_proto::v1;

use crate::validated::{KeyOperation, KeyOperationExt as _, Write};

/// How a batch is divided. There is at least one part, none is empty, and together they have all operations.
#[derive(Clone, Debug)]
pub struct Parts {
    parts: Vec<v1::BatchPart>,
    value_bytes_max: u32,
}

impl Parts {
    /// Validates the parts of a batch. `fingerprint` is that of the request.
    pub(super) fn of(
        batch: &v1::Batch,
        fingerprint: Option<&Fingerprint>,
    ) -> Result<Option<Box<Self>>, Failure> {
        if batch.parts.is_empty() {
            return Ok(None);
        }
        let parts = &batch.parts;
        if batch.shard != ANY_SLICE
            || batch.request_id.is_some()
            || batch.lock.is_some()
            || batch.transaction != 0
        {
            return Err(Failure::invalid(
                "a batch with parts must not set shard, request_id, lock or transaction",
            ));
        }
        if parts.len() > BATCH_PARTS_MAX {
            let count = parts.len();
            return Err(Failure::invalid(format!(
                "a batch must have at most {BATCH_PARTS_MAX} parts, not {count}"
            )));
        }
        let operations: u64 = parts.iter().map(|part| u64::from(part.operations)).sum();
        if operations != batch.operations.len() as u64 || parts.iter().any(|part| part.operations == 0) {
            return Err(Failure::invalid(
                "the parts of a batch must not be empty, and must add up to its operations",
            ));
        }
        let is_allowed = |id: &[u8]| id.is_empty() || (fingerprint.is_some() && id.len() == ID_BYTES);
        if !parts.iter().all(|part| is_allowed(&part.receipt_id)) {
            return Err(Failure::invalid("receipt_id is reserved for nodes: remove it"));
        }
        Ok(Some(Box::new(Self { parts: parts.clone(), value_bytes_max: batch.value_bytes_max })))
    }

    /// The most bytes of values that the sender accepts in the reply; 0 = no limit.
    pub fn value_bytes_max(&self) -> u32 {
        self.value_bytes_max
    }

    /// Returns each part of `whole` as the write that it would be in a batch of its own.
    pub fn split(&self, whole: Write) -> Vec<Write> {
        let (fingerprint, mut rest) = (whole.fingerprint.as_deref().copied(), whole.operations.into_iter());
        let write = |part: &v1::BatchPart| {
            let operations: Vec<KeyOperation> = rest.by_ref().take(part.operations as usize).collect();
            let id = part.receipt_id.first_chunk().copied().map(FingerprintId);
            let fingerprint = fingerprint
                .filter(|_| operations.iter().any(KeyOperation::is_write))
                .map(|fingerprint| Box::new(Fingerprint { id: id.unwrap_or(fingerprint.id), ..fingerprint }));
            let request_id = part.request_id.unwrap_or_default();
            Write { operations, request_id, is_batch: true, transaction: 0, fingerprint }
        };
        self.parts.iter().map(write).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use krita_node_machine::command::fingerprint::TokenTag;
    use krita_proto::error::ErrorCode;
    use krita_proto::sharding::ShardRing;
    use krita_proto::v1::operation::Operation as Kind;

    use super::*;
    use crate::access::Caller;
    use crate::header::Request;
    use crate::validated::{ShardOperation, ShardRequest};

    const FINGERPRINT: Fingerprint =
        Fingerprint { id: FingerprintId([1; ID_BYTES]), digest: 2, retain_ms: 3, token: TokenTag(4) };

    /// A batch with three parts: a put and a get, a get, and a put.
    fn batch() -> v1::Batch {
        let put = |key: &'static str| Kind::Put(v1::OperationPut { key: key.into(), ..Default::default() });
        let get = |key: &'static str| Kind::Get(v1::OperationGet { key: key.into(), shared: false });
        let mut batch = v1::Batch::default();
        for kinds in [vec![put("a"), get("b")], vec![get("c")], vec![put("d")]] {
            batch.push_part(kinds.into_iter().map(|kind| v1::Operation { operation: Some(kind) }));
        }
        batch
    }

    fn split(batch: &v1::Batch, fingerprint: Option<Fingerprint>) -> Result<Vec<Write>, ErrorCode> {
        let request = Request::new(Caller::Node, batch.clone()).with_fingerprint(fingerprint);
        let request = ShardRequest::validate(&request, &ShardRing::plain(4), Duration::ZERO);
        let request = request.unwrap().map_err(|failure| failure.code)?;
        let ShardOperation::Write(whole) = request.operation else { panic!("not a batch") };
        Ok(request.parts.expect("the batch has parts").split(whole))
    }

    #[test]
    fn each_part_gets_its_operations_and_its_request_id() {
        let mut batch = batch();
        batch.parts[2].request_id = Some(v1::RequestId { session: 7, ..Default::default() });
        let parts = split(&batch, None).unwrap();
        let parts: Vec<_> =
            parts.iter().map(|part| (part.operations.len(), part.request_id.session)).collect();
        assert_eq!(parts, [(2, 0), (1, 0), (1, 7)]);
    }

    #[test]
    fn only_parts_with_writes_get_a_fingerprint() {
        let mut batch = batch();
        batch.parts[2].receipt_id = vec![9; ID_BYTES].into();
        let parts = split(&batch, Some(FINGERPRINT)).unwrap();
        let fingerprints: Vec<_> = parts.iter().map(|part| part.fingerprint.as_deref().copied()).collect();
        assert_eq!(
            fingerprints,
            [Some(FINGERPRINT), None, Some(Fingerprint { id: FingerprintId([9; ID_BYTES]), ..FINGERPRINT })]
        );
    }

    #[test]
    fn inconsistent_parts_are_rejected() {
        let changes: [fn(&mut v1::Batch); 7] = [
            |batch| batch.shard = 1,
            |batch| batch.request_id = Some(v1::RequestId::default()),
            |batch| batch.lock = Some(v1::LockRequest::default()),
            |batch| batch.parts[0].operations = u32::MAX,
            |batch| batch.parts.truncate(2),
            |batch| batch.parts.push(v1::BatchPart::default()),
            |batch| batch.parts[0].receipt_id = vec![9; ID_BYTES].into(),
        ];
        for change in changes {
            let mut batch = batch();
            change(&mut batch);
            assert_eq!(split(&batch, None).err(), Some(ErrorCode::InvalidArgument), "{batch:?}");
        }
    }
}
