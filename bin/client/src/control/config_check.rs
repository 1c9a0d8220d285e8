//! `kritactl config check`: validates a node's configuration file. It runs `kritad --check`, so the result is the same
//! as at a node's start.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use crate::failure::{Failure, Result, refused};
use crate::output::Printer;

/// The server's executable.
const NODE: &str = "kritad";

/// Checks only the file. `KRITA_*` variables are removed, because this shell's environment is not the node's.
pub(super) fn check(file: &Path, print: &mut Printer<'_>) -> Result {
    let program =
        std::env::current_exe().ok().map(|own| own.with_file_name(NODE)).filter(|path| path.is_file());
    let mut command = Command::new(program.unwrap_or_else(|| PathBuf::from(NODE)));
    command.arg("--check").arg("--config").arg(file).env(krita_toolkit::CHECKS_FILE_ONLY, "1");
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("KRITA_")) {
        command.env_remove(name);
    }
    let checked = command.output().map_err(|error| {
        refused!("cannot run {NODE} to check the file: {error}. Install it next to this program or on PATH")
    })?;
    let found = String::from_utf8_lossy(&checked.stdout).into_owned();
    let name = file.display().to_string();
    if !checked.status.success() && found.is_empty() {
        let reason = String::from_utf8_lossy(&checked.stderr).trim().to_owned();
        return Err(Failure::Refused(reason.trim_start_matches("kritad: ").to_owned()));
    }
    print.result(
        |out| out.write_all(found.as_bytes()),
        || {
            let problems: Vec<Value> = found.lines().map(|line| problem(line, &name)).collect();
            json!({ "file": name, "valid": checked.status.success(), "found": problems })
        },
    )?;
    if checked.status.success() { Ok(()) } else { Err(refused!("{name} is refused")) }
}

/// Parses a line of the form "file:line:column: text", or a message without a position.
fn problem(line: &str, file: &str) -> Value {
    let placed = line.strip_prefix(file).and_then(|rest| rest.strip_prefix(':')).and_then(|rest| {
        let (row, rest) = rest.split_once(':')?;
        let (column, text) = rest.split_once(": ")?;
        Some(json!({ "line": row.parse::<u64>().ok()?, "column": column.parse::<u64>().ok()?, "message": text }))
    });
    placed.unwrap_or_else(|| json!({ "line": null, "column": null, "message": line }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn position_is_parsed_from_a_configuration_error() {
        let placed = problem("a/k.yaml:3:1: unknown key prot; did you mean port?", "a/k.yaml");
        assert_eq!((&placed["line"], &placed["column"]), (&json!(3), &json!(1)));
        assert_eq!(placed["message"], "unknown key prot; did you mean port?");
        let bare = problem("node_id is missing: set it", "a/k.yaml");
        assert_eq!((&bare["line"], &bare["message"]), (&Value::Null, &json!("node_id is missing: set it")));
    }
}
