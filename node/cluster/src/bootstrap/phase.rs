//! The phases of a node's bootstrap, and how the node identifies itself to its peers in each.
//!
//! ```text
//! Starting ─▶ (AwaitingCommand) ─┬─▶ Forming ─┐ the peers formed the cluster without this node
//!    │                           │            ▼
//!    │                           └───────▶ Joining ─▶ Joined
//!    └── the data directory has joined earlier ─────────▲
//! ```

use krita_node_failure::Failure;
use krita_node_metadata::identity::Joined;
use krita_node_metadata::identity::forming::Forming;
use krita_proto::v1;

#[derive(Default)]
pub(super) enum Phase {
    /// The data directory has not been read yet, or belongs to a removed node.
    #[default]
    Starting,
    /// An operator must tell the node to create or join a cluster, unless its search finds one.
    AwaitingCommand,
    /// The node forms a cluster with its peers. A founder stays in this phase, to answer peers that start late.
    Forming(Box<Forming>),
    /// The node asks members to admit it.
    Joining {
        /// The state of the formation protocol that the node abandoned in order to join. It still answers `Identify`,
        /// but accepts no record.
        abandoned: Option<Box<Forming>>,
    },
    /// The node was admitted to a cluster that others formed.
    Joined {
        joined: Box<Joined>,
        /// The node began by forming, so its peers may still propose records to it.
        was_forming: bool,
    },
}

impl Phase {
    /// Stops any forming that is in progress, in order to join an existing cluster.
    pub(super) fn start_joining(&mut self) {
        let abandoned = match std::mem::take(self) {
            Self::Starting | Self::AwaitingCommand => None,
            Self::Forming(forming) => Some(forming),
            Self::Joining { .. } | Self::Joined { .. } => unreachable!("a node joins at most once"),
        };
        *self = Self::Joining { abandoned };
    }

    /// Records the node's admission, which must be durable.
    pub(super) fn complete_join(&mut self, joined: Joined) {
        *self = Self::Joined { joined: Box::new(joined), was_forming: self.has_begun_forming() };
    }

    /// True if the node is forming a cluster, or was forming one before it started to join.
    pub(super) fn has_begun_forming(&self) -> bool {
        match self {
            Self::Starting | Self::AwaitingCommand => false,
            Self::Forming(_) => true,
            Self::Joining { abandoned } => abandoned.is_some(),
            Self::Joined { was_forming, .. } => *was_forming,
        }
    }

    /// The formation protocol, while the node takes part in it.
    pub(super) fn forming(&mut self) -> Option<&mut Forming> {
        match self {
            Self::Forming(forming) => Some(forming),
            Self::Starting | Self::AwaitingCommand | Self::Joining { .. } | Self::Joined { .. } => None,
        }
    }

    /// The response to `Identify`. `node` is this node's identity, with the cluster fields unset.
    pub(super) fn identify(&self, node: v1::NodeIdentity) -> Result<v1::IdentifyReply, Failure> {
        match self {
            Self::Starting | Self::AwaitingCommand | Self::Joining { abandoned: None } => {
                Err(Failure::not_ready("the node is starting"))
            }
            Self::Forming(forming) | Self::Joining { abandoned: Some(forming) } => {
                Ok(forming.on_identify(node.boot_id))
            }
            Self::Joined { joined, .. } => Ok(v1::IdentifyReply {
                node: Some(v1::NodeIdentity {
                    cluster_id: joined.record.cluster_id.to_bytes(),
                    node_number: joined.number,
                    ..node
                }),
                initial_peers: Vec::new(),
                record: Some((&joined.record).into()),
                formed: true,
                auto_shard_cores: 0,
                balances_cores: false,
                hash_tags: false,
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use krita_node_metadata::identity::Identity;
    use krita_node_metadata::identity::forming::FormingOptions;
    use krita_node_metadata::testing::{record, uuid};

    use super::*;

    fn forming() -> Phase {
        let options = FormingOptions {
            cluster_name: "colours".to_owned(),
            advertised_address: "n4:8080".to_owned(),
            initial_peers: Vec::new(),
            shard_count: 8,
            auto_shard_cores: None,
            balances_cores: false,
            supports_hash_tags: false,
            feature_max: 1,
            replication_factor: 3,
        };
        let identity = Identity { node_id: "n4".to_owned(), node_uuid: uuid(4) };
        Phase::Forming(Box::new(Forming::new(options, identity, None).unwrap()))
    }

    #[test]
    fn a_node_that_abandons_forming_identifies_itself_but_accepts_no_record() {
        let mut phase = forming();
        assert!(phase.forming().is_some());
        phase.start_joining();
        assert!(phase.forming().is_none() && phase.has_begun_forming());
        assert!(!phase.identify(v1::NodeIdentity::default()).unwrap().formed);
    }

    #[test]
    fn a_node_that_has_joined_identifies_its_cluster() {
        for (mut phase, was_forming) in [(forming(), true), (Phase::AwaitingCommand, false)] {
            phase.start_joining();
            phase.complete_join(Joined { number: 4, record: record(3, 8, 3) });
            let reply = phase.identify(v1::NodeIdentity::default()).unwrap();
            assert_eq!((reply.formed, reply.node.unwrap().node_number), (true, 4));
            assert_eq!(phase.has_begun_forming(), was_forming);
        }
    }
}
