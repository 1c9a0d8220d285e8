//! The server and the simulator share one compiled node, but the server must not link the simulator.
#![cfg(target_os = "linux")]

use std::process::Command;

#[test]
fn server_contains_no_simulator() {
    // Every assertion that is linked stores the path of its source file.
    let contains = |text| {
        Command::new("grep").args(["-qF", text, env!("CARGO_BIN_EXE_kritad")]).status().unwrap().success()
    };
    assert!(contains("runtime/src/glommio/"));
    assert!(!contains("runtime/src/sim/"));
}
