//! The synchronous methods for queues.

use std::fmt::Display;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;

use krita_proto::v1;

use super::{Client, Threads, Transaction};
use crate::error::Result;
use crate::protocol::queue::{Job, JobStatus, JobUpdate, Nack, NewJob, ReceiveOptions, Schedule};
use crate::queue::{HandlerError, QueueTransaction, WorkOptions};

impl Client {
    /// See [`crate::Client::queue`].
    pub fn queue(&self, name: impl Into<String>) -> Queue {
        Queue { queue: self.client.queue(name), runtime: self.runtime.clone() }
    }

    /// See [`crate::Client::work`]. Each job runs on a thread of its own.
    pub fn work<E: Display>(
        &self,
        queues: &[&str],
        options: WorkOptions,
        handler: impl Fn(&Queue, Job) -> Result<(), E> + Sync,
    ) -> Result<()> {
        let handler = &handler;
        std::thread::scope(|scope| {
            self.runtime.block_on(self.client.work(queues, options, |queue, job| async move {
                let queue = Queue { queue, runtime: self.runtime.clone() };
                let (sender, outcome) = tokio::sync::oneshot::channel();
                let run =
                    AssertUnwindSafe(move || sender.send(handler(&queue, job).map_err(HandlerError::new)));
                std::thread::Builder::new()
                    .spawn_scoped(scope, || drop(catch_unwind(run)))
                    .map_err(|error| HandlerError::new(format!("cannot start a thread: {error}")))?;
                outcome.await.map_err(|_| HandlerError::new("the handler panicked"))?
            }))
        })
    }
}

forward! { async Client.client:
    pub fn list_queues(&self) -> Result<Vec<v1::QueueInfo>>;
}

/// The synchronous version of [`crate::Queue`].
#[derive(Clone, Debug)]
pub struct Queue {
    queue: crate::Queue,
    runtime: Arc<Threads>,
}

impl Queue {
    /// See [`crate::Queue::receive`].
    pub fn receive(&self, options: ReceiveOptions) -> Receiver {
        Receiver { receiver: self.queue.receive(options), runtime: self.runtime.clone() }
    }

    /// See [`crate::Queue::report`].
    #[doc(hidden)]
    pub fn report(&self, receipt: &str, result: &JobUpdate, visibility: Duration) -> Result<()> {
        self.runtime.block_on(self.queue.report(receipt, result, visibility))
    }

    /// See [`crate::Queue::within`].
    pub fn within<'a>(&'a self, transaction: &'a mut Transaction) -> QueueTransaction<'a> {
        self.queue.within(&mut transaction.transaction)
    }
}

forward! { async Queue.queue:
    pub fn send(&self, job: impl Into<NewJob>) -> Result<String>;
    pub fn send_json(&self, value: &(impl Serialize + ?Sized)) -> Result<String>;
    pub fn send_many(&self, jobs: Vec<NewJob>) -> Result<Vec<String>>;
    pub fn ack(&self, receipt: &str) -> Result<()>;
    pub fn nack(&self, receipt: &str, nack: Nack) -> Result<()>;
    pub fn extend(&self, receipt: &str, visibility: Duration) -> Result<()>;
    pub fn update_many(&self, receipts: &[String], update: &JobUpdate) -> Vec<Result<()>>;
    pub fn get(&self, id: &str) -> Result<Option<JobStatus>>;
    pub fn cancel(&self, id: &str) -> Result<bool>;
    pub fn reschedule(&self, id: &str, schedule: impl Into<Schedule>) -> Result<bool>;
    pub fn info(&self) -> Result<v1::QueueInfo>;
    pub fn peek(&self, state: v1::QueueJobState, limit: usize) -> Result<Vec<Job>>;
    pub fn configure(&self, settings: v1::QueueSettings) -> Result<v1::QueueSettings>;
    pub fn redrive(&self) -> Result<u64>;
    pub fn redrive_jobs(&self, ids: &[String]) -> Result<u64>;
    pub fn purge(&self, scope: v1::PurgeScope) -> Result<u64>;
}

forward! { async Transaction.transaction:
    pub fn get_job(&mut self, queue: &str, id: &str) -> Result<Option<JobStatus>>;
    pub fn cancel_job(&mut self, queue: &str, id: &str) -> Result<bool>;
    pub fn reschedule_job(&mut self, queue: &str, id: &str, schedule: impl Into<Schedule>) -> Result<bool>;
}

forward! { sync Queue.queue:
    pub fn name(&self) -> &str;
}

/// The synchronous version of [`crate::Receiver`], as an iterator. [`Client::close`] ends it from another thread.
#[derive(Debug)]
pub struct Receiver {
    /// Dropped first, so that the runtime still sends the release of prefetched jobs.
    receiver: crate::Receiver,
    runtime: Arc<Threads>,
}

forward! { async Receiver.receiver:
    pub fn next_batch(&mut self, limit: usize, wait: Duration) -> Result<Vec<Job>>;
}

impl Iterator for Receiver {
    type Item = Result<Job>;

    fn next(&mut self) -> Option<Self::Item> {
        self.runtime.block_on(self.receiver.next())
    }
}
