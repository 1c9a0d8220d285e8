//! What is remembered of the logs of other nodes: how far each said that it is durable. What for, says
//! `repair::lost_writes`.

use std::collections::BTreeMap;

use krita_engine::LogMark;
use krita_proto::v1;
use prost::Message;

const LOGS_MAX: usize = 1024;

/// What is remembered of all nodes.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(crate) struct LogMemory {
    nodes: BTreeMap<u32, Remembered>,
}

/// What is remembered of one node.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
struct Remembered {
    /// The boot in which it said so.
    boot_id: u64,
    logs: BTreeMap<u32, LogMark>,
    /// The boot of the node that was told of this last, and serves.
    told: Option<u64>,
}

impl LogMemory {
    /// A node says how far its logs are durable. In a new boot that counts, and takes the place of what it said in the
    /// one before, only once it was told of that; and not while it has yet to note what that means.
    pub(crate) fn note(&mut self, node_number: u32, boot_id: u64, marks: &[v1::LogMark]) {
        let Some(node) = self.nodes.get_mut(&node_number) else { return };
        if node.boot_id != boot_id {
            if node.told != Some(boot_id) {
                return;
            }
            node.boot_id = boot_id;
            node.logs.clear();
        }
        for mark in marks.iter().take(LOGS_MAX) {
            let said = LogMark { nonce: mark.nonce, sequence: mark.sequence };
            let known = node.logs.entry(mark.log).or_insert(said);
            if known.nonce != said.nonce || known.sequence < said.sequence {
                *known = said;
            }
        }
    }

    /// What to tell a node: in which boot it said what. `None`: nothing is remembered.
    pub(crate) fn tell(&self, node_number: u32) -> Option<v1::RememberedLogs> {
        let node = self.nodes.get(&node_number)?;
        let mark = |(log, mark): (&u32, &LogMark)| v1::LogMark {
            log: *log,
            nonce: mark.nonce,
            sequence: mark.sequence,
        };
        Some(v1::RememberedLogs {
            node_number,
            boot_id: node.boot_id,
            logs: node.logs.iter().map(mark).collect(),
        })
    }

    /// A node that serves was told: what it says in this boot counts from now on.
    pub(crate) fn was_told(&mut self, node_number: u32, boot_id: u64) {
        let fresh = || Remembered { boot_id, logs: BTreeMap::new(), told: None };
        self.nodes.entry(node_number).or_insert_with(fresh).told = Some(boot_id);
    }

    /// The content of its file: a CRC-32, then a `krita.v1.LogMemory`.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let nodes = self.nodes.keys().filter_map(|node| self.tell(*node)).collect();
        let body = v1::LogMemory { nodes }.encode_to_vec();
        let mut file = crc32fast::hash(&body).to_le_bytes().to_vec();
        file.extend_from_slice(&body);
        file
    }

    pub(crate) fn decode(file: &[u8]) -> Option<Self> {
        let (checksum, body) = file.split_first_chunk::<4>()?;
        if crc32fast::hash(body).to_le_bytes() != *checksum {
            return None;
        }
        let mut memory = Self::default();
        for node in v1::LogMemory::decode(body).ok()?.nodes {
            memory.was_told(node.node_number, node.boot_id);
            memory.note(node.node_number, node.boot_id, &node.logs);
        }
        Some(memory)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mark(log: u32, nonce: u64, sequence: u64) -> v1::LogMark {
        v1::LogMark { log, nonce, sequence }
    }

    #[test]
    fn memory_rises_within_a_boot_and_is_told_before_the_next_one_counts() {
        let mut memory = LogMemory::default();
        memory.note(2, 7, &[mark(0, 1, 5)]);
        assert_eq!(memory.tell(2), None, "of a boot that has not been met");
        memory.was_told(2, 7);
        memory.note(2, 7, &[mark(0, 1, 5), mark(1, 9, 3)]);
        memory.note(2, 7, &[mark(0, 1, 4), mark(1, 9, 8)]);
        let told = memory.tell(2).expect("remembered");
        assert_eq!((told.boot_id, told.logs), (7, vec![mark(0, 1, 5), mark(1, 9, 8)]));
        // It restarts: what it says now does not wipe out what it said before, until it was told.
        memory.note(2, 8, &[mark(0, 1, 2)]);
        assert_eq!(memory.tell(2).expect("remembered").logs[0], mark(0, 1, 5));
        memory.was_told(2, 8);
        assert_eq!(memory.tell(2).expect("remembered").logs[0], mark(0, 1, 5), "it may restart at once");
        memory.note(2, 8, &[mark(0, 1, 2)]);
        assert_eq!(memory.tell(2).expect("remembered").logs, [mark(0, 1, 2)]);
    }

    #[test]
    fn memory_survives_its_file_and_damage_is_seen() {
        let mut memory = LogMemory::default();
        memory.was_told(3, 11);
        memory.note(3, 11, &[mark(0, 1, 5), mark(4, 2, 6)]);
        let file = memory.encode();
        assert_eq!(LogMemory::decode(&file), Some(memory));
        for position in 0..file.len() {
            let mut damaged = file.clone();
            damaged[position] ^= 1;
            assert_eq!(LogMemory::decode(&damaged), None, "byte {position}");
        }
        assert_eq!(LogMemory::decode(&[]), None);
    }
}
