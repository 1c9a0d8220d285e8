//! `put`, `add` and `delete` of one key.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use bytes::Bytes;
use krita_proto::cells::Cells;
use krita_proto::counter::{self, Addition};
use krita_proto::routing::VALUE_BYTES_MAX;
use krita_toolkit::chunks::OutcomeResolver;
use kritaclient::blocking::Client;
use kritaclient::{
    Add, Added, BatchOperation, Condition, Deleted, Entry, Error, ExpiringPut, Operation, WriteOptions,
    Written,
};

use super::arguments::{AddArguments, DeleteArguments, PutArguments, key_bytes};
use super::{condition_failed, idempotency};
use crate::connection::Target;
use crate::failure::{Failure, Result, refused};
use crate::note;
use crate::output::Printer;
use crate::print;

/// Sets a key.
pub(super) fn put(put: &PutArguments, target: &Target, print: &mut Printer<'_>) -> Result {
    let key = key_bytes(&put.key, put.base64)?;
    let value = input_bytes(put.input())?;
    check_cell(&key, &value)?;
    let options = WriteOptions { condition: put.condition.condition(put.if_absent), timeout: None };
    if put.dry_run {
        let what = format!("put {} bytes under {}", value.len(), put.key);
        return would(&what, key, &options.condition, target, print);
    }
    if let Some(value) = put.value.as_deref().filter(|value| looks_like_a_flag(value)) {
        note::say(format_args!("note: {value} is treated as the value, not as a flag"));
    }
    if let Some(once) = put.idempotency.key() {
        let put = ExpiringPut::new(key, value, put.expiry.expiry()).condition(options.condition);
        return idempotency::write(once, BatchOperation::Put(put), target, print);
    }
    let client = target.client()?;
    let written = match client.put_expiring_with(key, value, put.expiry.expiry(), options) {
        Err(error @ Error::UnknownOutcome(_)) => Written { version: settled(client, error)? },
        ended => ended?,
    };
    Ok(print::written(print, written)?)
}

/// Refuses a value that would make the total of a spread counter unreadable. Nodes accept it, because a backup can
/// have such a key, and must stay restorable.
pub(super) fn check_cell(key: &[u8], value: &[u8]) -> Result {
    if Cells::of_cell(key).is_some() && counter::parse(value).is_none() {
        return Err(Failure::Usage("the cell of a spread counter must be a 64-bit integer".to_owned()));
    }
    Ok(())
}

/// Whether a value looks like a misspelled flag. It is still stored, because any text is a valid value.
fn looks_like_a_flag(value: &str) -> bool {
    let name = value.strip_prefix("--").and_then(|rest| rest.split('=').next()).unwrap_or_default();
    name.starts_with(|letter: char| letter.is_ascii_lowercase())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}

/// Adds to an integer.
pub(super) fn add(arguments: &AddArguments, target: &Target, print: &mut Printer<'_>) -> Result {
    let AddArguments { delta, at_least, at_most, .. } = *arguments;
    let key = key_bytes(&arguments.key, arguments.base64)?;
    if at_least.zip(at_most).is_some_and(|(at_least, at_most)| at_least > at_most) {
        return Err(Failure::Usage("--at-least must not be greater than --at-most".to_owned()));
    }
    let client = target.client()?;
    if arguments.dry_run {
        let current = client.get(key.clone())?;
        let sum =
            Addition::new(delta, at_least, at_most).apply_to_value(current.as_ref().map(|it| &it.value[..]));
        let sum = sum.map_err(|error| Error::new(error.code(), error.message(&key)))?;
        let what = format!("set {} to {sum}", arguments.key);
        return Ok(print::would(print, &what, current.map_or(0, |entry| entry.version))?);
    }
    let mut add = Add::new(key, delta);
    (add.at_least, add.at_most, add.return_value) = (at_least, at_most, !arguments.no_value);
    add.ttl = arguments.ttl;
    if let Some(once) = arguments.idempotency.key() {
        add.return_value = false;
        return idempotency::write(once, BatchOperation::Add(add), target, print);
    }
    let added = match client.add_with(add) {
        Err(error @ Error::UnknownOutcome(_)) => {
            let version = settled(client, error)?;
            note::say("note: the add was applied, but the response with its sum was lost");
            Added { value: None, version }
        }
        ended => ended?,
    };
    Ok(print::added(print, added)?)
}

/// Removes a key.
pub(super) fn delete(delete: &DeleteArguments, target: &Target, print: &mut Printer<'_>) -> Result {
    let name = delete.key.as_deref().unwrap_or_default();
    let key = key_bytes(name, delete.base64)?;
    let options = WriteOptions { condition: delete.condition.condition(false), timeout: None };
    if delete.consent.dry_run {
        return would(&format!("delete {name}"), key, &options.condition, target, print);
    }
    if let Some(once) = delete.idempotency.key() {
        let delete = Operation::Delete { key, condition: options.condition };
        return idempotency::write(once, BatchOperation::Basic(delete), target, print);
    }
    let client = target.client()?;
    let deleted = match client.delete_with(key, options) {
        Err(error @ Error::UnknownOutcome(_)) => {
            let version = settled(client, error)?;
            Deleted { existed: version > 0, version }
        }
        ended => ended?,
    };
    Ok(print::deleted(print, deleted)?)
}

/// Resolves a write with an unknown outcome. Returns its version, or an error that says it was not applied. The outcome
/// stays unknown only if no node responds in time.
pub(super) fn settled(client: &Client, error: Error) -> Result<u64> {
    Ok(OutcomeResolver::new(client).outcome(error)?)
}

/// Prints what a write would do, or fails if its condition does not hold.
pub(super) fn would(
    what: &str,
    key: Bytes,
    condition: &Condition,
    target: &Target,
    print: &mut Printer<'_>,
) -> Result {
    let current = target.client()?.get(key)?;
    let version = current.as_ref().map_or(0, |entry| entry.version);
    if !holds(condition, current.as_ref()) {
        let message = format!("would not {what}: the condition fails (the key has version {version})");
        return Err(condition_failed(message, version));
    }
    Ok(print::would(print, what, version)?)
}

fn holds(condition: &Condition, current: Option<&Entry>) -> bool {
    match condition {
        Condition::None => true,
        Condition::IfVersion(version) => *version == current.map_or(0, |entry| entry.version),
        Condition::IfValue(value) => current.is_some_and(|entry| entry.value == *value),
    }
}

/// Returns the value from the argument, or else the contents of the file or of stdin.
pub(super) fn input_bytes((file, value): (Option<&Path>, Option<&str>)) -> Result<Bytes> {
    match (file, value.unwrap_or_default()) {
        (Some(path), _) => Ok(read_bounded(open(path)?)?),
        (None, "-") => Ok(read_bounded(io::stdin().lock())?),
        (None, value) => Ok(value.to_owned().into()),
    }
}

fn read_bounded(from: impl Read) -> io::Result<Bytes> {
    let mut bytes = Vec::new();
    // Read one byte beyond the limit, so that the client library rejects an oversized value.
    from.take(VALUE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    Ok(bytes.into())
}

/// Opens a file that was named on the command line.
pub(super) fn open(path: &Path) -> Result<File> {
    File::open(path).map_err(|error| refused!("cannot read {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cell_takes_only_a_counter() {
        assert!(check_cell(b"fees{~1}", b"1.0").is_err());
        assert!(check_cell(b"fees{~1}", b"-7").is_ok() && check_cell(b"fees", b"1.0").is_ok());
    }

    #[test]
    fn dry_run_evaluates_conditions_like_a_node() {
        let entry = Entry { value: "v".into(), version: 7 };
        for (condition, with_entry, without) in [
            (Condition::None, true, true),
            (Condition::IfVersion(7), true, false),
            (Condition::IfVersion(0), false, true),
            (Condition::IfValue("v".into()), true, false),
            (Condition::IfValue("w".into()), false, false),
        ] {
            assert_eq!(holds(&condition, Some(&entry)), with_entry, "{condition:?}");
            assert_eq!(holds(&condition, None), without, "{condition:?}");
        }
    }
}
