//! The synchronous methods for queues.

use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;

use super::{Client, Threads, Transaction};
use crate::core::queue::{Job, JobUpdate, Nack, NewJob, ReceiveOptions};
use crate::error::Result;
use crate::queue::QueueTransaction;
use crate::v1;

impl Client {
    /// See [`crate::Client::queue`].
    pub fn queue(&self, name: impl Into<String>) -> Queue {
        Queue { queue: self.client.queue(name), runtime: self.runtime.clone() }
    }

    /// See [`crate::Client::list_queues`].
    pub fn list_queues(&self) -> Result<Vec<v1::QueueInfo>> {
        self.runtime.block_on(self.client.list_queues())
    }
}

/// The synchronous version of [`crate::Queue`].
#[derive(Clone, Debug)]
pub struct Queue {
    queue: crate::Queue,
    runtime: Arc<Threads>,
}

impl Queue {
    /// See [`crate::Queue::name`].
    pub fn name(&self) -> &str {
        self.queue.name()
    }

    /// See [`crate::Queue::receive`].
    pub fn receive(&self, options: ReceiveOptions) -> Receiver {
        Receiver { receiver: self.queue.receive(options), runtime: self.runtime.clone() }
    }

    /// See [`crate::Queue::within`].
    pub fn within<'a>(&'a self, transaction: &'a mut Transaction) -> QueueTransaction<'a> {
        self.queue.within(&mut transaction.transaction)
    }

    /// See [`crate::Queue::send`].
    pub fn send(&self, job: impl Into<NewJob>) -> Result<String> {
        self.runtime.block_on(self.queue.send(job))
    }

    /// See [`crate::Queue::send_json`].
    pub fn send_json(&self, value: &(impl Serialize + ?Sized)) -> Result<String> {
        self.runtime.block_on(self.queue.send_json(value))
    }

    /// See [`crate::Queue::send_many`].
    pub fn send_many(&self, jobs: Vec<NewJob>) -> Result<Vec<String>> {
        self.runtime.block_on(self.queue.send_many(jobs))
    }

    /// See [`crate::Queue::ack`].
    pub fn ack(&self, receipt: &str) -> Result<()> {
        self.runtime.block_on(self.queue.ack(receipt))
    }

    /// See [`crate::Queue::nack`].
    pub fn nack(&self, receipt: &str, nack: Nack) -> Result<()> {
        self.runtime.block_on(self.queue.nack(receipt, nack))
    }

    /// See [`crate::Queue::extend`].
    pub fn extend(&self, receipt: &str, visibility: Duration) -> Result<()> {
        self.runtime.block_on(self.queue.extend(receipt, visibility))
    }

    /// See [`crate::Queue::update_many`].
    pub fn update_many(&self, receipts: &[String], update: &JobUpdate) -> Vec<Result<()>> {
        self.runtime.block_on(self.queue.update_many(receipts, update))
    }

    /// See [`crate::Queue::info`].
    pub fn info(&self) -> Result<v1::QueueInfo> {
        self.runtime.block_on(self.queue.info())
    }

    /// See [`crate::Queue::peek`].
    pub fn peek(&self, state: v1::QueueJobState, limit: usize) -> Result<Vec<Job>> {
        self.runtime.block_on(self.queue.peek(state, limit))
    }

    /// See [`crate::Queue::configure`].
    pub fn configure(&self, settings: v1::QueueSettings) -> Result<v1::QueueSettings> {
        self.runtime.block_on(self.queue.configure(settings))
    }

    /// See [`crate::Queue::redrive`].
    pub fn redrive(&self) -> Result<u64> {
        self.runtime.block_on(self.queue.redrive())
    }

    /// See [`crate::Queue::redrive_jobs`].
    pub fn redrive_jobs(&self, ids: &[String]) -> Result<u64> {
        self.runtime.block_on(self.queue.redrive_jobs(ids))
    }

    /// See [`crate::Queue::purge`].
    pub fn purge(&self, scope: v1::PurgeScope) -> Result<u64> {
        self.runtime.block_on(self.queue.purge(scope))
    }
}

/// The synchronous version of [`crate::Receiver`], as an iterator. [`Client::close`] ends it from another thread.
#[derive(Debug)]
pub struct Receiver {
    /// Dropped first, so that the runtime still sends the release of prefetched jobs.
    receiver: crate::Receiver,
    runtime: Arc<Threads>,
}

impl Receiver {
    /// See [`crate::Receiver::next_batch`].
    pub fn next_batch(&mut self, limit: usize, wait: Duration) -> Result<Vec<Job>> {
        self.runtime.block_on(self.receiver.next_batch(limit, wait))
    }
}

impl Iterator for Receiver {
    type Item = Result<Job>;

    fn next(&mut self) -> Option<Self::Item> {
        self.runtime.block_on(self.receiver.next())
    }
}
