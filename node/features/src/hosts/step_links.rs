//! Addresses and sends the batches of transaction steps that `transaction::outbox` collects.

use std::rc::Rc;

use krita_node_metadata::node_of;
use krita_node_request::CoreMesh;
use krita_node_request::core_messages::CoreMessage;
use krita_node_shard::handles::leader_table::Reported;
use krita_node_shard::handles::{Handles, ReplicaSet};
use krita_node_shard::peers::{PeerCore, Peers};
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::CoreId;

use crate::hosts::leader_links::LeaderLinks;
use crate::transaction::Address;

pub(crate) struct StepLinks {
    core: CoreId,
    replicas: Rc<ReplicaSet>,
    mesh: Rc<CoreMesh>,
    peers: Rc<Peers>,
    leaders: Rc<LeaderLinks>,
}

impl StepLinks {
    pub(crate) fn new(handles: &Handles<'_>, leaders: Rc<LeaderLinks>) -> Self {
        let (replicas, mesh) = (handles.replicas.clone(), handles.mesh.clone());
        Self { core: handles.runtime.core(), replicas, mesh, peers: handles.peers.clone(), leaders }
    }

    /// See [`crate::transaction::StepTransport::leader_address`].
    pub(crate) fn leader_address(&self, shard: ShardNumber, hint: Option<u32>) -> Option<Address> {
        let guard = self.replicas.serving();
        let serving = guard.as_ref()?;
        let owner = serving.cluster.core_of(shard)?;
        let reported = match serving.replicas.get(shard).filter(|it| !it.lifecycle().is_removing()) {
            Some(replica) => replica.group().leader_node().map_or(Reported::Unknown, Reported::Leader),
            None if owner == self.core => Reported::NoReplica,
            None => self.leaders.table.get(owner, shard),
        };
        let node_number = match reported {
            Reported::Leader(node) => node,
            Reported::NoReplica => {
                let preferred = || serving.cluster.preferred_leader(shard).map(|replica| node_of(replica).0);
                hint.filter(|node| self.peers.is_connected(*node)).or_else(preferred)?
            }
            Reported::Unknown => return None,
        };
        if node_number == serving.cluster.node_number {
            return Some(if owner == self.core { Address::Here } else { Address::Core(owner) });
        }
        let is_usable = self.peers.is_connected(node_number) && !self.peers.is_unlikely_to_lead(node_number);
        let core = self.peers.core_of_shard(node_number, shard).filter(|_| is_usable)?;
        Some(Address::Peer(PeerCore { node_number, core }))
    }

    /// See [`crate::transaction::StepTransport::send_batch`].
    pub(crate) fn send(&self, to: Address, batch: v1::StepBatch) -> Result<(), Vec<v1::NumberedStep>> {
        let addressed =
            |core: u16| v1::StepBatch { from_core: self.core.0.into(), to_core: core.into(), ..batch };
        let core = match to {
            Address::Peer(peer) => return self.peers.send_steps(peer, addressed(peer.core)),
            Address::Core(core) => core,
            Address::Here => self.core,
        };
        self.mesh.send(core, CoreMessage::Steps { node_number: None, batch: Box::new(addressed(core.0)) });
        Ok(())
    }
}
