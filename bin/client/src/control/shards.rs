//! `kritactl shard list`, `split` and `merge`: the shards with their hash ranges, and the jobs that change those.

use std::collections::BTreeMap;
use std::io::{self, Write};

use clap::Args;
use indicatif::HumanBytes;
use kritaclient::v1::cluster_change::Change;
use kritaclient::v1::cluster_trial::Change as Trial;
use kritaclient::{HashRange, MemberHealth, v1};
use serde_json::{Value, json};

use super::changes::submit_change;
use super::inventory::{map, name, names};
use super::jobs;
use crate::connection::Target;
use crate::failure::{Failure, Result, refused};
use crate::output::Printer;

const SPLIT_HELP: &str = "\
The shard keeps serving. If you interrupt the command, the job continues; stop it with `kritactl job cancel`.

Examples:
  kritactl shard split 5 --dry-run
  kritactl shard split 5 --at c000000000000000 --no-wait";

const MERGE_HELP: &str = "\
Both shards keep serving. If you interrupt the command, the job continues; stop it with `kritactl job cancel`.

Examples:
  kritactl shard merge 5 --dry-run
  kritactl shard merge 5 --into 4";

/// Which shard to split, and where.
#[derive(Args, Debug)]
#[command(after_help = SPLIT_HELP)]
pub struct SplitArguments {
    /// The shard number.
    pub shard: u32,
    /// Start the new shard at this ring position, in 16 hexadecimal digits [default: near the middle].
    #[arg(long, value_name = "POSITION", value_parser = parse_position)]
    pub at: Option<u64>,
    /// How to run the job.
    #[command(flatten)]
    pub job: JobArguments,
}

/// Which shards to merge.
#[derive(Args, Debug)]
#[command(after_help = MERGE_HELP)]
pub struct MergeArguments {
    /// The number of the shard to remove.
    pub shard: u32,
    /// Move the keys to this adjacent shard [default: the one with the smaller hash range].
    #[arg(long, value_name = "SHARD", value_parser = clap::value_parser!(u32).range(1..))]
    pub into: Option<u32>,
    /// How to run the job.
    #[command(flatten)]
    pub job: JobArguments,
}

/// Whether to start a job, and whether to wait for it.
#[derive(Args, Debug)]
pub struct JobArguments {
    /// Show the steps; change nothing.
    #[arg(long)]
    pub dry_run: bool,
    /// Whether to wait.
    #[command(flatten)]
    pub waiting: super::Waiting,
}

/// The size and load of a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Usage {
    /// `applied_index`, `bytes` and `writes_per_second` come from the replica with the highest applied index.
    applied_index: u64,
    bytes: u64,
    writes_per_second: u64,
    /// Reads per second, summed over the replicas.
    reads_per_second: u64,
}

impl Usage {
    fn requests_per_second(&self) -> u64 {
        self.reads_per_second + self.writes_per_second
    }
}

/// Lists the shards in the order of the ring. Size and load are omitted if no replica reports them.
pub(super) fn list(target: &Target, print: &mut Printer<'_>) -> Result {
    let client = target.client()?;
    let status = map(client)?;
    let (names, ranges, usages) = (names(&status), status.hash_ranges(), usages(&client.health()?));
    let style = print.style();
    for place in status.places() {
        let (range, usage) = (ranges.get(&place.shard).copied(), usages.get(&place.shard));
        let leader = name(&names, place.leader_node);
        // A retired node has no name here, and no data.
        let replicas: Vec<String> =
            place.nodes.iter().filter_map(|number| names.get(number).cloned()).collect();
        let shown = if place.leader_node == 0 { style.bad(&leader) } else { leader.clone() };
        print.item(
            |out| {
                write!(out, "{}  leader {shown}  replicas {}", place.shard, replicas.join(" "))?;
                write_range_and_usage(out, range, usage)
            },
            || {
                json!({
                    "shard": place.shard, "leader": leader, "replicas": replicas,
                    "hash_range": range.map(|range| range.to_string()), "share": range.map_or(0.0, HashRange::share),
                    "bytes": usage.map(|usage| usage.bytes),
                    "requests_per_second": usage.map(Usage::requests_per_second),
                })
            },
        )?;
    }
    print.end_list()?;
    if status.places().all(|place| place.leader_node != 0) { Ok(()) } else { Err(Failure::Unhealthy) }
}

/// Splits a shard.
pub(super) fn split(target: &Target, arguments: &SplitArguments, print: &mut Printer<'_>) -> Result {
    let split = v1::ClusterSplit { shard: arguments.shard, position: arguments.at };
    let what = format!("split shard {}", arguments.shard);
    run(target, (Change::Split(split), Trial::Split(split)), &what, &arguments.job, print)
}

/// Merges a shard into an adjacent one.
pub(super) fn merge(target: &Target, arguments: &MergeArguments, print: &mut Printer<'_>) -> Result {
    let merge = v1::ClusterMerge { shard: arguments.shard, neighbour: arguments.into.unwrap_or(0) };
    let what = format!("merge shard {}", arguments.shard);
    run(target, (Change::Merge(merge), Trial::Merge(merge)), &what, &arguments.job, print)
}

/// The error for a shard number that is not in the shard map.
pub(super) fn unknown(shard: u32) -> Failure {
    refused!("shard {shard} does not exist; see `kritactl shard list`")
}

fn run(
    target: &Target,
    (change, trial): (Change, Trial),
    what: &str,
    arguments: &JobArguments,
    print: &mut Printer<'_>,
) -> Result {
    let client = target.client()?;
    if arguments.dry_run {
        let steps = client.change_cluster(Change::Trial(v1::ClusterTrial { change: Some(trial) }))?.steps;
        let text = |out: &mut dyn Write| {
            writeln!(out, "would {what}:")?;
            steps.iter().try_for_each(|step| writeln!(out, "  {step}"))
        };
        let value = || -> Value { json!({ "dry_run": true, "steps": steps }) };
        return Ok(print.result(text, value)?);
    }
    if arguments.waiting.no_wait {
        return submit_change(client, change, what, print);
    }
    jobs::wait(client, client.change_cluster(change)?.job, print)
}

fn usages(members: &[MemberHealth]) -> BTreeMap<u32, Usage> {
    let mut usages: BTreeMap<u32, Usage> = BTreeMap::new();
    for replica in members.iter().flat_map(|member| &member.status).flat_map(|status| &status.shards) {
        let usage = usages.entry(replica.shard).or_default();
        usage.reads_per_second += replica.reads_per_second;
        if replica.applied_index >= usage.applied_index {
            (usage.bytes, usage.applied_index) = (replica.data_bytes, replica.applied_index);
            usage.writes_per_second = replica.writes_per_second;
        }
    }
    usages
}

fn write_range_and_usage(
    out: &mut dyn Write,
    range: Option<HashRange>,
    usage: Option<&Usage>,
) -> io::Result<()> {
    match range {
        Some(range) => write!(out, "  range {range} ({:.2} %)", 100.0 * range.share())?,
        None => write!(out, "  range none")?,
    }
    match usage {
        Some(usage) => {
            writeln!(out, "  {}  {} requests/s", HumanBytes(usage.bytes), usage.requests_per_second())
        }
        None => writeln!(out),
    }
}

/// Parses a ring position of 16 hexadecimal digits. Fewer digits are rejected, because they could be meant as a prefix.
fn parse_position(text: &str) -> Result<u64, String> {
    let bytes = <[u8; 8] as hex::FromHex>::from_hex(text);
    bytes.map(u64::from_be_bytes).map_err(|_| "the position must have 16 hexadecimal digits".to_owned())
}
