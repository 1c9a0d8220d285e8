//! Asks for confirmation before an irreversible action. This needs a terminal; scripts pass `--yes`.

use std::io::{self, IsTerminal, Write};

use crate::failure::{Failure, Result};

/// Whether stdin and stderr are terminals, so that the user can be prompted.
pub fn can_ask() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// The error for an action that needs confirmation when there is no terminal.
pub fn terminal_required(what: &str) -> Failure {
    Failure::Usage(format!(
        "{what}: cannot ask for confirmation without a terminal; confirm with --yes, or preview with --dry-run"
    ))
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

/// Asks the user to confirm `what` with yes or no.
///
/// # Errors
/// The user declined, or there is no terminal.
pub fn confirm(what: &str) -> Result {
    if !can_ask() {
        return Err(terminal_required(what));
    }
    ask(&format!("{what}? [y/N] "), |answer| matches!(&*answer.to_lowercase(), "y" | "yes"))
}

fn ask(question: &str, confirms: impl Fn(&str) -> bool) -> Result {
    io::stderr().write_all(question.as_bytes())?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    confirms(answer.trim()).then_some(()).ok_or(Failure::Refused("cancelled; nothing was changed".to_owned()))
}
