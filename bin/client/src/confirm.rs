//! Asks before something that cannot be undone: on a terminal only. A script says `--yes`.

use std::io::{self, BufRead, IsTerminal, Write};

use crate::failure::Failure;

/// Whether there is somebody to ask.
pub fn can_ask() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// The refusal where nobody can be asked.
pub fn nobody_to_ask(what: &str) -> Failure {
    Failure::Usage(format!(
        "{what}: cannot ask for confirmation without a terminal; confirm with --yes, or preview with --dry-run"
    ))
}

/// Asks for a name to be typed before `what` is done, which is worse than most things.
///
/// # Errors
/// Another name was typed, or there is nobody to ask.
pub fn confirm_by_name(what: &str, name: &str) -> Result<(), Failure> {
    if !can_ask() {
        let reason = format!("{what}: cannot ask for confirmation without a terminal; confirm with --name");
        return Err(Failure::Usage(reason));
    }
    let mut stderr = io::stderr();
    write!(stderr, "{what}. Type its name to confirm: ")?;
    stderr.flush()?;
    let mut answer = String::new();
    io::stdin().lock().read_line(&mut answer)?;
    if answer.trim() == name {
        Ok(())
    } else {
        Err(Failure::Refused("cancelled; nothing was changed".to_owned()))
    }
}

/// Asks whether `what` shall be done.
///
/// # Errors
/// It shall not, or there is nobody to ask.
pub fn confirm(what: &str) -> Result<(), Failure> {
    if !can_ask() {
        return Err(nobody_to_ask(what));
    }
    let mut stderr = io::stderr();
    write!(stderr, "{what}? [y/N] ")?;
    stderr.flush()?;
    let mut answer = String::new();
    io::stdin().lock().read_line(&mut answer)?;
    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Failure::Refused("cancelled; nothing was changed".to_owned())),
    }
}
