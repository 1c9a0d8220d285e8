//! `kritaclient`: reads, writes and lists the keys of a Krita cluster, and checks its health.
//!
//! Data goes to stdout and messages to stderr; the exit code says what happened (`kritaclient --help` has the
//! table). A thin main over `krita_cli::data`.

#[cfg(any(not(unix), debug_assertions, feature = "standalone"))]
mod clients;
#[cfg(unix)]
#[allow(dead_code, reason = "debug builds compile it too, so that it is linted")]
mod launcher;

fn main() {
    #[cfg(any(not(unix), debug_assertions, feature = "standalone"))]
    clients::kritaclient();
    #[cfg(not(any(not(unix), debug_assertions, feature = "standalone")))]
    launcher::launch("kritaclient");
}
