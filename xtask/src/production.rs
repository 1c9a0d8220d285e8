//! `cargo xtask production`: builds the programs for production, with profile-guided optimization (PGO) of `kritad`. It
//! builds an instrumented `kritad`, trains it with every protocol, and rebuilds it with the resulting profile.
//! `cargo xtask package` does the same.

#![allow(clippy::disallowed_methods, reason = "it builds and runs real programs in real folders")]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use clap::Args;

use crate::servers::{Bench, Krita, Load, ServerOptions, check_port_free};
use crate::steps::{self, succeed, text_of};

/// The programs that are copied next to `kritad`, so that its directory suffices for a package or a benchmark.
const OTHER_PROGRAMS: [&str; 4] = ["init", "krita-bench", "kritaclient", "kritactl"];

/// The training cluster.
const CLUSTER: Krita = Krita { nodes: 3, shards: None, segment: "64MiB" };

/// The training scenarios. The compiler optimizes code that no training run reaches for size instead of speed.
const SCENARIOS: [&str; 4] = [
    "queries --documents 20000",
    "queue --workers 16 --seconds 2",
    "watch --seconds 2",
    "checkout --seconds 3",
];

/// The versions to try among Debian's names of llvm-profdata, such as `llvm-profdata-19`.
const LLVM_VERSIONS: std::ops::RangeInclusive<u32> = 19..=30;

/// The options of `cargo xtask production`.
#[derive(Args, Debug)]
pub(crate) struct Options {
    /// The path of llvm-profdata (default: that of rustup's component llvm-tools, or one on PATH).
    #[arg(long, value_name = "PATH")]
    llvm_profdata: Option<PathBuf>,
    #[command(flatten)]
    server_options: ServerOptions,
}

/// Builds the programs. On failure, prints the reason and returns false.
pub(crate) fn run(root: &Path, options: &Options) -> bool {
    let built = build(root, options.llvm_profdata.as_deref(), &options.server_options);
    match &built {
        Ok(folder) => {
            println!("built {} with profile-guided optimization", folder.join("kritad").display());
            println!("to package or benchmark it, pass its directory as --programs");
        }
        Err(reason) => eprintln!("{reason}"),
    }
    built.is_ok()
}

/// Returns an llvm-profdata that can read this toolchain's profiles: `given`, or else the first one that is installed.
fn find_llvm_profdata(root: &Path, given: Option<&Path>) -> Result<PathBuf, String> {
    let trial = steps::target(root).join("learning/trial");
    let counts = profile_empty_program(&trial)?;
    let check = |program: &Path| merge(program, &counts, &trial.join("trial.profdata"));
    let advice = "run `rustup component add llvm-tools`, install Debian's package llvm-19 or a newer one, or pass \
                  another with --llvm-profdata";
    if let Some(program) = given {
        return check(program).map(|()| program.to_owned()).map_err(|reason| format!("{reason}; {advice}"));
    }
    let libraries = text_of(Command::new("rustc").args(["--print", "target-libdir"]))?;
    let of_rustup = Path::new(libraries.trim()).with_file_name("bin").join("llvm-profdata");
    let of_debian = LLVM_VERSIONS.rev().map(|version| format!("llvm-profdata-{version}").into());
    let mut candidates = [of_rustup, "llvm-profdata".into()].into_iter().chain(of_debian);
    let found = candidates.find(|program| check(program).is_ok());
    found
        .ok_or_else(|| format!("cannot find an llvm-profdata that reads this toolchain's profiles: {advice}"))
}

/// Checks that the training cluster can start on this machine.
fn check_training(base_port: u16) -> Result<(), String> {
    io_uring::IoUring::new(1).map_err(|error| format!("cannot profile kritad without io_uring: {error}"))?;
    (0..CLUSTER.nodes).try_for_each(|node| check_port_free(base_port.saturating_add(node)))
}

/// Builds all programs, and returns their directory.
pub(crate) fn build(
    root: &Path,
    llvm_profdata: Option<&Path>,
    server_options: &ServerOptions,
) -> Result<PathBuf, String> {
    let learning = steps::target(root).join("learning");
    let build_with = |flags: &str| build_kritad(root, &learning, flags);
    let profile = record_profile(root, llvm_profdata, server_options, build_with)?;
    let others = server_options.build(root, "production", &OTHER_PROGRAMS)?;
    let kritad = build_with(&format!("-Cprofile-use={}", profile.display()))?;
    // Use a separate directory, because cargo's next build would overwrite the optimized binary in cargo's output
    // directory.
    let optimised = steps::target(root).join("optimised");
    gather(&kritad, &others, &optimised)?;
    Ok(optimised)
}

/// Trains an instrumented `kritad`, and returns its profile. It checks what profiling needs before the first build.
/// `build_with` builds `kritad` with compiler flags. It must build like the final build, or the symbols do not match.
pub(crate) fn record_profile(
    root: &Path,
    llvm_profdata: Option<&Path>,
    server_options: &ServerOptions,
    build_with: impl Fn(&str) -> Result<PathBuf, String>,
) -> Result<PathBuf, String> {
    let llvm_profdata = find_llvm_profdata(root, llvm_profdata)?;
    check_training(server_options.base_port)?;
    let others = server_options.build(root, "production", &OTHER_PROGRAMS)?;
    let learning = steps::target(root).join("learning");
    let (counts, profile) = (learning.join("counts"), learning.join("kritad.profdata"));
    let _erased = fs::remove_dir_all(&counts);

    let instrumented = build_with(&format!("-Cprofile-generate={}", counts.display()))?;
    let folder = learning.join("programs");
    gather(&instrumented, &others, &folder)?;
    train(root, &folder, server_options)?;
    train(root, &folder, &server_options.like_a_deployment())?;

    merge(&llvm_profdata, &counts, &profile)?;
    Ok(profile)
}

/// Copies `kritad`, and the other programs from their directory, into `folder`.
fn gather(kritad: &Path, others: &Path, folder: &Path) -> Result<(), String> {
    fs::create_dir_all(folder).map_err(|error| format!("cannot make {}: {error}", folder.display()))?;
    OTHER_PROGRAMS.iter().try_for_each(|program| copy(&others.join(program), folder))?;
    copy(kritad, folder)
}

/// Merges raw profiles into one file.
fn merge(llvm_profdata: &Path, counts: &Path, to: &Path) -> Result<(), String> {
    let mut command = Command::new(llvm_profdata);
    let merged = command.arg("merge").arg("-o").args([to, counts]).stdin(Stdio::null()).output();
    let merged = merged.map_err(|error| format!("cannot run {}: {error}", llvm_profdata.display()))?;
    if !merged.status.success() {
        let reason = String::from_utf8_lossy(&merged.stderr);
        return Err(format!("{} cannot read the profiles: {}", llvm_profdata.display(), reason.trim()));
    }
    Ok(())
}

/// Profiles an empty program, and returns the directory of its raw profile.
fn profile_empty_program(folder: &Path) -> Result<PathBuf, String> {
    let _erased = fs::remove_dir_all(folder);
    let (source, program, counts) = (folder.join("trial.rs"), folder.join("trial"), folder.join("counts"));
    let written = fs::create_dir_all(folder).and_then(|()| fs::write(&source, "fn main() {}\n"));
    written.map_err(|error| format!("cannot write {}: {error}", source.display()))?;
    let flag = format!("-Cprofile-generate={}", counts.display());
    succeed(Command::new("rustc").arg(flag).arg("-o").args([&program, &source]))?;
    succeed(&mut Command::new(&program))?;
    Ok(counts)
}

/// Builds `kritad` with compiler flags. The explicit `--target` keeps the flags away from build scripts and macros.
fn build_kritad(root: &Path, directory: &Path, flags: &str) -> Result<PathBuf, String> {
    let host = host()?;
    let mut command =
        steps::cargo(root, &["build", "--locked", "--profile=production", "-p", "krita", "--bin", "kritad"]);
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

/// Returns the training workloads. The first one loads the keys.
fn training_loads() -> Vec<Load<'static>> {
    let native =
        [("put", 64), ("get", 256), ("put", 1), ("mixed", 16), ("transfer", 64), ("batch", 16), ("scan", 16)];
    let mut loads = native.map(|(operation, clients)| Load::new(operation, clients)).to_vec();
    loads[0].loads = true;
    let payment = |operation, method| Load { method: Some(method), keys: 10_000, ..Load::new(operation, 64) };
    loads.extend([
        payment("pay", "read-modify-write"),
        payment("pay", "add"),
        payment("pay-merchant-fee", "add"),
    ]);
    for target in ["krita-grpc", "krita-rest"] {
        let each = [Load::new("put", 64), Load::new("get", 64), payment("pay", "add")];
        loads.extend(each.map(|load| Load { target, ..load }));
    }
    loads.extend(["token", "key"].map(|it| Load {
        target: "krita-rest",
        idempotency_scope: Some(it),
        ..Load::new("put", 64)
    }));
    loads
}

/// Runs the training workloads on a new cluster. The nodes write their profiles when they exit.
fn train(root: &Path, programs: &Path, server_options: &ServerOptions) -> Result<(), String> {
    let directory = server_options.empty_directory(root, "learning/cluster")?;
    let servers = CLUSTER.start(&directory, programs, server_options.base_port, server_options)?;
    let bench = Bench::new(programs, &directory);
    for load in training_loads() {
        eprintln!("profiling {} on {} with {} clients", load.operation, load.target, load.clients);
        bench.run(&servers, Load { warm_up: 0, seconds: 3, ..load })?;
    }
    for scenario in SCENARIOS {
        eprintln!("profiling {scenario}");
        bench.run_scenario(&servers, "krita", scenario)?;
    }
    servers.end()?;
    let _erased = fs::remove_dir_all(&directory);
    Ok(())
}

/// Copies a program into a directory, even if the previous copy is running.
fn copy(program: &Path, folder: &Path) -> Result<(), String> {
    let name = program.file_name().expect("a program has a name");
    let copy = folder.join(name);
    let _erased = fs::remove_file(&copy);
    match fs::copy(program, &copy) {
        Ok(_bytes) => Ok(()),
        Err(error) => Err(format!("cannot copy {} to {}: {error}", program.display(), folder.display())),
    }
}
