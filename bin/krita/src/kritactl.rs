//! `kritactl`: monitors and administers a cluster, and inspects the files of a stopped node.
//!
//! Results go to stdout and messages to stderr; the exit code says what happened (`kritactl --help` has the table).
//! A thin main over `krita_cli::control`.

#[cfg(any(not(unix), debug_assertions, feature = "standalone"))]
mod clients;
#[cfg(unix)]
#[allow(dead_code, reason = "debug builds compile it too, so that it is linted")]
mod launcher;

fn main() {
    #[cfg(any(not(unix), debug_assertions, feature = "standalone"))]
    clients::kritactl();
    #[cfg(not(any(not(unix), debug_assertions, feature = "standalone")))]
    launcher::launch("kritactl");
}
