//! The `main` functions of `kritaclient` and `kritactl`.

#![allow(dead_code, reason = "only kritad contains both commands")]

use krita_cli::{control, data, start};
use krita_version::VERSION;

pub(crate) fn kritaclient() -> ! {
    start::main("kritaclient", VERSION, |arguments: &data::Arguments| arguments.output, data::run)
}

pub(crate) fn kritactl() -> ! {
    start::main("kritactl", VERSION, |arguments: &control::Arguments| arguments.output, control::run)
}
