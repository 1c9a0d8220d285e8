//! Lets a worker finish or release its jobs before SIGINT or SIGTERM ends the process.

use std::io;
use std::sync::OnceLock;

use kritaclient::blocking::Client;
use tokio::signal::unix::{SignalKind, signal};

const EXIT_SIGINT: u8 = 130;
const EXIT_SIGTERM: u8 = 143;

static EXIT_CODE: OnceLock<u8> = OnceLock::new();

/// Runs `work`. The first signal closes the client, which ends its waits for jobs. A second one ends the process.
pub(super) fn deferred<T>(client: &Client, work: impl FnOnce() -> T) -> io::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (mut interrupt, mut terminate) = {
        let _context = runtime.enter();
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?)
    };
    let (working, mut ended) = tokio::sync::oneshot::channel::<()>();
    let listen = async {
        loop {
            let code = tokio::select! {
                _ = interrupt.recv() => EXIT_SIGINT,
                _ = terminate.recv() => EXIT_SIGTERM,
                _ = &mut ended => return,
            };
            if EXIT_CODE.set(code).is_err() {
                std::process::exit(code.into());
            }
            client.close();
        }
    };
    std::thread::scope(|scope| {
        let _working = working;
        std::thread::Builder::new().spawn_scoped(scope, || runtime.block_on(listen))?;
        Ok(work())
    })
}

/// The exit code of the signal that has arrived, if any.
pub(super) fn exit_code() -> Option<u8> {
    EXIT_CODE.get().copied()
}
