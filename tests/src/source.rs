//! The project's own files, as the layer and tidy tests read them.

#![allow(clippy::disallowed_methods, reason = "these tests look at the real source tree")]

use std::fs;
use std::path::{Path, PathBuf};

/// One text file of the project.
#[derive(Clone, Debug)]
pub struct SourceFile {
    /// Its path from the root of the project, with `/` between the parts.
    pub path: String,
    /// Its content.
    pub text: String,
}

/// The root of the project.
pub fn root() -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("this crate is in the workspace");
    root.to_owned()
}

/// The output directory of this test's cargo profile, such as `target/debug`.
///
/// # Panics
/// If cargo did not build this test.
pub fn profile() -> PathBuf {
    let test = std::env::current_exe().expect("a running program has a path");
    test.ancestors().nth(5).expect("a test is in target/<profile>/build/<package>/<hash>/out").to_owned()
}

/// Cargo's target directory, where tests also cache their downloads.
///
/// # Panics
/// If cargo did not build this test.
pub fn target() -> PathBuf {
    profile().parent().expect("a profile has a folder in the target folder").to_owned()
}

/// Returns the project's text files whose names end in one of `endings`, sorted by path. Skips build output, generated
/// code and hidden files, except for `.ci`, `.cargo` and `.github`.
pub fn files(endings: &[&str]) -> Vec<SourceFile> {
    let root = root();
    let mut paths = Vec::new();
    collect(&root, &mut paths);
    paths.sort();
    let relative = |path: PathBuf| {
        let path = path.strip_prefix(&root).expect("found below the root").to_owned();
        path.to_str().expect("names in the project are plain").to_owned()
    };
    let mut files = Vec::new();
    for path in paths.into_iter().filter(|path| endings.iter().any(|ending| ends_in(path, ending))) {
        match fs::read_to_string(&path) {
            Ok(text) => files.push(SourceFile { path: relative(path), text }),
            Err(error) => panic!("{} is not readable as text: {error}", path.display()),
        }
    }
    files
}

fn ends_in(path: &Path, ending: &str) -> bool {
    path.to_str().is_some_and(|path| path.ends_with(ending))
}

fn collect(directory: &Path, paths: &mut Vec<PathBuf>) {
    let entries = fs::read_dir(directory).unwrap_or_else(|error| panic!("{}: {error}", directory.display()));
    for entry in entries {
        let entry = entry.expect("the tree does not change while it is read");
        let (path, name) = (entry.path(), entry.file_name());
        let name = name.to_string_lossy();
        let kept_hidden = [".ci", ".cargo", ".github"].contains(&&*name);
        let built = ["target", "__pycache__", "krita-data", "node_modules", "generated"].contains(&&*name);
        if (name.starts_with('.') && !kept_hidden) || built {
            continue;
        }
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            collect(&path, paths);
        } else {
            paths.push(path);
        }
    }
}

impl SourceFile {
    /// Whether the whole file is test code: an integration test, or a separate file with unit tests or their helpers.
    pub fn is_test(&self) -> bool {
        self.path.starts_with("tests/")
            || self.path.contains("/tests/")
            || self.path.ends_with("/tests.rs")
            || self.path.ends_with("_tests.rs")
            || self.path.ends_with("/testing.rs")
            || self.path.starts_with("node/features/src/transaction/scripts/")
            || self.path == "node/features/src/changes/history/manual_transfer.rs"
    }

    /// The lines (numbered from 1) before the unit tests that end the file.
    pub fn lines_before_tests(&self) -> Vec<(usize, &str)> {
        let lines: Vec<&str> = self.text.lines().collect();
        let starts_tests = |position: &usize| {
            lines[*position].trim() == "#[cfg(test)]"
                && lines.get(position + 1).is_some_and(|next| next.starts_with("mod ") && next.ends_with('{'))
        };
        let end = (0..lines.len()).find(starts_tests).unwrap_or(lines.len());
        (1..).zip(lines[..end].iter().copied()).collect()
    }

    /// The numbered lines before the unit tests, without comments and string literals. Empty for a test file.
    pub fn product_code(&self) -> Vec<(usize, String)> {
        if self.is_test() {
            return Vec::new();
        }
        self.lines_before_tests().into_iter().map(|(number, line)| (number, code(line))).collect()
    }

    /// The numbered lines of the whole file, without comments and string literals.
    pub fn code(&self) -> Vec<(usize, String)> {
        (1..).zip(self.text.lines().map(code)).collect()
    }
}

/// Strips the comment and string literals from a line. Multi-line strings are treated as code.
fn code(line: &str) -> String {
    let mut code = String::with_capacity(line.len());
    let mut characters = line.chars().peekable();
    let mut quoted = false;
    while let Some(character) = characters.next() {
        match character {
            '\\' if quoted => drop(characters.next()),
            '"' => quoted = !quoted,
            '/' if !quoted && characters.peek() == Some(&'/') => break,
            '\'' if !quoted && characters.peek() == Some(&'"') => drop(characters.next()),
            _ if quoted => {}
            _ => code.push(character),
        }
    }
    code
}

/// Whether `line` contains `word` as a whole identifier.
pub fn names(line: &str, word: &str) -> bool {
    let part_of_name =
        |character: Option<char>| character.is_some_and(|it| it.is_alphanumeric() || it == '_');
    line.match_indices(word).any(|(at, _)| {
        !part_of_name(line[..at].chars().next_back()) && !part_of_name(line[at + word.len()..].chars().next())
    })
}

/// Fails with all findings at once.
///
/// # Panics
/// If there are findings.
#[track_caller]
pub fn assert_none(findings: &[String]) {
    assert!(findings.is_empty(), "\n{}\n({} findings)", findings.join("\n"), findings.len());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_and_strings_are_stripped() {
        assert_eq!(code("let x = \"a // b\"; // c"), "let x = ; ");
        assert_eq!(code("f('\"', y) // \"z"), "f(', y) ");
        assert_eq!(code("\"\\\"unsafe\" + a"), " + a");
    }

    #[test]
    fn identifier_search_matches_only_whole_identifiers() {
        assert!(names("unsafe {", "unsafe") && names("(unsafe)", "unsafe"));
        assert!(!names("unsafe_code", "unsafe") && !names("not_unsafe", "unsafe"));
    }

    #[test]
    fn product_code_ends_at_the_inline_test_module() {
        let text = "//! x\nfn f() {}\n#[cfg(test)]\nmod tests {\n}\n".to_owned();
        let file = SourceFile { path: "net/src/x.rs".into(), text };
        assert_eq!(file.lines_before_tests().len(), 2);
        let text = "#[cfg(test)]\nmod tests;\nfn f() {}\n".to_owned();
        assert_eq!(SourceFile { path: "net/src/x.rs".into(), text }.product_code().len(), 3);
    }
}
