//! The command line of `kritaclient`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use clap::{Args, Parser, Subcommand, ValueEnum};
use clap_complete::Shell;
use kritaclient::{Condition, Consistency};

use super::counters::{AddSpreadArguments, CounterArguments, MoveTotalArguments, SPREAD_HELP};
use super::expiry::{ExpiryArguments, TOUCH_HELP, TouchArguments, parse_ttl};
use super::forms::Columns;
use super::idempotency::IdempotencyArguments;
use super::lock::{LOCK_HELP, LockArguments};
use super::patch::{PATCH_HELP, PatchArguments};
use super::query::{QUERY_HELP, QueryArguments};
use super::queue::{QUEUE_HELP, QueueCommand};
use super::watch::{WAIT_HELP, WATCH_HELP, WaitArguments, WatchArguments};
use crate::confirm::{ALL_KEYS, Consent, parse_prefix};
use crate::connection::{ConnectionArguments, PROFILE_HELP};
use crate::failure::{EXIT_CODES, Failure, Result};
use crate::output::{Output, base64_decoded};

const EXAMPLES: &str = "\
Examples:
  kritaclient put hello world
  kritaclient get hello
  kritaclient list-keys user: --limit 10 -o table
  kritaclient query pay/ --where 'amount >= 100' --select payer,amount -o table
  kritaclient delete --prefix session: --dry-run
  kritaclient export backup.jsonl && kritaclient --profile other import backup.jsonl
  kritaclient shell";

/// Read, write and list the keys of a Krita cluster, and check its health. Connect to any node: the client finds each
/// shard's leader automatically.
#[derive(Parser, Debug)]
#[command(
    name = "kritaclient",
    version,
    after_help = format!("{EXAMPLES}\n\n{PROFILE_HELP}\n\n{EXIT_CODES}")
)]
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

/// The commands of `kritaclient`.
#[derive(Subcommand, Debug)]
pub enum Command {
    /// Set the value of a key.
    #[command(after_help = "\
Examples:
  kritaclient put hello world
  kritaclient put photo --file photo.jpg
  date | kritaclient put now -
  kritaclient put session/x ann --ttl 1h
  kritaclient put owner ann --if-absent
  kritaclient put counter 8 --if-version 41")]
    Put(PutArguments),
    /// Print the value of a key.
    #[command(after_help = "\
Examples:
  kritaclient get hello
  kritaclient get photo -o raw > photo.jpg
  kritaclient get acct/ann -o json --as-json
  kritaclient get counter -o json        # includes the version, for --if-version, and any deadline")]
    Get(GetArguments),
    /// Atomically add to an integer, and print the sum.
    #[command(after_help = "\
The value is a signed 64-bit integer in decimal text, and a missing key counts as 0. If the value is not an integer, \
or the sum overflows or violates a bound, nothing changes and the exit code is 1.

Examples:
  kritaclient add visits 1
  kritaclient add stock/apples -3 --at-least 0
  kritaclient add rate/10.1.2.3 1 --ttl 1m")]
    Add(AddArguments),
    /// Add to a spread counter, which has a cell on each shard.
    #[command(after_help = SPREAD_HELP)]
    AddSpread(AddSpreadArguments),
    /// Print the exact total of a spread counter.
    #[command(after_help = SPREAD_HELP)]
    GetTotal(CounterArguments),
    /// Atomically move the total of a spread counter to a key, and print the amount.
    #[command(after_help = SPREAD_HELP)]
    MoveTotal(MoveTotalArguments),
    /// Atomically change some fields of a JSON value.
    #[command(after_help = PATCH_HELP)]
    Patch(PatchArguments),
    /// Set or remove the TTL of a key.
    #[command(after_help = TOUCH_HELP)]
    Touch(TouchArguments),
    /// Run a command while holding a distributed lock.
    #[command(after_help = LOCK_HELP)]
    Lock(LockArguments),
    /// Delete a key, or all keys with a prefix or in a range.
    #[command(after_help = "\
Deleting a prefix or a range is not atomic. If it is interrupted, run the same command again to delete the rest.

Examples:
  kritaclient delete hello
  kritaclient delete counter --if-version 41
  kritaclient delete --prefix session: --dry-run
  kritaclient delete --prefix session: --yes
  kritaclient delete --start log/2024 --end log/2025 --yes")]
    Delete(DeleteArguments),
    /// List keys in sorted order: all of them, or those with a prefix.
    #[command(after_help = "\
Examples:
  kritaclient list-keys
  kritaclient list-keys user: --limit 10
  kritaclient list-keys --start-after user:0010 --limit 10     # the next ten keys
  kritaclient list-keys -o raw | xargs -0 -n1 echo")]
    ListKeys(RangeArguments),
    /// List keys and their values in sorted order.
    #[command(after_help = "\
Examples:
  kritaclient scan capital: -o table
  kritaclient scan pay/ --reverse --limit 10
  kritaclient scan pay/ --count
  kritaclient scan --start user:0100 --end user:0200 -o json")]
    Scan(RangeArguments),
    /// Find JSON values by their fields. The servers filter them, with an index if there is one.
    #[command(after_help = QUERY_HELP)]
    Query(QueryArguments),
    /// Print the changes to a prefix, a range or one key as they happen.
    #[command(after_help = WATCH_HELP)]
    Watch(WatchArguments),
    /// Wait until a key exists or changes, and print its value.
    #[command(after_help = WAIT_HELP)]
    Wait(WaitArguments),
    /// Send, receive, inspect and manage the jobs of queues.
    #[command(subcommand, after_help = QUEUE_HELP)]
    Queue(QueueCommand),
    /// Run many operations from a file. Some can fail while others are applied, unless you pass --atomic.
    #[command(after_help = "\
Write one JSON object per line. A JSON array also works, as does a CSV or TSV table with these column names. Each key \
may appear only once. A put or delete may have a condition:
  {\"op\":\"put\",\"key\":\"a\",\"value\":\"1\"}
  {\"op\":\"put\",\"key\":\"b\",\"value_base64\":\"/w==\",\"if_absent\":true}
  {\"op\":\"delete\",\"key\":\"c\",\"if_version\":7}
  {\"op\":\"get\",\"key\":\"d\"}

An add may have bounds. Without --atomic, it can also return its sum:
  {\"op\":\"add\",\"key\":\"stock\",\"delta\":-5,\"at_least\":0,\"at_most\":100}
  {\"op\":\"add\",\"key\":\"visits\",\"delta\":1,\"return_value\":true}

A put, a patch or an add may have a TTL, in seconds or with units. A touch changes only the TTL:
  {\"op\":\"put\",\"key\":\"f\",\"value\":\"1\",\"ttl\":\"1h\"}
  {\"op\":\"put\",\"key\":\"g\",\"value\":\"1\",\"keep_ttl\":true}
  {\"op\":\"touch\",\"key\":\"h\",\"ttl\":60}
  {\"op\":\"touch\",\"key\":\"i\",\"persist\":true}
  {\"op\":\"patch\",\"key\":\"j\",\"value\":\"{\\\"paid\\\":true}\"}
  {\"op\":\"patch\",\"key\":\"k\",\"increment\":\"stock=-1,at_least=0\",\"create\":true}

With --atomic, the batch is one transaction. It cannot contain gets, but it can check that a key is unchanged, or a \
range that a REST scan or query returned, and it can send, ack, nack, extend, cancel and reschedule jobs:
  {\"op\":\"check\",\"key\":\"e\",\"if_version\":7}
  {\"check_range\":{...}}
  {\"op\":\"send\",\"queue\":\"emails\",\"json\":{\"order\":7}}
  {\"op\":\"ack\",\"queue\":\"orders\",\"receipt\":\"...\"}

Without --atomic, one result is printed per operation, in order, and the first failed operation sets the exit code.

Examples:
  kritaclient batch changes.jsonl
  kritaclient batch --atomic transfer.jsonl
  echo '{\"op\":\"get\",\"key\":\"hello\"}' | kritaclient batch -o json")]
    Batch {
        /// The input file, or `-` for stdin.
        #[arg(default_value = "-")]
        file: PathBuf,
        /// Apply all operations atomically across all shards, as one transaction.
        #[arg(long)]
        atomic: bool,
        /// The idempotency key.
        #[command(flatten)]
        idempotency: IdempotencyArguments,
        /// Validate and count the operations; change nothing.
        #[arg(long)]
        dry_run: bool,
    },
    /// Export keys and values to a JSON Lines or CSV file that `import` can read.
    #[command(after_help = "\
The first line of a JSON Lines export is a header, and the last line holds the key count. Keys and values that are not \
UTF-8 are written as key_base64 and value_base64.

The export shows one point in time while writes continue, or fails. If it loses its snapshot, for example because a \
node restarts, an export to a file starts again.

Data is written to FILE.part, which is renamed to FILE when complete. With --no-snapshot, --resume continues an \
interrupted export after its last key; otherwise it starts again.

Examples:
  kritaclient export backup.jsonl
  kritaclient export - --prefix user: | gzip > users.jsonl.gz
  kritaclient export backup.jsonl --no-snapshot --resume")]
    Export {
        /// The output file, or `-` for stdout.
        file: PathBuf,
        /// Export only keys with this prefix.
        #[arg(long, default_value = ALL_KEYS, value_parser = parse_prefix)]
        prefix: String,
        /// Write CSV with one row per key. Keys and values must be UTF-8. Text that looks like a formula is escaped
        /// with an apostrophe. In a spreadsheet, import all columns as text, or 00042 becomes 42 and 1/2 a date.
        #[arg(long, conflicts_with = "resume")]
        csv: bool,
        /// Read each key at its own time, without a snapshot. The export can be resumed, but may contain part of a
        /// transaction.
        #[arg(long = "no-snapshot", visible_alias = "by-shard")]
        by_shard: bool,
        /// How to treat an interrupted export.
        #[command(flatten)]
        again: AgainArguments,
    },
    /// Import keys and values from an export, JSON Lines, a JSON array, or a CSV or TSV table.
    #[command(after_help = "\
A file is validated completely before any key is written; stdin is written as it is read. A key that exists with \
another value needs --overwrite. Progress is saved in FILE.import-state, so that --resume can continue an interrupted \
import.

The first row of a table must hold the column names. If there is a column \"value\" or \"value_base64\", it is the \
value, and other columns need --value-column or --whole-row. Otherwise, each row is stored as a JSON \
object. Its cells are strings, unless you pass --type or --infer-types. Inference keeps postal codes and long IDs as \
text, and numbers keep their digits. An empty cell is null in a column of any type but string.

Duplicate keys are rejected unless you pass --last-wins. If no column is unique, use --key-template. \
The file may be UTF-8, or UTF-16 with a byte-order mark.

Examples:
  kritaclient import backup.jsonl --dry-run
  kritaclient import backup.jsonl
  kritaclient import customers.csv --key-column id --whole-row --key-prefix customer/
  kritaclient import items.csv --key-column sku --infer-types --type size=string
  kritaclient import orders.csv --key-template 'order/{<Name>}/<#>' --infer-types
  zcat users.jsonl.gz | kritaclient import -")]
    Import {
        /// The input file, or `-` for stdin.
        file: PathBuf,
        /// Validate the input, count its keys, and compare a file with the existing keys; change nothing.
        #[arg(long)]
        dry_run: bool,
        /// Replace the keys that exist with another value, instead of rejecting the input.
        #[arg(long)]
        overwrite: bool,
        /// The columns that hold the keys and values.
        #[command(flatten)]
        columns: Columns,
        /// How to treat an interrupted import.
        #[command(flatten)]
        again: AgainArguments,
    },
    /// Show the health of one node, or of all nodes with --all.
    #[command(after_help = "\
A node that does not respond is listed as unreachable (exit code 10). A rejected token is an authentication error \
(exit code 4), not a health problem.

Examples:
  kritaclient health-check
  kritaclient health-check --all -o table")]
    HealthCheck {
        /// Check every node in the cluster.
        #[arg(long)]
        all: bool,
    },
    /// Start an interactive shell with history, or run commands from stdin.
    #[command(after_help = "\
Type commands without the program name. `help` lists them, and Ctrl-D exits.

Commands from a pipe run until one fails; the shell then exits with that command's exit code. If stdout is closed \
before all commands have run, it exits with 1. Piped commands cannot read stdin, so pass values as arguments or files.

Examples:
  kritaclient shell
  printf 'put a 1\\nget a\\n' | kritaclient shell")]
    Shell,
    /// Write the published .proto files to a directory, to generate a gRPC client from them.
    #[command(after_help = "\
A gRPC client needs krita/v1/service.proto and krita/v1/data.proto. Existing files of the same name are overwritten.

Examples:
  kritaclient proto proto
  python3 -m grpc_tools.protoc -I proto --python_out=. --grpc_python_out=. krita/v1/data.proto krita/v1/service.proto")]
    Proto {
        /// The output directory; created if it does not exist.
        #[arg(value_name = "DIR")]
        directory: PathBuf,
    },
    /// Print a shell completion script.
    #[command(after_help = "\
Examples:
  source <(kritaclient completions bash)
  kritaclient completions zsh > ~/.zfunc/_kritaclient")]
    Completions {
        /// The shell to generate the script for.
        shell: Shell,
    },
    /// Write one man page per command to a directory.
    #[command(after_help = "Examples:\n  kritaclient manual /usr/local/share/man/man1")]
    Manual {
        /// The output directory; created if it does not exist.
        directory: PathBuf,
    },
}

/// The path of stdin.
const STDIN: &str = "/dev/stdin";

impl Command {
    /// Whether the command consumes stdin.
    pub(super) fn reads_stdin(&self) -> bool {
        let is_stdin = |(file, value): (Option<&Path>, Option<&str>)| match file {
            Some(file) => file == Path::new(STDIN),
            None => value == Some("-"),
        };
        match self {
            Self::Put(put) => is_stdin(put.input()),
            Self::Patch(patch) => is_stdin(patch.input()),
            Self::Queue(command) => command.reads_stdin(),
            Self::Batch { file, .. } | Self::Import { file, .. } => {
                [Path::new("-"), Path::new(STDIN)].contains(&file.as_path())
            }
            Self::Get(_)
            | Self::Add(_)
            | Self::AddSpread(_)
            | Self::GetTotal(_)
            | Self::MoveTotal(_)
            | Self::Touch(_)
            | Self::Lock(_)
            | Self::Delete(_)
            | Self::ListKeys(_)
            | Self::Scan(_)
            | Self::Query(_)
            | Self::Watch(_)
            | Self::Wait(_)
            | Self::Export { .. }
            | Self::HealthCheck { .. }
            | Self::Shell
            | Self::Proto { .. }
            | Self::Completions { .. }
            | Self::Manual { .. } => false,
        }
    }
}

/// What to put.
#[derive(Args, Debug)]
pub struct PutArguments {
    /// The key.
    pub key: String,
    /// The value, or `-` to read raw bytes from stdin.
    #[arg(allow_hyphen_values = true, required_unless_present = "file")]
    pub value: Option<String>,
    /// Read the value from a file, as raw bytes.
    #[arg(long, value_name = "FILE", conflicts_with = "value")]
    pub file: Option<PathBuf>,
    /// Decode the key from base64 (RFC 4648), for keys that are not UTF-8.
    #[arg(long)]
    pub base64: bool,
    /// Write only if the key does not exist.
    #[arg(long, conflicts_with_all = ["if_version", "if_value"])]
    pub if_absent: bool,
    /// When the key expires.
    #[command(flatten)]
    pub expiry: ExpiryArguments,
    /// The condition of the put.
    #[command(flatten)]
    pub condition: ConditionArguments,
    /// The idempotency key.
    #[command(flatten)]
    pub idempotency: IdempotencyArguments,
    /// Show what would be done; change nothing.
    #[arg(long)]
    pub dry_run: bool,
}

impl PutArguments {
    /// The file and the argument that can supply the value. Only one of them is used.
    pub(super) fn input(&self) -> (Option<&Path>, Option<&str>) {
        (self.file.as_deref(), self.value.as_deref())
    }
}

/// What to add.
#[derive(Args, Debug)]
#[command(allow_negative_numbers = true)]
pub struct AddArguments {
    /// The key.
    pub key: String,
    /// The amount to add; it can be negative.
    pub delta: i64,
    /// Fail if the sum would be less than this.
    #[arg(long, value_name = "NUMBER")]
    pub at_least: Option<i64>,
    /// Fail if the sum would be greater than this.
    #[arg(long, value_name = "NUMBER")]
    pub at_most: Option<i64>,
    /// Expire the key after this long if this add creates it: seconds, or a duration such as 1m.
    #[arg(long, value_name = "DURATION", allow_hyphen_values = true, value_parser = parse_ttl)]
    pub ttl: Option<Duration>,
    /// Print the new version instead of the sum. Without bounds, this needs no read permission.
    #[arg(long)]
    pub no_value: bool,
    /// Decode the key from base64 (RFC 4648).
    #[arg(long)]
    pub base64: bool,
    /// The idempotency key.
    #[command(flatten)]
    pub idempotency: IdempotencyArguments,
    /// Show what would be done; change nothing.
    #[arg(long)]
    pub dry_run: bool,
}

/// What to get.
#[derive(Args, Debug)]
pub struct GetArguments {
    /// The key.
    pub key: String,
    /// Decode the key from base64 (RFC 4648).
    #[arg(long)]
    pub base64: bool,
    /// With -o json or -o yaml, print a JSON value in the field "json", with exact numbers, instead of as a string.
    #[arg(long)]
    pub as_json: bool,
    /// Fail with exit code 1 unless the key has this version.
    #[arg(long, value_name = "VERSION")]
    pub if_version: Option<u64>,
    /// Set the read consistency level.
    #[arg(long, value_enum, default_value_t = Freshness::Linearizable)]
    pub consistency: Freshness,
}

/// The consistency level of a read.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum Freshness {
    /// See every write that completed before the read started, and all keys at one point in time.
    Linearizable,
    /// Like linearizable, but read each key at its own time; a long read then survives a node's restart.
    #[value(alias = "per_key")]
    PerKey,
    /// Like linearizable, but fall back to a possibly stale replica if no leader responds in time.
    Available,
    /// Read from any replica; the result may be stale and is marked as such.
    Any,
}

impl Freshness {
    /// Converts the flag's value to the client library's consistency level.
    pub fn consistency(self) -> Consistency {
        match self {
            Self::Linearizable => Consistency::Linearizable,
            Self::PerKey => Consistency::PerKey,
            Self::Available => Consistency::Available,
            Self::Any => Consistency::Any,
        }
    }
}

/// What to delete.
#[derive(Args, Debug)]
pub struct DeleteArguments {
    /// The key.
    #[arg(required_unless_present_any = ["prefix", "start", "end"])]
    pub key: Option<String>,
    /// Delete all keys with this prefix, after confirmation; :all: matches every key.
    #[arg(long, conflicts_with_all = ["key", "if_version", "if_value", "idempotency_key"])]
    #[arg(value_parser = parse_prefix)]
    pub prefix: Option<String>,
    /// Delete the keys from this one on (inclusive), after confirmation.
    #[arg(long, value_name = "KEY", conflicts_with_all = ["key", "if_version", "if_value", "idempotency_key"])]
    pub start: Option<String>,
    /// Delete the keys before this one (exclusive), after confirmation.
    #[arg(long, value_name = "KEY", conflicts_with_all = ["key", "if_version", "if_value", "idempotency_key"])]
    pub end: Option<String>,
    /// Also delete each queue that lies wholly in the range, with its jobs and settings.
    #[arg(long, conflicts_with = "key")]
    pub delete_queues: bool,
    /// Spare the queues in the range, which is the default, without a note.
    #[arg(long, conflicts_with_all = ["key", "delete_queues"])]
    pub keep_queues: bool,
    /// Decode the key, prefix or range bounds from base64 (RFC 4648).
    #[arg(long)]
    pub base64: bool,
    /// The condition of the delete.
    #[command(flatten)]
    pub condition: ConditionArguments,
    /// The confirmation flags.
    #[command(flatten)]
    pub consent: Consent,
    /// The idempotency key.
    #[command(flatten)]
    pub idempotency: IdempotencyArguments,
}

/// The range of `list-keys` and `scan`.
#[derive(Args, Debug)]
pub struct RangeArguments {
    /// The key prefix.
    #[arg(default_value = ALL_KEYS, value_parser = parse_prefix)]
    pub prefix: String,
    /// Start at this key (inclusive).
    #[arg(long, value_name = "KEY", conflicts_with = "start_after")]
    pub start: Option<String>,
    /// Start after this key. To get the next page, pass the last key of the previous one.
    #[arg(long, value_name = "KEY", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub start_after: Option<String>,
    /// Stop before this key (exclusive).
    #[arg(long, value_name = "KEY")]
    pub end: Option<String>,
    /// Print at most this many keys.
    #[arg(long, value_name = "NUMBER")]
    pub limit: Option<u64>,
    /// List in descending order, from the end of the range. To get the next page, pass the last key as --end.
    #[arg(long)]
    pub reverse: bool,
    /// Print only the number of keys.
    #[arg(long, conflicts_with_all = ["limit", "reverse"])]
    pub count: bool,
    /// Decode the prefix and the range bounds from base64 (RFC 4648).
    #[arg(long)]
    pub base64: bool,
    /// Set the read consistency level.
    #[arg(long, value_enum, default_value_t = Freshness::Linearizable)]
    pub consistency: Freshness,
}

/// Whether to resume or restart an interrupted export or import.
#[derive(Args, Debug, Clone, Copy, Default)]
pub struct AgainArguments {
    /// Continue an interrupted run.
    #[arg(long)]
    pub resume: bool,
    /// Discard an interrupted run and start over. An export also overwrites an existing file.
    #[arg(long, conflicts_with = "resume")]
    pub restart: bool,
}

/// The condition of a write.
#[derive(Args, Debug, Default)]
pub struct ConditionArguments {
    /// Apply only if the key has this version; 0 means that the key must not exist.
    #[arg(long, value_name = "VERSION", conflicts_with = "if_value")]
    pub if_version: Option<u64>,
    /// Apply only if the key has this value.
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
    pub if_value: Option<String>,
}

impl ConditionArguments {
    /// The condition that the flags specify.
    pub fn condition(&self, if_absent: bool) -> Condition {
        match (if_absent, &self.if_version, &self.if_value) {
            (true, _, _) => Condition::IfVersion(0),
            (false, Some(version), _) => Condition::IfVersion(*version),
            (false, None, Some(value)) => Condition::IfValue(value.clone().into()),
            (false, None, None) => Condition::None,
        }
    }
}

/// Decodes a key or prefix from the command line.
///
/// # Errors
/// `base64` is set, and the text is not valid base64.
pub fn key_bytes(text: &str, base64: bool) -> Result<Bytes> {
    if !base64 {
        return Ok(text.to_owned().into());
    }
    match base64_decoded(text) {
        Ok(bytes) => Ok(bytes.into()),
        Err(reason) => Err(Failure::Usage(format!("\"{text}\" is {reason}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;
    use clap::error::ErrorKind;

    fn parse(line: &str) -> Result<Arguments, ErrorKind> {
        let words = std::iter::once("kritaclient").chain(line.split_whitespace());
        Arguments::try_parse_from(words).map_err(|error| error.kind())
    }

    #[test]
    fn clap_definition_is_valid() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn documented_commands_accept_flags_before_and_after_the_command_name() {
        let flags = "--host H --port 9 --cluster-name C --token T";
        for command in [
            "put K V",
            "put K -",
            "put K -1",
            "put K V --if-absent",
            "put K --file F",
            "put K V --ttl 1h",
            "put --keep-ttl K V",
            "add K -1 --ttl 60",
            "touch K --ttl 1h --if-version 3",
            "touch K --persist",
            "get K",
            "get K --if-version 3",
            "get K --consistency any",
            "delete K",
            "delete --prefix P --yes",
            "list-keys",
            "list-keys P",
            "list-keys P --consistency available",
            "scan P --limit 3",
            "scan P --reverse --limit 3",
            "list-keys P --count",
            "query P --where a=1 --select a,b --order-by a --reverse --cursor -x --explain",
            "patch K {} --if-version 3",
            "delete --start A --end B --yes",
            "batch",
            "export F --resume",
            "import F --dry-run",
            "health-check --all",
            "shell",
        ] {
            for line in [format!("{flags} {command}"), format!("{command} {flags}")] {
                let arguments = parse(&line).unwrap_or_else(|error| panic!("{line}: {error:?}"));
                let connection = arguments.connection;
                assert_eq!((connection.host.as_deref(), connection.port), (Some("H"), Some(9)), "{line}");
                assert_eq!(connection.cluster_name.as_deref(), Some("C"), "{line}");
                assert_eq!(connection.token.as_deref(), Some("T"), "{line}");
            }
            for output in ["text", "table", "json", "yaml", "raw"] {
                assert!(parse(&format!("{command} -o {output}")).is_ok());
            }
        }
    }

    #[test]
    fn invalid_command_lines_are_rejected() {
        for line in [
            "",
            "put K",
            "put K V --file F",
            "put K V --ttl 1h --keep-ttl",
            "touch K",
            "touch K --ttl 1h --persist",
            "lock K",
            "lock K true",
            "put K V --if-absent --if-version 1",
            "get",
            "get A B",
            "delete",
            "delete K --prefix P",
            "delete --prefix= --yes",
            "export F --prefix=",
            "delete K --end B",
            "scan --count --limit 3",
            "query --count --select a",
            "patch K",
            "delete --prefix P --if-version 3",
            "frobnicate",
            "get K --port 99999",
            "get K -o xml",
            "get K --timeout 0",
            "get K --timeout 5h",
            "put K V --if-version 1 --if-value x",
            "get K --insecure --tls-cert-path x",
            "list-keys --start a --start-after b",
            "import F --resume --restart",
            "completions csh",
        ] {
            assert!(parse(line).is_err(), "{line:?}");
        }
    }

    #[test]
    fn commands_that_read_stdin_are_recognized() {
        for (line, reads) in [
            ("put K -", true),
            ("patch K -", true),
            ("put K V", false),
            ("put K --file -", false),
            ("put K --file /dev/stdin", true),
            ("batch", true),
            ("batch F", false),
            ("import -", true),
            ("import F", false),
            ("export -", false),
        ] {
            assert_eq!(parse(line).unwrap().command.reads_stdin(), reads, "{line}");
        }
    }

    #[test]
    fn condition_flags_are_converted_to_write_conditions() {
        let version = ConditionArguments { if_version: Some(7), if_value: None };
        assert_eq!(version.condition(false), Condition::IfVersion(7));
        let value = ConditionArguments { if_version: None, if_value: Some("v".to_owned()) };
        assert_eq!(value.condition(false), Condition::IfValue("v".into()));
        assert_eq!(ConditionArguments::default().condition(true), Condition::IfVersion(0));
        assert_eq!(ConditionArguments::default().condition(false), Condition::None);
    }

    #[test]
    fn key_argument_can_be_given_in_base64() {
        assert_eq!(key_bytes("/w==", true).unwrap(), Bytes::from_static(&[0xff]));
        assert_eq!(key_bytes("/w==", false).unwrap(), Bytes::from_static(b"/w=="));
        assert!(matches!(key_bytes("w", true), Err(Failure::Usage(_))));
    }
}
