//! The released names of feature versions. New code uses [`Feature`].

#![allow(missing_docs, reason = "each is documented at its feature")]

use krita_proto::feature::Feature;

pub const VALUES_BESIDE_KEYS_SINCE: u32 = Feature::InlineValues.version();
pub const EXPIRY_SINCE: u32 = Feature::Expiry.version();
pub const WATCH_SINCE: u32 = Feature::Watch.version();
pub const QUERY_SINCE: u32 = Feature::Queries.version();
pub const SHARDING_SINCE: u32 = Feature::Sharding.version();
