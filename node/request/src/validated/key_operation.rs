//! What the leader and the authorizer need to know about one decoded operation.

use bytes::Bytes;

use crate::operation::{KeyAccess, OperationKind};
use crate::validated::{Action, Condition, KeyOperation};

/// The bytes that an operation needs in a log entry for headers, in addition to its key and value.
const OPERATION_OVERHEAD_BYTES: usize = 64;

/// The methods of a [`KeyOperation`], whose type the state machine defines.
pub trait KeyOperationExt {
    /// An upper bound on the operation's size in a log entry, in bytes.
    fn entry_bytes(&self) -> usize;

    fn is_write(&self) -> bool;

    fn has_value_condition(&self) -> bool;

    /// Whether a read for this get or check needs the key's value, and not just its version.
    fn needs_value(&self) -> bool;

    /// Whether the operation is a conditional add, or has a list of versions as its condition.
    /// Transactions support neither.
    fn has_extended_condition(&self) -> bool;

    fn has_unresolved_condition(&self) -> bool;

    /// Whether the leader must read the key before it can propose the operation.
    fn needs_resolving(&self) -> bool;

    /// The operation as the authorizer sees it.
    fn access(&self) -> KeyAccess<'_>;
}

impl KeyOperationExt for KeyOperation {
    #[inline]
    fn entry_bytes(&self) -> usize {
        self.key.len() + self.action.value().map_or(0, Bytes::len) + OPERATION_OVERHEAD_BYTES
    }

    #[inline]
    fn is_write(&self) -> bool {
        self.action.is_write()
    }

    #[inline]
    fn has_value_condition(&self) -> bool {
        matches!(self.condition, Some(Condition::Value(_)))
    }

    fn needs_value(&self) -> bool {
        matches!(self.condition, None | Some(Condition::Value(_)))
    }

    #[inline]
    fn has_extended_condition(&self) -> bool {
        self.condition.as_ref().is_some_and(|condition| condition.is_list() || self.action.is_add())
    }

    #[inline]
    fn has_unresolved_condition(&self) -> bool {
        self.condition.as_ref().is_some_and(Condition::is_unresolved)
    }

    #[inline]
    fn needs_resolving(&self) -> bool {
        self.has_unresolved_condition() || self.action.is_patch()
    }

    #[inline]
    fn access(&self) -> KeyAccess<'_> {
        if let (Action::Put(_), Some(Condition::Version(0))) = (&self.action, &self.condition) {
            return KeyAccess { only_creates: true, ..KeyAccess::key(OperationKind::Put, &self.key) };
        }
        let kind = match self.action {
            Action::Put(_) | Action::PutExpiring(..) => OperationKind::Put,
            Action::Touch { .. } => OperationKind::Touch,
            Action::Renew { .. } => OperationKind::Renew,
            Action::Delete => OperationKind::Delete,
            Action::Get => OperationKind::Get,
            Action::Add { .. } => OperationKind::Add,
            Action::Check => OperationKind::Check,
            Action::Patch(..) => OperationKind::Patch,
        };
        let reveals_value = self.has_value_condition()
            || self.action.is_patch()
            || matches!(self.action, Action::Add { addition, return_value, .. }
                if return_value || addition.is_bounded());
        KeyAccess { reveals_value, ..KeyAccess::key(kind, &self.key) }
    }
}
