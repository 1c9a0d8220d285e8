//! One log of a core, and what waits to be written to it; see `replication::emit`.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use krita_engine::{Batch, LogMark, Store};
use krita_raft::{Message, ReadyNumber};
use krita_runtime::{Instant, Notify, Runtime};

use crate::base::wire::Payload;
use crate::context::compaction::ManualCompaction;

/// One log of this core.
pub(crate) struct LogWriter<R: Runtime> {
    pub(crate) store: Store<R>,
    /// The number of the log.
    pub(crate) number: u16,
    /// How far it was durable when it was opened.
    pub(crate) found: LogMark,
    /// Its files were damaged or missing, and were made anew at this start.
    pub(crate) was_replaced: bool,
    pub(crate) scrub: Scrub,
    pub(crate) compaction: Rc<RefCell<ManualCompaction>>,
    /// The next write.
    pub(crate) batch: Batch,
    pub(crate) holds: Holds,
    /// What to do when the next write has ended.
    pub(crate) waiting: Vec<Waiting>,
    /// Set while a write is in flight.
    pub(crate) writing_since: Option<Instant>,
    /// Total time of all writes that have ended.
    pub(crate) written_for: Duration,
}

/// What is in a batch, which counts when the disk is full.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Holds {
    /// New values, for which there is no room then.
    pub(crate) values: bool,
    /// What others wait for also then: votes, and what a leader deletes.
    pub(crate) urgent: bool,
}

/// A log as it was opened.
pub(crate) struct OpenedLog<R: Runtime> {
    pub(crate) store: Store<R>,
    pub(crate) number: u16,
    pub(crate) found: LogMark,
    pub(crate) was_replaced: bool,
}

/// A ready whose records are in the batch.
pub(crate) struct Waiting {
    pub(crate) shard: u32,
    pub(crate) number: ReadyNumber,
    pub(crate) messages_after: Vec<Message<Payload>>,
}

impl<R: Runtime> LogWriter<R> {
    pub(crate) fn new(opened: OpenedLog<R>) -> Self {
        let OpenedLog { store, number, found, was_replaced } = opened;
        let batch = store.batch();
        Self {
            store,
            number,
            found,
            was_replaced,
            scrub: Scrub::default(),
            compaction: Rc::default(),
            batch,
            holds: Holds::default(),
            waiting: Vec::new(),
            writing_since: None,
            written_for: Duration::ZERO,
        }
    }

    /// Total time of writes until now.
    pub(crate) fn write_time(&self, now: Instant) -> Duration {
        self.written_for + self.writing_since.map_or(Duration::ZERO, |since| now.since(since))
    }
}

/// One log's scrubbing.
#[derive(Default)]
pub(crate) struct Scrub {
    pub(crate) wanted: Notify,
    pub(crate) is_running: Cell<bool>,
}
