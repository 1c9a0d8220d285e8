//! Which safeguards this node lacks, and which its cluster requires. All cores share this, as does the thread that
//! reloads the configuration. The node's module `cluster::requirements` describes how they are enforced.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use krita_proto::safeguards::Safeguards;

/// The file in the data directory with the newest known [`Requirement`].
pub const REQUIREMENT_FILE: &str = "required";

/// The low bits of a [`Requirement`] that hold its safeguards.
const SET_BITS: u32 = 8;

/// The safeguards that the cluster requires, as of some version of its metadata. A later one compares greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Requirement(u64);

impl Requirement {
    /// `version` is the log index of the last change of the requirement.
    pub fn new(version: u64, required: Safeguards) -> Self {
        Self(version << SET_BITS | u64::from(required.0))
    }

    /// The content of its file.
    pub fn encode(self) -> String {
        format!("{}\n", self.0)
    }

    /// A corrupt file requires nothing, until the node has the cluster's metadata again.
    pub fn decode(content: &[u8]) -> Self {
        Self(std::str::from_utf8(content).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0))
    }

    /// Fails if a node lacks a required safeguard. `node` is the subject of the message.
    pub fn check(self, node: &str, missing: Safeguards) -> Result<(), String> {
        let Some(unmet) = missing.unmet(Safeguards((self.0 % (1 << SET_BITS)) as u32)) else { return Ok(()) };
        Err(format!("the cluster requires {}, which {node} lacks: set {}", unmet.name(), unmet.keys()))
    }
}

/// The state of one node.
#[derive(Default, Debug)]
pub struct NodeSafeguards {
    missing: AtomicU32,
    requirement: AtomicU64,
}

impl NodeSafeguards {
    /// The safeguards that the running configuration lacks.
    pub fn missing(&self) -> Safeguards {
        Safeguards(self.missing.load(Ordering::Relaxed))
    }

    /// Applies a configuration.
    pub fn set_missing(&self, missing: Safeguards) {
        self.missing.store(missing.0, Ordering::Relaxed);
    }

    /// The newest requirement that this node has seen.
    pub fn requirement(&self) -> Requirement {
        Requirement(self.requirement.load(Ordering::Relaxed))
    }

    /// Ignores an older requirement, such as one that a restarted node sees while it replays its log.
    pub fn learn(&self, requirement: Requirement) {
        self.requirement.fetch_max(requirement.0, Ordering::Relaxed);
    }

    /// Fails if this node lacks a required safeguard.
    pub fn check(&self) -> Result<(), String> {
        self.requirement().check("this node", self.missing())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_newest_requirement_counts() {
        let node = NodeSafeguards::default();
        node.set_missing(Safeguards(2));
        node.learn(Requirement::new(5, Safeguards(3)));
        assert!(node.check().unwrap_err().ends_with("set audit_file"));
        let lifted = Requirement::new(6, Safeguards(1));
        node.learn(Requirement::decode(lifted.encode().as_bytes()));
        node.learn(Requirement::new(5, Safeguards(3)));
        assert_eq!((node.requirement(), node.check()), (lifted, Ok(())));
    }
}
