//! Builds the workspace with the oldest Rust that `Cargo.toml` promises. A step of `cargo xtask test --long`.

use std::path::Path;
use std::process::Command;

use crate::steps::{self, Steps, cargo, text_of};

const MINIMUM: &str = env!("CARGO_PKG_RUST_VERSION");

const BUILD: [&str; 4] = ["build", "--locked", "--workspace", "--bins"];

/// Builds with the current toolchain if it is the minimum version, or else with a matching one that rustup has
/// installed. Skips the step if there is none.
pub(crate) fn run(root: &Path, steps: &mut Steps) {
    let name = format!("Rust {MINIMUM}");
    let current = text_of(Command::new("rustc").arg("--version").current_dir(root)).unwrap_or_default();
    if current.split(' ').nth(1).is_some_and(is_minimum) {
        steps.run(&name, &mut cargo(root, &BUILD));
        return;
    }
    let installed = text_of(Command::new("rustup").args(["toolchain", "list"])).unwrap_or_default();
    let Some(toolchain) = installed.split_whitespace().find(|toolchain| is_minimum(toolchain)) else {
        return steps.skipped([format!("no build with {name}: run `rustup toolchain install {MINIMUM}`")]);
    };
    let mut build = Command::new("rustup");
    build.args(["run", toolchain, "cargo"]).args(BUILD).current_dir(root);
    steps.run(&name, build.env("CARGO_TARGET_DIR", steps::target(root).join("minimum-rust")));
}

/// Whether a version, or the name of a toolchain, is the minimum or one of its patch releases.
fn is_minimum(version: &str) -> bool {
    version.strip_prefix(MINIMUM).is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '-']))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn toolchains_are_recognized_by_their_version() {
        for rest in ["", ".1", "-x86_64-unknown-linux-gnu", ".0-x86_64-unknown-linux-gnu"] {
            assert!(is_minimum(&format!("{MINIMUM}{rest}")), "{rest}");
        }
        assert!(!is_minimum(&format!("{MINIMUM}0.0")) && !is_minimum("stable-x86_64-unknown-linux-gnu"));
    }
}
