//! Lets a worker release its job before SIGINT or SIGTERM ends the process.

use std::io;
use std::sync::Once;
use std::sync::atomic::{AtomicU8, Ordering};

use tokio::signal::unix::{SignalKind, signal};

use crate::note;

const IDLE: u8 = 0;
const WORKING: u8 = 1;
const EXIT_SIGINT: u8 = 130;
const EXIT_SIGTERM: u8 = 143;

/// [`IDLE`], [`WORKING`], or the exit code of a signal that has arrived.
static STATE: AtomicU8 = AtomicU8::new(IDLE);

/// Defers the first signal until [`end`]. A second one ends the process at once.
pub(super) fn defer() {
    static LISTEN: Once = Once::new();
    STATE.store(WORKING, Ordering::SeqCst);
    LISTEN.call_once(|| {
        if let Err(error) = listen() {
            note::say(format_args!("note: cannot handle signals, so Ctrl-C will not release a job: {error}"));
        }
    });
}

/// Whether a deferred signal has arrived.
pub(super) fn is_pending() -> bool {
    STATE.load(Ordering::SeqCst) > WORKING
}

/// Stops deferring. Returns the exit code of the signal that has arrived, if any.
pub(super) fn end() -> Option<u8> {
    STATE.compare_exchange(WORKING, IDLE, Ordering::SeqCst, Ordering::SeqCst).err()
}

fn listen() -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (mut interrupt, mut terminate) = {
        let _context = runtime.enter();
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?)
    };
    std::thread::Builder::new().spawn(move || {
        let exit_code = runtime.block_on(async {
            loop {
                let code = tokio::select! {
                    _ = interrupt.recv() => EXIT_SIGINT,
                    _ = terminate.recv() => EXIT_SIGTERM,
                };
                if STATE.swap(code, Ordering::SeqCst) != WORKING {
                    break code;
                }
            }
        });
        std::process::exit(exit_code.into());
    })?;
    Ok(())
}
