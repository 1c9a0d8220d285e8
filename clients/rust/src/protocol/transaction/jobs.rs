//! The jobs that one attempt of a transaction has sent, updated and read by id.

use std::collections::BTreeMap;

use krita_proto::queue::{JobEdit, JobHandle, delay_until, scheduled_time_ms};
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Wire;

use crate::protocol::queue::{Job, JobStatus, time_of};

#[derive(Debug, Default)]
pub struct JobBuffer {
    /// In call order. Each job that was read and is not in flight has one: a check, or its last edit.
    pub(super) operations: Vec<v1::Operation>,
    /// The jobs as the attempt sees them, by queue and id.
    read: BTreeMap<(String, String), Option<JobStatus>>,
    /// For each duplicate that was read, by queue and id: the id of the job that was kept, under which `read` has it.
    aliases: BTreeMap<(String, String), String>,
}

impl JobBuffer {
    pub(super) fn has_reads(&self) -> bool {
        !self.read.is_empty()
    }
    /// Returns a job as the attempt sees it, or `None` if it must be fetched first.
    pub fn get(&self, queue: &str, id: &str, now_ms: u64) -> Option<Option<JobStatus>> {
        let operation = self.position(queue, id).and_then(|at| self.operations[at].operation.as_ref());
        let read = || self.read.get(&self.key(queue, id)).cloned();
        let (job, delay_ms) = match operation {
            Some(Wire::Send(send)) => {
                let v1::OperationSend { id, body, group, deduplication_id, delay_ms, .. } = send.clone();
                let job = v1::QueueJob {
                    id,
                    body,
                    group,
                    deduplication_id,
                    sent_at_ms: now_ms,
                    ..Default::default()
                };
                (job.into(), delay_ms)
            }
            Some(Wire::Nack(nack)) => (read()??.job, nack.delay_ms()),
            Some(_) | None => return read(),
        };
        let due_ms = due_ms(delay_ms, now_ms);
        let state = if due_ms > now_ms { v1::QueueJobState::Delayed } else { v1::QueueJobState::Ready };
        Some(Some(JobStatus { job: Job { ready_at: time_of(due_ms), ..job }, state, handle: None }))
    }

    /// Records a job that was fetched, and makes the commit depend on it. The first result for a job is kept.
    pub fn fetched(&mut self, queue: &str, id: &str, status: Option<JobStatus>) {
        if self.read.contains_key(&self.key(queue, id)) {
            return;
        }
        if let Some(kept) = status.as_ref().filter(|status| status.job.id != id) {
            self.aliases.insert((queue.to_owned(), id.to_owned()), kept.job.id.clone());
        }
        self.read.entry(self.key(queue, id)).or_insert_with(|| {
            if let Some(handle) = status.as_ref().and_then(|status| status.handle.clone()) {
                let operation = Some(JobEdit::Check.to_operation(queue.to_owned().into(), handle));
                self.operations.push(v1::Operation { operation });
            }
            status
        });
    }

    /// Cancels or reschedules a job that [`Self::get`] knows. Returns false if it is in flight or does not exist.
    pub fn edit(&mut self, queue: &str, id: &str, edit: JobEdit, now_ms: u64) -> bool {
        let Some(at) = self.position(queue, id) else {
            return false;
        };
        match (JobHandle::of(&self.operations[at]), &mut self.operations[at].operation, edit) {
            (_, _, JobEdit::Check) => {}
            (Some(handle), operation, _) => {
                *operation = Some(edit.to_operation(queue.to_owned().into(), handle.to_string()));
            }
            (None, Some(Wire::Send(send)), JobEdit::Reschedule(delay_ms)) => {
                send.delay_ms = delay_until(due_ms(delay_ms, now_ms));
            }
            (None, ..) => drop(self.operations.remove(at)),
        }
        if edit == JobEdit::Cancel {
            self.read.insert(self.key(queue, id), None);
        }
        true
    }

    /// The key in `read` of the job that an id stands for.
    fn key(&self, queue: &str, id: &str) -> (String, String) {
        let key = (queue.to_owned(), id.to_owned());
        self.aliases.get(&key).map_or(key, |kept| (queue.to_owned(), kept.clone()))
    }

    /// The position of the job's send, or of the operation with its handle.
    fn position(&self, queue: &str, id: &str) -> Option<usize> {
        let status = self.read.get(&self.key(queue, id)).and_then(Option::as_ref);
        let handle = status.and_then(|status| JobHandle::parse(status.handle.as_ref()?));
        self.operations.iter().position(|operation| match &operation.operation {
            Some(Wire::Send(send)) => send.queue == queue && send.id == id,
            _ => handle.is_some() && JobHandle::of(operation) == handle,
        })
    }
}

fn due_ms(delay_ms: u64, now_ms: u64) -> u64 {
    scheduled_time_ms(delay_ms).unwrap_or(now_ms.saturating_add(delay_ms))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::queue::{JobUpdate, NewJob};

    #[test]
    fn ids_of_duplicates_share_the_operation_of_the_kept_job() {
        let [kept, alias, other] = ["1", "2", "3"].map(|digit| digit.repeat(32));
        let handle = format!("0-{kept}-7");
        let job = v1::QueueJob { id: kept.clone(), ..Default::default() }.into();
        let status = JobStatus { job, state: v1::QueueJobState::Ready, handle: Some(handle.clone()) };
        let mut jobs = JobBuffer::default();
        let canceled = [&alias, &kept, &other].map(|id| {
            jobs.fetched("q", id, Some(status.clone()));
            jobs.edit("q", id, JobEdit::Cancel, 0)
        });
        assert_eq!(canceled, [true, false, false]);
        assert_eq!(jobs.get("q", &other, 0), Some(None));
        assert_eq!(jobs.operations, [JobUpdate::Cancel.to_operation("q", &handle)]);
    }

    #[test]
    fn attempt_sees_its_own_changes_and_commits_one_operation_per_job() {
        let (mut jobs, [sent, stored]) = (JobBuffer::default(), ["1", "2"].map(|digit| digit.repeat(32)));
        jobs.operations.push(NewJob::new("a").into_operation("q", sent.clone()).unwrap());
        assert_eq!(jobs.get("q", &stored, 0), None);
        let (job, handle) = (v1::QueueJob::default().into(), format!("0-{stored}-7"));
        jobs.fetched(
            "q",
            &stored,
            Some(JobStatus { job, state: v1::QueueJobState::Ready, handle: Some(handle.clone()) }),
        );
        for id in [&sent, &stored] {
            assert!(jobs.edit("q", id, JobEdit::Reschedule(5), 0));
            assert_eq!(jobs.get("q", id, 0).unwrap().unwrap().job.ready_at, time_of(5));
            assert!(jobs.edit("q", id, JobEdit::Cancel, 0) && !jobs.edit("q", id, JobEdit::Reschedule(5), 0));
            assert_eq!(jobs.get("q", id, 0), Some(None));
        }
        assert_eq!(jobs.operations, [JobUpdate::Cancel.to_operation("q", &handle)]);
    }
}
