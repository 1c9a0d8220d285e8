//! Requests for a key range across all shards. Each is validated and authorized on the core that receives it.

pub mod advice;
pub mod count_cursor;
pub mod delete;
pub mod planning;
pub mod position;
pub mod query;
