//! Whether a node's leaders serve reads under a lease, as the diagnostics of `NodeStatusReply` report it.

use crate::v1;

const IS_ON: &str = "leader_lease";
const REASON: &str = "leader_lease_reason";

/// How a node's leaders confirm reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeaseStatus<'a> {
    /// Whether they use a lease. Otherwise a quorum confirms every read.
    pub is_on: bool,
    /// Why, as human-readable text.
    pub reason: &'a str,
}

impl<'a> LeaseStatus<'a> {
    /// Reads it from a node's status. Nodes before release 0.5.0 report none.
    pub fn of(status: &'a v1::NodeStatusReply) -> Option<Self> {
        let diagnostics = status.diagnostics.as_ref()?;
        Some(Self { is_on: diagnostics.value(IS_ON)?.parse().ok()?, reason: diagnostics.value(REASON)? })
    }

    /// Adds it to a node's status.
    pub fn add_to(self, status: &mut v1::NodeStatusReply) {
        let entries = [(IS_ON, self.is_on.to_string()), (REASON, self.reason.to_owned())]
            .map(|(name, value)| v1::NamedValue { name: name.to_owned(), value });
        status.diagnostics.get_or_insert_default().config.extend(entries);
    }
}
