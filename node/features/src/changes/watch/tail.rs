//! A tail follows one fixed range for all of a core's watchers inside that range. It buffers the recent changes, and
//! wakes the watchers that they concern. It never waits for a watcher. The hub owns it.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::future::{Either, select};
use krita_proto::sharding::ShardNumber;
use krita_runtime::{Instant, Notify, Runtime, timeout};

use super::Interrupt;
use super::batches::{Batch, BatchReader};
use super::buffer::{Buffer, Page, PageLimit};
use super::cursor::Position;
use super::index::{Handle, RangeIndex};
use super::pacing::{Pacing, Published};
use super::range::{Scope, WatchRange};
use crate::changes::history::interface::{ChangeReader, History, HistoryError};

/// How long shards may take to report the current version before they count as unavailable.
pub(super) const VERSION_TIMEOUT: Duration = Duration::from_secs(2);

/// How long one read waits for changes.
const READ_WAIT: Duration = Duration::from_secs(5);

/// A tail ends once it has had no watcher for this long.
const IDLE_MAX: Duration = Duration::from_secs(30);

/// The pause between two attempts to start.
const START_INTERVAL: Duration = Duration::from_millis(100);

/// One shared reader of a range, with its buffer and its waiting watchers.
pub(super) struct Tail {
    scope: Scope,
    range: WatchRange,
    state: RefCell<State>,
    /// The unavailable shards that stall the tail.
    unavailable: RefCell<Vec<ShardNumber>>,
    /// The watchers that have received all buffered changes. When woken, each receives a version up to which its range
    /// has no further change.
    parked: RefCell<RangeIndex<oneshot::Sender<u64>>>,
    /// Tasks that wait for any change in the tail's state.
    observers: RefCell<Vec<oneshot::Sender<()>>>,
    last_used: Cell<Instant>,
    /// A version that the shards have reported, and that a watcher needs the buffer to reach.
    wanted: Cell<u64>,
    /// Interrupts the tail's read.
    attention: Notify,
    versions: VersionRequests,
}

enum State {
    /// The recording has not been confirmed yet.
    Starting,
    Running(Buffer),
    /// Watchers must use another tail.
    Retired,
}

/// Lets concurrent callers share one request for the current version.
#[derive(Default)]
struct VersionRequests {
    /// The callers that wait for the request in progress; `None` if there is no such request. They are woken together,
    /// because waking thousands of them one after another would outlast their timeouts.
    waiting: RefCell<Option<Vec<oneshot::Sender<()>>>>,
    begun: Cell<u64>,
    /// The number and the result of the last request that completed.
    last: RefCell<Option<(u64, Result<u64, HistoryError>)>>,
}

/// A guard that ends a request for the current version, even if its caller is cancelled.
struct VersionRequest<'a>(&'a VersionRequests);

impl Drop for VersionRequest<'_> {
    fn drop(&mut self) {
        // Dropping the senders wakes the waiting callers.
        self.0.waiting.take();
    }
}

/// A guard that removes a parked watcher from the index, even if its poll is cancelled.
struct Parked<'a> {
    tail: &'a Tail,
    handle: Handle,
}

impl Tail {
    pub(super) fn new(scope: Scope, range: WatchRange, now: Instant) -> Self {
        Self {
            scope,
            range,
            state: RefCell::new(State::Starting),
            unavailable: RefCell::default(),
            parked: RefCell::new(RangeIndex::new()),
            observers: RefCell::default(),
            last_used: Cell::new(now),
            wanted: Cell::new(0),
            attention: Notify::new(),
            versions: VersionRequests::default(),
        }
    }

    pub(super) fn scope(&self) -> Scope {
        self.scope
    }

    pub(super) fn range(&self) -> &WatchRange {
        &self.range
    }

    pub(super) fn unavailable(&self) -> Vec<ShardNumber> {
        self.unavailable.borrow().clone()
    }

    pub(super) fn is_paused(&self) -> bool {
        !self.unavailable.borrow().is_empty()
    }

    /// True if a watch of one key or tag might be paused only because of another key in this tail. That key is locked
    /// by a prepared transaction or is on another shard. `owner` is the shard of the watched keys, or `None` if they
    /// can be on any.
    pub(super) fn is_paused_by_other_keys(&self, range: &WatchRange, owner: Option<ShardNumber>) -> bool {
        owner.is_some_and(|owner| self.unavailable.borrow().iter().any(|shard| *shard != owner))
            && self.range != *range
    }

    pub(super) fn is_retired(&self) -> bool {
        matches!(*self.state.borrow(), State::Retired)
    }

    /// The version up to which the buffer is complete. `None`: the tail is starting or retired.
    pub(super) fn resolved(&self) -> Option<u64> {
        self.with_buffer(|buffer| buffer.resolved())
    }

    pub(super) fn buffered_bytes(&self) -> usize {
        self.with_buffer(|buffer| buffer.bytes()).unwrap_or(0)
    }

    pub(super) fn shrink_to(&self, bytes_max: usize) {
        self.with_buffer(|buffer| buffer.shrink_to(bytes_max));
    }

    /// Resets the tail's idle timer.
    pub(super) fn mark_used(&self, now: Instant) {
        self.last_used.set(now);
    }

    /// Returns a page like [`Buffer::page`], or `None` if the buffer does not reach back to `from`.
    pub(super) fn page(
        &self,
        range: &WatchRange,
        from: Position,
        until: u64,
        limit: PageLimit,
    ) -> Option<Page> {
        self.with_buffer(|buffer| {
            buffer.reaches_back_to(from).then(|| buffer.page(range, from, until, limit))
        })?
    }

    /// Waits until the buffer is complete up to `version`, and returns how far it is complete.
    pub(super) async fn reach(&self, version: u64) -> Result<u64, Interrupt> {
        loop {
            match self.resolved() {
                Some(resolved) if resolved >= version => return Ok(resolved),
                None if self.is_retired() => return Err(Interrupt::Retired),
                Some(_) | None if self.is_paused() => return Err(Interrupt::Paused(self.unavailable())),
                Some(_) | None => self.changed().await,
            }
        }
    }

    /// Completes when the tail has advanced, paused, resumed or been retired.
    pub(super) async fn changed(&self) {
        let (sender, receiver) = oneshot::channel();
        self.observers.borrow_mut().push(sender);
        // The tail signals a change by dropping the sender.
        let _cancelled = receiver.await;
    }

    /// Suspends a watcher that has received all buffered changes, until `range` changes or the tail pauses, resumes or
    /// is retired. The range has no further change up to the returned version.
    pub(super) async fn park(&self, clock: &Runtime, range: Rc<WatchRange>, until: Instant) -> u64 {
        let (sender, receiver) = oneshot::channel();
        let _parked = Parked { tail: self, handle: self.parked.borrow_mut().insert(range, sender) };
        match timeout(clock, until.since(clock.now()), receiver).await {
            Ok(quiet_until) => quiet_until.unwrap_or(0),
            Err(_) => self.resolved().unwrap_or(0),
        }
    }

    /// Starts recording the tail's range, and returns a version between all acknowledged and all future writes.
    pub(super) async fn current_version(
        &self,
        clock: &Runtime,
        history: &impl History,
    ) -> Result<u64, HistoryError> {
        // A request that is already in progress may miss a write that has been acknowledged since.
        self.request_version(clock, history, self.versions.begun.get()).await
    }

    /// Returns the current version, ignoring the results of the first `begun_before` requests for it.
    async fn request_version(
        &self,
        clock: &Runtime,
        history: &impl History,
        begun_before: u64,
    ) -> Result<u64, HistoryError> {
        let VersionRequests { waiting, begun, last } = &self.versions;
        loop {
            if let Some((number, result)) = &*last.borrow()
                && *number > begun_before
            {
                return result.clone();
            }
            let (sender, receiver) = oneshot::channel();
            match &mut *waiting.borrow_mut() {
                Some(waiting) => waiting.push(sender),
                None => break,
            }
            let _cancelled = receiver.await;
        }
        waiting.replace(Some(Vec::new()));
        let _request = VersionRequest(&self.versions);
        begun.set(begun.get() + 1);
        let result = history
            .start(self.range.part(self.scope), &[self.range.to_key_range()], clock.now() + VERSION_TIMEOUT)
            .await;
        last.replace(Some((begun.get(), result.clone())));
        result
    }

    /// Waits until the buffer has every acknowledged write, and returns the current version.
    pub(super) async fn synchronize(
        &self,
        clock: &Runtime,
        history: &impl History,
    ) -> Result<u64, Interrupt> {
        let version = self.current_version(clock, history).await?;
        if version > self.wanted.get() {
            self.wanted.set(version);
            self.attention.notify();
        }
        self.reach(version).await?;
        Ok(version)
    }

    /// Frees the buffer, and sends the watchers to another tail.
    pub(super) fn retire(&self) {
        self.wake_all();
        self.state.replace(State::Retired);
        self.attention.notify();
    }

    /// Follows the range until the tail is retired, idle, or has lost its history. `on_step` runs after each read.
    pub(super) async fn run(&self, clock: &Runtime, history: &impl History, on_step: impl Fn()) {
        // Reuse the version that the first watcher requested, so that this watcher does not start behind the buffer.
        let mut begun_before = 0;
        while self.is_needed(clock.now()) {
            match self.request_version(clock, history, begun_before).await {
                Ok(_) if self.is_retired() => return,
                Ok(version) => {
                    self.state.replace(State::Running(Buffer::new(version)));
                    self.set_unavailable(Vec::new());
                    let reader = BatchReader::new(history, self.scope, &self.range, version);
                    return self.follow(clock, reader, on_step).await;
                }
                Err(HistoryError::Unavailable { shards, .. }) => self.set_unavailable(shards),
                Err(HistoryError::Gone(_)) => {}
            }
            begun_before = self.versions.begun.get();
            on_step();
            clock.sleep(START_INTERVAL).await;
        }
    }

    async fn follow(&self, clock: &Runtime, mut reader: BatchReader<impl ChangeReader>, on_step: impl Fn()) {
        let mut pacing = Pacing::default();
        while self.is_needed(clock.now()) {
            reader.advance_to(self.wanted.get());
            let read = reader.next(clock.now() + READ_WAIT);
            let batch = match select(pin!(read), pin!(self.attention.notified())).await {
                Either::Left((Ok(batch), _)) => batch,
                // End the tail. Each watcher then reads its own range, which shows whether that watcher has lost any
                // changes.
                Either::Left((Err(error), _)) => return tracing::debug!(?error, "a watch tail has ended"),
                Either::Right(_) => continue,
            };
            let published = Published { changes: batch.changes.len(), watchers_woken: self.publish(batch) };
            on_step();
            if let Some(pause) = pacing.pause_after(clock.now(), published) {
                clock.sleep(pause).await;
            }
        }
    }

    /// Buffers a batch, and returns how many watchers it concerns.
    fn publish(&self, batch: Batch) -> usize {
        let Some(quiet_until) = self.resolved() else { return 0 };
        let mut woken = Vec::new();
        for change in &batch.changes {
            self.parked.borrow_mut().take_containing(&change.key, &mut woken);
        }
        let count = woken.len();
        wake(woken, quiet_until);
        self.with_buffer(|buffer| buffer.append(batch.changes, batch.resolved));
        self.set_unavailable(batch.unavailable);
        count
    }

    fn set_unavailable(&self, shards: Vec<ShardNumber>) {
        self.observers.take();
        if *self.unavailable.borrow() != shards {
            self.unavailable.replace(shards);
            self.wake_all();
        }
    }

    fn wake_all(&self) {
        self.observers.take();
        let parked = self.parked.borrow_mut().take_all();
        wake(parked, self.resolved().unwrap_or(0));
    }

    fn is_needed(&self, now: Instant) -> bool {
        if !self.parked.borrow().is_empty() {
            self.mark_used(now);
        }
        !self.is_retired() && now.since(self.last_used.get()) < IDLE_MAX
    }

    fn with_buffer<T>(&self, access: impl FnOnce(&mut Buffer) -> T) -> Option<T> {
        match &mut *self.state.borrow_mut() {
            State::Running(buffer) => Some(access(buffer)),
            State::Starting | State::Retired => None,
        }
    }
}

impl Drop for Parked<'_> {
    fn drop(&mut self) {
        self.tail.parked.borrow_mut().remove(&self.handle);
    }
}

fn wake(watchers: Vec<oneshot::Sender<u64>>, quiet_until: u64) {
    for watcher in watchers {
        // An error means that the poll has been cancelled.
        let _ = watcher.send(quiet_until);
    }
}
