//! Nodes with one configuration, and usually with `auto_join`, which the tests start, move and wipe as a StatefulSet
//! would.

use std::ops::Range;
use std::time::Duration;

use futures_util::io::{AsyncReadExt, AsyncWriteExt};
use krita_node::StopSignal;
use krita_runtime::sim::{HostId, Simulation, SimulationOptions};
use krita_runtime::timeout;
use krita_simulation::process::{self, Grant};
use krita_tests::seeds;

const PODS_MAX: usize = 5;
const KEYS: usize = 12;
const STEP: Duration = Duration::from_millis(250);
const STEPS_MAX: u32 = 240;

struct Pods {
    simulation: Simulation,
    client: HostId,
    hosts: Vec<HostId>,
    stops: Vec<StopSignal>,
    grants: Vec<Grant>,
    /// Whether each pod starts with its volume, or else with an empty directory in its place.
    is_mounted: [bool; PODS_MAX],
    auto_join: bool,
    /// The line of the configuration that lists the pods.
    list: String,
    /// How often a node has erased its own data directory.
    erasures: u32,
    boots: u64,
}

impl Pods {
    fn new(seed: u64, listed: usize) -> Self {
        let simulation = Simulation::new(seed, SimulationOptions::default());
        let hosts = (0..PODS_MAX).map(|pod| simulation.add_host(&format!("pod{pod}"))).collect();
        let (client, stops) = (simulation.add_host("client"), vec![StopSignal::default(); PODS_MAX]);
        Self {
            simulation,
            client,
            hosts,
            stops,
            grants: (0..PODS_MAX).map(|_| Grant::default()).collect(),
            is_mounted: [true; PODS_MAX],
            auto_join: true,
            list: list("peers", listed),
            erasures: 0,
            boots: 0,
        }
    }

    /// Forms a cluster of three pods, writes the keys, and scales it up to `pods` without changing the list.
    fn installed(seed: u64, pods: usize) -> Self {
        let mut this = Self::new(seed, 3);
        this.start_and_await(0..3);
        this.put_keys();
        this.start_and_await(3..pods);
        this
    }

    fn start(&mut self, pod: usize) {
        let text = format!(
            "cluster_name: simulated\nnode_id: pod{pod}\nadvertised_address: pod{pod}:8080\n{}\nauto_join: {}\n\
             data_directory: {}\ninsecure: true\nshards: 4\nsegment_bytes: 4MiB\n",
            self.list,
            self.auto_join,
            if self.is_mounted[pod] { "/data" } else { "/empty" },
        );
        self.boots += 1;
        self.stops[pod] = process::start_with_grant(
            &self.simulation,
            self.hosts[pod],
            1,
            process::config(&text),
            self.boots,
            &self.grants[pod],
            |core, failure| panic!("{core}: {failure}"),
        );
    }

    fn start_and_await(&mut self, pods: Range<usize>) {
        pods.clone().for_each(|pod| self.start(pod));
        pods.for_each(|pod| self.await_ready(pod));
    }

    fn kill(&self, pod: usize) {
        self.simulation.kill(self.hosts[pod]);
    }

    fn wipe(&self, pod: usize) {
        self.kill(pod);
        self.simulation.disk(self.hosts[pod]).wipe();
    }

    /// Wipes a pod, and allows it to form a new cluster.
    fn reinstall(&mut self, pod: usize) {
        self.wipe(pod);
        self.grants[pod] = Grant::default();
    }

    /// Cuts a pod's power, and starts it again.
    fn reboot(&mut self, pod: usize) {
        self.simulation.crash(self.hosts[pod]);
        self.start(pod);
    }

    fn has_cluster(&self, pod: usize) -> bool {
        self.simulation.disk(self.hosts[pod]).read("/data/cluster").is_some()
    }

    /// Lets time pass, and erases and restarts the nodes that ask for it, as `kritad` does.
    fn step(&mut self) {
        self.simulation.run_for(STEP);
        for pod in 0..PODS_MAX {
            if self.stops[pod].rejoins() && !self.simulation.is_running(self.hosts[pod]) {
                self.simulation.disk(self.hosts[pod]).wipe();
                self.erasures += 1;
                self.start(pod);
            }
        }
    }

    fn pass_seconds(&mut self, seconds: u32) {
        (0..4 * seconds).for_each(|_| self.step());
    }

    /// Sends a request with an empty body, and returns the response; empty if there is none.
    fn request(&self, pod: usize, line: &str) -> String {
        let text = format!("{line} HTTP/1.1\r\nhost: pod\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
        self.simulation.block_on(self.client, move |runtime| async move {
            let exchange = async {
                let mut stream = runtime.connect(&format!("pod{pod}:8080"), STEP).await.ok()?;
                stream.write_all(text.as_bytes()).await.ok()?;
                let mut response = String::new();
                stream.read_to_string(&mut response).await.ok().map(|_| response)
            };
            timeout(&runtime, Duration::from_secs(6), exchange).await.ok().flatten().unwrap_or_default()
        })
    }

    fn responds(&self, pod: usize, line: &str, status: u16) -> bool {
        self.request(pod, line).starts_with(&format!("HTTP/1.1 {status} "))
    }

    #[track_caller]
    fn await_status(&mut self, pod: usize, line: &str, status: u16) {
        for _ in 0..STEPS_MAX {
            if self.responds(pod, line, status) {
                return;
            }
            self.step();
        }
        panic!("pod{pod}: {line}: {}", self.request(pod, line));
    }

    #[track_caller]
    fn await_ready(&mut self, pod: usize) {
        self.await_status(pod, "GET /readyz?caught_up=true", 200);
    }

    fn put_keys(&mut self) {
        for key in 0..KEYS {
            self.await_status(0, &format!("PUT /v1/kv/{key}"), 200);
        }
    }

    #[track_caller]
    fn await_keys(&mut self, pod: usize) {
        for key in 0..KEYS {
            self.await_status(pod, &format!("GET /v1/kv/{key}"), 200);
        }
    }

    /// Decommissions a pod, and waits until it knows that it was removed.
    fn decommission(&mut self, pod: usize) {
        self.await_status(0, &format!("POST /v1/nodes/pod{pod}/decommission"), 200);
        self.await_status(pod, "GET /readyz", 503);
        self.pass_seconds(3);
    }
}

fn list(key: &str, pods: usize) -> String {
    format!("{key}: {:?}", (0..pods).map(|pod| format!("pod{pod}:8080")).collect::<Vec<_>>())
}

#[test]
fn pods_join_whether_or_not_they_are_listed() {
    let mut pods = Pods::installed(1, 4);
    pods.list = list("peers", 5);
    pods.start_and_await(4..5);
    (3..5).for_each(|pod| pods.await_keys(pod));
}

#[test]
fn pods_return_with_new_ip_addresses() {
    let mut pods = Pods::installed(2, 3);
    for moving in [2..3, 0..3] {
        for host in &pods.hosts[moving.clone()] {
            pods.simulation.crash(*host);
            pods.simulation.network().change_address(*host);
        }
        pods.start_and_await(moving);
        pods.await_keys(2);
    }
}

#[test]
fn restarted_pod_is_not_ready_until_it_has_caught_up_once() {
    let mut pods = Pods::installed(9, 3);
    // A hung disk that peers notice would fail the probes too, for another reason.
    pods.list += "\nevict_when_slow: false";
    pods.kill(2);
    pods.start(2);
    // Let the pod replay its log, without probing whether it has caught up.
    pods.pass_seconds(10);
    let disk = pods.simulation.disk(pods.hosts[2]);
    for expected in ["catching up", "HTTP/1.1 200 "] {
        disk.hang();
        pods.put_keys();
        pods.await_status(2, "GET /readyz", 200);
        let response = pods.request(2, "GET /readyz?caught_up");
        assert!(response.contains(expected), "{response}");
        disk.unhang();
        pods.await_ready(2);
    }
}

#[test]
fn volumes_can_be_replaced_in_turn_as_soon_as_each_pod_is_ready() {
    let mut pods = Pods::installed(3, 3);
    for pod in 0..3 {
        pods.wipe(pod);
        pods.start_and_await(pod..pod + 1);
    }
    pods.await_keys(0);
}

#[test]
fn empty_pods_form_no_cluster_while_a_member_exists() {
    // The first case has a listed survivor that is down, the second has unlisted survivors that run.
    for (size, lost, down) in [(3, 0..2, Some(2)), (5, 0..3, None)] {
        let mut pods = Pods::installed(4, size);
        down.into_iter().for_each(|pod| pods.kill(pod));
        lost.clone().for_each(|pod| pods.reinstall(pod));
        lost.clone().for_each(|pod| pods.start(pod));
        pods.pass_seconds(15);
        down.into_iter().for_each(|pod| pods.start(pod));
        pods.pass_seconds(15);
        for pod in lost {
            assert!(!pods.has_cluster(pod) && pods.responds(pod, "GET /livez", 200), "pod{pod} of {size}");
        }
        assert_eq!(pods.erasures, 0);
    }
}

#[test]
fn cluster_forms_although_a_volume_is_lost_while_it_forms() {
    let mut pods = Pods::new(5, 3);
    (0..3).for_each(|pod| pods.start(pod));
    assert!(pods.simulation.run_until(Duration::from_secs(20), || pods.has_cluster(0)));
    pods.wipe(2);
    pods.start(2);
    (0..3).for_each(|pod| pods.await_ready(pod));
    assert!(pods.erasures > 0);
}

#[test]
fn pod_that_was_scaled_down_stays_out_until_it_starts_again() {
    let mut pods = Pods::installed(6, 4);
    pods.decommission(3);
    pods.pass_seconds(10);
    assert!(pods.erasures == 0 && pods.responds(3, "GET /livez", 200));
    pods.kill(3);
    pods.start_and_await(3..4);
    pods.await_keys(3);
    assert_eq!(pods.erasures, 1);
}

#[test]
fn cluster_is_unhealthy_until_a_retired_pod_is_replaced() {
    let mut pods = Pods::installed(10, 3);
    pods.kill(2);
    pods.await_status(0, "POST /v1/nodes/pod2/retire", 200);
    pods.pass_seconds(10);
    let health = pods.request(0, "GET /healthz?verbose");
    assert!(health.starts_with("HTTP/1.1 503 ") && health.contains("only 2 of 3 replicas"), "{health}");
    assert!(!health.contains(r#""under_replicated":0"#), "{health}");
    pods.wipe(2);
    pods.start_and_await(2..3);
    pods.await_status(0, "GET /healthz", 200);
}

#[test]
fn retired_volume_is_erased_only_while_every_shard_has_a_majority() {
    let mut pods = Pods::installed(7, 3);
    pods.kill(2);
    pods.await_status(0, "POST /v1/nodes/pod2/retire", 200);
    pods.kill(1);
    pods.start(2);
    pods.pass_seconds(20);
    assert_eq!(pods.erasures, 0);
    pods.start_and_await(1..2);
    pods.await_ready(2);
    assert_eq!(pods.erasures, 1);
    pods.kill(0);
    pods.await_keys(2);
}

#[test]
fn reinstalled_pods_form_a_new_cluster_unless_they_only_join() {
    let mut pods = Pods::installed(8, 4);
    pods.decommission(3);
    pods.kill(3);
    (0..3).for_each(|pod| pods.reinstall(pod));
    pods.list = list("join", 3);
    (0..3).for_each(|pod| pods.start(pod));
    pods.pass_seconds(15);
    assert!((0..3).all(|pod| !pods.has_cluster(pod)));

    pods.list = list("peers", 3);
    (0..3).for_each(|pod| pods.kill(pod));
    pods.start_and_await(0..3);
    pods.await_status(0, "GET /v1/kv/0", 404);
    pods.start(3);
    pods.pass_seconds(10);
    assert_eq!(pods.erasures, 0, "the volume belongs to another cluster");
}

#[test]
fn missing_volumes_are_never_an_empty_database() {
    seeds::all(&seeds::chosen(0..8), ("auto_join::missing_volumes", "KRITA_SEED"), |seed| {
        // The size of the cluster, and how many of its nodes start without their volumes.
        let (size, lost) = [(1, 1), (3, 1), (3, 2), (3, 3)][(seed % 4) as usize];
        start_without_volumes(*seed, size, lost);
        Ok(())
    });
}

fn start_without_volumes(seed: u64, size: usize, lost: usize) {
    let mut pods = Pods::new(seed, size);
    let random = pods.simulation.random();
    pods.auto_join = random.chance(0.25);

    // A power cut at any step of the formation must leave nodes that complete it without a command.
    (0..size).for_each(|pod| pods.start(pod));
    let victim = random.index(size);
    if random.chance(0.5) {
        assert!(pods.simulation.run_until(Duration::from_secs(30), || pods.has_cluster(victim)));
    }
    for _ in 0..random.between(0, 3) {
        let bound = 1 << random.between(8, 19);
        pods.simulation.run_for(Duration::from_micros(random.below(bound)));
        pods.reboot(victim);
    }

    // The volumes vanish right after the first acknowledged write.
    pods.await_status(0, "PUT /v1/kv/balance", 200);
    let first = random.index(size);
    let lost: Vec<usize> = (first..first + lost).map(|pod| pod % size).collect();
    lost.iter().for_each(|pod| pods.simulation.crash(pods.hosts[*pod]));
    for pod in &lost {
        pods.is_mounted[*pod] = false;
        pods.start(*pod);
    }
    let read = |pods: &Pods, pod| {
        let response = pods.request(pod, "GET /v1/kv/balance");
        assert!(!response.starts_with("HTTP/1.1 404 "), "pod{pod} serves an empty database: {response}");
        response.starts_with("HTTP/1.1 200 ")
    };
    if 2 * lost.len() > size {
        // This outlasts the time for which `auto_join` delays a formation.
        for _ in 0..32 {
            pods.step();
            assert!(!lost.iter().any(|pod| read(&pods, *pod)), "a node without a volume has read the key");
        }
        lost.iter().for_each(|pod| pods.kill(*pod));
        pods.is_mounted = [true; PODS_MAX];
        lost.iter().for_each(|pod| pods.start(*pod));
    }

    // A minority rejoins without a command, and a majority resumes once it has its volumes again.
    let all_read = (0..STEPS_MAX).any(|_| {
        pods.step();
        (0..size).filter(|pod| read(&pods, *pod)).count() == size
    });
    assert!(all_read, "{}", pods.request(first, "GET /v1/kv/balance"));
}

#[test]
fn founder_without_peers_rejoins_its_grown_cluster_after_a_wipe() {
    let mut pods = Pods::new(10, 1);
    pods.start_and_await(0..1);
    pods.put_keys();
    pods.start_and_await(1..3);
    // The cluster adds the replicas.
    pods.pass_seconds(30);
    pods.auto_join = false;
    pods.wipe(0);
    pods.start_and_await(0..1);
    pods.await_keys(0);
}
