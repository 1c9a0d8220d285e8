//! The part of a partition's step that admits new jobs, and delayed jobs that are due, in the order of their times.

use std::collections::VecDeque;

use krita_node_failure::Failure;
use krita_node_machine::versions::VERSIONS_PER_MS;
use krita_node_request::metrics::queues::JobEvent;
use krita_node_request::queue::layout::Area;
use krita_proto::queue::scheduled_time_ms;
use krita_proto::queue_restore::commit_version;
use krita_proto::v1;

use crate::queues::partition::{MOVES_MAX, Partition, due_ms};
use crate::queues::plan::{Allowance, Plan};

impl Partition<'_> {
    /// Moves new jobs to their states: all if they are due, and otherwise only until `demand` jobs have arrived. The
    /// delayed jobs that are due go between them, by time.
    pub(super) async fn admit_new_jobs(
        &mut self,
        plan: &mut Plan<'_>,
        demand: usize,
        flush_through: u64,
    ) -> Result<(), Failure> {
        let is_due =
            [self.new_jobs_due_ms(), self.first_delayed_ms].into_iter().flatten().any(|ms| ms <= plan.now_ms);
        let (mut allowance, mut promotions) =
            (Allowance::new(MOVES_MAX.max(demand)), Allowance::new(MOVES_MAX));
        // The new scheduled jobs that are already due, by time. A plan cannot read them back from `delayed`.
        let mut overdue = VecDeque::new();
        while allowance.is_left() && self.promote_delayed(plan, &mut overdue, &mut promotions).await? {
            let first_version = self.mailbox.new_jobs.borrow().first_version();
            let is_wanted = |version| is_due || version <= flush_through || plan.arrivals.len() < demand;
            let item = first_version.is_some_and(is_wanted).then(|| self.mailbox.new_jobs.borrow_mut().pop());
            let Some(item) = item.flatten() else { break };
            let job = plan.remove(Area::New, &item).await?;
            allowance.spend(job.as_ref());
            let Some(mut job) = job else { continue };
            if self.deduplicate(plan, &job, item.version).await? {
                self.metrics.count(JobEvent::Deduplicated);
                continue;
            }
            job.arrival_version = commit_version(&job, item.version);
            // A version tells the time of its commit, unless the version clock is ahead.
            job.sent_at_ms = (job.arrival_version / VERSIONS_PER_MS).min(plan.now_ms);
            // Even if its time has passed by now, a job follows the jobs of its group that were sent until then.
            let joins_ms = if job.group.is_empty() { plan.now_ms } else { job.sent_at_ms };
            job.scheduled = scheduled_time_ms(job.ready_at_ms).is_some_and(|time_ms| time_ms > joins_ms);
            job.ready_at_ms = due_ms(job.sent_at_ms, job.ready_at_ms);
            self.metrics.count(JobEvent::Sent);
            if !job.scheduled {
                plan.admit(job).await?;
            } else if job.ready_at_ms <= plan.now_ms {
                overdue.insert(overdue.partition_point(|it| it.ready_at_ms <= job.ready_at_ms), job);
            } else {
                plan.delay(&job);
            }
        }
        overdue.iter().for_each(|job| plan.delay(job));
        if self.mailbox.new_jobs.borrow().count() == 0 {
            self.mailbox.new_since_ms.set(None);
        }
        Ok(())
    }

    /// Moves the delayed and `overdue` jobs that were due before the first new job was sent. Returns whether all have
    /// moved, so that the new job overtakes none.
    async fn promote_delayed(
        &mut self,
        plan: &mut Plan<'_>,
        overdue: &mut VecDeque<v1::StoredJob>,
        allowance: &mut Allowance,
    ) -> Result<bool, Failure> {
        let first_new_ms =
            self.mailbox.new_jobs.borrow().first_version().unwrap_or(u64::MAX) / VERSIONS_PER_MS;
        loop {
            let stored_ms = self.next_delayed_ms().await?.unwrap_or(u64::MAX);
            let due_ms = overdue.front().map_or(stored_ms, |job| job.ready_at_ms.min(stored_ms));
            if due_ms > plan.now_ms || due_ms >= first_new_ms {
                return Ok(true);
            }
            let job = if due_ms < stored_ms {
                overdue.pop_front()
            } else if allowance.is_left()
                && let Some(item) = self.delayed.take(self.store).await?
            {
                let job = plan.remove(Area::Delayed, &item).await?;
                allowance.spend(job.as_ref());
                job
            } else {
                return Ok(false);
            };
            match job {
                Some(job) if job.scheduled => plan.admit(v1::StoredJob { scheduled: false, ..job }).await?,
                job => plan.arrivals.extend(job),
            }
        }
    }
}
