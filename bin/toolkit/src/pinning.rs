//! Decides to which CPUs a node pins its cores. `kritad` applies the decision, and `kritactl doctor` reports it.
//!
//! A pinned thread keeps its caches and its NUMA node, but waits for its CPU even while another CPU is idle. So the
//! automatic choice pins only if nothing suggests that the CPUs are shared. Like Seastar, a node that uses only some
//! CPUs takes them evenly from the NUMA nodes, and takes a second thread of a physical core last.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::{env, fmt, fs, thread};

use krita_proto::pinning::{Pinning, format_cpus, parse_cpus};

/// The CPUs that this process may use, and its surroundings.
#[derive(Clone, Debug)]
pub struct Machine {
    /// The online CPUs in the process's affinity mask, ascending; empty if they are unknown.
    allowed: Vec<Cpu>,
    /// The number of online CPUs of the machine.
    online: usize,
    /// How many CPUs the process may keep busy. A cgroup's quota makes this less than the allowed CPUs.
    usable: usize,
    is_container: bool,
}

#[derive(Clone, Copy, Debug)]
struct Cpu {
    number: usize,
    /// Equal for the SMT siblings of one physical core.
    physical_core: usize,
    numa_node: usize,
}

/// The parts of a node's configuration that the decision depends on.
#[derive(Clone, Copy, Debug)]
pub struct NodeSettings<'a> {
    /// The key `pin_cpus`.
    pub pinning: &'a Pinning,
    /// The number of cores, with `auto` resolved.
    pub cores: usize,
    /// The node's advertised address, as `host:port`.
    pub address: &'a str,
    /// The addresses in `peers` and `join`.
    pub members: &'a [String],
}

/// Where the cores of a node run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Decision {
    /// Core n is pinned to the CPU at index n.
    Pinned(Vec<usize>),
    /// The kernel places the threads, for this reason.
    Unpinned(&'static str),
}

impl Decision {
    /// The CPU of each core; empty if the cores are not pinned.
    pub fn cpus(&self) -> &[usize] {
        match self {
            Self::Pinned(cpus) => cpus,
            Self::Unpinned(_) => &[],
        }
    }
}

impl fmt::Display for Decision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pinned(cpus) => write!(f, "cores are pinned to CPUs {}", format_cpus(cpus)),
            Self::Unpinned(reason) => write!(f, "cores are not pinned to CPUs: {reason}"),
        }
    }
}

impl Machine {
    /// Inspects this process and machine. The calling thread must not be pinned.
    pub fn detect() -> Self {
        let list = |path: &str| fs::read_to_string(path).ok().and_then(|text| parse_cpus(&text));
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        let mask = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"));
        let mut mask = mask.and_then(parse_cpus).unwrap_or_default();
        let online = list("/sys/devices/system/cpu/online").unwrap_or_else(|| mask.clone());
        mask.retain(|cpu| online.contains(cpu));
        let mut numa_nodes = BTreeMap::new();
        for node in list("/sys/devices/system/node/online").unwrap_or_default() {
            let cpus = list(&format!("/sys/devices/system/node/node{node}/cpulist")).unwrap_or_default();
            numa_nodes.extend(cpus.into_iter().map(|cpu| (cpu, node)));
        }
        let cpu = |number: usize| {
            let siblings =
                list(&format!("/sys/devices/system/cpu/cpu{number}/topology/thread_siblings_list"));
            let physical_core = siblings.and_then(|siblings| siblings.first().copied()).unwrap_or(number);
            Cpu { number, physical_core, numa_node: numa_nodes.get(&number).copied().unwrap_or(0) }
        };
        let has_marker = ["/.dockerenv", "/run/.containerenv", "/run/systemd/container"]
            .into_iter()
            .any(|marker| Path::new(marker).exists());
        Self {
            allowed: mask.into_iter().map(cpu).collect(),
            online: online.len(),
            usable: thread::available_parallelism().map_or(1, usize::from),
            is_container: has_marker || env::var_os("KUBERNETES_SERVICE_HOST").is_some(),
        }
    }

    /// Decides where a node's cores run.
    ///
    /// # Errors
    /// The configuration demands CPUs that the process may not use. The message includes the remedy.
    pub fn decide(&self, node: NodeSettings<'_>) -> Result<Decision, String> {
        let allowed: Vec<usize> = self.allowed.iter().map(|cpu| cpu.number).collect();
        let cannot = |what: String, remedy: &str| match allowed.is_empty() {
            true => Err(format!("cannot pin {what}: the usable CPUs are unknown; set pin_cpus to off")),
            false => Err(format!(
                "cannot pin {what}: the process may use only CPUs {}; {remedy}",
                format_cpus(&allowed)
            )),
        };
        match node.pinning {
            Pinning::Off => Ok(Decision::Unpinned("pin_cpus is off")),
            Pinning::Auto => {
                Ok(self.objection(node).map_or_else(|| self.spread(node.cores), Decision::Unpinned))
            }
            Pinning::On if node.cores > allowed.len() => {
                cannot(format!("{} cores", node.cores), "lower cores, or set pin_cpus to off")
            }
            Pinning::On => Ok(self.spread(node.cores)),
            Pinning::Cpus(cpus) if cpus.len() != node.cores => {
                cannot(format!("{} cores to {} CPUs", node.cores, cpus.len()), "list one CPU for each core")
            }
            Pinning::Cpus(cpus) => match cpus.iter().find(|cpu| !allowed.contains(cpu)) {
                Some(cpu) => {
                    cannot(format!("a core to CPU {cpu}"), "correct pin_cpus, or the process's affinity")
                }
                None => Ok(Decision::Pinned(cpus.clone())),
            },
        }
    }

    /// Why the node may not have its CPUs to itself, if anything suggests that.
    fn objection(&self, node: NodeSettings<'_>) -> Option<&'static str> {
        let (cpus, host) = (self.allowed.len(), host_of(node.address));
        let is_loopback = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|host| host.is_loopback());
        let is_neighbour = |member: &String| member != node.address && host_of(member) == host;
        let objections = [
            (cpus == 0, "the usable CPUs are unknown"),
            (node.cores > cpus, "the node has more cores than CPUs"),
            (self.usable < cpus, "a cgroup limits the node's CPU time"),
            (node.cores < cpus, "the node uses only some of the CPUs"),
            (is_loopback, "the node has a loopback address, so it shares the machine with its clients"),
            (node.members.iter().any(is_neighbour), "another node runs on this machine"),
            (self.is_container && cpus == self.online, "the node's container has no CPUs of its own"),
        ];
        objections.into_iter().find_map(|(applies, reason)| applies.then_some(reason))
    }

    /// Chooses CPUs for `cores` cores: first threads before their siblings, and the NUMA nodes in turn.
    fn spread(&self, cores: usize) -> Decision {
        let mut threads: BTreeMap<usize, usize> = BTreeMap::new();
        let mut turns: BTreeMap<(usize, usize), usize> = BTreeMap::new();
        let mut ranked = Vec::new();
        for cpu in &self.allowed {
            let thread = next(threads.entry(cpu.physical_core).or_default());
            let turn = next(turns.entry((thread, cpu.numa_node)).or_default());
            ranked.push((thread, turn, cpu.number));
        }
        ranked.sort_unstable();
        let mut cpus: Vec<usize> = ranked.into_iter().take(cores).map(|(_, _, number)| number).collect();
        cpus.sort_unstable();
        Decision::Pinned(cpus)
    }
}

/// Increments a counter, and returns its previous value.
fn next(counter: &mut usize) -> usize {
    *counter += 1;
    *counter - 1
}

fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two NUMA nodes with two physical cores each. CPUs 2n and 2n + 1 are siblings.
    fn server() -> Machine {
        let cpu = |number: usize| Cpu { number, physical_core: number / 2, numa_node: number / 4 };
        Machine { allowed: (0..8).map(cpu).collect(), online: 8, usable: 8, is_container: false }
    }

    fn decide(machine: &Machine, pinning: &str, cores: usize, members: &[&str]) -> String {
        let members: Vec<String> = members.iter().map(|member| (*member).to_owned()).collect();
        let pinning = &Pinning::parse(pinning).unwrap();
        let decision =
            machine.decide(NodeSettings { pinning, cores, address: &members[0], members: &members });
        decision.map_or_else(|error| error, |decision| decision.to_string())
    }

    const CLUSTER: &[&str] = &["a.example:8080", "b.example:8080"];

    #[test]
    fn node_with_cpus_of_its_own_is_pinned_by_default() {
        for machine in [server(), Machine { online: 64, is_container: true, ..server() }] {
            assert_eq!(decide(&machine, "auto", 8, CLUSTER), "cores are pinned to CPUs 0-7");
        }
    }

    #[test]
    fn node_that_may_share_its_cpus_is_not_pinned_by_default() {
        let cases: [(Machine, usize, &[&str], &str); 8] = [
            (server(), 9, CLUSTER, "more cores than CPUs"),
            (server(), 7, CLUSTER, "only some of the CPUs"),
            (Machine { usable: 4, ..server() }, 8, CLUSTER, "a cgroup limits"),
            (Machine { is_container: true, ..server() }, 8, CLUSTER, "no CPUs of its own"),
            (Machine { allowed: Vec::new(), ..server() }, 8, CLUSTER, "unknown"),
            (server(), 8, &["127.0.0.1:8080"], "loopback"),
            (server(), 8, &["[::1]:8080"], "loopback"),
            (server(), 8, &["a.example:8080", "a.example:8081"], "another node"),
        ];
        for (machine, cores, members, reason) in cases {
            let text = decide(&machine, "auto", cores, members);
            assert!(text.starts_with("cores are not pinned") && text.contains(reason), "{text}");
        }
        assert!(decide(&server(), "off", 8, CLUSTER).contains("not pinned"));
    }

    #[test]
    fn cpus_are_taken_from_all_numa_nodes_and_siblings_come_last() {
        for (cores, cpus) in [(2, "0,4"), (4, "0,2,4,6"), (6, "0-2,4-6")] {
            assert_eq!(
                decide(&server(), "on", cores, &["localhost:1"]),
                format!("cores are pinned to CPUs {cpus}")
            );
        }
    }

    #[test]
    fn explicit_pinning_is_followed_or_rejected() {
        assert_eq!(decide(&server(), "5,1", 2, CLUSTER), "cores are pinned to CPUs 5,1");
        for (pinning, cores, what) in
            [("on", 9, "9 cores"), ("7-8", 2, "CPU 8"), ("1", 2, "2 cores to 1 CPUs")]
        {
            let text = decide(&server(), pinning, cores, CLUSTER);
            assert!(
                text.starts_with("cannot pin") && text.contains(what) && text.contains("CPUs 0-7"),
                "{text}"
            );
        }
    }
}
