//! Reads Linux's counters for this process, a directory and its device.

use std::fs::{self, File};
use std::io;
use std::os::linux::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use rustix::fs::{Advice, fadvise};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

/// Sleeps. Stores with background threads do not report when they are idle, so callers must poll.
pub fn sleep(duration: Duration) {
    std::thread::sleep(duration);
}

/// Returns the user and system time of all threads of this process.
pub fn cpu_seconds() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

/// A process's I/O according to `/proc/self/io`: the bytes that passed through the block layer on its behalf, whether
/// through the page cache, direct I/O or io_uring.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct ProcessIo {
    /// Bytes fetched from a device.
    pub read_bytes: u64,
    /// Bytes that were or will be written to a device, minus those that were deleted before writeback.
    pub write_bytes: u64,
}

/// See [`ProcessIo`].
pub fn process_io() -> io::Result<ProcessIo> {
    let text = fs::read_to_string("/proc/self/io")?;
    let field = |name: &str| {
        let line = text.lines().find_map(|line| line.strip_prefix(name));
        line.and_then(|number| number.trim().parse::<u64>().ok())
            .ok_or_else(|| io::Error::other(format!("/proc/self/io has no {name}")))
    };
    let write_bytes = field("write_bytes:")?.saturating_sub(field("cancelled_write_bytes:")?);
    Ok(ProcessIo { read_bytes: field("read_bytes:")?, write_bytes })
}

/// The I/O of a block device by all processes, according to `/sys`.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct DeviceIo {
    /// Read requests completed.
    pub reads: u64,
    /// Bytes read.
    pub read_bytes: u64,
    /// Bytes written.
    pub written_bytes: u64,
}

/// Returns the I/O of the device that holds a directory, or `None` if it is not on a block device.
pub fn device_io(directory: &Path) -> io::Result<Option<DeviceIo>> {
    let device = fs::metadata(directory)?.st_dev();
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    let Ok(text) = fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat")) else {
        return Ok(None);
    };
    let fields: Vec<u64> = text.split_whitespace().filter_map(|field| field.parse().ok()).collect();
    let [reads, _, sectors_read, _, _, _, sectors_written, ..] = fields[..] else { return Ok(None) };
    Ok(Some(DeviceIo { reads, read_bytes: sectors_read * 512, written_bytes: sectors_written * 512 }))
}

/// Returns this process's resident anonymous memory in bytes (`RssAnon` in `/proc/self/status`). It includes the
/// allocations of both Rust and C++, but not the program's code or mapped files.
pub fn resident_bytes() -> io::Result<u64> {
    status_bytes("RssAnon:")
}

/// Returns this process's peak resident memory in bytes, including its code.
pub fn peak_resident_bytes() -> io::Result<u64> {
    status_bytes("VmHWM:")
}

fn status_bytes(name: &str) -> io::Result<u64> {
    let text = fs::read_to_string("/proc/self/status")?;
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    let kib =
        line.and_then(|line| line.trim().strip_suffix("kB")).and_then(|number| number.trim().parse().ok());
    kib.map(|kib: u64| kib * 1024).ok_or_else(|| io::Error::other(format!("/proc/self/status has no {name}")))
}

/// Calls `visit` for every file below a directory. Skips files that are deleted meanwhile.
fn each_file(directory: &Path, visit: &mut impl FnMut(&Path, &fs::Metadata)) -> io::Result<()> {
    let gone = |error: &io::Error| error.kind() == io::ErrorKind::NotFound;
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if gone(&error) => return Ok(()),
        Err(error) => return Err(error),
    };
    for entry in entries {
        let entry = entry?;
        match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => each_file(&entry.path(), visit)?,
            Ok(metadata) => visit(&entry.path(), &metadata),
            Err(error) if gone(&error) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Returns the bytes allocated to the files of a directory, excluding holes.
pub fn disk_bytes(directory: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    each_file(directory, &mut |_, metadata| bytes += metadata.st_blocks() * 512)?;
    Ok(bytes)
}

/// Evicts the files of a directory from the page cache.
pub fn evict_from_page_cache(directory: &Path) -> io::Result<()> {
    let mut failed = None;
    each_file(directory, &mut |path, _| {
        let evicted = File::open(path).and_then(|file| {
            // Dirty pages cannot be evicted, so flush them first.
            file.sync_all()?;
            Ok(fadvise(&file, 0, None, Advice::DontNeed)?)
        });
        failed = failed.take().or(evicted.err());
    })?;
    failed.map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn io_counters_can_be_read_after_a_file_is_written() {
        let directory = std::env::temp_dir().join(format!("krita-measure-{}", std::process::id()));
        fs::create_dir_all(&directory).expect("a directory for temporary files");
        let path = directory.join("file");
        fs::write(&path, vec![7; 1 << 20]).expect("it is writable");
        assert!(disk_bytes(&directory).is_ok_and(|bytes| bytes >= 1 << 20));
        assert!(evict_from_page_cache(&directory).is_ok());
        assert!(process_io().is_ok() && resident_bytes().is_ok_and(|bytes| bytes > 0));
        fs::remove_dir_all(&directory).expect("the directory can be removed");
    }
}
