//! The commands that generate shell completions and man pages.

use std::path::Path;

use clap::Command;
use clap_complete::Shell;
use krita_toolkit::documents;
use serde_json::json;

use crate::failure::{Failure, Result};
use crate::output::Printer;

/// Prints the completions of a command for a shell.
///
/// # Errors
/// The output cannot be written.
pub fn completions(command: Command, shell: Shell, print: &mut Printer<'_>) -> Result {
    let name = command.get_name().to_owned();
    let script = documents::completions(command, shell);
    if print.output() == crate::output::Output::Raw {
        return Ok(print.bytes(&script)?);
    }
    let text = String::from_utf8_lossy(&script).into_owned();
    Ok(print.result(
        |out| out.write_all(&script),
        || json!({ "command": name, "shell": shell.to_string(), "script": text }),
    )?)
}

/// Writes the man pages of a command and of its subcommands into a folder.
///
/// # Errors
/// A page cannot be written.
pub fn manual(command: Command, folder: &Path, print: &mut Printer<'_>) -> Result {
    for path in documents::manual(command, folder).map_err(Failure::Refused)? {
        let shown = path.display().to_string();
        print.item(|out| writeln!(out, "{shown}"), || json!({ "path": shown }))?;
    }
    Ok(print.end_list()?)
}
