//! What a seed selects: the fault, how far it reaches, and what the clients do.

use std::io;

use krita_runtime::sim::{FileFault, Random};

/// This many consecutive seeds have every kind of fault with every extent.
pub const ROUND: u64 = 12;

/// Linux's EIO, ENOMEM, EACCES, ENODEV, EINVAL, EBADMSG, ENOTCONN, ETIMEDOUT and ESTALE.
const READ_ERRORS: [i32; 9] = [5, 12, 13, 19, 22, 74, 107, 110, 116];

/// Linux's ENOSPC, which a lack of inodes causes, and EACCES, EMFILE and EDQUOT.
const CREATION_ERRORS: [i32; 4] = [28, 13, 24, 122];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Extent {
    /// The log of the leader's core, on a node with two cores.
    Core,
    Node,
    All,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Load {
    /// Gets, which only the leader needs its disk for.
    Reads,
    /// Puts, and conditions that every replica must read a key for.
    Writes,
    Both,
    /// Large puts, until they exceed three budgets of the memtables.
    Flood,
    /// Changes of a cluster setting, which shard 0 stores.
    Settings,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Scenario {
    pub(super) fault: FileFault,
    pub(super) extent: Extent,
    pub(super) load: Load,
}

impl Scenario {
    pub(super) fn draw(seed: u64) -> Self {
        let random = Random::new(seed ^ 0x7374_616c);
        let extent = [Extent::Node, Extent::All, Extent::Core][(seed / 4 % 3) as usize];
        let reading = [Load::Reads, Load::Writes, Load::Both][((seed + seed / ROUND) % 3) as usize];
        let creations = FileFault::CreationsFail(CREATION_ERRORS[random.index(CREATION_ERRORS.len())]);
        let (fault, load) = match seed % 4 {
            0 => (FileFault::ReadsHang, reading),
            1 => (FileFault::ReadsFail(READ_ERRORS[random.index(READ_ERRORS.len())]), reading),
            // A flood takes several times as long as any other run.
            2 if seed % (4 * ROUND) == 2 => (creations, Load::Flood),
            2 => (creations, Load::Writes),
            _ => (creations, Load::Settings),
        };
        Self { fault, extent, load }
    }

    /// The shard that must stall.
    pub(super) fn shard(self) -> u32 {
        u32::from(self.load != Load::Settings)
    }

    pub(super) fn has_read_fault(self) -> bool {
        !matches!(self.fault, FileFault::CreationsFail(_))
    }

    /// The errors of a bad sector also quarantine a replica.
    pub(super) fn keeps_its_vote(self) -> bool {
        !matches!(self.fault, FileFault::ReadsFail(number)
            if krita_engine::is_unreadable(&io::Error::from_raw_os_error(number)))
    }

    /// How the names of the faulty files begin.
    pub(super) fn file_prefix(self) -> &'static str {
        match self.load {
            _ if self.has_read_fault() => "",
            Load::Settings => "checkpoint-",
            Load::Reads | Load::Writes | Load::Both | Load::Flood => "run-",
        }
    }

    /// What a stalled replica must wait for, in a status and in the metrics.
    pub(super) fn wait(self) -> (&'static str, &'static str) {
        if self.has_read_fault() { ("a disk read", "read") } else { ("a checkpoint", "checkpoint") }
    }
}
