//! The part of a partition's step that ends claims: it removes, retries or buries each job.

use krita_node_failure::Failure;
use krita_node_request::metrics::queues::JobEvent;
use krita_node_request::queue::layout::{Area, LeaseClaim};
use krita_node_request::validated::Action;
use krita_proto::queue::{ERROR_BYTES_MAX, TIMED_OUT};
use krita_proto::v1;
use prost::Message as _;

use crate::queues::partition::{MOVES_MAX, Partition};
use crate::queues::plan::{Allowance, Plan};

/// How long the end of a claim is postponed while a transaction has locked it.
const LOCKED_PAUSE_MS: u64 = 20;

impl Partition<'_> {
    /// Ends the claims that have a result or have timed out.
    pub(super) async fn end_claims(&mut self, plan: &mut Plan<'_>) -> Result<(), Failure> {
        let mut allowance = Allowance::new(MOVES_MAX);
        while allowance.is_left()
            && let Some((_, claim)) =
                self.claims.first_due().filter(|(due_ms, _)| *due_ms <= plan.now_ms).cloned()
        {
            let due_ms = self.end_claim(plan, &claim, &mut allowance).await?;
            self.claims.set(&claim, due_ms);
            if let Some(leased) = LeaseClaim::parse(&claim).filter(|_| due_ms.is_none()) {
                self.leases.remove(leased.name, plan.now_ms);
            }
        }
        Ok(())
    }

    /// Ends one claim. If it turns out to be alive, returns when to check it again.
    async fn end_claim(
        &self,
        plan: &mut Plan<'_>,
        claim: &str,
        allowance: &mut Allowance,
    ) -> Result<Option<u64>, Failure> {
        let (store, key) = (self.store, |area| self.store.layout.key(area, claim));
        let timer = store.get(key(Area::Timer)).await?;
        if let Some(timer) = timer.as_ref().filter(|timer| timer.deadline_ms > plan.now_ms) {
            return Ok(Some(timer.deadline_ms));
        }
        if store.is_locked(&key(Area::Timer)) || store.is_locked(&store.layout.claimed_key(claim)) {
            return Ok(Some(plan.now_ms + LOCKED_PAUSE_MS));
        }
        let claimed = self.claimed_job(claim).await?;
        allowance.spend(claimed.as_ref().and_then(|(_, job, _)| job.as_ref()));
        let Some((claimed, job, claim_version)) = claimed else {
            // The ack of a leased job is in the mailbox, and must find its lease.
            return Ok(LeaseClaim::parse(claim).map(|_| plan.now_ms + LOCKED_PAUSE_MS));
        };
        let Some(job) = job else { return Ok(None) };
        plan.write(claimed.key, Action::Delete, Some(claimed.version));
        // These conditions fail the step if an extension, an ack or a nack commits first. An expired key is absent.
        let live_version = timer.filter(|timer| timer.deadline_ms == 0).map_or(0, |timer| timer.version);
        plan.write(key(Area::Timer), Action::Delete, Some(live_version));
        let result = store.get(key(Area::Result)).await?;
        let result_version =
            result.as_ref().map_or(Some(0), |item| (item.deadline_ms == 0).then_some(item.version));
        plan.write(key(Area::Result), Action::Delete, result_version);
        let is_acknowledged = self.mailbox.acknowledged.borrow().contains(claim);
        let result = match is_acknowledged {
            true => Some(v1::QueueResult { nack: None }),
            false => result.and_then(|item| v1::QueueResult::decode(item.value?).ok()),
        };
        let group = job.group.clone();
        if self.apply_result(plan, job, claim_version, result) == Fate::Left && !group.is_empty() {
            plan.continue_group(&group, allowance).await?;
        }
        Ok(None)
    }

    /// Decides what becomes of a job whose claim has ended. Without a result, it has timed out.
    fn apply_result(
        &self,
        plan: &mut Plan<'_>,
        mut job: v1::StoredJob,
        claim_version: u64,
        result: Option<v1::QueueResult>,
    ) -> Fate {
        let settings = self.settings();
        let was_prefetched = std::mem::take(&mut job.prefetched);
        job.receive_id = 0;
        let (event, nack) = match result {
            Some(v1::QueueResult { nack: None }) => return Fate::Left,
            Some(v1::QueueResult { nack: Some(nack) }) => (JobEvent::Nacked, nack),
            // The job may never have started. If it has crashed its client, the next attempt shows that.
            None if was_prefetched => {
                job.isolated = true;
                let action = v1::NackAction::Release as i32;
                (JobEvent::TimedOut, v1::OperationNack { action, ..Default::default() })
            }
            // A full disk rejects every result, so the client may have been unable to end the claim.
            None if claim_version <= self.mailbox.full_disk_version.get() => {
                // This tells a worker that its earlier handler may still run.
                (job.last_error, job.nacked) = (TIMED_OUT.to_owned(), false);
                let action = v1::NackAction::Release as i32;
                (JobEvent::TimedOut, v1::OperationNack { action, ..Default::default() })
            }
            None => {
                // Another job of its batch may have crashed the client. One crash alone does not break up the batch.
                job.isolated |= job.attempts >= 2 || settings.max_attempts() == 2;
                let error = TIMED_OUT.to_owned();
                (JobEvent::TimedOut, v1::OperationNack { delay_ms: Some(0), error, ..Default::default() })
            }
        };
        self.metrics.count(event);
        let is_last_attempt = settings.max_attempts() != 0 && job.attempts >= settings.max_attempts();
        if nack.action() != v1::NackAction::Release && nack.error.len() <= ERROR_BYTES_MAX {
            job.last_error.clone_from(&nack.error);
            job.nacked = matches!(event, JobEvent::Nacked);
        }
        let delay_ms = match nack.action() {
            v1::NackAction::Release => {
                job.attempts = job.attempts.saturating_sub(1);
                nack.delay_ms()
            }
            v1::NackAction::Retry if !is_last_attempt => {
                nack.delay_ms.unwrap_or_else(|| backoff_ms(&settings, job.attempts))
            }
            v1::NackAction::Retry | v1::NackAction::DeadLetter => {
                self.metrics.count(JobEvent::DeadLettered);
                plan.bury(job);
                return Fate::Left;
            }
        };
        plan.schedule(v1::StoredJob { ready_at_ms: plan.now_ms.saturating_add(delay_ms), ..job });
        Fate::Stays
    }
}

/// Whether a job still holds up its group after its claim has ended.
#[derive(PartialEq, Eq)]
enum Fate {
    Stays,
    Left,
}

/// The delay after a job's attempt with this number has failed.
fn backoff_ms(settings: &v1::QueueSettings, attempts: u32) -> u64 {
    let factor = 2_u64.saturating_pow(attempts.saturating_sub(1));
    settings.backoff_ms().saturating_mul(factor).min(settings.max_backoff_ms())
}
