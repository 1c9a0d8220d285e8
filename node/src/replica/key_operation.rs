//! What the leader and the authorizer need to know about one decoded operation.

use bytes::Bytes;

use crate::operation::{KeyAccess, OperationKind};
use crate::replica::request::{Action, Condition, KeyOperation};

/// The space in an entry for the command's own header, beyond keys and values.
const OPERATION_OVERHEAD_BYTES: usize = 64;

impl KeyOperation {
    /// An upper bound on the bytes that it takes in a log entry.
    pub(crate) fn entry_bytes(&self) -> usize {
        self.key.len() + self.action.value().map_or(0, Bytes::len) + OPERATION_OVERHEAD_BYTES
    }

    pub(crate) fn is_write(&self) -> bool {
        self.action.is_write()
    }

    pub(crate) fn has_value_condition(&self) -> bool {
        matches!(self.condition, Some(Condition::Value(_)))
    }

    /// Whether it requires [`Feature::ExtendedConditions`](krita_proto::feature::Feature::ExtendedConditions): its condition is a list
    /// of versions, or it is a conditional add. Transactions support neither.
    pub(crate) fn has_extended_condition(&self) -> bool {
        self.condition.as_ref().is_some_and(|condition| condition.is_list() || self.action.is_add())
    }

    pub(crate) fn has_unresolved_condition(&self) -> bool {
        self.condition.as_ref().is_some_and(Condition::is_unresolved)
    }

    /// Whether the leader must read the key before it can propose the operation.
    pub(crate) fn needs_resolving(&self) -> bool {
        self.has_unresolved_condition() || self.action.is_patch()
    }

    /// The operation as the authorizer sees it.
    pub(crate) fn access(&self) -> KeyAccess<'_> {
        let kind = match self.action {
            Action::Put(_) | Action::PutExpiring(..) => OperationKind::Put,
            Action::Touch { .. } => OperationKind::Touch,
            Action::Renew { .. } => OperationKind::Renew,
            Action::Delete => OperationKind::Delete,
            Action::Get => OperationKind::Get,
            Action::Add { .. } => OperationKind::Add,
            Action::Check => OperationKind::Check,
            Action::Patch(_) => OperationKind::Patch,
        };
        let reveals_value = self.has_value_condition()
            || self.action.is_patch()
            || matches!(self.action, Action::Add { addition, return_value, .. }
                if return_value || addition.is_bounded());
        KeyAccess { reveals_value, ..KeyAccess::key(kind, &self.key) }
    }
}
