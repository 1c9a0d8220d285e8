//! Runs the servers under test and `krita-bench` as child processes. Each server has its own directory, and is killed
//! when its handle is dropped.

#![allow(clippy::disallowed_methods, reason = "it starts real servers in real folders")]

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use clap::Args;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::steps;

/// The default of `--base-port`.
pub(crate) const BASE_PORT: u16 = 20_380;

/// How long a server may take to become ready.
const READY_MAX: Duration = Duration::from_secs(60);

/// How long a server may take to shut down.
const END_MAX: Duration = Duration::from_secs(60);

/// A node's memory settings: small enough to share the machine with other databases, and large enough for 100,000 keys.
const NODE_SETTINGS: &str = "disk_reserve_bytes: \"256MiB\"\nmemtable_bytes: \"64MiB\"\n\
    block_cache_bytes: \"32MiB\"\nfilter_bytes: \"16MiB\"\nvalue_cache_bytes: \"64MiB\"\nlog_file: \"kritad.log\"\n";

/// The options that all benchmark commands share.
#[derive(Args, Clone, Debug)]
pub(crate) struct ServerOptions {
    /// The number of cores of each Krita node.
    #[arg(long, default_value_t = 1)]
    cores: u16,
    /// Run Krita with TLS. By default it uses plain text, like the other databases.
    #[arg(long)]
    tls: bool,
    /// Store the servers' data in a subdirectory of this directory. The subdirectory is erased before and after the
    /// run.
    #[arg(long, value_name = "FOLDER")]
    directory: Option<PathBuf>,
    /// The first port to use.
    #[arg(long, default_value_t = BASE_PORT)]
    pub(crate) base_port: u16,
    /// Take kritad, krita-bench and kritactl from this directory instead of building them.
    #[arg(long, value_name = "FOLDER")]
    programs: Option<PathBuf>,
}

impl ServerOptions {
    /// Returns the default options, with this first port.
    pub(crate) fn on_port(base_port: u16) -> Self {
        Self { cores: 1, tls: false, directory: None, base_port, programs: None }
    }

    /// Returns these options with TLS and at least two cores per node, as in most deployments.
    pub(crate) fn like_a_deployment(&self) -> Self {
        Self { cores: self.cores.max(2), tls: true, ..self.clone() }
    }

    /// Creates an empty directory for the servers, and returns its absolute path.
    pub(crate) fn empty_directory(&self, root: &Path, name: &str) -> Result<PathBuf, String> {
        // Use a subdirectory, so that the user's other files are never erased.
        let parent =
            self.directory.as_ref().map_or_else(|| root.join("target"), |it| it.join("krita-measured"));
        let directory = parent.join(name);
        let failed = |error: std::io::Error| format!("cannot make {}: {error}", directory.display());
        if directory.exists() {
            fs::remove_dir_all(&directory).map_err(failed)?;
        }
        fs::create_dir_all(&directory).map_err(failed)?;
        directory.canonicalize().map_err(failed)
    }

    /// Returns the directory of Krita's programs. Unless `--programs` is set, builds them as `cargo install` does.
    pub(crate) fn programs(&self, root: &Path) -> Result<PathBuf, String> {
        self.build(root, "release", &["kritad", "kritactl", "krita-bench"])
    }

    /// Returns the directory of `--programs`, or else builds these programs with a profile, and returns theirs.
    pub(crate) fn build(&self, root: &Path, profile: &str, names: &[&str]) -> Result<PathBuf, String> {
        if let Some(folder) = &self.programs {
            return folder.canonicalize().map_err(|error| format!("no {}: {error}", folder.display()));
        }
        let mut build = steps::cargo(root, &["build", "--locked", "-p", "krita", "-p", "krita-bench"]);
        if names.contains(&"init") {
            build.args(["-p", "krita-init"]);
        }
        build.args(["--profile", profile]).args(names.iter().flat_map(|name| ["--bin", name]));
        let built = build.stdout(Stdio::null()).status().map_err(|error| format!("no cargo: {error}"))?;
        if !built.success() {
            return Err("the programs do not build".to_owned());
        }
        Ok(steps::target(root).join(profile))
    }
}

/// A running database. Dropping it kills its processes.
#[derive(Debug)]
pub(crate) struct Servers {
    /// The arguments with which krita-bench connects to it.
    pub(crate) client_arguments: Vec<String>,
    pids: Vec<u32>,
    /// The server processes. The list is empty if another handle owns them; see [`Servers::share`].
    processes: Vec<Process>,
}

impl Servers {
    /// Takes ownership of running servers.
    pub(crate) fn new(client_arguments: Vec<String>, processes: Vec<Process>) -> Self {
        let pids = processes.iter().map(|process| process.0.id()).collect();
        Self { client_arguments, pids, processes }
    }

    /// Returns a second handle, for another protocol. It does not own the processes, so `self` must outlive it.
    pub(crate) fn share(&self) -> Self {
        Self {
            client_arguments: self.client_arguments.clone(),
            pids: self.pids.clone(),
            processes: Vec::new(),
        }
    }

    /// Sends SIGTERM to the servers, and waits until they have exited.
    pub(crate) fn end(self) -> Result<(), String> {
        for Process(child) in &self.processes {
            let signaled = kill_process(Pid::from_child(child), Signal::TERM);
            signaled.map_err(|error| format!("cannot end process {}: {error}", child.id()))?;
        }
        let until = steps::now() + END_MAX;
        for mut process in self.processes {
            while process.0.try_wait().map_err(|error| format!("cannot wait: {error}"))?.is_none() {
                if steps::now() > until {
                    return Err(format!("process {} did not exit", process.0.id()));
                }
                steps::rest(Duration::from_millis(10));
            }
        }
        Ok(())
    }
}

/// A child process that is killed when dropped.
#[derive(Debug)]
pub(crate) struct Process(Child);

impl Process {
    /// The most memory that the process has had resident, in bytes; `None` once it has exited.
    pub(crate) fn peak_memory(&self) -> Option<u64> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.0.id())).ok()?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
        Some(line.split_whitespace().next()?.parse::<u64>().ok()? * 1024)
    }

    /// Whether the process has succeeded; `None` while it runs.
    pub(crate) fn has_succeeded(&mut self) -> Option<bool> {
        self.0.try_wait().map_or(Some(false), |status| status.map(|status| status.success()))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Kill the process: its data is about to be erased, so it need not shut down cleanly.
        let _gone = self.0.kill();
        let _reaped = self.0.wait();
    }
}

/// Starts a program in `folder`, and writes its output to `output.log` there. `package` is appended to the error
/// message, to explain how to install the program.
pub(crate) fn spawn(command: &mut Command, folder: &Path, package: &str) -> Result<Process, String> {
    let program = command.get_program().to_string_lossy().into_owned();
    let failed = |error: std::io::Error| format!("cannot start {program} ({error}){package}");
    fs::create_dir_all(folder).map_err(failed)?;
    let log = fs::File::create(folder.join("output.log")).map_err(failed)?;
    let errors = log.try_clone().map_err(failed)?;
    command.current_dir(folder).stdin(Stdio::null()).stdout(log).stderr(errors);
    command.spawn().map(Process).map_err(failed)
}

/// The configuration of a Krita cluster.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Krita {
    /// The number of nodes. Each uses one port.
    pub(crate) nodes: u16,
    /// A fixed number of shards; `None` for automatic sharding.
    pub(crate) shards: Option<u64>,
    /// The value of the setting `segment_bytes`.
    pub(crate) segment: &'static str,
}

impl Krita {
    /// Starts the cluster, and waits until it is ready.
    pub(crate) fn start(
        self,
        folder: &Path,
        programs: &Path,
        port: u16,
        server_options: &ServerOptions,
    ) -> Result<Servers, String> {
        let ports: Vec<u16> = (port..port + self.nodes).collect();
        let peers: String = ports.iter().map(|port| format!("  - address: \"127.0.0.1:{port}\"\n")).collect();
        ports.iter().try_for_each(|port| check_port_free(*port))?;
        fs::create_dir_all(folder).map_err(|error| format!("cannot make {}: {error}", folder.display()))?;
        let security = if server_options.tls {
            let mut init = Command::new(programs.join("kritad"));
            init.current_dir(folder).args(["init", "--no-examples", "--cluster-name", "measured"]);
            let done =
                init.stdout(Stdio::null()).status().map_err(|error| format!("cannot run init: {error}"))?;
            if !done.success() {
                return Err("init failed".to_owned());
            }
            let written = fs::read_to_string(folder.join("krita.yaml")).unwrap_or_default();
            let digest = written.lines().find(|line| line.starts_with("token_sha256:")).unwrap_or_default();
            format!("tls_cert_path: \"../certs\"\n{digest}\n")
        } else {
            "insecure: true\n".to_owned()
        };
        let shards = self.shards.map(|count| format!("shards: {count}\n")).unwrap_or_default();
        let mut processes = Vec::new();
        for (number, port) in (1..).zip(&ports) {
            let node = folder.join(format!("node{number}"));
            fs::create_dir_all(&node).map_err(|error| format!("cannot make {}: {error}", node.display()))?;
            let text = format!(
                "cluster_name: \"measured\"\nnode_id: \"node{number}\"\npeers:\n{peers}data_directory: \"data\"\n\
                 port: {port}\ncores: {}\n{shards}segment_bytes: \"{}\"\n{security}{NODE_SETTINGS}",
                server_options.cores, self.segment
            );
            fs::write(node.join("krita.yaml"), text)
                .map_err(|error| format!("cannot write krita.yaml: {error}"))?;
            processes.push(spawn(&mut Command::new(programs.join("kritad")), &node, "")?);
        }
        let mut client_arguments: Vec<String> =
            ["--cluster-name", "measured", "--host", "127.0.0.1", "--port"].map(str::to_owned).into();
        client_arguments.push(port.to_string());
        if server_options.tls {
            let token = fs::read_to_string(folder.join("admin.token")).unwrap_or_default();
            let certificates = folder.join("certs").display().to_string();
            let more = ["--token", token.trim(), "--tls-cert-path", &certificates];
            client_arguments.extend(more.map(str::to_owned));
        } else {
            client_arguments.push("--insecure".to_owned());
            for port in &ports {
                wait_for(*port, b"GET /readyz HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n", " 200 ")?;
            }
        }
        for port in ports {
            wait_for(port, b"", "")?;
        }
        let servers = Servers::new(client_arguments, processes);
        if server_options.tls {
            wait_for_load(programs, &servers)?;
        }
        Ok(servers)
    }
}

/// Waits until a cluster with TLS serves a small workload. Polling `/readyz` is not possible, because this crate has no
/// TLS client.
fn wait_for_load(programs: &Path, servers: &Servers) -> Result<(), String> {
    let until = steps::now() + READY_MAX;
    loop {
        let mut command = Command::new(programs.join("krita-bench"));
        command.args([
            "get",
            "--clients",
            "1",
            "--keys",
            "100",
            "--seconds",
            "1",
            "--warm-up",
            "0",
            "--quiet",
        ]);
        let output = command.args(&servers.client_arguments).output();
        let output = output.map_err(|error| format!("cannot run krita-bench: {error}"))?;
        if output.status.success() {
            return Ok(());
        }
        if steps::now() > until {
            return Err(format!("the cluster is not ready: {}", String::from_utf8_lossy(&output.stderr)));
        }
        steps::rest(Duration::from_millis(100));
    }
}

/// Checks that no process listens on a port, so that a later response must come from the server that we start.
pub(crate) fn check_port_free(port: u16) -> Result<(), String> {
    match probe(port, b"", "") {
        None => Ok(()),
        Some(_) => Err(format!("port {port} is in use; choose other ports with --base-port")),
    }
}

/// Waits until the response to `request` on a port contains `expected`.
pub(crate) fn wait_for(port: u16, request: &[u8], expected: &str) -> Result<(), String> {
    let until = steps::now() + READY_MAX;
    loop {
        if probe(port, request, expected) == Some(true) {
            return Ok(());
        }
        if steps::now() > until {
            return Err(format!(
                "the server on port {port} is not ready; see output.log and kritad.log in its directory"
            ));
        }
        steps::rest(Duration::from_millis(100));
    }
}

fn probe(port: u16, request: &[u8], expected: &str) -> Option<bool> {
    let address = ([127, 0, 0, 1], port).into();
    let mut stream = TcpStream::connect_timeout(&address, Duration::from_secs(1)).ok()?;
    if expected.is_empty() {
        return Some(true);
    }
    stream.set_read_timeout(Some(Duration::from_secs(2))).ok()?;
    stream.write_all(request).ok()?;
    let mut response = Vec::new();
    let mut part = [0; 1024];
    while let Ok(bytes @ 1..) = stream.read(&mut part) {
        response.extend_from_slice(&part[..bytes]);
        if String::from_utf8_lossy(&response).contains(expected) {
            return Some(true);
        }
    }
    Some(false)
}

/// Returns the median, or `None` if there are no values.
pub(crate) fn median(values: &[f64]) -> Option<f64> {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let middle = sorted.len() / 2;
    match sorted.len() {
        0 => None,
        count if count % 2 == 1 => Some(sorted[middle]),
        _ => Some(f64::midpoint(sorted[middle - 1], sorted[middle])),
    }
}

/// Runs `krita-bench`.
#[derive(Debug)]
pub(crate) struct Bench {
    program: PathBuf,
    /// The device whose flushes are counted; `None` if the data is not on a block device.
    device: Option<String>,
}

/// The parameters of one run of `krita-bench`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Load<'a> {
    /// `--target`.
    pub(crate) target: &'a str,
    /// The workload.
    pub(crate) operation: &'a str,
    /// `--method`, for a payment workload.
    pub(crate) method: Option<&'a str>,
    /// `--ttl`, in seconds.
    pub(crate) ttl: Option<u32>,
    /// `--follow-hints`.
    pub(crate) follows_hints: bool,
    /// `--idempotency-keys`, with this scope.
    pub(crate) idempotency_scope: Option<&'static str>,
    /// The number of clients.
    pub(crate) clients: u64,
    /// The number of operations that each client has in flight.
    pub(crate) pipeline: u32,
    /// Connections that the clients share; `None`: each has its own.
    pub(crate) connections: Option<u32>,
    /// The total operations per second of an open loop; `None` for a closed loop.
    pub(crate) rate: Option<u32>,
    /// Bytes of each value.
    pub(crate) value_size: u64,
    /// The number of keys.
    pub(crate) keys: u64,
    /// Whether to write all keys first.
    pub(crate) loads: bool,
    /// The warm-up, in seconds.
    pub(crate) warm_up: u64,
    /// The measured period, in seconds.
    pub(crate) seconds: u32,
}

impl<'a> Load<'a> {
    /// The defaults: one second over Krita's native protocol, without pipelining, on 100,000 existing keys with values
    /// of 100 bytes.
    pub(crate) fn new(operation: &'a str, clients: u64) -> Self {
        Self {
            target: "krita",
            operation,
            method: None,
            ttl: None,
            follows_hints: false,
            idempotency_scope: None,
            clients,
            pipeline: 1,
            connections: None,
            rate: None,
            value_size: 100,
            keys: 100_000,
            loads: false,
            warm_up: 1,
            seconds: 1,
        }
    }
}

impl Bench {
    /// Prepares runs against servers whose data is in `directory`.
    pub(crate) fn new(programs: &Path, directory: &Path) -> Self {
        let device = device_of(directory);
        if device.is_none() {
            eprintln!("flushes are not counted: {} is on no block device", directory.display());
        }
        Self { program: programs.join("krita-bench"), device }
    }

    /// Runs a workload, and returns its row of results.
    pub(crate) fn run(&self, servers: &Servers, load: Load<'_>) -> Result<Value, String> {
        let mut command = Command::new(&self.program);
        command.arg(load.operation).args(["--target", load.target, "--quiet"]);
        command.args(["--clients", &load.clients.to_string(), "--pipeline", &load.pipeline.to_string()]);
        command.args(["--value-size", &load.value_size.to_string(), "--keys", &load.keys.to_string()]);
        command.args(["--warm-up", &load.warm_up.to_string(), "--seconds", &load.seconds.to_string()]);
        if let Some(ttl) = load.ttl {
            command.args(["--ttl", &ttl.to_string()]);
        }
        if let Some(connections) = load.connections {
            command.args(["--connections", &connections.to_string()]);
        }
        if let Some(method) = load.method {
            command.args(["--method", method]);
        }
        if let Some(rate) = load.rate {
            command.args(["--rate", &rate.to_string()]);
        }
        command.args(load.follows_hints.then_some("--follow-hints"));
        command.args(
            load.idempotency_scope.iter().flat_map(|it| ["--idempotency-keys", "--idempotency-scope", it]),
        );
        if !load.loads {
            command.arg("--no-load");
        }
        if let Some(device) = &self.device {
            command.args(["--flush-device", device]);
        }
        let result = self.json_of(command, servers, &format!("{} under {}", load.target, load.operation))?;
        result.pointer("/rows/0").cloned().ok_or_else(|| "krita-bench printed no row".to_owned())
    }

    /// Runs a scenario, given with its options, and returns its results.
    pub(crate) fn run_scenario(&self, servers: &Servers, target: &str, words: &str) -> Result<Value, String> {
        let mut command = Command::new(&self.program);
        command.args(words.split(' ')).args(["--target", target]);
        self.json_of(command, servers, &format!("{target} under {words}"))
    }

    fn json_of(&self, mut command: Command, servers: &Servers, name: &str) -> Result<Value, String> {
        let pids: Vec<String> = servers.pids.iter().map(u32::to_string).collect();
        command.args(["-o", "json", "--server-pids", &pids.join(",")]).args(&servers.client_arguments);
        let output = command.stderr(Stdio::inherit()).output();
        let output = output.map_err(|error| format!("cannot run {}: {error}", self.program.display()))?;
        if !output.status.success() {
            return Err(format!("{name} failed"));
        }
        serde_json::from_slice(&output.stdout)
            .map_err(|error| format!("krita-bench printed no JSON: {error}"))
    }
}

/// The block device under a folder, as `/proc/diskstats` names it.
fn device_of(directory: &Path) -> Option<String> {
    let number = fs::metadata(directory).ok()?.dev();
    // Decode the device number as glibc's `major` and `minor` do.
    let major = (number >> 8) & 0xfff | (number >> 32) & !0xfff;
    let minor = number & 0xff | (number >> 12) & !0xff;
    let device = fs::canonicalize(format!("/sys/dev/block/{major}:{minor}")).ok()?;
    // For a partition, use the disk that contains it, because flushes are counted only for the whole disk.
    let disk = if device.join("partition").exists() { device.parent()?.to_owned() } else { device };
    Some(disk.file_name()?.to_str()?.to_owned())
}
