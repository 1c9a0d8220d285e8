//! A request's way to its shard: on this core, on another core, or on another node.

pub(crate) mod ask;
pub(crate) mod moment;
mod ranges;
pub(crate) mod router;
pub(crate) mod settling;
pub(crate) mod steps;
mod tenants;
pub(crate) mod transactions;
pub(crate) mod unconfirmed;
pub(crate) mod writes;
