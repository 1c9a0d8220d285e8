//! Divides the work of one request on one core into slices, between which its task yields.
//!
//! A short request runs in the foreground. A long one moves to [`TaskClass::Bulk`], where it uses an idle CPU fully,
//! and a busy one by that class's share. A request stops between two slices once nobody waits for its result.

use std::cell::{Cell, OnceCell};
use std::rc::Rc;

use krita_node_failure::Failure;
use krita_node_limits::budget::Budget;
use krita_node_request::responder::Interest;
use krita_runtime::{Instant, Runtime, TaskClass};

/// The units of work in one slice, which takes about 100 microseconds. A unit is reading and parsing [`UNIT_BYTES`], or
/// reading a key.
const SLICE_UNITS: usize = 256;
const UNIT_BYTES: usize = 256;
const SEEK_UNITS: usize = 4;

/// A request is long after this many slices.
const SHORT_SLICES_MAX: usize = 8;

/// The current slice of one request, which all its shards share.
pub(super) struct Slice<'a> {
    runtime: &'a Runtime,
    interest: Interest,
    deadline: Instant,
    class_if_long: TaskClass,
    units: Cell<usize>,
    finished_slices: Cell<usize>,
    /// Lets one shard yield for all. Otherwise each would run a slice whenever the task is polled.
    turn: OnceCell<Rc<Budget>>,
}

impl<'a> Slice<'a> {
    /// The first slice of a request that has its task to itself.
    pub(super) fn new(
        runtime: &'a Runtime,
        interest: Interest,
        deadline: Instant,
        class_if_long: TaskClass,
    ) -> Self {
        Self {
            runtime,
            interest,
            deadline,
            class_if_long,
            units: Cell::new(0),
            finished_slices: Cell::new(0),
            turn: OnceCell::new(),
        }
    }

    /// Called before each piece of work. Waits for the next slice if this one is used up.
    ///
    /// # Errors
    /// The deadline has passed, or the caller has gone. Each shard fails by itself, so no read in flight is dropped.
    pub(super) async fn proceed(&self) -> Result<(), Failure> {
        if self.is_used_up() { Box::pin(self.wait_for_next()).await } else { Ok(()) }
    }

    pub(super) fn is_used_up(&self) -> bool {
        self.units.get() >= SLICE_UNITS
    }

    async fn wait_for_next(&self) -> Result<(), Failure> {
        // The turn is not held during the slice, which may wait for the disk.
        let _turn = self.turn.get_or_init(|| Budget::new(1)).take(1).await;
        // Check again: another shard of the request may have started a new slice meanwhile.
        if self.is_used_up() {
            self.interest.check()?;
            if self.runtime.now() > self.deadline {
                return Err(Failure::deadline());
            }
            self.finished_slices.update(|slices| slices + 1);
            if self.finished_slices.get() == SHORT_SLICES_MAX {
                self.runtime.set_class(self.class_if_long);
            }
            self.runtime.pause().await;
            self.units.set(0);
        }
        Ok(())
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
    use std::time::Duration;

    use futures_util::FutureExt as _;
    use krita_node_request::responder::Responder;
    use krita_node_request::testing::{LeavingCaller, run};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(1);

    fn first(runtime: &Runtime, interest: Interest) -> Slice<'_> {
        Slice::new(runtime, interest, runtime.now() + TIMEOUT, TaskClass::Bulk)
    }

    async fn has_next(slice: &Slice<'_>) -> bool {
        slice.charge_keys(SLICE_UNITS);
        slice.proceed().await.is_ok()
    }

    #[test]
    fn only_the_first_work_slice_of_a_query_starts_without_waiting() {
        run(async |context| {
            let slice = first(&context.runtime, Interest::default());
            slice.charge_keys(SLICE_UNITS - 1);
            assert!(slice.proceed().now_or_never().is_some());
            slice.charge_bytes(0);
            assert!(slice.proceed().now_or_never().is_none());
        });
    }

    #[test]
    fn long_request_leaves_the_foreground() {
        run(async |context| {
            let slice = first(&context.runtime, Interest::default());
            for _ in 0..SHORT_SLICES_MAX {
                assert_eq!(context.runtime.class(), TaskClass::Foreground);
                assert!(has_next(&slice).await);
            }
            assert_eq!(context.runtime.class(), TaskClass::Bulk);
        });
    }

    #[test]
    fn request_stops_when_its_caller_has_gone_or_its_deadline_has_passed() {
        run(async |context| {
            let caller = Rc::<LeavingCaller>::default();
            let responder = Responder::new(caller.clone(), 0, false);
            let [left, late] =
                [responder.interest(), Interest::default()].map(|it| first(&context.runtime, it));
            assert!(has_next(&left).await);
            caller.has_left.set(true);
            assert!(!has_next(&left).await && has_next(&late).await);
            context.runtime.sleep(2 * TIMEOUT).await;
            assert!(!has_next(&late).await);
        });
    }
}
