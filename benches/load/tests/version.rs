//! Runs `krita-bench`. This test also makes `cargo test` build the program, which the process tests start.

use std::process::Command;

#[test]
fn version_names_the_release() {
    let output = Command::new(env!("CARGO_BIN_EXE_krita-bench")).arg("--version").output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains(env!("CARGO_PKG_VERSION")), "{output:?}");
}
