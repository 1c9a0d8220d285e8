//! Tests of the command lines of `kritad`, `kritaclient` and `kritactl`. They are in this crate because it is the only
//! library that depends on all three definitions.

mod paths;
mod reference;
mod released;
