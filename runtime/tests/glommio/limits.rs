//! Cores under low resource limits. The test runs itself in child processes, which have those limits.

use std::process::Command;
use std::time::Duration;

use krita_runtime::glommio::{NodeOptions, block_on, preflight, start};
use krita_runtime::{BLOCK_SIZE, IoBackend, Runtime};

use crate::{DURABLE, Directory, filled};

const CHILD: &str = "KRITA_TEST_LIMITS_CHILD";

#[test]
fn only_a_low_hard_limit_on_open_files_prevents_a_start() {
    if std::env::var_os(CHILD).is_some() {
        return write_on_every_core();
    }
    for (limit, expected) in [
        ("-l 64", "wrote: memlock"),
        ("-l 0", "wrote: memlock"),
        ("-Sn 300", "wrote"),
        ("-n 200", "limit is 200, but must be at least 1024; raise it with LimitNOFILE"),
    ] {
        let mut child = Command::new("sh");
        child.arg("-c").arg(format!(r#"ulimit {limit} && exec "$0" limits::only_ --nocapture"#));
        let output = child.arg(std::env::current_exe().unwrap()).env(CHILD, "1").output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && text.contains(expected), "ulimit {limit}: {output:?}");
    }
}

fn write_on_every_core() {
    let options = NodeOptions { cores: 4, ..NodeOptions::default() };
    if let Err(error) = preflight(&options) {
        return println!("{error}");
    }
    let main = |runtime: Runtime, _| async move {
        let directory = Directory::new(&format!("limits-{}", runtime.core()), IoBackend::Uring);
        let file = runtime.open(&directory.0.join("data"), DURABLE).await.unwrap();
        file.write_at(filled(&file, BLOCK_SIZE, 0), 0).await.unwrap();
        runtime.sleep(Duration::from_millis(1)).await;
        println!("wrote: {}", runtime.io_choice().unwrap().reason.name());
    };
    start::<(), _, _>(options, main).unwrap().join().unwrap();
}

#[test]
fn core_that_gets_no_ring_falls_back_unless_io_uring_is_required() {
    // Only the creation of the core's own ring notices that this depth is invalid.
    let options = |io_backend| NodeOptions { ring_depth: 0, io_backend, ..NodeOptions::default() };
    let main = async |runtime: Runtime| runtime.io_choice().unwrap().backend;
    assert_eq!(block_on(options(None), main).unwrap(), IoBackend::Poll);
    let error = block_on(options(Some(IoBackend::Uring)), main).unwrap_err();
    assert!(error.to_string().contains("set io_backend to auto"), "{error}");
}
