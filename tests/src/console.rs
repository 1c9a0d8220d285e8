//! The development tools of the admin console, which npm installs into `console/node_modules`.

#![allow(clippy::disallowed_methods, reason = "it installs real programs")]

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use crate::python::run;
use crate::source::{root, target};

const INSTALL_MAX: Duration = Duration::from_secs(300);

/// Installs the tools if the lock file has changed, and returns the console's directory. If they cannot be installed,
/// prints `SKIP` with the reason and returns `None`.
///
/// # Panics
/// If the source tree or cargo's target directory cannot be written.
pub fn with_tools() -> Option<PathBuf> {
    let console = root().join("console");
    // Tests run in parallel, and `npm ci` starts by deleting what is installed.
    let lock = File::create(target().join("console-tools.lock")).expect("the target directory is writable");
    lock.lock().expect("a file can be locked");

    let wanted = fs::read(console.join("package-lock.json")).expect("the lock file is in the repository");
    let installed = console.join("node_modules/.installed-lock.json");
    if fs::read(&installed).is_ok_and(|installed| installed == wanted) {
        return Some(console);
    }
    let mut npm = Command::new("npm");
    npm.args(["ci", "--no-audit", "--no-fund"]).current_dir(&console);
    if let Err(error) = run(&mut npm, &target().join("console-tools.log"), INSTALL_MAX) {
        println!("SKIP: cannot install the console's tools: {error}");
        return None;
    }
    fs::write(installed, wanted).expect("npm has created the directory");
    Some(console)
}
