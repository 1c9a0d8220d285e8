//! The development tools of the admin console and of the TypeScript client, which npm installs into their directories.

#![allow(clippy::disallowed_methods, reason = "it installs real programs")]

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use crate::python::run;
use crate::source::{root, target};

const INSTALL_MAX: Duration = Duration::from_secs(300);

/// Installs the tools of the package at `path` in the source tree if its lock file has changed, and returns its
/// directory. If they cannot be installed, prints `SKIP` with the reason and returns `None`.
///
/// # Panics
/// If the source tree or cargo's target directory cannot be written.
pub fn with_tools(path: &str) -> Option<PathBuf> {
    let package = root().join(path);
    let name = path.replace('/', "-");
    // Tests run in parallel, and `npm ci` starts by deleting what is installed.
    let _lock = lock(&format!("{name}-tools"));

    let wanted = fs::read(package.join("package-lock.json")).expect("the lock file is in the repository");
    let installed = package.join("node_modules/.installed-lock.json");
    if fs::read(&installed).is_ok_and(|installed| installed == wanted) {
        return Some(package);
    }
    let mut npm = Command::new("npm");
    npm.args(["ci", "--no-audit", "--no-fund"]).current_dir(&package);
    if let Err(error) = run(&mut npm, &target().join(format!("{name}-tools.log")), INSTALL_MAX) {
        println!("SKIP: cannot install the tools of {path}: {error}");
        return None;
    }
    fs::write(installed, wanted).expect("npm has created the directory");
    Some(package)
}

/// Compiles the TypeScript program at `path` in the source tree with its own copy of the client, and returns the
/// command that runs it. Returns `None` if the tools cannot be installed.
///
/// # Panics
/// If the program does not compile.
pub fn typescript_program(path: &str) -> Option<Command> {
    let package = with_tools("clients/typescript")?;
    let name = path.replace('/', "-");
    // Tests that run the same program share its directory and its log.
    let _lock = lock(&name);
    let mut stage = Command::new("node");
    stage.arg(package.join("scripts/stage.js")).arg(root().join(path));
    let log = target().join(format!("{name}.log"));
    let program = run(&mut stage, &log, INSTALL_MAX).unwrap_or_else(|error| panic!("{error}"));
    let mut node = Command::new("node");
    node.arg(program.lines().last().expect("the script prints the program's path"));
    Some(node)
}

/// Waits for an exclusive lock that all test processes share. Dropping the file releases it.
fn lock(name: &str) -> File {
    let file = File::create(target().join(format!("{name}.lock"))).expect("the target directory is writable");
    file.lock().expect("a file can be locked");
    file
}
