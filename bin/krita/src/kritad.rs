//! `kritad`: runs a Krita node. `kritad demo` runs a whole cluster, and `kritad init` writes the files that a node
//! needs. A thin main over `krita_server`.

use std::process::ExitCode;

#[cfg(any(target_os = "linux", target_os = "macos"))]
#[global_allocator]
static ALLOCATOR: krita_runtime::allocator::Allocator = krita_runtime::allocator::Allocator;

#[cfg(any(target_os = "linux", target_os = "macos"))]
fn main() -> ExitCode {
    let build = krita_server::Build { version: krita_version::SEMVER, console: krita_console::FILES };
    // A usage error exits here, with code 2.
    krita_server::kritad(&krita_cli::start::parse(krita_version::VERSION), build)
}

#[cfg(not(any(target_os = "linux", target_os = "macos")))]
fn main() -> ExitCode {
    eprintln!("kritad: nodes require Linux or macOS; only kritaclient and kritactl run on this system");
    ExitCode::FAILURE
}
