//! A person's desk, at which the commands of documents are typed as they stand: an empty folder, a shell, and Krita's
//! programs on the PATH. Stand-ins for other tools may lie before them.

#![allow(clippy::disallowed_methods, reason = "the desk's commands are real processes")]

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use krita_tests::process::{TestDirectory, command_path, run};
use krita_tests::source::root;

/// All of a block's commands; on a busy machine a node may take a while.
const BLOCK_MAX: Duration = Duration::from_secs(180);

/// The folder of one desk, and how to get there.
pub(crate) struct Desk {
    pub(crate) folder: TestDirectory,
    /// Words of the documents that are others here, such as names of machines.
    pub(crate) words: Vec<(String, String)>,
    /// What stands before each shell's command, such as the way into a network of its own.
    pub(crate) way_in: Vec<String>,
}

impl Desk {
    pub(crate) fn new(name: &str) -> Self {
        let desk = Self { folder: TestDirectory::new(name), words: Vec::new(), way_in: Vec::new() };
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

    /// Where machines other than the desk keep what is theirs.
    pub(crate) fn machines(&self) -> PathBuf {
        self.folder.path().join("machines")
    }

    /// Puts a stand-in before the desk's tools.
    pub(crate) fn tool(&self, name: &str, text: &str) {
        let path = self.tools().join(name);
        // There may be none yet.
        let _ = fs::remove_file(&path);
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    }

    /// A command in the desk's folder, with a user's variables and not with a test's.
    pub(crate) fn command(&self, words: &[&str]) -> Command {
        let mut all = self.way_in.iter().map(String::as_str).chain(words.iter().copied());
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

    /// A document's text with the words that hold here.
    pub(crate) fn here(&self, text: &str) -> String {
        self.words.iter().fold(text.to_owned(), |text, (written, meant)| text.replace(written, meant))
    }

    /// Runs a whole block, which must go well. Returns what it printed.
    pub(crate) fn type_in(&self, block: &str) -> String {
        let text = self.here(block);
        let limit = BLOCK_MAX.as_secs().to_string();
        // In this test's own group, so that what ends the test ends the block, too.
        let mut shell =
            self.command(&["timeout", "--foreground", &limit, "bash", "-euo", "pipefail", "-c", &text]);
        let answer = run(&mut shell, b"");
        println!("{text}\n{}{}", answer.text(), answer.stderr);
        assert_eq!(answer.code, Some(0), "{text}\n{}{}", answer.text(), answer.stderr);
        answer.text()
    }
}

/// A document of the project.
pub(crate) fn document(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// The fenced code blocks of a Markdown text, in order: the mark after the opening fence, and the code.
pub(crate) fn fences(text: &str) -> impl Iterator<Item = (&str, &str)> {
    // Fences open and close in turn, so every second part is a block.
    text.split("```").skip(1).step_by(2).map(|block| block.split_once('\n').expect("a block has lines"))
}

/// The blocks of a text that have one of these marks, in order.
pub(crate) fn blocks(text: &str, marks: &[&str]) -> Vec<String> {
    let found: Vec<String> =
        fences(text).filter(|(mark, _)| marks.contains(mark)).map(|(_, code)| code.to_owned()).collect();
    assert!(!found.is_empty(), "no block is marked {marks:?}");
    found
}
