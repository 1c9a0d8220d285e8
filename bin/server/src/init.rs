//! `init`: sets up a directory from which `kritad` can start, and loads example data.
//!
//! Existing files are never changed, so the command can be repeated at any time. Only a run that sets up a new node
//! allows it to form a cluster (see `grant`).

use std::fs;
use std::path::Path;
use std::time::Duration;

use krita_runtime::glommio::Signals;
use kritaclient::profile::{DEFAULT_CLUSTER_NAME, DEFAULT_PORT};

use crate::Failure;
use crate::arguments::InitArguments;
use crate::children::{NodeProcess, NodeStart, ProcessGroup, stop_all};
use crate::demo::{command_line, install_signal_handlers};
use crate::examples::{self, LocalCluster};
use crate::files::{CONFIG_FILE, Secrecy, TOKEN_FILE, config_text, write_new};
use crate::layout::{self, AdminToken, CERTIFICATES_FOLDER, LOOPBACK, NodeFile, check_ports};
use crate::say::say;
use crate::wait::WaitError;
use crate::{grant, machines};

/// The data directory, next to each node's krita.yaml.
const DATA_DIRECTORY: &str = "krita-data";

/// A marker file that exists from the start of the setup until the example data is loaded. It lets the next run finish
/// an interrupted setup.
const UNFINISHED_FILE: &str = "examples.unfinished";

/// How long the nodes may take to become healthy.
const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// Sets up the current directory.
///
/// # Errors
/// Something cannot be written, a port is in use, or the nodes do not start.
pub fn run(arguments: &InitArguments) -> Result<(), Failure> {
    let here = Path::new("");
    if !arguments.hosts.is_empty() {
        return machines::set_up(here, arguments);
    }
    machines::check("--host", &arguments.host)?;
    let ports: Vec<u16> = (0..arguments.nodes).map(|number| arguments.port + number).collect();
    let folders: Vec<String> = if ports.len() == 1 {
        vec![String::new()]
    } else {
        (1..=ports.len()).map(|number| format!("node{number}")).collect()
    };
    let is_there = |folder: &String| here.join(folder).join(CONFIG_FILE).exists();
    let has_data = |folder: &String| here.join(folder).join(DATA_DIRECTORY).exists();
    let is_new = !folders.iter().any(is_there) && !folders.iter().any(has_data);
    let (used_ports, cluster_name) = effective_settings(here, &folders, &ports, &arguments.cluster_name);
    let unfinished = here.join(UNFINISHED_FILE);
    // If the ports are in use, the nodes have been started since the interrupted run, so their data must not be
    // touched.
    let is_unfinished = unfinished.exists() && check_ports(&used_ports, "--port").is_ok();
    let loads = (is_new || is_unfinished) && !arguments.no_examples;
    if loads && !is_unfinished {
        check_ports(&ports, "--port")?;
        write_new(&unfinished, "", Secrecy::Public)?;
    }
    let host = arguments.host.first();
    let address = |port: &u16| machines::address(host.map_or(LOOPBACK, String::as_str), *port);
    let addresses: Vec<String> = ports.iter().map(address).collect();
    let nodes = Nodes {
        arguments,
        folders: &folders,
        ports: &ports,
        addresses: &addresses,
        hosts: &arguments.host,
        data_directory: DATA_DIRECTORY,
        tls_cert_path: if ports.len() == 1 { "certs" } else { "../certs" },
    };
    let (token, are_made) = nodes.set_up(here)?;
    if let Some(host) = host {
        for (at, _) in are_made.iter().enumerate().filter(|(_, is_made)| !**is_made) {
            check_address(&here.join(&folders[at]).join(CONFIG_FILE), host, &addresses[at])?;
        }
    }
    if loads {
        let signals = install_signal_handlers()?;
        load_examples(&cluster_name, &folders, &used_ports, &token, &signals)?;
        // Loading was not the nodes' first start, which may name another data directory.
        folders.iter().filter(|_| is_new).try_for_each(|folder| grant::issue(&here.join(folder)))?;
    } else if !arguments.no_examples {
        say("kept      the existing data; skipping the example keys");
    }
    if unfinished.exists() && (loads || arguments.no_examples) {
        fs::remove_file(&unfinished)
            .map_err(|error| Failure::new(format!("cannot remove {UNFINISHED_FILE}: {error}")))?;
    }
    say(format_args!("\n{}", next_steps(&folders, loads)));
    if let Some(host) = arguments.host.first() {
        let address = machines::address(host, arguments.port);
        say(format_args!(
            "from other machines, with a copy of {CERTIFICATES_FOLDER}/ca.crt:\n  \
             curl --cacert ca.crt https://{address}/readyz"
        ));
    }
    Ok(())
}

/// Nodes that are set up together.
pub(crate) struct Nodes<'a> {
    pub(crate) arguments: &'a InitArguments,
    /// Each node's directory; empty for the current one.
    pub(crate) folders: &'a [String],
    pub(crate) ports: &'a [u16],
    /// Each node's address for peers and clients, as host:port.
    pub(crate) addresses: &'a [String],
    /// The host names by which other machines reach the nodes; empty if the nodes are local only.
    pub(crate) hosts: &'a [String],
    pub(crate) data_directory: &'a str,
    pub(crate) tls_cert_path: &'a str,
}

impl Nodes<'_> {
    /// Writes the certificates, the token and each krita.yaml unless they exist, and prints what it did. New nodes get
    /// a grant. Returns the token, and for each node whether its file is new.
    pub(crate) fn set_up(&self, here: &Path) -> Result<(AdminToken, Vec<bool>), Failure> {
        refuse_lost_token(here, self.folders)?;
        // A krita.yaml that was written by hand is new if it has no credentials yet. The grants are written first,
        // because a run that follows an interruption cannot tell that the other files are new.
        let has_credentials = [TOKEN_FILE, CERTIFICATES_FOLDER].iter().any(|name| here.join(name).exists());
        for folder in self.folders.iter().map(|folder| here.join(folder)) {
            if !has_credentials || !folder.join(CONFIG_FILE).exists() {
                grant::issue(&folder)?;
            }
        }
        let made = layout::certificates(here, self.hosts)?;
        say(format_args!("{}      {CERTIFICATES_FOLDER}/", if made { "made" } else { "kept" }));
        let token = layout::admin_token(here)?;
        say(format_args!("{}      {TOKEN_FILE}", if token.is_new { "made" } else { "kept" }));
        let write = |(at, folder): (usize, &String)| {
            let file = NodeFile {
                cluster_name: &self.arguments.cluster_name,
                node_id: format!("node{}", at + 1),
                port: self.ports[at],
                advertised_address: self.hosts.first().map(|_| self.addresses[at].as_str()),
                nodes: self.addresses,
                data_directory: self.data_directory,
                tls_cert_path: self.tls_cert_path,
                token: token.digest(),
                more: "",
            };
            let is_made = file.write_if_new(&here.join(folder))?;
            if !is_made {
                let known = kritaclient::node_file::NodeFile::read(&here.join(folder).join(CONFIG_FILE));
                known.iter().for_each(|known| report_ignored_flags(known, self.arguments, self.ports[at]));
            }
            Ok::<_, Failure>(is_made)
        };
        let are_made = self.folders.iter().enumerate().map(write).collect::<Result<_, _>>()?;
        Ok((token, are_made))
    }
}

/// Reports flags that have no effect, because the existing krita.yaml has other values.
fn report_ignored_flags(known: &kritaclient::node_file::NodeFile, arguments: &InitArguments, port: u16) {
    let name = &arguments.cluster_name;
    for (key, wanted, is_default) in [
        ("port", port.to_string(), arguments.port == DEFAULT_PORT),
        ("cluster_name", name.clone(), name == DEFAULT_CLUSTER_NAME),
    ] {
        if let Some(is) = known.text(key).filter(|is| !is_default && *is != wanted) {
            say(format_args!("          {key} is still {is}: edit the file to change it to {wanted}"));
        }
    }
}

/// Fails unless an existing krita.yaml already advertises the host.
pub(crate) fn check_address(path: &Path, host: &str, address: &str) -> Result<(), Failure> {
    let text = config_text(path)?;
    if text.lines().any(|line| line.starts_with("advertised_address:") && line.contains(address)) {
        return Ok(());
    }
    Err(Failure::new(format!(
        "{} already exists and does not advertise {host}: set advertised_address: \"{address}\" in it",
        path.display()
    )))
}

/// Fails if the token file is missing but an existing krita.yaml depends on it.
fn refuse_lost_token(here: &Path, folders: &[String]) -> Result<(), Failure> {
    for folder in folders.iter().filter(|_| !here.join(TOKEN_FILE).exists()) {
        let text = config_text(&here.join(folder).join(CONFIG_FILE))?;
        if text.lines().any(|line| line.trim_start().starts_with("token")) {
            return Err(Failure::new(format!(
                "{TOKEN_FILE} is missing, and {CONFIG_FILE} contains only the token's hash. Restore the file, or \
                 create a new token as described in docs/operate/security.md under \
                 \"If the administrator's token is lost\""
            )));
        }
    }
    Ok(())
}

/// The ports and the cluster's name. An existing krita.yaml overrides the flags.
fn effective_settings(
    here: &Path,
    folders: &[String],
    ports: &[u16],
    cluster_name: &str,
) -> (Vec<u16>, String) {
    let files = folders.iter().map(|folder| here.join(folder).join(CONFIG_FILE));
    let known: Vec<_> = files.map(|file| kritaclient::node_file::NodeFile::read(&file).ok()).collect();
    let text = |at: usize, key: &str| known[at].as_ref().and_then(|file| file.text(key));
    let port =
        |(at, typed): (usize, &u16)| text(at, "port").and_then(|port| port.parse().ok()).unwrap_or(*typed);
    let cluster_name = text(0, "cluster_name").unwrap_or_else(|| cluster_name.to_owned());
    (ports.iter().enumerate().map(port).collect(), cluster_name)
}

/// Runs the nodes briefly to load the example data.
fn load_examples(
    cluster_name: &str,
    folders: &[String],
    ports: &[u16],
    token: &AdminToken,
    signals: &Signals,
) -> Result<(), Failure> {
    let mut nodes = Vec::new();
    // Use loopback addresses: the nodes must not be reachable yet, and this machine may not resolve its own name.
    let peers =
        format!("peers={}", if ports.len() > 1 { layout::local(ports).join(",") } else { String::new() });
    for (folder, port) in folders.iter().zip(ports) {
        let address = format!("advertised_address={LOOPBACK}:{port}");
        let config = Path::new(folder).join(CONFIG_FILE);
        nodes.push(NodeProcess::start(&NodeStart {
            name: if folder.is_empty() { "the node".to_owned() } else { folder.clone() },
            config: &config,
            pid_file: None,
            output: None,
            set: &["log_level=error", &peers, &address],
            group: ProcessGroup::Shared,
        })?);
    }
    let certificates = Path::new(CERTIFICATES_FOLDER);
    let cluster = LocalCluster { name: cluster_name, ports, certificates, token: &token.text };
    let healthy = cluster.await_health(READY_TIMEOUT, signals, || {
        match nodes.iter_mut().find_map(|node| Some((node.newly_ended()?, node.name.clone()))) {
            Some((status, name)) => {
                Err(Failure::new(format!("{name} exited ({status}); see its output above")))
            }
            None => Ok(()),
        }
    });
    let loaded = match healthy {
        Ok(client) => client.and_then(|client| examples::load(&client)),
        Err(WaitError::Interrupted) => Err(Failure::new("interrupted; the example data was not loaded")),
        Err(WaitError::TimedOut) => {
            Err(Failure::new("the node did not become healthy in time; the example data was not loaded"))
        }
    };
    stop_all(&mut nodes);
    say(format_args!("loaded    {} example keys", loaded?));
    Ok(())
}

fn next_steps(folders: &[String], has_examples: bool) -> String {
    let (kritad, client) = (command_line("kritad"), command_line("kritaclient"));
    let start = |folder: &String| match folder.is_empty() {
        true => kritad.trim_end_matches(" --").to_owned(),
        false => format!("{kritad} --config {folder}/{CONFIG_FILE}"),
    };
    let starts: Vec<String> = folders.iter().map(start).collect();
    let what = match starts.len() {
        1 => "start the node",
        _ => "start the nodes, each in its own terminal",
    };
    let first = if has_examples { "get capital:France" } else { "put hello world" };
    let second = if has_examples { "put hello world" } else { "get hello" };
    format!(
        "{what}:\n  {}\nthen, in another terminal in this directory:\n  {client} {first}\n  {client} {second}\n  \
         {client} health-check --all",
        starts.join("\n  ")
    )
}
