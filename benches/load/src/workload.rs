//! The workloads: single operations, payments, and the mixes A to F of YCSB (Cooper et al., "Benchmarking cloud serving
//! systems with YCSB", SoCC 2010).

use clap::ValueEnum;

use crate::accounts::Pattern;
use crate::keys::Distribution;
use crate::values::Random;

/// What the clients do.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Workload {
    /// Overwrite values.
    Put,
    /// Read values.
    Get,
    /// Read and overwrite values in equal shares.
    Mixed,
    /// Scan key ranges.
    Scan,
    /// Write values in batches.
    Batch,
    /// Read values in batches.
    BatchGet,
    /// Read a value, then update it with compare-and-swap.
    Cas,
    /// Read two values, then update both in one transaction, as a payment does.
    Transfer,
    /// Pay from one account to another.
    Pay,
    /// Pay from any account to one merchant.
    PayMerchant,
    /// Pay from any account to one merchant and one fee account.
    PayMerchantFee,
    /// Increment one counter.
    Add,
    /// Overwrite one key.
    PutOneKey,
    /// Check out in one transaction: insert an order with two indexes, pay for it, and send a job.
    Order,
    /// Count the orders that match a filter, among --keys orders without an index.
    Query,
    /// Send jobs, and receive and acknowledge as many, on a queue that starts with --keys jobs.
    Jobs,
    /// YCSB A: half reads, half updates.
    #[value(alias = "a")]
    YcsbA,
    /// YCSB B: 95 % reads, 5 % updates.
    #[value(alias = "b")]
    YcsbB,
    /// YCSB C: reads only.
    #[value(alias = "c")]
    YcsbC,
    /// YCSB D: 95 % reads of recently inserted keys, 5 % inserts.
    #[value(alias = "d")]
    YcsbD,
    /// YCSB E: 95 % scans of up to 100 keys, 5 % inserts.
    #[value(alias = "e")]
    YcsbE,
    /// YCSB F: half reads, half read-modify-writes.
    #[value(alias = "f")]
    YcsbF,
}

/// One kind of operation, which has a histogram of its own.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Operation {
    /// Reads a value.
    Read,
    /// Replaces a value.
    Update,
    /// Adds a key.
    Insert,
    /// Reads keys in order.
    Scan,
    /// Reads a value, then replaces it.
    ReadModifyWrite,
    /// Replaces many values.
    Batch,
    /// Reads many values.
    BatchGet,
    /// Reads a value, and replaces it if it has not changed.
    Swap,
    /// Reads two values, and replaces both if neither has changed.
    Transfer,
    /// Changes balances atomically.
    Post,
    /// Replaces the value of the one key that all threads share.
    UpdateHotKey,
    /// Changes balances, inserts an order and sends a job, atomically.
    Order,
    /// Counts the documents that match a filter.
    Query,
    /// Sends a job.
    SendJob,
    /// Receives a job, and acknowledges it.
    CompleteJob,
}

impl Operation {
    /// All operations, in the order of their histograms.
    pub const ALL: [Self; 15] = [
        Self::Read,
        Self::Update,
        Self::Insert,
        Self::Scan,
        Self::ReadModifyWrite,
        Self::Batch,
        Self::BatchGet,
        Self::Swap,
        Self::Transfer,
        Self::Post,
        Self::UpdateHotKey,
        Self::Order,
        Self::Query,
        Self::SendJob,
        Self::CompleteJob,
    ];

    /// The operation's name in the results.
    pub fn name(self) -> &'static str {
        match self {
            Self::Read => "get",
            Self::Update => "put",
            Self::Insert => "insert",
            Self::Scan => "scan",
            Self::ReadModifyWrite => "read_modify_write",
            Self::Batch => "batch_put",
            Self::BatchGet => "batch_get",
            Self::Swap => "compare_and_swap",
            Self::Transfer => "transfer",
            Self::Post => "change_balances",
            Self::UpdateHotKey => "put_one_key",
            Self::Order => "order",
            Self::Query => "query",
            Self::SendJob => "send_job",
            Self::CompleteJob => "complete_job",
        }
    }

    /// The operation's index in [`Operation::ALL`].
    pub fn position(self) -> usize {
        self as usize
    }
}

impl Workload {
    /// Returns the workload's operations and their shares in percent, which add up to 100.
    pub fn mix(self) -> &'static [(Operation, u64)] {
        use Operation::{Batch, BatchGet, Insert, Read, ReadModifyWrite, Scan, Swap, Transfer, Update};
        match self {
            Self::Put => &[(Update, 100)],
            Self::Get | Self::YcsbC => &[(Read, 100)],
            Self::Mixed | Self::YcsbA => &[(Read, 50), (Update, 50)],
            Self::Scan => &[(Scan, 100)],
            Self::Batch => &[(Batch, 100)],
            Self::BatchGet => &[(BatchGet, 100)],
            Self::Cas => &[(Swap, 100)],
            Self::Transfer => &[(Transfer, 100)],
            Self::Pay | Self::PayMerchant | Self::PayMerchantFee | Self::Add => &[(Operation::Post, 100)],
            Self::PutOneKey => &[(Operation::UpdateHotKey, 100)],
            Self::Order => &[(Operation::Order, 100)],
            Self::Query => &[(Operation::Query, 100)],
            Self::Jobs => &[(Operation::SendJob, 50), (Operation::CompleteJob, 50)],
            Self::YcsbB => &[(Read, 95), (Update, 5)],
            Self::YcsbD => &[(Read, 95), (Insert, 5)],
            Self::YcsbE => &[(Scan, 95), (Insert, 5)],
            Self::YcsbF => &[(Read, 50), (ReadModifyWrite, 50)],
        }
    }

    /// Returns the workload's default key distribution.
    pub fn distribution(self) -> Distribution {
        match self {
            Self::Put
            | Self::Get
            | Self::Mixed
            | Self::Scan
            | Self::Batch
            | Self::BatchGet
            | Self::Cas
            | Self::Transfer
            | Self::Pay
            | Self::PayMerchant
            | Self::PayMerchantFee
            | Self::Add
            | Self::PutOneKey
            | Self::Order
            | Self::Query
            | Self::Jobs => Distribution::Uniform,
            Self::YcsbA | Self::YcsbB | Self::YcsbC | Self::YcsbE | Self::YcsbF => Distribution::Zipfian,
            Self::YcsbD => Distribution::Latest,
        }
    }

    /// Returns which accounts a payment workload changes, or `None` for other workloads.
    pub fn pattern(self) -> Option<Pattern> {
        match self {
            Self::Pay | Self::Order => Some(Pattern::Distinct),
            Self::PayMerchant => Some(Pattern::Merchant),
            Self::PayMerchantFee => Some(Pattern::MerchantAndFee),
            Self::Add => Some(Pattern::Counter),
            Self::Put
            | Self::Get
            | Self::Mixed
            | Self::Scan
            | Self::Batch
            | Self::BatchGet
            | Self::Cas
            | Self::Transfer
            | Self::PutOneKey
            | Self::Query
            | Self::Jobs
            | Self::YcsbA
            | Self::YcsbB
            | Self::YcsbC
            | Self::YcsbD
            | Self::YcsbE
            | Self::YcsbF => None,
        }
    }

    /// Whether the workload uses the [store](crate::store).
    pub fn uses_store(self) -> bool {
        matches!(self, Self::Order | Self::Query | Self::Jobs)
    }

    /// Picks the next operation at random, according to the mix.
    pub fn pick(self, random: &mut Random) -> Operation {
        let mix = self.mix();
        if let [(only, _)] = mix {
            return *only;
        }
        let mut at = random.below(100);
        for (operation, share) in mix {
            match at.checked_sub(*share) {
                None => return *operation,
                Some(rest) => at = rest,
            }
        }
        mix[0].0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_are_picked_in_proportion_to_their_shares() {
        for workload in Workload::value_variants() {
            assert_eq!(workload.mix().iter().map(|(_, share)| share).sum::<u64>(), 100);
            let mut random = Random::new(3);
            let picks: Vec<Operation> = (0..10_000).map(|_| workload.pick(&mut random)).collect();
            for (operation, share) in workload.mix() {
                let found = picks.iter().filter(|pick| *pick == operation).count() as u64;
                assert!(found.abs_diff(share * 100) < 300, "{workload:?} {operation:?}: {found}");
            }
        }
        for (position, operation) in Operation::ALL.into_iter().enumerate() {
            assert_eq!(operation.position(), position);
        }
    }
}
