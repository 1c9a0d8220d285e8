//! The version that the programs report. The commit is known if they were built from a git checkout.

/// The output of `--version`: the release, the commit and its date, as in `0.2.0 (3be08e4f2a 2026-01-31)`.
pub const VERSION: &str = env!("KRITA_VERSION");

/// The version that a node reports to the cluster and in its metrics, as a semantic version: `0.2.0+3be08e4f2a`.
pub const SEMVER: &str = env!("KRITA_SEMVER");
