//! A network between real processes that can drop, delay and partition packets. Each host is a network namespace with
//! one TUN device. All packets pass through this process, which acts as the switch. The test has its own host, so
//! clients reach every node even when the nodes are partitioned.
//!
//! Requires root. Namespaces and devices are named after this process and removed when the network is dropped. If the
//! process is killed, the next one that creates a network removes them.

#![allow(clippy::disallowed_methods, reason = "it carries packets between real processes, in real time")]

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};
use std::io;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use tun_rs::{DeviceBuilder, SyncDevice};

/// The test's own host. The other hosts are numbered from 1.
pub const TEST_HOST: u16 = 0;

/// The longest time that a packet may queue when a host's bandwidth is limited. A packet that would wait longer is
/// dropped, as in a router.
const QUEUE_MAX: Duration = Duration::from_millis(50);

/// The maximum number of packets in flight. Further packets are dropped, as in a switch.
const DELAYED_MAX: usize = 100_000;

const PACKET_BYTES_MAX: usize = 65_536;

/// The faults that are currently injected.
#[derive(Clone, Default, Debug)]
struct Faults {
    /// The blocked directions, as (sender, receiver).
    cut: BTreeSet<(u16, u16)>,
    lost_per_mille: u64,
    delay: Duration,
    /// Each host's outgoing bandwidth; 0 = unlimited.
    bytes_per_second: u32,
    /// The xorshift state. The same sequence of packets sees the same losses in every run.
    random_state: u64,
}

impl Faults {
    fn loses(&mut self) -> bool {
        self.random_state ^= self.random_state << 13;
        self.random_state ^= self.random_state >> 7;
        self.random_state ^= self.random_state << 17;
        self.random_state % 1000 < self.lost_per_mille
    }
}

/// A packet in flight: its arrival time, sequence number, destination and bytes. The earliest packet compares as the
/// greatest.
type Delayed = Reverse<(Instant, u64, u16, Vec<u8>)>;

/// What all threads share.
struct Switch {
    devices: Vec<SyncDevice>,
    faults: Mutex<Faults>,
    delayed: Mutex<BinaryHeap<Delayed>>,
    has_delayed: Condvar,
}

/// The network. Dropping it removes its hosts.
pub struct Network {
    switch: Arc<Switch>,
    id: Id,
}

/// Identifies a network by the process that created it and by its number within that process.
#[derive(Clone, Copy, Debug)]
struct Id {
    process: u32,
    number: u32,
}

impl Id {
    fn next() -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        Self { process: std::process::id(), number: NEXT.fetch_add(1, Ordering::Relaxed) }
    }

    /// The name of a host's TUN device. The kernel allows 15 bytes.
    fn device_name(self, host: u16) -> String {
        format!("kr{}.{}-{host}", self.process, self.number)
    }

    fn namespace(self, host: u16) -> String {
        format!("{NAMESPACES}{}-{}-{host}", self.process, self.number)
    }
}

/// The prefix of all namespace names. A process ID follows it.
const NAMESPACES: &str = "krita-";

impl Network {
    /// Creates a network without faults, with `hosts` hosts besides the test's own.
    ///
    /// # Errors
    /// The process is not root, or TUN devices are unavailable.
    pub fn new(hosts: u16) -> Result<Self, String> {
        remove_stale_namespaces();
        let id = Id::next();
        let mut devices = Vec::new();
        for host in TEST_HOST..=hosts {
            let name = id.device_name(host);
            let device = DeviceBuilder::new().name(&name).build_sync();
            devices.push(device.map_err(|error| format!("cannot create a TUN device: {error}"))?);
        }
        let faults = Mutex::new(Faults { random_state: 0x9e37_79b9_7f4a_7c15, ..Faults::default() });
        let (delayed, has_delayed) = (Mutex::default(), Condvar::new());
        let network = Self { switch: Arc::new(Switch { devices, faults, delayed, has_delayed }), id };
        for host in TEST_HOST..=hosts {
            network.plug_in(host)?;
            let switch = network.switch.clone();
            thread::spawn(move || switch.carry_from(host));
        }
        let switch = Arc::downgrade(&network.switch);
        thread::spawn(move || while switch.upgrade().is_some_and(|switch| switch.deliver_delayed()) {});
        Ok(network)
    }

    /// Moves a host's device into its namespace and assigns its address.
    fn plug_in(&self, host: u16) -> Result<(), String> {
        let (device_name, address) = (self.id.device_name(host), format!("{}/24", self.address(host)));
        let mut prefix = Vec::new();
        if host != TEST_HOST {
            let space = self.namespace(host);
            ip(&["netns", "add", &space])?;
            ip(&["link", "set", &device_name, "netns", &space])?;
            prefix = vec!["-n".to_owned(), space];
        }
        let in_space = |arguments: &[&str]| {
            let all: Vec<&str> = prefix.iter().map(String::as_str).chain(arguments.iter().copied()).collect();
            ip(&all)
        };
        in_space(&["link", "set", "lo", "up"])?;
        in_space(&["addr", "add", &address, "dev", &device_name])?;
        in_space(&["link", "set", &device_name, "up"])
    }

    /// A host's address.
    pub fn address(&self, host: u16) -> String {
        // The subnets of different processes, and of up to three networks in one process, do not overlap.
        let Id { process, number } = self.id;
        format!("10.{}.{}.{}", 64 * (1 + number % 3) + process / 256 % 64, process % 256, host + 1)
    }

    /// The name of a host's namespace: `ip netns exec NAME` runs a command there.
    pub fn namespace(&self, host: u16) -> String {
        self.id.namespace(host)
    }

    fn faults(&self) -> MutexGuard<'_, Faults> {
        lock(&self.switch.faults)
    }

    /// Drops all packets from `from` to `to`. The reverse direction is unaffected.
    pub fn cut_from_to(&self, from: u16, to: u16) {
        self.faults().cut.insert((from, to));
    }

    /// Drops all packets between two hosts, in both directions.
    pub fn cut(&self, one: u16, other: u16) {
        self.cut_from_to(one, other);
        self.cut_from_to(other, one);
    }

    /// Sets the loss rate and the one-way delay of all packets.
    pub fn disturb(&self, lost_per_mille: u64, delay: Duration) {
        let mut faults = self.faults();
        (faults.lost_per_mille, faults.delay) = (lost_per_mille, delay);
    }

    /// Limits each host's outgoing bandwidth.
    pub fn slow_down(&self, bytes_per_second: u32) {
        self.faults().bytes_per_second = bytes_per_second;
    }

    /// Removes all faults.
    pub fn heal(&self) {
        self.faults().cut.clear();
        self.slow_down(0);
        self.disturb(0, Duration::ZERO);
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        // A host's thread exits when its device is deleted.
        let _ = ip(&["link", "del", &self.id.device_name(TEST_HOST)]);
        for host in 1..u16::try_from(self.switch.devices.len()).expect("few") {
            let _ = ip(&["netns", "del", &self.namespace(host)]);
        }
    }
}

impl Switch {
    /// Forwards a host's packets until its device is deleted.
    fn carry_from(&self, host: u16) {
        let mut packet = vec![0; PACKET_BYTES_MAX];
        let mut number = 0;
        let mut free_at = Instant::now();
        while let Ok(length) = self.devices[usize::from(host)].recv(&mut packet) {
            let packet = &packet[..length];
            // Only IPv4 is forwarded. The last byte of the destination address is the host's number plus one.
            let Some(to) =
                packet.get(19).filter(|_| packet[0] >> 4 == 4).and_then(|last| last.checked_sub(1))
            else {
                continue;
            };
            let to = u16::from(to);
            let (delay, bytes_per_second) = {
                let mut faults = lock(&self.faults);
                let is_lost = usize::from(to) >= self.devices.len()
                    || faults.cut.contains(&(host, to))
                    || faults.loses();
                if is_lost {
                    continue;
                }
                (faults.delay, faults.bytes_per_second)
            };
            let now = Instant::now();
            let mut arrives_at = now + delay;
            if bytes_per_second > 0 {
                if free_at.saturating_duration_since(now) > QUEUE_MAX {
                    continue;
                }
                let takes = Duration::from_secs_f64(length as f64 / f64::from(bytes_per_second));
                free_at = free_at.max(now) + takes;
                arrives_at = free_at + delay;
            }
            if arrives_at <= now {
                // The send fails if the host has been removed.
                let _ = self.devices[usize::from(to)].send(packet);
                continue;
            }
            number += 1;
            let mut delayed = lock(&self.delayed);
            if delayed.len() < DELAYED_MAX {
                delayed.push(Reverse((arrives_at, number, to, packet.to_vec())));
                self.has_delayed.notify_one();
            }
        }
    }

    /// Delivers the next delayed packet if it is due; otherwise waits briefly. Always returns true.
    fn deliver_delayed(&self) -> bool {
        let idle = Duration::from_millis(50);
        let mut delayed = lock(&self.delayed);
        let now = Instant::now();
        let pause = delayed.peek().map_or(idle, |Reverse((at, ..))| at.saturating_duration_since(now));
        if !pause.is_zero() {
            drop(self.has_delayed.wait_timeout(delayed, pause.min(idle)));
            return true;
        }
        let packet = delayed.pop();
        drop(delayed);
        if let Some(Reverse((_, _, to, packet))) = packet {
            let _ = self.devices[usize::from(to)].send(&packet);
        }
        true
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Removes the namespaces left by killed processes. Their devices disappeared with them.
fn remove_stale_namespaces() {
    let listed = Command::new("ip").args(["netns", "list"]).output();
    let listed =
        listed.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default();
    for name in listed.lines().filter_map(|line| line.split_whitespace().next()) {
        let process = name.strip_prefix(NAMESPACES).and_then(|rest| rest.split('-').next());
        if process.is_some_and(|process| !Path::new("/proc").join(process).exists()) {
            // Another test may have removed it first.
            let _ = ip(&["netns", "del", name]);
        }
    }
}

fn ip(arguments: &[&str]) -> Result<(), String> {
    let output = Command::new("ip").args(arguments).output();
    let failed = |error: &dyn std::fmt::Display| Err(format!("ip {}: {error}", arguments.join(" ")));
    match output {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => failed(&String::from_utf8_lossy(&output.stderr).trim()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => failed(&"there is no such command"),
        Err(error) => failed(&error),
    }
}
