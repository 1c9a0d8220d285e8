//! `kritaclient`: reads, writes and lists the keys of a Krita cluster, and checks its health.
//!
//! Data goes to stdout and messages to stderr; the exit code says what happened (`kritaclient --help` has the
//! table). A thin main over [`krita_cli::data`].

use krita_cli::data::{Arguments, run};

fn main() {
    krita_cli::start::main(
        "kritaclient",
        krita_version::VERSION,
        |arguments: &Arguments| arguments.output,
        run,
    );
}
