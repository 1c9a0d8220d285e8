//! Python for the tests: tools from PyPI, and the package as its users get it, a wheel that maturin builds and pip
//! installs into a fresh environment.
//!
//! What comes from PyPI (`clients/python/tests/requirements.txt`) is fetched once and kept in the folder `python` of
//! cargo's target folder. Where it cannot be had, the reason begins with `SKIP`, and tests print it and pass.

#![allow(clippy::disallowed_methods, reason = "it builds a package and runs real processes")]

use std::ffi::OsStr;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

use crate::process::{end, wait_until};
use crate::seeds::environment;
use crate::source::{root, target};

/// How long building and fetching may take where nothing is there yet.
const PREPARE_MAX: Duration = Duration::from_secs(900);

/// Runs a command to its end, with what it says in a log.
///
/// # Errors
/// What it said, if it failed or took too long.
pub fn run(command: &mut Command, log: &Path, limit: Duration) -> Result<String, String> {
    let file = || File::create(log).map_err(|error| format!("{}: {error}", log.display()));
    let out = file()?;
    let error = |error: std::io::Error| format!("{command:?}: {error}");
    let copy = out.try_clone().map_err(error)?;
    let child = command.stdin(Stdio::null()).stdout(out).stderr(copy).spawn();
    let mut child = child.map_err(|error| format!("{command:?}: {error}"))?;
    let ended = wait_until("the command ends", limit, || child.try_wait().ok().flatten());
    if ended.is_err() {
        end(&mut child);
    }
    let said = String::from_utf8_lossy(&fs::read(log).unwrap_or_default()).into_owned();
    match ended {
        Ok(status) if status.success() => Ok(said),
        Ok(status) => Err(format!("{command:?}: {status}\n{said}")),
        Err(error) => Err(format!("{command:?}: {error}\n{said}")),
    }
}

/// Where everything of Python's is built and kept. One process at a time does the same work there.
struct Workshop {
    base: PathBuf,
    _alone: File,
}

impl Workshop {
    /// Waits until nobody else does this work there.
    fn enter(work: &str) -> Result<Self, String> {
        let base = target().join("python");
        let lock = || {
            fs::create_dir_all(&base)?;
            let lock = File::create(base.join(work).with_extension("lock"))?;
            lock.lock().map(|()| lock)
        };
        let alone = lock().map_err(|error| format!("{}: {error}", base.display()))?;
        Ok(Self { base, _alone: alone })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.base.join(name)
    }

    fn run<A: AsRef<OsStr>>(&self, program: &Path, arguments: &[A], name: &str) -> Result<String, String> {
        let mut command = Command::new(program);
        command.args(arguments).current_dir(root().join("clients/python"));
        command.env("CARGO_TARGET_DIR", target()).env("PIP_DISABLE_PIP_VERSION_CHECK", "1");
        // What cargo has told this test of its package: crates whose build scripts look at it would be compiled anew.
        for (name, _) in std::env::vars_os() {
            let name = name.to_string_lossy().into_owned();
            if name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_") {
                command.env_remove(name);
            }
        }
        run(&mut command, &self.path(&format!("{name}.log")), PREPARE_MAX)
    }

    /// What comes from PyPI, unless it is there.
    fn fetch(&self, python: &Path) -> Result<(), String> {
        let requirements = root().join("clients/python/tests/requirements.txt");
        let wanted = fs::read_to_string(&requirements).map_err(|error| error.to_string())?;
        let (tools, wheels, fetched) =
            (self.path("tools"), self.path("wheelhouse"), self.path("fetched.txt"));
        if fs::read_to_string(&fetched).is_ok_and(|before| before == wanted) {
            return Ok(());
        }
        self.run(python, &[OsStr::new("-m"), OsStr::new("venv"), tools.as_os_str()], "venv")?;
        let pip = tools.join("bin/pip");
        let from = |verb: &str| vec![verb.into(), "-q".into(), "-r".into(), requirements.clone()];
        self.run(&pip, &from("install"), "install")?;
        let mut download: Vec<PathBuf> = from("download");
        download.extend(["-d".into(), wheels]);
        self.run(&pip, &download, "download")?;
        fs::write(&fetched, wanted).map_err(|error| error.to_string())
    }

    /// Builds the wheel and installs it, with what its tests need, into a fresh environment; its Python.
    fn install(&self, python: &Path) -> Result<PathBuf, String> {
        let (fresh, wheels, installed) =
            (self.path("fresh"), self.path("wheels"), self.path("installed.txt"));
        let its_python = fresh.join("bin/python");
        // Tests that run side by side share it.
        let run = environment("NEXTEST_RUN_ID");
        if run.is_some() && fs::read_to_string(&installed).ok() == run {
            return Ok(its_python);
        }
        for folder in [&fresh, &wheels] {
            if folder.exists() {
                fs::remove_dir_all(folder).map_err(|error| format!("{}: {error}", folder.display()))?;
            }
        }
        // In the profile of the tests, beside what they have compiled already.
        let mut build: Vec<PathBuf> = [
            "build",
            "--profile=dev",
            "--features=tested",
            "--locked",
            "--compatibility=linux",
            "--interpreter",
        ]
        .map(Into::into)
        .to_vec();
        build.extend([python.into(), "--out".into(), wheels.clone()]);
        self.run(&self.path("tools/bin/maturin"), &build, "maturin")?;
        let venv = ["-m", "venv", "--without-pip"].map(PathBuf::from);
        self.run(python, &[&venv[..], std::slice::from_ref(&fresh)].concat(), "venv")?;
        let mut install: Vec<PathBuf> = vec!["--python".into(), its_python.clone()];
        install.extend(["install", "-q", "--no-index", "--find-links"].map(Into::into));
        install.extend([self.path("wheelhouse"), "--find-links".into(), wheels]);
        install.extend(
            ["kritaclient[msgpack,protobuf]", "gevent", "mypy", "pydantic", "pytest"].map(Into::into),
        );
        self.run(&self.path("tools/bin/pip"), &install, "install")?;
        fs::write(installed, run.unwrap_or_default()).map_err(|error| error.to_string())?;
        Ok(its_python)
    }
}

/// A Python that can make environments, 3.10 or newer.
fn find_python() -> Result<PathBuf, String> {
    let probe = "import sys, venv, ensurepip; sys.exit(sys.version_info < (3, 10)); ";
    let fits = |python: &PathBuf| {
        let status = Command::new(python).args(["-c", probe]).stderr(Stdio::null()).status();
        status.is_ok_and(|status| status.success())
    };
    let found = ["python3", "python"].map(PathBuf::from).into_iter().find(fits);
    found.ok_or_else(|| "SKIP: no Python of 3.10 or newer that has venv".to_owned())
}

/// The folder of the tools' commands, and the Python that made it.
fn fetched() -> Result<(PathBuf, PathBuf), String> {
    let (python, workshop) = (find_python()?, Workshop::enter("fetch")?);
    if let Err(error) = workshop.fetch(&python) {
        println!("{error}");
        return Err("SKIP: Python's tools cannot be fetched from PyPI".to_owned());
    }
    Ok((workshop.path("tools/bin"), python))
}

fn or_skip(prepared: Result<PathBuf, String>) -> Option<PathBuf> {
    match prepared {
        Ok(path) => Some(path),
        Err(reason) if reason.starts_with("SKIP") => {
            println!("{reason}");
            None
        }
        Err(error) => panic!("{error}"),
    }
}

/// The folder of the tools' commands: ruff and others. `None` if this machine cannot have them; the reason is printed.
///
/// # Panics
/// If cargo's target folder cannot be written.
pub fn tools() -> Option<PathBuf> {
    or_skip(fetched().map(|(tools, _)| tools))
}

/// The Python of an environment in which the package is installed. `None` if this machine cannot have one; the reason
/// is printed.
///
/// # Panics
/// If the package does not build.
pub fn with_package() -> Option<PathBuf> {
    static PYTHON: OnceLock<Result<PathBuf, String>> = OnceLock::new();
    let prepare = || fetched().and_then(|(_, python)| Workshop::enter("install")?.install(&python));
    or_skip(PYTHON.get_or_init(prepare).clone())
}
