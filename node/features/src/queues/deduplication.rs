//! Deduplication in one partition, on its shard's leader.
//!
//! The first job with a deduplication id *holds* it for the queue's window. A completed job keeps the id. A job that is
//! canceled or purged frees it in the same step, so that a replacement is delivered.
//!
//! A send returns its job id before the leader knows that the job is a duplicate. The step that drops the duplicate
//! therefore stores that job id as an *alias* of the holder. `alias_sweep` deletes the alias once the holder is gone.
//! A leader of an earlier release ignores aliases, and cannot invalidate one, so they need no feature version.

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_machine::command::Expiry;
use krita_node_request::queue::layout::{Area, label};
use krita_node_request::validated::Action;
use krita_proto::queue::check_id;
use krita_proto::v1;

use crate::queues::partition::Partition;
use crate::queues::plan::Plan;

impl Partition<'_> {
    /// Returns whether a job that was sent at `version` is a duplicate. If so, its id becomes an alias. Otherwise the
    /// job holds its deduplication id from now on.
    pub(super) async fn deduplicate(
        &self,
        plan: &mut Plan<'_>,
        job: &v1::StoredJob,
        version: u64,
    ) -> Result<bool, Failure> {
        let Some(key) = self.enforced_key(job) else { return Ok(false) };
        let mut holder = plan.value_of(&key).cloned();
        if holder.is_none()
            && let Some(stored) = self.holder(key.clone(), plan.now_ms).await?
            && !self.is_being_canceled(plan, &stored, version).await?
        {
            holder = Some(stored);
        }
        let Some(holder) = holder else {
            let expiry = Expiry::After { ttl_ms: self.settings().deduplication_window_ms() };
            plan.write(key, Action::PutExpiring(job.id.clone().into(), expiry), None);
            return Ok(false);
        };
        if let Some(holder) = job_id(&holder).filter(|holder| *holder != job.id) {
            plan.write(self.store.layout.key(Area::Alias, &job.id), Action::Put(holder.into()), None);
            self.mailbox.alias_sweep.borrow_mut().record_alias();
        }
        Ok(true)
    }

    /// If `id` is that of a duplicate, returns the id of the job that was kept instead. That job may be gone.
    pub(super) async fn resolve_alias(&self, id: &str) -> Result<Option<String>, Failure> {
        let store = self.store;
        let mut holder = store.get(store.layout.key(Area::Alias, id)).await?.and_then(|alias| alias.value);
        // A duplicate in a backlog of new jobs has no alias yet.
        if holder.is_none()
            && let Some(item) = store.get(store.layout.key(Area::New, id)).await?
            && let Some(key) = store.job(&item).await?.and_then(|job| self.enforced_key(&job))
        {
            let (now_ms, _) = store.clocks()?;
            holder = self.holder(key, now_ms).await?;
        }
        Ok(holder.and_then(|holder| job_id(&holder)))
    }

    /// Frees the deduplication id of a job that `plan` deletes before its completion, unless a later job holds the id.
    pub(super) async fn free_deduplication_id(
        &self,
        plan: &mut Plan<'_>,
        job: &v1::StoredJob,
    ) -> Result<(), Failure> {
        let Some(key) = self.deduplication_key(job) else { return Ok(()) };
        let Some(holder) = self.holder(key.clone(), plan.now_ms).await? else { return Ok(()) };
        let is_recent =
            plan.now_ms.saturating_sub(job.sent_at_ms) < self.settings().deduplication_window_ms();
        if holder == job.id || (holder.is_empty() && is_recent) {
            plan.write(key, Action::Delete, None);
        }
        Ok(())
    }

    /// The id of the job that holds a deduplication id. It is empty if an earlier release has stored the key.
    async fn holder(&self, key: Bytes, now_ms: u64) -> Result<Option<Bytes>, Failure> {
        let seen = self.store.get(key).await?;
        Ok(seen.filter(|seen| seen.deadline_ms > now_ms).and_then(|seen| seen.value))
    }

    /// The key of a job's deduplication id, unless the queue ignores such ids.
    fn enforced_key(&self, job: &v1::StoredJob) -> Option<Bytes> {
        self.deduplication_key(job).filter(|_| self.settings().deduplication_window_ms() != 0)
    }

    fn deduplication_key(&self, job: &v1::StoredJob) -> Option<Bytes> {
        (!job.deduplication_id.is_empty()).then(|| {
            let item = format!("{}-{}", label(&job.group), label(&job.deduplication_id));
            self.store.layout.key(Area::Deduplication, &item)
        })
    }
}

/// Decodes a value that names a job. Any client with write permission can store anything there.
pub(super) fn job_id(value: &[u8]) -> Option<String> {
    str::from_utf8(value).ok().filter(|id| check_id(id).is_ok()).map(str::to_owned)
}
