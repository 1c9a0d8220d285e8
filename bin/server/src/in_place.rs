//! Disables copy-on-write for data directories on Btrfs. With copy-on-write, even an overwrite needs free space, so a
//! log could not reuse its segments on a full disk. Files created in a directory with the attribute `C` (`chattr +C`)
//! are overwritten in place. They lose Btrfs's checksums, but Krita has its own.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use rustix::fs::{IFlags, fstatfs, ioctl_getflags, ioctl_setflags};

/// `BTRFS_SUPER_MAGIC` of Linux' `magic.h`.
const BTRFS: u64 = 0x9123_683e;

/// Creates the directory if necessary, and disables copy-on-write for new files in it. Existing files are not affected,
/// so call this only for an empty directory.
pub(crate) fn make(directory: &Path) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    let folder = File::open(directory)?;
    if fstatfs(&folder)?.f_type as u64 != BTRFS {
        return Ok(());
    }
    let flags = ioctl_getflags(&folder)?;
    Ok(ioctl_setflags(&folder, flags | IFlags::NOCOW)?)
}
