//! Probes the machine, and whether Linux lets this process use io_uring.

use std::fs;
use std::io;
use std::sync::OnceLock;

use io_uring::{IoUring, Probe};
use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::{Memlock, raise_memlock_limit};
use crate::IoReason;

/// The bit of CAP_IPC_LOCK, which lifts the limit on locked memory.
const CAP_IPC_LOCK: u32 = 14;

/// The kernel's release, such as `6.1.0-18-amd64`, if it can be read.
pub fn kernel_release() -> Option<String> {
    sysctl("osrelease")
}

/// Whether a hypervisor may run this machine. Only an x86 processor can show that none does.
pub fn may_be_virtual() -> bool {
    !fs::read_to_string("/proc/cpuinfo").is_ok_and(|processors| shows_no_hypervisor(&processors))
}

/// Only x86 has the field `flags`, to which every common hypervisor adds `hypervisor`.
fn shows_no_hypervisor(processors: &str) -> bool {
    let flags = processors.lines().find_map(|line| line.strip_prefix("flags"));
    flags.is_some_and(|flags| flags.split_whitespace().all(|flag| flag != "hypervisor"))
}

/// Explains why a system call of io_uring has failed.
pub fn uring_error_reason(error: &io::Error) -> IoReason {
    let is_set = |value: Option<String>| value.is_some_and(|value| value != "0");
    match Errno::from_io_error(error) {
        Some(Errno::NOMEM) => IoReason::Memlock,
        Some(Errno::PERM) if is_set(sysctl("io_uring_disabled")) => IoReason::Disabled,
        // The default profiles of Docker and containerd return EPERM, and those of Podman and CRI-O return ENOSYS.
        Some(Errno::PERM | Errno::NOSYS) if is_set(process_status("Seccomp:")) => IoReason::Seccomp,
        Some(Errno::NOSYS) | None => IoReason::Unsupported,
        Some(other) => IoReason::Refused(other.raw_os_error()),
    }
}

/// Checks that io_uring works, and returns its limits. The probe runs only once, because it briefly lowers a limit of
/// the whole process.
pub(super) fn probe_uring() -> Result<Memlock, IoReason> {
    static FOUND: OnceLock<Result<Memlock, IoReason>> = OnceLock::new();
    *FOUND.get_or_init(|| {
        let limit_bytes = raise_memlock_limit().unwrap_or(u64::MAX);
        try_uring().map_err(|error| uring_error_reason(&error))?;
        let charges_rings = are_rings_charged().unwrap_or(true);
        // Inside a user namespace, the capability exempts from nothing.
        Ok(Memlock { limit_bytes, is_exempt: has_ipc_lock() && !charges_rings, charges_rings })
    })
}

/// Makes all three system calls of io_uring, because a seccomp filter may allow only some.
fn try_uring() -> io::Result<()> {
    let ring = IoUring::new(1)?;
    // The newest feature that Krita needs, from Linux 5.12. Distributions backport io_uring, so the kernel's version
    // says little.
    if !ring.params().is_feature_native_workers() {
        return Err(io::ErrorKind::Unsupported.into());
    }
    ring.submit()?;
    ring.submitter().register_probe(&mut Probe::new())
}

/// Whether the kernel charges the rings themselves to the limit on locked memory, as some do. Tests this by creating a
/// ring under a limit of zero.
fn are_rings_charged() -> io::Result<bool> {
    let limit = getrlimit(Resource::Memlock);
    setrlimit(Resource::Memlock, Rlimit { current: Some(0), ..limit })?;
    let ring = IoUring::new(1);
    setrlimit(Resource::Memlock, limit)?;
    Ok(ring.is_err())
}

fn has_ipc_lock() -> bool {
    let capabilities = process_status("CapEff:").and_then(|text| u64::from_str_radix(&text, 16).ok());
    capabilities.is_some_and(|capabilities| capabilities >> CAP_IPC_LOCK & 1 == 1)
}

fn sysctl(name: &str) -> Option<String> {
    Some(fs::read_to_string(format!("/proc/sys/kernel/{name}")).ok()?.trim().to_owned())
}

/// The value of a field in `/proc/self/status`.
fn process_status(name: &str) -> Option<String> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    status.lines().find_map(|line| line.strip_prefix(name)).map(|text| text.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_x86_flags_without_a_hypervisor_prove_a_physical_machine() {
        assert!(shows_no_hypervisor("processor\t: 0\nflags\t\t: fpu vmx\nvmx flags\t: vnmi\n"));
        assert!(!shows_no_hypervisor("processor\t: 0\nflags\t\t: fpu hypervisor vmx\n"));
        assert!(!shows_no_hypervisor("processor\t: 0\nFeatures\t: fp asimd\n"));
        assert!(!shows_no_hypervisor(""));
    }

    #[test]
    fn probe_leaves_the_memlock_limit_raised() {
        probe_uring().unwrap();
        let limit = getrlimit(Resource::Memlock);
        assert_eq!(limit.current, limit.maximum);
    }
}
