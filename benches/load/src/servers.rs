//! Reads the servers' resource use from `/proc`: CPU time, memory, bytes written and disk flushes.

use std::fs;
use std::path::Path;
use std::time::Duration;

/// The unit of CPU time in `/proc` (`USER_HZ`). It is the same on every platform that Krita supports.
const TICK: Duration = Duration::from_millis(10);

/// The server processes and the disk to measure.
#[derive(Clone, Debug, Default)]
pub struct Servers {
    /// The process ids.
    pub pids: Vec<u32>,
    /// The disk's device name, as listed in `/proc/diskstats`.
    pub device: Option<String>,
}

/// The cumulative counters of the servers, summed over all of them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Sample {
    /// CPU time; `None` if there are no processes, or one has exited.
    pub cpu_time: Option<Duration>,
    /// Resident memory, in bytes.
    pub memory: Option<u64>,
    /// Bytes sent to disks.
    pub disk_written: Option<u64>,
    /// Flushes of the device, by any process.
    pub flushes: Option<u64>,
}

impl Servers {
    /// Reads the current counters.
    pub fn sample(&self) -> Sample {
        Sample {
            cpu_time: self.sum("stat", ticks_of).map(|ticks| TICK * u32::try_from(ticks).unwrap_or(u32::MAX)),
            memory: self
                .sum("status", |status| kibibytes_of(status, "VmRSS:"))
                .map(|kibibytes| kibibytes << 10),
            disk_written: self.sum("io", |io| number_after(io, "write_bytes: ")),
            flushes: self.device.as_ref().and_then(|device| {
                flushes_of(&fs::read_to_string(Path::new("/proc/diskstats")).ok()?, device)
            }),
        }
    }

    fn sum(&self, file: &str, of: impl Fn(&str) -> Option<u64>) -> Option<u64> {
        if self.pids.is_empty() {
            return None;
        }
        let mut sum = 0;
        for pid in &self.pids {
            sum += of(&fs::read_to_string(format!("/proc/{pid}/{file}")).ok()?)?;
        }
        Some(sum)
    }
}

/// Returns user plus system time: fields 14 and 15 of `/proc/<pid>/stat`. Field 2, the name, may contain any character.
fn ticks_of(stat: &str) -> Option<u64> {
    let (_, after_name) = stat.rsplit_once(')')?;
    let mut fields = after_name.split_whitespace().skip(11);
    let user: u64 = fields.next()?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    Some(user + system)
}

fn kibibytes_of(status: &str, field: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(field))?;
    line.trim().strip_suffix("kB")?.trim().parse().ok()
}

fn number_after(text: &str, field: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(field))?.trim().parse().ok()
}

/// Returns a device's completed flushes: field 19 of its line, which is field 16 in the kernel's `iostats.rst`.
fn flushes_of(diskstats: &str, device: &str) -> Option<u64> {
    let of_device = |line: &&str| line.split_whitespace().nth(2) == Some(device);
    diskstats.lines().find(of_device)?.split_whitespace().nth(18)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_files_are_parsed() {
        let stat = "7 (a) b) S 1 2 3 4 5 6 7 8 9 10 500 25 0 0 20";
        assert_eq!(ticks_of(stat), Some(525));
        assert_eq!(ticks_of("7 (short) S"), None);
        assert_eq!(kibibytes_of("Name:\tx\nVmRSS:\t    1234 kB\n", "VmRSS:"), Some(1234));
        assert_eq!(number_after("rchar: 1\nwrite_bytes: 4096\n", "write_bytes: "), Some(4096));
        let diskstats = "254 1 vda1 1 2\n254 0 vda 13 3 67 20 10 8 65 36 0 17 24 6 1 4 1 3689579 303828\n";
        assert_eq!(flushes_of(diskstats, "vda"), Some(3_689_579));
        assert_eq!(flushes_of(diskstats, "sda"), None);
    }

    #[test]
    fn resource_use_of_the_current_process_can_be_sampled() {
        let servers = Servers { pids: vec![std::process::id()], device: None };
        let sample = servers.sample();
        assert!(sample.cpu_time.is_some() && sample.memory > Some(1 << 20));
        assert_eq!(Servers::default().sample(), Sample::default());
    }
}
