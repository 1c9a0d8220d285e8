//! Checks the clock, the free disk space, and the requirements that a node checks at startup
//! (`runtime/src/glommio/preflight.rs`).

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
    //! A stub for other systems, because nodes run only on Linux.

    use super::super::{Check, Subject};

    pub(super) fn checks(_subject: &Subject) -> Vec<Check> {
        vec![Check::unknown("system", "nodes require Linux; this system can only run clients")]
    }
}

#[cfg(target_os = "linux")]
mod linux {
    //! The checks that need Linux.

    use std::fs;
    use std::path::Path;

    use krita_engine::bytes_for_new_logs;
    use rustix::fs::IFlags;
    use rustix::process::{Resource, getrlimit};

    use super::super::{Check, Subject};

    const KERNEL_MIN: (u32, u32) = (5, 15);
    const FILES_MIN: u64 = 1_024;
    /// The recommended limit on open files. Each client connection takes one file descriptor.
    const FILES_WANTED: u64 = 65_536;
    const MEMLOCK_MIN: u64 = 512 << 10;
    /// Locked memory per core: the io_uring queues, and a buffer for each of the three rings.
    const MEMLOCK_PER_CORE: u64 = 1_024 * 384 + 3 * (64 << 10);
    /// `BTRFS_SUPER_MAGIC` of Linux' `magic.h`.
    const BTRFS: u64 = 0x9123_683e;
    /// The bit of CAP_IPC_LOCK, which lifts the limit of locked memory.
    const CAP_IPC_LOCK: u32 = 14;

    pub(super) fn checks(subject: &Subject) -> Vec<Check> {
        let mut checks = vec![kernel(), io_uring(), memlock(subject.cores), open_files(), disk(subject)];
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
        let Ok(release) = fs::read_to_string("/proc/sys/kernel/osrelease") else {
            return Check::unknown("kernel", "cannot read the kernel version");
        };
        let release = release.trim();
        let mut numbers = release.split(|letter: char| !letter.is_ascii_digit());
        let mut number = || numbers.next()?.parse::<u32>().ok();
        let version = number().zip(number());
        let (major, minor) = KERNEL_MIN;
        // Probe io_uring itself, because distributions backport its features to older kernels.
        let has_newer_ring = || match io_uring::IoUring::new(2) {
            Ok(ring) => ring.params().is_feature_native_workers(),
            // The io_uring check reports why the ring cannot be created.
            Err(_) => is_switched_off(),
        };
        match version {
            Some(version) if version < KERNEL_MIN && !has_newer_ring() => Check::bad(
                "kernel",
                format!("Linux {release}"),
                format!("a node needs {major}.{minor} or newer"),
            ),
            Some(_) => Check::good("kernel", format!("Linux {release}")),
            None => Check::unknown("kernel", format!("Linux {release}: cannot parse the version")),
        }
    }

    fn is_switched_off() -> bool {
        let disabled = fs::read_to_string("/proc/sys/kernel/io_uring_disabled").unwrap_or_default();
        matches!(disabled.trim(), "1" | "2")
    }

    fn io_uring() -> Check {
        let Err(refused) = io_uring::IoUring::new(2) else {
            return Check::good("io_uring", "available to this user");
        };
        let disabled = fs::read_to_string("/proc/sys/kernel/io_uring_disabled").unwrap_or_default();
        match disabled.trim() {
            "1" | "2" => Check::bad(
                "io_uring",
                format!("disabled (kernel.io_uring_disabled = {})", disabled.trim()),
                "run `sysctl -w kernel.io_uring_disabled=0`, and add the setting to /etc/sysctl.d/ to make it \
                 permanent",
            ),
            _other => Check::bad(
                "io_uring",
                format!("blocked ({refused}), for example by a container's seccomp profile"),
                "allow io_uring_setup, io_uring_enter and io_uring_register, or run with \
                 --security-opt seccomp=unconfined",
            ),
        }
    }

    fn memlock(cores: u64) -> Check {
        let needed = cores.saturating_mul(MEMLOCK_PER_CORE).max(MEMLOCK_MIN);
        // Check the hard limit, because a node raises its soft limit to the hard limit.
        let limit = getrlimit(Resource::Memlock).maximum;
        let advice = "use fewer cores, or raise the limit. systemd: LimitMEMLOCK=infinity in the unit. Docker, Podman: \
                      --ulimit memlock=-1:-1 (if rootless, raise the user's limit on the host first). Kubernetes: pods \
                      inherit the limit, so set LimitMEMLOCK=infinity in the unit of containerd or CRI-O on the host. \
                      Login shells: a memlock line in /etc/security/limits.conf";
        match limit {
            None => Check::good("memlock", "no limit"),
            Some(limit) if limit >= needed || (may_lock_any() && limit >= MEMLOCK_MIN) => Check::good(
                "memlock",
                format!("the limit is {} KiB; {cores} cores need {} KiB", limit >> 10, needed >> 10),
            ),
            Some(limit) => Check::bad(
                "memlock",
                format!("the limit is only {} KiB; {cores} cores need {} KiB", limit >> 10, needed >> 10),
                advice,
            ),
        }
    }

    fn may_lock_any() -> bool {
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        status
            .lines()
            .find_map(|line| line.strip_prefix("CapEff:"))
            .and_then(|capabilities| u64::from_str_radix(capabilities.trim(), 16).ok())
            .is_some_and(|capabilities| capabilities >> CAP_IPC_LOCK & 1 == 1)
    }

    fn open_files() -> Check {
        let advice = "raise it with LimitNOFILE=1048576 in the systemd unit, --ulimit nofile=1048576 (Docker, \
            Podman), or ulimit -n";
        match getrlimit(Resource::Nofile).maximum {
            None => Check::good("open files", "no limit"),
            Some(limit) if limit < FILES_MIN => Check::bad(
                "open files",
                format!("the limit is {limit}; a node needs at least {FILES_MIN}"),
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
