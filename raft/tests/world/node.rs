//! The host of one replica: its disk, its clock, its clients' requests, and what it has lost.

use std::collections::{BTreeMap, VecDeque};

use krita_raft::*;

use super::MILLISECOND;
use crate::common::{Disk, Replica};

pub(super) struct Node {
    /// `None` while the replica is down. Its disk is then in `disk`.
    pub(super) replica: Option<Replica>,
    pub(super) disk: Disk,
    pub(super) incarnation: u64,
    pub(super) paused_until: u64,
    pub(super) clock_offset: u64,
    /// The speed of the node's clock, in thousandths of true time.
    pub(super) clock_rate: u64,
    pub(super) write_time: u64,
    pub(super) write_busy: bool,
    pub(super) proposals: Vec<(Term, Index, u64)>,
    pub(super) reads: BTreeMap<ReadToken, u64>,
    pub(super) reads_ready: Vec<(ReadToken, Index)>,
    /// If true, this replica crashes as leader when it receives one of its first acknowledgements. The entries that it
    /// has committed by then must survive.
    pub(super) crashes_on_reply: bool,
    /// A suspect's disk as it was before the data loss. Earlier commits may rely on that content.
    pub(super) disk_before_loss: Option<Disk>,
    /// True while a replica that is not healed counts for commits, so that they may rely on its actual disk too.
    pub(super) is_reinstated: bool,
    /// Its disk at the end of each such period, until it is healed.
    pub(super) reinstated_disks: Vec<Disk>,
    /// A suspect has lost a vote, a term or a membership change.
    pub(super) has_lost_vote_or_membership: bool,
    /// Earlier states of its disk.
    pub(super) past: VecDeque<Disk>,
}

impl Node {
    pub(super) fn new(disk: Disk) -> Self {
        Node {
            replica: None,
            disk,
            incarnation: 0,
            paused_until: 0,
            clock_offset: 0,
            clock_rate: 1000,
            write_time: MILLISECOND,
            write_busy: false,
            proposals: Vec::new(),
            reads: BTreeMap::new(),
            reads_ready: Vec::new(),
            crashes_on_reply: false,
            disk_before_loss: None,
            is_reinstated: false,
            reinstated_disks: Vec::new(),
            has_lost_vote_or_membership: false,
            past: VecDeque::new(),
        }
    }

    pub(super) fn disk(&self) -> &Disk {
        self.replica.as_ref().map_or(&self.disk, |replica| &replica.disk)
    }

    pub(super) fn holds(&self, index: Index, term: Term) -> bool {
        self.disk_before_loss.as_ref().unwrap_or(self.disk()).holds(index, term)
            || (self.is_reinstated && self.disk().holds(index, term))
            || self.reinstated_disks.iter().any(|disk| disk.holds(index, term))
    }
}
