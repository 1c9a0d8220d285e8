//! The driver for Krita's native protocol, on the servers' own runtime. Like a client library, it sends each request to
//! the core that leads its shard. The thread's workers share the connections.

mod batches;
mod slice_scan;
mod transaction;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use krita_proto::error::ErrorCode;
use krita_proto::ring::Ring;
use krita_proto::v1;
use krita_runtime::{Instant, Runtime, TaskClass};
use kritaclient::RetryPolicy;
use kritaclient::protocol::Timestamp;
use kritaclient::protocol::call::{CallKind, Retry};
use kritaclient::protocol::connection::Greeting;
use kritaclient::protocol::merge::{Merge, Merged};
use kritaclient::protocol::message::{Request as Wire, Response, ServerError};
use kritaclient::protocol::parts::page_in;
use kritaclient::protocol::session::{LogClock, Sessions, Ticket};
use kritaclient::protocol::topology::{Target as Destination, Topology};
use kritaclient::protocol::transaction::HotKeys;
use rustls::ClientConfig;

use super::link::Link;
use super::retries::{Outcome, Retries, Step};
use super::{CONNECT_TIMEOUT, ClientSettings, REQUEST_TIMEOUT};
use crate::Failure;
use crate::accounts::Posting;
use crate::target::{Caller, Change, Fate, Found, Problem, Reply, Request, Target};

/// Runs a function at the end of a scope, also if the request is canceled.
struct OnDrop<F: FnMut()>(F);

impl<F: FnMut()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        self.0();
    }
}

/// A write's place in the window of a session, which it leaves when it ends or is canceled.
struct OpenWrite {
    sessions: Rc<RefCell<Sessions>>,
    ticket: Ticket,
}

impl Drop for OpenWrite {
    fn drop(&mut self) {
        self.sessions.borrow_mut().end(&self.ticket);
    }
}

/// The connections to one core of one node.
struct Group {
    destination: Destination,
    slots: Vec<RefCell<Slot>>,
}

/// The state of one connection of a group.
enum Slot {
    Open(Rc<Link>),
    /// A worker is opening the connection.
    Connecting,
    Empty,
}

/// One thread's connections to a cluster.
pub struct Native {
    runtime: Runtime,
    settings: ClientSettings,
    tls: Option<Arc<ClientConfig>>,
    started: Instant,
    topology: RefCell<Topology>,
    per_core: usize,
    groups: RefCell<BTreeMap<Destination, Rc<Group>>>,
    /// Caches each shard's connection group. It is cleared when the shard map changes.
    by_shard: RefCell<BTreeMap<u32, Rc<Group>>>,
    /// Writes use the first entry until its window is full. There are at most as many as writes were in flight.
    sessions: RefCell<VecDeque<Rc<RefCell<Sessions>>>>,
    clock: RefCell<LogClock>,
    is_refreshing: Cell<bool>,
    /// The token's rotations when `groups` was last cleared.
    rotations: Cell<u32>,
    /// The hot keys that each worker has learned.
    hot_keys: RefCell<BTreeMap<u32, HotKeys>>,
}

impl Native {
    /// Opens `connections` connections, spread over the cores that lead shards, and at least one to each.
    ///
    /// # Errors
    /// The cluster cannot be reached, or refuses this client.
    pub async fn connect(
        runtime: Runtime,
        settings: ClientSettings,
        connections: u32,
    ) -> Result<Self, Failure> {
        let tls = match &settings.ca_pem {
            None => None,
            Some(ca_pem) => {
                let tls = krita_net::tls::client_config(ca_pem);
                Some(tls.map_err(|error| Failure::new(error.to_string()))?)
            }
        };
        let mut failure = Failure::new("no nodes are configured");
        let mut first = None;
        for address in &settings.nodes {
            let greeting = greeting(&settings, None);
            match Link::connect(&runtime, address, tls.as_ref(), &greeting, CONNECT_TIMEOUT).await {
                Ok(connected) => {
                    first = Some(connected);
                    break;
                }
                Err(reason) => failure = Failure::new(format!("cannot connect to {}", reason.text())),
            }
        }
        let (link, hello) = first.ok_or(failure)?;
        let failed = |reason: String| Failure::new(format!("cannot fetch the shard map: {reason}"));
        let status = status(&link).await.map_err(|problem| failed(problem.name))?;
        let topology = Topology::new(&status).map_err(|error| failed(error.to_string()))?;
        let native = Self::new(runtime, settings, tls, topology);
        native.clock.borrow_mut().learn(hello.log_time_ms, Timestamp(0));
        native.connect_all(connections).await
    }

    fn new(
        runtime: Runtime,
        settings: ClientSettings,
        tls: Option<Arc<ClientConfig>>,
        topology: Topology,
    ) -> Self {
        Self {
            started: runtime.now(),
            runtime,
            settings,
            tls,
            topology: RefCell::new(topology),
            per_core: 1,
            groups: RefCell::default(),
            by_shard: RefCell::default(),
            sessions: RefCell::default(),
            clock: RefCell::default(),
            is_refreshing: Cell::new(false),
            rotations: Cell::new(0),
            hot_keys: RefCell::default(),
        }
    }

    async fn connect_all(mut self, connections: u32) -> Result<Self, Failure> {
        let ring = self.ring();
        let destination = |(shard, _)| self.topology.borrow().shard_target(shard, None, 0, Timestamp(0));
        let destinations: std::collections::BTreeSet<Destination> =
            ring.shards().filter_map(destination).collect();
        self.per_core = (connections as usize).div_ceil(destinations.len().max(1)).max(1);
        for destination in destinations {
            let group = self.group(destination);
            for slot in 0..group.slots.len() {
                if let Err(problem) = self.link(&group, slot, CONNECT_TIMEOUT).await {
                    return Err(Failure::new(format!("cannot connect: {}", problem.name)));
                }
            }
        }
        Ok(self)
    }

    fn ring(&self) -> Arc<Ring> {
        self.topology.borrow().ring().clone()
    }

    fn now(&self) -> Timestamp {
        Timestamp(u64::try_from(self.runtime.now().since(self.started).as_millis()).unwrap_or(u64::MAX))
    }

    fn group(&self, destination: Destination) -> Rc<Group> {
        let new = || {
            let slots = (0..self.per_core).map(|_| RefCell::new(Slot::Empty)).collect();
            Rc::new(Group { destination: destination.clone(), slots })
        };
        self.groups.borrow_mut().entry(destination.clone()).or_insert_with(new).clone()
    }

    fn group_of(&self, shard: u32) -> Result<Rc<Group>, Problem> {
        // A connection keeps the secret of its handshake. Requests in flight finish on the old connections.
        let rotations = self.settings.token.rotations();
        if self.rotations.replace(rotations) != rotations {
            self.groups.borrow_mut().clear();
            self.by_shard.borrow_mut().clear();
        }
        if let Some(group) = self.by_shard.borrow().get(&shard) {
            return Ok(group.clone());
        }
        let destination = self.topology.borrow().shard_target(shard, None, 0, self.now());
        let group = self.group(destination.ok_or_else(|| Problem::refused("NO_LEADER_KNOWN"))?);
        self.by_shard.borrow_mut().insert(shard, group.clone());
        Ok(group)
    }

    /// Returns one connection of a group, and reconnects within `limit` if it has closed.
    async fn link(&self, group: &Group, slot: usize, limit: Duration) -> Result<Rc<Link>, Problem> {
        match &*group.slots[slot].borrow() {
            Slot::Open(link) if link.is_open() => return Ok(link.clone()),
            Slot::Connecting => return Err(Problem::refused("NOT_CONNECTED")),
            Slot::Open(_) | Slot::Empty => {}
        }
        *group.slots[slot].borrow_mut() = Slot::Connecting;
        let connecting = OnDrop(|| *group.slots[slot].borrow_mut() = Slot::Empty);
        let (address, core) = match self.settings.unreachable.contains(&group.destination.address) {
            true => (self.settings.node(group.destination.node_number as usize), None),
            false => (group.destination.address.as_str(), group.destination.core),
        };
        let greeting = greeting(&self.settings, core);
        let connected = Link::connect(&self.runtime, address, self.tls.as_ref(), &greeting, limit).await;
        drop(connecting);
        match connected {
            Ok((link, _)) => {
                *group.slots[slot].borrow_mut() = Slot::Open(link.clone());
                Ok(link)
            }
            Err(_) => {
                self.avoid(group);
                Err(Problem::refused("NOT_CONNECTED"))
            }
        }
    }

    /// Marks a node as failed, so that the retry goes to another node, which knows the new leader.
    fn avoid(&self, group: &Group) {
        self.topology.borrow_mut().failed(group.destination.node_number, self.now());
        self.by_shard.borrow_mut().clear();
    }

    /// Sends a request once, to the leader of its shard, and updates the map from the response.
    async fn attempt(&self, caller: Caller, slice: u32, request: &Wire) -> Outcome {
        let shard = request.route().shard(self.topology.borrow().ring(), slice);
        let group = self.group_of(shard)?;
        let slot = caller.worker as usize % group.slots.len();
        // The kernel accepts connections for a hung core. The handshake must time out while a retry still has time.
        let link = self.link(&group, slot, RetryPolicy::default().attempt_timeout).await?;
        let outcome = link.call(request).await;
        let served_by = match &outcome {
            Ok(Ok(response)) => response.served_by(),
            Ok(Err(error)) => error.message.hint.as_ref(),
            Err(problem) if problem.fate == Fate::NotSent => None,
            Err(_) => {
                self.avoid(&group);
                None
            }
        };
        if let Some(served_by) = served_by
            && (served_by.node_number != group.destination.node_number
                || group.destination.core.is_some_and(|core| u32::from(core) != served_by.core))
        {
            let is_stale = self.topology.borrow_mut().hint(served_by);
            self.by_shard.borrow_mut().remove(&shard);
            if is_stale {
                self.refresh().await;
            }
        }
        outcome
    }

    /// Sends a read, and retries it as the client library would.
    async fn read(&self, caller: Caller, slice: u32, mut request: Wire) -> Outcome {
        let mut retries = Retries::new(CallKind::Read, caller, self.now());
        loop {
            request.set_timeout_ms(retries.remaining_ms(self.now()));
            let outcome = self.attempt(caller, slice, &request).await;
            match retries.after(outcome, self.now(), || self.runtime.random_u64()) {
                Step::Done(outcome) => return outcome.map_err(Problem::of_read),
                Step::Retry(retry) => self.prepare_retry(retry).await,
            }
            retries.check_route(|| request.route().is_divided(&self.ring(), slice))?;
        }
    }

    /// Waits and refreshes the shard map as `retry` requires.
    async fn prepare_retry(&self, retry: Retry) {
        if retry.pause_ms > 0 {
            self.runtime.sleep(Duration::from_millis(retry.pause_ms)).await;
        }
        if retry.refresh {
            self.refresh().await;
        }
    }

    /// Fetches the shard map over any open connection, unless another worker is already doing so.
    async fn refresh(&self) {
        if self.is_refreshing.replace(true) {
            return;
        }
        let _refreshing = OnDrop(|| self.is_refreshing.set(false));
        let mut links = Vec::new();
        // Nodes that have failed come last, because one with a hung core responds late, with outdated leaders.
        for node in self.topology.borrow().informants(0, self.now()) {
            for group in self.groups.borrow().values() {
                if group.destination.node_number == node.node_number
                    && let Slot::Open(link) = &*group.slots[0].borrow()
                    && link.is_open()
                {
                    links.push(link.clone());
                }
            }
        }
        for link in links {
            if let Ok(status) = status(&link).await {
                // The update fails if the map belongs to another cluster. That cluster's nodes then reject the
                // requests.
                let _updated = self.topology.borrow_mut().update(&status);
                self.by_shard.borrow_mut().clear();
                break;
            }
        }
    }

    /// Sends a write, and retries it as the client library would. Its request id ensures that it is applied at most
    /// once.
    async fn write(&self, caller: Caller, slice: u32, mut request: Wire) -> Outcome {
        let mut retries = Retries::new(CallKind::Write { condition_is_remembered: true }, caller, self.now());
        let mut write = self.begin_write(slice, &request);
        loop {
            let OpenWrite { sessions, ticket } = &write;
            request.set_request_id(sessions.borrow().request_id(ticket));
            request.set_timeout_ms(retries.remaining_ms(self.now()));
            let outcome = self.attempt(caller, slice, &request).await;
            match &outcome {
                Ok(Ok(_)) => sessions.borrow_mut().succeeded(ticket),
                Ok(Err(error)) if error.session_refused() => {
                    sessions.borrow_mut().refused(ticket, error.message.log_time_ms, self.now());
                }
                Ok(Err(_)) | Err(_) => {}
            }
            let retry = match retries.after(outcome, self.now(), || self.runtime.random_u64()) {
                Step::Done(outcome) => return outcome,
                Step::Retry(retry) => retry,
            };
            if retry.new_session_at_ms.is_some() {
                write = self.begin_write(slice, &request);
            }
            self.prepare_retry(retry).await;
            retries.check_route(|| request.route().is_divided(&self.ring(), slice))?;
        }
    }

    /// Takes a request id from any session whose window has space. Waiting for a window would throttle the load.
    fn begin_write(&self, slice: u32, request: &Wire) -> OpenWrite {
        let now = self.now();
        let scope = request.route().session(self.topology.borrow().ring(), slice);
        let begin = |sessions: &Rc<RefCell<Sessions>>| {
            let ticket = sessions.borrow_mut().begin_write(scope, 0, now, self.runtime.random_u64())?;
            Some(OpenWrite { sessions: sessions.clone(), ticket })
        };
        let mut pool = self.sessions.borrow_mut();
        for _ in 0..pool.len() {
            match begin(&pool[0]) {
                Some(write) => return write,
                None => pool.rotate_left(1),
            }
        }
        pool.push_front(Rc::default());
        pool[0].borrow_mut().learn_log_time(self.clock.borrow().estimate(now), now);
        begin(&pool[0]).expect("a new window is empty")
    }

    /// Sends a query or a receive, which any node can serve, to the leader of a random slice.
    async fn read_anywhere(&self, caller: Caller, request: Wire) -> Result<Reply, Problem> {
        let slices = self.ring().slice_count();
        let slice = (self.runtime.random_u64() % u64::from(slices)) as u32 + 1;
        match self.read(caller, slice, request).await?.map_err(|error| problem(&error))? {
            Response::Query(page) => Ok(Reply::Counted { count: page.count, cursor: page.cursor }),
            Response::ReceiveJobs(mut reply) => Ok(Reply::Receipt(reply.jobs.pop().map(|job| job.receipt))),
            _ => Err(Problem::unexpected_response()),
        }
    }

    fn slice_of(&self, key: &[u8]) -> u32 {
        self.topology.borrow().slice_of(key)
    }

    async fn scan(&self, caller: Caller, start: Bytes, items: u32) -> Result<Reply, Problem> {
        let ring = self.ring();
        let shards = ring.shard_count() as u32;
        let mut merge = Merge::of_parts(ring.shards().map(|(_, range)| range), &start);
        let mut found = Vec::new();
        // Request twice a shard's expected share of the items. Few scans then need a second page, and few items are
        // discarded.
        let items_max = items / shards * 2 + 4;
        loop {
            match merge.next_item() {
                Merged::End => return Ok(Reply::Items(found)),
                Merged::Item(item) => {
                    found.push((item.key, item.value));
                    if found.len() >= items as usize {
                        return Ok(Reply::Items(found));
                    }
                }
                Merged::Waiting => {
                    let fetches = merge.fetches();
                    let pages = join_all(fetches.iter().map(|fetch| {
                        let scan = v1::Scan { start: fetch.start.clone(), items_max, ..v1::Scan::default() };
                        let scan = page_in(merge.hash_range(fetch.shard), ring.slice_count(), &scan);
                        async move { self.read(caller, scan.shard, Wire::Scan(scan)).await }
                    }));
                    for (fetch, page) in fetches.iter().zip(pages.await) {
                        if page.is_err() && merge.replan(fetch.shard, &self.ring()) {
                            continue;
                        }
                        let Response::Scan(page) = page?.map_err(|error| problem(&error))? else {
                            return Err(Problem::unexpected_response());
                        };
                        merge.page(fetch.shard, page).map_err(|_| Problem::unexpected_response())?;
                    }
                }
            }
        }
    }

    async fn get(&self, caller: Caller, key: Bytes) -> Result<Option<Found>, Problem> {
        let slice = self.slice_of(&key);
        let get = v1::Get { key, ..Default::default() };
        match self.read(caller, slice, Wire::Get(get)).await? {
            Ok(Response::Get(reply)) => {
                Ok(reply.found.then_some(Found { value: reply.value, version: reply.version }))
            }
            Ok(_) => Err(Problem::unexpected_response()),
            Err(error) => Err(problem(&error)),
        }
    }
}

fn operation(operation: v1::operation::Operation) -> v1::Operation {
    v1::Operation { operation: Some(operation) }
}

pub(super) fn timeout_ms(caller: Caller) -> u64 {
    caller.timeout_ms().map_or(REQUEST_TIMEOUT.as_millis() as u64, u64::from)
}

/// Returns the query of a [`Request::Count`].
pub(super) fn count_query(prefix: String, filter: &str, cursor: String) -> v1::Query {
    let filter = Some(kritaclient::parse_filter(filter).expect("the workload's filter is valid").to_wire());
    v1::Query {
        prefix: prefix.into(),
        filter,
        cursor,
        output: v1::QueryOutput::Count.into(),
        ..Default::default()
    }
}

fn greeting(settings: &ClientSettings, core: Option<u16>) -> Greeting {
    Greeting {
        cluster_name: settings.cluster_name.clone(),
        token: settings.token.secret(),
        core,
        client_name: concat!("krita-bench ", env!("CARGO_PKG_VERSION")).to_owned(),
        guarded: true,
    }
}

async fn status(link: &Link) -> Result<v1::ClusterStatusReply, Problem> {
    match link.call(&Wire::ClusterStatus(v1::ClusterStatus {})).await? {
        Ok(Response::ClusterStatus(status)) => Ok(status),
        Ok(_) => Err(Problem::unexpected_response()),
        Err(error) => Err(problem(&error)),
    }
}

pub(super) fn problem(error: &ServerError) -> Problem {
    if error.session_refused() {
        return Problem::refused("SESSION_REFUSED");
    }
    let is_unknown = matches!(error.code, ErrorCode::UnknownOutcome | ErrorCode::Internal);
    Problem::new(error.code.name(), if is_unknown { Fate::Unknown } else { Fate::Rejected })
}

/// Returns the condition that a key has not changed since it was read.
pub(super) fn unchanged(found: Option<&Found>) -> v1::Condition {
    let version = found.map_or(0, |found| found.version);
    v1::Condition { condition: Some(v1::condition::Condition::IfVersion(version)) }
}

/// Returns one add per posting. A single add also requests the new balance, as the client library's `add` does.
pub(super) fn add_operations(postings: &[Posting]) -> Vec<v1::Operation> {
    let return_value = postings.len() == 1;
    let adds = postings.iter().cloned().map(|Posting { key, delta, at_least }| v1::OperationAdd {
        key,
        delta,
        at_least,
        return_value,
        ..Default::default()
    });
    adds.map(v1::operation::Operation::Add).map(operation).collect()
}

/// Converts a change into a conditional put.
pub(super) fn put_if_unchanged(change: Change) -> v1::operation::Operation {
    let Change { key, found, value } = change;
    v1::operation::Operation::Put(v1::OperationPut { key, value, condition: Some(unchanged(found.as_ref())) })
}

impl Target for Native {
    async fn perform(&self, caller: Caller, request: Request) -> Result<Reply, Problem> {
        match request {
            Request::Put { key, value } => {
                let slice = self.slice_of(&key);
                let put = v1::Put { key, value, ..v1::Put::default() };
                match self.write(caller, slice, Wire::Put(put)).await? {
                    Ok(_) => Ok(Reply::Done),
                    Err(error) => Err(problem(&error)),
                }
            }
            Request::PutExpiring { key, value, ttl } => {
                let slice = self.slice_of(&key);
                let expiry = v1::Expiry { expiry: Some(v1::expiry::Expiry::TtlMs(ttl.as_secs() * 1_000)) };
                let put = v1::OperationPutExpiring { key, value, condition: None, expiry: Some(expiry) };
                let operations = vec![operation(v1::operation::Operation::PutExpiring(put))];
                let batch = v1::Batch { shard: slice, operations, ..Default::default() };
                let written = self.write(caller, slice, Wire::Batch(batch)).await?;
                written.map(|_| Reply::Done).map_err(|error| problem(&error))
            }
            Request::Get { key } => self.get(caller, key).await.map(Reply::Value),
            Request::Add(postings) => self.add(caller, &postings).await,
            Request::ReadModifyWrite(postings) => self.read_modify_write(caller, &postings).await,
            Request::Commit(effects) => self.commit(caller, &effects).await,
            Request::Count { prefix, filter, cursor } => {
                self.read_anywhere(caller, Wire::Query(count_query(prefix, &filter, cursor).into())).await
            }
            Request::Receive { queue } => {
                let receive = v1::ReceiveJobs { queue: queue.into(), ..Default::default() };
                self.read_anywhere(caller, Wire::ReceiveJobs(receive)).await
            }
            Request::Scan { start, items } => self.scan(caller, start, items).await,
            Request::PutMany(pairs) => self.put_many(caller, &pairs).await,
            Request::GetMany(keys) => self.get_many(caller, &keys).await,
            Request::Swap { key, found, value } => {
                let slice = self.slice_of(&key);
                let condition = Some(unchanged(found.as_ref()));
                let put = v1::Put { key, value, condition, ..v1::Put::default() };
                match self.write(caller, slice, Wire::Put(put)).await? {
                    Ok(_) => Ok(Reply::Done),
                    Err(error) if error.code == ErrorCode::ConditionFailed => Ok(Reply::NotSwapped),
                    Err(error) => Err(problem(&error)),
                }
            }
            Request::SwapTogether(changes) => {
                let slice = changes.first().map_or(1, |change| self.slice_of(&change.key));
                let operations = changes.into_iter().map(put_if_unchanged).map(operation).collect();
                let together = v1::Transact { shard: slice, operations, ..v1::Transact::default() };
                match self.write(caller, slice, Wire::Transact(together)).await? {
                    Ok(_) => Ok(Reply::Done),
                    Err(error) if error.code == ErrorCode::ConditionFailed => Ok(Reply::NotSwapped),
                    Err(error) => Err(problem(&error)),
                }
            }
        }
    }

    async fn sleep(&self, duration: Duration) {
        self.runtime.sleep(duration).await;
    }

    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.runtime.spawn(TaskClass::Foreground, "load", task);
    }
}

#[cfg(test)]
mod tests {
    use krita_runtime::sim::{Simulation, SimulationOptions};

    use super::*;

    #[test]
    fn unanswered_handshake_leaves_time_to_retry_on_another_node() {
        let member =
            |node_number| v1::Member { node_number, address: "hung:80".into(), ..Default::default() };
        let place = v1::ShardPlace { shard: 1, nodes: vec![1, 2], leader_node: 1, leader_core_plus_one: 1 };
        let status = v1::ClusterStatusReply {
            members: vec![member(1), member(2)],
            shards: vec![place],
            ..Default::default()
        };
        let simulation = Simulation::new(1, SimulationOptions::default());
        simulation.block_on(simulation.add_host("hung"), async move |runtime: Runtime| {
            let _listener = runtime.listen("0.0.0.0:80".parse().unwrap()).await.unwrap();
            let native = Native::new(
                runtime,
                ClientSettings::of_endpoints(&[]),
                None,
                Topology::new(&status).unwrap(),
            );
            let outcome = native.attempt(Caller::patient(0), 1, &Wire::Get(v1::Get::default())).await;
            assert_eq!(outcome, Err(Problem::refused("NOT_CONNECTED")));
            assert_eq!(native.now().0 / 1_000, RetryPolicy::default().attempt_timeout.as_secs());
            assert_eq!(native.group_of(1).unwrap().destination.node_number, 2);
        });
    }
}
