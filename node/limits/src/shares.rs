//! Per-token shares of one core's scans. A token that is alone may use the whole capacity; the
//! shares only apply while tokens compete. `replica::views` does the same for pinned views.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use crate::tenant::Tenant;

/// The number of REST and gRPC scans that one core runs at once. When all slots are taken, a token that has less than
/// an equal share is still admitted, up to the hard limit.
const SCANS_MAX: usize = 64;
const SCANS_HARD_MAX: usize = 4 * SCANS_MAX;

/// The number of scans that a token may run on one core while the memory budget is exhausted.
const SCANS_WITHOUT_MEMORY: usize = 4;

/// The running scans of one core.
#[derive(Default)]
pub struct ScanShares {
    /// The number of running scans of each token. No count is 0.
    running: Rc<RefCell<BTreeMap<Tenant, usize>>>,
}

/// Whether the memory budget has capacity for another scan.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ScanMemory {
    /// Only the shares limit scans.
    Available,
    /// Each token may run only a few scans.
    Exhausted,
}

/// The slot of one running scan. Dropping it frees the slot.
pub struct ScanSlot {
    running: Rc<RefCell<BTreeMap<Tenant, usize>>>,
    tenant: Tenant,
}

impl ScanShares {
    /// Admits a scan. `None`: the token has used up its share.
    pub fn admit(&self, tenant: Tenant, memory: ScanMemory) -> Option<ScanSlot> {
        let mut running = self.running.borrow_mut();
        let (own, total) = (running.get(&tenant).copied().unwrap_or(0), running.values().sum::<usize>());
        let share = (SCANS_MAX / (running.len() + usize::from(own == 0))).max(1);
        let has_slot = total < SCANS_MAX || (own < share && total < SCANS_HARD_MAX);
        if !has_slot || (memory == ScanMemory::Exhausted && own >= SCANS_WITHOUT_MEMORY) {
            return None;
        }
        running.insert(tenant, own + 1);
        Some(ScanSlot { running: self.running.clone(), tenant })
    }
}

impl Drop for ScanSlot {
    fn drop(&mut self) {
        let mut running = self.running.borrow_mut();
        match running.get_mut(&self.tenant) {
            Some(count) if *count > 1 => *count -= 1,
            Some(_) | None => drop(running.remove(&self.tenant)),
        }
    }
}

#[cfg(test)]
mod tests {
    use krita_node_security::auth::TokenDigest;

    use super::*;

    fn tenant(number: usize) -> Tenant {
        Tenant::of_token(&TokenDigest::of(&number.to_string()))
    }

    fn admit_all(shares: &ScanShares, number: usize, memory: ScanMemory) -> Vec<ScanSlot> {
        (0..1000).map_while(|_| shares.admit(tenant(number), memory)).collect()
    }

    #[test]
    fn token_without_competition_may_use_all_scan_slots() {
        let shares = ScanShares::default();
        assert_eq!(admit_all(&shares, 1, ScanMemory::Available).len(), SCANS_MAX);
        assert!(shares.running.borrow().is_empty());
    }

    #[test]
    fn stalled_scans_of_one_token_do_not_block_the_share_of_another_token() {
        let shares = ScanShares::default();
        let mut stalled = admit_all(&shares, 1, ScanMemory::Available);
        let others = admit_all(&shares, 2, ScanMemory::Available);
        assert_eq!(others.len(), SCANS_MAX / 2);
        stalled.pop();
        assert!(shares.admit(tenant(1), ScanMemory::Available).is_none(), "it is still above its share");
    }

    #[test]
    fn scans_of_many_tokens_are_bounded() {
        let shares = ScanShares::default();
        let all: Vec<_> =
            (0..1000).flat_map(|number| admit_all(&shares, number, ScanMemory::Available)).collect();
        assert_eq!(all.len(), SCANS_HARD_MAX);
    }

    #[test]
    fn each_token_gets_a_few_scans_when_memory_is_exhausted() {
        let shares = ScanShares::default();
        let _first = admit_all(&shares, 1, ScanMemory::Exhausted);
        assert_eq!(admit_all(&shares, 2, ScanMemory::Exhausted).len(), SCANS_WITHOUT_MEMORY);
    }
}
