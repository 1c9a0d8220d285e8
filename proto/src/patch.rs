//! Chooses between the two operations that carry a patch, and keeps a patch from creating its key.
//!
//! A shard applies a patch without a condition to an absent key. So the Rust client and the REST and gRPC front ends
//! add a condition, which the nodes of every release evaluate alike.

use crate::v1;
use crate::v1::condition::Condition as Kind;
use crate::v1::operation::Operation;

impl v1::OperationPatchExtended {
    /// Returns the operation to send. It is a plain patch, unless this one has a TTL or increments, or combines
    /// `if_exists` with a condition, which a node rejects.
    pub fn into_operation(mut self) -> Operation {
        if self.if_exists && self.condition.is_some() {
            return Operation::PatchExtended(self);
        }
        if std::mem::take(&mut self.if_exists) || !self.create {
            exclude_absent_key(&mut self.condition);
        }
        if self.ttl_ms.is_some() || !self.increments.is_empty() {
            return Operation::PatchExtended(self);
        }
        Operation::Patch(v1::OperationPatch { key: self.key, patch: self.patch, condition: self.condition })
    }
}

impl Operation {
    /// Makes a patch fail on an absent key, unless it asks to create the key. Other operations stay as they are.
    pub fn require_patched_key(&mut self) {
        if let Self::Patch(v1::OperationPatch { condition, .. })
        | Self::PatchExtended(v1::OperationPatchExtended {
            condition,
            create: false,
            if_exists: false,
            ..
        }) = self
        {
            exclude_absent_key(condition);
        }
    }
}

/// Any other kind of condition holds for an absent key only if it names version 0, which asks to create the key.
fn exclude_absent_key(condition: &mut Option<v1::Condition>) {
    let any_version = || v1::Condition { condition: Some(Kind::IfVersionNotIn(v1::VersionList::default())) };
    if let Some(Kind::IfVersionNotIn(list)) = &mut condition.get_or_insert_with(any_version).condition
        && !list.versions.contains(&0)
    {
        list.versions.insert(0, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patch_creates_its_key_only_if_asked_to() {
        let not_in =
            |versions: &[u64]| Some(Kind::IfVersionNotIn(v1::VersionList { versions: versions.to_vec() }));
        let wire = |kind: Option<Kind>| kind.map(|kind| v1::Condition { condition: Some(kind) });
        for (create, given, expected) in [
            (false, None, not_in(&[0])),
            (false, not_in(&[7]), not_in(&[0, 7])),
            (false, Some(Kind::IfVersion(0)), Some(Kind::IfVersion(0))),
            (true, None, None),
        ] {
            let patch = v1::OperationPatchExtended { create, condition: wire(given), ..Default::default() };
            let mut extended = Operation::PatchExtended(patch.clone());
            extended.require_patched_key();
            let condition = wire(expected);
            let plain = v1::OperationPatch { condition: condition.clone(), ..Default::default() };
            assert_eq!(patch.clone().into_operation(), Operation::Patch(plain));
            assert_eq!(extended, Operation::PatchExtended(v1::OperationPatchExtended { condition, ..patch }));
        }
    }
}
