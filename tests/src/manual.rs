//! The manual whose examples a test runs: the current one, or that of the previous release, whose programs must keep
//! working. Each runner takes either. Those in other languages find the previous one through `KRITA_MANUAL`.

#![allow(clippy::disallowed_methods, reason = "it reads and copies real files")]

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::clients::succeed;
use crate::desk::{document, fences};
use crate::machine::TestDirectory;
use crate::release::{self, PREVIOUS};
use crate::seeds::environment;
use crate::source::root;

/// The variable that names a [`Manual::root`] to the tests of the clients. Without it, they use the source tree.
pub const VARIABLE: &str = "KRITA_MANUAL";

/// The examples of the previous release that no longer work, each with its upgrade step.
const EXCEPTIONS: &str = "tests/released/manual.yaml";

/// The pages, and the programs that they quote.
const PARTS: [&str; 5] = ["README.md", "docs", "tests/examples.md", "clients/go", "clients/java/examples"];

/// The pages of one release, by their paths in its source tree.
pub struct Manual {
    /// The previous release's pages. `None` for the current manual.
    copy: Option<TestDirectory>,
}

impl Manual {
    /// The manual in the source tree.
    pub const CURRENT: Self = Self { copy: None };

    /// Returns the previous release's manual, with the upgrade steps of its exceptions applied. `None` if git does not
    /// have that release; the reason is printed unless `KRITA_RELEASED=none`.
    ///
    /// # Panics
    /// If an exception does not name one place, or if the current manual shows that it is not needed.
    pub fn previous() -> Option<Self> {
        if environment("KRITA_RELEASED").is_some_and(|folder| folder == "none") {
            return None;
        }
        let (source, copy) = (release::source(PREVIOUS)?, TestDirectory::new("manual"));
        succeed(
            Command::new("cp").args(["-r", "--parents"]).args(PARTS).arg(copy.path()).current_dir(source),
        );
        let exceptions: Vec<BTreeMap<String, String>> =
            serde_saphyr::from_str(&document(EXCEPTIONS)).expect(EXCEPTIONS);
        for exception in &exceptions {
            assert!(exception.keys().eq(["new", "old", "page", "reason"]), "{EXCEPTIONS}: {exception:?}");
            let (page, old) = (&exception["page"], exception["old"].as_str());
            let path = copy.path().join(page);
            let text = fs::read_to_string(&path).expect(page);
            assert_eq!(text.matches(old).count(), 1, "{EXCEPTIONS}: {page} must have this once: {old}");
            let is_current = fs::read_to_string(root().join(page)).is_ok_and(|text| text.contains(old));
            assert!(!is_current, "{EXCEPTIONS}: {page} still shows this, so it needs no exception: {old}");
            fs::write(path, text.replace(old, &exception["new"])).expect("the copy is writable");
        }
        Some(Self { copy: Some(copy) })
    }

    /// Like [`Manual::previous`], but `None` also if the tests of the current manual already run the same examples.
    /// The arguments are those of [`Manual::examples`].
    pub fn previous_if_changed(paths: &[&str], marks: &[&str]) -> Option<Self> {
        Self::previous().filter(|it| it.examples(paths, marks) != Self::CURRENT.examples(paths, marks))
    }

    /// The directory that has `README.md` and `docs`.
    pub fn root(&self) -> PathBuf {
        self.copy.as_ref().map(TestDirectory::path).map_or_else(root, Path::to_owned)
    }

    /// Reads a page.
    ///
    /// # Panics
    /// If it does not exist.
    pub fn page(&self, path: &str) -> String {
        fs::read_to_string(self.root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
    }

    /// Returns the sorted paths of the pages in a folder, whose path ends with `/`. Any other path is one page.
    ///
    /// # Panics
    /// If the folder does not exist.
    pub fn pages(&self, path: &str) -> Vec<String> {
        if !path.ends_with('/') {
            return vec![path.to_owned()];
        }
        let entries = fs::read_dir(self.root().join(path)).expect(path);
        let mut pages: Vec<String> =
            entries.map(|entry| format!("{path}{}", entry.expect(path).file_name().display())).collect();
        pages.sort();
        pages
    }

    /// Returns the code blocks of these pages or folders whose info string is one of `marks`, in order.
    pub fn examples(&self, paths: &[&str], marks: &[&str]) -> Vec<String> {
        let text: String =
            paths.iter().flat_map(|path| self.pages(path)).map(|page| self.page(&page)).collect();
        fences(&text).filter(|(mark, _)| marks.contains(mark)).map(|(_, code)| code.to_owned()).collect()
    }
}
