//! The durable log positions that other nodes have reported. `repair::lost_writes` uses them to detect a log that has
//! lost acknowledged writes.

use std::collections::BTreeMap;

use krita_engine::LogMark;
use krita_proto::v1;
use prost::Message;

const LOGS_MAX: usize = 1024;

/// The reported log positions of all peers, by node number.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct LogMemory {
    nodes: BTreeMap<u32, PeerLogs>,
}

/// The reported log positions of one peer.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
struct PeerLogs {
    /// The boot ID under which the peer reported `logs`.
    boot_id: u64,
    logs: BTreeMap<u32, LogMark>,
    /// The peer's latest boot ID to which this node sent `logs` while the peer was serving.
    notified_boot: Option<u64>,
}

impl LogMemory {
    /// Records the durable log positions that a peer reports. The positions of a new boot replace those of the previous
    /// boot only after the peer has been sent the old ones, so that it can detect a loss. The caller must also skip a
    /// report while the peer has suspect marks that are not durable yet.
    pub fn record(&mut self, node_number: u32, boot_id: u64, marks: &[v1::LogMark]) {
        let Some(node) = self.nodes.get_mut(&node_number) else { return };
        if node.boot_id != boot_id {
            if node.notified_boot != Some(boot_id) {
                return;
            }
            node.boot_id = boot_id;
            node.logs.clear();
        }
        for mark in marks.iter().take(LOGS_MAX) {
            let reported = LogMark { nonce: mark.nonce, sequence: mark.sequence };
            let known = node.logs.entry(mark.log).or_insert(reported);
            if known.nonce != reported.nonce || known.sequence < reported.sequence {
                *known = reported;
            }
        }
    }

    /// The positions to send to a peer in a hello, with the boot that reported them. `None` if the peer is unknown.
    pub(crate) fn report_for(&self, node_number: u32) -> Option<v1::RememberedLogs> {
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

    /// Records that a serving peer has been sent its old positions. Its reports from this boot are accepted from now
    /// on.
    pub(crate) fn mark_notified(&mut self, node_number: u32, boot_id: u64) {
        let fresh = || PeerLogs { boot_id, logs: BTreeMap::new(), notified_boot: None };
        self.nodes.entry(node_number).or_insert_with(fresh).notified_boot = Some(boot_id);
    }

    /// Whether the peer has been sent its old positions during this boot.
    pub fn is_notified(&self, node_number: u32, boot_id: u64) -> bool {
        self.nodes.get(&node_number).is_some_and(|node| node.notified_boot == Some(boot_id))
    }

    /// Whether any position of the peer's logs is known.
    pub(crate) fn has_positions(&self, node_number: u32) -> bool {
        self.nodes.get(&node_number).is_some_and(|node| !node.logs.is_empty())
    }

    /// Encodes the file: a CRC-32, then a `krita.v1.LogMemory`.
    pub fn encode(&self) -> Vec<u8> {
        let nodes = self.nodes.keys().filter_map(|node| self.report_for(*node)).collect();
        let body = v1::LogMemory { nodes }.encode_to_vec();
        let mut file = crc32fast::hash(&body).to_le_bytes().to_vec();
        file.extend_from_slice(&body);
        file
    }

    pub fn decode(file: &[u8]) -> Option<Self> {
        let (checksum, body) = file.split_first_chunk::<4>()?;
        if crc32fast::hash(body).to_le_bytes() != *checksum {
            return None;
        }
        let mut memory = Self::default();
        for node in v1::LogMemory::decode(body).ok()?.nodes {
            memory.mark_notified(node.node_number, node.boot_id);
            memory.record(node.node_number, node.boot_id, &node.logs);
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
    fn restarted_peer_replaces_its_log_positions_only_after_receiving_the_old_ones() {
        let mut memory = LogMemory::default();
        memory.record(2, 7, &[mark(0, 1, 5)]);
        assert_eq!(memory.report_for(2), None, "no handshake has happened yet");
        memory.mark_notified(2, 7);
        memory.record(2, 7, &[mark(0, 1, 5), mark(1, 9, 3)]);
        memory.record(2, 7, &[mark(0, 1, 4), mark(1, 9, 8)]);
        let report = memory.report_for(2).expect("the peer is known");
        assert_eq!((report.boot_id, report.logs), (7, vec![mark(0, 1, 5), mark(1, 9, 8)]));
        // After the peer restarts, its new positions replace the old ones only once it has been sent the old ones.
        memory.record(2, 8, &[mark(0, 1, 2)]);
        assert_eq!(memory.report_for(2).expect("the peer is known").logs[0], mark(0, 1, 5));
        memory.mark_notified(2, 8);
        assert_eq!(
            memory.report_for(2).expect("the peer is known").logs[0],
            mark(0, 1, 5),
            "the peer may restart before it reports"
        );
        memory.record(2, 8, &[mark(0, 1, 2)]);
        assert_eq!(memory.report_for(2).expect("the peer is known").logs, [mark(0, 1, 2)]);
    }

    #[test]
    fn file_round_trips_and_corruption_is_detected() {
        let mut memory = LogMemory::default();
        memory.mark_notified(3, 11);
        memory.record(3, 11, &[mark(0, 1, 5), mark(4, 2, 6)]);
        let file = memory.encode();
        assert_eq!(LogMemory::decode(&file), Some(memory));
        for position in 0..file.len() {
            let mut corrupt = file.clone();
            corrupt[position] ^= 1;
            assert_eq!(LogMemory::decode(&corrupt), None, "byte {position}");
        }
        assert_eq!(LogMemory::decode(&[]), None);
    }
}
