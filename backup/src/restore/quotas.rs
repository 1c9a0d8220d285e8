//! Orders the writes of a prefix's restore so that a storage quota admits them.
//!
//! A quota that is reached rejects every put, even one that shrinks its key. So if a quota could be reached, further
//! [passes](Pass) free space before the ordinary one. No limit is changed, so a tenant's own token suffices.

use std::time::{Duration, Instant};

use bytes::Bytes;
use krita_toolkit::shown;
use kritaclient::{BatchOperation, Error, ErrorCode, Record as Live, v1};

use super::reconcile::{Cluster, Counts, Step};
use crate::{BackupError, Observer};

/// How long the cluster may take to measure freed space.
const MEASURED_WITHIN: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// A pass over the differences that writes only some of them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Pass {
    /// Deletes the keys that the backup lacks.
    Delete,
    /// Deletes keys that have grown, until the quotas admit puts. The ordinary pass creates them again.
    Evict,
    /// Overwrites the other keys that have grown.
    Shrink,
}

/// What a restore does to the usage of each quota.
pub(super) struct Budgets(Vec<Budget>);

#[derive(Default)]
struct Budget {
    quota: v1::MetaQuota,
    has_puts: bool,
    /// The bytes that deletes and smaller values free, and that the other puts add.
    deleted_bytes: u64,
    shrunk_bytes: u64,
    added_bytes: u64,
    evicted_bytes: u64,
}

impl Budget {
    fn used_after_deletes(&self) -> u64 {
        self.quota.used_bytes.saturating_sub(self.deleted_bytes)
    }

    fn is_blocking(&self) -> bool {
        self.has_puts && self.used_after_deletes() >= self.quota.limit_bytes
    }

    /// The aim is a tenth below the limit, because the measured usage lags.
    fn needs_eviction(&self) -> bool {
        let aim_bytes = self.quota.limit_bytes - self.quota.limit_bytes / 10;
        self.is_blocking() && self.used_after_deletes().saturating_sub(self.evicted_bytes) >= aim_bytes
    }
}

impl Budgets {
    /// Keeps the quotas that overlap a prefix.
    pub(super) fn new(mut quotas: Vec<v1::MetaQuota>, prefix: &[u8]) -> Self {
        quotas.retain(|quota| quota.prefix.starts_with(prefix) || prefix.starts_with(&quota.prefix));
        Self(quotas.into_iter().map(|quota| Budget { quota, ..Budget::default() }).collect())
    }

    /// Counts a planned write.
    pub(super) fn add(&mut self, step: &Step) {
        let (before, after) = step.sizes();
        for budget in self.covering(step) {
            budget.has_puts |= after > 0;
            match after {
                0 => budget.deleted_bytes += before,
                _ if after < before => budget.shrunk_bytes += before - after,
                _ => budget.added_bytes += after - before,
            }
        }
    }

    /// Warns if the restored keys exceed a quota. Fails if a quota also blocks the first put, because evicted keys
    /// might then not be created again.
    pub(super) fn check(&self, observer: &dyn Observer) -> Result<(), BackupError> {
        let is_blocked = self.0.iter().any(Budget::is_blocking);
        for budget in self.0.iter().filter(|it| it.has_puts) {
            let needed_bytes =
                budget.used_after_deletes().saturating_sub(budget.shrunk_bytes) + budget.added_bytes;
            if needed_bytes >= budget.quota.limit_bytes {
                let (prefix, limit_bytes) = (shown(&budget.quota.prefix), budget.quota.limit_bytes);
                let reason = format!(
                    "the prefix \"{prefix}\" would use {needed_bytes} bytes, and its quota is {limit_bytes}; raise \
                     that with `kritactl quota set`"
                );
                if is_blocked {
                    return Err(Error::new(ErrorCode::QuotaExceeded, reason).into());
                }
                observer.warn(&reason);
            }
        }
        if is_blocked {
            observer
                .warn("a quota is exceeded, so some keys that have grown are absent until they are restored");
        }
        Ok(())
    }

    /// The passes that precede the ordinary one, in order.
    pub(super) fn passes(&self) -> Vec<Pass> {
        let tight = self
            .0
            .iter()
            .filter(|it| it.has_puts && it.quota.used_bytes + it.added_bytes >= it.quota.limit_bytes);
        let is_needed = |pass: &Pass| {
            tight.clone().any(|budget| match pass {
                Pass::Delete => budget.deleted_bytes > 0,
                Pass::Evict => budget.is_blocking(),
                Pass::Shrink => budget.shrunk_bytes > 0,
            })
        };
        [Pass::Delete, Pass::Evict, Pass::Shrink].into_iter().filter(is_needed).collect()
    }

    /// The write that a pass makes for a step, if any.
    pub(super) fn select(&mut self, pass: Pass, step: Step) -> Option<Step> {
        let (before, after) = step.sizes();
        let has_grown = (1..before).contains(&after);
        match pass {
            Pass::Delete => (after == 0).then_some(step),
            Pass::Evict if has_grown && self.covering(&step).any(|it| it.needs_eviction()) => {
                self.covering(&step).for_each(|budget| budget.evicted_bytes += before);
                Some(step.into_delete())
            }
            Pass::Evict => None,
            Pass::Shrink => has_grown.then_some(step),
        }
    }

    fn covering(&mut self, step: &Step) -> impl Iterator<Item = &mut Budget> {
        self.0.iter_mut().filter(|budget| step.key().starts_with(&budget.quota.prefix))
    }
}

impl Pass {
    /// Corrects the counts of the ordinary pass for what this one had written before it.
    pub(super) fn correct(self, written: Counts, counts: &mut Counts) {
        match self {
            Self::Delete => counts.deleted += written.deleted,
            Self::Evict => {
                counts.created = counts.created.saturating_sub(written.deleted);
                counts.overwritten += written.deleted;
            }
            Self::Shrink => {
                counts.unchanged = counts.unchanged.saturating_sub(written.writes());
                counts.overwritten += written.writes();
            }
        }
    }
}

/// Repeats the writes that a quota rejects, until the cluster has had time to measure the freed space.
pub(super) struct Retrying<'a, C>(pub(super) &'a C);

impl<C: Cluster> Cluster for Retrying<'_, C> {
    fn write(&self, operations: Vec<BatchOperation>) -> Vec<Result<(), Error>> {
        let (mut results, began) = (self.0.write(operations.clone()), Instant::now());
        loop {
            let pairs = results.iter_mut().zip(&operations);
            let rejected: Vec<_> =
                pairs.filter(|(result, _)| matches!(result, Err(Error::QuotaExceeded(_)))).collect();
            if rejected.is_empty() || began.elapsed() > MEASURED_WITHIN {
                return results;
            }
            // No event signals that the cluster has measured the freed space.
            std::thread::sleep(RETRY_PAUSE);
            let repeated = self.0.write(rejected.iter().map(|(_, operation)| (*operation).clone()).collect());
            rejected.into_iter().zip(repeated).for_each(|((result, _), repeated)| *result = repeated);
        }
    }

    fn read(&self, keys: Vec<Bytes>) -> Vec<Result<Option<Live>, Error>> {
        self.0.read(keys)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::part::Record;
    use crate::restore::reconcile::{Policy, compare};

    /// Plans to turn the keys `a` to `d`, of 100 bytes each, into `a` to `c` of 10 bytes.
    fn plan(limit_bytes: u64) -> (Budgets, Vec<Step>) {
        let live = ["a", "b", "c", "d"].map(|key| Ok((key.into(), Live::new(vec![0; 99].into(), 1))));
        let wanted = ["a", "b", "c"].map(|key| Ok(Record::new(key.into(), 1, vec![0; 9].into())));
        let mut budgets =
            Budgets::new(vec![v1::MetaQuota { limit_bytes, used_bytes: 400, ..Default::default() }], b"");
        let mut steps = Vec::new();
        compare(
            Box::new(wanted.into_iter()),
            live.into_iter(),
            Policy::Replace,
            &mut Counts::default(),
            |more, _| {
                steps.extend(more);
                Ok(())
            },
        )
        .unwrap();
        steps.iter().for_each(|step| budgets.add(step));
        (budgets, steps)
    }

    #[test]
    fn only_as_many_keys_are_evicted_as_the_quota_requires() {
        assert_eq!([plan(401).0.passes(), plan(301).0.passes()], [vec![], vec![Pass::Delete, Pass::Shrink]]);
        let (mut budgets, steps) = plan(250);
        assert_eq!(budgets.passes(), [Pass::Delete, Pass::Evict, Pass::Shrink]);
        assert_eq!(steps.into_iter().filter_map(|step| budgets.select(Pass::Evict, step)).count(), 1);
    }

    #[test]
    fn no_key_is_evicted_for_a_state_that_exceeds_the_quota() {
        assert!(plan(31).0.check(&()).is_ok() && plan(30).0.check(&()).is_err());
    }
}
