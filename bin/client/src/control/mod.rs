//! What `kritactl` does. Its command line stands here; [`debug`] looks into files, `doctor` at this machine and the
//! way to the others.

mod access;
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
mod files;
mod inventory;
mod jobs;
mod json;
mod lock;
mod may_stop;
mod noteworthy;
mod recover;
mod survey;
mod text;

use std::path::PathBuf;

use clap::{Args, CommandFactory, Parser, Subcommand};
use clap_complete::Shell;

use crate::connection::{ConnectionArguments, PROFILE_HELP};
use crate::documents;
use crate::failure::Failure;
use crate::output::{Output, Printer};

const EXIT_CODES: &str = "\
Results go to stdout, messages to stderr. Exit codes:
   0  done; nothing is wrong
   1  failed: a file cannot be read, a node refused
   2  wrong usage
   4  not authenticated, or denied
   5  unavailable, or timed out
   6  the outcome is unknown: it may have been done
  10  unhealthy, a node must not stop now, not all replicas could be compared, or doctor found what must be mended
  11  damage was found, or replicas differ; what and where is printed";

const EXAMPLES: &str = "\
Examples:
  kritactl status
  kritactl doctor --config /etc/krita/krita.yaml
  kritactl node list -o table
  kritactl shard show 5
  kritactl node may-stop node3
  kritactl node drain node3 --dry-run
  kritactl job list
  kritactl cluster rebalance --dry-run
  kritactl backup create /var/backups/krita
  kritactl token create shop --read item/ --write order/
  kritactl cert show
  kritactl verify
  kritactl scrub --all --dry-run
  kritactl debug log /var/lib/krita/data
  kritactl debug segment data/log-000/segment-3 --batch 812
  kritactl debug run data/log-000/run-5-17 --keys -o json";

/// Tells how a Krita cluster is, and what is in the files of a stopped node.
#[derive(Parser, Debug)]
#[command(name = "kritactl", version, after_help = format!("{EXAMPLES}\n\n{PROFILE_HELP}\n\n{EXIT_CODES}"))]
pub struct Arguments {
    /// How to reach the cluster.
    #[command(flatten)]
    pub connection: ConnectionArguments,
    /// How results are printed.
    #[arg(short, long, global = true, value_enum, default_value_t = Output::Text)]
    pub output: Output,
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// What to do.
#[derive(Subcommand, Debug)]
pub enum Command {
    /// Say how every member of the cluster is, and what its disk holds.
    #[command(after_help = "Examples:\n  kritactl status\n  kritactl status -o json")]
    Status,
    /// Check this machine and the way to each peer: what would keep a node from starting, or from being heard.
    #[command(after_help = "\
Looks at: the kernel, io_uring, locked memory, open files, the disk of data_directory, certificates and their expiry,
the token, the clock beside the peers', and for each peer its name, its port and a hello with the token.
The limits are those of this process: run it as the node runs (as its user; under systemd, see systemctl show), and
with the --data-directory that kritad gets: the systemd unit names one.
Exit code 10 if something must be mended.

Examples:
  kritactl doctor
  kritactl doctor --config krita.yaml -o table
  kritactl doctor --config /etc/krita/krita.yaml --data-directory /var/lib/krita/data")]
    Doctor {
        /// The node's configuration [default: krita.yaml of the profile or the current folder].
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
        /// Where the node keeps its data [default: data_directory of the configuration].
        #[arg(long, value_name = "PATH", env = "KRITA_DATA_DIRECTORY")]
        data_directory: Option<PathBuf>,
    },
    /// Look at members, and empty them.
    #[command(subcommand)]
    Node(Node),
    /// Look at shards, and move them.
    #[command(subcommand)]
    Shard(Shard),
    /// Look at what the cluster is changing, and stop it.
    #[command(subcommand)]
    Job(Job),
    /// Change the cluster as a whole.
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Look at what nodes go by.
    #[command(subcommand)]
    Config(Config),
    /// Make certificates, show what they are, and renew them.
    #[command(subcommand)]
    Cert(cert::Cert),
    /// Say what tokens may do.
    #[command(subcommand)]
    Role(access::Role),
    /// Let programs and people in, each with a token of its own.
    #[command(subcommand)]
    Token(access::Token),
    /// Copy the whole cluster into files as of one moment, and put it back.
    #[command(subcommand)]
    Backup(backup::Backup),
    /// Compare the replicas of each shard with each other. Shards that are equal are counted, others shown.
    #[command(after_help = "Examples:\n  kritactl verify\n  kritactl verify --shard 5 -o json")]
    Verify {
        /// Only this shard.
        #[arg(long)]
        shard: Option<u32>,
    },
    /// List the last requests that took long, of all members: when, what, and for a write where its time went.
    #[command(after_help = "Examples:\n  kritactl slow\n  kritactl slow -o json")]
    Slow,
    /// List the keys that are asked for most, of all members, with their shards.
    #[command(after_help = "Examples:\n  kritactl top\n  watch kritactl top")]
    Top,
    /// Have the named node read and check everything that it stores, beginning now; damage is mended from peers.
    #[command(after_help = "Examples:\n  kritactl scrub --host node2\n  kritactl scrub --all")]
    Scrub {
        /// Every member.
        #[arg(long)]
        all: bool,
        /// Say which nodes would, and let none begin.
        #[arg(long)]
        dry_run: bool,
    },
    /// Free the disk space of deleted and overwritten keys now, and show the space before and after.
    Compact(compact::CompactArguments),
    /// Look into files, with every checksum verified and nothing written. The node must be stopped.
    #[command(subcommand)]
    Debug(Debug),
    /// Print completions for a shell.
    #[command(after_help = "\
Examples:
  source <(kritactl completions bash)
  kritactl completions zsh > ~/.zfunc/_kritactl")]
    Completions {
        /// For which shell.
        shell: Shell,
    },
    /// Write man pages into a folder, one for each command.
    #[command(after_help = "Examples:\n  kritactl manual /usr/local/share/man/man1")]
    Manual {
        /// The folder; made if it is not there.
        directory: PathBuf,
    },
}

/// What of the members.
#[derive(Subcommand, Debug)]
pub enum Node {
    /// List the members, one a line.
    List,
    /// Say how the named node is, and with whom it talks.
    Status,
    /// Say whether a node may go down now: whether every shard keeps a majority without it.
    #[command(after_help = "\
Exit code 0 if it may, 10 if a shard would stop.

Examples:
  kritactl node may-stop node3
  until kritactl node may-stop node3; do sleep 5; done && ssh node3 sudo reboot")]
    MayStop {
        /// Its node_id or its number.
        node: String,
    },
    /// Have a node give its leaderships and replicas to others. It stays a member.
    #[command(
        after_help = "Examples:\n  kritactl node drain node3 --dry-run\n  kritactl node drain node3 --yes"
    )]
    Drain(NodeArguments),
    /// Have a node give its leaderships and replicas to others, and remove it then. Its data directory is of no use
    /// afterwards.
    #[command(after_help = "Examples:\n  kritactl node decommission node3 --yes")]
    Decommission(NodeArguments),
    /// Have a node that drains, or is being decommissioned, take its share again.
    #[command(after_help = "Examples:\n  kritactl node call-back node3")]
    CallBack {
        /// Its node_id or its number.
        node: String,
    },
    /// Have the named node, which is fresh and waits for this, join the cluster of a member.
    #[command(after_help = "Examples:\n  kritactl --host node4 node join node1.example:8080")]
    Join {
        /// A member, as host:port. Several may be named: one that answers is enough.
        #[arg(required = true, value_name = "HOST:PORT")]
        members: Vec<String>,
    },
    /// Say that the data directory of a node that is down is gone for ever. Nobody hears that node any more, and what
    /// it held is made anew from the other replicas at once.
    #[command(after_help = "\
Refused for a node that answers, and where shards would be left without a majority for ever: bring another of their
nodes back, or see kritactl shard recover.

Examples:
  kritactl node retire node3 --yes")]
    Retire(RetireArguments),
}

/// Which node, and whether it is known what may be lost.
#[derive(Args, Debug)]
pub struct RetireArguments {
    /// Which node, and how surely.
    #[command(flatten)]
    pub node: NodeArguments,
    /// Do it although shards are left without a majority.
    #[arg(long)]
    pub accept_data_loss: bool,
}

/// What of the shards.
#[derive(Subcommand, Debug)]
pub enum Shard {
    /// List the shards with their leaders and replicas, as the named node knows them.
    List,
    /// Show the replicas of one shard as each of their nodes tells them.
    Show {
        /// Which shard.
        shard: u32,
    },
    /// Move a replica of a shard from one node to another. Ends once the job has begun.
    #[command(after_help = "Examples:\n  kritactl shard move 5 --from node1 --to node4")]
    Move {
        /// Which shard.
        shard: u32,
        /// The node that gives its replica up; left out: one more replica.
        #[arg(long, value_name = "NODE", required_unless_present = "to")]
        from: Option<String>,
        /// The node that takes a replica; left out: one replica less.
        #[arg(long, value_name = "NODE")]
        to: Option<String>,
    },
    /// Have the replica on a node lead a shard, now and as long as it is well.
    #[command(after_help = "Examples:\n  kritactl shard transfer-leader 5 --to node2")]
    TransferLeader {
        /// Which shard.
        shard: u32,
        /// The node.
        #[arg(long, value_name = "NODE")]
        to: String,
    },
    /// Go on with one replica of each shard that has lost its majority for ever. What only the lost nodes had is lost,
    /// though it may have been acknowledged.
    #[command(after_help = "\
Look first whether a lost node, or only its disk, can be brought back: then nothing is lost. Without
--accept-data-loss this only tells what would be done. The lost nodes must never run again with the data that they had.

Examples:
  kritactl shard recover --lost node2 --lost node3 --dry-run
  kritactl shard recover --lost node2 --lost node3 --accept-data-loss")]
    Recover(RecoverArguments),
}

/// What is lost, and whether that is known.
#[derive(Args, Debug)]
pub struct RecoverArguments {
    /// Only this shard [default: every shard without a majority].
    pub shard: Option<u32>,
    /// A node that is gone for ever, by its node_id or number. Name each of them.
    #[arg(long, value_name = "NODE", required = true)]
    pub lost: Vec<String>,
    /// Do it.
    #[arg(long)]
    pub accept_data_loss: bool,
    /// Say what would be done, and do nothing.
    #[arg(long, conflicts_with = "accept_data_loss")]
    pub dry_run: bool,
}

/// Which node, and how surely.
#[derive(Args, Debug)]
pub struct NodeArguments {
    /// Its node_id or its number.
    pub node: String,
    /// Do not ask.
    #[arg(long)]
    pub yes: bool,
    /// Say what would be done, and do nothing.
    #[arg(long)]
    pub dry_run: bool,
}

/// What of the jobs.
#[derive(Subcommand, Debug)]
pub enum Job {
    /// List the jobs under way, and the last that ended.
    List,
    /// Show one job.
    Show {
        /// Its number.
        job: u64,
    },
    /// Stop a job. What it has begun is undone, or finished where it is too late for that.
    #[command(after_help = "Examples:\n  kritactl job cancel 12")]
    Cancel {
        /// Its number.
        job: u64,
    },
}

/// What of the cluster.
#[derive(Subcommand, Debug)]
pub enum ClusterCommand {
    /// Plan, and begin what is planned, also where the setting balance says not to.
    #[command(after_help = "Examples:\n  kritactl cluster rebalance --dry-run\n  kritactl cluster rebalance")]
    Rebalance {
        /// Only tell what would be begun.
        #[arg(long)]
        dry_run: bool,
    },
    /// Tell of the cluster as a whole: members, shards, what is under way.
    Status,
    /// Have fresh nodes that wait for this form a cluster. All nodes form one by themselves unless `wait_for_order` is
    /// set in their configuration.
    #[command(after_help = "Examples:\n  kritactl cluster create node1:8080 node2:8080 node3:8080")]
    Create {
        /// Every node, as host:port, by which the others reach it.
        #[arg(required = true, value_name = "HOST:PORT")]
        nodes: Vec<String>,
    },
    /// Have every member end and erase its data directory. Nothing of the cluster's data is left.
    #[command(after_help = "Examples:\n  kritactl cluster destroy --name mycluster")]
    Destroy {
        /// The cluster's name; asked for on a terminal.
        #[arg(long)]
        name: Option<String>,
        /// Say which members would, and let none.
        #[arg(long)]
        dry_run: bool,
    },
    /// List the cluster's settings, with their bounds.
    Settings,
    /// Set one of the cluster's settings. It counts at once, on every node.
    #[command(after_help = "Examples:\n  kritactl cluster set replace_after_ms 600000")]
    Set {
        /// Which setting.
        name: String,
        /// Its new value.
        value: u64,
        /// Say what would change, and change nothing.
        #[arg(long)]
        dry_run: bool,
    },
}

/// What of the nodes' configuration.
#[derive(Subcommand, Debug)]
pub enum Config {
    /// Say everything that is wrong with a configuration file: line, column, key, and what was meant.
    #[command(after_help = "\
Judged by the kritad beside this command, or the one on PATH. Exit code 1 if a node would not start with it.

Examples:
  kritactl config check krita.yaml
  kritactl config check /etc/krita/krita.yaml -o json")]
    Check {
        /// The file.
        #[arg(default_value = "krita.yaml")]
        file: PathBuf,
    },
    /// Say whether each node goes by its files as they are now, and what waits for a restart.
    #[command(after_help = "\
Exit code 10 if a node has refused a changed file.

Examples:
  kritactl config status")]
    Status,
}

/// Which kind of file to look into.
#[derive(Subcommand, Debug)]
#[command(after_help = EXIT_CODES)]
pub enum Debug {
    /// A log's whole directory, as recovery would read it, or each log of a data directory.
    Log {
        /// The directory.
        #[command(flatten)]
        files: FileArguments,
        /// List every batch and record as well.
        #[arg(long)]
        records: bool,
    },
    /// One segment: batches and their records.
    Segment {
        /// The file.
        #[command(flatten)]
        files: FileArguments,
        /// List every batch and record as well.
        #[arg(long)]
        records: bool,
        /// List this batch and its records as well.
        #[arg(long, value_name = "SEQUENCE", conflicts_with = "records")]
        batch: Option<u64>,
    },
    /// One run: keys and where their values lie.
    Run {
        /// The file.
        #[command(flatten)]
        files: FileArguments,
        /// List every key as well.
        #[arg(long)]
        keys: bool,
    },
    /// The part of a checkpoint that has a file of its own.
    Checkpoint {
        /// The file.
        #[command(flatten)]
        files: FileArguments,
    },
    /// A manifest: which shards the log has, and what they refer to.
    Manifest {
        /// The file.
        #[command(flatten)]
        files: FileArguments,
        /// List every frame as well.
        #[arg(long)]
        frames: bool,
    },
}

/// Which files, and how they are read.
#[derive(Args, Debug)]
pub struct FileArguments {
    /// The file or directory.
    pub path: PathBuf,
    /// The seed of the log's checksums, decimal or as 0x..., if the manifest that holds it is lost.
    #[arg(long, value_parser = parse_nonce)]
    pub nonce: Option<u64>,
    /// Look although a node uses the files: what it writes meanwhile may look like damage.
    #[arg(long)]
    pub force: bool,
}

fn parse_nonce(text: &str) -> Result<u64, String> {
    let number = match text.strip_prefix("0x") {
        Some(digits) => u64::from_str_radix(digits, 16),
        None => text.parse(),
    };
    number.map_err(|_| "want a number, as in 0x1f or 31".to_owned())
}

/// Does what was typed.
///
/// # Errors
/// What ends the command with another exit code than 0.
pub fn run(arguments: &Arguments, print: &mut Printer<'_>) -> Result<(), Failure> {
    let target = || arguments.connection.target();
    match &arguments.command {
        Command::Status => cluster::status(&target()?, print),
        Command::Doctor { config, data_directory } => {
            doctor::run(config.as_deref(), data_directory.as_deref(), &arguments.connection, print)
        }
        Command::Node(Node::List) => inventory::nodes(&target()?, print),
        Command::Node(Node::Status) => inventory::node(&target()?, print),
        Command::Node(Node::MayStop { node }) => may_stop::may_stop(&target()?, node, print),
        Command::Node(Node::Drain(node)) => changes::empty(&target()?, node, changes::Emptying::Drain, print),
        Command::Node(Node::Decommission(node)) => {
            changes::empty(&target()?, node, changes::Emptying::Decommission, print)
        }
        Command::Node(Node::Retire(node)) => changes::retire(&target()?, node, print),
        Command::Shard(Shard::Recover(arguments)) => recover::recover(&target()?, arguments, print),
        Command::Node(Node::CallBack { node }) => changes::call_back(&target()?, node, print),
        Command::Shard(Shard::Move { shard, from, to }) => {
            changes::move_replica(&target()?, *shard, from.as_deref(), to.as_deref(), print)
        }
        Command::Shard(Shard::TransferLeader { shard, to }) => {
            changes::transfer_leader(&target()?, *shard, to, print)
        }
        Command::Job(Job::List) => jobs::list(&target()?, print),
        Command::Job(Job::Show { job }) => jobs::show(&target()?, *job, print),
        Command::Job(Job::Cancel { job }) => jobs::cancel(&target()?, *job, print),
        Command::Cluster(ClusterCommand::Rebalance { dry_run }) => {
            changes::rebalance(&target()?, *dry_run, print)
        }
        Command::Node(Node::Join { members }) => by_hand::join(&target()?, members, print),
        Command::Cluster(ClusterCommand::Status) => by_hand::status(&target()?, print),
        Command::Cluster(ClusterCommand::Create { nodes }) => by_hand::create(&target()?, nodes, print),
        Command::Cluster(ClusterCommand::Destroy { name, dry_run }) => {
            by_hand::destroy(&target()?, name.as_deref(), *dry_run, print)
        }
        Command::Cluster(ClusterCommand::Settings) => changes::settings(&target()?, print),
        Command::Cluster(ClusterCommand::Set { name, value, dry_run }) => {
            changes::set(&target()?, name, *value, *dry_run, print)
        }
        Command::Backup(command) => backup::run(command, target, print),
        Command::Config(Config::Check { file }) => config_check::check(file, print),
        Command::Config(Config::Status) => config_status::status(&target()?, print),
        Command::Cert(command) => cert::run(command, &arguments.connection, print),
        Command::Role(command) => access::role(&target()?, command, print),
        Command::Token(command) => access::token(&target()?, command, print),
        Command::Shard(Shard::List) => inventory::shards(&target()?, print),
        Command::Shard(Shard::Show { shard }) => inventory::shard(&target()?, *shard, print),
        Command::Verify { shard } => cluster::verify(&target()?, *shard, print),
        Command::Slow => noteworthy::slow(&target()?, print),
        Command::Top => noteworthy::top(&target()?, print),
        Command::Scrub { all, dry_run } => cluster::scrub(&target()?, *all, *dry_run, print),
        Command::Compact(arguments) => compact::run(&target()?, arguments, print),
        Command::Debug(command) => debug::run(command, print),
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
    fn the_command_line_is_consistent() {
        Arguments::command().debug_assert();
    }

    /// The examples in the help of a command and of those below it.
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
            // What the shell does with the rest is its own matter.
            let own =
                words.into_iter().take_while(|word| !["|", "||", "&&", ">", "#", ";"].contains(&&word[..]));
            let parsed = Arguments::try_parse_from(std::iter::once("kritactl".to_owned()).chain(own));
            assert!(parsed.is_ok(), "{line}: {:?}", parsed.err());
        }
    }

    #[test]
    fn the_documented_forms_parse() {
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
            "node may-stop node3",
            "node retire node3 --yes",
            "node retire node3 --yes --accept-data-loss",
            "shard recover --lost node2 --lost 3",
            "shard recover 5 --lost node2 --accept-data-loss",
            "shard move 5 --from node1 --to 4",
            "shard move 5 --to node4",
            "shard transfer-leader 5 --to node2",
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
            "role delete shop --yes",
            "token create till --role shop --expires 90d",
            "token create ops --admin=",
            "token list",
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
            "cert node",
            "cert authority --add --drop-old",
            "role create shop",
            "token create till",
            "token create till --role shop --expires soon",
            "job show x",
            "cluster",
        ] {
            assert!(parse(line).is_err(), "{line}");
        }
    }

    #[test]
    fn a_nonce_is_decimal_or_hexadecimal() {
        assert_eq!((parse_nonce("31"), parse_nonce("0x1f")), (Ok(31), Ok(31)));
        assert!(parse_nonce("1f").is_err());
    }
}
