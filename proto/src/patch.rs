//! Chooses between the two operations that carry a patch.

use crate::v1;
use crate::v1::operation::Operation;

impl v1::OperationPatchExtended {
    /// Returns the operation that the oldest possible release can execute: a plain patch, unless this one has a TTL or
    /// increments, or combines `if_exists` with a condition, which a node rejects.
    pub fn into_operation(self) -> Operation {
        if self.ttl_ms.is_some()
            || !self.increments.is_empty()
            || (self.if_exists && self.condition.is_some())
        {
            return Operation::PatchExtended(self);
        }
        let exists = || v1::Condition {
            condition: Some(v1::condition::Condition::IfVersionNotIn(v1::VersionList { versions: vec![0] })),
        };
        let condition = self.if_exists.then(exists).or(self.condition);
        Operation::Patch(v1::OperationPatch { key: self.key, patch: self.patch, condition })
    }
}
