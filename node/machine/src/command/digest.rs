//! A four-byte digest of what a write changes. It detects a request id that is reused for a different write.
//!
//! A put contributes its value's checksum, which covers the key. Conditions are left out, because a condition on a
//! value is resolved to a version, which may differ between attempts.

use krita_proto::routing::value_checksum;

use super::operation::encode_addition;
use super::{Action, FORMAT_HAS_DIGEST, Operation, WriteCommand};

impl WriteCommand {
    /// The digest of the client's request; 0 = unknown, as in commands of earlier formats.
    pub fn digest(&self) -> u32 {
        if self.step.is_some() {
            return self.request_digest;
        }
        if self.format < FORMAT_HAS_DIGEST || self.request.session == 0 {
            return 0;
        }
        of_operations(self.operations.iter(), |_, put| put.checksum)
    }
}

/// The digest of these operations, in their order; never 0. `checksum` returns the checksum of a key and its value.
pub fn of_operations<'a, V: 'a, C: 'a>(
    operations: impl Iterator<Item = &'a Operation<V, C>>,
    checksum: impl Fn(&[u8], &V) -> u32,
) -> u32 {
    let parts = operations.filter_map(|Operation { key, action, .. }| {
        let part = match action {
            Action::Put(value) | Action::PutExpiring(value, _) => checksum(key, value),
            Action::Delete | Action::Check | Action::Touch { .. } | Action::Renew { .. } => {
                !value_checksum(key, &[])
            }
            // The checksum is inverted, as for a delete, so that an add or a patch differs from a put of the same
            // bytes.
            Action::Add { addition, .. } => !value_checksum(key, &encode_addition(addition)),
            Action::Patch(patch, None) => !checksum(key, patch),
            Action::Patch(patch, Some(options)) => options.digest(!checksum(key, patch)),
            Action::Get => return None,
        };
        Some(action.encode_expiry().map_or(part, |expiry| value_checksum(&part.to_le_bytes(), &expiry)))
    });
    parts.fold(0, |digest: u32, part| digest.rotate_left(5) ^ part).max(1)
}
