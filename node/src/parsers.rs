//! The parsers of what comes from disks and from other nodes, callable on any bytes: `tests/fuzz` tries them.
//!
//! They stand behind the node's walls, and files behind checksums. Here the checksums are made right first, since a
//! changed byte would else show nothing but that.

use bytes::{Bytes, BytesMut};
use krita_raft::Message;

use krita_node_api::topology::replica_notes::ReplicaNotes;
pub use krita_node_base::wire::Payload;
use krita_node_base::wire::{Queued, put_burst, read_burst};
use krita_node_meta::identity::{decode_cluster, decode_identity};
use krita_node_meta::replicated::MetaMachine;

use crate::peers::log_memory::LogMemory;
use crate::storage::ownership::Ownership;

/// The messages of groups in the body of a burst; none if it is refused.
///
/// # Panics
/// If they are others once they have been written and read again.
pub fn raft_burst(body: &Bytes) -> Vec<Message<Payload>> {
    let Ok((facts, messages)) = read_burst(body) else { return Vec::new() };
    let queued: Vec<Queued> = messages.iter().cloned().map(Queued::new).collect();
    let mut again = BytesMut::new();
    put_burst(&mut again, &facts, &queued);
    let again = read_burst(&again.freeze()).expect("what was written can be read");
    assert_eq!(again, (facts, messages.clone()), "a burst reads as it was written");
    messages.into_iter().map(|message| message.message).collect()
}

/// A file that notes something small beside the logs. Returns whether it was taken as any of them.
pub fn small_file(file: &[u8]) -> bool {
    let with_checksum = |at: usize| {
        let mut file = file.to_vec();
        let checksum = file.get(at + 4..).map(crc32fast::hash);
        if let Some(checksum) = checksum {
            file[at..at + 4].copy_from_slice(&checksum.to_le_bytes());
        }
        file
    };
    // Behind eight bytes that name the kind, and the format.
    let named = with_checksum(12);
    [
        ReplicaNotes::decode(&named).is_ok(),
        Ownership::decode(&named).is_ok(),
        LogMemory::decode(&with_checksum(0)).is_some(),
        decode_identity(file).is_ok(),
        decode_cluster(file).is_ok(),
    ]
    .contains(&true)
}

/// What shard 0 has in a checkpoint or a snapshot. Returns whether it was taken.
///
/// # Panics
/// If it is another once it has been written and read again.
pub fn meta_machine(bytes: &[u8]) -> bool {
    let Ok(machine) = MetaMachine::decode(bytes) else { return false };
    assert_eq!(machine.encode(), bytes, "there is one way to write it");
    true
}
