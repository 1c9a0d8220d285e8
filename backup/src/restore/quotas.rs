//! Orders the writes of a prefix's restore so that a storage quota admits them.
//!
//! A quota that is reached admits only deletes, and puts that shrink their key. So if a quota could be reached, further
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
    /// Overwrites the keys that have grown.
    Shrink,
}

/// What a restore does to the usage of each quota.
pub(super) struct Budgets(Vec<Budget>);

#[derive(Default)]
struct Budget {
    quota: v1::MetaQuota,
    /// Whether there are puts that do not shrink their key, and thus need free quota.
    needs_space: bool,
    /// The bytes that deletes and smaller values free, and that the other puts add.
    deleted_bytes: u64,
    shrunk_bytes: u64,
    added_bytes: u64,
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
        for budget in self.0.iter_mut().filter(|budget| step.key().starts_with(&budget.quota.prefix)) {
            budget.needs_space |= after >= before;
            match after {
                0 => budget.deleted_bytes += before,
                _ if after < before => budget.shrunk_bytes += before - after,
                _ => budget.added_bytes += after - before,
            }
        }
    }

    /// Warns if the restored keys exceed a quota. Fails before the first write if a put is certain to be rejected.
    pub(super) fn check(&self, observer: &dyn Observer) -> Result<(), BackupError> {
        for budget in self.0.iter().filter(|it| it.needs_space) {
            let least_bytes =
                budget.quota.used_bytes.saturating_sub(budget.deleted_bytes + budget.shrunk_bytes);
            let needed_bytes = least_bytes + budget.added_bytes;
            if needed_bytes >= budget.quota.limit_bytes {
                let (prefix, limit_bytes) = (shown(&budget.quota.prefix), budget.quota.limit_bytes);
                let reason = format!(
                    "the prefix \"{prefix}\" would use {needed_bytes} bytes, and its quota is {limit_bytes}; raise \
                     that with `kritactl quota set`"
                );
                if least_bytes >= limit_bytes {
                    return Err(Error::new(ErrorCode::QuotaExceeded, reason).into());
                }
                observer.warn(&reason);
            }
        }
        Ok(())
    }

    /// The passes that precede the ordinary one, in order.
    pub(super) fn passes(&self) -> Vec<Pass> {
        let tight = self
            .0
            .iter()
            .filter(|it| it.needs_space && it.quota.used_bytes + it.added_bytes >= it.quota.limit_bytes);
        let is_needed = |pass: &Pass| {
            tight.clone().any(|budget| match pass {
                Pass::Delete => budget.deleted_bytes > 0,
                Pass::Shrink => budget.shrunk_bytes > 0,
            })
        };
        [Pass::Delete, Pass::Shrink].into_iter().filter(is_needed).collect()
    }
}

impl Pass {
    /// Whether the pass writes this step.
    pub(super) fn includes(self, step: &Step) -> bool {
        let (before, after) = step.sizes();
        match self {
            Self::Delete => after == 0,
            Self::Shrink => (1..before).contains(&after),
        }
    }
    /// Corrects the counts of the ordinary pass for what this one had written before it.
    pub(super) fn correct(self, written: Counts, counts: &mut Counts) {
        match self {
            Self::Delete => counts.deleted += written.deleted,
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

    /// Plans to turn the keys `a` to `d`, of 100 bytes each, into `a`, `b`, `c` and `e` of 10 bytes.
    fn plan(limit_bytes: u64) -> (Budgets, Vec<Step>) {
        let live = ["a", "b", "c", "d"].map(|key| Ok((key.into(), Live::new(vec![0; 99].into(), 1))));
        let wanted = ["a", "b", "c", "e"].map(|key| Ok(Record::new(key.into(), 1, vec![0; 9].into())));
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
    fn space_is_freed_first_only_if_the_quota_could_be_reached() {
        let (budgets, steps) = plan(410);
        assert_eq!([plan(411).0.passes(), budgets.passes()], [vec![], vec![Pass::Delete, Pass::Shrink]]);
        let count = |pass: Pass| steps.iter().filter(|step| pass.includes(step)).count();
        assert_eq!([Pass::Delete, Pass::Shrink].map(count), [1, 3]);
    }

    #[test]
    fn restore_that_cannot_free_enough_is_refused() {
        assert!(plan(31).0.check(&()).is_ok() && plan(30).0.check(&()).is_err());
    }
}
