//! Waits for jobs, and releases those that were claimed but never reached the caller.
//!
//! Each poll runs to its end in a task of its own. Its jobs travel as a [`Claimed`], which releases them when it is
//! dropped. If the caller has stopped waiting, that happens on arrival. If the caller waits again sooner, it takes over
//! the poll, so cancelled waits do not accumulate polls.
//!
//! A program may exit before its last poll ends. So a receiver that is dropped or closed withdraws its polls, and the
//! cluster releases their jobs. A poll that got no response is withdrawn too, because it may still claim jobs.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use krita_proto::error::ErrorCode;
use krita_proto::placement::hash_tag;
use krita_proto::queue::queue_prefix;
use krita_proto::v1;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::Queue;
use crate::client::Client;
use crate::cluster::unexpected;
use crate::error::{Error, Result};
use crate::lifetime::{Resource, shutting_down};
use crate::protocol::call::CallKind;
use crate::protocol::message::{Request, Response};
use crate::protocol::queue::{Job, JobUpdate, Nack, ReceiveOptions};
use crate::protocol::retry::milliseconds;
use crate::protocol::topology::Topology;
use crate::waiter::Waiter;

/// The longest wait of one long poll. It bounds how long a worker stays on an unresponsive node, and how long a poll
/// outlives its receiver.
const POLL_WAIT_MAX: Duration = Duration::from_secs(10);

/// The timeout of a withdrawal. After a failure, any jobs of the poll return after their visibility timeout.
const WITHDRAW_TIMEOUT: Duration = Duration::from_millis(1_500);

/// How many polls of one call are repeated at once after they got no response. A call that does not wait repeats them
/// only if they have failed quickly.
const REPEATS_MAX: u32 = 3;
const QUICK_FAILURE: Duration = Duration::from_secs(1);

/// A poll in flight.
#[derive(Debug)]
struct Poll {
    queue: Queue,
    receive_id: u64,
    runtime: Handle,
    /// Where it sends its result. It is empty once the poll has ended or is withdrawn.
    sender: Mutex<Option<oneshot::Sender<Result<Claimed>>>>,
}

impl Poll {
    fn withdraw(&self) {
        // The lock is held until the release counts as in flight, so that a program that exits next waits for it.
        let mut sender = lock(&self.sender);
        if sender.take().is_some() {
            self.spawn_withdrawal();
        }
    }

    fn spawn_withdrawal(&self) {
        let (queue, withdraw) = (self.queue.name.clone().into(), self.receive_id);
        let request = Request::ChangeQueue(v1::ChangeQueue { queue, withdraw, ..Default::default() });
        let cluster = self.queue.client.cluster().clone();
        let withdrawal = async move { cluster.run_anywhere(request, Some(WITHDRAW_TIMEOUT)).await };
        self.queue.client.cluster().lifetime.spawn_release(&self.runtime, withdrawal);
    }
}

/// One worker's source of jobs; see [`Queue::receive`].
///
/// It waits through any outage. Dropping it, or closing the client, releases the jobs that it has prefetched. A job
/// that it has returned stays claimed until the caller acknowledges it or gives it up, or its visibility timeout ends.
#[derive(Debug)]
pub struct Receiver {
    queue: Queue,
    options: ReceiveOptions,
    /// Selects the node and core that serve the polls. It changes only after a failure, because a core remembers which
    /// partitions have jobs.
    choice: u32,
    held: Arc<Held>,
    /// Whether closing the client releases `held`.
    is_registered: bool,
    has_failed: bool,
}

impl Receiver {
    pub(super) fn new(queue: Queue, options: ReceiveOptions) -> Self {
        let choice = match hash_tag(queue.name.as_bytes()) {
            Some(_) => 0,
            None => queue.client.cluster().with_context(|context| context.random as u32),
        };
        Self { queue, options, choice, held: Arc::default(), is_registered: false, has_failed: false }
    }

    /// Waits for the next job. Returns `None` once the client is closed, and after an error, such as a missing
    /// permission. An outage is not an error. This method is cancel safe.
    pub async fn next(&mut self) -> Option<Result<Job>> {
        if self.has_failed {
            return None;
        }
        match self.next_batch(1, Duration::MAX).await {
            Ok(mut jobs) => jobs.pop().map(Ok),
            Err(_) if self.queue.client.is_closed() => None,
            Err(error) => {
                self.has_failed = true;
                Some(Err(error))
            }
        }
    }

    /// Returns up to `limit` jobs, at most 1,000, as soon as there is one. Returns none if `wait` passes first; zero
    /// does not wait, and `Duration::MAX` waits indefinitely. This method is cancel safe.
    ///
    /// # Errors
    /// [`Error::Unavailable`](crate::Error::Unavailable) if an outage lasts beyond `wait`, or the client is closed.
    pub async fn next_batch(&mut self, limit: usize, wait: Duration) -> Result<Vec<Job>> {
        self.claim(limit, wait).await.map(Claimed::into_jobs)
    }

    /// Like [`Receiver::next_batch`], for a language binding whose caller may be gone when the jobs arrive.
    #[doc(hidden)]
    pub async fn claim(&mut self, limit: usize, wait: Duration) -> Result<Claimed> {
        let client = self.queue.client.clone();
        client.cluster().lifetime.until_closed(self.wait_for_jobs(&client, limit, wait)).await
    }

    async fn wait_for_jobs(&mut self, client: &Client, limit: usize, wait: Duration) -> Result<Claimed> {
        let v1::ReceiveJobs { queue, jobs_max, visibility_ms, .. } =
            self.options.request(&self.queue.name, limit, 0)?;
        let prefetch = jobs_max - limit as u32;
        let request = v1::ReceiveJobs { queue, jobs_max, visibility_ms, prefetch, ..Default::default() };
        if !std::mem::replace(&mut self.is_registered, true) {
            let resource: Arc<dyn Resource> = self.held.clone();
            client.cluster().lifetime.register(Arc::downgrade(&resource))?;
        }
        let prefetched = lock(&self.held.prefetched).take();
        // Release jobs that have used half of their visibility timeout. The worker might not finish them in time.
        let age_max = self.options.visibility / 2;
        if let Some(claimed) = prefetched.filter(|claimed| claimed.arrived.elapsed() < age_max) {
            return self.keep_surplus(claimed, limit);
        }
        let (mut waiter, mut repeats) = (Waiter::new(client, queue_prefix(&self.queue.name), wait), 0);
        let began = Instant::now();
        loop {
            match self.next_response(request.clone(), &waiter).await {
                Ok(claimed) if claimed.jobs.is_empty() && !waiter.remaining().is_zero() => {}
                Ok(claimed) => return self.keep_surplus(claimed, limit),
                Err(error) => {
                    // This node may be cut off from the cluster.
                    self.choice = self.choice.wrapping_add(1);
                    let has_time = !waiter.remaining().is_zero() || began.elapsed() < QUICK_FAILURE;
                    match error {
                        Error::UnknownOutcome(_) if has_time && repeats < REPEATS_MAX => repeats += 1,
                        // The poll has been withdrawn, so it has no effect.
                        Error::UnknownOutcome(detail) => {
                            waiter.pause_after(Error::new(ErrorCode::Unavailable, detail.message)).await?;
                        }
                        error => waiter.pause_after(error).await?,
                    }
                }
            }
        }
    }

    /// Waits for the poll of a cancelled call if it is still in flight, and otherwise for a new one.
    async fn next_response(&mut self, request: v1::ReceiveJobs, waiter: &Waiter<'_>) -> Result<Claimed> {
        // If the wait ends first, only a new poll can confirm that the queue is empty.
        if !waiter.remaining().is_zero()
            && let Some(response) = self.take_over_poll()
            && let Ok(response) = tokio::time::timeout(waiter.remaining(), response).await
        {
            return response.map_err(|_| shutting_down())?;
        }
        let wait_ms = milliseconds(waiter.remaining().min(POLL_WAIT_MAX)) as u32;
        let receive_id = self.queue.client.cluster().with_context(|context| context.random).max(1);
        let request = v1::ReceiveJobs { wait_ms, receive_id, ..request };
        let (sender, response) = oneshot::channel();
        let (queue, sender) = (self.queue.clone(), Mutex::new(Some(sender)));
        let polling = Arc::new(Poll { queue, receive_id, runtime: Handle::current(), sender });
        self.held.replace_poll(Arc::downgrade(&polling));
        self.check_open()?;
        let (choice, timeout) = (self.choice, waiter.request_timeout(wait_ms));
        tokio::spawn(async move {
            let result = poll(polling.queue.clone(), choice, request, timeout).await;
            // If the caller is gone, this drops the result, which releases its jobs.
            if let Some(sender) = lock(&polling.sender).take() {
                if matches!(result, Err(Error::UnknownOutcome(_))) {
                    polling.spawn_withdrawal();
                }
                drop(sender.send(result));
            }
        });
        response.await.map_err(|_| shutting_down())?
    }

    fn take_over_poll(&self) -> Option<oneshot::Receiver<Result<Claimed>>> {
        let poll = lock(&self.held.poll).upgrade()?;
        let (sender, response) = oneshot::channel();
        *lock(&poll.sender).as_mut()? = sender;
        Some(response)
    }

    /// Call it after a change of `held`, so that a concurrent `close` either finds the change or makes this fail.
    fn check_open(&self) -> Result<()> {
        self.queue.client.cluster().lifetime.check_open().inspect_err(|_| self.held.release())
    }

    /// Returns the first `limit` jobs, and keeps the others for later calls.
    fn keep_surplus(&mut self, mut claimed: Claimed, limit: usize) -> Result<Claimed> {
        if claimed.jobs.len() <= limit {
            return Ok(claimed);
        }
        let mut surplus = Claimed::new(self.queue.clone(), claimed.jobs.split_off(limit));
        surplus.arrived = claimed.arrived;
        *lock(&self.held.prefetched) = Some(surplus);
        self.check_open().map(|()| claimed)
    }
}

async fn poll(queue: Queue, choice: u32, request: v1::ReceiveJobs, timeout: Duration) -> Result<Claimed> {
    let cluster = queue.client.cluster().clone();
    let mut call = cluster.call(CallKind::Read, Some(timeout));
    // A queue with a hash tag has `choice` 0 at first, and so starts at the slice of its tag.
    let prefix = queue_prefix(&queue.name);
    let slice_of = |map: &Topology| (map.slice_of(&prefix) - 1).wrapping_add(choice) % map.slice_count() + 1;
    let slice = cluster.with_topology(&mut call, slice_of).await?;
    match cluster.run(call, CallKind::Read, slice, Request::ReceiveJobs(request)).await? {
        Response::ReceiveJobs(reply) => {
            Ok(Claimed::new(queue, reply.jobs.into_iter().map(Job::from).collect()))
        }
        other => Err(unexpected(&other)),
    }
}

/// Jobs that have not reached the application. Dropping them releases them, and their attempts do not count.
#[doc(hidden)]
#[derive(Debug)]
pub struct Claimed {
    queue: Queue,
    jobs: Vec<Job>,
    arrived: Instant,
    /// The runtime that sends the release, even if another thread drops the jobs.
    runtime: Handle,
}

impl Claimed {
    fn new(queue: Queue, jobs: Vec<Job>) -> Self {
        Self { queue, jobs, arrived: Instant::now(), runtime: Handle::current() }
    }

    /// Hands the jobs to the application.
    pub fn into_jobs(mut self) -> Vec<Job> {
        std::mem::take(&mut self.jobs)
    }
}

impl Drop for Claimed {
    fn drop(&mut self) {
        if self.jobs.is_empty() {
            return;
        }
        let receipts: Vec<String> = self.jobs.drain(..).map(|job| job.receipt).collect();
        let (queue, update) = (self.queue.clone(), JobUpdate::Nack(Nack::release()));
        // If the release fails, the jobs return after their visibility timeout.
        let release = async move { queue.update_many(&receipts, &update).await };
        self.queue.client.cluster().lifetime.spawn_release(&self.runtime, release);
    }
}

/// The jobs that a receiver has claimed ahead of its caller, and its last poll.
#[derive(Debug, Default)]
struct Held {
    prefetched: Mutex<Option<Claimed>>,
    poll: Mutex<Weak<Poll>>,
}

impl Held {
    /// Withdraws the previous poll if it is still in flight.
    fn replace_poll(&self, next: Weak<Poll>) {
        let mut poll = lock(&self.poll);
        if let Some(previous) = std::mem::replace(&mut *poll, next).upgrade() {
            previous.withdraw();
        }
    }
}

impl Resource for Held {
    fn release(&self) {
        drop(lock(&self.prefetched).take());
        self.replace_poll(Weak::new());
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.release();
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
