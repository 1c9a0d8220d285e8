//! Checks a node's configuration, alone and against its data directory, before forming starts or resumes.

use super::{FormingError, FormingOptions};
use crate::identity::{ClusterState, Identity, MEMBERS_MAX};

/// The founders' addresses in their order, which all of them must agree on.
pub(super) fn sorted_peers(options: &FormingOptions) -> Result<Vec<String>, FormingError> {
    let own = &options.advertised_address;
    let mut peers = options.initial_peers.clone();
    if peers.is_empty() {
        peers.push(own.clone());
    }
    peers.sort_unstable();
    if let Some(pair) = peers.windows(2).find(|pair| pair[0] == pair[1]) {
        return Err(FormingError(format!("peers lists {} twice", pair[0])));
    }
    if peers.len() > MEMBERS_MAX {
        return Err(FormingError(format!("peers lists {} nodes; the limit is {MEMBERS_MAX}", peers.len())));
    }
    if !peers.contains(own) {
        return Err(FormingError(format!(
            "this node's advertised_address {own} is not in peers ({}): set advertised_address to this node's entry",
            peers.join(", ")
        )));
    }
    Ok(peers)
}

/// Checks that the stored record belongs to this node and this configuration.
pub(super) fn check_stored(
    options: &FormingOptions,
    peers: &[String],
    identity: &Identity,
    state: &ClusterState,
) -> Result<(), FormingError> {
    let record = &state.record;
    if record.cluster_name != options.cluster_name {
        return Err(FormingError(format!(
            "the data directory belongs to cluster \"{}\", but cluster_name is \"{}\": correct cluster_name or \
             data_directory",
            record.cluster_name, options.cluster_name
        )));
    }
    if record.member_by_uuid(identity.node_uuid).is_none() {
        return Err(FormingError(format!(
            "the cluster record in the data directory does not list the directory's own UUID {}: files from different \
             nodes were mixed; restore them all from one copy",
            identity.node_uuid
        )));
    }
    let addresses = || record.members.iter().map(|member| &member.address);
    if !state.formed && addresses().ne(peers) {
        let addresses: Vec<_> = addresses().map(String::as_str).collect();
        return Err(FormingError(format!(
            "the cluster is partly formed with the peers {}, but peers lists {}: restore the original list, or empty \
             the data directories of all these nodes (they hold no data yet) and start again",
            addresses.join(", "),
            peers.join(", ")
        )));
    }
    let proposes = record.members.first().is_some_and(|first| first.node_uuid == identity.node_uuid);
    let factor = replication_factor(options, peers);
    if !state.formed
        && proposes
        && (record.shard_count, record.replication_factor) != (options.shard_count, factor)
    {
        return Err(FormingError(format!(
            "the cluster is partly formed with {} shards and replication factor {}, but this node is configured with \
             {} and {factor}: restore the original values on all nodes, or empty all their data directories (they hold \
             no data yet) and start again",
            record.shard_count, record.replication_factor, options.shard_count
        )));
    }
    Ok(())
}

/// The configured factor, capped at the number of nodes.
pub(super) fn replication_factor(options: &FormingOptions, peers: &[String]) -> u32 {
    // The cast is safe: there are at most MEMBERS_MAX peers.
    options.replication_factor.min(peers.len() as u32)
}
