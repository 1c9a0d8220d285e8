//! Bit rot: corrupts stored files. The seed chooses the file and the offset.

use std::path::PathBuf;
use std::rc::Rc;

use super::disk::DiskState;
use super::options::DiskFaultOptions;
use super::storage::Inode;
use super::world::World;
use crate::BLOCK_SIZE;

/// The maximum number of random blocks that are tried to find one that is not all zeros. Corrupting an unused block is
/// mostly harmless.
const DRAWS_MAX: usize = 16;

/// A kind of corruption to a stored file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum CorruptionKind {
    /// One bit is flipped.
    FlippedBit,
    /// A block becomes zeros.
    ZeroedBlock,
    /// A block gets the content of another one, from this file or another.
    MisplacedBlock,
    /// The file ends early.
    TruncatedFile,
    /// The file is deleted.
    DeletedFile,
}

impl CorruptionKind {
    /// Every kind.
    pub const ALL: [Self; 5] =
        [Self::FlippedBit, Self::ZeroedBlock, Self::MisplacedBlock, Self::TruncatedFile, Self::DeletedFile];

    fn chance(self, chances: &DiskFaultOptions) -> f64 {
        match self {
            Self::FlippedBit => chances.flipped_bit,
            Self::ZeroedBlock => chances.zeroed_block,
            Self::MisplacedBlock => chances.misplaced_block,
            Self::TruncatedFile => chances.truncated_file,
            Self::DeletedFile => chances.deleted_file,
        }
    }
}

/// A corruption that was injected.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InjectedCorruption {
    /// What was done.
    pub kind: CorruptionKind,
    /// The file.
    pub path: PathBuf,
    /// The first corrupt byte, or the new length of a truncated file.
    pub offset: u64,
}

impl DiskState {
    /// Injects corruption during an operation, by chance.
    pub(crate) fn rot(&self, world: &World) {
        for kind in CorruptionKind::ALL {
            if self.draws_fault(|chances| kind.chance(chances), None) {
                self.corrupt(world, kind);
            }
        }
    }

    /// Corrupts a random file that is not excluded. `None` if nothing changed.
    pub(crate) fn corrupt(&self, world: &World, kind: CorruptionKind) -> Option<InjectedCorruption> {
        let (path, inode) = self.draw_file(|inode| inode.block_count() > 0 && inode.length() > 0)?;
        let offset = match kind {
            CorruptionKind::FlippedBit => {
                let block = self.draw_block(&inode)?;
                let length = inode.length().saturating_sub(block).min(BLOCK_SIZE as u64);
                let offset = block + self.chance.below(length.max(1));
                let bit = self.chance.below(8);
                inode.patch(offset, 1, |_, byte| byte ^ (1 << bit)).then_some(offset)?
            }
            CorruptionKind::ZeroedBlock => {
                let block = self.draw_block(&inode)?;
                inode.patch(block, BLOCK_SIZE, |_, _| 0).then_some(block)?
            }
            CorruptionKind::MisplacedBlock => {
                let (_, from) = self.draw_file(|inode| inode.block_count() > 0 && inode.length() > 0)?;
                let source = from.read(self.draw_block(&from)?, BLOCK_SIZE);
                let block = self.draw_block(&inode)?;
                let content = |index| source.get(index).copied().unwrap_or(0);
                inode.patch(block, BLOCK_SIZE, |index, _| content(index)).then_some(block)?
            }
            CorruptionKind::TruncatedFile => {
                // Half of the time, truncate at a block boundary, where it is hardest to detect.
                let length = self.chance.below(inode.length());
                let is_aligned = self.chance.chance(0.5);
                let length = if is_aligned { length - length % BLOCK_SIZE as u64 } else { length };
                inode.truncate(length);
                length
            }
            CorruptionKind::DeletedFile => self.storage.borrow_mut().erase(&path).is_ok().then_some(0)?,
        };
        world.count(|statistics| match kind {
            CorruptionKind::FlippedBit => statistics.flipped_bits += 1,
            CorruptionKind::ZeroedBlock => statistics.zeroed_blocks += 1,
            CorruptionKind::MisplacedBlock => statistics.misplaced_blocks += 1,
            CorruptionKind::TruncatedFile => statistics.truncated_files += 1,
            CorruptionKind::DeletedFile => statistics.deleted_files += 1,
        });
        tracing::info!(?kind, path = %path.display(), offset, "a file is damaged");
        Some(InjectedCorruption { kind, path, offset })
    }

    fn draw_file(&self, fits: impl Fn(&Inode) -> bool) -> Option<(PathBuf, Rc<Inode>)> {
        let storage = self.storage.borrow();
        let is_exempt = self.options.borrow().faults.is_exempt;
        let files: Vec<(&PathBuf, &Rc<Inode>)> =
            storage.named_files().filter(|(path, inode)| fits(inode) && !is_exempt(path)).collect();
        if files.is_empty() {
            return None;
        }
        let (path, inode) = files[self.chance.index(files.len())];
        Some((path.clone(), Rc::clone(inode)))
    }

    /// The position of a random block of a file, preferably one that is not all zeros.
    fn draw_block(&self, inode: &Inode) -> Option<u64> {
        let mut block = None;
        for _ in 0..DRAWS_MAX {
            block = inode.block_at(self.chance.index(inode.block_count().max(1)));
            if block.is_some_and(|block| inode.read(block, BLOCK_SIZE).iter().any(|byte| *byte != 0)) {
                break;
            }
        }
        block
    }
}
