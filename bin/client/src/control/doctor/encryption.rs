//! Reports whether the data directory and swap are on encrypted devices, from the stack of block devices in sysfs.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::Check;

const NAME: &str = "encryption";

/// The deepest stack of devices that is inspected.
const DEPTH_MAX: u32 = 16;

/// An unencrypted device is no problem in itself: the disk or the hypervisor may encrypt it without Linux knowing.
pub(super) fn check(directory: &Path) -> Check {
    let shown = directory.display();
    match device_of(directory).map(|device| is_encrypted(&device, DEPTH_MAX)) {
        Some(true) => Check::good(NAME, format!("{shown} is on an encrypted device (dm-crypt)")),
        Some(false) => Check::good(
            NAME,
            format!(
                "{shown} is not on an encrypted device; use LUKS unless Krita, the disk or its provider encrypts it"
            ),
        ),
        None => Check::unknown(NAME, format!("cannot find the block device of {shown}")),
    }
}

/// Swap can hold tokens, keys and values.
pub(super) fn swap() -> Check {
    match fs::read_to_string("/proc/swaps") {
        Ok(table) => swap_in(&table),
        // The kernel has no support for swap.
        Err(_) if Path::new("/proc/meminfo").exists() && !Path::new("/proc/swaps").exists() => swap_in(""),
        Err(error) => Check::unknown("swap", format!("cannot read /proc/swaps: {error}")),
    }
}

fn swap_in(table: &str) -> Check {
    let is_safe = |area: &str| {
        let device =
            fs::metadata(area).ok().and_then(|it| in_sysfs(it.rdev()).or_else(|| device_of(Path::new(area))));
        area.starts_with("/dev/zram") || device.is_some_and(|device| is_encrypted(&device, DEPTH_MAX))
    };
    match table.lines().skip(1).filter_map(|line| line.split_whitespace().next()).find(|area| !is_safe(area))
    {
        Some(area) => {
            Check::advised("swap", format!("{area} is not known to be encrypted"), "disable or encrypt it")
        }
        None => Check::good("swap", "off, encrypted or in memory"),
    }
}

fn in_sysfs(device: u64) -> Option<PathBuf> {
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    fs::canonicalize(format!("/sys/dev/block/{major}:{minor}")).ok()
}

/// The sysfs directory of the device that has `directory`, or will have it once it is created.
fn device_of(directory: &Path) -> Option<PathBuf> {
    let directory =
        std::path::absolute(directory).ok()?.ancestors().find_map(|path| path.canonicalize().ok())?;
    // Btrfs reports a device number of its own, so its device is found through the mount.
    in_sysfs(fs::metadata(&directory).ok()?.dev()).or_else(|| {
        let mounts = fs::read_to_string("/proc/self/mounts").ok()?;
        in_sysfs(fs::metadata(source_of(&mounts, &directory)?).ok()?.rdev())
    })
}

/// The source of the innermost mount that contains a path, if it is a device.
fn source_of<'m>(mounts: &'m str, path: &Path) -> Option<&'m str> {
    let mounts = mounts.lines().filter_map(|line| {
        let mut fields = line.split(' ');
        Some((fields.next()?, fields.next()?.replace("\\040", " ")))
    });
    let (source, _) = mounts.filter(|(_, at)| path.starts_with(at)).max_by_key(|(_, at)| at.len())?;
    source.starts_with("/dev/").then_some(source)
}

/// Whether a device is a dm-crypt mapping, or all the devices beneath it are, as with LVM or RAID on LUKS.
fn is_encrypted(device: &Path, depth_left: u32) -> bool {
    let uuid = fs::read_to_string(device.join("dm/uuid")).unwrap_or_default();
    // cryptsetup also sets up mappings that only check integrity.
    if uuid
        .strip_prefix("CRYPT-")
        .is_some_and(|kind| !["VERITY", "INTEGRITY", "SUBDEV"].iter().any(|it| kind.starts_with(it)))
    {
        return true;
    }
    let beneath: Vec<PathBuf> = match device.join("partition").exists() {
        true => vec![device.join("..")],
        false => {
            fs::read_dir(device.join("slaves")).into_iter().flatten().flatten().map(|it| it.path()).collect()
        }
    };
    depth_left > 0 && !beneath.is_empty() && beneath.iter().all(|device| is_encrypted(device, depth_left - 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn swap_on_an_unknown_device_gets_advice() {
        let tables = ["Filename\n", "Filename\n/dev/zram0 partition\n", "Filename\n/no/such/swap file\n"];
        assert_eq!(tables.map(|table| swap_in(table).advice.is_empty()), [true, true, false]);
    }

    #[test]
    fn a_volume_is_encrypted_only_if_all_its_devices_are() {
        let volume = std::env::temp_dir().join(format!("krita-sysfs-{}", std::process::id()));
        let add = |device: &str, uuid: &str| {
            fs::create_dir_all(volume.join(device).join("dm")).unwrap();
            fs::write(volume.join(device).join("dm/uuid"), uuid).unwrap();
            is_encrypted(&volume, DEPTH_MAX)
        };
        let found =
            [add("", "LVM-1"), add("slaves/a", "CRYPT-LUKS2-1"), add("slaves/b", "CRYPT-INTEGRITY-1")];
        fs::remove_dir_all(&volume).unwrap();
        assert_eq!(found, [false, true, false]);
    }

    #[test]
    fn the_innermost_mount_names_the_device() {
        let mounts =
            "/dev/sda1 / ext4 rw 0 0\n/dev/mapper/k /my\\040data btrfs rw 0 0\ntmpfs /tmp tmpfs rw 0 0\n";
        let sources = ["/my data/x", "/my database", "/tmp/x"].map(|path| source_of(mounts, Path::new(path)));
        assert_eq!(sources, [Some("/dev/mapper/k"), Some("/dev/sda1"), None]);
    }
}
