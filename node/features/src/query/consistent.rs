//! Makes a page of a query, or all pages of a loop, show one point in time. It runs on the client's core, and has the
//! [`Coordinator`] read the page in up to three ways:
//!
//! 1. **Attempts.** The shards prove that the page has not changed; [`krita_proto::marks`] has the rule.
//! 2. **The core's shared snapshot**, if the attempts have met concurrent writes.
//! 3. **An automatic snapshot**, which belongs to the caller, and which its last page closes.
//!
//! The first two keep no view. If their page is not the last that the caller needs, it is therefore discarded, and read
//! again in the third way. [`Forecasts`] skips the ways that have just failed for similar queries.

use std::cell::RefCell;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_channel::oneshot;
use krita_net::{Lane, MemoryBudget};
use krita_node_failure::Failure;
use krita_node_limits::shares::{ScanMemory, ScanShares, ScanSlot};
use krita_node_limits::tenant::Tenant;
use krita_node_machine::command::step::KeyRange;
use krita_node_request::MetaView;
use krita_node_request::metrics::{CoreMetrics, Limit, ReadBy};
use krita_node_request::range::count_cursor;
use krita_node_request::range::query::ClientQuery;
use krita_node_shard::handles::Handles;
use krita_node_shard::handles::fan_out::RETRY_BACKOFF;
use krita_proto::error::ErrorCode;
use krita_proto::feature::Feature;
use krita_proto::marks::{ATTEMPTS_MAX, Marks};
use krita_proto::ring::HashRange;
use krita_proto::routing::PAGE_BYTES_MAX;
use krita_proto::v1;
use krita_runtime::{Instant, Runtime, TaskClass, timeout};

use crate::query::call::{Call, NoPage, Rules};
use crate::query::coordinator::Coordinator;
use crate::query::merge::EXAMINED_MAX;
use crate::query::rounds::Host;
use crate::query::shapes::{Forecast, Forecasts, Length};

/// A snapshot that takes longer is probably waiting for a shard.
const SNAPSHOT_TIME_USUAL: Duration = Duration::from_millis(250);

/// The snapshots of a core.
pub trait Snapshots: Clone + 'static {
    /// Keeps the views of a shared snapshot.
    type Share;

    /// Returns a shared snapshot that takes effect during this call, and has views of these positions.
    async fn share(
        &self,
        positions: HashRange,
        deadline: Instant,
    ) -> Result<(v1::MomentReply, Self::Share), Failure>;

    /// Takes a snapshot of a key range.
    async fn open(
        &self,
        range: KeyRange,
        tenant: Tenant,
        deadline: Instant,
    ) -> Result<v1::MomentReply, Failure>;

    /// Releases the views of a snapshot, in the background.
    fn close(&self, snapshot: &v1::MomentReply);

    /// Fails while the cluster is a standby that hides its keys.
    fn check_visible(&self, range: &KeyRange) -> Result<(), Failure>;
}

/// The queries of one core's clients.
pub struct ConsistentReader<H> {
    runtime: Runtime,
    host: H,
    meta: Rc<MetaView>,
    metrics: Rc<CoreMetrics>,
    memory: MemoryBudget,
    coordinator: Coordinator<H>,
    /// The pages that have started while the memory budget was full.
    shares: ScanShares,
    marks: RefCell<Marks>,
    forecasts: Forecasts,
}

/// A snapshot that this core has opened. It is closed unless `keep` sends.
struct Opened {
    snapshot: v1::MomentReply,
    keep: oneshot::Sender<()>,
}

impl<H: Host + Snapshots> ConsistentReader<H> {
    pub fn new(handles: &Handles<'_>, memory: MemoryBudget, host: H) -> Self {
        let (runtime, meta, metrics) =
            (handles.runtime.clone(), handles.meta.clone(), handles.metrics.clone());
        let coordinator = Coordinator::new(handles, memory.clone(), host.clone());
        let (shares, marks, forecasts) = Default::default();
        Self { runtime, host, meta, metrics, memory, coordinator, shares, marks, forecasts }
    }

    /// Predicts the length of a page that is about to be admitted.
    pub fn predict(&self, request: &ClientQuery) -> Length {
        self.coordinator.predict(request)
    }

    /// Reads the next page. If `reserve` fails for it, a retry finds the caller's snapshot as it was.
    pub async fn page(
        &self,
        request: &ClientQuery,
        call: Call<'_>,
        reserve: impl AsyncFnOnce(&v1::QueryReply) -> Result<(), Failure>,
    ) -> Result<v1::QueryReply, Failure> {
        let _slot = self.check_memory(request)?;
        let (mut page, opened) = if request.snapshot.is_none() && request.needs_one_instant() {
            self.first_page(request, call).await?
        } else {
            (self.plain_page(request, call).await?, None)
        };
        let passed = request.snapshot.as_ref().filter(|_| request.is_snapshot_automatic());
        let is_last = request.is_last(&page);
        if let Some(snapshot) = opened.as_ref().map(|opened| &opened.snapshot).or(passed)
            && !is_last
            && self.has_snapshot_in_cursor(request)
        {
            count_cursor::append(&mut page.cursor, snapshot);
        }
        reserve(&page).await?;
        if let Some(snapshot) = passed.filter(|_| is_last) {
            self.host.close(snapshot);
        }
        if let Some(Opened { snapshot, keep }) = opened.filter(|_| !is_last) {
            page.snapshot = (keep.send(()).is_ok() && request.auto_snapshot).then_some(snapshot);
        }
        Ok(page)
    }

    /// While its memory is full, a token may start only a few pages.
    fn check_memory(&self, request: &ClientQuery) -> Result<Option<ScanSlot>, Failure> {
        if self.memory.for_owner(request.tenant.owner()).has_capacity(Lane::Scans, PAGE_BYTES_MAX) {
            return Ok(None);
        }
        self.shares.admit(request.tenant, ScanMemory::Exhausted).map(Some).ok_or_else(|| {
            self.metrics.count_limit(Limit::QueriesPerToken);
            Failure::shed("cannot start the query: this token has too many queries in progress; retry later")
        })
    }

    /// A node of 0.4.0 would reject such a cursor.
    fn has_snapshot_in_cursor(&self, request: &ClientQuery) -> bool {
        request.query.output == v1::QueryOutput::Count
            && self.meta.feature() >= Feature::ConsistentReads.version()
    }

    /// Whether the following pages must show the instant of this one.
    fn is_loop(&self, request: &ClientQuery) -> bool {
        request.auto_snapshot || self.has_snapshot_in_cursor(request)
    }

    /// Reads a page from the request's snapshot if it has one, and otherwise key by key.
    async fn plain_page(&self, request: &ClientQuery, call: Call<'_>) -> Result<v1::QueryReply, Failure> {
        let automatic = request.snapshot.as_ref().filter(|_| request.is_snapshot_automatic());
        // The caller of a count has used none of its pages yet, so it can start again.
        let may_restart = automatic.is_some() && request.query.output == v1::QueryOutput::Count;
        let page = self.coordinator.page(request, Rules { may_restart, ..Rules::default() }, call).await;
        page.map_err(|no_page| {
            let mut failure = no_page.into_failure();
            let Some(snapshot) = automatic else { return failure };
            if failure.code == ErrorCode::SnapshotEnded {
                self.host.close(snapshot);
            }
            if matches!(failure.code, ErrorCode::SnapshotEnded | ErrorCode::Unavailable) {
                failure.message +=
                    "; start the read again, or use the consistency per_key, which needs no snapshot";
            }
            failure
        })
    }

    async fn first_page(
        &self,
        request: &ClientQuery,
        call: Call<'_>,
    ) -> Result<(v1::QueryReply, Option<Opened>), Failure> {
        let mut forecast = self.forecasts.get(request, self.runtime.now());
        let rules = Rules { marks: Some(&self.marks), only_last: self.is_loop(request), may_restart: false };
        let attempts = if forecast.is_none() { ATTEMPTS_MAX } else { 0 };
        for number in 0..attempts {
            match self.coordinator.page(request, rules, call).await {
                Ok(page) if page.stale => return Ok((page, None)),
                Ok(page) => {
                    self.host.check_visible(&request.query.range)?;
                    self.forecasts.forget(request);
                    self.metrics.queries.count_read(ReadBy::attempt(number));
                    return Ok((page, None));
                }
                Err(NoPage::Failed(failure)) => return Err(failure),
                Err(NoPage::Changed) if number + 1 < attempts => {}
                Err(NoPage::Changed) => {
                    self.forecasts.record(request, Forecast::Contended, self.runtime.now())
                }
                Err(NoPage::Long) => {
                    self.forecasts.record(request, Forecast::Long, self.runtime.now());
                    forecast = Some(Forecast::Long);
                    break;
                }
            }
        }
        // Boxed, because most pages end above.
        Box::pin(self.first_page_of_snapshot(request, call, forecast == Some(Forecast::Long))).await
    }

    /// Reads the page from a new snapshot, and from another one if that is lost.
    async fn first_page_of_snapshot(
        &self,
        request: &ClientQuery,
        call: Call<'_>,
        mut is_long: bool,
    ) -> Result<(v1::QueryReply, Option<Opened>), Failure> {
        let (began, left) = (self.runtime.now(), call.deadline.since(self.runtime.now()));
        // A read that may fall back needs time to do so. Any other needs time to report why it has failed.
        let search = self.host.leader_search_max(request.query.consistency);
        let open_by =
            began + search.map_or(left * 9 / 10, |search| search.max(SNAPSHOT_TIME_USUAL).min(left / 2));
        let mut failures = 0;
        let failure = loop {
            let (snapshot, opened, _share) = match self.snapshot(request, call, is_long, open_by).await {
                Ok(taken) => taken,
                Err(failure) => break failure,
            };
            let only_last = opened.is_none() && self.is_loop(request);
            let rules = Rules { marks: None, only_last, may_restart: true };
            let failure = match self.coordinator.page(&request.in_snapshot(snapshot), rules, call).await {
                Ok(page) => return self.accept(request, page, opened),
                Err(NoPage::Long) => {
                    is_long = true;
                    continue;
                }
                Err(no_page) => no_page.into_failure(),
            };
            if failure.code == ErrorCode::InvalidArgument && request.query.order_by.is_some() {
                // If the current state can serve the query, its index has become ready just after the snapshot.
                self.plain_page(request, call).await?;
            } else if failure.code != ErrorCode::SnapshotEnded {
                return Err(failure);
            }
            failures += 1;
            let pause = RETRY_BACKOFF.delay(failures);
            if self.runtime.now() + pause >= open_by {
                break Failure::unavailable(format!("cannot read one point in time: {}", failure.message));
            }
            self.runtime.sleep(pause).await;
        };
        if search.is_none() || !(failure.is_transient() || failure.code == ErrorCode::DeadlineExceeded) {
            return Err(failure);
        }
        Ok((v1::QueryReply { stale: true, ..self.plain_page(request, call).await? }, None))
    }

    /// Completes the first page of a snapshot. The snapshot stays open only if the caller needs it.
    fn accept(
        &self,
        request: &ClientQuery,
        page: v1::QueryReply,
        opened: Option<Opened>,
    ) -> Result<(v1::QueryReply, Option<Opened>), Failure> {
        self.host.check_visible(&request.query.range)?;
        self.metrics.queries.count_read(ReadBy::Snapshot);
        let continues = self.is_loop(request) && !request.is_last(&page);
        let now = self.runtime.now();
        if continues {
            self.forecasts.record(request, Forecast::Long, now);
        } else if page.examined < EXAMINED_MAX as u64
            && self.forecasts.get(request, now) == Some(Forecast::Long)
        {
            self.forecasts.forget(request);
        }
        Ok((page, opened.filter(|_| continues)))
    }

    /// Takes a snapshot for a first page. Also returns what keeps its views.
    async fn snapshot(
        &self,
        request: &ClientQuery,
        call: Call<'_>,
        is_long: bool,
        deadline: Instant,
    ) -> Result<(v1::MomentReply, Option<Opened>, Option<H::Share>), Failure> {
        call.stages.enter("snapshot");
        let KeyRange { start, end } = &request.query.range;
        let positions = self.host.ring().placement().positions(start, end);
        let mut taken = pin!(async {
            // A hash tag's own snapshot only pins its shard, and so delays no writer.
            if is_long || positions.width() == 1 {
                let opened = self.open(request, deadline).await?;
                return Ok((opened.snapshot.clone(), Some(opened), None));
            }
            let (snapshot, share) = self.host.share(positions, deadline).await?;
            Ok::<_, Failure>((snapshot, None, Some(share)))
        });
        if let Ok(taken) = timeout(&self.runtime, SNAPSHOT_TIME_USUAL, taken.as_mut()).await {
            return taken;
        }
        (call.on_wait)();
        taken.await
    }

    /// Opens a snapshot in a task of its own. If the client leaves, that task still ends the cut's holds, and then
    /// closes the snapshot.
    async fn open(&self, request: &ClientQuery, deadline: Instant) -> Result<Opened, Failure> {
        let (host, range, tenant) = (self.host.clone(), request.query.range.clone(), request.tenant);
        let (sender, opened) = oneshot::channel();
        self.runtime.spawn(TaskClass::Foreground, "query-snapshot", async move {
            let (keep, kept) = oneshot::channel();
            let result = host.open(range, tenant, deadline).await;
            drop(sender.send(result.clone().map(|snapshot| Opened { snapshot, keep })));
            if let Ok(snapshot) = result
                && kept.await.is_err()
            {
                host.close(&snapshot);
            }
        });
        opened.await.unwrap_or_else(|_| Err(Failure::unavailable("the node is shutting down")))
    }
}
