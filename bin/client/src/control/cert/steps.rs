//! Plans a command's file changes before anything is written, and then applies them.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::json;

use crate::confirm::Consent;
use crate::failure::{Result, refused};
use crate::output::Printer;
use crate::save::{self, Secrecy};

/// A change to a file.
enum Change {
    /// Creates the file, which must not exist.
    Make(String, Secrecy),
    Replace(String, Secrecy),
    Remove,
}

/// A planned change to one file.
struct Step {
    path: PathBuf,
    change: Change,
    /// A remark for the output; may be empty.
    about: String,
}

/// File changes, in the order in which they are applied.
#[derive(Default)]
pub(super) struct Steps(Vec<Step>);

impl Steps {
    fn push(&mut self, path: &Path, change: Change, about: &str) {
        self.0.push(Step { path: path.to_owned(), change, about: about.to_owned() });
    }

    pub(super) fn make(&mut self, path: &Path, text: &str, secrecy: Secrecy, about: &str) {
        self.push(path, Change::Make(text.to_owned(), secrecy), about);
    }

    pub(super) fn replace(&mut self, path: &Path, text: &str, secrecy: Secrecy, about: &str) {
        self.push(path, Change::Replace(text.to_owned(), secrecy), about);
    }

    pub(super) fn remove(&mut self, path: &Path, about: &str) {
        self.push(path, Change::Remove, about);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Applies and prints each change. Asks for confirmation first if a file is replaced or removed. Returns false in a
    /// dry run.
    pub(super) fn apply(self, confirmation: Consent, print: &mut Printer<'_>) -> Result<bool> {
        let is_made = |step: &&Step| matches!(step.change, Change::Make(..));
        if let Some(step) = self.0.iter().filter(is_made).find(|step| step.path.exists()) {
            return Err(refused!(
                "{} already exists and was not changed: choose another directory, or use `kritactl cert renew`",
                step.path.display()
            ));
        }
        let changed = self.0.iter().filter(|step| !is_made(step));
        let names: Vec<String> = changed.map(|step| step.path.display().to_string()).collect();
        if !names.is_empty() {
            let files = if names.len() == 1 { "file" } else { "files" };
            confirmation.ask(&format!("change {} {files}: {}", names.len(), names.join(", ")))?;
        }
        for step in &self.0 {
            if !confirmation.dry_run {
                step.apply()?;
            }
            step.print(confirmation.dry_run, print)?;
        }
        print.end_list()?;
        Ok(!confirmation.dry_run)
    }
}

impl Step {
    fn apply(&self) -> Result {
        if let (Change::Make(..), Some(folder)) = (&self.change, self.path.parent()) {
            fs::create_dir_all(folder)
                .map_err(|error| refused!("cannot create the directory {}: {error}", folder.display()))?;
        }
        let done = match &self.change {
            Change::Make(text, secrecy) => save::create(&self.path, text, *secrecy),
            Change::Replace(text, secrecy) => save::replace(&self.path, text, *secrecy),
            Change::Remove => fs::remove_file(&self.path),
        };
        done.map_err(|error| refused!("cannot write {}: {error}", self.path.display()))
    }

    fn print(&self, is_dry: bool, print: &mut Printer<'_>) -> std::io::Result<()> {
        let (would, did) = match self.change {
            Change::Make(..) => ("make", "made"),
            Change::Replace(..) => ("replace", "replaced"),
            Change::Remove => ("remove", "removed"),
        };
        let verb = if is_dry { format!("would {would}") } else { did.to_owned() };
        let path = self.path.display().to_string();
        let about = if self.about.is_empty() { String::new() } else { format!("  {}", self.about) };
        print.item(
            |out| writeln!(out, "{verb:9} {path}{about}"),
            || json!({ "file": path, "change": would, "dry_run": is_dry, "about": self.about }),
        )
    }
}
