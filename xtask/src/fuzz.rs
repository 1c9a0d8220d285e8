//! `cargo xtask fuzz`: runs the targets of `tests/fuzz` under libFuzzer. It needs a nightly toolchain and cargo-fuzz.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::steps::{Steps, target};

/// What to run, and for how long.
#[derive(clap::Args, Debug)]
pub(crate) struct Options {
    /// Run only this target: the name of a directory in `tests/fuzz/corpus`.
    target: Option<String>,
    /// The total time, divided among the targets.
    #[arg(long, value_name = "MINUTES", default_value_t = 20)]
    minutes: u64,
}

/// Runs the fuzz targets one after another. Returns true if none of them found a bug.
pub(crate) fn run(root: &Path, options: &Options) -> bool {
    let corpus = root.join("tests/fuzz/corpus");
    let all = match names(&corpus) {
        Ok(all) => all,
        Err(error) => {
            println!("{}: {error}", corpus.display());
            return false;
        }
    };
    let selected: Vec<&String> =
        all.iter().filter(|name| options.target.as_ref().is_none_or(|selected| selected == *name)).collect();
    if selected.is_empty() {
        println!("unknown target; choose one of: {}", all.join(", "));
        return false;
    }
    if !is_installed() {
        println!("cannot fuzz: run `rustup toolchain install nightly` and `cargo install cargo-fuzz`");
        return false;
    }
    let seconds = (options.minutes * 60 / selected.len() as u64).max(1);
    let mut steps = Steps::default();
    for name in selected {
        let found = target(root).join("fuzz").join(name);
        let grown = found.join("corpus");
        if let Err(error) = fs::create_dir_all(&grown) {
            println!("{}: {error}", grown.display());
            return false;
        }
        let mut command = nightly();
        command.env("CARGO_TARGET_DIR", target(root).join("fuzz/build"));
        // Disable the sanitizer. It halves the speed, and finds nothing in safe Rust, which is nearly all of the code.
        command
            .current_dir(root)
            .args(["run", "--fuzz-dir", "tests/fuzz/libfuzzer", "--sanitizer", "none", name])
            .arg(&grown)
            .arg(corpus.join(name));
        command.arg("--").arg(format!("-max_total_time={seconds}"));
        command.arg(format!("-artifact_prefix={}/", found.display()));
        command.arg(format!("-dict={}", root.join("tests/fuzz/dictionary.txt").display()));
        // The limits on one input, in seconds, megabytes and bytes.
        command.args(["-timeout=10", "-malloc_limit_mb=512", "-rss_limit_mb=3072", "-max_len=65536"]);
        if !steps.run(name, &mut command) {
            println!(
                "the failing input is in {}: fix the bug, and add the input to tests/fuzz/corpus/{name}",
                found.display()
            );
        }
    }
    steps.summary(true)
}

fn names(corpus: &Path) -> std::io::Result<Vec<String>> {
    let mut names = Vec::new();
    for folder in fs::read_dir(corpus)? {
        names.push(folder?.file_name().to_string_lossy().into_owned());
    }
    names.sort();
    Ok(names)
}

/// Returns `cargo +nightly fuzz`, regardless of the toolchain that built this program.
fn nightly() -> Command {
    let mut command = Command::new("cargo");
    command.args(["+nightly", "fuzz"]);
    command
}

fn is_installed() -> bool {
    nightly().arg("--version").output().is_ok_and(|output| output.status.success())
}
