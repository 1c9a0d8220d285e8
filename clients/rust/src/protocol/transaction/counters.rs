//! The client's part in spread counters. The nodes choose the cells, and compute and move totals.
//!
//! Only a transaction adds up cells itself. It scans them, so its retries get locks or a snapshot as for any range.
//! Until the commit, its adds to a counter are buffered writes of an **own cell**, so every read of a range sees them.
//! That key is never stored: the commit sends its value as one spread add.

use std::collections::BTreeMap;

use bytes::Bytes;
use krita_proto::cells::{self, Cells};
use krita_proto::counter::{self, AddError};
use krita_proto::error::ErrorCode;

use super::write::Write;
use crate::error::{Error, Result};
use crate::expiry::Record;
use crate::protocol::message::Response;
use crate::types::{AddSpread, BatchOperation};

/// The first add of one attempt to each counter, by the key of its own cell.
#[derive(Debug, Default)]
pub(super) struct SpreadAdds(BTreeMap<Bytes, AddSpread>);

impl SpreadAdds {
    /// Returns the key of the counter's own cell. Only the first add can create the counter, so its TTL stays.
    pub(super) fn register(&mut self, add: &AddSpread) -> Result<Bytes> {
        add.to_wire()?;
        let cell = Bytes::from([&add.key[..], b"{~own}"].concat());
        self.0.entry(cell.clone()).or_insert_with(|| add.clone());
        Ok(cell)
    }

    pub(super) fn is_own_cell(&self, key: &Bytes) -> bool {
        self.0.contains_key(key)
    }

    /// The adds that commit the own cells among `writes`, except those that the attempt has deleted.
    pub(super) fn operations(&self, writes: &BTreeMap<Bytes, Write>) -> Result<Vec<BatchOperation>> {
        let mut operations = Vec::with_capacity(self.0.len());
        for (cell, first) in &self.0 {
            let Some(value) = writes[cell].apply(cell, None)? else { continue };
            let error = AddError::NotAnInteger;
            let delta = counter::parse(&value).ok_or_else(|| failed(cell, error, error.message(cell)))?;
            operations.push(AddSpread { delta, ..first.clone() }.into());
        }
        Ok(operations)
    }
}

/// Adds up a counter's scanned cells.
pub(crate) fn sum_of(cells: &Cells, scanned: &[(Bytes, Record)]) -> Result<i64> {
    cells::total(scanned.iter().map(|(_, record)| &record.value[..]))
        .map_err(|error| failed(&Bytes::copy_from_slice(cells.name()), error, cells.total_message(error)))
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
