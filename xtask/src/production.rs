//! `cargo xtask production`: builds the programs for production, with profile-guided optimization (PGO) of `kritad`. It
//! builds an instrumented `kritad`, runs puts and gets against it, and rebuilds it with the resulting profile.

#![allow(clippy::disallowed_methods, reason = "it builds and runs real programs in real folders")]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Args;

use crate::servers::{Bench, Krita, Load, ServerOptions};
use crate::steps::{self, succeed};

/// The training workloads and their numbers of clients. Each runs for three seconds, in this order.
const LOADS: [(&str, u64); 5] = [("put", 64), ("get", 64), ("put", 256), ("get", 256), ("mixed", 16)];

/// The programs that are copied next to `kritad`, so that its directory suffices for a package or a benchmark.
const OTHER_PROGRAMS: [&str; 4] = ["init", "krita-bench", "kritaclient", "kritactl"];

/// The training cluster.
const CLUSTER: Krita = Krita { nodes: 3, shards: Some(64), segment: "64MiB" };

/// The options of `cargo xtask production`.
#[derive(Args, Debug)]
pub(crate) struct Options {
    /// The path of llvm-profdata, from Debian's package llvm-19 or newer, or from rustup's component llvm-tools.
    #[arg(long, default_value = "llvm-profdata", value_name = "PATH")]
    llvm_profdata: PathBuf,
    #[command(flatten)]
    server_options: ServerOptions,
}

/// Builds the programs. On failure, prints the reason and returns false.
pub(crate) fn run(root: &Path, options: &Options) -> bool {
    match build(root, options) {
        Ok(program) => {
            println!("built {} with profile-guided optimization", program.display());
            println!("to package or benchmark it, pass its directory as --programs");
            true
        }
        Err(reason) => {
            eprintln!("{reason}");
            false
        }
    }
}

fn build(root: &Path, options: &Options) -> Result<PathBuf, String> {
    let learning = steps::target(root).join("learning");
    // Check `llvm_profdata` first, so that a problem shows before the two long builds.
    try_merging(&options.llvm_profdata, &learning.join("trial"))?;
    let programs = options.server_options.programs(root)?;
    // Use a separate directory, because cargo's next build would overwrite the optimized binary in cargo's output
    // directory.
    let optimised = steps::target(root).join("optimised");
    fs::create_dir_all(&optimised)
        .map_err(|error| format!("cannot make {}: {error}", optimised.display()))?;
    for program in OTHER_PROGRAMS {
        copy(&programs.join(program), &optimised)?;
    }
    let (counts, profile) = (learning.join("counts"), learning.join("kritad.profdata"));
    let _erased = fs::remove_dir_all(&counts);

    let instrumented = build_kritad(root, &learning, &format!("-Cprofile-generate={}", counts.display()))?;
    let folder = learning.join("programs");
    fs::create_dir_all(&folder).map_err(|error| format!("cannot make {}: {error}", folder.display()))?;
    for program in OTHER_PROGRAMS {
        copy(&programs.join(program), &folder)?;
    }
    copy(&instrumented, &folder)?;
    train(root, &folder, &options.server_options)?;

    merge(&options.llvm_profdata, &counts, &profile)?;
    let kritad = build_kritad(root, &learning, &format!("-Cprofile-use={}", profile.display()))?;
    copy(&kritad, &optimised)
}

/// Merges raw profiles into one file.
fn merge(llvm_profdata: &Path, counts: &Path, to: &Path) -> Result<(), String> {
    let merged = Command::new(llvm_profdata).arg("merge").arg("-o").args([to, counts]).status();
    match merged {
        Ok(status) if status.success() => Ok(()),
        Ok(_) => Err(format!(
            "{} cannot read this toolchain's profiles: pass another with --llvm-profdata, such as \
             llvm-profdata-19 or a newer one",
            llvm_profdata.display()
        )),
        Err(error) => Err(format!("cannot run {}: {error}", llvm_profdata.display())),
    }
}

/// Profiles an empty program, to check that `llvm_profdata` can read this toolchain's profiles.
fn try_merging(llvm_profdata: &Path, folder: &Path) -> Result<(), String> {
    let (source, program, counts) = (folder.join("trial.rs"), folder.join("trial"), folder.join("counts"));
    let written = fs::create_dir_all(folder).and_then(|()| fs::write(&source, "fn main() {}\n"));
    written.map_err(|error| format!("cannot write {}: {error}", source.display()))?;
    let flag = format!("-Cprofile-generate={}", counts.display());
    succeed(Command::new("rustc").arg(flag).arg("-o").args([&program, &source]))?;
    succeed(&mut Command::new(&program))?;
    merge(llvm_profdata, &counts, &folder.join("trial.profdata"))
}

/// Builds `kritad` with compiler flags. The explicit `--target` keeps the flags away from build scripts and macros.
fn build_kritad(root: &Path, directory: &Path, flags: &str) -> Result<PathBuf, String> {
    let host = host()?;
    let mut command =
        steps::cargo(root, &["build", "--profile=production", "-p", "krita", "--bin", "kritad"]);
    succeed(command.args(["--target", &host, "--target-dir"]).arg(directory).env("RUSTFLAGS", flags))?;
    Ok(directory.join(host).join("production/kritad"))
}

/// Returns the host's target triple.
fn host() -> Result<String, String> {
    let output = Command::new("rustc").arg("-vV").output().map_err(|error| format!("no rustc: {error}"))?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let host = text.lines().find_map(|line| line.strip_prefix("host: "));
    host.map(str::to_owned).ok_or_else(|| format!("rustc -vV printed no host: {text}"))
}

/// Runs the training workloads. The nodes write their profiles when they exit.
fn train(root: &Path, programs: &Path, server_options: &ServerOptions) -> Result<(), String> {
    let directory = server_options.empty_directory(root, "learning/cluster")?;
    let servers = CLUSTER.start(&directory, programs, server_options.base_port, server_options)?;
    let bench = Bench::new(programs, &directory);
    for (position, (operation, clients)) in LOADS.into_iter().enumerate() {
        eprintln!("profiling {operation} with {clients} clients");
        bench.run(&servers, Load { loads: position == 0, seconds: 3, ..Load::new(operation, clients) })?;
    }
    servers.end()?;
    let _erased = fs::remove_dir_all(&directory);
    Ok(())
}

/// Copies a program into a directory, even if the previous copy is running.
fn copy(program: &Path, folder: &Path) -> Result<PathBuf, String> {
    let name = program.file_name().expect("a program has a name");
    let copy = folder.join(name);
    let _erased = fs::remove_file(&copy);
    match fs::copy(program, &copy) {
        Ok(_bytes) => Ok(copy),
        Err(error) => Err(format!("cannot copy {} to {}: {error}", program.display(), folder.display())),
    }
}
