//! The client side of a distributed lock, without I/O. The Rust and Python clients and the simulator all drive it.
//!
//! A lock is a lease (Gray and Cheriton, 1989): a key that the shard removes once a TTL has passed since its last
//! renewal. An [`Acquisition`] waits in the key's queue until it is granted a [`Lease`]. The holder renews the lease
//! after a quarter of its TTL, and releases it by deleting the key. The key's version is the fencing number.
//!
//! The shard counts the TTL from when it applies a request, and the holder from when it *sent* that request. So the
//! holder's view ends first, however long the response took. This assumes only that monotonic clocks run at the same
//! rate, within 10 %. A fenced transaction assumes nothing, because its commit checks the key's version.
//!
//! # Driving a lock
//!
//! Call [`Acquisition::step`] and perform each [`AcquireStep`] until it is done. Then do the same with [`Lease::step`]
//! and [`LeaseStep`], and finally send [`Lease::release`] and call [`Lease::released`]. Every `now` must come from one
//! monotonic clock, which should keep running while the machine is suspended. Send a request only after the call that
//! returned it.

mod acquisition;
mod lease;
#[cfg(test)]
mod tests;

use std::time::Duration;

use bytes::Bytes;
use krita_proto::placement::KeyPlacement;
use krita_proto::ring::Ring;
use krita_proto::v1;

pub use self::acquisition::{AcquireStep, Acquisition};
pub use self::lease::{Lease, LeaseStep};
use crate::protocol::call::CallKind;
use crate::protocol::message::Request;

/// The options of a lock.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct LockOptions {
    /// How long the lock stays held after its holder has stopped renewing it: 100 ms to 24 hours.
    pub ttl: Duration,
    /// How long to wait for the lock. `None` means no limit, and zero means one try. In an outage, the wait fails at
    /// most about 500 ms after this limit. However short the limit is, the client gets one second to reach the cluster.
    pub wait: Option<Duration>,
    /// The value of the lock's key, which describes the holder to readers. At most 512 bytes.
    pub value: Bytes,
}

impl LockOptions {
    /// Options that wait without a limit.
    pub fn new(ttl: Duration) -> Self {
        Self { ttl, wait: None, value: Bytes::new() }
    }

    /// Limits the wait for the lock.
    #[must_use]
    pub fn wait(self, wait: Duration) -> Self {
        Self { wait: Some(wait), ..self }
    }

    /// Sets the value of the lock's key.
    #[must_use]
    pub fn value(self, value: impl Into<Bytes>) -> Self {
        Self { value: value.into(), ..self }
    }
}

/// One request of a lock. The driver sends it like any other: with retries, and with a request id if it is a write.
#[derive(Clone, PartialEq, Debug)]
pub struct LockRequest {
    /// Whether the request needs a request id. A renewal does not, because it is safe to repeat.
    pub kind: CallKind,
    /// The timeout including retries, in addition to [`Request::wait_ms`].
    pub timeout_ms: u64,
    key: Bytes,
    request: Request,
}

impl LockRequest {
    /// Returns the slice to send to, and the request.
    pub fn into_request_in(self, ring: &Ring) -> (u32, Request) {
        self.place(ring.placement(), ring.slice_count())
    }

    /// Like [`LockRequest::into_request_in`], for a cluster without hash tags.
    pub fn into_request(self, slice_count: u32) -> (u32, Request) {
        self.place(KeyPlacement::WholeKey, slice_count)
    }

    fn place(self, placement: KeyPlacement, slice_count: u32) -> (u32, Request) {
        let shard = placement.slice_of(&self.key, slice_count);
        match self.request {
            Request::Batch(batch) => (shard, Request::Batch(v1::Batch { shard, ..batch })),
            request => (shard, request),
        }
    }
}

const WRITE: CallKind = CallKind::Write { condition_is_remembered: true };
