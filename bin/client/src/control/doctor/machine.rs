//! Checks the clock, the free disk space, and the requirements that a node checks at startup
//! (`runtime/src/host.rs`).

use super::{Check, Subject};
use crate::control::cert::timestamp;

/// The earliest plausible time: 2026-01-01, in seconds since 1970. A clock that shows an earlier time is wrong.
const CLOCK_MIN: u64 = 1_767_225_600;

pub(super) fn checks(subject: &Subject) -> Vec<Check> {
    let mut checks = vec![clock()];
    checks.extend(linux::checks(subject));
    checks
}

fn clock() -> Check {
    let now = krita_toolkit::unix_time().as_secs();
    let shown = timestamp(now);
    if now < CLOCK_MIN {
        return Check::bad(
            "clock",
            format!("the system time is {shown}, which is in the past"),
            "set the clock, and synchronize it with chrony or systemd-timesyncd",
        );
    }
    Check::good("clock", format!("{shown}; the peer checks below compare it with each node's clock"))
}

#[cfg(not(target_os = "linux"))]
mod linux {
    //! A stub for other systems, because production nodes run only on Linux.

    use super::super::{Check, Subject};

    pub(super) fn checks(_subject: &Subject) -> Vec<Check> {
        vec![Check::unknown("system", "only Linux is checked, because production nodes require it")]
    }
}

#[cfg(target_os = "linux")]
mod linux {
    //! The checks that need Linux.

    use std::fs;
    use std::path::Path;

    use krita_engine::bytes_for_new_logs;
    use krita_runtime::host::{self, IoPlan, OPEN_FILES_MIN};
    use krita_runtime::{IoBackend, IoChoice};
    use rustix::fs::IFlags;

    use super::super::{Check, Subject};

    /// The recommended limit on open files. Each client connection takes one file descriptor.
    const FILES_WANTED: u64 = 65_536;
    /// With the default sizes, a node needs this much for each core, and for at least four.
    const CORE_MEMORY_MIB: u64 = 128;
    /// `BTRFS_SUPER_MAGIC` of Linux' `magic.h`.
    const BTRFS: u64 = 0x9123_683e;

    pub(super) fn checks(subject: &Subject) -> Vec<Check> {
        let mut checks = vec![kernel(), io_backend(subject), memlock(), open_files(), disk(subject)];
        checks.push(memory(subject.memory_bytes, krita_toolkit::memory::machine_bytes(), subject.cores));
        checks.extend(copies_on_write(&subject.data_directory));
        checks.push(super::super::encryption::check(&subject.data_directory));
        checks
    }

    /// On Btrfs, even an overwrite needs free space, unless the directory has the NOCOW flag. A node sets that flag on
    /// a new directory.
    fn copies_on_write(directory: &Path) -> Option<Check> {
        let folder = fs::File::open(directory).ok()?;
        let is_btrfs = rustix::fs::fstatfs(&folder).is_ok_and(|found| found.f_type as u64 == BTRFS);
        let is_empty = fs::read_dir(directory).ok()?.next().is_none();
        if !is_btrfs || is_empty || rustix::fs::ioctl_getflags(&folder).ok()?.contains(IFlags::NOCOW) {
            return None;
        }
        Some(Check::warning(
            "btrfs",
            format!(
                "{} uses copy-on-write: the node will shut down if the disk fills up",
                directory.display()
            ),
            "stop the node, create a new directory, run `chattr +C` on it, and copy the files into it with `cp -a \
             --reflink=never`",
        ))
    }

    fn kernel() -> Check {
        match host::kernel_release() {
            Some(release) => Check::good("kernel", format!("Linux {release}")),
            None => Check::unknown("kernel", "cannot read the kernel version"),
        }
    }

    /// Reports the I/O backend that a node would choose if it were started like this command.
    fn io_backend(subject: &Subject) -> Check {
        // Scripts know the check by this name.
        const NAME: &str = "io_uring";
        let setting = subject.io_backend.as_deref().unwrap_or("auto");
        let required = IoBackend::from_name(setting);
        if required.is_none() && setting != "auto" {
            return Check::bad(
                NAME,
                format!("io_backend is {setting:?}"),
                "set it to auto, io_uring or poll",
            );
        }
        match IoPlan::new(required, subject.cores, host::RING_DEPTH).map(|plan| plan.choice) {
            Err(error) => {
                Check::bad(NAME, format!("io_backend requires it, but {}", error.0), error.advice())
            }
            Ok(IoChoice { backend, reason }) => {
                let found = format!("the I/O backend is {} ({reason})", backend.name());
                match reason.advice() {
                    None => Check::good(NAME, found),
                    Some(advice) => {
                        Check::warning(NAME, found, format!("for the best performance, {advice}"))
                    }
                }
            }
        }
    }

    /// A node adapts to any limit. [`io_backend`] reports the effect of a low one.
    fn memlock() -> Check {
        match host::raise_memlock_limit() {
            None => Check::good("memlock", "no limit"),
            Some(limit) => Check::good("memlock", format!("the limit is {} KiB", limit >> 10)),
        }
    }

    fn memory(configured: Option<u64>, available: Option<u64>, cores: u64) -> Check {
        let Some(limit) = configured.or(available) else {
            return Check::unknown("memory", "cannot read /proc/meminfo");
        };
        let found = format!("the limit is {} MiB", limit >> 20);
        let needed_mib = CORE_MEMORY_MIB.saturating_mul(cores.max(4));
        match available {
            Some(available) if available < limit => Check::warning(
                "memory",
                format!("{found}, but this machine or cgroup has {} MiB", available >> 20),
                "lower memory_bytes",
            ),
            _ if limit >> 20 < needed_mib => Check::warning(
                "memory",
                format!("{found}, but the node should have {needed_mib} MiB"),
                "lower cores, or add memory",
            ),
            _ => Check::good("memory", found),
        }
    }

    fn open_files() -> Check {
        let advice = host::OPEN_FILES_ADVICE;
        match host::raise_open_files_limit() {
            None => Check::good("open files", "no limit"),
            Some(limit) if limit < OPEN_FILES_MIN => Check::bad(
                "open files",
                format!("the limit is {limit}; a node needs at least {OPEN_FILES_MIN}"),
                advice,
            ),
            Some(limit) if limit < FILES_WANTED => Check::warning(
                "open files",
                format!("the limit is {limit}, which restricts the number of connections"),
                advice,
            ),
            Some(limit) => Check::good("open files", format!("{limit}")),
        }
    }

    fn disk(subject: &Subject) -> Check {
        let wanted = &subject.data_directory;
        // The directory does not exist before the first start, so check its nearest existing ancestor.
        let absolute = std::path::absolute(wanted).unwrap_or_else(|_| wanted.clone());
        let existing = absolute.ancestors().find(|path| path.exists()).unwrap_or(Path::new("/"));
        let shown = wanted.display();
        let found = match rustix::fs::statvfs(existing) {
            Ok(found) => found,
            Err(error) => return Check::unknown("disk", format!("{shown}: {error}")),
        };
        let free = found.f_bavail.saturating_mul(found.f_frsize);
        let total = found.f_blocks.saturating_mul(found.f_frsize).max(1);
        let (free_mib, reserve_mib) = (free >> 20, subject.reserve_bytes >> 20);
        let text = format!("{shown}: {free_mib} MiB free of {} MiB", total >> 20);
        let is_new = fs::read_dir(wanted).map_or(true, |mut found| found.next().is_none());
        let first_bytes = subject.reserve_bytes + bytes_for_new_logs(subject.cores, subject.segment_bytes);
        if is_new && free < first_bytes {
            return Check::bad(
                "disk",
                format!("{text}; a new node with {} cores needs {} MiB", subject.cores, first_bytes >> 20),
                "free disk space, use a larger disk, or lower cores, segment_bytes or disk_reserve_bytes",
            );
        }
        if free < subject.reserve_bytes {
            return Check::bad(
                "disk",
                format!("{text}, less than disk_reserve_bytes ({reserve_mib} MiB): puts are rejected"),
                "free disk space, delete keys, or use a larger disk",
            );
        }
        if free < 4 * subject.reserve_bytes || free < total / 10 {
            return Check::warning(
                "disk",
                format!("{text}; puts are rejected below {reserve_mib} MiB"),
                "free disk space soon",
            );
        }
        Check::good("disk", text)
    }
}
