//! Delivers the process's signals to a queue that a core can await.

use std::io::{self, Read as _};
use std::os::fd::{AsRawFd, IntoRawFd};
use std::sync::Mutex;
use std::sync::atomic::{AtomicI32, Ordering};
use std::thread;

use super::os;

/// The signals that are handled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Signal {
    /// SIGTERM: drain and exit.
    Terminate,
    /// SIGINT: drain and exit, usually after Ctrl-C.
    Interrupt,
    /// SIGHUP: reload the configuration and the certificates.
    Hangup,
}

/// The queue of signals that the process has received since [`signals`] was called. Clones share the queue, so each
/// signal is received once.
#[derive(Clone)]
pub struct Signals {
    receiver: flume::Receiver<Signal>,
}

impl Signals {
    /// The next signal.
    pub async fn next(&self) -> Signal {
        match self.receiver.recv_async().await {
            Ok(signal) => signal,
            // The thread that forwards signals never ends.
            Err(flume::RecvError::Disconnected) => std::future::pending().await,
        }
    }

    /// The next signal, if there is one.
    pub fn try_next(&self) -> Option<Signal> {
        self.receiver.try_recv().ok()
    }
}

/// Maximum number of queued signals. Further ones are redundant, and are dropped.
const PENDING_MAX: usize = 16;

/// The descriptor of the pipe to which the signal handler writes; -1 until the pipe exists.
static PIPE: AtomicI32 = AtomicI32::new(-1);

static SIGNALS: Mutex<Option<Signals>> = Mutex::new(None);

/// Installs handlers for SIGTERM, SIGINT and SIGHUP, which then no longer end the process. Every call returns the same
/// queue.
pub fn signals() -> io::Result<Signals> {
    let mut existing = SIGNALS.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
    if let Some(signals) = existing.as_ref() {
        return Ok(signals.clone());
    }
    let (reader, writer) = io::pipe()?;
    // SAFETY: the descriptor is open. A full pipe must not block the handler.
    if unsafe { libc::fcntl(writer.as_raw_fd(), libc::F_SETFL, libc::O_NONBLOCK) } != 0 {
        return Err(io::Error::last_os_error());
    }
    let (sender, receiver) = flume::bounded(PENDING_MAX);
    thread::Builder::new().name("krita-signals".into()).spawn(move || forward(reader, &sender))?;
    PIPE.store(writer.into_raw_fd(), Ordering::Release);
    for signal in [libc::SIGTERM, libc::SIGINT, libc::SIGHUP] {
        install(signal, handle as *const () as libc::sighandler_t)?;
    }
    Ok(existing.insert(Signals { receiver }).clone())
}

/// Forwards signals from the handler's pipe to the queue. Waking a core is not async-signal-safe.
fn forward(mut pipe: io::PipeReader, sender: &flume::Sender<Signal>) {
    let mut number = [0];
    while pipe.read_exact(&mut number).is_ok() {
        let signal = match i32::from(number[0]) {
            libc::SIGTERM => Signal::Terminate,
            libc::SIGINT => Signal::Interrupt,
            libc::SIGHUP => Signal::Hangup,
            _ => continue,
        };
        // If the queue is full, this signal is redundant.
        let _ = sender.try_send(signal);
    }
}

/// The signal handler. It may call only async-signal-safe functions, such as `write`.
extern "C" fn handle(signal: libc::c_int) {
    let number = signal.to_le_bytes()[0];
    // SAFETY: `write` is allowed in a handler; it reads one byte, which exists throughout the call. The interrupted
    // code must not see `errno` changed, so it is restored.
    unsafe {
        let errno = os::errno_location();
        let before = *errno;
        libc::write(PIPE.load(Ordering::Acquire), (&raw const number).cast(), 1);
        *errno = before;
    }
}

/// Ignores SIGPIPE (a write to a closed connection) and SIGXFSZ (a file has reached its size limit). They would end the
/// process, although the system call also reports the problem as an error.
pub(crate) fn ignore_write_signals() -> io::Result<()> {
    install(libc::SIGPIPE, libc::SIG_IGN)?;
    install(libc::SIGXFSZ, libc::SIG_IGN)
}

/// Installs the SIGURG handler with which [`os::interrupt`] ends a thread's blocking system call. SIGURG has no effect
/// on code that does not expect it.
pub(crate) fn allow_interrupts() -> io::Result<()> {
    extern "C" fn do_nothing(_: libc::c_int) {}
    install(libc::SIGURG, do_nothing as *const () as libc::sighandler_t)
}

fn install(signal: libc::c_int, handler: libc::sighandler_t) -> io::Result<()> {
    // SAFETY: `sigaction` is a plain structure, for which all zeroes is a valid value: no flags, and an empty mask.
    // The handler is `SIG_IGN` or a function of the right type that only does what a handler may do.
    let result = unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = handler;
        action.sa_flags = libc::SA_RESTART;
        libc::sigaction(signal, &action, std::ptr::null_mut())
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
