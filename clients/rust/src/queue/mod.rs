//! The async API for queues. The requests are built in [`crate::protocol::queue`], and [`receiver`] waits for jobs.

mod activity;
mod by_id;
mod claims;
mod handler_error;
mod receiver;
mod worker;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use futures_util::future::join_all;
use krita_proto::queue::START_CURSOR;
use krita_proto::v1;
use krita_proto::v1::change_queue::Change;
use serde::Serialize;

pub(crate) use self::claims::Claims;
pub(crate) use self::handler_error::HandlerError;
pub use self::receiver::{Claimed, Receiver};
pub use self::worker::{Shutdown, WorkOptions};
use crate::client::Client;
use crate::cluster::unexpected;
use crate::error::Result;
use crate::protocol::message::{Request, Response};
use crate::protocol::queue::{
    Job, JobIds, JobUpdate, Nack, NewJob, ReceiveOptions, Updates, checked_name, commit,
};
use crate::protocol::retry::milliseconds;
use crate::transaction::{Transaction, TransactionAttempt};

impl Client {
    /// Returns the queue with this name, without any request. A queue needs no creation. Permissions on the key prefix
    /// `name/` apply to it.
    pub fn queue(&self, name: impl Into<String>) -> Queue {
        Queue { client: self.clone(), name: name.into() }
    }

    /// Lists the queues that the token may read, with their settings and counts.
    pub async fn list_queues(&self) -> Result<Vec<v1::QueueInfo>> {
        self.fetch_queues(Bytes::new()).await
    }

    async fn fetch_queues(&self, queue: Bytes) -> Result<Vec<v1::QueueInfo>> {
        let (mut request, mut queues) = (v1::ListQueues { queue, ..Default::default() }, Vec::new());
        loop {
            match self.cluster().run_anywhere(Request::ListQueues(request.clone()), self.timeout()).await? {
                Response::ListQueues(page) => {
                    queues.extend(page.queues);
                    request.cursor = page.cursor;
                }
                other => return Err(unexpected(&other)),
            }
            if request.cursor.is_empty() {
                return Ok(queues);
            }
        }
    }

    /// Returns the ids for the jobs of one request.
    pub(crate) fn job_ids(&self) -> JobIds {
        JobIds::new(wall_time_ms(), self.cluster().with_context(|context| context.random))
    }
}

/// The milliseconds since 1970 by this machine's clock.
pub(crate) fn wall_time_ms() -> u64 {
    milliseconds(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
}

/// A queue of jobs; see [`Client::queue`]. It is cheap to clone.
///
/// A job is delivered at least once. To make its effects happen exactly once, acknowledge it in the transaction that
/// writes them; see [`Queue::within`].
#[derive(Clone, Debug)]
pub struct Queue {
    client: Client,
    name: String,
}

impl Queue {
    /// The queue's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Sends a job, and returns its id. The job is then durable. The client's own retries never send it twice.
    ///
    /// # Errors
    /// [`Error::QueueFull`](crate::Error::QueueFull) if the queue has reached its maximum depth.
    pub async fn send(&self, job: impl Into<NewJob>) -> Result<String> {
        Ok(self.send_many(vec![job.into()]).await?.remove(0))
    }

    /// Like [`Queue::send`], with the JSON encoding of `value` as the body.
    pub async fn send_json(&self, value: &(impl Serialize + ?Sized)) -> Result<String> {
        self.send(NewJob::json(value)?).await
    }

    /// Sends up to 1,000 jobs atomically, and returns their ids in order.
    pub async fn send_many(&self, jobs: Vec<NewJob>) -> Result<Vec<String>> {
        let mut source = self.client.job_ids();
        let ids: Vec<String> = jobs.iter().map(|_| source.next_id()).collect();
        if !jobs.is_empty() {
            let sends =
                jobs.into_iter().zip(&ids).map(|(job, id)| job.into_operation(&self.name, id.clone()));
            let operations = sends.collect::<Result<_>>()?;
            self.apply(operations).await?;
        }
        Ok(ids)
    }

    /// Returns a source of jobs for one worker. It claims nothing until the caller waits for a job.
    pub fn receive(&self, options: ReceiveOptions) -> Receiver {
        Receiver::new(self.clone(), options)
    }

    /// Completes a job, given its [`Job::receipt`].
    ///
    /// # Errors
    /// [`Error::JobLost`](crate::Error::JobLost) if the visibility timeout has passed, or the receipt was already used.
    pub async fn ack(&self, receipt: &str) -> Result<()> {
        self.update(receipt, &JobUpdate::Ack).await
    }

    /// Returns a job to the queue without completing it. The errors are those of [`Queue::ack`].
    pub async fn nack(&self, receipt: &str, nack: Nack) -> Result<()> {
        self.update(receipt, &JobUpdate::Nack(nack)).await
    }

    /// Restarts a job's visibility timeout with this length. The errors are those of [`Queue::ack`].
    pub async fn extend(&self, receipt: &str, visibility: Duration) -> Result<()> {
        self.update(receipt, &JobUpdate::Extend(visibility)).await
    }

    /// Acknowledges, nacks or extends many jobs in few requests. Each succeeds or fails independently. Returns one
    /// result per receipt, in order.
    pub async fn update_many(&self, receipts: &[String], update: &JobUpdate) -> Vec<Result<()>> {
        let mut groups = Vec::new();
        for group in Updates::plan(&self.name, receipts, update) {
            groups.push(self.run_updates(group));
        }
        Updates::results(join_all(groups).await)
    }

    /// Returns the queue inside a transaction. Its sends and updates happen if and only if the transaction commits.
    pub fn within<'a>(&'a self, transaction: &'a mut Transaction) -> QueueTransaction<'a> {
        QueueTransaction { queue: &self.name, attempt: transaction.attempt() }
    }

    /// Returns the queue's settings and counts. A queue that was never used is empty, and has the default settings.
    pub async fn info(&self) -> Result<v1::QueueInfo> {
        let mut queues = self.client.fetch_queues(checked_name(&self.name)?).await?;
        queues.pop().ok_or_else(|| unexpected(&Response::ListQueues(v1::ListQueuesReply::default())))
    }

    /// Returns up to `limit` jobs in this state without claiming them, roughly the oldest first.
    pub async fn peek(&self, state: v1::QueueJobState, limit: usize) -> Result<Vec<Job>> {
        let queue = checked_name(&self.name)?;
        let mut request = v1::PeekJobs { queue, state: state as i32, ..Default::default() };
        let mut jobs = Vec::new();
        while jobs.len() < limit {
            request.jobs_max = u32::try_from(limit - jobs.len()).unwrap_or(u32::MAX);
            let page = match self.run(Request::PeekJobs(request.clone())).await? {
                Response::PeekJobs(page) => page,
                other => return Err(unexpected(&other)),
            };
            jobs.extend(page.jobs.into_iter().map(Job::from));
            if page.cursor.is_empty() {
                break;
            }
            request.cursor = page.cursor;
        }
        Ok(jobs)
    }

    /// Changes the settings that are set in `settings`, and returns all of them.
    pub async fn configure(&self, settings: v1::QueueSettings) -> Result<v1::QueueSettings> {
        Ok(self.change(Change::Configure(settings)).await?.settings.unwrap_or_default())
    }

    /// Makes all dead letters ready again, with no attempts counted. Returns their number.
    pub async fn redrive(&self) -> Result<u64> {
        Ok(self.change(Change::Redrive(v1::QueueRedrive::default())).await?.jobs)
    }

    /// Like [`Queue::redrive`], for the dead letters with these ids.
    pub async fn redrive_jobs(&self, ids: &[String]) -> Result<u64> {
        let mut jobs = 0;
        for ids in ids.chunks(krita_proto::queue::JOBS_MAX) {
            jobs =
                self.change_after(jobs, Change::Redrive(v1::QueueRedrive { ids: ids.to_vec() })).await?.jobs;
        }
        Ok(jobs)
    }

    /// Deletes the jobs, the dead letters or the whole queue, and returns the number of deleted jobs. It is not atomic:
    /// after an error, call it again to delete the rest. A job that is sent after the purge has begun is kept.
    pub async fn purge(&self, scope: v1::PurgeScope) -> Result<u64> {
        Ok(self.change(Change::Purge(v1::QueuePurge { scope: scope as i32 })).await?.jobs)
    }

    /// Repeats a change until it is complete. Returns the last reply, with the jobs of all replies.
    async fn change(&self, change: Change) -> Result<v1::ChangeQueueReply> {
        self.change_after(0, change).await
    }

    /// Like [`Queue::change`], in a call that has already changed this many jobs.
    async fn change_after(&self, mut jobs: u64, change: Change) -> Result<v1::ChangeQueueReply> {
        let (queue, cursor) = (checked_name(&self.name)?, START_CURSOR.to_owned());
        let is_atomic = matches!(change, Change::Configure(_));
        let mut request =
            v1::ChangeQueue { queue, change: Some(change), cursor, cursor_first: true, ..Default::default() };
        let mut has_begun = jobs > 0;
        loop {
            let response = match self.run(Request::ChangeQueue(request.clone())).await {
                Err(error) if has_begun || error.may_hide_progress() => {
                    let progress = format!("at least {jobs} jobs were changed: repeat the call to finish it");
                    return Err(error.partly_applied(&progress));
                }
                response => response?,
            };
            // Even without a job so far, the next request can fail after it has changed some partitions.
            has_begun = !is_atomic;
            let Response::ChangeQueue(reply) = response else { return Err(unexpected(&response)) };
            jobs += reply.jobs;
            if !reply.more {
                return Ok(v1::ChangeQueueReply { jobs, ..reply });
            }
            request.cursor = reply.cursor;
        }
    }

    async fn run(&self, request: Request) -> Result<Response> {
        self.client.cluster().run_anywhere(request, self.client.timeout()).await
    }

    async fn update(&self, receipt: &str, update: &JobUpdate) -> Result<()> {
        self.apply(vec![update.to_operation(&self.name, receipt)]).await
    }

    async fn apply(&self, operations: Vec<v1::Operation>) -> Result<()> {
        self.client.cluster().exchange(commit(operations)?, self.client.timeout()).await.map(drop)
    }

    async fn run_updates(&self, mut group: Updates) -> Updates {
        while let Some(exchange) = group.request() {
            let response = self.client.cluster().exchange(exchange, self.client.timeout()).await;
            group.received(response);
        }
        group
    }
}

/// A queue inside one attempt of a transaction; see [`Queue::within`].
///
/// Like other writes, its operations are buffered, so [`Client::transact`] returns their errors. It does not retry
/// after [`Error::JobLost`](crate::Error::JobLost) or [`Error::QueueFull`](crate::Error::QueueFull).
#[derive(Debug)]
pub struct QueueTransaction<'a> {
    queue: &'a str,
    attempt: &'a TransactionAttempt,
}

impl QueueTransaction<'_> {
    /// Sends a job when the transaction commits. Returns the id that it has if this attempt is the one that commits.
    pub fn send(&self, job: impl Into<NewJob>) -> String {
        self.attempt.send_job(self.queue, job.into())
    }

    /// Like [`QueueTransaction::send`], with the JSON encoding of `value` as the body.
    ///
    /// # Errors
    /// [`Error::Codec`](crate::Error::Codec) if `value` has no JSON encoding.
    pub fn send_json(&self, value: &(impl Serialize + ?Sized)) -> Result<String> {
        NewJob::json(value).map(|job| self.send(job))
    }

    /// Completes a job. The transaction commits only if this delivery of the job is still current.
    pub fn ack(&self, receipt: &str) {
        self.attempt.update_job(self.queue, receipt, &JobUpdate::Ack);
    }

    /// Nacks a job, on the same condition as [`QueueTransaction::ack`].
    pub fn nack(&self, receipt: &str, nack: Nack) {
        self.attempt.update_job(self.queue, receipt, &JobUpdate::Nack(nack));
    }

    /// Restarts a job's visibility timeout, on the same condition as [`QueueTransaction::ack`].
    pub fn extend(&self, receipt: &str, visibility: Duration) {
        self.attempt.update_job(self.queue, receipt, &JobUpdate::Extend(visibility));
    }
}
