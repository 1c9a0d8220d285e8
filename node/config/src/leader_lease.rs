//! Decides whether a node's leaders serve reads under a lease.
//!
//! A lease is safe only while the leader's clock keeps running. A hypervisor can stop every clock of its guest, which
//! cannot notice that: it resumes with a lease that the other nodes have long seen end. Only the leader's own machine
//! matters, because a stopped clock makes a follower keep its promise longer. So each node decides for itself.

/// Whether leases are on, and why.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LeaderLease {
    /// `leader_lease` is `true`.
    On,
    /// `leader_lease` is `false`.
    Off,
    /// `leader_lease` is `auto`, and no hypervisor can stop the clock.
    PhysicalMachine,
    /// `leader_lease` is `auto`, and a hypervisor may stop the clock.
    VirtualMachine,
}

impl LeaderLease {
    /// `setting` is the value of `leader_lease`, unless that is `auto`.
    pub(crate) fn new(setting: Option<bool>, may_be_virtual: bool) -> Self {
        match setting {
            Some(true) => Self::On,
            Some(false) => Self::Off,
            None if may_be_virtual => Self::VirtualMachine,
            None => Self::PhysicalMachine,
        }
    }

    /// Whether a leader may serve reads without contacting a quorum.
    pub fn is_on(self) -> bool {
        matches!(self, Self::On | Self::PhysicalMachine)
    }

    /// The reason, for an operator.
    pub fn reason(self) -> &'static str {
        match self {
            Self::On | Self::Off => "set by leader_lease",
            Self::PhysicalMachine => "no hypervisor can stop the clock",
            Self::VirtualMachine => "a hypervisor may stop the clock, so a quorum confirms reads",
        }
    }
}
