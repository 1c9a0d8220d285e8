//! Serves the watchers that are behind their tail's buffer, from the history of their own range. The hub owns it.
//!
//! Readers prefetch, so a few are kept between polls, each with its last batch.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use krita_runtime::{Instant, Runtime};

use super::Interrupt;
use super::batches::BatchReader;
use super::buffer::{Buffer, Page, PageLimit};
use super::cursor::Position;
use super::range::WatchRange;
use super::tail::Tail;
use crate::changes::history::interface::History;

/// How many readers are kept between polls, and for how long.
const KEPT_MAX: usize = 4;
const KEPT_FOR: Duration = Duration::from_secs(10);

/// How long one read waits for the shards.
const READ_WAIT: Duration = Duration::from_secs(1);

/// The history readers that are kept between the polls of lagging watchers.
pub(super) struct CatchUp<H: History> {
    /// The kept readers, least recently used first.
    kept: RefCell<VecDeque<Backlog<H::Reader>>>,
}

/// Which changes a watcher wants next.
#[derive(Clone, Copy)]
pub(super) struct Wanted<'a> {
    pub(super) range: &'a Rc<WatchRange>,
    pub(super) from: Position,
    /// The highest version to return.
    pub(super) until: u64,
    pub(super) limit: PageLimit,
}

struct Backlog<C> {
    range: Rc<WatchRange>,
    reader: BatchReader<C>,
    /// The reader's last batch.
    buffer: Buffer,
    last_used: Instant,
}

impl<H: History> CatchUp<H> {
    pub(super) fn new() -> Self {
        Self { kept: RefCell::default() }
    }

    /// Returns the next page, whose end position is beyond `wanted.from`. It may have no changes. No more readers
    /// are kept afterwards than the `reads_max` that may run at once.
    pub(super) async fn page(
        &self,
        clock: &Runtime,
        history: &H,
        tail: &Tail,
        wanted: Wanted<'_>,
        reads_max: usize,
    ) -> Result<Page, Interrupt> {
        let Wanted { range, from, until, limit } = wanted;
        let target = tail.resolved().ok_or(Interrupt::Retired)?;
        let mut backlog = self.take(range, from).unwrap_or_else(|| Backlog {
            range: range.clone(),
            reader: BatchReader::new(history, tail.scope(), range, from.after),
            buffer: Buffer::new(from.after),
            last_used: clock.now(),
        });
        backlog.reader.stop_at_target();
        backlog.reader.advance_to(target);
        while backlog.buffer.resolved() <= from.after {
            let batch = backlog.reader.next(clock.now() + READ_WAIT).await?;
            if batch.resolved <= from.after && !batch.unavailable.is_empty() {
                return Err(Interrupt::Paused(batch.unavailable));
            }
            backlog.buffer = Buffer::new(backlog.buffer.resolved());
            backlog.buffer.append(batch.changes, batch.resolved);
        }
        let page = backlog.buffer.page(range, from, until, limit);
        let mut kept = self.kept.borrow_mut();
        kept.push_back(Backlog { last_used: clock.now(), ..backlog });
        while kept.len() > KEPT_MAX.min(reads_max) {
            kept.pop_front();
        }
        Ok(page)
    }

    /// Drops the readers that have not been used recently.
    pub(super) fn drop_unused(&self, now: Instant) {
        self.kept.borrow_mut().retain(|backlog| now.since(backlog.last_used) < KEPT_FOR);
    }

    fn take(&self, range: &Rc<WatchRange>, from: Position) -> Option<Backlog<H::Reader>> {
        let mut kept = self.kept.borrow_mut();
        let found = kept.iter().position(|Backlog { range: kept_range, buffer, .. }| {
            kept_range == range && buffer.reaches_back_to(from) && from.after <= buffer.resolved()
        })?;
        kept.remove(found)
    }
}
