//! `patch`: applies a JSON merge patch to one key.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use kritaclient::json::{Increments, validate_patch};
use kritaclient::{Error, ErrorCode, Patch, Written};

use super::arguments::{ConditionArguments, key_bytes};
use super::expiry::parse_ttl;
use super::write::{input_bytes, settled, would};
use crate::connection::Target;
use crate::failure::{Failure, Result};
use crate::output::Printer;
use crate::print;

pub(super) const PATCH_HELP: &str = "\
The patch is a JSON merge patch (RFC 7396): objects are merged, null removes a field, and anything else replaces it. \
Other fields keep their exact text, and by default the key keeps its TTL. If the key is missing, the stored \
value is not JSON or an increment fails, nothing changes and the exit code is 1. \
The patch must be an object.

Examples:
  kritaclient patch pay/17 '{\"status\": \"paid\", \"reminder\": null}'
  kritaclient patch session/4 '{\"seen\": true}' --create --ttl 30m
  kritaclient patch item/7 --increment stock=-1,at_least=0 --increment sold=1
  kritaclient patch acct/ann --file change.json --if-version 41";

/// The arguments of `patch`.
#[derive(Args, Debug)]
pub struct PatchArguments {
    /// The key.
    key: String,
    /// The patch, or `-` to read it from stdin.
    #[arg(required_unless_present_any = ["file", "increment"])]
    patch: Option<String>,
    /// Read the patch from a file.
    #[arg(long, value_name = "FILE", conflicts_with = "patch")]
    file: Option<PathBuf>,
    /// Add to a numeric field, exactly: FIELD=DELTA, optionally followed by `,at_least=N` and `,at_most=N`. Repeatable.
    #[arg(long, value_name = "FIELD=DELTA")]
    increment: Vec<String>,
    /// Expire the key after this time, such as 30s or 1h.
    #[arg(long, value_name = "DURATION", value_parser = parse_ttl)]
    ttl: Option<Duration>,
    /// Create the key if it is missing.
    #[arg(long)]
    create: bool,
    /// Fail if the key is missing, which is the default.
    #[arg(long, conflicts_with = "create")]
    if_exists: bool,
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
        (self.file.as_deref(), self.patch.as_deref().or(self.file.is_none().then_some("{}")))
    }
}

/// Runs `kritaclient patch`.
pub(super) fn run(arguments: &PatchArguments, target: &Target, print: &mut Printer<'_>) -> Result {
    let key = key_bytes(&arguments.key, arguments.base64)?;
    let patch = input_bytes(arguments.input())?;
    validate_patch(&patch)
        .map_err(|error| Failure::syntax("patch", &String::from_utf8_lossy(&patch), &error))?;
    let mut patch = Patch::new(key, patch).condition(arguments.condition.condition(false));
    (patch.if_exists, patch.ttl) = (arguments.if_exists || !arguments.create, arguments.ttl);
    for text in &arguments.increment {
        let increments =
            Increments::parse(text).map_err(|error| Failure::syntax("increment", text, &error))?;
        patch.increments.extend(increments.into_vec());
    }
    let client = target.client()?;
    if arguments.dry_run {
        let current = client.get(patch.key.clone())?;
        if patch.requires_key() && current.is_none() {
            let message = format!("would not patch {}: the key does not exist", arguments.key);
            return Err(Error::new(ErrorCode::ConditionFailed, message).into());
        }
        let value = patch.apply(current.as_ref().map(|entry| &entry.value[..]))?;
        let what = format!("set {} to {}", arguments.key, crate::output::shown(&value));
        return would(&what, patch.key, &patch.condition, target, print);
    }
    let written = match client.apply_patch(patch) {
        Err(error @ Error::UnknownOutcome(_)) => Written { version: settled(client, error)? },
        ended => ended?,
    };
    Ok(print::written(print, written)?)
}
