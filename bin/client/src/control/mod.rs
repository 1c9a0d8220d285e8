//! `kritactl`: defines its command line, and dispatches each command to its module.

mod access;
mod advisories;
pub(crate) mod backup;
mod by_hand;
mod cert;
mod changes;
mod cluster;
mod compact;
mod config_check;
mod config_status;
pub mod debug;
mod doctor;
mod drop_lost;
mod erase;
mod events;
mod feeds;
mod files;
mod index_checks;
mod indexes;
mod inventory;
mod jobs;
mod json;
mod kubernetes;
mod lock;
mod may_stop;
mod noteworthy;
mod protection;
mod quotas;
mod rates;
mod recover;
mod secrets;
mod shards;
mod shrink;
mod support_bundle;
mod survey;
mod text;
mod transactions;
mod ui;
mod waits;
mod zones;

use std::path::PathBuf;

use clap::{Args, CommandFactory, Parser, Subcommand};
use clap_complete::Shell;

use crate::confirm::Consent;
use crate::connection::{ConnectionArguments, PROFILE_HELP, Target};
use crate::documents;
use crate::failure::{EXIT_CODES, Failure, Result};
use crate::output::{Output, Printer};

const EXAMPLES: &str = "\
Examples:
  kritactl status
  kritactl ui
  kritactl doctor --config /etc/krita/krita.yaml
  kritactl node list -o table
  kritactl shard show 5
  kritactl node may-stop node3
  kritactl node drain node3 --dry-run
  kritactl job list
  kritactl events --since 12h
  kritactl cluster rebalance --dry-run
  kritactl backup create /var/backups/krita
  kritactl index create by_email --prefix acct/ --field email
  kritactl token create shop --read item/ --write order/
  kritactl cert show
  kritactl verify
  kritactl scrub --all --dry-run
  kritactl debug log /var/lib/krita/data
  kritactl debug segment data/log-000/segment-3 --batch 812
  kritactl debug run data/log-000/run-5-17 --keys -o json";

/// Monitor and administer a Krita cluster, and inspect the files of a stopped node.
#[derive(Parser, Debug)]
#[command(name = "kritactl", version, after_help = format!("{EXAMPLES}\n\n{PROFILE_HELP}\n\n{EXIT_CODES}"))]
pub struct Arguments {
    /// How to reach the cluster.
    #[command(flatten)]
    pub connection: ConnectionArguments,
    /// Set the output format.
    #[arg(short, long, global = true, value_enum, default_value_t = Output::Text)]
    pub output: Output,
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// The commands of `kritactl`.
#[derive(Subcommand, Debug)]
pub enum Command {
    /// Show the health and storage status of every node.
    #[command(after_help = "Examples:\n  kritactl status\n  kritactl status -o json")]
    Status,
    /// Open the admin console in a browser, using the current profile.
    Ui(ui::UiArguments),
    /// Check this machine and its connections to peers for problems that would stop a node from starting or joining.
    #[command(after_help = "\
Checks the kernel, io_uring, the locked-memory and open-file limits, the data directory's disk, the certificates and \
their expiry, the token, and clock skew. For each peer, it checks name resolution, the port, and a handshake with the \
token. It also reports on the security checklist. Exits with 10 if a problem must be fixed.

The limits are those of this process, so run it as the node's user (under systemd, compare with `systemctl show`). \
Pass the same --data-directory as kritad gets; the systemd unit sets one.

Examples:
  kritactl doctor
  kritactl doctor --config krita.yaml -o table
  kritactl doctor --config /etc/krita/krita.yaml --data-directory /var/lib/krita/data")]
    Doctor {
        /// Read this node configuration [default: krita.yaml in the profile or the current directory].
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
        /// Check this data directory [default: data_directory in the configuration].
        #[arg(long, value_name = "PATH", env = "KRITA_DATA_DIRECTORY")]
        data_directory: Option<PathBuf>,
        /// Fail if an item of the security checklist is not met, or cannot be checked.
        #[arg(long)]
        security: bool,
    },
    /// List, add, drain and remove nodes.
    #[command(subcommand)]
    Node(Node),
    /// List, split, merge, move and recover shards.
    #[command(subcommand)]
    Shard(Shard),
    /// List and cancel background jobs, such as replica moves, splits and drains.
    #[command(subcommand)]
    Job(Job),
    /// List what has happened to the cluster: lost nodes, splits, moves, settings, backups and upgrades.
    Events(events::EventsArguments),
    /// Create, configure, rebalance and destroy the cluster.
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Validate a configuration file, or show whether nodes have loaded theirs.
    #[command(subcommand)]
    Config(Config),
    /// Create, inspect and renew TLS certificates.
    #[command(subcommand)]
    Cert(cert::Cert),
    /// Manage roles: named sets of permissions for tokens.
    #[command(subcommand)]
    Role(access::Role),
    /// Manage access tokens for applications and users.
    #[command(subcommand)]
    Token(access::Token),
    /// Manage storage quotas: limits on the bytes that are stored under a prefix.
    #[command(subcommand)]
    Quota(quotas::Quota),
    /// Manage the request rates of tokens, and show their usage.
    #[command(subcommand)]
    Rate(rates::Rate),
    /// Manage feeds: prefixes whose changes are always recorded for watches, and retained longer.
    #[command(subcommand)]
    Feed(feeds::Feed),
    /// Manage secondary indexes, which find JSON values by a field.
    #[command(subcommand)]
    Index(indexes::IndexCommand),
    /// Create, verify and restore consistent backups of the cluster.
    #[command(subcommand)]
    Backup(backup::Backup),
    /// Keep a read-only copy of a cluster at another site, and switch to it.
    #[command(subcommand)]
    Standby(backup::standby::Standby),
    /// Check that the replicas of each shard hold the same data, and that the indexes lack no key.
    #[command(after_help = "Examples:\n  kritactl verify\n  kritactl verify --shard 5 -o json")]
    Verify {
        /// Check only this shard.
        #[arg(long)]
        shard: Option<u32>,
    },
    /// List recent slow requests on all nodes, with their tokens, stages, shards, and the keys that they waited for.
    #[command(after_help = "Examples:\n  kritactl slow\n  kritactl slow -o json")]
    #[command(visible_alias = "slow-requests")]
    Slow,
    /// List hot and contended keys, costly queries, and a remedy for each problem.
    #[command(after_help = "Examples:\n  kritactl top\n  watch kritactl top")]
    #[command(visible_alias = "hot-keys")]
    Top,
    /// Write an archive with the status, settings, events, metrics and recent logs of all reachable nodes.
    SupportBundle(support_bundle::SupportBundleArguments),
    /// List the oldest locks that transactions hold.
    Locks(transactions::LocksArguments),
    /// Start a scrub on the node at --host: it verifies all stored data and repairs corruption from other replicas.
    #[command(after_help = "Examples:\n  kritactl scrub --host node2\n  kritactl scrub --all")]
    Scrub {
        /// Scrub every node.
        #[arg(long)]
        all: bool,
        /// List the nodes that would be scrubbed; start nothing.
        #[arg(long)]
        dry_run: bool,
    },
    /// Free the disk space of deleted and overwritten keys now, and show the space before and after.
    Compact(compact::CompactArguments),
    /// Inspect the data files of a stopped node and verify their checksums. Nothing is modified.
    #[command(subcommand)]
    Debug(Debug),
    /// Create the missing secrets of a Helm release. The chart runs this in a pod.
    #[command(hide = true)]
    KubernetesSecrets(kubernetes::SecretsArguments),
    /// Form the cluster of a Helm release, unless it has had one. The chart runs this in a pod.
    #[command(hide = true)]
    KubernetesForm {
        /// The secret that records the formation.
        secret: String,
    },
    /// Print a shell completion script.
    #[command(after_help = "\
Examples:
  source <(kritactl completions bash)
  kritactl completions zsh > ~/.zfunc/_kritactl")]
    Completions {
        /// The shell to generate the script for.
        shell: Shell,
    },
    /// Write one man page per command to a directory.
    #[command(after_help = "Examples:\n  kritactl manual /usr/local/share/man/man1")]
    Manual {
        /// The output directory; created if it does not exist.
        directory: PathBuf,
    },
}

/// The subcommands of `kritactl node`.
#[derive(Subcommand, Debug)]
pub enum Node {
    /// List the nodes of the cluster.
    List,
    /// Show the health and peer connections of the node at --host.
    Status,
    /// Check whether a node can be stopped safely, that is, whether every shard keeps a quorum without it.
    #[command(after_help = "\
Exits with 0 if it is safe, and with 10 if a shard would become unavailable.

Examples:
  kritactl node may-stop node3
  until kritactl node may-stop node3; do sleep 5; done && ssh node3 sudo reboot")]
    MayStop {
        /// The node's name (node_id) or number.
        node: String,
    },
    /// Move all leaders and replicas off a node, and wait until that has finished. The node stays in the cluster.
    #[command(
        after_help = "Examples:\n  kritactl node drain node3 --dry-run\n  kritactl node drain node3 --yes"
    )]
    Drain(EmptyArguments),
    /// Drain a node, remove it from the cluster, and wait until that has finished. Its data directory cannot be reused.
    #[command(after_help = "Examples:\n  kritactl node decommission node3 --yes")]
    Decommission(EmptyArguments),
    /// Return a drained or decommissioning node to service, so that it holds replicas again.
    #[command(visible_alias = "call-back", after_help = "Examples:\n  kritactl node recommission node3")]
    Recommission {
        /// The node's name (node_id) or number.
        node: String,
    },
    /// Add the node at --host to an existing cluster. The node must be empty, and wait for a cluster or a command.
    #[command(after_help = "Examples:\n  kritactl --host node4 node join node1.example:8080")]
    Join {
        /// Addresses of nodes in the cluster; at least one must be reachable.
        #[arg(required = true, value_name = "HOST:PORT")]
        members: Vec<String>,
    },
    /// Remove a dead node whose data is permanently lost. The cluster rejects the node from then on, and immediately
    /// rebuilds its replicas from the remaining ones.
    #[command(after_help = "\
Fails if the node is still reachable, or if a shard would permanently lose its quorum. In that case, bring back \
another node of that shard, or see `kritactl shard recover`.

Examples:
  kritactl node retire node3 --yes")]
    Retire(RetireArguments),
}

/// The arguments of `node retire`.
#[derive(Args, Debug)]
pub struct RetireArguments {
    /// The node and the confirmation flags.
    #[command(flatten)]
    pub node: NodeArguments,
    /// Retire the node even if shards lose their quorum.
    #[arg(long)]
    pub accept_data_loss: bool,
}

/// The subcommands of `kritactl shard`.
#[derive(Subcommand, Debug)]
pub enum Shard {
    /// List the shards with their leaders, replicas, hash ranges, size and load.
    List,
    /// Show the Raft state of each replica of a shard.
    Show {
        /// The shard number.
        shard: u32,
    },
    /// Move the upper part of a shard's hash range to a new shard, and wait until that has finished.
    Split(shards::SplitArguments),
    /// Merge a shard into an adjacent one, and wait until that has finished.
    Merge(shards::MergeArguments),
    /// Move a replica of a shard to another node, and wait until that has finished.
    #[command(after_help = "Examples:\n  kritactl shard move 5 --from node1 --to node4")]
    Move(MoveArguments),
    /// Transfer a shard's leadership to a node, which keeps it as long as it is healthy.
    #[command(after_help = "Examples:\n  kritactl shard transfer-leader 5 --to node2")]
    TransferLeader {
        /// The shard number.
        shard: u32,
        /// Make this node the leader.
        #[arg(long, value_name = "NODE")]
        to: String,
    },
    /// Recover shards that have permanently lost their quorum, each from one surviving replica. Acknowledged writes
    /// that reached only the lost nodes are lost.
    #[command(after_help = "\
First try to bring back a lost node or its disk: that loses no data. Without --accept-data-loss, this command only \
shows what it would do. After a recovery, never start the lost nodes with their old data.

A recovery can leave a transaction half applied. The command lists the unfinished transactions that it finds on the \
other shards, but cannot find those that have finished there.

Examples:
  kritactl shard recover --lost node2 --lost node3 --dry-run
  kritactl shard recover --lost node2 --lost node3 --accept-data-loss")]
    Recover(RecoverArguments),
    /// Delete the keys of a shard that are corrupt on all its replicas.
    DropLost(drop_lost::Arguments),
}

/// The arguments of `shard move`.
#[derive(Args, Debug)]
pub struct MoveArguments {
    /// The shard number.
    pub shard: u32,
    /// Remove the replica from this node. Omit it to add a replica.
    #[arg(long, value_name = "NODE", required_unless_present = "to")]
    pub from: Option<String>,
    /// Place the replica on this node. Omit it to remove a replica, which needs confirmation.
    #[arg(long, value_name = "NODE")]
    pub to: Option<String>,
    /// The confirmation flags.
    #[command(flatten)]
    pub consent: Consent,
    /// Whether to wait.
    #[command(flatten)]
    pub waiting: Waiting,
}

/// The arguments of `node drain` and `node decommission`.
#[derive(Args, Debug)]
pub struct EmptyArguments {
    /// The node and the confirmation flags.
    #[command(flatten)]
    pub node: NodeArguments,
    /// Whether to wait.
    #[command(flatten)]
    pub waiting: Waiting,
}

/// The flag of every command that starts a job.
#[derive(Args, Clone, Copy, Debug)]
pub struct Waiting {
    /// Return once the job has started.
    #[arg(long, conflicts_with = "dry_run")]
    pub no_wait: bool,
}

/// The arguments of `shard recover`.
#[derive(Args, Debug)]
pub struct RecoverArguments {
    /// The shard to recover [default: every shard without a quorum].
    pub shard: Option<u32>,
    /// Treat this node (node_id or number) as permanently lost. Repeat for each lost node.
    #[arg(long, value_name = "NODE", required = true)]
    pub lost: Vec<String>,
    /// Perform the recovery, even though acknowledged writes may be lost.
    #[arg(long)]
    pub accept_data_loss: bool,
    /// Show what would be done; change nothing.
    #[arg(long, conflicts_with = "accept_data_loss")]
    pub dry_run: bool,
}

/// A node and the confirmation flags.
#[derive(Args, Debug)]
pub struct NodeArguments {
    /// The node's name (node_id) or number.
    pub node: String,
    /// The confirmation flags.
    #[command(flatten)]
    pub consent: Consent,
}

/// The subcommands of `kritactl job`.
#[derive(Subcommand, Debug)]
pub enum Job {
    /// List running and recently finished jobs.
    List,
    /// Show the state and progress of a job.
    Show {
        /// The job number.
        job: u64,
    },
    /// Cancel a job. Its current step is rolled back, or completed if it is too far along.
    #[command(after_help = "Examples:\n  kritactl job cancel 12")]
    Cancel {
        /// The job number.
        job: u64,
    },
}

/// The subcommands of `kritactl cluster`.
#[derive(Subcommand, Debug)]
pub enum ClusterCommand {
    /// Rebalance the cluster now, even if the setting `balance` is off or leaders are pinned, and wait for the moves.
    #[command(after_help = "Examples:\n  kritactl cluster rebalance --dry-run\n  kritactl cluster rebalance")]
    Rebalance {
        /// Show the planned steps; start nothing.
        #[arg(long)]
        dry_run: bool,
        /// Whether to wait.
        #[command(flatten)]
        waiting: Waiting,
    },
    /// Show a summary of the cluster: nodes, shards and running jobs.
    Status,
    /// Form a new, empty cluster from nodes without data. Nodes do this by themselves only at their first start after
    /// `kritad init`.
    #[command(after_help = "\
Examples:
  kritactl cluster create
  kritactl cluster create node1:8080 node2:8080 node3:8080")]
    Create {
        /// The addresses of all nodes, as the other nodes reach them. Without any, the profile's nodes form a cluster
        /// with their `peers`.
        #[arg(value_name = "HOST:PORT")]
        nodes: Vec<String>,
    },
    /// Decommission all nodes except the named ones, and wait until they are removed.
    #[command(after_help = "\
Run it before you scale a deployment down. It does nothing if there are no other nodes, and is safe to repeat.

Examples:
  kritactl cluster shrink --keep krita-0,krita-1,krita-2 --yes")]
    Shrink(shrink::ShrinkArguments),
    /// Shut down every node and erase its data directory. This permanently deletes all data.
    #[command(after_help = "Examples:\n  kritactl cluster destroy --name mycluster")]
    Destroy {
        /// Confirm with the cluster's name instead of at a prompt.
        #[arg(long)]
        name: Option<String>,
        /// List the nodes that would be erased; change nothing.
        #[arg(long)]
        dry_run: bool,
    },
    /// List the cluster settings with their values, allowed ranges and defaults.
    Settings,
    /// Change a cluster setting. It takes effect immediately on every node.
    #[command(after_help = "\
A change that deletes data, lowers fault tolerance or rejects clients prints a warning, and needs confirmation.

Examples:
  kritactl cluster set replace_after_ms 10m
  kritactl cluster set shard_bytes_max 1GiB
  kritactl cluster set balance off
  kritactl cluster set leader_zones east-1,east-2
  kritactl cluster set replication_factor 5 --dry-run")]
    Set {
        /// The name of the setting.
        name: String,
        /// The new value: a whole number, a size, duration or switch such as 16MiB, 5m or on, or a list of zones.
        value: String,
        /// The confirmation flags.
        #[command(flatten)]
        consent: Consent,
    },
}

/// The subcommands of `kritactl config`.
#[derive(Subcommand, Debug)]
pub enum Config {
    /// Validate a configuration file, and report each error with its line, column, key and a suggested fix.
    #[command(after_help = "\
Runs the kritad that is in the same directory as kritactl, or else the one on PATH. Exits with 1 if a node would not \
start with this file.

Examples:
  kritactl config check krita.yaml
  kritactl config check /etc/krita/krita.yaml -o json")]
    Check {
        /// The configuration file.
        #[arg(default_value = "krita.yaml")]
        file: PathBuf,
    },
    /// Show whether each node has loaded its current configuration, and which changes need a restart.
    #[command(after_help = "\
Exits with 10 if a node has rejected a changed file.

Examples:
  kritactl config status")]
    Status,
}

/// The subcommands of `kritactl debug`, one for each kind of file.
#[derive(Subcommand, Debug)]
#[command(after_help = EXIT_CODES)]
pub enum Debug {
    /// Inspect a log directory as crash recovery would read it, or every log in a data directory.
    Log {
        /// The directory.
        #[command(flatten)]
        files: FileArguments,
        /// List every batch and record.
        #[arg(long)]
        records: bool,
    },
    /// Inspect a log segment: its batches and their records.
    Segment {
        /// The file.
        #[command(flatten)]
        files: FileArguments,
        /// List every batch and record.
        #[arg(long)]
        records: bool,
        /// List the batch with this sequence number, and its records.
        #[arg(long, value_name = "SEQUENCE", conflicts_with = "records")]
        batch: Option<u64>,
    },
    /// Inspect a sorted run: its keys and the locations of their values.
    Run {
        /// The file.
        #[command(flatten)]
        files: FileArguments,
        /// List every key.
        #[arg(long)]
        keys: bool,
    },
    /// Inspect a checkpoint file.
    Checkpoint {
        /// The file.
        #[command(flatten)]
        files: FileArguments,
    },
    /// Inspect a manifest: the shards in a log and the files that they reference.
    Manifest {
        /// The file.
        #[command(flatten)]
        files: FileArguments,
        /// List every frame.
        #[arg(long)]
        frames: bool,
    },
}

/// The path to inspect, and how to read it.
#[derive(Args, Debug)]
pub struct FileArguments {
    /// The file or directory to inspect.
    pub path: PathBuf,
    /// Use this checksum seed (decimal or 0x...). Needed only if the manifest, which stores it, is lost.
    #[arg(long, value_parser = parse_nonce)]
    pub nonce: Option<u64>,
    /// Read the master key of an encrypted data directory from this file.
    #[arg(long, value_name = "FILE")]
    pub encryption_key_file: Option<PathBuf>,
    /// Run this shell command to get the master key of an encrypted data directory.
    #[arg(long, value_name = "COMMAND", conflicts_with = "encryption_key_file")]
    pub encryption_key_command: Option<String>,
    /// Inspect the files even if a node is using them. Concurrent writes may be reported as corruption.
    #[arg(long)]
    pub force: bool,
}

fn parse_nonce(text: &str) -> Result<u64, String> {
    let number = match text.strip_prefix("0x") {
        Some(digits) => u64::from_str_radix(digits, 16),
        None => text.parse(),
    };
    number.map_err(|_| "the nonce must be a number, such as 0x1f or 31".to_owned())
}

/// Runs the parsed command.
///
/// # Errors
/// The command failed. The failure determines the exit code.
pub fn run(arguments: &Arguments, print: &mut Printer<'_>) -> Result {
    run_command(arguments, print).map_err(|failure| match failure {
        // The usual advice for this code, to read the key again, does not apply to the cluster's metadata.
        Failure::Krita(error @ kritaclient::Error::ConditionFailed { .. }) => {
            Failure::Interrupted { error, done: "this change was not made".to_owned() }
        }
        other => other,
    })
}

fn run_command(arguments: &Arguments, print: &mut Printer<'_>) -> Result {
    let target = || arguments.connection.target().map(Target::unguarded);
    match &arguments.command {
        Command::Status => cluster::status(&target()?, print),
        Command::Doctor { config, data_directory, security } => {
            doctor::run(config.as_deref(), data_directory.as_deref(), *security, &arguments.connection, print)
        }
        Command::Node(Node::List) => inventory::nodes(&target()?, print),
        Command::Node(Node::Status) => inventory::node(&target()?, print),
        Command::Node(Node::MayStop { node }) => may_stop::may_stop(&target()?, node, print),
        Command::Node(Node::Drain(node)) => changes::empty(&target()?, node, changes::Emptying::Drain, print),
        Command::Node(Node::Decommission(node)) => {
            changes::empty(&target()?, node, changes::Emptying::Decommission, print)
        }
        Command::Node(Node::Retire(node)) => changes::retire(&target()?, node, print),
        Command::Shard(Shard::DropLost(arguments)) => drop_lost::run(&target()?, arguments, print),
        Command::Shard(Shard::Recover(arguments)) => recover::recover(&target()?, arguments, print),
        Command::Node(Node::Recommission { node }) => changes::recommission(&target()?, node, print),
        Command::Shard(Shard::Move(arguments)) => changes::move_replica(&target()?, arguments, print),
        Command::Shard(Shard::TransferLeader { shard, to }) => {
            changes::transfer_leader(&target()?, *shard, to, print)
        }
        Command::Events(arguments) => events::run(&target()?, arguments, print),
        Command::Job(Job::List) => jobs::list(&target()?, print),
        Command::Job(Job::Show { job }) => jobs::show(&target()?, *job, print),
        Command::Job(Job::Cancel { job }) => jobs::cancel(&target()?, *job, print),
        Command::Cluster(ClusterCommand::Rebalance { dry_run, waiting }) => {
            changes::rebalance(&target()?, *dry_run, *waiting, print)
        }
        Command::Node(Node::Join { members }) => by_hand::join(&target()?, members, print),
        Command::Cluster(ClusterCommand::Status) => by_hand::status(&target()?, print),
        Command::Cluster(ClusterCommand::Create { nodes }) => by_hand::create(&target()?, nodes, print),
        Command::Cluster(ClusterCommand::Shrink(arguments)) => shrink::shrink(&target()?, arguments, print),
        Command::Cluster(ClusterCommand::Destroy { name, dry_run }) => {
            by_hand::destroy(&target()?, name.as_deref(), *dry_run, print)
        }
        Command::Cluster(ClusterCommand::Settings) => changes::settings(&target()?, print),
        Command::Cluster(ClusterCommand::Set { name, value, consent }) => {
            changes::set(&target()?, name, value, *consent, print)
        }
        Command::Backup(command) => backup::run(command, target, print),
        Command::Standby(command) => backup::standby::run(command, &target()?, print),
        Command::Config(Config::Check { file }) => config_check::check(file, print),
        Command::Config(Config::Status) => config_status::status(&target()?, print),
        Command::Cert(command) => cert::run(command, &arguments.connection, print),
        Command::Quota(command) => quotas::run(&target()?, command, print),
        Command::Feed(command) => feeds::run(&target()?, command, print),
        Command::Index(command) => indexes::run(&target()?, command, print),
        Command::Role(command) => access::role(&target()?, command, print),
        Command::Token(command) => access::token(&target()?, command, print),
        Command::Rate(command) => rates::run(&target()?, command, print),
        Command::Shard(Shard::List) => shards::list(&target()?, print),
        Command::Shard(Shard::Split(arguments)) => shards::split(&target()?, arguments, print),
        Command::Shard(Shard::Merge(arguments)) => shards::merge(&target()?, arguments, print),
        Command::Shard(Shard::Show { shard }) => inventory::shard(&target()?, *shard, print),
        Command::Verify { shard } => cluster::verify(&target()?, *shard, print),
        Command::Ui(arguments) => ui::run(&target()?, arguments, print),
        Command::Slow => noteworthy::slow(&target()?, print),
        Command::Locks(arguments) => transactions::locks(&target()?, arguments, print),
        Command::SupportBundle(arguments) => support_bundle::run(&target()?, arguments, print),
        Command::Top => noteworthy::top(&target()?, print),
        Command::Scrub { all, dry_run } => cluster::scrub(&target()?, *all, *dry_run, print),
        Command::Compact(arguments) => compact::run(&target()?, arguments, print),
        Command::Debug(command) => debug::run(command, print),
        Command::KubernetesSecrets(arguments) => kubernetes::run(arguments, print),
        Command::KubernetesForm { secret } => kubernetes::forming::form(&target()?, secret, print),
        Command::Completions { shell } => documents::completions(Arguments::command(), *shell, print),
        Command::Manual { directory } => documents::manual(Arguments::command(), directory, print),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    fn parse(line: &str) -> Result<Arguments, clap::Error> {
        Arguments::try_parse_from(std::iter::once("kritactl").chain(line.split_whitespace()))
    }

    #[test]
    fn clap_definition_is_valid() {
        Arguments::command().debug_assert();
    }

    /// The examples in the help of a command and of its subcommands.
    fn examples(command: &clap::Command) -> Vec<String> {
        let help = command.get_after_long_help().or_else(|| command.get_after_help());
        let text = help.map(ToString::to_string).unwrap_or_default();
        let own = text.lines().filter_map(|line| line.trim().strip_prefix("kritactl ")).map(str::to_owned);
        own.chain(command.get_subcommands().flat_map(examples)).collect()
    }

    #[test]
    fn the_examples_in_the_help_parse() {
        let found = examples(&Arguments::command());
        assert!(found.len() > 30, "{found:?}");
        for line in found {
            let words = shlex::split(&line).expect("quotes are closed");
            // Ignore everything from the first shell operator on.
            let own =
                words.into_iter().take_while(|word| !["|", "||", "&&", ">", "#", ";"].contains(&&word[..]));
            let parsed = Arguments::try_parse_from(std::iter::once("kritactl".to_owned()).chain(own));
            assert!(parsed.is_ok(), "{line}: {:?}", parsed.err());
        }
    }

    #[test]
    fn documented_command_lines_parse() {
        for line in [
            "status",
            "--host h --port 9 status -o json",
            "verify --shard 3",
            "scrub --all --dry-run",
            "doctor --config krita.yaml --data-directory d",
            "slow",
            "top -o table",
            "node list",
            "node status --host h",
            "shard list -o table",
            "shard show 3",
            "node drain node3 --yes",
            "node decommission 3 --dry-run",
            "node call-back node3",
            "node recommission node3",
            "node may-stop node3",
            "node retire node3 --yes",
            "node retire node3 --yes --accept-data-loss",
            "shard recover --lost node2 --lost 3",
            "shard recover 5 --lost node2 --accept-data-loss",
            "shard move 5 --from node1 --to 4",
            "shard move 5 --to node4",
            "shard transfer-leader 5 --to node2",
            "shard split 5 --at c000000000000000 --no-wait",
            "shard merge 5 --into 4 --dry-run",
            "job list",
            "job show 1",
            "job cancel 1 -o json",
            "cluster rebalance --dry-run",
            "cluster status -o json",
            "cluster create a:1 b:2 c:3",
            "cluster destroy --name c --dry-run",
            "node join a:1",
            "cluster settings -o table",
            "cluster set moves_max 8 --dry-run",
            "backup create d --full",
            "backup list d -o table",
            "backup verify d/x",
            "backup restore d/x --mix --dry-run",
            "config status",
            "config check krita.yaml -o json",
            "cert authority",
            "cert authority keys --add --yes --expires 10y",
            "cert node node4/certs --host node4.example 10.0.0.4 --authority certs",
            "cert node --host node4.example,10.0.0.4 --expires 90d --dry-run",
            "cert client till-7",
            "cert show certs/node.crt -o json --within 60d",
            "cert renew --add-host node4.example --new-key --dry-run",
            "role create shop --read item/ --write order/",
            "role create dashboards --monitor",
            "role grant shop --admin shop/",
            "role revoke shop --write order/",
            "role list -o json",
            "role show shop",
            "feed create pay/ --retain 24h",
            "feed delete pay/ --yes",
            "quota set acme/ 10GiB",
            "role delete shop --yes",
            "token create till --role shop --expires 90d",
            "token create ops --admin :all:",
            "token list",
            "token create till --read :all: --rate 100",
            "rate set till 100",
            "token rotate till --keep 1h",
            "token revoke till --yes",
            "completions fish",
            "manual d",
            "debug log d",
            "debug log d --records -o json --force --nonce 0xff",
            "debug segment s --batch 8",
            "debug run r --keys",
            "debug checkpoint c --nonce 12",
            "debug manifest m --frames",
        ] {
            assert!(parse(line).is_ok(), "{line}: {:?}", parse(line).err());
        }
        for line in [
            "",
            "debug",
            "debug log",
            "debug disk d",
            "debug log d --nonce x",
            "status -o xml",
            "shard show x",
            "node drain",
            "shard recover 5 --accept-data-loss",
            "shard move 5",
            "shard transfer-leader 5",
            "shard split 5 --at c0",
            "shard merge 5 --into 0",
            "cert node",
            "cert authority --add --drop-old",
            "role create shop",
            "token create till",
            "rate set till 0",
            "token create till --role shop --expires soon",
            "job show x",
            "cluster",
        ] {
            assert!(parse(line).is_err(), "{line}");
        }
    }

    #[test]
    fn nonce_flag_accepts_decimal_and_hexadecimal() {
        assert_eq!((parse_nonce("31"), parse_nonce("0x1f")), (Ok(31), Ok(31)));
        assert!(parse_nonce("1f").is_err());
    }
}
