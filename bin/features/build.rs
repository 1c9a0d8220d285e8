//! Cargo ignores `[build-dependencies]` unless the crate has a build script.

fn main() {}
