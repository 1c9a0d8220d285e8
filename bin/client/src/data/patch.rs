//! `patch`: applies a JSON merge patch to one key.

use std::path::{Path, PathBuf};

use clap::Args;
use kritaclient::json::validate_patch;
use kritaclient::{Error, Patch, WriteOptions, Written};

use super::arguments::{ConditionArguments, key_bytes};
use super::write::{input_bytes, settled, would};
use crate::connection::Target;
use crate::failure::Failure;
use crate::note;
use crate::output::Printer;
use crate::print;

pub(super) const PATCH_HELP: &str = "\
The patch is a JSON merge patch (RFC 7396): objects are merged, null removes a field, and anything else replaces it. \
Other fields keep their exact text, the key keeps its TTL, and a missing key is created. If the stored value is not \
JSON, nothing changes and the exit code is 1. A patch that is not an object replaces the whole value, with a warning.

Examples:
  kritaclient patch pay/17 '{\"status\": \"paid\", \"reminder\": null}'
  kritaclient patch acct/ann --file change.json --if-version 41";

/// The second half of the warning that is printed if a patch is not a JSON object.
pub(super) const REPLACES_VALUE: &str = "is not a JSON object, so it replaces the whole value; to change fields, write \
                                         an object such as {\"status\": \"paid\"}";

/// The arguments of `patch`.
#[derive(Args, Debug)]
pub struct PatchArguments {
    /// The key.
    key: String,
    /// The patch, or `-` to read it from stdin.
    #[arg(required_unless_present = "file")]
    patch: Option<String>,
    /// Read the patch from a file.
    #[arg(long, value_name = "FILE", conflicts_with = "patch")]
    file: Option<PathBuf>,
    /// Decode the key from base64 (RFC 4648).
    #[arg(long)]
    base64: bool,
    #[command(flatten)]
    condition: ConditionArguments,
    /// Show what would be done; change nothing.
    #[arg(long)]
    dry_run: bool,
}

impl PatchArguments {
    /// The file and the argument that can supply the patch. Only one of them is used.
    pub(super) fn input(&self) -> (Option<&Path>, Option<&str>) {
        (self.file.as_deref(), self.patch.as_deref())
    }
}

/// Runs `kritaclient patch`.
pub(super) fn run(
    arguments: &PatchArguments,
    target: &Target,
    print: &mut Printer<'_>,
) -> Result<(), Failure> {
    let key = key_bytes(&arguments.key, arguments.base64)?;
    let patch = input_bytes(arguments.input())?;
    validate_patch(&patch)
        .map_err(|error| Failure::syntax("patch", &String::from_utf8_lossy(&patch), &error))?;
    if Patch::new(key.clone(), patch.clone()).replaces_value() {
        note::say(format_args!("warning: the patch {REPLACES_VALUE}"));
    }
    let condition = arguments.condition.condition(false);
    let client = target.client()?;
    if arguments.dry_run {
        let current = client.get(key.clone())?;
        let value = Patch::new(key.clone(), patch).apply(current.as_ref().map(|entry| &entry.value[..]))?;
        let what = format!("set {} to {}", arguments.key, crate::output::shown(&value));
        return would(&what, key, &condition, target, print);
    }
    let written = match client.patch_with(key, patch, WriteOptions::from(condition)) {
        Err(error @ Error::UnknownOutcome(_)) => Written { version: settled(client, error)? },
        ended => ended?,
    };
    Ok(print::written(print, written)?)
}
