//! The accounts of the payment workloads: which balances an operation changes, and whether the balances at the end of a
//! run match the acknowledged operations.
//!
//! A balance is an integer in decimal text. The hot accounts have the lowest numbers, and all threads share all
//! accounts.

use bytes::Bytes;
use clap::ValueEnum;

/// The amount of one payment. With a fee, the merchant and the fee account each receive half.
const AMOUNT: i64 = 2;

/// The lower bound on a payer's balance. The database checks it in every payment, but no run reaches it.
const CREDIT_LIMIT: i64 = -1_000_000_000_000_000;

/// How an operation changes balances.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Method {
    /// Use atomic adds, without reading.
    Add,
    /// Read the balances and write them back in a transaction, until it commits.
    ReadModifyWrite,
}

/// Which accounts an operation changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Pattern {
    /// One account pays another.
    Distinct,
    /// An account pays the merchant.
    Merchant,
    /// An account pays the merchant and the fee account.
    MerchantAndFee,
    /// One counter grows.
    Counter,
}

/// A change to one balance.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Posting {
    /// The account.
    pub key: Bytes,
    /// The amount to add.
    pub delta: i64,
    /// The lower bound on the new balance.
    pub at_least: Option<i64>,
}

impl Posting {
    /// Returns the balance after this posting, or `None` if `stored` is not a balance or the bound is violated.
    pub fn applied_to(&self, stored: Option<&[u8]>) -> Option<Bytes> {
        let addition = krita_proto::counter::Addition::new(self.delta, self.at_least, None);
        addition.apply_to_value(stored).ok().map(|sum| sum.to_string().into())
    }
}

/// Returns the key of an account. The prefix places the two hot accounts on different shards, even among few shards.
pub fn key(account: u64) -> Bytes {
    format!("balance/{account:08}").into()
}

/// Counts of operations by outcome.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Outcomes {
    /// The number of operations that were applied.
    pub acknowledged: u64,
    /// The number of operations that may or may not have been applied.
    pub unknown: u64,
}

impl Pattern {
    /// Returns the amount that each hot account receives in one operation.
    fn credits(self) -> &'static [i64] {
        match self {
            Self::Distinct => &[],
            Self::Merchant => &[AMOUNT],
            Self::MerchantAndFee => &[AMOUNT / 2, AMOUNT / 2],
            Self::Counter => &[1],
        }
    }

    /// The number of hot accounts. All other accounts are payers.
    pub fn hot_accounts(self) -> u64 {
        self.credits().len() as u64
    }

    /// The number of different payers that [`Pattern::postings`] needs.
    pub fn payers_needed(self) -> u32 {
        match self {
            Self::Distinct => 2,
            Self::Merchant | Self::MerchantAndFee => 1,
            Self::Counter => 0,
        }
    }

    /// Returns the postings of one operation. `payers` holds payer numbers, which start at 0. The first payer pays the
    /// other payers and the hot accounts.
    pub fn postings(self, payers: &[u64]) -> Vec<Posting> {
        let mut payers = payers.iter().map(|payer| key(self.hot_accounts() + payer));
        let debit = payers.next().map(|key| Posting { key, delta: -AMOUNT, at_least: Some(CREDIT_LIMIT) });
        let hot = (0..).map(key).zip(self.credits().iter().copied());
        let credits = payers.map(|key| (key, AMOUNT)).chain(hot);
        debit.into_iter().chain(credits.map(|(key, delta)| Posting { key, delta, at_least: None })).collect()
    }

    /// Returns the accounts of [`Pattern::postings`], in the same order.
    pub fn accounts(self, payers: &[u64]) -> impl Iterator<Item = u64> {
        payers.iter().map(move |payer| self.hot_accounts() + payer).chain(0..self.hot_accounts())
    }

    /// Compares the balances before and after a run. Both slices list all accounts in order, and no payment may
    /// commit while one is read.
    ///
    /// # Errors
    /// Money was lost or created, or a hot account was not credited exactly once per operation.
    pub fn check(self, before: &[i64], after: &[i64], outcomes: Outcomes) -> Result<(), String> {
        let (acknowledged, unknown) = (i128::from(outcomes.acknowledged), i128::from(outcomes.unknown));
        for (account, credit) in self.credits().iter().enumerate() {
            let growth = i128::from(after[account]) - i128::from(before[account]);
            let least = i128::from(*credit) * acknowledged;
            if !(least..=least + i128::from(*credit) * unknown).contains(&growth) {
                return Err(format!(
                    "account {account} grew by {growth}, but {acknowledged} operations added {credit} each, and \
                     {unknown} have an unknown outcome"
                ));
            }
        }
        let total = |balances: &[i64]| balances.iter().copied().map(i128::from).sum::<i128>();
        match total(after) == total(before) || self == Self::Counter {
            true => Ok(()),
            false => {
                Err(format!("the total of all accounts changed from {} to {}", total(before), total(after)))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const THREE: Outcomes = Outcomes { acknowledged: 3, unknown: 0 };

    #[test]
    fn merchant_and_fee_account_are_more_than_a_third_of_the_ring_apart() {
        let [merchant, fees] = [0, 1].map(|account| krita_proto::routing::ring_position(&key(account)));
        assert!(merchant.wrapping_sub(fees).min(fees.wrapping_sub(merchant)) > u64::MAX / 8 * 3);
    }

    #[test]
    fn payment_postings_conserve_money_and_use_distinct_accounts() {
        for (pattern, payers, accounts) in [
            (Pattern::Distinct, &[1, 0][..], &[1, 0][..]),
            (Pattern::Merchant, &[0], &[1, 0]),
            (Pattern::MerchantAndFee, &[0], &[2, 0, 1]),
        ] {
            let postings = pattern.postings(payers);
            assert!(pattern.accounts(payers).eq(accounts.iter().copied()));
            assert_eq!(postings.iter().map(|posting| posting.delta).sum::<i64>(), 0);
            assert!(postings.into_iter().map(|posting| posting.key).eq(accounts.iter().copied().map(key)));
        }
    }

    #[test]
    fn lost_or_repeated_payment_is_detected() {
        let check =
            |merchant: i64| Pattern::Merchant.check(&[10, 0], &[10 + merchant, -merchant], THREE).is_ok();
        assert_eq!([4, 6, 8].map(check), [false, true, false]);
    }

    #[test]
    fn half_applied_payment_is_detected() {
        assert!(Pattern::Distinct.check(&[0, 0], &[6, -6], THREE).is_ok());
        assert!(Pattern::Distinct.check(&[0, 0], &[6, -4], THREE).is_err());
        assert!(Pattern::Distinct.check(&[0, 0], &[6, -4], Outcomes { unknown: 9, ..THREE }).is_err());
    }

    #[test]
    fn balance_check_accepts_either_result_of_a_payment_with_unknown_outcome() {
        let outcomes = Outcomes { unknown: 1, ..THREE };
        let check = |count| Pattern::Counter.check(&[0], &[count], outcomes).is_ok();
        assert_eq!([2, 3, 4, 5].map(check), [false, true, true, false]);
    }
}
