//! Checks a token's permissions against a key or a range, and words the denial.

use crate::operation::KeyAccess;
use krita_node_base::failure::Failure;
use krita_node_meta::Rights;
use krita_node_meta::permissions::Permissions;
use krita_proto::error::ErrorCode;
use krita_proto::queue_keys::is_queue_key;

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
    let KeyAccess { kind, key, range_end, reveals_value, only_creates } = access;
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
    if required == Rights::WRITE && permissions.may(Rights::CREATE, key) {
        let message = "this token may only create this key: use a put with if_version 0 and no TTL";
        return Err(Failure::new(ErrorCode::PermissionDenied, message));
    }
    Err(denied(
        if required == Rights::READ { "read this key" } else { "write this key" },
        permissions,
        required,
    ))
}

pub(super) fn check_range(
    permissions: &Permissions,
    required: Rights,
    start: &[u8],
    end: &[u8],
) -> Result<(), Failure> {
    match permissions.may_range(required, start, end) {
        true => Ok(()),
        false if required == Rights::READ => Err(denied("list all of these keys", permissions, required)),
        false => Err(denied("write all of these keys", permissions, required)),
    }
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

pub(super) fn denied(action: &str, permissions: &Permissions, required: Rights) -> Failure {
    let verb = match required {
        Rights::READ => "read",
        Rights::WRITE | Rights::CREATE => "write",
        _ => "administer",
    };
    let message = format!("this token may not {action}: it may {verb} {}", permissions.describe(required));
    Failure::new(ErrorCode::PermissionDenied, message)
}
