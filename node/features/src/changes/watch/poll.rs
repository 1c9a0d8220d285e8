//! One `Watch` request, from its cursor to its reply. The node keeps nothing about a watcher between requests.
//!
//! The initial state is read without a snapshot. The watch takes version V0, and scans for the keys whose version is
//! at most V0. Any other key has a change after V0. So the scan and the changes up to a version V1, taken after the
//! scan, add up to the state at V1.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_machine::history::is_idempotency_record;
use krita_node_machine::versions::{VERSION_MAX, VERSIONS_PER_MS, version_at};
use krita_node_request::metrics::table::Id;
use krita_node_request::tracer::StageRecorder;
use krita_node_request::validated::long_poll::RecordDelivery;
use krita_proto::error::ErrorCode;
use krita_proto::keys::successor;
use krita_proto::routing::WAIT_MS_MAX;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::{Instant, timeout};

use super::buffer::{Item, Page, PageLimit};
use super::catch_up::Wanted;
use super::cursor::{CursorCodec, Phase, Position, invalid_cursor};
use super::placement::WatchPlacement;
use super::range::{Scope, WatchRange};
use super::reply::{EncodedChange, Reply};
use super::scan::{self, ScanPage, ScanRequest, ShardScanner};
use super::selection::{Retained, Selection};
use super::tail::{Tail, VERSION_TIMEOUT};
use super::{ClusterInfo, Hub, Interrupt};
use crate::changes::history::interface::{History, HistoryError};

/// The default and the maximum number of changes in a reply.
const CHANGES_DEFAULT: usize = 1_000;
const CHANGES_MAX: usize = 10_000;

/// A reply ends before this size, unless it has only one change.
const REPLY_BYTES_MAX: usize = 512 << 10;

/// How long a request to a paused watch waits before it reports the unavailable shards.
const NOTICE_DELAY: Duration = Duration::from_secs(3);

/// How long and at what interval a request retries its own reads, so that an election is not reported as a pause.
const RETRY_DURATION_MAX: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

const VERSION_ADVICE: &str = "pass a version that this cluster has returned, or start with the initial state";

/// A request in progress.
pub(super) struct Poll<'a, H: History, S> {
    hub: &'a Rc<Hub<H>>,
    scanner: &'a S,
    stages: &'a StageRecorder,
    range: Rc<WatchRange>,
    scope: Scope,
    /// For a watch of one key or inside one hash tag, the shard that owned its position when the request began.
    owner: Option<ShardNumber>,
    codec: CursorCodec,
    limit: PageLimit,
    selection: Selection,
    record_delivery: RecordDelivery,
    began: Instant,
    /// The log time at `began`, as a version. A lower version is not in the future, even if no shard has issued it.
    present: u64,
    /// When the request stops waiting for changes. If this equals `began`, the request returns the writes that are
    /// already acknowledged.
    wait_until: Instant,
    /// How long the request may work beyond `wait_until`.
    grace: Duration,
    /// A tail for this request alone, used when other keys have paused the shared tail.
    private_tail: RefCell<Option<PrivateTail>>,
    /// The changes and keys that were examined but not delivered. They count against the token's rate.
    left_out: Cell<u64>,
}

/// Retires the tail when its request ends.
struct PrivateTail(Rc<Tail>);

impl Drop for PrivateTail {
    fn drop(&mut self) {
        self.0.retire();
    }
}

/// The starting point of a request without a cursor.
#[derive(Clone, Copy)]
enum Start {
    Now,
    Initial,
    AfterVersion(u64),
    /// A log time in milliseconds.
    AfterTime(u64),
}

/// Serves a request that has been authorized. Its `timeout_ms` is not 0.
pub(super) async fn poll<H: History + 'static>(
    hub: &Rc<Hub<H>>,
    scanner: &impl ShardScanner,
    cluster: ClusterInfo,
    request: v1::Watch,
    record_delivery: RecordDelivery,
    stages: &StageRecorder,
) -> Result<Reply, Failure> {
    use v1::watch::From;
    let (range, now) = (Rc::new(WatchRange::new(&request.start, &request.end)?), hub.runtime.now());
    let wait_ms = if matches!(request.from, Some(From::Cursor(_))) { request.wait_ms } else { 0 };
    let changes_max = match request.changes_max as usize {
        0 => CHANGES_DEFAULT,
        changes_max => changes_max.min(CHANGES_MAX),
    };
    let ring = scanner.ring();
    let WatchPlacement { placement, codec, precedes_tags } =
        WatchPlacement::of(&range, request.from.as_ref(), cluster, ring.placement())?;
    let mut poll = Poll {
        hub,
        scanner,
        stages,
        scope: range.scope(placement, ring.slice_count()),
        owner: range.position(placement).map(|position| ring.shard_at(position)),
        codec,
        range,
        limit: PageLimit { changes_max, bytes_max: REPLY_BYTES_MAX },
        selection: Selection::of(&request)?,
        record_delivery,
        began: now,
        present: version_at(cluster.log_time_ms),
        wait_until: now + Duration::from_millis(wait_ms.min(WAIT_MS_MAX).into()),
        // Use half of the timeout. The other half is left for the step in progress, and for the reply to reach the
        // client.
        grace: Duration::from_millis(request.timeout_ms.into()) / 2,
        private_tail: RefCell::new(None),
        left_out: Cell::new(0),
    };
    if poll.selection.needs_previous() && matches!(request.from, Some(From::Cursor(_))) {
        hub.extend_previous(poll.scope, &poll.range);
    }
    let start = match request.from {
        Some(From::Cursor(cursor)) if precedes_tags => {
            let phase = poll.codec.decode(&cursor)?;
            return Box::pin(poll.resume_before_tags(phase)).await;
        }
        Some(From::Cursor(cursor)) => return poll.resume(poll.codec.decode(&cursor)?).await,
        None => Start::Now,
        Some(From::Initial(true)) => Start::Initial,
        Some(From::Initial(false)) => return Err(Failure::invalid("initial must be true if it is set")),
        Some(From::AfterVersion(version @ ..=VERSION_MAX)) => Start::AfterVersion(version),
        Some(From::AfterVersion(_)) => {
            return Err(Failure::invalid(format!(
                "after_version must be at most {VERSION_MAX}; {VERSION_ADVICE}"
            )));
        }
        Some(From::SinceMs(since_ms)) => Start::AfterTime(cluster.log_time_ms.saturating_sub(since_ms)),
    };
    // The rare paths are boxed throughout, so that an idle watch holds a small future.
    Box::pin(poll.start(start)).await
}

impl<H: History + 'static, S: ShardScanner> Poll<'_, H, S> {
    async fn start(&self, start: Start) -> Result<Reply, Failure> {
        self.stages.enter("start");
        if self.selection.needs_previous() {
            self.hub.record_previous(self.scope, &self.range).await.map_err(start_failure)?;
        }
        let version = self.tail().current_version(&self.hub.runtime, &self.hub.history).await;
        let version = version.map_err(start_failure)?;
        match start {
            Start::Now => Ok(self.reply(Vec::new(), &Phase::Following(Position::after(version)))),
            Start::Initial => self.resume(Phase::Scanning { version, next_key: Bytes::new() }).await,
            Start::AfterVersion(after) => {
                match self.promise_unless_future(after, version).await.map_err(start_failure)? {
                    None => self.resume(Phase::Following(Position::after(after))).await,
                    Some(latest) => Err(Failure::invalid(format!(
                        "cannot watch after version {after}: the cluster has only reached version {latest}; \
                         {VERSION_ADVICE}"
                    ))),
                }
            }
            Start::AfterTime(time_ms) => {
                // Cap the starting point at the shards' version. Otherwise a shard whose clock is behind this node's
                // could later write below it.
                let after = time_ms.saturating_mul(VERSIONS_PER_MS).min(version);
                self.resume(Phase::Following(Position::after(after))).await
            }
        }
    }

    /// Makes the watched shards promise that later writes get a version above `version`, which comes from a client.
    /// `current` is their present version. If `version` is in the future, returns the cluster's latest version instead.
    async fn promise_unless_future(&self, version: u64, current: u64) -> Result<Option<u64>, HistoryError> {
        if version <= current {
            return Ok(None);
        }
        let (history, deadline) = (&self.hub.history, || self.hub.runtime.now() + VERSION_TIMEOUT);
        if version >= self.present {
            // Another shard's version may be ahead of log time, for example after an election.
            let latest = history.latest_version(version, deadline()).await?;
            if latest < version {
                return Ok(Some(latest));
            }
        }
        // A past version needs the promise too, because a leader's clock may be behind this node's.
        history.promise(self.range.part(self.scope), version, deadline()).await?;
        Ok(None)
    }

    /// Rejects a cursor whose version the cluster has not reached, because the watch would skip changes.
    async fn check_cursor(&self, tail: &Tail, version: u64) -> Result<(), Interrupt> {
        if tail.reach(0).await? >= version {
            return Ok(());
        }
        if tail.is_paused() {
            return Err(Interrupt::Paused(tail.unavailable()));
        }
        let current = tail.current_version(&self.hub.runtime, &self.hub.history).await?;
        let Some(latest) = self.promise_unless_future(version, current).await? else { return Ok(()) };
        let message = format!(
            "cannot resume the watch: the cursor is at version {version}, but the cluster has only reached version \
             {latest}; start a new watch with the initial state"
        );
        Err(Failure::new(ErrorCode::HistoryGone, message).into())
    }

    async fn step(&self, tail: &Tail, phase: &mut Phase) -> Result<Reply, Interrupt> {
        self.stages.enter("read");
        if phase.version() >= self.present && tail.resolved() < Some(phase.version()) {
            Box::pin(self.check_cursor(tail, phase.version())).await?;
        }
        match phase {
            Phase::Following(position) => self.follow(tail, position).await,
            Phase::Scanning { version, next_key } => Box::pin(self.scan(tail, *version, next_key)).await,
            Phase::Completing { position, until } => Box::pin(self.complete(tail, *position, *until)).await,
        }
    }

    async fn resume(&self, mut phase: Phase) -> Result<Reply, Failure> {
        loop {
            let tail = self.tail();
            match self.step(&tail, &mut phase).await {
                Ok(reply) => return Ok(reply),
                Err(Interrupt::Retired) => {}
                Err(Interrupt::Failed(failure)) => return Err(*failure),
                Err(Interrupt::Paused(_)) if tail.is_paused_by_other_keys(&self.range, self.owner) => {}
                Err(Interrupt::Paused(_)) if self.await_retry(&tail).await => {}
                Err(Interrupt::Paused(shards)) => {
                    return Ok(self.reply(Vec::new(), &phase).with_unavailable(&shards));
                }
            }
        }
    }

    /// Resumes a watch inside a hash tag that still reads all shards. Once it has passed every write from before hash
    /// tags were turned on, it gets a cursor that needs only the tag's shard.
    async fn resume_before_tags(&mut self, phase: Phase) -> Result<Reply, Failure> {
        let tail = self.tail();
        let current = match tail.is_paused() {
            true => None,
            false => tail.synchronize(&self.hub.runtime, &self.hub.history).await.ok(),
        };
        let Some(current) = current else { return self.resume(phase).await };
        self.wait_until = self.began;
        let mut reply = self.resume(phase).await?;
        if let next @ Phase::Following(position) = self.codec.decode(&reply.rest.cursor)?
            && position.after >= current
        {
            reply.rest.cursor = self.codec.clone().for_tag().encode(&next);
        }
        Ok(reply)
    }

    /// Waits until a paused request should retry. Returns false if it is time to report the pause instead.
    async fn await_retry(&self, tail: &Tail) -> bool {
        self.stages.enter("backoff");
        let runtime = &self.hub.runtime;
        if tail.is_paused() {
            let left = self.notice_at().since(runtime.now());
            return !left.is_zero() && timeout(runtime, left, tail.changed()).await.is_ok();
        }
        let has_time = runtime.now() + RETRY_INTERVAL < self.began + RETRY_DURATION_MAX.min(self.grace);
        if has_time {
            runtime.sleep(RETRY_INTERVAL).await;
        }
        has_time
    }

    /// When a request to a paused tail stops waiting.
    fn notice_at(&self) -> Instant {
        self.wait_until.min(self.began + NOTICE_DELAY)
    }

    /// Returns the next changes, or reports progress once the wait is over.
    async fn follow(&self, tail: &Tail, position: &mut Position) -> Result<Reply, Interrupt> {
        let runtime = &self.hub.runtime;
        let mut must_synchronize = self.wait_until == self.began;
        let unavailable = tail.unavailable();
        let wait_until = if unavailable.is_empty() { self.wait_until } else { self.notice_at() };
        let items = loop {
            let page = self.read_with_values(tail, *position, u64::MAX).await?;
            *position = page.next;
            if !page.items.is_empty() || runtime.now() > self.wait_until + self.grace {
                break page.items;
            }
            if position.after < tail.resolved().ok_or(Interrupt::Retired)? {
                continue;
            }
            if std::mem::take(&mut must_synchronize) && !tail.is_paused() {
                Box::pin(tail.synchronize(runtime, &self.hub.history)).await?;
                continue;
            }
            if tail.is_paused_by_other_keys(&self.range, self.owner) {
                return Err(Interrupt::Paused(tail.unavailable()));
            }
            if runtime.now() >= wait_until || tail.unavailable() != unavailable {
                break Vec::new();
            }
            self.stages.enter("wait");
            let quiet_until = tail.park(runtime, self.range.clone(), wait_until).await;
            self.stages.enter("read");
            *position = Position::after(quiet_until).max(*position);
        };
        let shared = |item: &Item| {
            let build = || self.change(item, &Phase::Following(item.position));
            match self.selection.needs_previous() {
                true => EncodedChange::new(&build()),
                false => item.shared(&self.range, build),
            }
        };
        let reply = self.reply(items.iter().map(shared).collect(), &Phase::Following(*position));
        Ok(reply.with_unavailable(&tail.unavailable()))
    }

    /// Returns the next keys of the initial state whose version is at most `version`.
    async fn scan(&self, tail: &Tail, version: u64, next_key: &Bytes) -> Result<Reply, Interrupt> {
        let mut page = self.scan_page(tail, version, next_key, self.limit).await?;
        if self.selection.has_filter() {
            self.end_before_a_match(tail, version, &mut page).await?;
        }
        let ScanPage { items, next_key } = page;
        let next = match next_key {
            Some(next_key) => Phase::Scanning { version, next_key },
            None => {
                let until = tail.synchronize(&self.hub.runtime, &self.hub.history).await?;
                if until < version {
                    return Err(invalid_cursor().into());
                }
                self.rest_of_initial_state(tail, Position::after(version), until).await?
            }
        };
        // The cursor of an item holds only that item's own key.
        let plain = self.codec.clone().sealed(None);
        let changes = items.into_iter().map(|item| v1::Change {
            kind: v1::ChangeKind::Put as i32,
            cursor: plain.encode(&Phase::Scanning { version, next_key: successor(&item.key) }),
            deadline: item.deadline.map(|deadline| v1::Deadline { remaining_ms: 0, ..deadline }),
            key: item.key,
            value: item.value,
            version: item.version,
            previous: self.selection.initial_previous(),
            ..Default::default()
        });
        Ok(self.initial_reply(changes.collect(), &next))
    }

    /// Scans one page, and keeps the selected keys whose version is at most `version`.
    async fn scan_page(
        &self,
        tail: &Tail,
        version: u64,
        next_key: &Bytes,
        limit: PageLimit,
    ) -> Result<ScanPage, Interrupt> {
        let _turn = self.hub.turn_to_read(tail).await?;
        let request = ScanRequest { range: &self.range, next_key, limit, timeout_ms: self.scan_timeout_ms() };
        let mut page = scan::page(self.scanner, request).await?;
        let examined = page.items.len();
        page.items.retain(|item| item.version <= version && self.selection.matches(&item.value));
        self.left_out.update(|count| count + (examined - page.items.len()) as u64);
        Ok(page)
    }

    /// Makes a filtered page end the scan or precede another match, because the last change of the initial state must
    /// be marked. The search for that match has a time limit.
    async fn end_before_a_match(
        &self,
        tail: &Tail,
        version: u64,
        page: &mut ScanPage,
    ) -> Result<(), Interrupt> {
        if page.items.len() > 1 && page.next_key.is_some() {
            page.next_key = page.items.pop().map(|last| last.key);
            return Ok(());
        }
        let limit = PageLimit { changes_max: CHANGES_DEFAULT, ..self.limit };
        while !page.items.is_empty() && self.hub.runtime.now() < self.began + self.grace / 2 {
            let Some(next_key) = &page.next_key else { break };
            let ahead = self.scan_page(tail, version, next_key, limit).await?;
            if let Some(first) = ahead.items.first() {
                page.next_key = Some(first.key.clone());
                break;
            }
            page.next_key = ahead.next_key;
        }
        Ok(())
    }

    /// Returns the next changes that were made during the scan.
    async fn complete(&self, tail: &Tail, position: Position, until: u64) -> Result<Reply, Interrupt> {
        if tail.reach(0).await? < until
            && tail.synchronize(&self.hub.runtime, &self.hub.history).await? < until
        {
            return Err(invalid_cursor().into());
        }
        let Page { items, next } = self.read_with_values(tail, position, until).await?;
        let next = self.rest_of_initial_state(tail, next, until).await?;
        let changes =
            items.iter().map(|item| self.change(item, &Phase::Completing { position: item.position, until }));
        Ok(self.initial_reply(changes.collect(), &next))
    }

    /// Looks ahead for another change up to `until`, because the last change of the initial state must be marked.
    async fn rest_of_initial_state(
        &self,
        tail: &Tail,
        mut position: Position,
        until: u64,
    ) -> Result<Phase, Interrupt> {
        while position.after < until {
            let page =
                self.read_selected(tail, position, until, PageLimit { changes_max: 1, ..self.limit }).await?;
            if !page.items.is_empty() {
                return Ok(Phase::Completing { position, until });
            }
            position = page.next;
            // Keep the progress if the filter leaves out more changes than one request can read.
            if self.selection.has_filter()
                && position.after < until
                && self.hub.runtime.now() > self.began + self.grace
            {
                return Ok(Phase::Completing { position, until });
            }
        }
        Ok(Phase::Following(Position::after(until)))
    }

    /// Reads a page to deliver, including a value that its batch has omitted.
    async fn read_with_values(&self, tail: &Tail, from: Position, until: u64) -> Result<Page, Interrupt> {
        let mut page = self.read_selected(tail, from, until, self.limit).await?;
        for item in page.items.iter_mut().filter(|item| item.change().value_omitted) {
            Box::pin(self.read_value(tail, item)).await?;
        }
        Ok(page)
    }

    /// Supplies an omitted value if the key still has the change's version, or the history has a copy.
    async fn read_value(&self, tail: &Tail, item: &mut Item) -> Result<(), Interrupt> {
        let _turn = self.hub.turn_to_read(tail).await?;
        let (key, version) = (&item.change().key, item.change().version);
        let range = WatchRange::new(key, &successor(key))?;
        let request = ScanRequest {
            range: &range,
            next_key: &range.start,
            limit: self.limit,
            timeout_ms: self.scan_timeout_ms(),
        };
        let found = scan::page(self.scanner, request).await?.items.pop();
        let value = match found.filter(|found| found.version == version) {
            Some(found) => Some(found.value),
            None => self.hub.history.large_value(item.change()).await?,
        };
        if let Some(value) = value {
            item.set_value(value);
        }
        Ok(())
    }

    fn scan_timeout_ms(&self) -> u32 {
        u32::try_from(self.grace.as_millis()).unwrap_or(u32::MAX)
    }

    /// Like [`Self::read`], without the changes that the watcher's filter leaves out.
    async fn read_selected(
        &self,
        tail: &Tail,
        from: Position,
        until: u64,
        limit: PageLimit,
    ) -> Result<Page, Interrupt> {
        match self.selection.has_filter() {
            true => Box::pin(self.read_filtered(tail, from, until, limit)).await,
            false => self.read(tail, from, until, limit).await,
        }
    }

    /// Filters one page of the range's changes. The result may be empty although more changes follow.
    async fn read_filtered(
        &self,
        tail: &Tail,
        from: Position,
        until: u64,
        limit: PageLimit,
    ) -> Result<Page, Interrupt> {
        let examined = PageLimit { changes_max: limit.changes_max.max(CHANGES_DEFAULT), ..limit };
        let mut page = self.read(tail, from, until, examined).await?;
        let Retained { left_out, mut is_undecided } = self.selection.retain(&mut page, limit.changes_max);
        self.hub.metrics.add(Id::WatchChangesFiltered, left_out);
        self.left_out.update(|count| count + left_out);
        // Look ahead through the rest of the transaction, because its last selected change must be marked.
        let mut ahead = page.next;
        while is_undecided {
            self.hub.runtime.pause().await;
            let Page { items, next } = self.read(tail, ahead, until, examined).await?;
            let is_selected = |item: &Item| self.selection.selects(item.change());
            let decisive = items.iter().find(|item| item.ends_transaction || is_selected(item));
            if let (Some(decisive), Some(last)) = (decisive, page.items.last_mut()) {
                last.ends_transaction = !is_selected(decisive);
            }
            (ahead, is_undecided) = (next, decisive.is_none() && !items.is_empty());
        }
        // The caller reads on at once, so let other tasks run if there is a backlog.
        if page.items.is_empty() && left_out > 0 && tail.resolved() > Some(page.next.after) {
            self.hub.runtime.pause().await;
        }
        Ok(page)
    }

    /// Reads a page from the tail's buffer if possible, and otherwise from the shards.
    async fn read(
        &self,
        tail: &Tail,
        from: Position,
        until: u64,
        limit: PageLimit,
    ) -> Result<Page, Interrupt> {
        tail.reach(0).await?;
        let mut page = match tail.page(&self.range, from, until, limit) {
            Some(page) => page,
            None => {
                Box::pin(self.hub.catch_up(tail, Wanted { range: &self.range, from, until, limit })).await?
            }
        };
        if self.record_delivery == RecordDelivery::Omit {
            page.items.retain(|item| !is_idempotency_record(item.change()));
        }
        Ok(page)
    }

    fn tail(&self) -> Rc<Tail> {
        let mut private = self.private_tail.borrow_mut();
        if let Some(PrivateTail(tail)) = private.as_ref().filter(|private| !private.0.is_retired()) {
            return tail.clone();
        }
        let shared = self.hub.tail(self.scope, &self.range);
        if !shared.is_paused_by_other_keys(&self.range, self.owner) {
            return shared;
        }
        private.insert(PrivateTail(self.hub.private_tail(self.scope, &self.range))).0.clone()
    }

    fn change(&self, item: &Item, next: &Phase) -> v1::Change {
        self.selection.present(v1::Change {
            ends_transaction: item.ends_transaction,
            cursor: self.codec.encode(next),
            ..item.change().clone()
        })
    }

    /// Builds a reply that marks the changes as one transaction. The transaction ends if `next` is past the initial
    /// state.
    fn initial_reply(&self, mut changes: Vec<v1::Change>, next: &Phase) -> Reply {
        for change in &mut changes {
            (change.initial, change.transaction, change.ends_transaction) = (true, 0, false);
        }
        if let (Some(last), Phase::Following(_)) = (changes.last_mut(), next) {
            (last.ends_transaction, last.cursor) = (true, self.codec.encode(next));
        }
        self.reply(changes.iter().map(EncodedChange::new).collect(), next)
    }

    fn reply(&self, changes: Vec<EncodedChange>, next: &Phase) -> Reply {
        let resolved_version = match next {
            // Report at least 1, because a resolved version of 0 means that the initial state is incomplete.
            Phase::Following(position) => position.after.max(1),
            Phase::Scanning { .. } | Phase::Completing { .. } => 0,
        };
        let rest = v1::WatchReply {
            cursor: self.codec.encode(next),
            resolved_version,
            selected: self.selection.needs_previous(),
            left_out: self.left_out.get(),
            ..Default::default()
        };
        Reply { changes, rest }
    }
}

fn start_failure(error: HistoryError) -> Failure {
    match error {
        HistoryError::Gone(failure) => failure,
        HistoryError::Unavailable { shards, failure } => Failure::unavailable(format!(
            "cannot start the watch: shards {:?} are unavailable ({}); retry later",
            shards.iter().map(|shard| shard.0).collect::<Vec<_>>(),
            failure.message
        )),
    }
}
