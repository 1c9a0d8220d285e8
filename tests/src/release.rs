//! The clients of an earlier release, built from git history once and cached in cargo's target folder.
//!
//! `KRITA_RELEASED=FOLDER` selects prebuilt clients instead. The folder holds `kritaclient`, `kritactl`, and the Python
//! package with its native module in `python/kritaclient`. `KRITA_RELEASED=none` omits the tests that need these
//! clients, for a checkout without history.

#![allow(clippy::disallowed_methods, reason = "it builds programs in real folders")]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::python::run;
use crate::seeds::environment;
use crate::source::{root, target};

const BUILD_MAX: Duration = Duration::from_secs(3_000);

/// Returns the folder with the clients of a commit. `None` if git does not have the commit; the reason is printed.
///
/// # Panics
/// If they do not build.
pub fn clients(commit: &str) -> Option<PathBuf> {
    if let Some(folder) = environment("KRITA_RELEASED") {
        return (folder != "none").then(|| folder.into());
    }
    let folder = target().join("released").join(commit);
    if folder.exists() {
        return Some(folder);
    }
    let work = folder.with_extension("building");
    fs::create_dir_all(&work).expect("the target folder is writable");
    let step = |command: &mut Command| run(command, &work.join("build.log"), BUILD_MAX);
    let archive = work.join("source.tar");
    if let Err(error) =
        step(Command::new("git").current_dir(root()).args(["archive", commit, "-o"]).arg(&archive))
    {
        println!("SKIP: cannot read commit {commit} from git history: {error}");
        return None;
    }
    step(Command::new("tar").current_dir(&work).arg("-xf").arg(&archive))
        .unwrap_or_else(|error| panic!("{error}"));
    omit_server(&work).unwrap_or_else(|error| panic!("cannot edit the release's manifest: {error}"));
    let mut build = Command::new("cargo");
    build.current_dir(&work).args(["build", "-p", "krita", "-p", "krita-python"]);
    build.args(["--lib", "--bin", "kritaclient", "--bin", "kritactl"]);
    build.env("CARGO_INCREMENTAL", "0");
    build.env("CARGO_TARGET_DIR", work.join("target"));
    build.env("CARGO_PROFILE_DEV_OPT_LEVEL", "0").env("CARGO_PROFILE_DEV_DEBUG", "false");
    step(&mut build).unwrap_or_else(|error| panic!("{error}"));
    install(&work, &folder)
        .unwrap_or_else(|error| panic!("cannot install into {}: {error}", folder.display()));
    Some(folder)
}

/// Removes the server from the package's dependencies, because it takes longer to compile than the clients. The lock
/// file still pins every version.
fn omit_server(work: &Path) -> std::io::Result<()> {
    let path = work.join("bin/krita/Cargo.toml");
    let manifest = fs::read_to_string(&path)?;
    let is_server = |line: &&str| line.starts_with("krita-server") || line.starts_with("krita-runtime");
    fs::write(path, manifest.lines().filter(|line| !is_server(line)).collect::<Vec<_>>().join("\n"))
}

/// Moves the clients out of the build, and deletes the rest. The folder appears only when it is complete.
fn install(work: &Path, folder: &Path) -> std::io::Result<()> {
    let (built, staged) = (work.join("target/debug"), work.join("staged"));
    fs::create_dir_all(&staged)?;
    for program in ["kritaclient", "kritactl"] {
        fs::copy(built.join(program), staged.join(program))?;
    }
    fs::rename(work.join("clients/python/python"), staged.join("python"))?;
    fs::copy(built.join("libkritaclient_native.so"), staged.join("python/kritaclient/_native.abi3.so"))?;
    fs::rename(staged, folder)?;
    fs::remove_dir_all(work)
}
