//! Shares one core between its queries and its other requests.
//!
//! A request does its first slice of work at once, so a small query never waits. Each further slice needs the core's
//! single turn, which ends with a pause. So another request waits for at most one slice, regardless of how many shards
//! and queries are being read. While other requests are arriving, the pause lasts longer than a slice: the core's
//! thread may share its CPU with other processes, and the kernel favors threads that sleep.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use krita_node_api::metrics::CoreMetrics;
use krita_node_base::budget::Budget;
use krita_node_base::failure::Failure;
use krita_runtime::{Instant, Runtime};

/// The units of work in one slice, which takes about 100 microseconds. A unit is reading and parsing [`UNIT_BYTES`], or
/// reading a key.
const SLICE_UNITS: usize = 256;
const UNIT_BYTES: usize = 256;
const SEEK_UNITS: usize = 4;

/// The pause between slices while the core serves other requests, and how long after the last such request the pauses
/// continue.
const REST: Duration = Duration::from_micros(500);
const CONTENDED_FOR: Duration = Duration::from_millis(100);

/// The most requests of one kind that are in progress on a core.
const REQUESTS_MAX: usize = 256;

/// Counts a request until it is dropped.
pub(super) struct InProgress<'a>(&'a Cell<usize>);

impl<'a> InProgress<'a> {
    pub(super) fn admit(count: &'a Cell<usize>) -> Result<Self, Failure> {
        if count.get() >= REQUESTS_MAX {
            return Err(Failure::overloaded("too many queries are in progress on a node; retry later"));
        }
        count.update(|count| count + 1);
        Ok(Self(count))
    }
}

impl Drop for InProgress<'_> {
    fn drop(&mut self) {
        self.0.update(|count| count - 1);
    }
}

/// Lets the queries of one core take turns.
pub(super) struct Pacer {
    runtime: Runtime,
    metrics: Rc<CoreMetrics>,
    turn: Rc<Budget>,
    /// The last value of [`CoreMetrics::activity_besides_queries`], and the time until which the core counts as busy.
    activity: Cell<(u64, Instant)>,
}

/// The current slice of one request, which all its shards share.
pub(super) struct Slice<'a> {
    pacer: &'a Pacer,
    units: Cell<usize>,
    holds_locks: bool,
}

impl Pacer {
    pub(super) fn new(runtime: Runtime, metrics: Rc<CoreMetrics>) -> Self {
        Self { runtime, metrics, turn: Budget::new(1), activity: Cell::default() }
    }

    /// The first slice of a request.
    pub(super) fn slice(&self) -> Slice<'_> {
        Slice { pacer: self, units: Cell::new(0), holds_locks: false }
    }

    /// The first slice of a query that a transaction checks. Writers wait for its locks, so it yields between slices,
    /// but never sleeps.
    pub(super) fn slice_under_locks(&self) -> Slice<'_> {
        Slice { holds_locks: true, ..self.slice() }
    }

    async fn rest(&self) {
        let (now, activity) = (self.runtime.now(), self.metrics.activity_besides_queries());
        if activity != self.activity.get().0 {
            self.activity.set((activity, now + CONTENDED_FOR));
        }
        match now < self.activity.get().1 {
            true => self.runtime.sleep(REST).await,
            false => self.runtime.pause().await,
        }
    }
}

impl Slice<'_> {
    /// Called before each piece of work. Waits for the next slice if this one is used up.
    pub(super) async fn proceed(&self) {
        if self.units.get() < SLICE_UNITS {
            return;
        }
        // The turn is not held during the slice, which may wait for the disk.
        let _turn = self.pacer.turn.take(1).await;
        // Check again: another shard of the request may have started a new slice meanwhile.
        if self.units.get() >= SLICE_UNITS {
            match self.holds_locks {
                true => self.pacer.runtime.pause().await,
                false => self.pacer.rest().await,
            }
            self.units.set(0);
        }
    }

    pub(super) fn charge_keys(&self, keys: usize) {
        self.units.update(|units| units + keys);
    }

    pub(super) fn charge_seeks(&self, seeks: usize) {
        self.charge_keys(seeks * SEEK_UNITS);
    }

    pub(super) fn charge_bytes(&self, bytes: usize) {
        self.charge_keys(bytes.div_ceil(UNIT_BYTES).max(1));
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures_util::FutureExt as _;
    use futures_util::future::join_all;
    use krita_node_api::metrics::FrontEnd;
    use krita_node_replica::context::testing::run;
    use krita_proto::frame::FrameKind;

    use super::*;

    #[test]
    fn only_the_first_work_slice_of_a_query_starts_without_waiting() {
        run(async |context| {
            let pacer = Pacer::new(context.runtime.clone(), context.metrics.clone());
            let slice = pacer.slice();
            slice.charge_keys(SLICE_UNITS - 1);
            assert!(slice.proceed().now_or_never().is_some());
            slice.charge_bytes(0);
            assert!(slice.proceed().now_or_never().is_none());
        });
    }

    #[test]
    fn queries_pause_in_turn_while_the_core_serves_other_requests() {
        run(async |context| {
            let (runtime, metrics) = (&context.runtime, &context.metrics);
            let pacer = Pacer::new(runtime.clone(), metrics.clone());
            let time_after = async |kind| {
                metrics.begin(FrontEnd::Native, kind, &Bytes::new()).unwrap().end(kind, &Bytes::new());
                let (began, slices) = (runtime.now(), [(); 50].map(|()| pacer.slice()));
                slices.iter().for_each(|slice| slice.charge_keys(SLICE_UNITS));
                join_all(slices.iter().map(Slice::proceed)).await;
                runtime.now().since(began)
            };
            assert!(time_after(FrameKind::Query).await < 50 * REST);
            assert!(time_after(FrameKind::Get).await >= 50 * REST);

            let (began, checking) = (runtime.now(), pacer.slice_under_locks());
            for _ in 0..50 {
                checking.charge_keys(SLICE_UNITS);
                checking.proceed().await;
            }
            assert!(runtime.now().since(began) < 50 * REST);
        });
    }
}
