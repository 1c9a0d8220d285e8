//! The sending side of the relay, on the core that serves watchers. All readers of the core share one session per node.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use futures_channel::oneshot;
use krita_node_failure::Failure;
use krita_proto::v1;
use krita_runtime::{Runtime, TaskClass, timeout};

use super::{POLL_READS_MAX, take_front};

/// The size of the reads in one poll.
const POLL_BYTES_MAX: usize = 256 << 10;

/// The time allowed for a poll. The service holds it for at most the time limits of two reads. Each read also has its
/// own limit, so this one does not delay the detection of a failure.
const POLL_TIMEOUT: Duration = Duration::from_secs(20);

/// Sends polls to other nodes.
pub trait RelayLink: 'static {
    /// Sends a poll to a core of another node, once.
    async fn poll(
        &self,
        node: u32,
        core: u16,
        request: v1::RelayHistory,
        limit: Duration,
    ) -> Result<v1::RelayHistoryReply, Failure>;
}

/// Sends one core's reads of the history to the relays of other nodes.
pub struct RelayClient<L> {
    runtime: Runtime,
    link: Rc<L>,
    /// The session with each node.
    sessions: RefCell<BTreeMap<u32, Session>>,
    last_read: Cell<u64>,
}

struct Session {
    /// Random, so that it differs from the sessions of other cores, and from those before a restart.
    id: u64,
    /// The core that relays. It changes only while no read is awaited.
    core: u16,
    /// The reads that no poll has carried yet.
    unsent: VecDeque<v1::RelayedRead>,
    /// The callers that wait for a result, by the number of their read.
    awaited: BTreeMap<u64, oneshot::Sender<Result<v1::ReadHistoryReply, Failure>>>,
    open_polls: usize,
}

/// A guard that stops waiting for a result, even if the caller is cancelled.
struct Awaited<'a> {
    sessions: &'a RefCell<BTreeMap<u32, Session>>,
    node: u32,
    read: u64,
}

impl<L: RelayLink> RelayClient<L> {
    pub fn new(runtime: Runtime, link: Rc<L>) -> Rc<Self> {
        Rc::new(Self { runtime, link, sessions: RefCell::default(), last_read: Cell::new(0) })
    }

    /// Executes a request on the core that owns its first shard, through `core` of the same node. Requests that a task
    /// makes without yielding travel together.
    pub async fn read(
        self: &Rc<Self>,
        node: u32,
        core: u16,
        request: v1::ReadHistory,
        limit: Duration,
    ) -> Result<v1::ReadHistoryReply, Failure> {
        self.last_read.update(|read| read + 1);
        let (read, (sender, result)) = (self.last_read.get(), oneshot::channel());
        let is_first_unsent = {
            let mut sessions = self.sessions.borrow_mut();
            let session = sessions.entry(node).or_insert_with(|| Session::new(self.runtime.random_u64()));
            if session.awaited.is_empty() {
                session.core = core;
            }
            session.awaited.insert(read, sender);
            session.unsent.push_back(v1::RelayedRead { number: read, request: Some(request) });
            session.unsent.len() == 1
        };
        let _awaited = Awaited { sessions: &self.sessions, node, read };
        if is_first_unsent {
            self.schedule_poll(node);
        }
        match timeout(&self.runtime, limit, result).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) | Err(_) => Err(Failure::unavailable(format!("node {node} did not respond in time"))),
        }
    }

    /// Polls in a new task, so that the tasks that are ready can add their reads first.
    fn schedule_poll(self: &Rc<Self>, node: u32) {
        self.runtime.spawn(TaskClass::Foreground, "poll-history", self.clone().poll(node));
    }

    async fn poll(self: Rc<Self>, node: u32) {
        let next = self.sessions.borrow_mut().get_mut(&node).and_then(Session::next_poll);
        let Some((core, request)) = next else { return };
        let session = request.session;
        self.schedule_poll_if_needed(node);
        let response = self.link.poll(node, core, request, POLL_TIMEOUT).await;
        self.receive(node, session, response);
        self.schedule_poll_if_needed(node);
    }

    fn schedule_poll_if_needed(self: &Rc<Self>, node: u32) {
        if self.sessions.borrow().get(&node).is_some_and(Session::needs_poll) {
            self.schedule_poll(node);
        }
    }

    fn receive(&self, node: u32, id: u64, response: Result<v1::RelayHistoryReply, Failure>) {
        let mut sessions = self.sessions.borrow_mut();
        let Some(session) = sessions.get_mut(&node).filter(|session| session.id == id) else { return };
        session.open_polls -= 1;
        match response {
            Ok(reply) => reply.results.into_iter().for_each(|result| session.deliver(result)),
            Err(failure) => {
                for caller in std::mem::take(&mut session.awaited).into_values() {
                    drop(caller.send(Err(failure.clone())));
                }
                sessions.remove(&node);
            }
        }
    }
}

impl Session {
    fn new(id: u64) -> Self {
        Self { id, core: 0, unsent: VecDeque::new(), awaited: BTreeMap::new(), open_polls: 0 }
    }

    fn needs_poll(&self) -> bool {
        !self.unsent.is_empty() || (self.open_polls == 0 && !self.awaited.is_empty())
    }

    /// Returns the poll to send and its core, if one is needed, and counts it as open.
    fn next_poll(&mut self) -> Option<(u16, v1::RelayHistory)> {
        self.needs_poll().then(|| {
            self.open_polls += 1;
            let reads = take_front(&mut self.unsent, POLL_READS_MAX, POLL_BYTES_MAX);
            (self.core, v1::RelayHistory { session: self.id, reads })
        })
    }

    fn deliver(&mut self, v1::RelayedResult { number, reply, error }: v1::RelayedResult) {
        if let Some(caller) = self.awaited.remove(&number) {
            drop(caller.send(error.map_or(Ok(reply.unwrap_or_default()), |it| Err(Failure::from_wire(it)))));
        }
    }
}

impl Drop for Awaited<'_> {
    fn drop(&mut self) {
        if let Some(session) = self.sessions.borrow_mut().get_mut(&self.node) {
            session.awaited.remove(&self.read);
        }
    }
}
