//! TTLs on the command line: their flags and syntax, and the command `touch`.

use std::time::Duration;

use clap::Args;
use krita_proto::expiry::check_lease_ttl;
use kritaclient::{Error, Expiry, Touch, Written};

use super::arguments::{ConditionArguments, key_bytes};
use super::write::{settled, would};
use crate::connection::Target;
use crate::failure::{Failure, Result};
use crate::output::Printer;
use crate::print;

pub(super) const TOUCH_HELP: &str = "\
The key keeps its value and gets a new version. If it does not exist, the exit code is 3.

Examples:
  kritaclient touch session/x --ttl 30m
  kritaclient touch session/x --persist";

/// How a put sets the key's deadline.
#[derive(Args, Debug)]
pub struct ExpiryArguments {
    /// Expire the key after this long: seconds, or a duration such as 500ms, 1h30m or 7d.
    #[arg(long, value_name = "DURATION", allow_hyphen_values = true, value_parser = parse_ttl)]
    ttl: Option<Duration>,
    /// Keep the key's deadline. Without this or --ttl, a put removes it.
    #[arg(long, conflicts_with = "ttl")]
    keep_ttl: bool,
}

impl ExpiryArguments {
    pub(super) fn expiry(&self) -> Expiry {
        self.ttl.map_or(if self.keep_ttl { Expiry::Keep } else { Expiry::Never }, Expiry::After)
    }
}

/// The arguments of `touch`.
#[derive(Args, Debug)]
pub struct TouchArguments {
    /// The key.
    key: String,
    /// Expire the key this long from now: seconds, or a duration such as 500ms, 1h30m or 7d.
    #[arg(long, value_name = "DURATION", allow_hyphen_values = true, value_parser = parse_ttl)]
    #[arg(required_unless_present = "persist")]
    ttl: Option<Duration>,
    /// Remove the key's deadline.
    #[arg(long, conflicts_with = "ttl")]
    persist: bool,
    /// Decode the key from base64 (RFC 4648).
    #[arg(long)]
    base64: bool,
    #[command(flatten)]
    condition: ConditionArguments,
    /// Show what would be done; change nothing.
    #[arg(long)]
    dry_run: bool,
}

/// Changes a key's deadline.
pub(super) fn touch(arguments: &TouchArguments, target: &Target, print: &mut Printer<'_>) -> Result {
    let key = key_bytes(&arguments.key, arguments.base64)?;
    let mut touch = Touch::persist(key).condition(arguments.condition.condition(false));
    touch.ttl = arguments.ttl;
    if arguments.dry_run {
        return would(&format!("touch {}", arguments.key), touch.key, &touch.condition, target, print);
    }
    let client = target.client()?;
    let written = match client.touch_with(touch) {
        Err(error @ Error::UnknownOutcome(_)) => {
            Some(Written { version: settled(client, error)? }).filter(|written| written.version > 0)
        }
        ended => ended?,
    };
    Ok(print::written(print, written.ok_or(Failure::Absent)?)?)
}

/// Parses and validates the TTL of a key.
pub(super) fn parse_ttl(text: &str) -> Result<Duration, String> {
    let ttl = parse_duration(text)?;
    Expiry::After(ttl).check().map(|()| ttl).map_err(|error| error.detail().message.clone())
}

/// Parses and validates the TTL of a lock.
pub(super) fn parse_lease_ttl(text: &str) -> Result<Duration, String> {
    let ttl_ms = u64::try_from(parse_duration(text)?.as_millis()).unwrap_or(u64::MAX);
    check_lease_ttl(ttl_ms).map(|_| Duration::from_millis(ttl_ms)).map_err(|error| error.to_string())
}

/// Parses a number of seconds, or a duration with units. A number that is too large saturates.
pub(super) fn parse_duration(text: &str) -> Result<Duration, String> {
    let malformed = || "it must be a number of seconds, or a duration such as 500ms or 1h30m".to_owned();
    if text.starts_with('-') && !text.starts_with("--") {
        return Err("it must not be negative".to_owned());
    }
    if !text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') {
        return humantime::parse_duration(text).map_err(|_| malformed());
    }
    Ok(Duration::try_from_secs_f64(text.parse().map_err(|_| malformed())?).unwrap_or(Duration::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttl_is_parsed_as_seconds_or_as_a_duration_with_units() {
        let parsed = ["60", "0.5", "500ms", "1h30m", "7d"].map(|text| parse_ttl(text).unwrap().as_millis());
        assert_eq!(parsed, [60_000, 500, 500, 5_400_000, 604_800_000]);
    }

    #[test]
    fn invalid_ttl_is_rejected_with_a_reason() {
        for (texts, reason) in [
            (&["0", "0s"][..], "at least 1 ms"),
            (&["-1", "-5m"], "negative"),
            (&["1798272000", "31years", "99999999999999999999999999"], "not a point in time"),
            (&["", ".", "soon", "5x", "inf", "NaN", "true", "--if-absent"], "a duration such as"),
        ] {
            for text in texts {
                assert!(parse_ttl(text).unwrap_err().contains(reason), "{text}");
            }
        }
        assert!(parse_lease_ttl("99ms").is_err() && parse_lease_ttl("25h").is_err());
    }
}
