//! Keeps a crash from writing the process's memory, which holds tokens, keys and values, to disk.
//!
//! `PR_SET_DUMPABLE` would do that too, but it also hides the process from its own user's profilers and monitors.

use std::io;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Whether the environment asks for core dumps.
pub(crate) fn are_allowed() -> bool {
    std::env::var("KRITA_CORE_DUMPS").is_ok_and(|text| text == "true")
}

/// Disables core dumps, unless `KRITA_CORE_DUMPS` is `true`. A sandbox may forbid that, which is worth only a warning.
pub(crate) fn disable() {
    if are_allowed() {
        return;
    }
    // For a handler that ignores the limit. Without /proc, the limit has to suffice.
    #[cfg(target_os = "linux")]
    let _filtered = std::fs::write("/proc/self/coredump_filter", "0");
    // Linux pipes a dump to a handler at every limit except 1, which is also too small for a file.
    let maximum = getrlimit(Resource::Core).maximum;
    let current = Some(u64::from(maximum != Some(0)));
    if let Err(error) = setrlimit(Resource::Core, Rlimit { current, maximum }) {
        use io::Write as _;
        let _closed = writeln!(io::stderr(), "warning: cannot disable core dumps: {error}");
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn crash_would_dump_no_memory() {
        let maximum = getrlimit(Resource::Core).maximum;
        setrlimit(Resource::Core, Rlimit { current: maximum, maximum }).unwrap();
        disable();
        assert!(matches!(getrlimit(Resource::Core).current, Some(0 | 1)));
        assert_eq!(std::fs::read_to_string("/proc/self/coredump_filter").unwrap(), "00000000\n");
    }
}
