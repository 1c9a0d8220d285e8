//! Counts the slots of a resource that each token holds on one core, and enforces a limit per token and a total limit.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use crate::tenant::Tenant;

/// The limits of a [`Quota`].
#[derive(Clone, Copy, Debug)]
pub struct QuotaLimits {
    /// The maximum number of slots that one token may hold.
    pub per_token: usize,
    /// The maximum number of slots that all tokens together may hold.
    pub total: usize,
}

/// Hands out slots up to its limits.
pub struct Quota {
    limits: QuotaLimits,
    counts: Rc<RefCell<Counts>>,
}

/// One slot of a quota. Dropping it frees the slot.
pub struct QuotaSlot {
    counts: Rc<RefCell<Counts>>,
    tenant: Tenant,
}

/// The limit that has been reached, with its value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum QuotaExceeded {
    /// The token has all the slots that it may have.
    PerToken(usize),
    /// All slots are taken.
    Total(usize),
}

#[derive(Default)]
struct Counts {
    /// The number of slots that each token holds. No count is 0, and the counts add up to `total`.
    by_tenant: BTreeMap<Tenant, usize>,
    total: usize,
}

impl Quota {
    /// Creates a quota with all slots free.
    pub fn new(limits: QuotaLimits) -> Self {
        Self { limits, counts: Rc::default() }
    }

    /// Takes one slot for a token.
    pub fn take(&self, tenant: Tenant) -> Result<QuotaSlot, QuotaExceeded> {
        self.take_within(tenant, usize::MAX)
    }

    /// Like [`Self::take`], on a core whose memory holds only `slots_max` slots. One token may have half of those.
    pub fn take_within(&self, tenant: Tenant, slots_max: usize) -> Result<QuotaSlot, QuotaExceeded> {
        let per_token = self.limits.per_token.min(slots_max / 2);
        let total = self.limits.total.min(slots_max);
        let mut counts = self.counts.borrow_mut();
        let own = counts.by_tenant.get(&tenant).copied().unwrap_or(0);
        if own >= per_token {
            return Err(QuotaExceeded::PerToken(per_token));
        }
        if counts.total >= total {
            return Err(QuotaExceeded::Total(total));
        }
        counts.by_tenant.insert(tenant, own + 1);
        counts.total += 1;
        Ok(QuotaSlot { counts: self.counts.clone(), tenant })
    }
}

impl Drop for QuotaSlot {
    fn drop(&mut self) {
        let mut counts = self.counts.borrow_mut();
        counts.total -= 1;
        match counts.by_tenant.get_mut(&self.tenant) {
            Some(count) if *count > 1 => *count -= 1,
            Some(_) | None => drop(counts.by_tenant.remove(&self.tenant)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quota_enforces_the_per_token_and_total_limits_until_a_slot_is_dropped() {
        let quota = Quota::new(QuotaLimits { per_token: 2, total: 3 });
        let (first, second) = (Tenant::ADMIN, Tenant::default());
        let mut slots = Vec::from([first, first, second].map(|tenant| quota.take(tenant).unwrap()));
        assert_eq!(quota.take(first).err(), Some(QuotaExceeded::PerToken(2)));
        assert_eq!(quota.take(second).err(), Some(QuotaExceeded::Total(3)));
        slots.remove(0);
        assert!(quota.take(first).is_ok() && quota.take(second).is_ok());
        assert_eq!(quota.take_within(first, 3).err(), Some(QuotaExceeded::PerToken(1)));
        drop(slots);
        assert!(quota.counts.borrow().by_tenant.is_empty());
    }
}
