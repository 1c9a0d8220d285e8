//! Runs a command that is linked into `kritad`, so that an installation optimizes the shared code only once.
//!
//! A launcher uses only `std`. It replaces its process, so the command keeps the process ID, signals and streams.
//! Debug builds have no launchers: linking is cheap there, and `cargo run --bin kritactl` does not build `kritad`.

#![allow(clippy::disallowed_methods, reason = "it finds and starts a real program")]

use std::convert::Infallible;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, exit};
use std::{env, io};

/// Runs the `kritad` in this program's directory as the command `name`.
pub(crate) fn launch(name: &str) -> ! {
    let Err(error) = execute(name);
    eprintln!(
        "{name}: cannot run kritad, which contains this command: {error}. Install or build kritad in the same \
         directory, or build this program with --features standalone"
    );
    // A shell's code for a missing program. The low codes report results, such as a key that does not exist.
    exit(127)
}

fn execute(name: &str) -> io::Result<Infallible> {
    let launcher = env::current_exe()?.canonicalize()?;
    let kritad = launcher.with_file_name("kritad");
    let mut words = env::args_os();
    let typed = words.next().map(PathBuf::from).unwrap_or_default();
    let error = match kritad.canonicalize().is_ok_and(|path| path == launcher) {
        true => io::Error::other("it is this launcher"),
        false => Command::new(&kritad).arg0(typed.with_file_name(name)).args(words).exec(),
    };
    Err(io::Error::other(format!("{}: {error}", kritad.display())))
}
