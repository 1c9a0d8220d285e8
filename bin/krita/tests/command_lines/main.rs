//! Tests of the command lines of `kritad`, `kritaclient` and `kritactl`. They are in this crate because it depends on
//! all three definitions.
#![cfg(target_os = "linux")]

mod linked;
mod paths;
mod reference;
mod released;
