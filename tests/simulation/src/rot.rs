//! A node with a bad disk. In some runs, one node's disk corrupts files; loses, misdirects and repeats writes; fails
//! reads; or is full, slow or hung. These faults come on top of those that the nemesis injects on every node.

use std::path::Path;
use std::time::Duration;

use krita_runtime::BLOCK_SIZE;
use krita_runtime::sim::{CorruptionKind, DiskControl, DiskFaultOptions, Random};

/// Mean pause between two faults of the disk.
const CALM_MEAN_MS: u64 = 6_000;

/// The percentage of runs that have a node with a bad disk.
const WORLDS_PERCENT: u64 = 50;

/// A fault of the bad disk, which is either instant or lasts for a while.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Fault {
    Corrupt(CorruptionKind),
    LostWrites,
    MisdirectedWrites,
    RepeatedWrites,
    FailedReads,
    UnreadableBlocks,
    Full,
    Slow,
    Hang,
}

impl Fault {
    /// Parts of the fatal errors that this fault can cause, at once or when the node next reads the file.
    pub(crate) fn symptoms(self) -> &'static [&'static str] {
        match self {
            Self::Corrupt(CorruptionKind::DeletedFile) => &["corrupt", LOSES_WRITES, "not found"],
            Self::Corrupt(_) | Self::LostWrites | Self::MisdirectedWrites | Self::RepeatedWrites => {
                &["corrupt", LOSES_WRITES]
            }
            // The engine reports a block that stays unreadable as corrupt.
            Self::FailedReads => &[EIO, "corrupt", LOSES_WRITES],
            Self::UnreadableBlocks => &["(os error ", "corrupt", LOSES_WRITES],
            Self::Full => &["no storage space", "the disk is full", "free some disk space"],
            Self::Slow | Self::Hang => &[],
        }
    }
}

/// The engine reports this if it cannot read back its manifest.
const LOSES_WRITES: &str = "the disk loses writes";

/// How a message names the error of a failed read, write or flush.
pub(crate) const EIO: &str = "(os error 5)";

/// The relative frequency of each fault.
const WEIGHTS: [(Fault, u64); 13] = [
    (Fault::Corrupt(CorruptionKind::FlippedBit), 12),
    (Fault::Corrupt(CorruptionKind::ZeroedBlock), 6),
    (Fault::Corrupt(CorruptionKind::MisplacedBlock), 6),
    (Fault::Corrupt(CorruptionKind::TruncatedFile), 2),
    (Fault::Corrupt(CorruptionKind::DeletedFile), 2),
    (Fault::LostWrites, 4),
    (Fault::MisdirectedWrites, 4),
    (Fault::RepeatedWrites, 4),
    (Fault::FailedReads, 4),
    (Fault::UnreadableBlocks, 4),
    (Fault::Full, 4),
    (Fault::Slow, 4),
    (Fault::Hang, 3),
];

/// The node with the bad disk. It has its own random generator, so that its draws do not change the other random
/// choices of a seed.
pub(crate) struct Rot {
    pub(crate) position: usize,
    random: Random,
}

/// Whether a file is exempt from faults. A file is exempt if it cannot be restored, or if it is the second copy of a
/// duplicated file: with both copies corrupt, the node would rightly refuse to start. A file that is being replaced has
/// the suffix `.new`.
fn is_exempt(path: &Path) -> bool {
    let name = path.file_name().map(|name| name.to_string_lossy()).unwrap_or_default();
    let name = name.strip_suffix(".new").unwrap_or(&name);
    name == "lock" || name.ends_with(".created") || name.ends_with(".copy")
}

/// Whether a duplicated file has no second copy yet. Corrupting it would be like corrupting both copies.
fn lacks_second_copy(disk: &DiskControl) -> bool {
    let files = disk.files();
    let is_there = |name: &str| files.iter().any(|path| path == Path::new(name));
    ["/data/identity", "/data/cluster", "/data/keyring"]
        .iter()
        .any(|name| is_there(name) && !is_there(&format!("{name}.copy")))
}

impl Rot {
    /// Draws the node with a bad disk, if this seed has one.
    pub(crate) fn draw(seed: u64, nodes: usize) -> Option<Self> {
        let random = Random::new(seed ^ 0x0062_6164_6469_736b);
        let has_one = random.below(100) < WORLDS_PERCENT;
        has_one.then(|| Self { position: random.index(nodes), random })
    }

    /// How long until the next fault.
    pub(crate) fn pause(&self) -> Duration {
        Duration::from_millis(self.random.between(CALM_MEAN_MS / 5, CALM_MEAN_MS * 9 / 5))
    }

    /// Injects one fault, and returns it with its duration.
    pub(crate) fn strike(&self, disk: &DiskControl) -> (Fault, Duration) {
        let fault = self.draw_fault();
        tracing::info!(?fault, node = self.position + 1, "the disk is bad");
        let faults = DiskFaultOptions { is_exempt, ..DiskFaultOptions::default() };
        disk.set_faults(match fault {
            Fault::LostWrites => DiskFaultOptions { lost_write: 0.1, ..faults },
            Fault::MisdirectedWrites => DiskFaultOptions { misdirected_write: 0.1, ..faults },
            Fault::RepeatedWrites => DiskFaultOptions { duplicated_write: 0.1, ..faults },
            Fault::FailedReads => DiskFaultOptions { failed_read: 0.2, ..faults },
            Fault::UnreadableBlocks => DiskFaultOptions { unreadable_block: 0.1, ..faults },
            Fault::Corrupt(_) | Fault::Full | Fault::Slow | Fault::Hang => faults,
        });
        let duration = Duration::from_millis(self.random.between(200, 3_000));
        match fault {
            Fault::Corrupt(_) if lacks_second_copy(disk) => {}
            Fault::Corrupt(kind) => drop(disk.corrupt_at_random(kind)),
            Fault::Full => {
                let free_bytes = self.random.below(64) * BLOCK_SIZE as u64;
                disk.set_capacity(Some(disk.used_bytes() + free_bytes));
            }
            Fault::Slow => {
                disk.slow_by(u32::try_from(self.random.between(5, 50)).expect("the number is small"))
            }
            Fault::Hang => disk.hang_for(duration),
            Fault::LostWrites
            | Fault::MisdirectedWrites
            | Fault::RepeatedWrites
            | Fault::FailedReads
            | Fault::UnreadableBlocks => {}
        }
        (fault, duration)
    }

    fn draw_fault(&self) -> Fault {
        let total: u64 = WEIGHTS.iter().map(|(_, weight)| weight).sum();
        let mut ticket = self.random.below(total);
        for (fault, weight) in WEIGHTS {
            match ticket.checked_sub(weight) {
                Some(rest) => ticket = rest,
                None => return fault,
            }
        }
        unreachable!("the ticket is below the total")
    }
}

/// Ends the faults that have a duration. Corrupted data stays corrupt.
pub(crate) fn calm(disk: &DiskControl) {
    disk.set_faults(DiskFaultOptions::default());
    disk.set_capacity(None);
    disk.slow_by(1);
}
