//! Admission control, rates, budgets and the shares of tokens.

pub mod addresses;
pub mod budget;
pub mod by_shard;
pub mod descriptors;
pub mod governor;
pub mod quota;
pub mod rates;
pub mod shares;
pub mod tenant;
