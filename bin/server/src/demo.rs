//! `kritad demo`: a cluster of real nodes on this machine, as child processes, with example data.
//!
//! ```text
//! .krita-demo/
//!   admin.token  certs/           for clients; kritaclient finds them automatically
//!   node1/ node2/ node3/          krita.yaml, first-start/, data/, kritad.log, kritad.pid
//!   examples.loaded               the example data has been loaded once
//! ```

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use krita_node::config::{self, Sources};
use krita_runtime::glommio::{Signals, signals};
use kritaclient::blocking::Client;

use crate::Failure;
use crate::arguments::DemoArguments;
use crate::children::{NodeProcess, NodeStart, ProcessGroup, stop_all};
use crate::examples::{self, LocalCluster};
use crate::files::{CONFIG_FILE, Secrecy, config_text, write_new};
use crate::grant;
use crate::layout::{self, NodeFile, check_ports};
use crate::say::say;
use crate::wait::{self, WaitError};

pub(crate) const CLUSTER_NAME: &str = "krita-demo";
const DEFAULT_NODES: u16 = 3;
const DEFAULT_PORT: u16 = 8080;
const DEFAULT_DIRECTORY: &str = ".krita-demo";
const LOADED_FILE: &str = "examples.loaded";

/// How long to wait for the cluster to become healthy. That usually takes a second or two.
const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// Two cores, so that the shards are spread over more than one.
const SETTINGS: &str = "cores: 2\n";

/// Small sizes, so that a demo needs little disk space and memory.
const MORE_KEYS: &str = "# Small sizes, suitable for a demo only.\n\
    segment_bytes: \"4MiB\"\n\
    checkpoint_after_bytes: \"16MiB\"\n\
    disk_reserve_bytes: \"32MiB\"\n\
    memtable_bytes: \"16MiB\"\n\
    block_cache_bytes: \"16MiB\"\n\
    filter_bytes: \"16MiB\"\n\
    value_cache_bytes: \"32MiB\"\n\
    log_file: \"kritad.log\"\n";

/// Runs the demo until Ctrl-C.
///
/// # Errors
/// The cluster cannot start, or the example data cannot be loaded.
pub fn run(arguments: &DemoArguments) -> Result<(), Failure> {
    let started = Instant::now();
    let signals = install_signal_handlers()?;
    let demo = Demo::plan(arguments)?;
    check_ports(&demo.ports, "--port")?;
    let shards = arguments.shards.map(|count| format!("shards: {count}\n")).unwrap_or_default();
    let token = demo.set_up(&format!("{SETTINGS}{shards}"))?;
    let mut nodes = Vec::new();
    let result = demo.serve(&mut nodes, &token, &signals, started);
    say("stopping");
    stop_all(&mut nodes);
    say(format_args!("stopped; the data is kept in {}", demo.directory.display()));
    result
}

pub(crate) fn install_signal_handlers() -> Result<Signals, Failure> {
    signals().map_err(|error| Failure::new(format!("cannot install the Ctrl-C handler: {error}")))
}

/// A local cluster with one node per port.
pub(crate) struct Demo {
    pub(crate) directory: PathBuf,
    pub(crate) ports: Vec<u16>,
}

impl Demo {
    /// Chooses the nodes and ports: from the flags, else from the previous run, else the defaults.
    fn plan(arguments: &DemoArguments) -> Result<Self, Failure> {
        if arguments.port == Some(0) {
            return Err(Failure::new(
                "--port 0 requires --temporary: a demo that keeps its data needs fixed ports",
            ));
        }
        let directory = arguments.directory.clone();
        refuse_other_nodes(&directory)?;
        let before = ports_before(&directory)?;
        let nodes = arguments.nodes.unwrap_or(before.map_or(DEFAULT_NODES, |(_, nodes)| nodes));
        let first_port = arguments.port.unwrap_or(before.map_or(DEFAULT_PORT, |(port, _)| port));
        if let Some((port, count)) = before.filter(|before| *before != (first_port, nodes)) {
            return Err(Failure::new(format!(
                "{} contains a demo with {count} nodes starting at port {port}. Run it without --nodes and --port, \
                 choose another --directory, or delete it: rm -r {}",
                directory.display(),
                shown(&directory)
            )));
        }
        Ok(Self { directory, ports: (0..nodes).map(|number| first_port + number).collect() })
    }

    fn folder(&self, number: usize) -> PathBuf {
        self.directory.join(format!("node{number}"))
    }

    /// Writes the files that do not exist yet, with `settings` in each krita.yaml. Returns the admin token.
    pub(crate) fn set_up(&self, settings: &str) -> Result<String, Failure> {
        layout::certificates(&self.directory, &[])?;
        let token = layout::admin_token(&self.directory)?;
        for (number, port) in (1..).zip(&self.ports) {
            let folder = self.folder(number);
            if !folder.join(CONFIG_FILE).exists() {
                let file = NodeFile {
                    cluster_name: CLUSTER_NAME,
                    node_id: format!("node{number}"),
                    port: *port,
                    advertised_address: None,
                    nodes: &layout::local(&self.ports),
                    data_directory: "data",
                    tls_cert_path: "../certs",
                    token: token.digest(),
                    more: &format!("{MORE_KEYS}{settings}"),
                };
                grant::issue(&folder)?;
                file.write(&folder)?;
            }
        }
        Ok(token.text)
    }

    /// Starts the nodes and waits until the cluster is healthy. Returns a client, or `None` after a signal.
    pub(crate) fn start(
        &self,
        nodes: &mut Vec<NodeProcess>,
        group: ProcessGroup,
        token: &str,
        signals: &Signals,
    ) -> Result<Option<Client>, Failure> {
        for number in 1..=self.ports.len() {
            let folder = self.folder(number);
            nodes.push(NodeProcess::start(&NodeStart {
                name: format!("node{number}"),
                config: &folder.join(CONFIG_FILE),
                pid_file: Some(folder.join("kritad.pid")),
                output: Some(folder.join("kritad.log")),
                set: &[],
                group,
            })?);
        }
        let certificates = self.directory.join(layout::CERTIFICATES_FOLDER);
        let cluster =
            LocalCluster { name: CLUSTER_NAME, ports: &self.ports, certificates: &certificates, token };
        let healthy = cluster.await_health(READY_TIMEOUT, signals, || self.fail_on_end(nodes));
        match healthy {
            Ok(client) => client.map(Some),
            Err(WaitError::Interrupted) => Ok(None),
            Err(WaitError::TimedOut) => Err(Failure::new(format!(
                "the cluster is not healthy after {} s; check {}. The log of node1 ends with:\n{}",
                READY_TIMEOUT.as_secs(),
                self.directory.join("node*/kritad.log").display(),
                last_lines(&self.folder(1).join("kritad.log"))
            ))),
        }
    }

    /// Starts the nodes, loads the example data, and waits for Ctrl-C.
    fn serve(
        &self,
        nodes: &mut Vec<NodeProcess>,
        token: &str,
        signals: &Signals,
        started: Instant,
    ) -> Result<(), Failure> {
        let count = self.ports.len();
        say(format_args!("starting {count} nodes; their data is stored in {}", self.directory.display()));
        let Some(client) = self.start(nodes, ProcessGroup::Shared, token, signals)? else { return Ok(()) };
        let loaded = self.directory.join(LOADED_FILE);
        if !loaded.exists() {
            let count = examples::load(&client)?;
            write_new(&loaded, "", Secrecy::Public)?;
            say(format_args!("loaded {count} example keys"));
        }
        drop(client);
        say("ready\n");
        say(self.next_steps(started));
        self.watch(nodes, signals)
    }

    /// Fails if a node has exited since the last call, so that startup does not keep waiting for that node.
    pub(crate) fn fail_on_end(&self, nodes: &mut [NodeProcess]) -> Result<(), Failure> {
        for (number, node) in (1..).zip(nodes) {
            if let Some(status) = node.newly_ended() {
                let log = self.folder(number).join("kritad.log");
                return Err(Failure::new(format!(
                    "{} exited ({status}):\n{}\nFull log: {}",
                    node.name,
                    last_lines(&log),
                    log.display()
                )));
            }
        }
        Ok(())
    }

    /// Waits for Ctrl-C, and reports nodes that exit.
    fn watch(&self, nodes: &mut [NodeProcess], signals: &Signals) -> Result<(), Failure> {
        let mut running = nodes.len();
        let poll = || {
            for (number, node) in (1..).zip(nodes.iter_mut()) {
                if let Some(status) = node.newly_ended() {
                    running -= 1;
                    let command = self.restart(number);
                    say(format_args!("{} exited ({status}). To restart it:\n  {command}", node.name));
                }
            }
            None::<()>
        };
        match wait::until(Duration::MAX, Some(signals), poll) {
            Ok(()) | Err(WaitError::Interrupted | WaitError::TimedOut) => Ok(()),
        }
    }

    fn restart(&self, number: usize) -> String {
        let folder = self.folder(number);
        format!(
            "{} --config {} --pid-file {}",
            command_line("kritad"),
            shown(&folder.join(CONFIG_FILE)),
            shown(&folder.join("kritad.pid"))
        )
    }

    fn next_steps(&self, started: Instant) -> String {
        let port = self.ports[0];
        let (mut client, mut control) = (command_line("kritaclient"), command_line("kritactl"));
        let directory = shown(&self.directory);
        // Without `--profile`, kritaclient checks the current directory first, then the demo's default directory.
        let has_own =
            ["admin.token", "certs", CONFIG_FILE, "node1"].iter().any(|name| Path::new(name).exists());
        if has_own || self.directory != Path::new(DEFAULT_DIRECTORY) {
            client = format!("{client} --profile {directory}");
            control = format!("{control} --profile {directory}");
        }
        let victim = self.ports.len();
        let kill_text = if victim >= 3 {
            "Each node leads some of the shards, as health-check shows. Kill one, and the cluster stays available"
        } else {
            "Kill a node and restart it; no acknowledged write is lost"
        };
        let (first, last) = (port, port + self.ports.len() as u16 - 1);
        format!(
            "{} nodes are serving on 127.0.0.1, ports {first} to {last} (started in {:.1} s). \
             In a second terminal, in this directory:\n\
             \n\
             read a key         {client} get capital:France\n\
             write a key        {client} put hello world\n\
             list keys          {client} list-keys capital:\n\
             check health       {client} health-check --all\n\
             open the console   {control} ui\n\
             \n\
             {kill_text}:\n\
             kill a leader      kill -9 $(cat {directory}/node{victim}/kritad.pid)\n\
             start it again     {}\n\
             \n\
             stop               Ctrl-C here; the data is kept for the next run\n\
             erase              rm -r {directory}",
            self.ports.len(),
            started.elapsed().as_secs_f64(),
            self.restart(victim),
        )
    }
}

/// Fails if the directory has nodes that `init` created. They belong to another cluster, which the demo must not touch.
fn refuse_other_nodes(directory: &Path) -> Result<(), Failure> {
    let first = directory.join("node1").join(CONFIG_FILE);
    let is_own = |text: String| text.lines().any(|line| line == format!("cluster_name: \"{CLUSTER_NAME}\""));
    let is_foreign =
        directory.join(CONFIG_FILE).exists() || (first.exists() && !is_own(config_text(&first)?));
    if !is_foreign {
        return Ok(());
    }
    Err(Failure::new(format!(
        "cannot run the demo in {}: it contains nodes created by `kritad init`. Start them with `kritad`, or choose \
         another --directory",
        directory.display()
    )))
}

/// The first port and the number of nodes of an earlier demo in this directory.
fn ports_before(directory: &Path) -> Result<Option<(u16, u16)>, Failure> {
    let path = directory.join("node1").join(CONFIG_FILE);
    if !path.exists() {
        return Ok(None);
    }
    let text = config_text(&path)?;
    let loaded = config::load(Sources { file: Some((&path, &text)), ..Sources::default() });
    let config = loaded.map_err(|errors| Failure::new(errors.to_string()))?.config;
    let nodes = u16::try_from(config.peers.len().max(1)).unwrap_or(u16::MAX);
    Ok(Some((config.port, nodes)))
}

/// Returns the command that the user should type to run one of Krita's programs. It uses cargo if cargo started this
/// process, the program's name if it is on PATH, and otherwise its path.
pub(crate) fn command_line(command: &str) -> String {
    let this = std::env::current_exe().unwrap_or_default();
    let folder = this.parent().unwrap_or(Path::new(""));
    if is_run_by_cargo() {
        let profile = match folder.file_name().and_then(|name| name.to_str()) {
            Some("release") => " --release".to_owned(),
            Some("debug") | None => String::new(),
            Some(other) => format!(" --profile {other}"),
        };
        return format!("cargo run -q{profile} --bin {command} --");
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    typed(command, &folder.join(command), std::env::split_paths(&path))
}

/// Returns the bare command name if PATH resolves it to `program`, and otherwise the program's path.
fn typed(command: &str, program: &Path, mut path: impl Iterator<Item = PathBuf>) -> String {
    let found = path.find_map(|place| Some(place.join(command)).filter(|it| it.is_file()));
    let real = |path: &Path| path.canonicalize().ok();
    if program.exists() && found.is_none_or(|found| real(&found) != real(program)) {
        shown(program)
    } else {
        command.to_owned()
    }
}

/// Whether `cargo run` started this process, and would find the same checkout from the current directory.
fn is_run_by_cargo() -> bool {
    let (Some(_), Some(package)) = (std::env::var_os("CARGO"), std::env::var_os("CARGO_MANIFEST_DIR")) else {
        return false;
    };
    let here = std::env::current_dir().unwrap_or_default();
    here.ancestors()
        .any(|folder| folder.join("Cargo.toml").is_file() && Path::new(&package).starts_with(folder))
}

/// Quotes a path for a shell, if necessary.
pub(crate) fn shown(path: &Path) -> String {
    let text = path.display().to_string();
    let plain = |letter: char| letter.is_ascii_alphanumeric() || "/._-+,@".contains(letter);
    if text.chars().all(plain) { text } else { format!("'{}'", text.replace('\'', "'\\''")) }
}

/// Returns the last lines of a log, for use in an error message.
pub(crate) fn last_lines(path: &Path) -> String {
    let text = fs::read_to_string(path).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(5)..].join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn program_on_path_is_shown_by_name() {
        let folder = std::env::temp_dir().join(format!("krita-typed-{}", std::process::id()));
        let [own, linked, other] = ["own", "linked", "other"].map(|name| folder.join(name));
        for place in [&own, &linked, &other] {
            fs::create_dir_all(place).unwrap();
        }
        let program = own.join("kritad");
        fs::write(&program, "").unwrap();
        fs::write(other.join("kritad"), "").unwrap();
        std::os::unix::fs::symlink(&program, linked.join("kritad")).unwrap();
        let typed = |path: &[&PathBuf]| typed("kritad", &program, path.iter().map(|it| (*it).clone()));
        assert_eq!(typed(&[&own]), "kritad");
        assert_eq!(typed(&[&linked, &other]), "kritad");
        assert_eq!(typed(&[]), shown(&program));
        assert_eq!(typed(&[&other, &own]), shown(&program), "the name means another program");
        fs::remove_dir_all(&folder).unwrap();
    }

    #[test]
    fn demo_rejects_a_directory_with_nodes_of_another_cluster() {
        let folder = std::env::temp_dir().join(format!("krita-foreign-{}", std::process::id()));
        let file = folder.join("node1").join(CONFIG_FILE);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        assert!(refuse_other_nodes(&folder).is_ok(), "there is nothing");
        fs::write(&file, format!("cluster_name: \"{CLUSTER_NAME}\"\n")).unwrap();
        assert!(refuse_other_nodes(&folder).is_ok(), "a demo was here");
        fs::write(&file, "cluster_name: \"bank\"\n").unwrap();
        assert!(refuse_other_nodes(&folder).is_err());
        let wide: Vec<u8> =
            "\u{feff}cluster_name: \"bank\"\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        fs::write(&file, wide).unwrap();
        assert!(refuse_other_nodes(&folder).is_err(), "UTF-16 is recognized too");
        fs::remove_dir_all(folder.join("node1")).unwrap();
        fs::write(folder.join(CONFIG_FILE), "").unwrap();
        assert!(refuse_other_nodes(&folder).is_err());
        fs::remove_dir_all(&folder).unwrap();
    }
}
