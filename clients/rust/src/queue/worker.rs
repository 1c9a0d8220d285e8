//! Runs a handler for the jobs of several queues. A job is claimed only when a slot is free, so it starts at once.

use std::fmt::Display;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use krita_proto::queue::{JOBS_MAX, TIMED_OUT};
use tokio::sync::{Semaphore, SemaphorePermit, mpsc, oneshot, watch};

use super::Queue;
use crate::client::Client;
use crate::core::queue::{Job, Nack, ReceiveOptions};
use crate::error::{Error, Result};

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
}

impl Default for WorkOptions {
    fn default() -> Self {
        Self {
            concurrency: 1,
            receive: ReceiveOptions::default(),
            wait: Duration::MAX,
            shutdown: Shutdown::default(),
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

    /// Stops serving a queue once it has had no job for this long. Default: no limit.
    #[must_use]
    pub fn wait(self, wait: Duration) -> Self {
        Self { wait, ..self }
    }

    /// Stops the worker when this shutdown begins.
    #[must_use]
    pub fn shutdown(self, shutdown: &Shutdown) -> Self {
        Self { shutdown: shutdown.clone(), ..self }
    }
}

/// A job with its slot, and a sender that is dropped when it has finished.
type Started<'a> = (Job, SemaphorePermit<'a>, oneshot::Sender<()>);

impl Client {
    /// Calls `handler` for each job of these queues, and extends the job's visibility timeout meanwhile. The job is
    /// acknowledged if the handler succeeds, and nacked if it fails or panics. The handler may do either itself, for
    /// example in a transaction. All handlers run in the caller's task, so they must not block.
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
        let (failure, mut serving) = (Shutdown::default(), Vec::new());
        for name in queues {
            serving.push(serve(self.queue(*name), &options, &handler, &failure));
        }
        let results = join_all(serving).await;
        self.wait_for_releases().await;
        results.into_iter().collect()
    }
}

async fn serve<F: Future<Output = Result<(), impl Display>>>(
    queue: Queue,
    options: &WorkOptions,
    handler: &impl Fn(Queue, Job) -> F,
    failure: &Shutdown,
) -> Result<()> {
    let slots = Semaphore::new(options.concurrency);
    // The slots bound it.
    let (sender, mut started) = mpsc::unbounded_channel();
    let claiming = async {
        tokio::select! {
            biased;
            () = options.shutdown.begun() => Ok(()),
            () = failure.begun() => Ok(()),
            result = claim(&queue, options, &slots, sender) => match result {
                Err(_) if queue.client.is_closed() => Ok(()),
                result => result.inspect_err(|_| failure.begin()),
            },
        }
    };
    let running = async {
        let mut jobs = FuturesUnordered::new();
        loop {
            tokio::select! {
                Some(job) = started.recv() => jobs.push(run(&queue, job, options.receive.visibility, handler)),
                Some(()) = jobs.next() => {}
                else => return,
            }
        }
    };
    tokio::join!(claiming, running).0
}

/// Claims a job for each free slot, until the queue has been idle for the wait.
async fn claim<'a>(
    queue: &Queue,
    options: &WorkOptions,
    slots: &'a Semaphore,
    started: mpsc::UnboundedSender<Started<'a>>,
) -> Result<()> {
    let (mut receiver, mut free, mut is_idle) = (queue.receive(options.receive), Vec::new(), false);
    loop {
        // The end of a running job can make another one ready.
        if free.is_empty() || is_idle {
            free.extend(slots.acquire().await);
        }
        free.extend(std::iter::from_fn(|| slots.try_acquire().ok()));
        let jobs = receiver.next_batch(free.len(), options.wait).await?;
        is_idle = jobs.is_empty();
        if is_idle && free.len() == options.concurrency {
            return Ok(());
        }
        let mut suspect = None;
        for job in jobs {
            let (running, finished) = oneshot::channel();
            if job.attempts > 2 && job.last_error.as_deref() == Some(TIMED_OUT) {
                suspect = Some(finished);
            }
            drop(started.send((job, free.pop().expect("each job has a slot"), running)));
        }
        // Jobs that time out again and again take turns, so that one that crashes the process fails alone.
        if let Some(finished) = suspect {
            drop(tokio::time::timeout(options.receive.visibility, finished).await);
        }
    }
}

async fn run<F: Future<Output = Result<(), impl Display>>>(
    queue: &Queue,
    (job, _slot, _running): Started<'_>,
    visibility: Duration,
    handler: &impl Fn(Queue, Job) -> F,
) {
    let (id, receipt) = (job.id.clone(), job.receipt.clone());
    let handling = async { handler(queue.clone(), job).await.map_err(|error| error.to_string()) };
    let extending = async {
        loop {
            tokio::time::sleep(visibility / 3).await;
            if let Err(Error::JobLost { .. }) = queue.extend(&receipt, visibility).await {
                return std::future::pending().await;
            }
        }
    };
    let outcome = tokio::select! {
        outcome = AssertUnwindSafe(handling).catch_unwind() => outcome,
        never = extending => never,
    };
    let reported = match outcome.unwrap_or_else(|_| Err("the handler panicked".to_owned())) {
        Ok(()) => queue.ack(&receipt).await,
        Err(error) => {
            tracing::warn!(job = id, %error, "a job has failed");
            queue.nack(&receipt, Nack::retry().error(error)).await
        }
    };
    match reported {
        // The handler may have used the receipt itself.
        Ok(()) | Err(Error::JobLost { .. }) => {}
        Err(error) => {
            tracing::warn!(job = id, %error, "cannot report a job's result, so it may be delivered again")
        }
    }
}
