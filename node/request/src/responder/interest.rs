//! Tells the work for a request whether its caller still waits, so that abandoned work stops.
//!
//! The answer comes from the request's [`ReplySink`]: a connection is open, a task still awaits its response, or
//! another core has not reported its ticket as abandoned. Waits poll it, so a request that never waits pays nothing.
//! Another node sends a `CancelRequest`. Each hop also reduces the timeout to the time left.

use std::future::poll_fn;
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_proto::frame::FrameKind;
use krita_runtime::{Instant, Runtime, timeout};

use crate::responder::ReplySink;

const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The most time that a write reserves for its commit.
const COMMIT_TIME_MAX: Duration = Duration::from_millis(50);

/// A caller's interest in a response. The default never ends, which suits the node's own work.
#[derive(Clone, Default)]
pub struct Interest {
    pub(super) sink: Option<Weak<dyn ReplySink>>,
    pub(super) ticket: u64,
}

impl Interest {
    /// An interest that lasts until the returned value is dropped, for work in another task without a responder.
    pub fn scoped() -> (Self, impl Sized) {
        struct Scope;
        impl ReplySink for Scope {
            fn reply(&self, _: u64, _: FrameKind, _: Bytes) {}
        }
        let scope: Rc<dyn ReplySink> = Rc::new(Scope);
        (Self { sink: Some(Rc::downgrade(&scope)), ticket: 0 }, scope)
    }

    /// Fails if the caller has gone.
    pub fn check(&self) -> Result<(), Failure> {
        let is_wanted = |sink: Rc<dyn ReplySink>| sink.is_open() && !sink.is_canceled(self.ticket);
        match self.sink.as_ref().is_none_or(|sink| sink.upgrade().is_some_and(is_wanted)) {
            true => Ok(()),
            false => Err(abandoned()),
        }
    }

    /// Awaits `work`, but drops it soon after the caller has gone. It must not perform file I/O in this task.
    pub async fn bound<T, E: From<Failure>>(
        &self,
        runtime: &Runtime,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let mut work = pin!(work);
        // Work that need not wait needs no timer.
        if let Poll::Ready(result) = poll_fn(|context| Poll::Ready(work.as_mut().poll(context))).await {
            return result;
        }
        loop {
            match timeout(runtime, CHECK_INTERVAL, work.as_mut()).await {
                Ok(result) => return result,
                Err(_) => self.check()?,
            }
        }
    }
}

/// The failure of a request whose caller has gone.
fn abandoned() -> Failure {
    Failure {
        message: "the client has stopped waiting; this attempt was not applied".to_owned(),
        ..Failure::deadline()
    }
}

/// Fails if a write has waited since `began` until just before its deadline. Proposing it now would most likely end
/// with an unknown outcome. The reserve is relative to the timeout, so that a short timeout remains usable.
pub fn check_time_to_commit(began: Instant, now: Instant, deadline: Instant) -> Result<(), Failure> {
    let reserve = COMMIT_TIME_MAX.min(deadline.since(began) / 20);
    if deadline.since(now) > reserve { Ok(()) } else { Err(Failure::deadline()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_reserves_a_part_of_its_timeout_for_its_commit() {
        let at = |ms| Instant::default() + Duration::from_millis(ms);
        let has_time = |(now, deadline)| check_time_to_commit(at(0), at(now), at(deadline)).is_ok();
        assert_eq!([(1_900, 2_000), (5, 10)].map(has_time), [true; 2]);
        assert_eq!([(1_960, 2_000), (11, 10)].map(has_time), [false; 2]);
    }
}
