//! Directed tests of one group. `simulated_group.rs` has the random ones.

#[path = "../common/mod.rs"]
mod common;
mod lagging;
mod messages;
mod scripts;
mod story;
mod suspects;
