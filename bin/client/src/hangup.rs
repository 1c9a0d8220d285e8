//! Detects that the reader of stdout has exited, as in `kritaclient watch p/ | head -1`.
//!
//! A command that prints gets an error from its next write. A command that waits may have nothing to write for hours.

use kritaclient::blocking::Client;

/// Runs `wait`. If the reader of stdout exits meanwhile, closes `client` to end its waits and watches, and returns
/// `None`.
#[cfg(unix)]
pub(crate) fn until_hangup<T, E>(
    client: &Client,
    wait: impl FnOnce() -> Result<T, E>,
) -> Option<Result<T, E>> {
    use std::os::fd::AsFd;

    use nix::errno::Errno;
    use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

    // If the pipe cannot be created, skip the monitoring. The command still ends at its next write.
    let Ok((stopped, stop)) = std::io::pipe() else { return Some(wait()) };
    let monitor = || {
        let stdout = std::io::stdout();
        // `poll` reports errors and hangups even if no events are requested.
        let mut files = [
            PollFd::new(stdout.as_fd(), PollFlags::empty()),
            PollFd::new(stopped.as_fd(), PollFlags::POLLIN),
        ];
        while poll(&mut files, PollTimeout::NONE) == Err(Errno::EINTR) {}
        if files[0].revents().is_some_and(|events| events.intersects(PollFlags::POLLERR | PollFlags::POLLHUP))
        {
            client.close();
        }
    };
    let result = std::thread::scope(|scope| {
        // Move the pipe's write end into this scope, so that a panic closes it and stops the thread too.
        let _stop = stop;
        let _unmonitored = std::thread::Builder::new().spawn_scoped(scope, monitor);
        wait()
    });
    (result.is_ok() || !client.is_closed()).then_some(result)
}

/// Runs `wait`. On this system a command notices a hangup only at its next write.
#[cfg(not(unix))]
pub(crate) fn until_hangup<T, E>(_: &Client, wait: impl FnOnce() -> Result<T, E>) -> Option<Result<T, E>> {
    Some(wait())
}
