//! The client's part in spread counters. The nodes choose the cells, and compute and move totals.
//!
//! Only a transaction adds up cells itself. It scans them, so its retries get locks or a snapshot as for any range.

use std::collections::BTreeMap;

use bytes::Bytes;
use krita_proto::cells::{self, Cells};
use krita_proto::counter::{self, AddError};
use krita_proto::error::ErrorCode;

use crate::core::message::Response;
use crate::error::{Error, Result};
use crate::expiry::Record;
use crate::types::{AddSpread, BatchOperation};

/// The spread adds of one attempt. A commit may name a counter only once, so they are merged.
#[derive(Debug, Default)]
pub(super) struct SpreadAdds(BTreeMap<Bytes, AddSpread>);

impl SpreadAdds {
    /// The first add of a counter would create the cell, so its TTL stays.
    pub(super) fn push(&mut self, add: &AddSpread) -> Result<()> {
        add.to_wire()?;
        let merged = self.0.entry(add.key.clone()).or_insert_with(|| AddSpread { delta: 0, ..add.clone() });
        let overflow = || failed(&add.key, AddError::Overflow, AddError::Overflow.message(&add.key));
        merged.delta = merged.delta.checked_add(add.delta).ok_or_else(overflow)?;
        Ok(())
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &Bytes> {
        self.0.keys()
    }

    pub(super) fn operations(&self) -> impl Iterator<Item = BatchOperation> {
        self.0.values().cloned().map(BatchOperation::AddSpread)
    }

    /// Adds up a counter's scanned cells and its buffered add.
    pub(super) fn total(&self, cells: &Cells, scanned: &[(Bytes, Record)]) -> Result<i64> {
        let pending = self.0.get(cells.name()).map_or(0, |add| add.delta);
        cells::total(scanned.iter().map(|(_, record)| &record.value[..]), pending)
            .map_err(|error| failed(&Bytes::copy_from_slice(cells.name()), error, cells.total_message(error)))
    }
}

/// Validates a counter's name.
pub(crate) fn cells_of(name: &[u8]) -> Result<Cells> {
    Cells::of(name).map_err(|error| Error::invalid(error.to_string()))
}

/// Decodes the response to [`Exchange::total`](super::Exchange::total) of the counter `key`.
///
/// # Errors
/// The request has failed.
#[doc(hidden)]
pub fn total_of(response: Result<Response>, key: &Bytes) -> Result<i64> {
    let total = match response.map_err(|error| error.with_failed_key(|_| Some(key)))? {
        Response::Transact(reply) => reply.results.first().and_then(|result| counter::parse(&result.value)),
        _other => None,
    };
    total.ok_or_else(|| Error::new(ErrorCode::Internal, "the node's response does not contain the total"))
}

fn failed(key: &Bytes, error: AddError, message: String) -> Error {
    Error::new(error.code(), message).with_failed_key(|_| Some(key))
}
