//! The node as a member: how it comes to its cluster, who is up, what the leader of the meta group does, and what a
//! node says of itself.

pub(crate) mod acquaintances;
pub(crate) mod by_hand;
pub(crate) mod compaction;
pub(crate) mod downgrade_guard;
pub(crate) mod gossiping;
pub(crate) mod joining;
pub(crate) mod links;
pub(crate) mod meta_driving;
pub(crate) mod meta_leader;
pub(crate) mod meta_requests;
pub(crate) mod ordering;
pub(crate) mod readiness;
pub(crate) mod recovering;
pub(crate) mod rivals;
pub(crate) mod scrape;
pub(crate) mod starting;
pub(crate) mod status;
pub(crate) mod token_uses;
pub(crate) mod version_floor;
