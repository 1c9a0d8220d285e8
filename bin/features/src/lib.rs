//! This crate has no code. It only declares dependencies: see `Cargo.toml`.
