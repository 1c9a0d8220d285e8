//! Divides the writes of a batch into parts that one request can apply, wherever the shards end.
//!
//! A part either has one position, or can run as a transaction. The plan depends only on the batch and the placement,
//! so every retry has the same parts.

use std::collections::BTreeMap;

use krita_node_request::validated::{KeyOperationExt as _, batch_operation};
use krita_proto::placement::KeyPlacement;
use krita_proto::routing::TRANSACTION_BYTES_MAX;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Kind;
use prost::Message as _;

use crate::batches::operations::key_of;

/// The maximum size of a part with several positions. It leaves a margin for the log's encoding.
const PART_BYTES_MAX: usize = TRANSACTION_BYTES_MAX / 2;

/// What an operation counts toward [`TRANSACTION_BYTES_MAX`] besides its key and value.
const OPERATION_OVERHEAD_BYTES: usize = 64;

/// Writes that are applied together.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct WriteGroup {
    /// The indexes of the writes in the batch.
    pub(super) indexes: Vec<usize>,
    /// Whether the current values can make the part fail.
    pub(super) is_conditional: bool,
}

/// Returns the parts, the conditional ones first.
pub(super) fn parts(placement: KeyPlacement, operations: &[v1::Operation]) -> Vec<WriteGroup> {
    let mut by_position: BTreeMap<u64, Vec<usize>> = BTreeMap::new();
    for (index, operation) in operations.iter().enumerate() {
        by_position.entry(placement.position(key_of(operation))).or_default().push(index);
    }
    let part = |indexes: Vec<usize>| WriteGroup {
        is_conditional: indexes.iter().any(|index| is_conditional(&operations[*index])),
        indexes,
    };
    let mut of_one_position: Vec<WriteGroup> = by_position.into_values().map(part).collect();
    of_one_position.sort_by_key(|part| !part.is_conditional);

    let mut parts: Vec<WriteGroup> = Vec::new();
    // The part that still grows, and its size.
    let mut open: Option<(usize, usize)> = None;
    for part in of_one_position {
        let writes = || part.indexes.iter().map(|index| &operations[*index]);
        let bytes: usize = writes().map(|write| write.encoded_len() + OPERATION_OVERHEAD_BYTES).sum();
        match &mut open {
            _ if !writes().all(fits_transaction) => parts.push(part),
            Some((index, open_bytes)) if *open_bytes + bytes <= PART_BYTES_MAX => {
                parts[*index].indexes.extend(part.indexes);
                *open_bytes += bytes;
            }
            Some(_) | None => {
                open = Some((parts.len(), bytes));
                parts.push(part);
            }
        }
    }
    for part in &mut parts {
        part.indexes.sort_unstable();
    }
    parts
}

/// Whether a transaction supports a write's condition, and the write's whole result is the commit version, which is all
/// that a transaction records.
fn fits_transaction(operation: &v1::Operation) -> bool {
    let returns_only_version = match &operation.operation {
        Some(Kind::Put(_) | Kind::PutExpiring(_)) => true,
        Some(Kind::Add(add)) => !add.return_value,
        _ => false,
    };
    returns_only_version
        && batch_operation(operation.clone()).is_ok_and(|write| !write.has_extended_condition())
}

fn is_conditional(operation: &v1::Operation) -> bool {
    match &operation.operation {
        Some(
            Kind::Put(v1::OperationPut { condition, .. })
            | Kind::PutExpiring(v1::OperationPutExpiring { condition, .. })
            | Kind::Delete(v1::OperationDelete { condition, .. })
            | Kind::Touch(v1::OperationTouch { condition, .. }),
        ) => condition.is_some(),
        _ => true,
    }
}
