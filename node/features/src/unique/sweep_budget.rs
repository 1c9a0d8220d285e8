//! Limits a pass of the sweeper to work in proportion to the obsolete claims that it finds.
//!
//! Claims are ordered by hash, so any page is a sample of them all. Like Redis's expiry cycle, a pass continues only
//! while its samples have garbage. That needs no record of the changes, which happen on other shards and would have to
//! survive elections. The few claims that remain are found as by a scrub: the passes of a week cover every claim.
//!
//! The exception is an index that is unique per hash tag, where the claims of one tag are adjacent. So a pass also
//! samples one large tag, chosen in proportion to its claims.

/// This many passes check every claim, even if none is obsolete.
const PASSES_PER_CYCLE: u64 = 1_000;

/// Each obsolete claim pays for checking this many claims.
const CHECKS_PER_REMOVAL: u64 = 256;

/// How many more claims a pass may check.
pub(super) struct SweepBudget(u64);

impl SweepBudget {
    /// The budget of a shard with about this many claims. It allows at least one page.
    pub(super) fn new(claims: u64) -> Self {
        Self(1 + claims / PASSES_PER_CYCLE)
    }

    pub(super) fn record_page(&mut self, checked: u64, removed: u64) {
        self.0 = (self.0 + removed * CHECKS_PER_REMOVAL).saturating_sub(checked);
    }

    pub(super) fn is_spent(&self) -> bool {
        self.0 == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of 10,000 pages of 100 claims a pass checks, given the obsolete claims of each page.
    fn pages_checked(obsolete: impl Fn(u64) -> u64) -> u64 {
        let mut budget = SweepBudget::new(1_000_000);
        let last = (1..10_000).find(|page| {
            budget.record_page(100, obsolete(*page));
            budget.is_spent()
        });
        last.unwrap_or(10_000)
    }

    #[test]
    fn pass_continues_only_while_it_finds_obsolete_claims() {
        assert_eq!(pages_checked(|_| 0), 11);
        assert_eq!(pages_checked(|page| u64::from(page == 3)), 13);
        assert_eq!(pages_checked(|page| page % 2), 10_000);
    }
}
