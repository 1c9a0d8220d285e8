//! `kritad`: runs a Krita node. `kritad demo` runs a whole cluster, and `kritad init` writes the files that a node
//! needs. A thin main over `krita_server`.
//!
//! Under a name that starts with `kritaclient` or `kritactl`, it runs that command instead: see `launcher.rs`.

mod clients;

use std::path::PathBuf;
use std::process::ExitCode;

// This dependency only selects the features of others.
#[cfg(any(target_os = "linux", target_os = "macos"))]
use krita_features as _;

#[cfg(any(target_os = "linux", target_os = "macos"))]
#[global_allocator]
static ALLOCATOR: krita_runtime::allocator::Allocator = krita_runtime::allocator::Allocator;

fn main() -> ExitCode {
    if !cfg!(feature = "standalone") {
        run_if_named("kritaclient", clients::kritaclient);
        run_if_named("kritactl", clients::kritactl);
    }
    kritad()
}

#[allow(clippy::disallowed_methods, reason = "it names the real process")]
fn run_if_named(name: &str, command: fn() -> !) {
    let program = std::env::args_os().next().map(PathBuf::from).unwrap_or_default();
    if program.file_name().is_some_and(|file| file.to_string_lossy().starts_with(name)) {
        // Linux names a process after its file, so a signal to every `kritad` would also stop a backup.
        #[cfg(target_os = "linux")]
        let _renamed = std::fs::write("/proc/self/comm", name);
        command()
    }
}

#[cfg(any(target_os = "linux", target_os = "macos"))]
fn kritad() -> ExitCode {
    let build = krita_server::Build { version: krita_version::SEMVER, console: krita_console::FILES };
    // A usage error exits here, with code 2.
    krita_server::kritad(&krita_cli::start::parse(krita_version::VERSION), build)
}

#[cfg(not(any(target_os = "linux", target_os = "macos")))]
fn kritad() -> ExitCode {
    eprintln!("kritad: nodes require Linux or macOS; only kritaclient and kritactl run on this system");
    ExitCode::FAILURE
}
