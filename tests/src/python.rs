//! Python for the tests: tools from PyPI, and Krita's package as users install it. maturin builds the wheel, and pip
//! installs it into a fresh virtual environment.
//!
//! The PyPI packages (`clients/python/tests/requirements.txt`) are downloaded once and cached in `target/python`. If
//! they are unavailable, the tests print a reason that starts with `SKIP` and pass.

#![allow(clippy::disallowed_methods, reason = "it builds a package and runs real processes")]

use std::ffi::OsStr;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

use crate::process::{Cluster, end, wait_until};
use crate::seeds::environment;
use crate::source::{root, target};

/// The time limit for one build or download step with an empty cache.
const PREPARE_MAX: Duration = Duration::from_secs(900);

/// Runs a command to completion, writing its output to `log`, and returns that output.
///
/// # Errors
/// The command failed or timed out. The error includes its output.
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
    let printed = String::from_utf8_lossy(&fs::read(log).unwrap_or_default()).into_owned();
    match ended {
        Ok(status) if status.success() => Ok(printed),
        Ok(status) => Err(format!("{command:?}: {status}\n{printed}")),
        Err(error) => Err(format!("{command:?}: {error}\n{printed}")),
    }
}

/// The directory for Python builds and downloads. Holds a file lock for the duration of one build step.
struct BuildDirectory {
    base: PathBuf,
    _lock: File,
}

impl BuildDirectory {
    /// Waits until no other process runs the step `work`.
    fn lock(work: &str) -> Result<Self, String> {
        let base = target().join("python");
        let lock = || {
            fs::create_dir_all(&base)?;
            let lock = File::create(base.join(work).with_extension("lock"))?;
            lock.lock().map(|()| lock)
        };
        let file = lock().map_err(|error| format!("{}: {error}", base.display()))?;
        Ok(Self { base, _lock: file })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.base.join(name)
    }

    fn run<A: AsRef<OsStr>>(&self, program: &Path, arguments: &[A], name: &str) -> Result<String, String> {
        let mut command = Command::new(program);
        command.args(arguments).current_dir(root().join("clients/python"));
        command.env("CARGO_TARGET_DIR", target()).env("PIP_DISABLE_PIP_VERSION_CHECK", "1");
        // Remove the variables that cargo set for this test. They would make some build scripts run again.
        for (name, _) in std::env::vars_os() {
            let name = name.to_string_lossy().into_owned();
            if name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_") {
                command.env_remove(name);
            }
        }
        run(&mut command, &self.path(&format!("{name}.log")), PREPARE_MAX)
    }

    /// Downloads the PyPI packages, unless they are cached.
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

    /// Builds the wheel and installs it, with its test dependencies, into a fresh environment. Returns the interpreter.
    fn install(&self, python: &Path) -> Result<PathBuf, String> {
        let (fresh, wheels, installed) =
            (self.path("fresh"), self.path("wheels"), self.path("installed.txt"));
        let its_python = fresh.join("bin/python");
        // The tests of one nextest run share the environment.
        let run = environment("NEXTEST_RUN_ID");
        if run.is_some() && fs::read_to_string(&installed).ok() == run {
            return Ok(its_python);
        }
        for folder in [&fresh, &wheels] {
            if folder.exists() {
                fs::remove_dir_all(folder).map_err(|error| format!("{}: {error}", folder.display()))?;
            }
        }
        // Use the tests' profile, to reuse the crates that are already compiled.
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
        install.extend(["install", "-q", "--no-compile", "--no-index", "--find-links"].map(Into::into));
        install.extend([self.path("wheelhouse"), "--find-links".into(), wheels]);
        install.extend(
            ["kritaclient[msgpack,protobuf]", "gevent", "mypy", "opentelemetry-api", "pydantic", "pytest"]
                .map(Into::into),
        );
        self.run(&self.path("tools/bin/pip"), &install, "install")?;
        // Most modules of the dependencies are never imported, so compile only those that many processes need.
        let compile = "import compileall, kritaclient; compileall.compile_dir(kritaclient.__path__[0])";
        self.run(&its_python, &["-c", compile], "compile")?;
        fs::write(installed, run.unwrap_or_default()).map_err(|error| error.to_string())?;
        Ok(its_python)
    }
}

/// Finds Python 3.10 or newer with `venv`.
fn find_python() -> Result<PathBuf, String> {
    let probe = "import sys, venv, ensurepip; sys.exit(sys.version_info < (3, 10)); ";
    let fits = |python: &PathBuf| {
        let status = Command::new(python).args(["-c", probe]).stderr(Stdio::null()).status();
        status.is_ok_and(|status| status.success())
    };
    let found = ["python3", "python"].map(PathBuf::from).into_iter().find(fits);
    found.ok_or_else(|| "SKIP: no Python of 3.10 or newer that has venv".to_owned())
}

/// Returns the directory of the tools, and the interpreter that installed them.
fn fetched() -> Result<(PathBuf, PathBuf), String> {
    let (python, directory) = (find_python()?, BuildDirectory::lock("fetch")?);
    if let Err(error) = directory.fetch(&python) {
        println!("{error}");
        return Err("SKIP: Python's tools cannot be fetched from PyPI".to_owned());
    }
    Ok((directory.path("tools/bin"), python))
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

/// Returns the directory with ruff and the other tools. If they are unavailable, prints the reason and returns `None`.
///
/// # Panics
/// If cargo's target folder cannot be written.
pub fn tools() -> Option<PathBuf> {
    or_skip(fetched().map(|(tools, _)| tools))
}

/// Returns the interpreter of an environment with Krita's package. If that is unavailable, prints the reason and
/// returns `None`.
///
/// # Panics
/// If the package does not build.
pub fn with_package() -> Option<PathBuf> {
    static PYTHON: OnceLock<Result<PathBuf, String>> = OnceLock::new();
    let prepare = || fetched().and_then(|(_, python)| BuildDirectory::lock("install")?.install(&python));
    or_skip(PYTHON.get_or_init(prepare).clone())
}

/// Sets the environment variables through which a Python client finds the cluster.
pub fn with_cluster<'a>(command: &'a mut Command, cluster: &Cluster) -> &'a mut Command {
    command.env("KRITA_HOST", "127.0.0.1").env("KRITA_PORT", cluster.port(1).to_string());
    command.env("KRITA_CLUSTER_NAME", cluster.cluster_name()).env("KRITA_TOKEN", cluster.token());
    command.env("KRITA_TLS_CERT_PATH", cluster.certificates())
}
