//! What the clients have sent, received and been told. Times are true times, unless their names end in `_ms`.

use std::collections::BTreeMap;
use std::time::Duration;

use krita_proto::queue::JobEdit;
use krita_proto::v1;

/// Writes and jobs are numbered by their positions. A job's body is its number.
#[derive(Default)]
pub(super) struct History {
    pub(super) writes: Vec<Write>,
    pub(super) jobs: Vec<Job>,
    pub(super) deliveries: Vec<Delivery>,
    /// A recent log time.
    pub(super) log_time_ms: Option<u64>,
    /// See [`super::DISTANT_JOB_SEED`].
    pub(super) has_distant_jobs: bool,
}

/// One transaction.
#[derive(Clone, Copy, Debug)]
pub(super) struct Write {
    pub(super) started: Duration,
    /// When the client learned the outcome; [`Duration::MAX`] if it did not.
    pub(super) ended: Duration,
    pub(super) outcome: Outcome,
    /// The transaction also puts a key of its own, which must exist at the end if and only if it was applied.
    pub(super) has_effect: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Outcome {
    Applied,
    /// It failed with `JOB_LOST`.
    Lost,
    NotApplied,
    /// Neither a response, nor settling it, nor its effect has revealed the outcome.
    Unknown,
}

#[derive(Debug)]
pub(super) struct Job {
    pub(super) send: v1::OperationSend,
    /// The number of the write that sent it.
    pub(super) write: usize,
    /// Its attempts, each time that it was seen as a dead letter.
    pub(super) deaths: Vec<u32>,
    /// When its first redrive was requested. A copy of that request can arrive at any later time.
    pub(super) redriven: Option<Duration>,
    /// A lookup by id has returned it.
    pub(super) was_found: bool,
    /// Its only cancellation or new time.
    pub(super) edit: Option<Edit>,
}

/// A change of a job by its handle.
#[derive(Clone, Copy, Debug)]
pub(super) struct Edit {
    pub(super) kind: JobEdit,
    /// The version in the handle. If the edit is applied, it precedes exactly the claims with higher versions.
    pub(super) version: u64,
    pub(super) write: usize,
}

/// A job that a worker has received. The job was claimed between `requested` and `received`.
#[derive(Debug)]
pub(super) struct Delivery {
    pub(super) job: usize,
    pub(super) attempts: u32,
    /// The version of the claim. It orders the deliveries of one partition.
    pub(super) version: u64,
    pub(super) requested: Duration,
    pub(super) received: Duration,
    pub(super) visibility: Duration,
    /// Its receive has prefetched jobs, so a timeout may not count.
    pub(super) may_be_prefetched: bool,
    /// The uses of the receipt, each with the number of its write. None follows one whose client saw no outcome.
    pub(super) updates: Vec<(Update, usize)>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Update {
    Ack,
    Nack { action: v1::NackAction, delay_ms: Option<u64> },
    Extend { visibility_ms: u32 },
}

impl Write {
    pub(super) fn may_be_applied(&self) -> bool {
        matches!(self.outcome, Outcome::Applied | Outcome::Unknown)
    }
}

impl Job {
    pub(super) fn is_redriven_by(&self, time: Duration) -> bool {
        self.redriven.is_some_and(|redriven| redriven <= time)
    }
}

impl History {
    /// The number of a job that a node has returned. Panics unless a producer has sent exactly that job.
    pub(super) fn identify(&self, job: &v1::QueueJob) -> usize {
        let is_same = |send: &v1::OperationSend| {
            (&send.id, &send.body, &send.group, &send.deduplication_id)
                == (&job.id, &job.body, &job.group, &job.deduplication_id)
        };
        let number = self.jobs.iter().position(|sent| is_same(&sent.send));
        number.unwrap_or_else(|| panic!("no producer has sent {job:?}"))
    }

    pub(super) fn updates(&self, delivery: &Delivery) -> Vec<(Update, Write)> {
        delivery.updates.iter().map(|(update, write)| (*update, self.writes[*write])).collect()
    }

    pub(super) fn deliveries_of(&self, job: usize) -> impl Iterator<Item = &Delivery> {
        self.deliveries.iter().filter(move |delivery| delivery.job == job)
    }

    /// The job's edit, unless it is known to have failed.
    pub(super) fn edit_of(&self, job: usize) -> Option<Edit> {
        self.jobs[job].edit.filter(|edit| self.writes[edit.write].may_be_applied())
    }

    /// Whether a producer that schedules this job does so by a log time that is a day ahead.
    pub(super) fn is_distant(&self, job: usize) -> bool {
        self.has_distant_jobs && job.is_multiple_of(2)
    }

    /// Whether the job may have been edited before the claim with this version.
    pub(super) fn is_edited_before(&self, job: usize, version: u64) -> bool {
        self.edit_of(job).is_some_and(|edit| edit.version < version)
    }

    pub(super) fn may_be_canceled(&self, job: usize) -> bool {
        self.edit_of(job).is_some_and(|edit| edit.kind == JobEdit::Cancel)
    }

    /// Whether a job was delivered, found, or seen as a dead letter.
    pub(super) fn has_appeared(&self, job: usize) -> bool {
        self.jobs[job].was_found
            || !self.jobs[job].deaths.is_empty()
            || self.deliveries_of(job).next().is_some()
    }

    /// The numbers of the jobs with a deduplication id, by their group and that id.
    pub(super) fn duplicates(&self) -> BTreeMap<(&str, &str), Vec<usize>> {
        let mut sets: BTreeMap<(&str, &str), Vec<usize>> = BTreeMap::new();
        for (number, Job { send, .. }) in self.jobs.iter().enumerate() {
            if !send.deduplication_id.is_empty() {
                sets.entry((send.group.as_str(), send.deduplication_id.as_str())).or_default().push(number);
            }
        }
        sets
    }
}
