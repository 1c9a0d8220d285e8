//! Pins views for a task of the replica's core that reads a range by itself, as a query without a proof does.
//! The view is confirmed, free of write locks in the range, and has the time for expiry checks.

use std::rc::Rc;

use bytes::Bytes;
use futures_channel::oneshot;
use krita_engine::{ReadError, Slot};
use krita_node_failure::Failure;
use krita_node_machine::command::step::KeyRange;
use krita_runtime::Instant;

use crate::replica::expiry::{Postponed, ReadTime};
use crate::replica::linearizable::LinearizableReads;
use crate::replica::reads::{
    self, PendingRead, READING_COUNTED, Read, index_failure, read_failure, reread_value, reserve_read_memory,
};
use crate::replica::source::{ReadSource, ShardView};

/// A read that waits until its range may be pinned.
pub struct RangeRead {
    pub(super) range: KeyRange,
    pub(super) deadline: Instant,
    /// Pins the view at once, because a later state might show a write and not the transaction before it.
    pub(super) pin: Box<dyn FnOnce(Result<ReadTime, Failure>)>,
}

/// Yields the view of a [`RangeRead`].
pub type PendingView = oneshot::Receiver<Result<ShardView, Failure>>;

impl LinearizableReads<'_> {
    /// Pins the range as a linearizable read. The caller must mark the replica dirty unless the view is ready at once.
    pub fn pin_confirmed(&mut self, now: Instant, range: KeyRange, deadline: Instant) -> PendingView {
        let (read, view) = range_read(&self.replier.state.source, range, deadline);
        if let Some(read) = self.read_at_once(now, PendingRead { read, deadline }) {
            self.read(now, read);
        }
        view
    }
}

impl ReadSource {
    /// Pins the range again for a confirmed read that has stopped at an expiring key, once its obstacle is gone.
    pub fn pin_after(
        self: &Rc<Self>,
        postponed: Postponed,
        range: KeyRange,
        deadline: Instant,
    ) -> PendingView {
        let (read, view) = range_read(self, range, deadline);
        reads::postpone(self, read, postponed);
        view
    }

    /// Reads a value of a view that is still pinned, within the core's memory for large values.
    pub async fn pinned_value(self: &Rc<Self>, key: &[u8], slot: &Slot) -> Result<Bytes, Failure> {
        let _share = match slot.value_length() {
            bytes if bytes > READING_COUNTED => Some(reserve_read_memory(self, bytes).await?),
            _ => None,
        };
        let value = match self.value(key, slot).await {
            Err(ReadError::Stale) => Box::pin(reread_value(self, key, slot.version)).await,
            read => read,
        };
        value.map_err(|error| read_failure(&error))
    }
}

fn range_read(source: &Rc<ReadSource>, range: KeyRange, deadline: Instant) -> (Read, PendingView) {
    let (source, (sender, view)) = (source.clone(), oneshot::channel());
    let pin = move |time: Result<ReadTime, Failure>| {
        // The task may have timed out.
        drop(sender.send(time.and_then(|time| source.pinned(time).map_err(|error| index_failure(&error)))));
    };
    (Read::Range(Box::new(RangeRead { range, deadline, pin: Box::new(pin) })), view)
}
