//! The released names of feature versions. New code uses [`Feature`].

#![allow(missing_docs, reason = "each is documented at its feature")]

use krita_proto::feature::Feature;

pub const MAKES_ROOM_SINCE: u32 = Feature::SessionEviction.version();
pub const TRANSACTIONS_SINCE: u32 = Feature::Transactions.version();
pub const FREEZING_SINCE: u32 = Feature::Snapshots.version();
pub const DIGESTS_SINCE: u32 = Feature::WriteDigests.version();
pub const RANGES_SINCE: u32 = Feature::RangeChecks.version();
pub const STEP_DIGESTS_SINCE: u32 = Feature::TransactionDigests.version();
pub const CLOCK_VERSIONS_SINCE: u32 = Feature::ClockVersions.version();
pub const CONTENTION_SINCE: u32 = Feature::Contention.version();
