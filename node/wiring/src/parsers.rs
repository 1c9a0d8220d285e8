//! Exposes the decoders of disk and peer data to the fuzz tests in `tests/fuzz`, which call them with arbitrary bytes.
//!
//! The decoders are private to the node. Those of files verify a checksum first, so the functions here fix the
//! checksum: otherwise almost every input would be rejected before it is parsed.

use bytes::{Bytes, BytesMut};
use krita_raft::Message;

use krita_node_metadata::identity::{decode_cluster, decode_identity};
use krita_node_metadata::replicated::MetaMachine;
pub use krita_node_request::raft_wire::Payload;
use krita_node_request::raft_wire::{Queued, put_burst, read_burst};
use krita_node_request::topology::replica_registry::ReplicaRegistry;
use krita_node_shard::peers::log_memory::LogMemory;
use krita_node_shard::storage::ownership::Ownership;

/// Decodes the Raft messages in the body of a burst. Returns an empty list if the body is malformed.
///
/// # Panics
/// If the messages change when they are encoded and decoded again.
pub fn raft_burst(body: &Bytes) -> Vec<Message<Payload>> {
    let Ok((facts, messages)) = read_burst(body) else { return Vec::new() };
    let queued: Vec<Queued> = messages.iter().cloned().map(Queued::new).collect();
    let mut again = BytesMut::new();
    put_burst(&mut again, &facts, &queued);
    let again = read_burst(&again.freeze()).expect("an encoded burst decodes");
    assert_eq!(again, (facts, messages.clone()), "a burst survives a round trip");
    messages.into_iter().map(|message| message.message).collect()
}

/// Decodes the bytes as each kind of small file in the data directory. Returns whether any decoder accepted them.
pub fn small_file(file: &[u8]) -> bool {
    let with_checksum = |at: usize| {
        let mut file = file.to_vec();
        let checksum = file.get(at + 4..).map(crc32fast::hash);
        if let Some(checksum) = checksum {
            file[at..at + 4].copy_from_slice(&checksum.to_le_bytes());
        }
        file
    };
    // The checksum follows an 8-byte magic number and a 4-byte format version.
    let named = with_checksum(12);
    [
        ReplicaRegistry::decode(&named).is_ok(),
        Ownership::decode(&named).is_ok(),
        LogMemory::decode(&with_checksum(0)).is_some(),
        decode_identity(file).is_ok(),
        decode_cluster(file).is_ok(),
    ]
    .contains(&true)
}

/// Decodes the state machine of shard 0, as a checkpoint or a snapshot stores it. Returns whether it is valid.
///
/// # Panics
/// If encoding it again gives different bytes.
pub fn meta_machine(bytes: &[u8]) -> bool {
    let Ok(machine) = MetaMachine::decode(bytes) else { return false };
    assert_eq!(machine.encode(), bytes, "the encoding is canonical");
    true
}
