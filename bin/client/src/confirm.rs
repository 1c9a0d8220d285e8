//! The safeguards that all commands share: consent to a destructive action, and the spelling of "all keys".

use std::io::{self, IsTerminal, Write};

use crate::failure::{Failure, Result};

/// The prefix argument that selects all keys. An empty one does not, because it is usually an unset variable.
pub const ALL_KEYS: &str = ":all:";

/// The flags of every destructive command.
#[derive(clap::Args, Clone, Copy, Debug)]
pub struct Consent {
    /// Do not ask for confirmation.
    #[arg(short, long)]
    pub yes: bool,
    /// Show what would be done; change nothing.
    #[arg(long)]
    pub dry_run: bool,
}

impl Consent {
    /// Whether [`Self::ask`] needs an answer from the user.
    pub fn is_missing(self) -> bool {
        !self.yes && !self.dry_run
    }

    /// Asks the user to confirm `what`, unless a flag was given. In a dry run, the caller must still change nothing.
    ///
    /// # Errors
    /// The user declined, or there is no terminal.
    pub fn ask(self, what: &str) -> Result {
        self.check_terminal(what)?;
        if !self.is_missing() {
            return Ok(());
        }
        ask(&format!("{what}? [y/N] "), |answer| matches!(&*answer.to_lowercase(), "y" | "yes"))
    }

    /// Lets a command fail before it spends time on preparing its question.
    ///
    /// # Errors
    /// [`Self::ask`] would need a terminal, and there is none.
    pub fn check_terminal(self, what: &str) -> Result {
        if self.is_missing() && !can_ask() {
            return Err(Failure::Usage(format!(
                "{what}: cannot ask for confirmation without a terminal; confirm with --yes, or preview with --dry-run"
            )));
        }
        Ok(())
    }
}

/// Parses a prefix argument. [`ALL_KEYS`] becomes the empty prefix.
pub(crate) fn parse_prefix(text: &str) -> Result<String, String> {
    match text {
        "" => Err(format!("a prefix must not be empty; for all keys, write {ALL_KEYS}")),
        ALL_KEYS => Ok(String::new()),
        _ => Ok(text.to_owned()),
    }
}

fn can_ask() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Asks the user to confirm `what` by typing `name`. Used for the most dangerous actions.
///
/// # Errors
/// The user typed another name, or there is no terminal.
pub fn confirm_by_name(what: &str, name: &str) -> Result {
    if !can_ask() {
        let reason = format!("{what}: cannot ask for confirmation without a terminal; confirm with --name");
        return Err(Failure::Usage(reason));
    }
    ask(&format!("{what}. Type its name to confirm: "), |answer| answer == name)
}

fn ask(question: &str, confirms: impl Fn(&str) -> bool) -> Result {
    io::stderr().write_all(question.as_bytes())?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    confirms(answer.trim()).then_some(()).ok_or(Failure::Refused("cancelled; nothing was changed".to_owned()))
}
