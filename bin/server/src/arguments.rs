//! The command lines of `kritad` and `init`.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, Parser, Subcommand, ValueHint};
use clap_complete::Shell;

const AFTER_HELP: &str = "\
Without a command, kritad runs a node with krita.yaml from the current directory. KRITA_* environment variables
override the file, and flags override both. docs/reference/configuration.md lists all settings.
RUST_LOG sets the log level.";

/// Run a Krita node, or a local demo cluster.
#[derive(Parser, Debug)]
#[command(name = "kritad", version, after_help = AFTER_HELP, args_conflicts_with_subcommands = true)]
pub struct Arguments {
    /// The options of the node.
    #[command(flatten)]
    pub node: NodeArguments,
    /// A command to run instead of a node.
    #[command(subcommand)]
    pub command: Option<Command>,
}

/// Create krita.yaml, certificates and an admin token in the current directory, and load example data.
#[derive(Parser, Debug)]
#[command(name = "init", version)]
pub struct InitCommand {
    /// What to create.
    #[command(flatten)]
    pub init: InitArguments,
    /// Used internally: `init` starts itself as a node to load the example data.
    #[command(subcommand)]
    pub node: Option<InitNode>,
}

/// The hidden command of `init`.
#[derive(Subcommand, Debug)]
pub enum InitNode {
    /// Run a node.
    #[command(hide = true)]
    Node(NodeArguments),
}

/// The commands of `kritad`.
#[derive(Subcommand, Debug)]
pub enum Command {
    /// Run a local cluster with example data until Ctrl-C, or a temporary one for tests.
    #[command(after_help = "\
Examples:
  kritad demo
  kritad demo --temporary --port 0 -- pytest")]
    Demo(DemoArguments),
    /// Create krita.yaml, certificates and an admin token in the current directory, and load example data.
    Init(InitArguments),
    /// Print a shell completion script.
    #[command(after_help = "\
Examples:
  source <(kritad completions bash)
  kritad completions zsh > ~/.zfunc/_kritad")]
    Completions {
        /// The shell to generate completions for.
        shell: Shell,
    },
    /// Write man pages to a directory, one for each command.
    #[command(after_help = "Examples:\n  kritad manual /usr/local/share/man/man1")]
    Manual {
        /// The output directory; created if it does not exist.
        directory: PathBuf,
    },
    /// Make a node reload its configuration, and fail if it is refused. For `ExecReload` in the systemd unit.
    #[command(hide = true)]
    Reload {
        /// The node's process ID.
        #[arg(value_parser = clap::value_parser!(i32).range(1..))]
        pid: i32,
    },
    /// Run a node; the same as no command.
    #[command(hide = true)]
    Node(NodeArguments),
}

/// The options for running a node.
#[derive(Args, Debug, Clone, Default)]
pub struct NodeArguments {
    /// The configuration file [default: krita.yaml].
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// The cluster's name.
    #[arg(long, value_name = "NAME")]
    pub cluster_name: Option<String>,
    /// This node's name.
    #[arg(long, value_name = "NAME")]
    pub node_id: Option<String>,
    /// The directory where the node stores its data.
    #[arg(long, value_name = "FOLDER", value_hint = ValueHint::DirPath)]
    pub data_directory: Option<String>,
    /// The port for all traffic: native clients, REST, gRPC and other nodes.
    #[arg(long)]
    pub port: Option<u16>,
    /// The directory with ca.crt, node.crt and node.key.
    #[arg(long, value_name = "FOLDER", value_hint = ValueHint::DirPath)]
    pub tls_cert_path: Option<String>,
    /// The admin token. Prefer KRITA_TOKEN: other users can see command-line arguments.
    #[arg(long)]
    pub token: Option<String>,
    /// Disable TLS, and require no token unless one is configured or admin.token exists. Only for tests on one machine.
    #[arg(long)]
    pub insecure: bool,
    /// Pin each core's thread to a CPU: auto, on, off, or a list of CPUs such as 2-7,10.
    #[arg(long, value_name = "CPUS")]
    pub pin_cpus: Option<String>,
    /// Override any setting of krita.yaml. Can be repeated.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    pub set: Vec<String>,
    /// Validate the configuration and certificates, print all errors, and exit.
    #[arg(long)]
    pub check: bool,
    /// Write the process ID to this file, and remove the file on a clean shutdown.
    #[arg(long, value_name = "FILE")]
    pub pid_file: Option<PathBuf>,
    /// Shut down cleanly when standard input closes. For programs that start nodes.
    #[arg(long)]
    pub stop_when_stdin_closes: bool,
}

/// The arguments of `kritad demo`.
#[derive(Args, Debug)]
pub struct DemoArguments {
    /// The number of nodes [default: 3, or the number in the previous run; 1 with --temporary].
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=9))]
    pub nodes: Option<u16>,
    /// The first node's port; the others use the next ports. With --temporary, 0 picks free ports [default: 8080, or
    /// the port of the previous run; 0 with --temporary].
    #[arg(long, value_parser = clap::value_parser!(u16).range(0..=65_000))]
    pub port: Option<u16>,
    /// The directory for the demo's configuration and data.
    #[arg(long, value_name = "FOLDER", default_value = ".krita-demo")]
    pub directory: PathBuf,
    /// Create the cluster with this fixed number of shards [default: shards split and merge automatically].
    #[arg(long, conflicts_with = "temporary", value_parser = clap::value_parser!(u32).range(1..=1_024))]
    pub shards: Option<u32>,
    /// Start an empty cluster in a new directory under TMPDIR, and delete it on exit. Without a command, print the
    /// KRITA_* variables that connect to it.
    #[arg(long, conflicts_with = "directory")]
    pub temporary: bool,
    /// Run this command with the KRITA_* variables set, then stop the temporary cluster and exit with the command's
    /// exit code.
    #[arg(last = true, requires = "temporary")]
    pub command: Vec<OsString>,
}

/// The arguments of `init`.
#[derive(Args, Debug)]
pub struct InitArguments {
    /// A host name or IP address that other machines use to reach this one. Can be repeated: the certificate includes
    /// all of them, and the node advertises the first. Without this flag, the node accepts only local connections.
    #[arg(long, value_name = "NAME", value_delimiter = ',', conflicts_with = "hosts")]
    pub host: Vec<String>,
    /// Set up a cluster with one node on each of these hosts (names or IP addresses that nodes and clients can reach).
    /// Creates one directory per host for you to copy there, and starts nothing.
    #[arg(long, value_name = "HOST,HOST,...", value_delimiter = ',', conflicts_with = "nodes")]
    pub hosts: Vec<String>,
    /// The number of nodes on this machine. With more than one, each gets its own directory.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=9))]
    pub nodes: u16,
    /// The first node's port; the others use the next ports.
    #[arg(long, default_value_t = 8080, value_parser = clap::value_parser!(u16).range(1..=65_000))]
    pub port: u16,
    /// The cluster's name.
    #[arg(long, value_name = "NAME", default_value = "mycluster")]
    pub cluster_name: String,
    /// Do not load example data.
    #[arg(long)]
    pub no_examples: bool,
}

impl NodeArguments {
    /// Converts the flags to keys and values of krita.yaml. Fails if a `--set` is not KEY=VALUE.
    pub fn keys(&self) -> Result<Vec<(String, String)>, String> {
        let port = self.port.map(|port| port.to_string());
        let named = [
            ("cluster_name", &self.cluster_name),
            ("node_id", &self.node_id),
            ("data_directory", &self.data_directory),
            ("port", &port),
            ("tls_cert_path", &self.tls_cert_path),
            ("token", &self.token),
            ("pin_cpus", &self.pin_cpus),
        ];
        let given = named.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value.clone()?)));
        let mut keys: Vec<(String, String)> = given.collect();
        if self.insecure {
            keys.push(("insecure".to_owned(), "true".to_owned()));
        }
        for set in &self.set {
            let (key, value) = set
                .split_once('=')
                .ok_or_else(|| format!("--set {set}: expected KEY=VALUE, such as cores=2"))?;
            keys.push((key.trim().to_owned(), value.to_owned()));
        }
        Ok(keys)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn clap_definitions_are_valid() {
        Arguments::command().debug_assert();
        InitCommand::command().debug_assert();
    }

    #[test]
    fn flags_are_converted_to_configuration_keys() {
        let line = "kritad --port 9 --insecure --set cores=2 --set log_level=a=debug";
        let arguments = Arguments::parse_from(line.split(' '));
        let keys = arguments.node.keys().unwrap();
        let keys: Vec<_> = keys.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect();
        assert_eq!(keys, [("port", "9"), ("insecure", "true"), ("cores", "2"), ("log_level", "a=debug")]);
        assert!(Arguments::parse_from(["kritad", "--set", "x"]).node.keys().is_err());
    }

    #[test]
    fn subcommands_parse_but_cannot_be_combined_with_node_flags() {
        let demo = Arguments::parse_from(["kritad", "demo", "--nodes", "1"]);
        assert!(matches!(demo.command, Some(Command::Demo(DemoArguments { nodes: Some(1), .. }))));
        let demo = Arguments::parse_from(["kritad", "demo", "--port", "9000"]);
        assert!(matches!(demo.command, Some(Command::Demo(DemoArguments { port: Some(9000), .. }))));
        assert!(Arguments::try_parse_from(["kritad", "--port", "1", "demo"]).is_err());
        assert!(Arguments::try_parse_from(["kritad", "demo", "--nodes", "0"]).is_err());
    }
}
