//! A transaction whose reads were made earlier, and which commits in one request.

use bytes::Bytes;
use krita_proto::v1;

use crate::client::Client;
use crate::error::Result;
use crate::protocol::queue::{JobUpdate, NewJob};
use crate::protocol::transaction::Commit;
use crate::types::{BatchOperation, ScannedRange};

/// Writes, checks and operations on jobs, for [`Client::commit_atomic`]. An error's operation index counts them in the
/// order of the fields, without the checks of written keys.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct AtomicBatch {
    /// The writes.
    pub operations: Vec<BatchOperation>,
    /// Keys that must have these versions.
    pub checks: Vec<(Bytes, u64)>,
    /// Scanned ranges that must be unchanged.
    pub ranges: Vec<ScannedRange>,
    /// Queries whose results must be unchanged, as REST or gRPC returned them for `for_check`.
    pub queries: Vec<v1::OperationCheckRange>,
    /// Jobs to send, each after the name of its queue.
    pub sends: Vec<(String, NewJob)>,
    /// Updates of received jobs, each after the name of its queue and its receipt.
    pub updates: Vec<(String, String, JobUpdate)>,
}

impl Client {
    /// Like [`Client::commit_batch`], and also checks queries, and sends and updates jobs.
    ///
    /// # Errors
    /// The same as for [`Client::commit_batch`], and [`Error::JobLost`](crate::Error::JobLost).
    pub async fn commit_atomic(&self, batch: AtomicBatch) -> Result<()> {
        self.commit_with(batch, None).await
    }

    pub(super) async fn commit_with(
        &self,
        batch: AtomicBatch,
        once: Option<Box<v1::OperationOnce>>,
    ) -> Result<()> {
        let AtomicBatch { operations, checks, ranges, queries, sends, updates } = batch;
        let (cluster, mut ids) = (self.cluster(), self.job_ids());
        let mut jobs: Vec<v1::Operation> = sends
            .into_iter()
            .map(|(queue, job)| job.into_operation(&queue, ids.next_id()))
            .collect::<Result<_>>()?;
        jobs.extend(updates.iter().map(|(queue, receipt, update)| update.to_operation(queue, receipt)));
        let mut commit = Commit::with_queries(checks, ranges, queries, operations, jobs, once)?;
        let exchange = cluster.with_context(|context| commit.request(context.hot_keys));
        let response = cluster.exchange(exchange, self.timeout()).await;
        cluster.with_context(|context| commit.received(response, context.hot_keys))
    }
}
