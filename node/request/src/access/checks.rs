//! Checks a token's permissions for a key, a range or the whole cluster, and words the denials. The authorizer decides
//! which of these checks a request needs.

use krita_node_failure::Failure;
use krita_node_metadata::Rights;
use krita_node_metadata::permissions::Permissions;
use krita_proto::error::ErrorCode;
use krita_proto::queue_keys::is_queue_key;

use crate::operation::KeyAccess;

/// The most bytes of a key that a denial quotes.
const QUOTED_BYTES_MAX: usize = 200;

/// Checks one operation of a batch; the error names its index.
pub(super) fn check_operation(
    permissions: &Permissions,
    index: usize,
    access: KeyAccess<'_>,
) -> Result<(), Failure> {
    check_access(permissions, access)
        .map_err(|failure| Failure { operation: u32::try_from(index).unwrap_or(u32::MAX), ..failure })
}

pub(super) fn check_access(permissions: &Permissions, access: KeyAccess<'_>) -> Result<(), Failure> {
    let KeyAccess { kind, key, range_end, reveals_value, only_creates, .. } = access;
    // A new key in a queue can change what happens to its other jobs.
    if only_creates && permissions.may(Rights::CREATE, key) && !is_queue_key(key) {
        return Ok(());
    }
    let required = kind.permission().expect("an operation on keys requires a permission");
    let check = |required| match range_end {
        Some(end) => check_range(permissions, required, key, end),
        None => check_key(permissions, required, key),
    };
    check(required)?;
    if reveals_value { check(Rights::READ) } else { Ok(()) }
}

fn check_key(permissions: &Permissions, required: Rights, key: &[u8]) -> Result<(), Failure> {
    if permissions.may(required, key) {
        return Ok(());
    }
    let failure = match required {
        Rights::WRITE if permissions.may(Rights::CREATE, key) => Failure::new(
            ErrorCode::PermissionDenied,
            "this token may only create this key: use a put with if_version 0 and no TTL",
        ),
        Rights::READ => denied("read this key", permissions, required),
        _ => denied("write this key", permissions, required),
    };
    Err(lacking(failure, required, &quoted(key)))
}

pub(super) fn check_range(
    permissions: &Permissions,
    required: Rights,
    start: &[u8],
    end: &[u8],
) -> Result<(), Failure> {
    if permissions.may_range(required, start, end) {
        return Ok(());
    }
    let action = if required == Rights::READ { "list all of these keys" } else { "write all of these keys" };
    let keys = match (start, end) {
        ([], []) => "all keys".to_owned(),
        (_, []) => format!("the keys from {}", quoted(start)),
        (_, _) => format!("the keys from {} to {}", quoted(start), quoted(end)),
    };
    Err(lacking(denied(action, permissions, required), required, &keys))
}

/// Names the missing permission and its keys. A client may have added a key that the application has never seen.
fn lacking(failure: Failure, required: Rights, keys: &str) -> Failure {
    let message = format!("{}; it lacks the {} permission on {keys}", failure.message, verb_of(required));
    Failure { message, ..failure }
}

/// Quotes the start of a key. Semicolons are escaped, so that no key can spell the message by which released clients
/// recognize a read-only cluster.
fn quoted(key: &[u8]) -> String {
    let shown = String::from_utf8_lossy(&key[..key.len().min(QUOTED_BYTES_MAX)]);
    let omission = if key.len() > QUOTED_BYTES_MAX { "..." } else { "" };
    format!("{shown:?}{omission}").replace(';', "\\x3b")
}

/// Requires a permission on at least one prefix.
pub(super) fn check_somewhere(
    permissions: &Permissions,
    required: Rights,
    action: &str,
) -> Result<(), Failure> {
    permissions.with(required).next().map(drop).ok_or_else(|| denied(action, permissions, required))
}

pub(super) fn check_everywhere(permissions: &Permissions, required: Rights) -> Result<(), Failure> {
    if permissions.may_everywhere(required) {
        return Ok(());
    }
    let message = match required {
        Rights::MONITOR => "this token may not view the cluster's status: it lacks the monitor permission",
        Rights::BACKUP => {
            "this token may not back up the cluster: it lacks the backup or admin permission on all keys"
        }
        _ => "this token may not run this command: it lacks the admin permission on all keys",
    };
    Err(Failure::new(ErrorCode::PermissionDenied, message))
}

fn verb_of(permission: Rights) -> &'static str {
    match permission {
        Rights::READ => "read",
        Rights::WRITE | Rights::CREATE => "write",
        _ => "administer",
    }
}

pub(super) fn denied(action: &str, permissions: &Permissions, required: Rights) -> Failure {
    let message = format!(
        "this token may not {action}: it may {} {}",
        verb_of(required),
        permissions.describe(required)
    );
    Failure::new(ErrorCode::PermissionDenied, message)
}
