//! Tests the Helm chart against a real Kubernetes control plane, in the long suite. The scenarios are in
//! `tests/python/chart`. Each runs in private namespaces, which need root, so it reaches only its own processes.

#![allow(clippy::disallowed_methods, reason = "this test installs and runs real programs")]

use std::env;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use krita_tests::process::{TestDirectory, command_path};
use krita_tests::python::run;
use krita_tests::source::{root, target};

/// The conda-forge packages of [`TOOLS`].
const PACKAGES: [&str; 4] = ["kubernetes-helm", "kubernetes-server>=1.33", "kubernetes-client", "etcd"];
const TOOLS: [&str; 6] =
    ["helm", "kubectl", "etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler"];

const UNSHARE: [&str; 6] = ["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"];

const INSTALL_MAX: Duration = Duration::from_secs(600);
const SCENARIO_MAX: Duration = Duration::from_secs(1200);

#[test]
#[ignore = "long suite"]
fn long_chart_passes_lint_and_the_api_server_accepts_it() {
    run_scenario("accepted");
}

#[test]
#[ignore = "long suite"]
fn long_release_survives_upgrades_scaling_and_a_lost_volume() {
    run_scenario("lifecycle");
}

fn run_scenario(name: &str) {
    let directory = TestDirectory::new("kubernetes");
    let log = directory.path().join("scenario.log");
    if let Err(error) = run(Command::new("unshare").args(UNSHARE).args(["python3", "-V"]), &log, INSTALL_MAX)
    {
        return println!("SKIP: the chart's tests need root and Python: {error}");
    }
    let path = match path_with_tools() {
        Ok(path) => path,
        Err(error) => return println!("SKIP: cannot install {}: {error}", PACKAGES.join(", ")),
    };
    let mut command = Command::new("unshare");
    command.args(UNSHARE).args(["python3", "-B"]).arg(root().join("tests/python/chart/main.py")).arg(name);
    command.arg(root().join("deploy/helm/krita")).arg(command_path("kritad").with_file_name(""));
    command.arg(directory.path()).env("PATH", env::join_paths(path).expect("no directory has a colon"));
    println!("{}", run(&mut command, &log, SCENARIO_MAX).unwrap_or_else(|error| panic!("{error}")));
}

/// Returns the directories of a `PATH` that has all [`TOOLS`]. Installs them with micromamba if one is missing.
fn path_with_tools() -> Result<Vec<PathBuf>, String> {
    let prefix = target().join("tools/kubernetes");
    let mut path: Vec<PathBuf> = env::split_paths(&env::var_os("PATH").unwrap_or_default()).collect();
    path.insert(0, prefix.join("bin"));
    fs::create_dir_all(target().join("tools")).expect("the target directory is writable");
    // Both tests may get here at once.
    let lock = File::create(prefix.with_extension("lock")).expect("the target directory is writable");
    lock.lock().expect("a file can be locked");
    if !TOOLS.iter().all(|tool| path.iter().any(|directory| directory.join(tool).is_file())) {
        let mut install = Command::new("micromamba");
        install.args(["create", "--quiet", "--yes", "--channel", "conda-forge", "--prefix"]).arg(&prefix);
        run(install.args(PACKAGES), &prefix.with_extension("log"), INSTALL_MAX)?;
    }
    Ok(path)
}
