//! A request that a transaction asks its driver to send, and the decoding of read results.

use bytes::Bytes;
use krita_proto::error::ErrorCode;
use krita_proto::placement::{KeyPlacement, hash_tag};
use krita_proto::ring::{HashRange, Ring, slice_at};
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Wire;
use krita_proto::v1::{CounterTotal, OperationAddSpread};

use super::counters::cells_of;
use crate::error::{Error, Result};
use crate::expiry::Record;
use crate::protocol::Timestamp;
use crate::protocol::call::{Call, CallKind};
use crate::protocol::message::{Request, Response, check_key};
use crate::protocol::retry::RetryPolicy;

/// One request of a transaction. The driver sends it like any other: with retries, always with the same anchor, and
/// with a request id if its [kind](Exchange::kind) is a write.
#[derive(Clone, PartialEq, Debug)]
pub struct Exchange {
    message: Message,
    /// True if the transaction reads and writes the same key. The error for a lock timeout then suggests `add`.
    advises_add: bool,
    spread_adds: Vec<OperationAddSpread>,
    total: Option<Box<CounterTotal>>,
}

#[derive(Clone, PartialEq, Debug)]
enum Message {
    /// A request to the shard of the key `coordinator`, or to any shard if none of its keys has a fixed place.
    Transact { coordinator: Option<Bytes>, kind: CallKind, request: v1::Transact },
    /// A request to the shard that owns the hash range.
    Lock(HashRange, v1::Batch),
}

impl Exchange {
    /// An atomic read of distinct keys on any shards, or `None` if there are no keys. See [`entries_of`].
    pub fn atomic_read(keys: &[Bytes]) -> Option<Self> {
        Self::gets(keys, v1::Transact::default())
    }

    /// Like [`Exchange::atomic_read`], after the client has lost its own races with the writers of these keys.
    pub(crate) fn snapshot_read(keys: &[Bytes]) -> Option<Self> {
        Self::gets(keys, v1::Transact { from_snapshot: true, ..v1::Transact::default() })
    }

    fn gets(keys: &[Bytes], request: v1::Transact) -> Option<Self> {
        let coordinator = keys.first()?.clone();
        let get = |key: &Bytes| Wire::Get(v1::OperationGet { key: key.clone(), shared: false });
        let operations = keys.iter().map(|key| v1::Operation { operation: Some(get(key)) }).collect();
        Some(Self::transact(Some(coordinator), CallKind::Read, v1::Transact { operations, ..request }))
    }

    /// Reads the total of a spread counter, or moves it to another key. Send it with [`Exchange::into_wire_in`].
    ///
    /// # Errors
    /// The name or the key is invalid.
    #[doc(hidden)]
    pub fn total(key: Bytes, move_to: Option<Bytes>) -> Result<Self> {
        cells_of(&key)?;
        let (coordinator, kind) = match &move_to {
            Some(to) => {
                check_key(to).map(|()| (Some(to), CallKind::Write { condition_is_remembered: true }))?
            }
            None => (hash_tag(&key).map(|_| &key), CallKind::Read),
        };
        let exchange = Self::transact(coordinator.cloned(), kind, v1::Transact::default());
        Ok(Self { total: Some(Box::new(CounterTotal { key, move_to })), ..exchange })
    }

    pub(super) fn transact(coordinator: Option<Bytes>, kind: CallKind, request: v1::Transact) -> Self {
        Self::new(Message::Transact { coordinator, kind, request })
    }

    pub(super) fn lock(range: HashRange, request: v1::Batch) -> Self {
        Self::new(Message::Lock(range, request))
    }

    fn new(message: Message) -> Self {
        Self { message, advises_add: false, spread_adds: Vec::new(), total: None }
    }

    pub(super) fn with_spread_adds(self, spread_adds: Vec<OperationAddSpread>) -> Self {
        Self { spread_adds, ..self }
    }

    pub(super) fn advising_add(self, advises_add: bool) -> Self {
        Self { advises_add, ..self }
    }

    /// Whether the request changes data. Only such a request can have an unknown outcome.
    pub fn kind(&self) -> CallKind {
        match &self.message {
            Message::Transact { kind, .. } => *kind,
            Message::Lock(..) => CallKind::Read,
        }
    }

    /// Returns the retry state for sending the request.
    pub fn call(&self, policy: RetryPolicy, now: Timestamp, timeout_ms: u64) -> Call {
        let call = Call::new(self.kind(), policy, now, timeout_ms);
        let call = if self.advises_add { call.with_add_advice() } else { call };
        match &self.message {
            Message::Transact { .. } => call,
            // A lock request that is sent again may lose its place in the queue.
            Message::Lock(..) => call.with_long_attempts(),
        }
    }

    /// Returns the slice to send to, and the request.
    pub fn into_request_in(self, ring: &Ring) -> (u32, Request) {
        self.place(ring.placement(), ring.slice_count())
    }

    /// Like [`Exchange::into_request_in`], and also supports spread counters. If a request belongs to no shard,
    /// `random` chooses its coordinator.
    #[doc(hidden)]
    pub fn into_wire_in(mut self, ring: &Ring, random: impl FnOnce() -> u64) -> (u32, Request) {
        let (spread_adds, total) = (std::mem::take(&mut self.spread_adds), self.total.take());
        if let Message::Transact { coordinator, .. } = &mut self.message {
            coordinator.get_or_insert_with(|| random().to_string().into());
        }
        let (slice, mut request) = self.into_request_in(ring);
        if let Request::Transact(transact) = &mut request {
            (transact.spread_adds, transact.total) = (spread_adds, total.map(|total| *total));
        }
        (slice, request)
    }

    /// Like [`Exchange::into_request_in`], but ignores hash tags when it chooses the coordinator.
    pub fn into_request(self, slice_count: u32) -> (u32, Request) {
        self.place(KeyPlacement::WholeKey, slice_count)
    }

    fn place(self, placement: KeyPlacement, slice_count: u32) -> (u32, Request) {
        match self.message {
            Message::Transact { coordinator, request, .. } => {
                let position = placement.position(&coordinator.unwrap_or_default());
                let shard = slice_at(position, slice_count);
                (shard, Request::Transact(v1::Transact { shard, position: Some(position), ..request }))
            }
            Message::Lock(range, request) => {
                let shard = slice_at(range.first(), slice_count);
                (shard, Request::Batch(v1::Batch { shard, hash_range: Some(range.to_wire()), ..request }))
            }
        }
    }
}

/// Decodes the response to [`Exchange::atomic_read`] of `count` keys.
///
/// # Errors
/// The response does not have one result per key.
pub fn entries_of(response: Response, count: usize) -> Result<Vec<Option<Record>>> {
    match response {
        Response::Transact(reply) if reply.results.len() == count => Ok(entries(reply.results)),
        _other => {
            let message = "the response does not match the atomic read";
            Err(Error::new(ErrorCode::Internal, message))
        }
    }
}

pub(super) fn entries(results: Vec<v1::OperationResult>) -> Vec<Option<Record>> {
    results.into_iter().map(Record::of_result).collect()
}
