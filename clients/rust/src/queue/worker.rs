//! Runs a handler for the jobs of several queues. A job is claimed only when a slot is free, so it starts at once.
//!
//! A *suspect* is a job that may have crashed its earlier workers. It ends the current *round* of all queues, and runs
//! before the next one, while the worker holds no other job. So its crash costs no other job an attempt.
//! A job may wait for another one, so neither a suspect nor a round waits for a job beyond its *grace period*.

use std::fmt::Display;
use std::future::pending;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use krita_proto::queue::JOBS_MAX;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc, watch};
use tokio::time::Instant;

use super::activity::{Activity, Delivery, Subject};
use super::{HandlerError, Queue};
use crate::client::Client;
use crate::error::{Error, Result};
use crate::protocol::queue::{Job, JobUpdate, LostFlag, Nack, ReceiveOptions};

/// The pause before a failed ack or nack is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// The delay of a job whose handler was rejected by one of the cluster's limits.
const LIMIT_DELAY: Duration = Duration::from_secs(1);

/// A job's grace period is its visibility timeout, but at least this long.
const GRACE_MIN: Duration = Duration::from_secs(30);

/// Stops the workers that it was given to. Its clones share one state.
#[derive(Clone, Debug, Default)]
pub struct Shutdown(watch::Sender<bool>);

impl Shutdown {
    /// Makes the workers claim no more jobs, and return once their running jobs have finished.
    pub fn begin(&self) {
        self.0.send_replace(true);
    }

    async fn begun(&self) {
        drop(self.0.subscribe().wait_for(|has_begun| *has_begun).await.expect("self holds a sender"));
    }
}

/// How [`Client::work`] runs.
#[derive(Clone, Debug)]
pub struct WorkOptions {
    concurrency: usize,
    receive: ReceiveOptions,
    wait: Duration,
    shutdown: Shutdown,
    is_manual: bool,
}

impl Default for WorkOptions {
    fn default() -> Self {
        Self {
            concurrency: 1,
            receive: ReceiveOptions::default(),
            wait: Duration::MAX,
            shutdown: Shutdown::default(),
            is_manual: false,
        }
    }
}

impl WorkOptions {
    /// Runs up to this many jobs of each queue at a time: 1 to 1,000. Default: 1.
    #[must_use]
    pub fn concurrency(self, concurrency: usize) -> Self {
        Self { concurrency, ..self }
    }

    /// Sets how soon the jobs of a crashed worker are delivered again. Default: 30 s.
    #[must_use]
    pub fn visibility(self, visibility: Duration) -> Self {
        Self { receive: self.receive.visibility(visibility), ..self }
    }

    /// Stops the worker once no job has run or arrived in any queue for this long. Default: no limit.
    #[must_use]
    pub fn wait(self, wait: Duration) -> Self {
        Self { wait, ..self }
    }

    /// Stops the worker when this shutdown begins.
    #[must_use]
    pub fn shutdown(self, shutdown: &Shutdown) -> Self {
        Self { shutdown: shutdown.clone(), ..self }
    }

    /// Leaves extensions and acks to the handler, so that it sees their errors. It must return after its ack or nack.
    #[doc(hidden)]
    #[must_use]
    pub fn manual(self) -> Self {
        Self { is_manual: true, ..self }
    }
}

/// A period in which all queues are served, until one fails or delivers a suspect.
#[derive(Default)]
struct Round<'a> {
    end: Shutdown,
    suspect: OnceLock<Task<'a>>,
}

/// A claimed job and its slot.
struct Task<'a> {
    queue: &'a Queue,
    job: Job,
    slot: SemaphorePermit<'a>,
    delivery: Delivery<'a>,
}

/// Passes jobs to the loop that runs them.
struct Starter<'a> {
    /// The slots bound it.
    tasks: mpsc::UnboundedSender<(Task<'a>, watch::Receiver<()>)>,
    /// Each running job holds a receiver during its grace period.
    grace: watch::Sender<()>,
    activity: &'a Activity,
}

impl<'a> Starter<'a> {
    fn start(&self, task: Task<'a>) {
        drop(self.tasks.send((task, self.grace.subscribe())));
    }
}

impl Client {
    /// Calls `handler` for each job of these queues, and extends the job's visibility timeout meanwhile. The job is
    /// acknowledged if the handler succeeds, and nacked if it fails or panics. The handler may do either itself, for
    /// example in a transaction. All handlers run in the caller's task, so they must not block. A long handler should
    /// check [`Job::is_lost`].
    ///
    /// If a quota, a full queue or disk, a rate limit or overload has rejected the handler, the job returns after a
    /// second, and the attempt does not count. The handler's error must be that [`Error`], or hold it and display it
    /// with `{:#}`, as `anyhow` does. A copy of its text does not count.
    ///
    /// It waits through outages. After a [`Shutdown`] or [`Client::close`], it finishes the running jobs and returns.
    ///
    /// # Errors
    /// An option is invalid, or a queue cannot be received from. The running jobs are finished first.
    pub async fn work<F, E>(
        &self,
        queues: &[&str],
        options: WorkOptions,
        handler: impl Fn(Queue, Job) -> F,
    ) -> Result<()>
    where
        F: Future<Output = Result<(), E>>,
        E: Display,
    {
        if queues.is_empty() || !(1..=JOBS_MAX).contains(&options.concurrency) {
            return Err(Error::invalid(format!(
                "a worker must have a queue, and a concurrency of 1 to {JOBS_MAX}"
            )));
        }
        let lanes: Vec<_> =
            queues.iter().map(|name| (self.queue(*name), Semaphore::new(options.concurrency))).collect();
        let activity = &Activity::new(lanes.len());
        let (tasks, mut started) = mpsc::unbounded_channel();
        let claiming =
            claim_rounds(self, &lanes, &options, Starter { tasks, grace: watch::Sender::new(()), activity });
        let running = async {
            let mut jobs = FuturesUnordered::new();
            loop {
                tokio::select! {
                    Some((task, grace)) = started.recv() => jobs.push(run(task, grace, &options, &handler)),
                    Some(()) = jobs.next() => {}
                    else => return,
                }
            }
        };
        tokio::join!(claiming, running).0
    }
}

impl Queue {
    /// Sends a worker's ack or nack, and repeats it during an outage for as long as a claim can last.
    #[doc(hidden)]
    pub async fn report(&self, receipt: &str, result: &JobUpdate, visibility: Duration) -> Result<()> {
        let began = Instant::now();
        loop {
            match self.update(receipt, result).await {
                Err(Error::Unavailable(_) | Error::UnknownOutcome(_)) if began.elapsed() < visibility => {}
                reported => return reported,
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}

impl Nack {
    /// A worker's nack after one of the cluster's limits has rejected its handler.
    #[doc(hidden)]
    pub fn at_limit() -> Self {
        Self::release().delay(LIMIT_DELAY)
    }
}

/// Alternates between rounds and suspects, until the worker stops or all queues are idle.
async fn claim_rounds<'a>(
    client: &Client,
    lanes: &'a [(Queue, Semaphore)],
    options: &WorkOptions,
    starter: Starter<'a>,
) -> Result<()> {
    let visibility = options.receive.visibility;
    loop {
        let (round, mut claiming) = (Round::default(), Vec::new());
        for (queue, slots) in lanes {
            claiming.push(claim(queue, options, &round, slots, &starter).map(|result| {
                round.end.begin();
                if client.is_closed() { Ok(()) } else { result }
            }));
        }
        let result = join_all(claiming).await.into_iter().collect::<Result<()>>();
        let Some(suspect) = round.suspect.into_inner() else {
            client.wait_for_releases().await;
            return result;
        };
        let Task { queue, job, .. } = &suspect;
        let draining = client.cluster().lifetime.until_closed(async {
            client.wait_for_releases().await;
            starter.grace.closed().await;
            Ok(())
        });
        let is_drained = result.is_ok()
            && tokio::select! {
                biased;
                () = options.shutdown.begun() => false,
                drained = draining => drained.is_ok(),
                never = keep_claimed(queue, &job.receipt, visibility).then(|()| pending()) => never,
            };
        if !is_drained {
            // The process may be killed before its running jobs finish, which would cost the suspect an attempt.
            release(queue, job).await;
            client.wait_for_releases().await;
            return result;
        }
        if !matches!(queue.extend(&job.receipt, visibility).await, Err(Error::JobLost { .. })) {
            starter.start(suspect);
            starter.grace.closed().await;
        }
    }
}

/// Claims a job for each free slot, until the round ends or the worker has been idle for the wait.
async fn claim<'a>(
    queue: &'a Queue,
    options: &WorkOptions,
    round: &Round<'a>,
    slots: &'a Semaphore,
    starter: &Starter<'a>,
) -> Result<()> {
    let activity = starter.activity;
    let mut receiver = queue.receive(options.receive);
    let mut free = Vec::new();
    while !activity.is_idle() {
        let next = async {
            if free.is_empty() {
                free.extend(slots.acquire().await);
            }
            free.extend(std::iter::from_fn(|| slots.try_acquire().ok()));
            let poll = activity.begin_poll();
            let is_endless = options.wait == Duration::MAX;
            let wait = if is_endless { options.wait } else { options.wait.saturating_sub(poll.idle_time) };
            match receiver.next_batch(free.len(), wait).await {
                Ok(jobs) if jobs.is_empty() => {}
                // An outage is an error only at the end of the worker's wait.
                Err(Error::Unavailable(_)) if !activity.is_conclusive(&poll) && !queue.client.is_closed() => {
                }
                result => return result,
            }
            activity.after_empty_poll(&poll).await;
            Ok(Vec::new())
        };
        let jobs = tokio::select! {
            biased;
            () = options.shutdown.begun() => return Ok(()),
            () = round.end.begun() => return Ok(()),
            jobs = next => jobs?,
        };
        for job in jobs {
            let subject = match &job.group {
                Some(group) => Subject::Group(group.clone()),
                None => Subject::Job(job.id.clone()),
            };
            let delivery = activity.hold(queue.name(), subject);
            let task = Task { queue, job, delivery, slot: free.pop().expect("each job has a slot") };
            if !task.job.suspect {
                starter.start(task);
                continue;
            }
            match round.suspect.set(task) {
                Ok(()) => round.end.begin(),
                Err(task) => release(queue, &task.job).await,
            }
        }
    }
    Ok(())
}

/// After a failure, the job returns after its visibility timeout.
async fn release(queue: &Queue, job: &Job) {
    drop(queue.nack(&job.receipt, Nack::release()).await);
}

/// Extends a job until it is lost.
async fn keep_claimed(queue: &Queue, receipt: &str, visibility: Duration) {
    extend_until_lost(visibility, || queue.extend(receipt, visibility)).await;
}

async fn extend_until_lost<F: Future<Output = Result<()>>>(
    visibility: Duration,
    mut extend: impl FnMut() -> F,
) {
    let mut pause = visibility / 3;
    loop {
        tokio::time::sleep(pause).await;
        pause = match extend().await {
            Err(Error::JobLost { .. }) => return,
            // The attempt may have used much of the claim's remaining time.
            Err(_) => visibility / 30,
            Ok(()) => visibility / 3,
        };
    }
}

async fn run<F: Future<Output = Result<(), impl Display>>>(
    Task { queue, job, slot: _slot, delivery }: Task<'_>,
    grace: watch::Receiver<()>,
    options: &WorkOptions,
    handler: &impl Fn(Queue, Job) -> F,
) {
    let mut handling = pin!(async {
        if delivery.has_turn() || wait_for_turn(queue, &job, &delivery, options.receive.visibility).await {
            let claim = queue.client.cluster().claims.track(&job.receipt);
            let passing = async {
                claim.used().await;
                delivery.pass_turn();
                pending().await
            };
            tokio::select! {
                () = handle(queue, job, options, handler) => {}
                never = passing, if !options.is_manual => never,
            }
        }
    });
    if tokio::time::timeout(options.receive.visibility.max(GRACE_MIN), &mut handling).await.is_err() {
        drop(grace);
        handling.await;
    }
}

/// Extends a job until its turn. Returns false if it is lost by then.
async fn wait_for_turn(queue: &Queue, job: &Job, delivery: &Delivery<'_>, visibility: Duration) -> bool {
    let began = Instant::now();
    tokio::select! {
        () = delivery.turn() => {}
        () = keep_claimed(queue, &job.receipt, visibility) => return false,
    }
    // The handler's extensions assume that it starts with most of a visibility timeout. A short wait is common: a
    // group's next job can overtake the response to the ack before it.
    began.elapsed() < visibility / 30
        || !matches!(queue.extend(&job.receipt, visibility).await, Err(Error::JobLost { .. }))
}

async fn handle<F: Future<Output = Result<(), impl Display>>>(
    queue: &Queue,
    job: Job,
    options: &WorkOptions,
    handler: &impl Fn(Queue, Job) -> F,
) {
    let (id, receipt) = (job.id.clone(), job.receipt.clone());
    let lost = Arc::new(AtomicBool::new(false));
    let job = Job { lost: LostFlag(Some(lost.clone())), ..job };
    // The handler is not dropped, because it may have used the receipt itself.
    let extending = async {
        keep_claimed(queue, &receipt, options.receive.visibility).await;
        lost.store(true, Ordering::Relaxed);
        pending().await
    };
    let handling = async { handler(queue.clone(), job).await.map_err(HandlerError::new) };
    let outcome = tokio::select! {
        outcome = AssertUnwindSafe(handling).catch_unwind() => outcome,
        never = extending, if !options.is_manual => never,
    };
    let result = match outcome.unwrap_or_else(|_| Err(HandlerError::new("the handler panicked"))) {
        Ok(()) if options.is_manual => return,
        Ok(()) => JobUpdate::Ack,
        Err(error) => {
            tracing::warn!(job = id, %error, "a job has failed");
            JobUpdate::Nack(if error.is_limit() {
                Nack::at_limit()
            } else {
                Nack::retry().error(error.to_string())
            })
        }
    };
    match queue.report(&receipt, &result, options.receive.visibility).await {
        // The handler may have used the receipt itself.
        Ok(()) | Err(Error::JobLost { .. }) => {}
        Err(error) => {
            tracing::warn!(job = id, %error, "cannot report a job's result, so it may be delivered again")
        }
    }
}

#[cfg(test)]
mod tests {
    use krita_proto::error::ErrorCode;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn failed_extension_is_retried_before_the_claim_ends() {
        let errors =
            [Some(ErrorCode::Unavailable), Some(ErrorCode::UnknownOutcome), None, Some(ErrorCode::JobLost)];
        let began = Instant::now();
        let mut seconds = Vec::<u64>::new();
        let extend = || {
            let error = errors[seconds.len()];
            seconds.push(began.elapsed().as_secs());
            std::future::ready(error.map_or(Ok(()), |code| Err(Error::new(code, ""))))
        };
        extend_until_lost(Duration::from_secs(30), extend).await;
        assert_eq!(seconds, [10, 11, 12, 22]);
    }
}
