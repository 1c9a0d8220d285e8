//! Finds the memory limit of this process: the machine's memory, or less if a control group limits it.

use std::fs;
use std::path::{Component, Path, PathBuf};

/// Where control groups are mounted.
const CONTROL_GROUPS: &str = "/sys/fs/cgroup";

/// Returns the default of the setting `memory_bytes`, in bytes; `None` if it is unknown.
pub fn machine_bytes() -> Option<u64> {
    let machine = fs::read_to_string("/proc/meminfo").ok().as_deref().and_then(total_of);
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    machine.into_iter().chain(bound_of(&groups, Path::new(CONTROL_GROUPS))).min()
}

/// Parses the line "MemTotal:  16384 kB" of /proc/meminfo.
fn total_of(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()?.checked_mul(1024)
}

/// The lowest limit of the control groups in `groups` and of their ancestors. `groups` is the text of
/// /proc/self/cgroup, with lines of the form "number:controllers:path".
fn bound_of(groups: &str, root: &Path) -> Option<u64> {
    let unified = ["memory.max", "memory.high"];
    let of_memory = ["memory.limit_in_bytes"];
    // Check the root too. In a container, the path may refer to the host's hierarchy, while the root has the
    // container's limit.
    let mut files: Vec<PathBuf> = unified.iter().map(|name| root.join(name)).collect();
    files.push(root.join("memory").join(of_memory[0]));
    for line in groups.lines() {
        let mut parts = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (parts.next(), parts.next()) else { continue };
        let (mount, names) = match controllers {
            "" => (root.to_owned(), &unified[..]),
            _ if controllers.split(',').any(|it| it == "memory") => (root.join("memory"), &of_memory[..]),
            _ => continue,
        };
        let path = Path::new(path.trim_start_matches('/'));
        if path.components().all(|part| matches!(part, Component::Normal(_))) {
            let folders = path.ancestors().map(|folder| mount.join(folder));
            files.extend(folders.flat_map(|folder| names.iter().map(move |name| folder.join(name))));
        }
    }
    files.iter().filter_map(|file| limit_of(file)).min()
}

/// The limit in a file; `None` if it is "max".
fn limit_of(file: &Path) -> Option<u64> {
    fs::read_to_string(file).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn total_memory_is_parsed() {
        assert_eq!(total_of("MemTotal:       16384 kB\nMemFree: 1 kB\n"), Some(16 << 20));
        assert_eq!(total_of("MemFree: 1 kB\n"), None);
        assert!(machine_bytes().is_some_and(|bytes| bytes > 1 << 20), "this machine has memory");
    }

    #[test]
    fn memory_limit_is_the_lowest_among_a_cgroup_and_its_ancestors() {
        let root = std::env::temp_dir().join(format!("krita-control-groups-{}", std::process::id()));
        let write = |file: &str, text: &str| {
            let file = root.join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
        };
        write("system.slice/krita.service/memory.max", "max\n");
        write("system.slice/krita.service/memory.high", "max\n");
        write("system.slice/memory.max", "2000\n");
        write("other/memory.max", "1\n");
        write("memory/user/memory.limit_in_bytes", "9223372036854771712\n");
        write("memory/memory.limit_in_bytes", "3000\n");
        write("memory/user/memory.max", "1\n");
        let bound = |groups: &str| bound_of(groups, &root);
        assert_eq!(bound("0::/system.slice/krita.service\n"), Some(2000));
        assert_eq!(bound("12:cpu,memory:/user\n3:cpu:/other\n"), Some(3000));
        assert_eq!(bound("0::/../other\n"), Some(3000), "a path outside the root is ignored");
        write("memory.max", "1500\n");
        assert_eq!(bound("0::/unseen/path/of/the/host\n"), Some(1500), "a container has its own root");
        fs::remove_dir_all(&root).unwrap();
    }
}
