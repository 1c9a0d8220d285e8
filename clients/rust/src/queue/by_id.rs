//! Reads, cancels and reschedules a job by its id, alone and in a transaction.

use krita_proto::queue::check_id;
use krita_proto::v1;

use super::Queue;
use crate::cluster::unexpected;
use crate::error::Result;
use crate::protocol::message::{Request, Response};
use crate::protocol::queue::{JobStatus, Schedule, checked_name, invalid};
use crate::protocol::transaction::FunctionOutcome;
use crate::transaction::{Transaction, TransactionAttempt};

impl Queue {
    /// Returns a job and its state, or `None` if it was acknowledged, canceled or never sent.
    pub async fn get(&self, id: &str) -> Result<Option<JobStatus>> {
        check_id(id).map_err(invalid)?;
        let request = v1::GetJob { queue: checked_name(&self.name)?, id: id.to_owned(), timeout_ms: 0 };
        let response = self.run(Request::GetJob(request)).await?;
        let Response::GetJob(reply) = response else { return Err(unexpected(&response)) };
        let (state, handle) = (reply.state(), Some(reply.handle).filter(|handle| !handle.is_empty()));
        Ok(reply.job.map(|job| JobStatus { job: job.into(), state, handle }))
    }

    /// Deletes a job or a dead letter. Returns true if it will not be delivered, and false if it is in flight or does
    /// not exist.
    pub async fn cancel(&self, id: &str) -> Result<bool> {
        self.edit(id, None).await
    }

    /// Gives a job a new time. It leaves its group, and joins its end when it is due. A dead letter starts again with
    /// no attempts counted. Returns false if the job is in flight or does not exist.
    pub async fn reschedule(&self, id: &str, schedule: impl Into<Schedule>) -> Result<bool> {
        self.edit(id, Some(schedule.into())).await
    }

    async fn edit(&self, id: &str, schedule: Option<Schedule>) -> Result<bool> {
        let mut attempt = TransactionAttempt::begin(&self.client);
        loop {
            let is_changed = attempt.edit_job(&self.name, id, schedule).await?;
            match attempt.finish(FunctionOutcome::Returned).await? {
                Some(next) => attempt = next,
                None => return Ok(is_changed),
            }
        }
    }
}

impl Transaction {
    /// Like [`Queue::get`]. If the job is not in flight and changes before the commit, the transaction runs again.
    pub async fn get_job(&mut self, queue: &str, id: &str) -> Result<Option<JobStatus>> {
        self.attempt().get_job(queue, id).await
    }

    /// Like [`Queue::cancel`], if and only if the transaction commits.
    pub async fn cancel_job(&mut self, queue: &str, id: &str) -> Result<bool> {
        self.attempt().edit_job(queue, id, None).await
    }

    /// Like [`Queue::reschedule`], if and only if the transaction commits.
    pub async fn reschedule_job(
        &mut self,
        queue: &str,
        id: &str,
        schedule: impl Into<Schedule>,
    ) -> Result<bool> {
        self.attempt().edit_job(queue, id, Some(schedule.into())).await
    }
}
