//! The receiving side of the relay. It runs other nodes' reads on the cores of this node, and keeps their results until
//! a poll takes them. Every core has one.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use krita_net::{Lane, MemoryBudget, Reservation};
use krita_node_failure::Failure;
use krita_node_request::RunningConfig;
use krita_node_request::responder::Responder;
use krita_proto::v1::{self, HistoryMode};
use krita_runtime::{Runtime, TaskClass, timeout};
use prost::Message as _;

use super::{POLL_READS_MAX, take_front};
use crate::changes::history::router::time_limit;
use crate::changes::history::service::REPLY_BYTES_MAX;

/// How long a result waits for the other reads of its poll, so that they share a response. A waiting read with news is
/// never delayed.
pub(super) const GATHER_MAX: Duration = Duration::from_millis(5);

/// A session without running reads is dropped, with its results, once it has had no poll for one or two such intervals.
pub(super) const SESSION_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The most sessions of one core.
const SESSIONS_MAX: usize = 4 * 1_024;

/// A result up to this size is kept even if the pool is full, so that large pages do not fail quiet watches.
const SMALL_RESULT_BYTES: usize = 1 << 10;

/// The cores of this node.
pub trait LocalCores: 'static {
    /// Executes a request on the core that owns its first shard.
    async fn read(&self, request: v1::ReadHistory, limit: Duration) -> Result<v1::ReadHistoryReply, Failure>;
}

/// Answers `RelayHistory`.
pub struct RelayService<C> {
    runtime: Runtime,
    running: Rc<RunningConfig>,
    cores: Rc<C>,
    memory: MemoryBudget,
    sessions: RefCell<BTreeMap<SessionKey, Session>>,
}

/// The sender's node, and its ID for the session.
type SessionKey = (u32, u64);

/// How long a read normally takes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// It waits for a change, for seconds.
    Waiting,
    /// It ends at once, or after a commit.
    Prompt,
}

struct Session {
    /// The open polls, oldest first. There are none while `results` has any.
    polls: VecDeque<Responder>,
    results: VecDeque<v1::RelayedResult>,
    /// The size of `results`.
    memory: Reservation,
    /// The numbers of running reads of each [`Kind`].
    waiting: usize,
    prompt: usize,
    /// True if a poll has arrived since the last check.
    is_used: bool,
}

impl<C: LocalCores> RelayService<C> {
    pub fn new(runtime: Runtime, running: Rc<RunningConfig>, cores: Rc<C>, memory: MemoryBudget) -> Rc<Self> {
        Rc::new(Self { runtime, running, cores, memory, sessions: RefCell::default() })
    }

    /// Starts the poll's reads, and responds as soon as its session has a result.
    pub fn on_poll(self: &Rc<Self>, node: u32, poll: v1::RelayHistory, responder: Responder) {
        let (key, reads) = ((node, poll.session), poll.reads);
        if reads.len() > POLL_READS_MAX {
            return responder.fail(&Failure::invalid("the poll for the history has too many reads"));
        }
        let mut sessions = self.sessions.borrow_mut();
        let known = sessions.get(&key).map(Session::reads);
        if reads.is_empty() && known.unwrap_or(0) == 0 {
            // An empty response would make the client repeat the poll at once.
            return responder.fail(&Failure::unavailable("the node no longer has the reads of this poll"));
        }
        let reads_max = self.running.counts().history_reads();
        if (known.is_none() && sessions.len() >= SESSIONS_MAX)
            || sessions.values().map(Session::reads).sum::<usize>() + reads.len() > reads_max
        {
            // Fail only the new reads. A failed poll would also end those that are running.
            let failure = Failure::shed("too many reads of the history are being relayed");
            let results = reads.iter().map(|read| result_of(read.number, Err(failure.clone()))).collect();
            return responder.message(&v1::RelayHistoryReply { results });
        }
        if known.is_none() {
            self.runtime.spawn(TaskClass::Foreground, "history-session", self.clone().expire(key));
        }
        let session = sessions.entry(key).or_insert_with(|| Session::new(self.memory.empty(Lane::History)));
        let is_waiting =
            |read: &v1::RelayedRead| read.request.as_ref().is_some_and(|it| it.mode() == HistoryMode::Wait);
        let (waiting, prompt): (Vec<_>, Vec<_>) = reads.into_iter().partition(is_waiting);
        for (kind, reads) in [(Kind::Waiting, waiting), (Kind::Prompt, prompt)] {
            if !reads.is_empty() {
                *session.running(kind) += reads.len();
                self.runtime.spawn(
                    TaskClass::Foreground,
                    "relay-history",
                    self.clone().run(key, kind, reads),
                );
            }
        }
        session.is_used = true;
        session.polls.push_back(responder);
        session.respond();
    }

    /// Runs the reads of one kind that arrived together.
    async fn run(self: Rc<Self>, key: SessionKey, kind: Kind, reads: Vec<v1::RelayedRead>) {
        let read = async |v1::RelayedRead { number, request }| {
            let request = request.unwrap_or_default();
            let limit = time_limit(&request);
            result_of(number, self.cores.read(request, limit).await)
        };
        let mut running: FuturesUnordered<_> = reads.into_iter().map(&read).collect();
        while let Some(first) = running.next().await {
            let (mut results, until) = (vec![first], self.runtime.now() + GATHER_MAX);
            while (kind == Kind::Prompt || !results.last().is_some_and(has_news))
                && let Ok(Some(next)) =
                    timeout(&self.runtime, until.since(self.runtime.now()), running.next()).await
            {
                results.push(next);
            }
            self.finish(key, kind, results);
        }
    }

    fn finish(&self, key: SessionKey, kind: Kind, results: Vec<v1::RelayedResult>) {
        let mut sessions = self.sessions.borrow_mut();
        let session = sessions.get_mut(&key).expect("a session with running reads is kept");
        *session.running(kind) -= results.len();
        for mut result in results {
            let bytes = result.encoded_len();
            let held = session.memory.bytes();
            if bytes > SMALL_RESULT_BYTES && !session.memory.try_resize(held + bytes) {
                let failure = Failure::shed("too much of the history is waiting to be sent");
                result = result_of(result.number, Err(failure));
            }
            session.memory.set(held + result.encoded_len());
            session.results.push_back(result);
        }
        session.respond();
    }

    /// Drops a session once its client has stopped polling.
    async fn expire(self: Rc<Self>, key: SessionKey) {
        loop {
            self.runtime.sleep(SESSION_CHECK_INTERVAL).await;
            let mut sessions = self.sessions.borrow_mut();
            let session = sessions.get_mut(&key).expect("only this task removes the session");
            if !std::mem::take(&mut session.is_used) && session.waiting + session.prompt == 0 {
                sessions.remove(&key);
                return;
            }
        }
    }
}

impl Session {
    fn new(memory: Reservation) -> Self {
        Self {
            polls: VecDeque::new(),
            results: VecDeque::new(),
            memory,
            waiting: 0,
            prompt: 0,
            is_used: false,
        }
    }

    /// The number of reads whose results have not been sent.
    fn reads(&self) -> usize {
        self.waiting + self.prompt + self.results.len()
    }

    fn running(&mut self, kind: Kind) -> &mut usize {
        match kind {
            Kind::Waiting => &mut self.waiting,
            Kind::Prompt => &mut self.prompt,
        }
    }

    /// Sends the results, and ends the polls that are not needed.
    fn respond(&mut self) {
        // A second poll stays open for the result of a prompt read. The client then needs no new poll afterwards.
        let polls_max = usize::from(self.waiting + self.prompt > 0) + usize::from(self.prompt > 0);
        while (!self.results.is_empty() || self.polls.len() > polls_max)
            && let Some(poll) = self.polls.pop_front()
        {
            let results = take_front(&mut self.results, POLL_READS_MAX, REPLY_BYTES_MAX);
            let sent: usize = results.iter().map(v1::RelayedResult::encoded_len).sum();
            self.memory.shrink_to(self.memory.bytes() - sent);
            poll.message(&v1::RelayHistoryReply { results });
        }
    }
}

fn result_of(number: u64, result: Result<v1::ReadHistoryReply, Failure>) -> v1::RelayedResult {
    match result {
        Ok(reply) => v1::RelayedResult { number, reply: Some(reply), error: None },
        Err(failure) => v1::RelayedResult { number, reply: None, error: Some(failure.to_wire()) },
    }
}

/// Whether a waiting read has ended for another reason than its time limit.
fn has_news(result: &v1::RelayedResult) -> bool {
    let has_news =
        |shard: &v1::ShardHistory| !shard.changes.is_empty() || shard.more || shard.error.is_some();
    result.reply.as_ref().is_none_or(|reply| reply.shards.iter().any(has_news))
}
