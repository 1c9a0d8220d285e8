//! The handshake of a connection to another node: the hello that this node sends, and the check of the reply.

use bytes::Bytes;
use krita_node_metadata::identity::{Member, NodeUuid};
use krita_proto::frame::PROTOCOL_VERSION;
use krita_proto::v1;

/// The hello of a connection between nodes.
pub(super) fn hello(
    cluster_name: &str,
    identity: v1::NodeIdentity,
    remembered: Option<v1::RememberedLogs>,
) -> v1::Hello {
    v1::Hello {
        protocol_version: PROTOCOL_VERSION,
        cluster_name: cluster_name.to_owned(),
        token: String::new(),
        wanted_core_plus_one: 0,
        node: Some(identity),
        client: concat!("kritad ", env!("CARGO_PKG_VERSION")).to_owned(),
        remembered,
        client_level: 0,
        missing_safeguards: 0,
        guarded: false,
    }
}

/// Checks that the node at a member's address is that member, with the data directory that the cluster knows.
pub(super) fn check_reply(member: &Member, cluster_id: &Bytes, reply: &v1::HelloReply) -> Result<(), String> {
    let Some(node) = &reply.node else {
        return Err("the node did not identify itself in the handshake".to_owned());
    };
    match NodeUuid::from_bytes(&node.node_uuid) {
        Some(uuid) if uuid == member.node_uuid => {}
        _ => {
            return Err(format!(
                "{} at {} is not the node that the cluster knows: its data directory was lost or replaced",
                node.node_id, member.address
            ));
        }
    }
    if !node.cluster_id.is_empty() && node.cluster_id != *cluster_id {
        return Err(format!("{} at {} belongs to another cluster", node.node_id, member.address));
    }
    Ok(())
}
