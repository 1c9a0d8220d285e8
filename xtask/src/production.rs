//! `cargo xtask production`: builds the programs for production, with profile-guided optimization (PGO) of `kritad`. It
//! builds an instrumented `kritad`, trains it with every protocol, and rebuilds it with the resulting profile.
//! `cargo xtask package` does the same.

#![allow(clippy::disallowed_methods, reason = "it builds and runs real programs in real folders")]

use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use clap::Args;

use crate::bench;
use crate::package::STANDALONE;
use crate::steps::{self, succeed, text_of};

/// The programs that are copied next to `kritad`, so that its directory suffices for a package or a benchmark.
const OTHER_PROGRAMS: [&str; 4] = ["init", "krita-bench", "kritaclient", "kritactl"];

/// The default of `--base-port`.
pub(crate) const BASE_PORT: u16 = 20_380;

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

/// The options of the training clusters.
#[derive(Args, Clone, Debug)]
pub(crate) struct ServerOptions {
    /// The number of cores of each node.
    #[arg(long, default_value_t = 1)]
    cores: u16,
    /// Run both clusters with TLS, instead of only the second.
    #[arg(long)]
    tls: bool,
    /// Store the nodes' data in a temporary subdirectory of this directory.
    #[arg(long, value_name = "FOLDER")]
    directory: Option<PathBuf>,
    /// The first port to use.
    #[arg(long, default_value_t = BASE_PORT)]
    base_port: u16,
    /// Take the programs other than kritad from this directory instead of building them.
    #[arg(long, value_name = "FOLDER")]
    programs: Option<PathBuf>,
}

impl ServerOptions {
    /// Returns the default options, with this first port.
    pub(crate) fn on_port(base_port: u16) -> Self {
        Self { cores: 1, tls: false, directory: None, base_port, programs: None }
    }

    /// Returns these options with TLS and at least two cores per node, as in most deployments.
    fn like_a_deployment(&self) -> Self {
        Self { cores: self.cores.max(2), tls: true, ..self.clone() }
    }

    /// Returns the directory of [`OTHER_PROGRAMS`]. Builds them unless `--programs` is set.
    fn other_programs(&self, root: &Path) -> Result<PathBuf, String> {
        if let Some(folder) = &self.programs {
            return folder.canonicalize().map_err(|error| format!("no {}: {error}", folder.display()));
        }
        let build = || steps::cargo(root, &["build", "--locked", "--profile=production"]);
        // In one build, the programs would get the features of the load generator's dependencies.
        succeed(build().args(["-p", "krita-bench"]))?;
        let programs = ["--bin=init", "--bin=kritaclient", "--bin=kritactl"];
        succeed(build().args([STANDALONE, "-p", "krita", "-p", "krita-init"]).args(programs))?;
        Ok(steps::target(root).join("production"))
    }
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
fn check_training(root: &Path, base_port: u16) -> Result<(), String> {
    io_uring::IoUring::new(1).map_err(|error| format!("cannot profile kritad without io_uring: {error}"))?;
    text_of(bench::driver(root).args(["train", "--help"]))?;
    for port in base_port..base_port.saturating_add(3) {
        let unused = TcpListener::bind(("127.0.0.1", port));
        unused.map_err(|_| format!("port {port} is in use; choose other ports with --base-port"))?;
    }
    Ok(())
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
    let others = server_options.other_programs(root)?;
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
    check_training(root, server_options.base_port)?;
    let others = server_options.other_programs(root)?;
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
    let mut command = steps::cargo(
        root,
        &["build", "--locked", "--profile=production", STANDALONE, "-p", "krita", "--bin", "kritad"],
    );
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

/// Runs `benches/workloads/train.py` on a new cluster. The nodes write their profiles when they exit.
fn train(root: &Path, programs: &Path, options: &ServerOptions) -> Result<(), String> {
    let mut command = bench::driver(root);
    command.args(["train", "--programs"]).arg(programs).args(options.tls.then_some("--tls"));
    command.arg("--directory").arg(options.directory.as_deref().unwrap_or(programs));
    succeed(
        command.args([format!("--cores={}", options.cores), format!("--base-port={}", options.base_port)]),
    )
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
