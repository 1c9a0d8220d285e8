//! Runs real `kritad` processes on loopback, each in its own directory, and always cleans them up.
//!
//! A [`Cluster`] runs `kritad demo` once to generate its directories (`node1/` and so on, `certs/`, `admin.token`). It
//! then runs each node as a child of the test, so that the test can kill and restart it. It signals only processes that
//! it has started. A test program runs one cluster at a time, so that two CPU cores suffice.
//!
//! The programs must be built next to the test program. `cargo xtask test` builds them first.

#![allow(clippy::disallowed_methods, reason = "tests of real programs touch the real machine here")]

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use krita_net::certificates;
use krita_runtime::IoBackend;
use kritaclient::Options;
use kritaclient::blocking::Client;

pub use crate::machine::{
    CommandResult, StopOnDrop, Stopwatch, TestDirectory, await_closed, await_closed_beside, command_path,
    end, free_ports, run, run_within, wait_until,
};
use crate::network::Network;
use crate::proxy::Proxy;

mod recorded;

/// How long a cluster may take to start and form.
const START_MAX: Duration = Duration::from_secs(60);

/// How many times to try `kritad demo`.
const SETUP_ATTEMPTS: usize = 3;

/// A cluster of real nodes on loopback. Dropping it kills them, and prints their logs if the test has failed.
#[derive(Debug)]
pub struct Cluster {
    nodes: Vec<Option<Child>>,
    /// Each node's data directory.
    data: Vec<PathBuf>,
    /// The environment variables that all nodes start with.
    settings: Vec<(String, String)>,
    /// The I/O backend of each node's next start. Empty if the nodes choose their own.
    backends: Vec<IoBackend>,
    /// The program and the arguments that start `kritad`; empty = it starts directly.
    launcher: Vec<String>,
    /// The `kritad` that nodes start with.
    server: PathBuf,
    /// Each node's address and network namespace. Empty if the nodes run on loopback.
    hosts: Vec<(String, String)>,
    base_port: u16,
    cluster_name: String,
    token: String,
    // The cluster's directory. It is dropped after the nodes, which write into it.
    directory: TestDirectory,
    _exclusive: Option<MutexGuard<'static, ()>>,
}

static ONE_CLUSTER_AT_A_TIME: Mutex<()> = Mutex::new(());

impl Cluster {
    /// Starts a cluster in which shard n owns slice n of 64, and waits until it is healthy.
    ///
    /// # Panics
    /// If it does not become healthy in time.
    pub fn start(nodes: u16) -> Self {
        Self::start_in(TestDirectory::new("cluster"), nodes, &[])
    }

    /// Like [`Cluster::start`], in the given directory and with extra settings (`("KRITA_...", value)`).
    ///
    /// # Panics
    /// If it does not become healthy in time.
    pub fn start_in(directory: TestDirectory, nodes: u16, settings: &[(&str, &str)]) -> Self {
        Self::set_up(directory, nodes, nodes, settings, &["--shards", "64"]).start_all()
    }

    /// Like [`Cluster::start_in`], with three nodes on both I/O backends. Each node changes its backend at every
    /// restart, so it recovers from what the other backend has written. Nodes 1 and 3 start on `odd`.
    ///
    /// # Panics
    /// If the cluster does not become healthy in time.
    pub fn start_mixed(directory: TestDirectory, odd: IoBackend, settings: &[(&str, &str)]) -> Self {
        let mut cluster = Self::set_up(directory, 3, 3, settings, &["--shards", "64"]);
        cluster.backends = vec![odd, other_backend(odd), odd];
        cluster.start_all()
    }

    /// Like [`Cluster::start`], with the default of one shard per core. The shards split and merge automatically.
    ///
    /// # Panics
    /// If the cluster does not become healthy in time.
    pub fn start_automatic(nodes: u16) -> Self {
        Self::set_up(TestDirectory::new("cluster"), nodes, nodes, &[], &[]).start_all()
    }

    /// Starts an empty cluster with the `kritad` of another release.
    ///
    /// # Panics
    /// If it does not become healthy in time.
    pub fn start_release(server: &Path, nodes: u16, settings: &[(&str, &str)]) -> Self {
        let mut cluster = Self::set_up(TestDirectory::new("release"), nodes, nodes, settings, &[]);
        cluster.set_server(server);
        // The current release has written the demo's data.
        cluster.data.iter_mut().for_each(|directory| directory.set_file_name("fresh"));
        cluster.start_all()
    }

    fn start_all(mut self) -> Self {
        for node in (1..).take(self.nodes.len()) {
            self.start_node(node);
        }
        self.await_health(START_MAX);
        self
    }

    /// Starts a cluster with `shards` empty shards. [`Cluster::add_node`] can grow it to `nodes_max` nodes.
    ///
    /// # Panics
    /// If it does not become healthy in time.
    pub fn start_empty(nodes: u16, nodes_max: u16, shards: u32) -> Self {
        Self::start_empty_with(nodes, nodes_max, shards, &[])
    }

    /// Like [`Cluster::start_empty`], with extra settings, which apply until [`Cluster::unset`].
    ///
    /// # Panics
    /// If it does not become healthy in time.
    pub fn start_empty_with(nodes: u16, nodes_max: u16, shards: u32, settings: &[(&str, &str)]) -> Self {
        let shards = shards.to_string();
        let settings = [settings, &[("KRITA_SHARDS", &*shards)]].concat();
        let cluster = Self::start_waiting(nodes, nodes_max, &settings);
        cluster.await_health(START_MAX);
        cluster
    }

    /// Starts nodes with empty data directories, without waiting for them to become healthy.
    pub fn start_waiting(nodes: u16, nodes_max: u16, settings: &[(&str, &str)]) -> Self {
        Self::start_under(Vec::new(), nodes, nodes_max, settings)
    }

    /// Like [`Cluster::start_waiting`], with a [launcher](Cluster::set_launcher).
    pub fn start_under(launcher: Vec<String>, nodes: u16, nodes_max: u16, settings: &[(&str, &str)]) -> Self {
        let mut cluster = Self::set_up(TestDirectory::new("empty"), nodes, nodes_max, settings, &[]);
        cluster.set_launcher(launcher);
        cluster.start_without_data();
        cluster
    }

    /// An empty cluster whose nodes the test starts, after it has edited their files.
    pub fn prepare_empty(nodes: u16, settings: &[(&str, &str)]) -> Self {
        let mut cluster = Self::set_up(TestDirectory::new("empty"), nodes, nodes, settings, &[]);
        cluster.use_empty_data_directories();
        cluster
    }

    /// Starts another empty cluster, with its own token and certificates, for a test that needs several.
    ///
    /// # Panics
    /// If it does not become healthy in time.
    #[must_use]
    pub fn start_beside(&self, nodes: u16, shards: u32) -> Self {
        let (directory, shards) = (TestDirectory::new("beside"), shards.to_string());
        let mut cluster = Self::set_up_with(None, directory, nodes, nodes, &[("KRITA_SHARDS", &shards)], &[]);
        cluster.start_without_data();
        cluster.await_health(START_MAX);
        cluster
    }

    fn start_without_data(&mut self) {
        self.use_empty_data_directories();
        self.numbers().for_each(|node| self.start_node(node));
    }

    fn use_empty_data_directories(&mut self) {
        for node in self.numbers() {
            // The demo's data directory has a different number of shards.
            self.set_data_directory(node, self.directory.path().join(format!("node{node}/fresh")));
        }
    }

    /// The directory that `--profile` accepts.
    pub fn profile(&self) -> &Path {
        self.directory.path()
    }

    /// Starts a cluster in which node n runs on host n of `network`.
    ///
    /// # Panics
    /// If it does not become healthy in time.
    pub fn start_on(network: &Network, nodes: u16, shards: u32) -> Self {
        let shards = shards.to_string();
        // The nodes cannot tell from their addresses that they share a machine.
        let settings = [("KRITA_SHARDS", &*shards), ("KRITA_PIN_CPUS", "off")];
        let mut cluster = Self::set_up(TestDirectory::new("network"), nodes, nodes, &settings, &[]);
        cluster.hosts = (1..=nodes).map(|node| (network.address(node), network.namespace(node))).collect();
        let hosts: Vec<String> = cluster.hosts.iter().map(|(address, _)| address.clone()).collect();
        let set = certificates::generate(&hosts).expect("certificates can be made");
        for (name, text) in [("ca.crt", set.ca_crt), ("node.crt", set.node_crt), ("node.key", set.node_key)] {
            fs::write(cluster.certificates().join(name), text).expect("the test's directory is writable");
        }
        for node in 1..=nodes {
            let folder = cluster.directory.path().join(format!("node{node}"));
            let mut text = read_text(&folder.join("krita.yaml"));
            for other in 1..=nodes {
                text = text.replace(&format!("127.0.0.1:{}", cluster.port(other)), &cluster.address(other));
            }
            fs::write(folder.join("krita.yaml"), text).expect("the test's directory is writable");
            cluster.set_data_directory(node, folder.join("fresh"));
            cluster.start_node(node);
        }
        cluster.await_health(START_MAX);
        cluster
    }

    /// Starts an empty cluster whose nodes have one core each, and advertise the ports of a proxy.
    ///
    /// # Panics
    /// If it does not become healthy in time.
    pub fn start_proxied(nodes: u16) -> (Self, Proxy) {
        let settings = [("KRITA_SHARDS", "4"), ("KRITA_CORES", "1"), ("KRITA_PIN_CPUS", "off")];
        let mut cluster = Self::set_up(TestDirectory::new("proxied"), nodes, nodes, &settings, &[]);
        let proxy = Proxy::start(cluster.base_port, nodes);
        for node in 1..=nodes {
            let file = cluster.directory.path().join(format!("node{node}/krita.yaml"));
            let mut text = format!("{}advertised_address: \"{}\"\n", read_text(&file), cluster.address(node));
            for other in 1..=nodes {
                text = text.replace(&cluster.address(other), &format!("127.0.0.1:{}", proxy.port(other)));
            }
            fs::write(file, text).expect("the test's directory is writable");
        }
        cluster.start_without_data();
        cluster.await_health(START_MAX);
        (cluster, proxy)
    }

    /// Generates the directories and reserves ports for `nodes_max` nodes, without starting any.
    fn set_up(
        directory: TestDirectory,
        nodes: u16,
        nodes_max: u16,
        settings: &[(&str, &str)],
        demo_options: &[&str],
    ) -> Self {
        // A failed test leaves no shared state, so the poisoned lock is safe to use.
        let exclusive = ONE_CLUSTER_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
        Self::set_up_with(Some(exclusive), directory, nodes, nodes_max, settings, demo_options)
    }

    fn set_up_with(
        exclusive: Option<MutexGuard<'static, ()>>,
        directory: TestDirectory,
        nodes: u16,
        nodes_max: u16,
        settings: &[(&str, &str)],
        demo_options: &[&str],
    ) -> Self {
        let base_port = free_ports(nodes_max);
        set_up(directory.path(), nodes, base_port, demo_options);
        // The demo has used the grants, and a test may start its nodes with other data directories.
        (1..=nodes).for_each(|node| allow_forming(&directory.path().join(format!("node{node}"))));
        Self::in_directory(exclusive, directory, nodes, base_port, settings)
    }

    fn in_directory(
        exclusive: Option<MutexGuard<'static, ()>>,
        directory: TestDirectory,
        nodes: u16,
        base_port: u16,
        settings: &[(&str, &str)],
    ) -> Self {
        let configuration = read_text(&directory.path().join("node1/krita.yaml"));
        let cluster_name = configuration
            .lines()
            .find_map(|line| line.strip_prefix("cluster_name:"))
            .map(|name| name.trim().trim_matches('"').to_owned())
            .expect("krita.yaml names the cluster");
        let token = read_text(&directory.path().join("admin.token")).trim().to_owned();
        Self {
            nodes: (0..nodes).map(|_| None).collect(),
            data: (1..=nodes).map(|node| directory.path().join(format!("node{node}/data"))).collect(),
            settings: settings.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect(),
            backends: Vec::new(),
            launcher: Vec::new(),
            server: command_path("kritad"),
            hosts: Vec::new(),
            base_port,
            cluster_name,
            token,
            directory,
            _exclusive: exclusive,
        }
    }

    /// Starts another node, which joins through node 1, and returns its number.
    ///
    /// # Panics
    /// If its folder cannot be written.
    pub fn add_node(&mut self) -> u16 {
        let node = u16::try_from(self.nodes.len() + 1).expect("clusters are small");
        let first = read_text(&self.directory.path().join("node1/krita.yaml"));
        let is_shared = |line: &&str| {
            ["node_id:", "port:", "peers:", "  - address:"].iter().all(|key| !line.starts_with(key))
        };
        let shared: Vec<&str> = first.lines().filter(is_shared).collect();
        let text = format!(
            "{}\nnode_id: \"node{node}\"\nport: {}\njoin:\n  - address: \"{}\"\n",
            shared.join("\n"),
            self.port(node),
            self.address(1)
        );
        let folder = self.directory.path().join(format!("node{node}"));
        fs::create_dir_all(&folder).expect("the test's directory is writable");
        fs::write(folder.join("krita.yaml"), text).expect("the test's directory is writable");
        self.nodes.push(None);
        self.data.push(folder.join("data"));
        self.start_node(node);
        node
    }

    /// The numbers of all nodes, from 1.
    pub fn numbers(&self) -> impl Iterator<Item = u16> + use<> {
        1..=u16::try_from(self.nodes.len()).expect("clusters are small")
    }

    /// A node's port.
    pub fn port(&self, node: u16) -> u16 {
        self.base_port + node - 1
    }

    /// The address at which clients reach a node.
    pub fn address(&self, node: u16) -> String {
        format!("{}:{}", self.host(node), self.port(node))
    }

    fn host(&self, node: u16) -> &str {
        self.hosts.get(usize::from(node) - 1).map_or("127.0.0.1", |(address, _)| address)
    }

    /// Options for the Rust client, with the admin token and the addresses of all nodes.
    ///
    /// # Panics
    /// If the certificates cannot be read.
    pub fn client_options(&self) -> Options {
        let nodes = self.numbers().map(|node| self.address(node));
        let options = Options::new(&self.cluster_name, nodes).token(&self.token);
        options.certificates(self.certificates()).expect("the demo has made certificates")
    }

    /// The cluster's name, which clients check so that they do not use the wrong cluster.
    pub fn cluster_name(&self) -> &str {
        &self.cluster_name
    }

    /// The administrator's token.
    pub fn token(&self) -> &str {
        &self.token
    }

    /// The folder with the certificates that clients need.
    pub fn certificates(&self) -> PathBuf {
        self.directory.path().join("certs")
    }

    /// A node's data directory.
    pub fn data_directory(&self, node: u16) -> &Path {
        &self.data[usize::from(node) - 1]
    }

    /// Changes a node's data directory for its next start. Existing data is not moved.
    pub fn set_data_directory(&mut self, node: u16, directory: PathBuf) {
        self.data[usize::from(node) - 1] = directory;
    }

    /// Sets a variable for all nodes that are started from now on.
    pub fn set(&mut self, name: &str, value: &str) {
        self.unset(name);
        self.settings.push((name.to_owned(), value.to_owned()));
    }

    /// Removes a variable for all nodes that are started from now on.
    pub fn unset(&mut self, name: &str) {
        self.settings.retain(|(set, _)| set != name);
    }

    /// Starts all nodes from now on with this command, which must execute its last argument in the same process.
    pub fn set_launcher(&mut self, launcher: Vec<String>) {
        self.launcher = launcher;
    }

    /// Starts all nodes from now on with this `kritad`.
    pub fn set_server(&mut self, server: &Path) {
        server.clone_into(&mut self.server);
    }

    /// Starts a node that is not running.
    ///
    /// # Panics
    /// If it is running.
    pub fn start_node(&mut self, node: u16) {
        let folder = self.directory.path().join(format!("node{node}"));
        let mut words: Vec<OsString> = Vec::new();
        if let Some((_, namespace)) = self.hosts.get(usize::from(node) - 1) {
            words.extend(["ip", "netns", "exec", namespace].map(OsString::from));
        }
        words.extend(self.launcher.iter().map(OsString::from));
        words.push(self.server.clone().into());
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]);
        command.current_dir(&folder).stdin(Stdio::null());
        command.env("KRITA_TLS_CERT_PATH", self.certificates());
        command.env("KRITA_DATA_DIRECTORY", self.data_directory(node));
        command.envs(self.settings.iter().map(|(name, value)| (name, value)));
        if let Some(backend) = self.backends.get_mut(usize::from(node) - 1) {
            command.env("KRITA_IO_BACKEND", backend.name());
            *backend = other_backend(*backend);
        }
        log_to(&mut command, &folder.join("test.log"));
        let slot = &mut self.nodes[usize::from(node) - 1];
        assert!(slot.is_none(), "node {node} is running");
        *slot = Some(command.spawn().expect("kritad starts"));
    }

    /// Kills a node with SIGKILL.
    ///
    /// # Panics
    /// If it is not running.
    pub fn kill(&mut self, node: u16) {
        let mut child = self.nodes[usize::from(node) - 1].take().expect("the node is running");
        let status = child.try_wait().expect("the child's status is readable");
        assert!(status.is_none(), "node {node} had ended by itself: {status:?}");
        end(&mut child);
        await_closed(self.port(node));
    }

    /// Like [`Cluster::kill`], for a node that may already have exited. Returns its exit code if it has.
    ///
    /// # Panics
    /// If it was not started.
    pub fn kill_or_find_ended(&mut self, node: u16) -> Option<Option<i32>> {
        let mut child = self.nodes[usize::from(node) - 1].take().expect("the node was started");
        let status = child.try_wait().expect("the child's status is readable");
        end(&mut child);
        status.map(|status| status.code())
    }

    /// Suspends a node with SIGSTOP. It keeps its connections, but responds to nothing until it is resumed.
    ///
    /// # Panics
    /// If it is not running.
    pub fn pause(&self, node: u16) {
        signal("STOP", &self.process_id(node).to_string());
    }

    /// Resumes a paused node.
    ///
    /// # Panics
    /// If it is not running.
    pub fn resume(&self, node: u16) {
        signal("CONT", &self.process_id(node).to_string());
    }

    /// Stops a node with SIGTERM, waits for it, and returns its exit code.
    ///
    /// # Panics
    /// If it is not running, or does not stop in time.
    pub fn stop(&mut self, node: u16, limit: Duration) -> Option<i32> {
        let slot = &mut self.nodes[usize::from(node) - 1];
        let child = slot.as_mut().expect("the node is running");
        signal("TERM", &child.id().to_string());
        let ended = wait_until("the node stops", limit, || child.try_wait().ok().flatten());
        let status = ended.unwrap_or_else(|error| panic!("{error}"));
        *slot = None;
        status.code()
    }

    /// Returns the exit code if the node has exited; `Some(None)` if a signal ended it. The node can then be restarted.
    pub fn ended(&mut self, node: u16) -> Option<Option<i32>> {
        let slot = &mut self.nodes[usize::from(node) - 1];
        let status = slot.as_mut()?.try_wait().ok().flatten()?;
        *slot = None;
        Some(status.code())
    }

    /// Whether a node's process runs.
    pub fn is_running(&mut self, node: u16) -> bool {
        let child = self.nodes[usize::from(node) - 1].as_mut();
        child.is_some_and(|child| matches!(child.try_wait(), Ok(None)))
    }

    /// A node's process ID.
    ///
    /// # Panics
    /// If it is not running.
    pub fn process_id(&self, node: u16) -> u32 {
        self.nodes[usize::from(node) - 1].as_ref().expect("the node is running").id()
    }

    /// A node's resident anonymous memory, in bytes.
    ///
    /// # Panics
    /// If it is not running.
    pub fn anonymous_bytes(&self, node: u16) -> u64 {
        let status = read_text(Path::new(&format!("/proc/{}/status", self.process_id(node))));
        let number = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.strip_suffix("kB"));
        1024 * number.and_then(|number| number.trim().parse::<u64>().ok()).expect("it has memory")
    }

    /// Waits until all nodes report that they are healthy.
    ///
    /// # Panics
    /// If they do not within `limit`.
    pub fn await_health(&self, limit: Duration) {
        let mut last = None;
        let healthy = wait_until("all nodes are healthy", limit, || {
            let answer = self.client(1, &["health-check", "--all"]);
            let healthy = (answer.code == Some(0)).then_some(());
            last = Some(answer);
            healthy
        });
        healthy.unwrap_or_else(|error| panic!("{error}; the last result: {last:?}"));
    }

    /// Waits until all replicas of each shard have applied the same entries, and asserts that their state hashes are
    /// equal.
    ///
    /// # Panics
    /// If they do not within `limit`, or differ.
    pub fn await_equal_replicas(&self, client: &Client, limit: Duration) {
        let mut last = BTreeMap::new();
        let equal = wait_until("all replicas have applied the same", limit, || {
            // The (applied index, hash) of each replica, by shard.
            let mut states: BTreeMap<u32, Vec<(u64, u64)>> = BTreeMap::new();
            for node in self.numbers() {
                for shard in client.node_status(&self.address(node)).ok()?.shards {
                    states.entry(shard.shard).or_default().push((shard.applied_index, shard.state_hash));
                }
            }
            let complete = states.values().all(|states| states.len() == self.nodes.len());
            let applied_the_same =
                states.values().all(|states| states.iter().all(|state| state.0 == states[0].0));
            let done = complete && applied_the_same && !states.is_empty();
            last = states;
            done.then_some(())
        });
        equal.unwrap_or_else(|error| panic!("{error}; the last states: {last:?}"));
        let differing: Vec<_> =
            last.iter().filter(|(_, states)| states.iter().any(|state| *state != states[0])).collect();
        assert!(differing.is_empty(), "replicas differ: {differing:?}");
    }

    /// Runs `kritaclient` against one node.
    pub fn client(&self, node: u16, arguments: &[&str]) -> CommandResult {
        run(&mut self.client_command(node, &self.cluster_name, &self.token, arguments), &[])
    }

    /// Runs `kritactl` against one node.
    pub fn control(&self, node: u16, arguments: &[&str]) -> CommandResult {
        run(&mut self.control_command(node, &self.token, arguments), &[])
    }

    /// Builds a `kritactl` command with the given token.
    pub fn control_command(&self, node: u16, token: &str, arguments: &[&str]) -> Command {
        let mut command = Command::new(command_path("kritactl"));
        command.args(["--host", self.host(node), "--port", &self.port(node).to_string()]);
        command.args(["--cluster-name", &self.cluster_name, "--token", token]).args(arguments);
        command.env("KRITA_TLS_CERT_PATH", self.certificates());
        command
    }

    /// Runs `kritaclient` against one node, with `input` on its stdin.
    pub fn client_with_input(&self, node: u16, arguments: &[&str], input: &[u8]) -> CommandResult {
        run(&mut self.client_command(node, &self.cluster_name, &self.token, arguments), input)
    }

    /// Builds a `kritaclient` command with the given cluster name and token, which may be wrong.
    pub fn client_command(&self, node: u16, cluster: &str, token: &str, arguments: &[&str]) -> Command {
        let mut command = Command::new(command_path("kritaclient"));
        command.args(["--host", self.host(node), "--port", &self.port(node).to_string()]);
        command.args(["--cluster-name", cluster, "--token", token]).args(arguments);
        command.env("KRITA_TLS_CERT_PATH", self.certificates());
        command
    }

    /// Prints the end of each node's log.
    pub fn print_logs(&self) {
        for node in self.numbers() {
            let folder = self.directory.path().join(format!("node{node}"));
            for name in ["test.log", "kritad.log"] {
                print_tail(&folder.join(name), 60);
            }
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for child in self.nodes.iter_mut().flatten() {
            end(child);
        }
        if thread::panicking() {
            self.print_logs();
        }
    }
}

/// Allows the node that is configured or started in `folder` to form one cluster, as `kritad init` does. Earlier
/// releases ignore these files.
///
/// # Panics
/// If the folder cannot be written.
pub fn allow_forming(folder: &Path) {
    let grant = folder.join("first-start");
    let _absent = fs::remove_dir_all(&grant);
    fs::create_dir(&grant).expect("the test's directory is writable");
    fs::write(grant.join("granted"), "").expect("the test's directory is writable");
}

/// Runs `kritad demo` to generate the directories, certificates and token and to load its examples, then stops it. If
/// the demo fails on a busy machine, the next attempt reuses its files.
fn set_up(directory: &Path, nodes: u16, base_port: u16, options: &[&str]) {
    let made = (0..SETUP_ATTEMPTS).find_map(|_| try_set_up(directory, nodes, base_port, options).ok());
    made.unwrap_or_else(|| {
        print_tail(&directory.join("demo.log"), 100);
        panic!("the demo does not get ready");
    });
}

fn try_set_up(directory: &Path, nodes: u16, base_port: u16, options: &[&str]) -> Result<(), String> {
    let before = read_text(&directory.join("demo.log")).lines().count();
    let log = directory.join("demo.log");
    let mut command = Command::new(command_path("kritad"));
    command.args(["demo", "--nodes", &nodes.to_string(), "--port", &base_port.to_string()]);
    command.args(options).arg("--directory").arg(directory).current_dir(directory).stdin(Stdio::null());
    log_to(&mut command, &log);
    let mut demo = command.spawn().expect("kritad starts");
    let ready = wait_until("the demo is ready", START_MAX, || {
        let ended = demo.try_wait().ok().flatten().map(|status| Err(format!("the demo ended: {status}")));
        let ready = read_text(&log).lines().skip(before).any(|line| line.trim() == "ready");
        ended.or(ready.then_some(Ok(())))
    });
    let ready = ready.and_then(|ready| ready);
    // Send SIGINT, as Ctrl-C does. If the demo ignores it and is killed, its nodes stop by themselves.
    signal("INT", &demo.id().to_string());
    let stopped = wait_until("the demo stops", START_MAX, || demo.try_wait().ok().flatten());
    end(&mut demo);
    ready.and(stopped.map(drop))
}

fn log_to(command: &mut Command, path: &Path) {
    let log = OpenOptions::new().create(true).append(true).open(path).expect("a log can be written");
    let clone: File = log.try_clone().expect("a file can be shared");
    command.stdout(log).stderr(clone);
}

/// Sends a signal to a process. It uses a shell, because the system call needs unsafe code.
pub fn signal(name: &str, process: &str) {
    let script = format!("kill -s {name} -- {process}");
    // The process may already have exited.
    let _ = Command::new("sh").args(["-c", &script]).stderr(Stdio::null()).status();
}

fn read_text(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

fn print_tail(path: &Path, lines_max: usize) {
    let text = read_text(path);
    let lines: Vec<&str> = text.lines().collect();
    println!("--- {} (last {lines_max} lines)", path.display());
    for line in &lines[lines.len().saturating_sub(lines_max)..] {
        println!("{line}");
    }
}

fn other_backend(backend: IoBackend) -> IoBackend {
    match backend {
        IoBackend::Uring => IoBackend::Poll,
        IoBackend::Poll => IoBackend::Uring,
    }
}
