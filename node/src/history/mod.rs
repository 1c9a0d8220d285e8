//! The change history from which watches read.

pub(crate) mod api;
