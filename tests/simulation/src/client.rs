//! A client in the simulator. Simulated streams and clocks drive the client library's pure core (topology, sessions,
//! retries), as tokio does in `krita-client`.
//!
//! Callers name slices, as released clients do. A lane routes each request by its anchor, and reads a page of a divided
//! slice from all shards that share the slice.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use krita_proto::ring::{HashRange, Ring};
use krita_proto::v1;
use krita_runtime::sim::Random;
use krita_runtime::{Instant, Runtime};
use kritaclient::protocol::Timestamp;
use kritaclient::protocol::call::{Attempt, Call, CallKind, Next, Retry};
use kritaclient::protocol::connection::Greeting;
use kritaclient::protocol::message::{Request, Response};
use kritaclient::protocol::parts::{SnapshotViews, join_pages, page_in};
use kritaclient::protocol::retry::{RetryBudget, RetryPolicy};
use kritaclient::protocol::session::{Sessions, Ticket};
use kritaclient::protocol::topology::{Target, Topology};
use kritaclient::{Error, ErrorCode, KeyPlacement};

use super::late_attempts::Tap;
use super::link::Link;

mod bundles;
mod pool;

pub(crate) use pool::Pool;

const CONNECT_TIMEOUT: Duration = Duration::from_millis(600);
const STATUS_TIMEOUT: Duration = Duration::from_millis(600);
const SUSPICION_MS: u64 = 500;

/// The state that all lanes of one client share, like the state that all calls of the real client share.
pub(crate) struct Shared {
    topology: Option<Topology>,
    sessions: Sessions,
    budget: RetryBudget,
    origin: Instant,
}

/// How a client behaves.
#[derive(Clone, Debug)]
pub(crate) struct ClientOptions {
    pub(crate) cluster_name: String,
    pub(crate) nodes: Vec<String>,
    pub(crate) policy: RetryPolicy,
    /// The total timeout of a call, including retries.
    pub(crate) timeout: Duration,
}

/// One of a client's lanes. A lane makes one call at a time, on its own connections.
pub(crate) struct Lane {
    pub(crate) runtime: Runtime,
    pub(crate) random: Random,
    options: Rc<ClientOptions>,
    shared: Rc<RefCell<Shared>>,
    links: BTreeMap<(String, Option<u16>), Link>,
    /// If set, these connections replace `links`.
    pool: Option<Rc<Pool>>,
    /// If set, it sends the requests that it wants.
    tap: Option<Rc<Tap>>,
    /// True if the shard map may be stale although calls succeed. The real client refreshes the map in the background.
    wants_map: bool,
    /// The request that settles the last write with an unknown outcome, and the time at which that write was first
    /// sent.
    unsettled: Option<(v1::Settle, Timestamp)>,
    /// The ID and the views of the last snapshot that the lane took.
    snapshot: Option<(u64, SnapshotViews)>,
}

/// Releases a write's sequence number when its call ends or is canceled.
struct TicketGuard {
    shared: Rc<RefCell<Shared>>,
    ticket: Option<Ticket>,
}

impl Drop for TicketGuard {
    fn drop(&mut self) {
        if let Some(ticket) = &self.ticket {
            self.shared.borrow_mut().sessions.end(ticket);
        }
    }
}

impl Shared {
    pub(crate) fn new(runtime: &Runtime) -> Rc<RefCell<Self>> {
        Rc::new(RefCell::new(Self {
            topology: None,
            sessions: Sessions::default(),
            budget: RetryBudget::new(Timestamp(0)),
            origin: runtime.now(),
        }))
    }
}

impl Lane {
    pub(crate) fn new(
        runtime: Runtime,
        random: Random,
        options: Rc<ClientOptions>,
        shared: Rc<RefCell<Shared>>,
    ) -> Self {
        let links = BTreeMap::new();
        Self {
            runtime,
            random,
            options,
            shared,
            links,
            pool: None,
            tap: None,
            wants_map: false,
            unsettled: None,
            snapshot: None,
        }
    }

    /// Makes the lane use shared connections.
    pub(crate) fn pooled(self, pool: Rc<Pool>) -> Self {
        Self { pool: Some(pool), ..self }
    }

    /// Passes the lane's attempts through a tap.
    pub(crate) fn tapped(self, tap: Rc<Tap>) -> Self {
        Self { tap: Some(tap), ..self }
    }

    /// The client's estimate of the log time.
    pub(crate) fn log_time_ms(&self) -> u64 {
        self.shared.borrow().sessions.log_time_ms(self.now())
    }

    pub(crate) fn is_pooled(&self) -> bool {
        self.pool.is_some()
    }

    /// Another lane of the same client, for a concurrent call.
    pub(crate) fn sibling(&self) -> Self {
        let random = Random::new(self.random.next());
        let lane = Self::new(self.runtime.clone(), random, self.options.clone(), self.shared.clone());
        Self { pool: self.pool.clone(), ..lane }
    }

    /// A lane of a new client on the same host, which knows nothing that this client has learned.
    pub(crate) fn of_another_client(&self) -> Self {
        Self { shared: Shared::new(&self.runtime), ..self.sibling() }
    }

    pub(crate) fn policy(&self) -> RetryPolicy {
        self.options.policy
    }

    /// The shards in the client's map, once it has one.
    pub(crate) fn ring(&self) -> Option<Arc<Ring>> {
        self.shared.borrow().topology.as_ref().map(|topology| topology.ring().clone())
    }

    /// The address of the node that the client's map names for a shard.
    pub(crate) fn leader_address(&self, shard: u32) -> Option<String> {
        let now = self.now();
        Some(self.shared.borrow().topology.as_ref()?.shard_target(shard, None, 0, now)?.address)
    }

    fn known_ring(&self) -> Arc<Ring> {
        self.ring().expect("the map has been fetched")
    }

    pub(crate) fn now(&self) -> Timestamp {
        let elapsed = self.runtime.now().since(self.shared.borrow().origin);
        Timestamp(u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX))
    }

    async fn sleep_ms(&self, milliseconds: u64) {
        self.runtime.sleep(Duration::from_millis(milliseconds)).await;
    }

    /// Sends a request, with retries, until it has a final outcome. For an admin request, `slice` is its shard.
    pub(crate) async fn run(
        &mut self,
        kind: CallKind,
        slice: u32,
        request: Request,
    ) -> Result<Response, Error> {
        let timeout_ms = u64::try_from(self.options.timeout.as_millis()).unwrap_or(u64::MAX);
        self.run_within(kind, slice, request, timeout_ms).await
    }

    /// Like [`Self::run`], with a custom timeout.
    pub(crate) async fn run_within(
        &mut self,
        kind: CallKind,
        slice: u32,
        request: Request,
        timeout_ms: u64,
    ) -> Result<Response, Error> {
        let now = self.now();
        let call = Call::new(kind, self.options.policy, now, timeout_ms).with_wait(request.wait_ms(), now);
        self.run_call(kind, call, slice, request).await
    }

    /// Like [`Self::run`], for a request without a session.
    pub(crate) async fn read(&mut self, slice: u32, request: Request) -> Result<Response, Error> {
        let call = self.new_call(CallKind::Read).with_wait(request.wait_ms(), self.now());
        self.run_call(CallKind::Read, call, slice, request).await
    }

    /// Like [`Self::run`], for a call that has been set up already.
    pub(crate) async fn run_call(
        &mut self,
        kind: CallKind,
        mut call: Call,
        slice: u32,
        request: Request,
    ) -> Result<Response, Error> {
        if std::mem::take(&mut self.wants_map) {
            // If the refresh fails, the call uses the old map.
            let _ = self.refresh().await;
        }
        self.learn_topology(&mut call).await?;
        if let Request::Scan(scan) = &request
            && scan.hash_range.is_none()
        {
            return self.read_slice(call, scan).await.map(Response::Scan);
        }
        let response = self.send(kind, call, slice, request).await?;
        if let Response::Moment(reply) = &response {
            let views = SnapshotViews::new(reply).expect("a snapshot covers the ring");
            self.snapshot = Some((reply.scan_id, views));
        }
        Ok(response)
    }

    /// Reads one page of a slice. Plans the requests again whenever a new shard boundary turns out to divide the slice.
    async fn read_slice(&mut self, call: Call, scan: &v1::Scan) -> Result<v1::ScanReply, Error> {
        'plan: loop {
            let requests = self.pages_of_slice(scan);
            let mut pages = Vec::new();
            for request in &requests {
                let now = self.now();
                let call = Call::new(CallKind::Read, self.options.policy, now, call.deadline().since(now));
                match self.send(CallKind::Read, call, scan.shard, Request::Scan(request.clone())).await {
                    Ok(Response::Scan(page)) => pages.push(page),
                    Ok(other) => panic!("unexpected response to a scan: {other:?}"),
                    Err(error)
                        if error.code() == ErrorCode::RangeMoved && self.pages_of_slice(scan) != requests =>
                    {
                        continue 'plan;
                    }
                    Err(error) => return Err(error),
                }
            }
            return Ok(join_pages(pages));
        }
    }

    /// Splits a scan of a slice into one request per part. Returns the scan unchanged if the slice is not divided.
    fn pages_of_slice(&self, scan: &v1::Scan) -> Vec<v1::Scan> {
        let ring = self.known_ring();
        let slice = HashRange::of_slice(scan.shard, ring.slice_count());
        let pinned = self.snapshot.as_ref().filter(|(id, _)| *id == scan.scan_id).map(|(_, views)| views);
        let is_divided = ring.owner_of(slice).is_none();
        match pinned {
            Some(views) if is_divided || views.parts_in(slice).count() > 1 => views.requests(slice, scan),
            None if is_divided => {
                ring.parts(slice).map(|(_, part)| page_in(part, ring.slice_count(), scan)).collect()
            }
            Some(_) | None => vec![scan.clone()],
        }
    }

    async fn send(
        &mut self,
        kind: CallKind,
        mut call: Call,
        slice: u32,
        mut request: Request,
    ) -> Result<Response, Error> {
        let mut guard = TicketGuard { shared: self.shared.clone(), ticket: None };
        if kind != CallKind::Read {
            guard.ticket = Some(self.begin_write(slice, &request, &call).await?);
        }
        let sent_at = self.now();
        let outcome = self.run_attempts(&mut call, slice, &mut request, &mut guard.ticket).await;
        if let Some(ticket) = &guard.ticket
            && let Err(Error::UnknownOutcome(_)) = &outcome
        {
            let mut shared = self.shared.borrow_mut();
            let (position, request_id) =
                (request.route().position(KeyPlacement::WholeKey), Some(shared.sessions.request_id(ticket)));
            let settle = v1::Settle { shard: slice, position, request_id, ..v1::Settle::default() };
            self.unsettled = Some((settle, sent_at));
            shared.sessions.leave(ticket);
        }
        outcome
    }

    /// Sends a request once, to any node.
    pub(crate) async fn send_to_any_node(
        &mut self,
        request: &Request,
        limit: Duration,
    ) -> Result<Response, Attempt> {
        let address = self.options.nodes[self.random.index(self.options.nodes.len())].clone();
        self.attempt(&Target { node_number: 0, address, core: None }, request, limit).await
    }

    /// Resolves the last write with an unknown outcome, and returns whether it was applied.
    pub(crate) async fn settle(&mut self) -> Result<bool, Error> {
        let (settle, _) = self.unsettled.clone().expect("a write had an unknown outcome");
        match self.run(CallKind::Read, settle.shard, Request::Settle(settle)).await? {
            Response::Settle(reply) => Ok(reply.applied),
            other => panic!("unexpected response: {other:?}"),
        }
    }

    async fn run_attempts(
        &mut self,
        call: &mut Call,
        slice: u32,
        request: &mut Request,
        ticket: &mut Option<Ticket>,
    ) -> Result<Response, Error> {
        let mut avoid = None;
        loop {
            let now = self.now();
            let Some(attempt_ms) = call.attempt_ms(now) else { return Err(call.abort(now)) };
            if let (Request::Settle(settle), Some((_, sent_at))) = (&mut *request, &self.unsettled)
                && ticket.is_none()
            {
                // With the age of an earlier attempt, a newer leader would claim to have led since the write.
                settle.age_ms = now.since(*sent_at).max(1);
            }
            let target = {
                let shared = self.shared.borrow();
                if let Some(ticket) = ticket {
                    request.set_request_id(shared.sessions.request_id(ticket));
                }
                let topology = shared.topology.as_ref().expect("the map has been fetched");
                let owner = request.route().shard(topology.ring(), slice);
                topology.shard_target(owner, avoid, call.attempts(), now).expect("the map has a member")
            };
            request.set_timeout_ms(u32::try_from(attempt_ms - (attempt_ms / 8).min(200)).unwrap_or(1).max(1));
            call.prepare(request, now, attempt_ms, || self.log_time_ms());
            let limit = Duration::from_millis(attempt_ms + u64::from(call.wait_ms(now)));
            match self.attempt(&target, request, limit).await {
                Ok(response) => {
                    self.succeeded(&target, &response, ticket.as_ref());
                    if let Some(response) = call.conclude(request, response, now) {
                        return Ok(response);
                    }
                }
                Err(attempt) => {
                    self.record_failure(&target, &attempt);
                    let retry = self.prepare_retry(call, attempt, slice, request, ticket).await?;
                    avoid = retry.avoid.then_some(target.node_number);
                }
            }
        }
    }

    /// Fails if a failed attempt ends the call. Otherwise waits for the backoff, and opens a new session if necessary.
    async fn prepare_retry(
        &mut self,
        call: &mut Call,
        attempt: Attempt,
        slice: u32,
        request: &Request,
        ticket: &mut Option<Ticket>,
    ) -> Result<Retry, Error> {
        let retry = self.after_failure(call, attempt).await?;
        call.check_route(|| request.route().is_divided(&self.known_ring(), slice))?;
        if let Some(log_time_ms) = retry.new_session_at_ms
            && let Some(refused) = ticket.take()
        {
            let now = self.now();
            self.shared.borrow_mut().sessions.refused(&refused, log_time_ms, now);
            self.shared.borrow_mut().sessions.end(&refused);
            *ticket = Some(self.begin_write(slice, request, call).await?);
        }
        Ok(retry)
    }

    async fn begin_write(&self, slice: u32, request: &Request, call: &Call) -> Result<Ticket, Error> {
        loop {
            let (now, random) = (self.now(), self.random.next());
            let scope = request.route().session(&self.known_ring(), slice);
            let ticket = self.shared.borrow_mut().sessions.begin_write(scope, call.wait_ms(now), now, random);
            if let Some(ticket) = ticket {
                return Ok(ticket);
            }
            if now >= call.deadline() {
                return Err(call.abort(now));
            }
            self.sleep_ms(5).await;
        }
    }

    async fn attempt(
        &mut self,
        target: &Target,
        request: &Request,
        limit: Duration,
    ) -> Result<Response, Attempt> {
        if let Some(tap) = self.tap.as_ref().filter(|tap| tap.wants(request)) {
            return Box::pin(tap.send(&target.address, request, limit)).await;
        }
        if let Some(pool) = &self.pool {
            return pool.call(target, request, limit).await;
        }
        let start = self.runtime.now();
        let key = (target.address.clone(), target.core);
        let mut kept = self.links.remove(&key);
        if let Some(link) = &mut kept
            && !link.is_open().await
        {
            kept = None;
        }
        let mut link = match kept {
            Some(link) => link,
            None => {
                let greeting = Greeting {
                    cluster_name: self.options.cluster_name.clone(),
                    token: String::new(),
                    core: target.core,
                    client_name: "simulation".to_owned(),
                    guarded: false,
                };
                let opened =
                    Link::open(&self.runtime, &target.address, &greeting, limit.min(CONNECT_TIMEOUT)).await;
                let (link, log_time_ms) = opened.map_err(Attempt::NotSent)?;
                self.learn_log_time(log_time_ms);
                link
            }
        };
        let rest = limit.saturating_sub(self.runtime.now().since(start));
        let outcome = link.call(&self.runtime, request, rest).await;
        if link.is_open().await {
            self.links.insert(key, link);
        }
        outcome
    }

    fn learn_log_time(&self, log_time_ms: u64) {
        if log_time_ms != 0 {
            let now = self.now();
            self.shared.borrow_mut().sessions.learn_log_time(log_time_ms, now);
        }
    }

    fn succeeded(&mut self, target: &Target, response: &Response, ticket: Option<&Ticket>) {
        let now = self.now();
        let mut shared = self.shared.borrow_mut();
        shared.budget.succeeded();
        if let Some(ticket) = ticket.filter(|_| response.registers_session()) {
            shared.sessions.succeeded(ticket);
        }
        if let Some(topology) = &mut shared.topology {
            topology.clear_suspicion(target.node_number);
            if let Some(hint) = response.served_by() {
                self.wants_map |= topology.hint(hint);
            }
            self.wants_map |= topology.is_old(now);
        }
    }

    fn record_failure(&mut self, target: &Target, attempt: &Attempt) {
        let now = self.now();
        let mut shared = self.shared.borrow_mut();
        match attempt {
            Attempt::Refused(error) => {
                if error.message.log_time_ms != 0 {
                    shared.sessions.learn_log_time(error.message.log_time_ms, now);
                }
                if let (Some(topology), Some(hint)) = (&mut shared.topology, &error.message.hint) {
                    self.wants_map |= topology.hint(hint);
                }
            }
            Attempt::NotSent(_) | Attempt::Lost(_) | Attempt::TimedOut => {
                if let Some(topology) = &mut shared.topology {
                    topology.suspect(target.node_number, now.after(SUSPICION_MS));
                }
            }
        }
    }

    /// Decides how to continue after a failed attempt, and waits until the next attempt is due.
    async fn after_failure(&mut self, call: &mut Call, attempt: Attempt) -> Result<Retry, Error> {
        let now = self.now();
        let retry = match call.failed(attempt, now, self.random.next()) {
            Next::Fail(error) => return Err(error),
            Next::Retry(retry) => retry,
        };
        let charged_ms = if retry.is_charged { self.shared.borrow_mut().budget.take(now) } else { 0 };
        let until = now.after(retry.pause_ms + charged_ms).min(call.deadline());
        if until > now {
            self.sleep_ms(until.since(now)).await;
        }
        if retry.refresh {
            // If the refresh fails, the call uses the old map.
            let _ = self.refresh().await;
        }
        Ok(retry)
    }

    async fn learn_topology(&mut self, call: &mut Call) -> Result<(), Error> {
        while self.shared.borrow().topology.is_none() {
            let now = self.now();
            if call.attempt_ms(now).is_none() {
                return Err(call.abort(now));
            }
            if let Err(error) = self.refresh().await {
                self.sleep_ms(20).await;
                tracing::trace!(%error, "no map yet");
            }
        }
        Ok(())
    }

    /// Requests the map from the members and then from the seed nodes, until one responds.
    async fn refresh(&mut self) -> Result<(), Error> {
        let now = self.now();
        let rotation = self.random.next() as u32;
        let mut targets = self
            .shared
            .borrow()
            .topology
            .as_ref()
            .map_or_else(Vec::new, |known| known.informants(rotation, now));
        for address in &self.options.nodes {
            if targets.iter().all(|target| target.address != *address) {
                targets.push(Target { node_number: 0, address: address.clone(), core: None });
            }
        }
        let request = Request::ClusterStatus(v1::ClusterStatus {});
        for target in targets {
            if let Ok(Response::ClusterStatus(status)) = self.attempt(&target, &request, STATUS_TIMEOUT).await
            {
                let now = self.now();
                let mut shared = self.shared.borrow_mut();
                shared.sessions.learn_log_time(status.log_time_ms, now);
                match &mut shared.topology {
                    Some(topology) => topology.update(&status).expect("the map stays usable"),
                    empty => *empty = Some(Topology::new(&status).expect("a node that serves has a map")),
                }
                return Ok(());
            }
        }
        Err(Error::new(ErrorCode::Unavailable, "no node returned the shard map"))
    }
}

/// Requests one node's own status. Reuses `link` if it is open.
pub(crate) async fn node_status(
    runtime: &Runtime,
    cluster_name: &str,
    address: &str,
    link: &mut Option<Link>,
    limit: Duration,
) -> Option<v1::NodeStatusReply> {
    if let Some(kept) = link
        && !kept.is_open().await
    {
        *link = None;
    }
    let mut open = match link.take() {
        Some(open) => open,
        None => {
            let greeting = Greeting {
                cluster_name: cluster_name.to_owned(),
                token: String::new(),
                core: None,
                client_name: "observer".to_owned(),
                guarded: false,
            };
            Link::open(runtime, address, &greeting, limit).await.ok()?.0
        }
    };
    let request = Request::NodeStatus(v1::NodeStatus { shards: true, ..Default::default() });
    let answer = open.call(runtime, &request, limit).await;
    if open.is_open().await {
        *link = Some(open);
    }
    match answer {
        Ok(Response::NodeStatus(status)) => Some(*status),
        Ok(_) | Err(_) => None,
    }
}
