//! Collects the keys of lost ranges that other replicas can still read, so that a drop keeps them. It runs on the
//! leader's core.
//!
//! Each item is from an index that a repair would accept. So it is either current, or hidden by a newer run, and it
//! does not matter which peer's item is kept.

use std::collections::{BTreeMap, BTreeSet};

use krita_engine::{DamagedRange, KeyRange, SnapshotItem};
use krita_node_failure::Failure;
use krita_proto::v1;
use krita_raft::Index;
use prost::Message as _;

use super::{COPY_TIMEOUT, Members, Target, keys_from_wire};
use crate::replication::snapshot_receiver::item_from_wire;

/// No more is requested after replies of this total size, because the items stay in memory until the drop.
const SALVAGE_BYTES_MAX: usize = 64 << 20;

/// What the other replicas have of the lost ranges.
#[derive(Default)]
pub(super) struct Salvage {
    /// The items of each range, in the order of the ranges.
    pub(super) items: Vec<Vec<SnapshotItem>>,
    /// The nodes that may be able to read further keys.
    pub(super) unfinished_nodes: BTreeSet<u32>,
}

impl Target {
    pub(super) async fn salvage(&self, lost: &[DamagedRange], members: &Members) -> Result<Salvage, Failure> {
        let mut salvage = Salvage::default();
        let mut bytes = 0;
        for damaged in lost {
            let mut items = BTreeMap::new();
            for (node, _) in members.responding.iter().filter(|(_, peer)| peer.applied_index > 0) {
                let mut rest = Some(damaged.keys.clone());
                while bytes < SALVAGE_BYTES_MAX
                    && let Some(keys) = rest.clone()
                    && let Some((part, reply)) = self.salvage_part(*node, damaged, &keys).await?
                {
                    bytes += reply.encoded_len();
                    items.extend(reply.items.into_iter().map(item_from_wire).map(|it| (it.key.clone(), it)));
                    rest = keys.after(part.end);
                }
                if rest.is_some() {
                    salvage.unfinished_nodes.insert(*node);
                }
            }
            salvage.items.push(items.into_values().collect());
        }
        Ok(salvage)
    }

    /// A first part of `keys`, and the reply with its items. `None` if the node provides no suitable copy.
    async fn salvage_part(
        &self,
        node: u32,
        damaged: &DamagedRange,
        keys: &KeyRange,
    ) -> Result<Option<(KeyRange, v1::RepairReply)>, Failure> {
        let request = v1::RepairRequest { is_salvage: true, ..self.copy_request(damaged, keys)? };
        let Some(reply) = self.ask(node, request, COPY_TIMEOUT).await else { return Ok(None) };
        let is_suitable = reply.index >= damaged.index_min.0 && self.has_applied(Index(reply.index)).await;
        let part = reply.range.as_ref().and_then(|range| keys_from_wire(range).intersection(keys));
        Ok(part.filter(|part| is_suitable && part.start == keys.start).map(|part| (part, reply)))
    }
}
