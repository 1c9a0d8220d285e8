//! A simulated workstation that runs the manual's commands as written: an empty directory, a shell, and Krita's
//! programs on the PATH. Tests can add stubs for other tools.

#![allow(clippy::disallowed_methods, reason = "the commands are real processes")]

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use crate::process::{TestDirectory, command_path, run};
use crate::source::root;

/// The time limit for one code block. On a busy machine, a node starts slowly.
const BLOCK_MAX: Duration = Duration::from_secs(180);

/// The directory and environment in which the manual's commands run.
pub struct Workstation {
    /// The parent of the working directory, the tools and the machines.
    pub folder: TestDirectory,
    /// Substitutions for the manual's text, such as host names.
    pub words: Vec<(String, String)>,
    /// The prefix of every command, for example to enter a network namespace.
    pub command_prefix: Vec<String>,
}

impl Workstation {
    /// Creates a workstation in a new test directory.
    pub fn new(name: &str) -> Self {
        let desk = Self { folder: TestDirectory::new(name), words: Vec::new(), command_prefix: Vec::new() };
        fs::create_dir_all(desk.tools()).unwrap();
        fs::create_dir_all(desk.folder.path().join("desk")).unwrap();
        for name in ["kritad", "kritactl", "kritaclient"] {
            std::os::unix::fs::symlink(command_path(name), desk.tools().join(name)).unwrap();
        }
        desk
    }

    fn tools(&self) -> PathBuf {
        self.folder.path().join("tools")
    }

    /// The directory that holds the files of the simulated remote machines.
    pub fn machines(&self) -> PathBuf {
        self.folder.path().join("machines")
    }

    /// Installs a stub script at the front of the PATH.
    pub fn tool(&self, name: &str, text: &str) {
        let path = self.tools().join(name);
        // The file may not exist yet.
        let _ = fs::remove_file(&path);
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    }

    /// Builds a command in the working directory, without the test's Krita and cargo variables.
    pub fn command(&self, words: &[&str]) -> Command {
        let mut all = self.command_prefix.iter().map(String::as_str).chain(words.iter().copied());
        let mut command = Command::new(all.next().expect("a command has a name"));
        command.args(all).current_dir(self.folder.path().join("desk"));
        let path = std::env::var("PATH").unwrap_or_default();
        command.env("PATH", format!("{}:{path}", self.tools().display()));
        command.env("MACHINES", self.machines()).env("KRITAD", command_path("kritad"));
        let of_tests = |name: &String| name.starts_with("KRITA_") || name.starts_with("CARGO");
        for (name, _) in std::env::vars().filter(|(name, _)| of_tests(name)) {
            command.env_remove(name);
        }
        command
    }

    /// Applies the substitutions to text from the manual.
    pub fn substitute(&self, text: &str) -> String {
        self.words.iter().fold(text.to_owned(), |text, (written, meant)| text.replace(written, meant))
    }

    /// Runs a code block, asserts that it succeeds, and returns its stdout.
    pub fn type_in(&self, block: &str) -> String {
        let text = self.substitute(block);
        let limit = BLOCK_MAX.as_secs().to_string();
        // Stay in the test's process group, so that killing the test also kills the block.
        let mut shell =
            self.command(&["timeout", "--foreground", &limit, "bash", "-euo", "pipefail", "-c", &text]);
        let answer = run(&mut shell, b"");
        println!("{text}\n{}{}", answer.text(), answer.stderr);
        assert_eq!(answer.code, Some(0), "{text}\n{}{}", answer.text(), answer.stderr);
        answer.text()
    }
}

/// Reads a document by its path from the repository root.
pub fn document(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Returns the fenced code blocks of a Markdown text, in order. Each is a pair of the info string (the text after the
/// opening fence) and the code.
pub fn fences(text: &str) -> impl Iterator<Item = (&str, &str)> {
    // Opening and closing fences alternate, so every second part is a block.
    text.split("```").skip(1).step_by(2).map(|block| block.split_once('\n').expect("a block has lines"))
}

/// Returns the code blocks whose info string is one of `marks`, in order.
pub fn blocks(text: &str, marks: &[&str]) -> Vec<String> {
    let found: Vec<String> =
        fences(text).filter(|(mark, _)| marks.contains(mark)).map(|(_, code)| code.to_owned()).collect();
    assert!(!found.is_empty(), "no block is marked {marks:?}");
    found
}
