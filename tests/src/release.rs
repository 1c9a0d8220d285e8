//! The programs of an earlier release, built from git history once and cached in cargo's target folder.
//!
//! `KRITA_RELEASED=FOLDER` selects prebuilt clients instead. The folder holds `kritaclient`, `kritactl`, and the Python
//! package with its native module in `python/kritaclient`. `KRITA_RELEASED_SERVER=FILE` selects a prebuilt `kritad`.
//! `KRITA_RELEASED=none` omits the tests that need an earlier release, for a checkout without history.

#![allow(clippy::disallowed_methods, reason = "it builds programs in real folders")]

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::python::run;
use crate::seeds::environment;
use crate::source::{root, target};

/// The commit of the previous release, 0.4.0.
pub const PREVIOUS: &str = "5c571e2";

const BUILD_MAX: Duration = Duration::from_secs(3_000);

/// Returns the folder with the clients of a commit. `None` if git does not have the commit; the reason is printed.
///
/// # Panics
/// If they do not build.
pub fn clients(commit: &str) -> Option<PathBuf> {
    if let Some(folder) = environment("KRITA_RELEASED") {
        return (folder != "none").then(|| folder.into());
    }
    cached(commit, commit, |work, staged| {
        omit_server(work)?;
        let clients = ["-p", "krita-python", "--lib", "--bin", "kritaclient", "--bin", "kritactl"];
        let built = build(work, &[&clients[..], &["--config", "profile.dev.opt-level=0"]].concat())?;
        for program in ["kritaclient", "kritactl"] {
            fs::copy(built.join(program), staged.join(program))?;
        }
        fs::rename(work.join("clients/python/python"), staged.join("python"))?;
        fs::rename(built.join("libkritaclient_native.so"), staged.join("python/kritaclient/_native.abi3.so"))
    })
}

/// Returns the `kritad` of a commit. `None` if git does not have the commit; the reason is printed.
///
/// # Panics
/// If it does not build.
pub fn server(commit: &str) -> Option<PathBuf> {
    if let Some(program) = environment("KRITA_RELEASED_SERVER") {
        return Some(program.into());
    }
    if environment("KRITA_RELEASED").is_some_and(|folder| folder == "none") {
        println!("SKIP: KRITA_RELEASED=none omits the server of {commit}");
        return None;
    }
    let folder = cached(commit, &format!("{commit}-server"), |work, staged| {
        fs::rename(build(work, &["--bin", "kritad"])?.join("kritad"), staged.join("kritad"))
    });
    Some(folder?.join("kritad"))
}

/// Returns the source tree of a commit. `None` if git does not have the commit; the reason is printed.
///
/// # Panics
/// If it cannot be written.
pub fn source(commit: &str) -> Option<PathBuf> {
    cached(commit, &format!("{commit}-source"), |work, staged| {
        step(work, Command::new("tar").args(["-xf", "source.tar", "-C"]).arg(staged)).map(drop)
    })
}

/// Returns a folder of the cache. If it is missing, `fill` receives the commit's source and an empty folder to fill.
fn cached(commit: &str, name: &str, fill: impl FnOnce(&Path, &Path) -> io::Result<()>) -> Option<PathBuf> {
    let cache = target().join("released");
    let folder = cache.join(name);
    let find_or_fill = || -> io::Result<bool> {
        // Tests in other processes may need the same release.
        fs::create_dir_all(&cache)?;
        let lock = File::create(folder.with_extension("lock"))?;
        lock.lock()?;
        if folder.exists() {
            return Ok(true);
        }
        let work = folder.with_extension("building");
        let (archive, staged) = (work.join("source.tar"), work.join("staged"));
        fs::create_dir_all(&staged)?;
        let mut git = Command::new("git");
        if let Err(error) =
            step(&work, git.arg("-C").arg(root()).args(["archive", commit, "-o"]).arg(&archive))
        {
            println!("SKIP: cannot read commit {commit} from git history: {error}");
            return Ok(false);
        }
        step(&work, Command::new("tar").arg("-xf").arg(&archive))?;
        fill(&work, &staged)?;
        // The folder appears only when it is complete.
        fs::rename(staged, &folder)?;
        fs::remove_dir_all(work)?;
        Ok(true)
    };
    find_or_fill().unwrap_or_else(|error| panic!("cannot build {name}: {error}")).then_some(folder)
}

/// Builds targets of the package `krita`, and returns the folder that has them.
fn build(work: &Path, arguments: &[&str]) -> io::Result<PathBuf> {
    let mut cargo = Command::new("cargo");
    cargo.args(["build", "-p", "krita"]).args(arguments).env("CARGO_TARGET_DIR", work.join("target"));
    step(work, cargo.env("CARGO_INCREMENTAL", "0").env("CARGO_PROFILE_DEV_DEBUG", "false"))?;
    Ok(work.join("target/debug"))
}

fn step(work: &Path, command: &mut Command) -> io::Result<String> {
    run(command.current_dir(work), &work.join("build.log"), BUILD_MAX).map_err(io::Error::other)
}

/// Removes the server from the package's dependencies, because it takes longer to compile than the clients. The lock
/// file still pins every version.
fn omit_server(work: &Path) -> io::Result<()> {
    let path = work.join("bin/krita/Cargo.toml");
    let manifest = fs::read_to_string(&path)?;
    let is_server = |line: &&str| line.starts_with("krita-server") || line.starts_with("krita-runtime");
    fs::write(path, manifest.lines().filter(|line| !is_server(line)).collect::<Vec<_>>().join("\n"))
}
