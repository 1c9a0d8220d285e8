//! Watching a range of keys, and waiting for one key to change.
//!
//! The nodes order the changes and issue the cursors. A [`Watch`] only long-polls one node with its latest cursor, and
//! moves to another node if that one fails or reports a pause. It holds at most one page, one transaction and one
//! request, so a slow reader needs no queue.

mod types;

use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_core::Stream;
use krita_proto::ring::slice_at;
use krita_proto::routing::WAIT_MS_MAX;
use krita_proto::v1;
use tokio::task::JoinSet;
use tokio::time::Instant;

pub use self::types::{Change, ChangeKind, Pause, WatchFrom, WatchOptions, WatchPage};
use crate::client::Client;
use crate::cluster::{Cluster, unexpected};
use crate::error::{Error, Result};
use crate::expiry::Record;
use crate::lifetime::joined;
use crate::protocol::call::CallKind;
use crate::protocol::message::{Request, Response, check_key};
use crate::protocol::retry::milliseconds;
use crate::protocol::routing::position_of_watch;
use crate::random::unpredictable;
use crate::waiter::{Waiter, advised_pause};

/// The delay before the next request of a paused watch.
const PAUSE_BACKOFF: Duration = Duration::from_millis(250);

/// The longest wait of a long poll that directly follows changes or a pause. It bounds how long an active watch stays
/// on an unresponsive node. An idle watch waits longer, and so sends few requests.
const ACTIVE_WAIT_MAX: Duration = Duration::from_secs(2);

/// How long a watch of one key or tag stays away from its shard's leader after a pause.
const RETURN_DELAY: Duration = Duration::from_secs(30);

impl Client {
    /// Starts to watch a prefix, a range or one key. Every write that starts after this returns is delivered.
    ///
    /// It waits through any outage, unless [`WatchOptions::timeout`] or [`Client::with_timeout`] sets a limit.
    ///
    /// # Errors
    /// [`Error::HistoryGone`] if the changes after the starting point are not stored; start again with
    /// [`WatchOptions::initial`]. [`Error::Denied`] without read permission on the whole range.
    pub async fn watch(&self, options: WatchOptions) -> Result<Watch> {
        if let Some(key) = options.only_key() {
            check_key(key)?;
        }
        if !options.end.is_empty() && options.start >= options.end {
            return Err(Error::invalid("the start of the range must be before its end"));
        }
        options.filter.as_ref().map_or(Ok(()), |filter| filter.validate().map_err(Error::invalid_json))?;
        let start_cursor = match &options.from {
            WatchFrom::Cursor(cursor) => Some(cursor.clone()),
            WatchFrom::Now | WatchFrom::Initial | WatchFrom::AfterVersion(_) | WatchFrom::Since(_) => None,
        };
        let mut poller = Poller {
            cluster: self.cluster().clone(),
            options: WatchOptions { timeout: options.timeout.or(self.timeout()), ..options },
            first_choice: unpredictable()? as u32,
            moves: 0,
            moved_at: Instant::now(),
        };
        let first = self.cluster().lifetime.until_closed(poller.fetch_first(self)).await?;
        let position = if first.changes.is_empty() { Some(first.cursor.clone()) } else { start_cursor };
        let latest = Progress { cursor: position.clone().unwrap_or_default(), ..Progress::default() };
        let mut watch = Watch {
            poller,
            position,
            latest,
            unread: None,
            incomplete: Vec::new(),
            fetch: None,
            failure: None,
            wanted: 0,
        };
        watch.accept(first);
        Ok(watch)
    }

    /// Waits until a key's version differs from `after_version`, and returns the key, or `None` if it does not exist.
    /// Version 0 waits for the key to be created. After `timeout`, it returns the unchanged key; `Duration::MAX` waits
    /// indefinitely.
    ///
    /// The result is linearizable, but may skip intermediate versions. Use [`Client::watch`] to see all of them.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if an outage lasts beyond `timeout`, or the client is closed.
    pub async fn wait(
        &self,
        key: impl Into<Bytes>,
        after_version: u64,
        timeout: Duration,
    ) -> Result<Option<Record>> {
        let key = key.into();
        check_key(&key)?;
        let mut waiter = Waiter::new(self, key.clone(), timeout);
        let wait = async {
            loop {
                match self.poll_key(&key, after_version, &waiter).await {
                    Ok(record) => {
                        let version = record.as_ref().map_or(0, |record| record.version);
                        if version != after_version || waiter.remaining().is_zero() {
                            return Ok(record);
                        }
                    }
                    Err(error) => waiter.pause_after(error).await?,
                }
            }
        };
        self.cluster().lifetime.until_closed(wait).await
    }

    /// Sends one long poll of [`Client::wait`].
    async fn poll_key(&self, key: &Bytes, version: u64, waiter: &Waiter<'_>) -> Result<Option<Record>> {
        let mut call = self.call(CallKind::Read, Some(waiter.request_timeout(0)));
        let slice = self.cluster().with_topology(&mut call, |topology| topology.slice_of(key)).await?;
        let wait_ms = long_poll_ms(waiter.remaining());
        let call = self.call(CallKind::Read, Some(waiter.request_timeout(wait_ms)));
        let request = v1::Wait { key: key.clone(), version, wait_ms, timeout_ms: 0 };
        match self.cluster().run(call, CallKind::Read, slice, Request::Wait(request)).await? {
            Response::Get(reply) => Ok(Record::of_get(reply)),
            other => Err(unexpected(&other)),
        }
    }
}

/// An established watch: a [`Stream`] of changes, each delivered once and in version order. Drop it to stop watching.
///
/// It outlasts any outage: it reports a [`Pause`], keeps retrying, and continues without a gap. Any other error ends
/// it, such as [`Error::HistoryGone`] for a reader that has fallen behind the retention period.
pub struct Watch {
    poller: Poller,
    /// The cursor after the last change or page that the caller has received.
    position: Option<String>,
    latest: Progress,
    /// The changes of the latest page that the caller has not received; `None` once it has received the whole page.
    unread: Option<VecDeque<Change>>,
    /// The changes after the latest page: the start of a transaction whose end has not arrived.
    incomplete: Vec<Change>,
    /// The request for the next page. It is kept here so that a cancelled wait loses nothing.
    fetch: Option<Fetch>,
    /// The error that ended the watch.
    failure: Option<Error>,
    /// Until a reply resolves this version, the requests do not wait for changes. Then it is 0.
    wanted: u64,
}

type Fetch = Pin<Box<dyn Future<Output = Result<WatchPage>> + Send>>;

/// The latest page, without its changes.
#[derive(Default)]
struct Progress {
    had_changes: bool,
    /// Empty before the first page of a watch that starts in the past without a cursor.
    cursor: String,
    resolved_version: u64,
    pause: Option<Pause>,
}

impl Watch {
    /// Returns the next change, or the error that ends the watch and then `None`. This method is cancel safe.
    pub async fn next(&mut self) -> Option<Result<Change>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    /// Returns the next whole transactions, a part of the initial state, or an empty page that reports progress or a
    /// pause. This method is cancel safe, and can be mixed with [`Watch::next`].
    ///
    /// # Errors
    /// The error that ended the watch, on every later call too. An outage is not an error; see [`WatchPage::pause`].
    pub async fn next_page(&mut self) -> Result<WatchPage> {
        poll_fn(|context| self.poll_unread(context)).await?;
        let Progress { cursor, resolved_version, pause, had_changes: _ } = &self.latest;
        self.position = Some(cursor.clone());
        Ok(WatchPage {
            changes: self.unread.take().unwrap_or_default().into(),
            cursor: cursor.clone(),
            resolved_version: *resolved_version,
            pause: pause.clone(),
        })
    }

    /// Returns the position after everything that the caller has received. It advances while the caller waits on an
    /// idle watch. It is `None` only before the first change of a watch that starts in the past without a cursor.
    pub fn cursor(&self) -> Option<&str> {
        self.position.as_deref()
    }

    /// Returns why the watch is paused, if it is.
    pub fn pause(&self) -> Option<&Pause> {
        self.latest.pause.as_ref()
    }

    /// Returns a version that covers every write to the range that was acknowledged before the call. To catch up, read
    /// pages until their [`WatchPage::resolved_version`] reaches it. They arrive at once, even if no key changes.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if a shard is unavailable for `timeout`. `None` selects the client's timeout.
    pub async fn current_version(&mut self, timeout: impl Into<Option<Duration>>) -> Result<u64> {
        let mut poller = self.poller.clone();
        poller.options.timeout = timeout.into();
        let page = poller.cluster.lifetime.until_closed(poller.fetch(WatchFrom::Now, 0)).await?;
        // A long poll that is in flight would wait for a change.
        (self.wanted, self.fetch) = (page.resolved_version, None);
        Ok(page.resolved_version)
    }

    /// Fetches a page, unless part of the latest one is unread.
    fn poll_unread(&mut self, context: &mut Context<'_>) -> Poll<Result<()>> {
        if let Some(error) = &self.failure {
            return Poll::Ready(Err(error.clone()));
        }
        if let Err(closed) = self.poller.cluster.lifetime.check_open() {
            self.fetch = None;
            return Poll::Ready(Err(self.failure.insert(closed).clone()));
        }
        if self.unread.is_some() {
            return Poll::Ready(Ok(()));
        }
        let cursor = self.incomplete.last().map_or(&self.latest.cursor, |change| &change.cursor);
        let fetch =
            self.fetch.get_or_insert_with(|| self.poller.fetch_after(cursor, &self.latest, self.wanted));
        let fetched = ready!(fetch.as_mut().poll(context));
        self.fetch = None;
        match fetched {
            Ok(page) => self.accept(page),
            Err(error @ Error::Unavailable(_)) if !self.poller.cluster.lifetime.is_closed() => {
                self.accept(WatchPage {
                    changes: Vec::new(),
                    cursor: self.latest.cursor.clone(),
                    resolved_version: self.latest.resolved_version,
                    pause: Some(Pause::Nodes(error)),
                })
            }
            Err(error) => return Poll::Ready(Err(self.failure.insert(error).clone())),
        }
        // This starts the next request if only a part of a transaction has arrived.
        self.poll_unread(context)
    }

    fn accept(&mut self, page: WatchPage) {
        let WatchPage { changes: arrived, mut cursor, resolved_version, pause } = page;
        let (had_changes, mut changes) = (!arrived.is_empty(), std::mem::take(&mut self.incomplete));
        changes.extend(arrived);
        // The initial state can be of any size, so it is not held back.
        let is_boundary = |change: &Change| {
            resolved_version == 0 || change.ends_transaction || change.version <= resolved_version
        };
        self.incomplete = changes.split_off(changes.iter().rposition(is_boundary).map_or(0, |last| last + 1));
        if !self.incomplete.is_empty() {
            cursor = changes.last().map_or(&self.latest.cursor, |change| &change.cursor).clone();
        }
        if resolved_version >= self.wanted {
            self.wanted = 0;
        }
        match (&self.latest.pause, &pause) {
            (None, Some(pause)) => tracing::warn!(%pause, "the watch is paused"),
            (Some(_), None) => tracing::info!("the watch has resumed"),
            (None, None) | (Some(_), Some(_)) => {}
        }
        if pause.is_some() {
            // Switch to another node, because this one may be cut off from the cluster.
            self.poller.move_on();
        }
        let has_news = !changes.is_empty() || self.incomplete.is_empty() || pause.is_some();
        self.unread = (has_news && !cursor.is_empty()).then(|| changes.into());
        self.latest = Progress { had_changes, cursor, resolved_version, pause };
    }
}

impl Stream for Watch {
    type Item = Result<Change>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let watch = self.get_mut();
        if watch.failure.is_some() {
            return Poll::Ready(None);
        }
        loop {
            ready!(watch.poll_unread(context))?;
            if let Some(change) = watch.unread.as_mut().and_then(VecDeque::pop_front) {
                watch.position = Some(change.cursor.clone());
                return Poll::Ready(Some(Ok(change)));
            }
            watch.unread = None;
            watch.position = Some(watch.latest.cursor.clone());
        }
    }
}

impl std::fmt::Debug for Watch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watch").field("cursor", &self.position).finish_non_exhaustive()
    }
}

/// Sends a watch's requests. Any node can serve them, so the poller picks a shard and uses that shard's routing and
/// failover. That is the shard of the watched keys if they have one position, and otherwise an arbitrary one.
#[derive(Clone)]
struct Poller {
    cluster: Arc<Cluster>,
    options: WatchOptions,
    /// A random number that spreads range watches over nodes and cores.
    first_choice: u32,
    /// How many times the watch has switched to the next shard's leader.
    moves: u32,
    moved_at: Instant,
}

impl Poller {
    fn move_on(&mut self) {
        (self.moves, self.moved_at) = (self.moves.wrapping_add(1), Instant::now());
    }

    /// Establishes the watch.
    async fn fetch_first(&mut self, client: &Client) -> Result<WatchPage> {
        let mut waiter = Waiter::new(client, self.options.start.clone(), Duration::MAX);
        loop {
            match self.fetch(self.options.from.clone(), 0).await {
                Err(error) if self.options.timeout.is_none() => waiter.pause_after(error).await?,
                result => return result,
            }
            self.move_on();
        }
    }

    fn fetch_after(&self, cursor: &str, latest: &Progress, wanted: u64) -> Fetch {
        let (poller, from) = (self.clone(), WatchFrom::Cursor(cursor.to_owned()));
        let is_paused = latest.pause.is_some();
        let backoff = match &latest.pause {
            Some(Pause::Nodes(error)) => advised_pause(error, PAUSE_BACKOFF),
            Some(_) | None => PAUSE_BACKOFF,
        };
        let interval = self.options.progress_interval;
        let wait = if is_paused || latest.had_changes { interval.min(ACTIVE_WAIT_MAX) } else { interval };
        let wait_ms = if wanted != 0 && !is_paused { 0 } else { long_poll_ms(wait).max(1) };
        // A request that the caller stops polling could block the client's other calls, for example in the middle of
        // a refresh of the shard map. So it runs in a task, which is aborted when the set is dropped.
        let mut task = JoinSet::new();
        task.spawn(async move {
            if is_paused {
                tokio::time::sleep(backoff).await;
            }
            poller.cluster.lifetime.until_closed(poller.fetch(from, wait_ms)).await
        });
        Box::pin(async move { joined(task.join_next().await.expect("the set has a task")) })
    }

    async fn fetch(&self, from: WatchFrom, wait_ms: u32) -> Result<WatchPage> {
        let options = &self.options;
        let mut call = self.cluster.call(CallKind::Read, options.timeout);
        let slice = self.cluster.with_topology(&mut call, |topology| {
            let slice_count = topology.slice_count();
            let first = match position_of_watch(topology.ring(), &options.start, &options.end) {
                Some(position) if self.moved_at.elapsed() >= RETURN_DELAY => {
                    return slice_at(position, slice_count);
                }
                Some(position) => slice_at(position, slice_count) - 1,
                None => self.first_choice,
            };
            first.wrapping_add(self.moves) % slice_count + 1
        });
        let slice = slice.await?;
        let request = Request::Watch(v1::Watch {
            start: options.start.clone(),
            end: options.end.clone(),
            from: from.into_wire(),
            wait_ms,
            changes_max: options.page_changes,
            filter: options.filter.as_ref().map(|filter| filter.to_wire()),
            previous: options.previous,
            timeout_ms: 0,
            idempotency_records: options.idempotency_records,
            until_now: false,
        });
        match self.cluster.run(call, CallKind::Read, slice, request).await? {
            Response::Watch(reply) => WatchPage::from_wire(reply),
            other => Err(unexpected(&other)),
        }
    }
}

/// Converts `duration` to milliseconds, capped at the maximum wait of one long poll.
fn long_poll_ms(duration: Duration) -> u32 {
    u32::try_from(milliseconds(duration)).unwrap_or(u32::MAX).min(WAIT_MS_MAX)
}
