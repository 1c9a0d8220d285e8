//! `cargo xtask production`: the programs for nodes that are to serve, and of them `kritad` optimised by what it does
//! under load: it is built so that it counts, takes puts and gets, and is built again by its counts (profile-guided
//! optimisation).

#![allow(clippy::disallowed_methods, reason = "it builds and runs real programs in real folders")]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Args;

use crate::servers::{Bench, Krita, Load, Surroundings};
use crate::steps::{self, succeed};

/// What is learnt from, in this order: workload and clients, three seconds each.
const LOADS: [(&str, u64); 5] = [("put", 64), ("get", 64), ("put", 256), ("get", 256), ("mixed", 16)];

/// What is laid beside `kritad`, so that its folder has all that a cluster, a package or a measurement takes.
const OTHERS: [&str; 4] = ["init", "krita-bench", "kritaclient", "kritactl"];

/// The cluster that it runs on.
const CLUSTER: Krita = Krita { nodes: 3, shards: Some(64), segment: "64MiB" };

/// How it is built.
#[derive(Args, Debug)]
pub(crate) struct Options {
    /// The path of llvm-profdata, from Debian's package llvm-19 or newer, or from rustup's component llvm-tools.
    #[arg(long, default_value = "llvm-profdata", value_name = "PATH")]
    llvm_profdata: PathBuf,
    #[command(flatten)]
    surroundings: Surroundings,
}

/// Builds. False if anything failed; the reason has been printed.
pub(crate) fn run(root: &Path, options: &Options) -> bool {
    match build(root, options) {
        Ok(program) => {
            println!("built {}, by what it does under load", program.display());
            println!("--programs with that folder packs or measures it");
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
    // Better now than after two builds.
    try_merging(&options.llvm_profdata, &learning.join("trial"))?;
    let programs = options.surroundings.programs(root)?;
    // A folder of its own: where cargo builds, its next build would put the plain one back.
    let optimised = steps::target(root).join("optimised");
    fs::create_dir_all(&optimised)
        .map_err(|error| format!("cannot make {}: {error}", optimised.display()))?;
    for program in OTHERS {
        copy(&programs.join(program), &optimised)?;
    }
    let (counts, profile) = (learning.join("counts"), learning.join("kritad.profdata"));
    let _erased = fs::remove_dir_all(&counts);

    let counting = build_kritad(root, &learning, &format!("-Cprofile-generate={}", counts.display()))?;
    let folder = learning.join("programs");
    fs::create_dir_all(&folder).map_err(|error| format!("cannot make {}: {error}", folder.display()))?;
    for program in OTHERS {
        copy(&programs.join(program), &folder)?;
    }
    copy(&counting, &folder)?;
    learn(root, &folder, &options.surroundings)?;

    merge(&options.llvm_profdata, &counts, &profile)?;
    let kritad = build_kritad(root, &learning, &format!("-Cprofile-use={}", profile.display()))?;
    copy(&kritad, &optimised)
}

/// Makes one file of what programs have counted.
fn merge(llvm_profdata: &Path, counts: &Path, to: &Path) -> Result<(), String> {
    let merged = Command::new(llvm_profdata).arg("merge").arg("-o").args([to, counts]).status();
    match merged {
        Ok(status) if status.success() => Ok(()),
        Ok(_) => Err(format!(
            "{} does not read what this Rust's programs count: --llvm-profdata names another, such as \
             llvm-profdata-19 or a newer one",
            llvm_profdata.display()
        )),
        Err(error) => Err(format!("cannot run {}: {error}", llvm_profdata.display())),
    }
}

/// Has a program that does nothing count, to see whether its counts can be merged.
fn try_merging(llvm_profdata: &Path, folder: &Path) -> Result<(), String> {
    let (source, program, counts) = (folder.join("trial.rs"), folder.join("trial"), folder.join("counts"));
    let written = fs::create_dir_all(folder).and_then(|()| fs::write(&source, "fn main() {}\n"));
    written.map_err(|error| format!("cannot write {}: {error}", source.display()))?;
    let flag = format!("-Cprofile-generate={}", counts.display());
    succeed(Command::new("rustc").arg(flag).arg("-o").args([&program, &source]))?;
    succeed(&mut Command::new(&program))?;
    merge(llvm_profdata, &counts, &folder.join("trial.profdata"))
}

/// Builds `kritad` with flags for the compiler, which are for Krita alone and not for what runs during the build.
fn build_kritad(root: &Path, directory: &Path, flags: &str) -> Result<PathBuf, String> {
    let host = host()?;
    let mut command =
        steps::cargo(root, &["build", "--profile=production", "-p", "krita", "--bin", "kritad"]);
    succeed(command.args(["--target", &host, "--target-dir"]).arg(directory).env("RUSTFLAGS", flags))?;
    Ok(directory.join(host).join("production/kritad"))
}

/// The machine's own target, as rustc names it.
fn host() -> Result<String, String> {
    let output = Command::new("rustc").arg("-vV").output().map_err(|error| format!("no rustc: {error}"))?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let host = text.lines().find_map(|line| line.strip_prefix("host: "));
    host.map(str::to_owned).ok_or_else(|| format!("rustc does not say what it builds for: {text}"))
}

/// Lets a cluster work for its counts, which its nodes write when they end.
fn learn(root: &Path, programs: &Path, surroundings: &Surroundings) -> Result<(), String> {
    let directory = surroundings.empty_directory(root, "learning/cluster")?;
    let servers = CLUSTER.start(&directory, programs, surroundings.base_port, surroundings)?;
    let bench = Bench::new(programs, &directory);
    for (position, (operation, clients)) in LOADS.into_iter().enumerate() {
        eprintln!("learning from {operation} by {clients} clients");
        bench.run(&servers, Load { loads: position == 0, seconds: 3, ..Load::new(operation, clients) })?;
    }
    servers.end()?;
    // What is left of the data is of no use to anybody.
    let _erased = fs::remove_dir_all(&directory);
    Ok(())
}

/// Copies a program into a folder, also over one that runs.
fn copy(program: &Path, folder: &Path) -> Result<PathBuf, String> {
    let name = program.file_name().expect("a program has a name");
    let copy = folder.join(name);
    let _erased = fs::remove_file(&copy);
    match fs::copy(program, &copy) {
        Ok(_bytes) => Ok(copy),
        Err(error) => Err(format!("cannot copy {} to {}: {error}", program.display(), folder.display())),
    }
}
