//! The watchdog's exit. The test runs itself in a child process, which the watchdog ends.

use std::process::Command;
use std::time::Duration;

use krita_runtime::glommio::{block_on, exit_on_hung_core};

const CHILD: &str = "KRITA_TEST_HUNG_CHILD";

#[test]
fn blocked_core_ends_the_process_but_a_pause_of_the_process_does_not() {
    if std::env::var_os(CHILD).is_some() {
        return pause_and_then_block();
    }
    let test = "hung_core::blocked_core_ends_the_process_but_a_pause_of_the_process_does_not";
    let mut child = Command::new(std::env::current_exe().unwrap());
    let output = child.args(["--exact", test, "--nocapture"]).env(CHILD, "1").output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert_eq!(output.status.code(), Some(42), "{text}");
    assert!(text.contains("resumed") && text.contains("core0 has been hung"), "{text}");
}

fn pause_and_then_block() {
    exit_on_hung_core(|reason| {
        println!("{reason}");
        std::process::exit(42)
    });
    let main = async |runtime: krita_runtime::Runtime| {
        runtime.sleep(Duration::from_millis(500)).await;
        // The core waits for this command, so a beat is overdue throughout the pause.
        let pause = "sleep 0.5; kill -STOP $PPID; sleep 11; kill -CONT $PPID; sleep 0.5";
        assert!(Command::new("sh").args(["-c", pause]).status().unwrap().success());
        println!("resumed");
        let (_sender, receiver) = std::sync::mpsc::channel::<()>();
        receiver.recv_timeout(Duration::from_secs(120)).unwrap_err();
    };
    block_on(Default::default(), main).unwrap();
}
