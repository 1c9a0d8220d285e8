//! `kritactl compact`: frees the disk space of deleted and overwritten keys, on one node after the other.
//!
//! A node compacts in the background; this command starts that, polls, and prints the space before and after.

use std::time::Duration;

use clap::Args;
use kritaclient::blocking::Client;
use kritaclient::{Error, v1};
use serde_json::{Value, json};

use crate::connection::Target;
use crate::failure::{Failure, Result, refused};
use crate::output::Printer;
use crate::progress::Progress;

/// A node compacts in the background and sends no notification, so the command polls its status.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How many consecutive polls may find the node unavailable. A busy node can miss a poll.
const POLL_FAILURES_MAX: u32 = 10;

const HELP: &str = "\
Nodes compact automatically after deletes; this command forces a full compaction now. It processes one node at a
time, and the nodes continue to serve requests. A node needs free space for a few files of its sorted runs,
or for a copy of its largest shard if that has not been compacted since an upgrade.
If you interrupt the command, the current node continues in the background. Requires the admin permission on all keys.

With --erase, the nodes rewrite all their files, and the command fails unless everything that was deleted, overwritten
or expired before it has left them. An interrupted erasure stops. Backups and standby clusters are not affected.

Examples:
  kritactl compact
  kritactl compact --erase
  kritactl compact --node node2
  kritactl compact --shard 5 -o json";

/// What to compact.
#[derive(Args, Debug, Default)]
#[command(after_help = HELP)]
pub struct CompactArguments {
    /// Compact only this node, given by its node_id or number [default: all nodes].
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    /// Compact only the replicas of this shard [default: all shards].
    #[arg(long)]
    pub shard: Option<u32>,
    /// Remove deleted data from every file and confirm that, or name what still holds it.
    #[arg(long, conflicts_with = "shard")]
    pub erase: bool,
    /// Erase the change history too. Watchers and feeds that are behind get HISTORY_GONE.
    #[arg(long, requires = "erase")]
    pub drop_history: bool,
    /// Require only the data that was deleted this long ago to be erased, such as 7d. The history keeps the rest.
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    #[arg(requires = "erase", conflicts_with = "drop_history")]
    pub older_than: Option<Duration>,
    /// Succeed even if a feed or a recent watch names a deleted key, which then stays in the files.
    #[arg(long, requires = "erase")]
    pub keep_watches: bool,
    /// List the nodes that would be compacted; change nothing.
    #[arg(long)]
    pub dry_run: bool,
}

/// Compacts the chosen nodes. A failure on one node does not stop the others, but fails the command.
pub(super) fn run(target: &Target, arguments: &CompactArguments, print: &mut Printer<'_>) -> Result {
    let client = target.client()?;
    if arguments.erase && !arguments.dry_run {
        return super::erase::run(client, arguments, print);
    }
    let mut failed = None;
    for member in choose(&client.cluster_status()?, arguments)? {
        let outcome = match arguments.dry_run {
            true => client.compaction_status(&member.address).map_err(Failure::from),
            false => compact(client, &member.address, arguments.shard),
        };
        if let Err(denied @ Failure::Krita(Error::Denied(_))) = outcome {
            return Err(denied);
        }
        let report = Report { node: &member.node_id, outcome: &outcome, dry_run: arguments.dry_run };
        print.item(|out| writeln!(out, "{}", report.text()), || report.value())?;
        let incomplete = || refused!("the compaction of {} is incomplete", member.node_id);
        let has_problems = report.error().is_some();
        failed = failed.or(outcome.err()).or_else(|| has_problems.then(incomplete));
    }
    print.end_list()?;
    failed.map_or(Ok(()), Err)
}

/// Returns the members that the arguments select. Fails if they select none.
pub(super) fn choose(
    cluster: &v1::ClusterStatusReply,
    arguments: &CompactArguments,
) -> Result<Vec<v1::Member>> {
    let mut members = cluster.members.clone();
    if let Some(named) = &arguments.node {
        let by_name =
            members.iter().filter(|member| member.node_id == *named).max_by_key(|it| it.node_number);
        let member =
            by_name.or_else(|| members.iter().find(|member| named.parse() == Ok(member.node_number)));
        let unknown = || refused!("no node is named {named}; see kritactl node list");
        members = vec![member.ok_or_else(unknown)?.clone()];
    }
    if let Some(shard) = arguments.shard {
        let place = cluster.places().find(|place| place.shard == shard);
        let place = place.ok_or_else(|| super::shards::unknown(shard))?;
        members.retain(|member| place.nodes.contains(&member.node_number));
        if members.is_empty() {
            let reason = format!("the node has no replica of shard {shard}; see kritactl shard show {shard}");
            return Err(Failure::Refused(reason));
        }
    }
    Ok(members)
}

/// Compacts one node, and waits until it has finished.
fn compact(client: &Client, address: &str, shard: Option<u32>) -> Result<v1::CompactionStatus> {
    let mut status = client.start_compaction(address, shard)?;
    let progress = Progress::of_shards("compacting", status.shards_total.into());
    let mut failures = 0;
    while status.running {
        progress.at(status.shards_done.into());
        std::thread::sleep(POLL_INTERVAL);
        match client.compaction_status(address) {
            Ok(polled) => (status, failures) = (polled, 0),
            Err(Error::Unavailable(_)) if failures < POLL_FAILURES_MAX => failures += 1,
            Err(error) => return Err(error.into()),
        }
    }
    if !status.started {
        let reason = "the node restarted before the compaction finished; run the command again";
        return Err(Failure::Refused(reason.to_owned()));
    }
    Ok(status)
}

/// The result for one node.
struct Report<'a> {
    node: &'a str,
    outcome: &'a Result<v1::CompactionStatus>,
    dry_run: bool,
}

impl Report<'_> {
    fn error(&self) -> Option<String> {
        match self.outcome {
            Err(Failure::Krita(error)) => Some(error.to_string()),
            Err(failure) => failure.message(),
            // In a dry run, ignore the reported problems, because they come from an earlier compaction.
            Ok(status) => (!self.dry_run && !status.problems.is_empty()).then(|| status.problems.join("; ")),
        }
    }

    /// The status of the compaction that this command has run.
    fn status(&self) -> Option<&v1::CompactionStatus> {
        self.outcome.as_ref().ok().filter(|_| !self.dry_run)
    }

    fn text(&self) -> String {
        let sizes = self.status().map(|status| {
            let change = |before: u64, after: u64| format!("{} -> {}", mebibytes(before), mebibytes(after));
            let (before, after) = totals(status);
            format!(
                "{} {}: {} on disk (sorted runs {}, log {})",
                status.shards_total,
                if status.shards_total == 1 { "shard" } else { "shards" },
                change(before, after),
                change(status.run_bytes_before, status.run_bytes_after),
                change(status.log_bytes_before, status.log_bytes_after),
            )
        });
        let text = match (sizes, self.error()) {
            (Some(sizes), None) => format!("compacted {sizes}"),
            (Some(sizes), Some(error)) => format!("partly compacted {sizes}; {error}"),
            (None, Some(error)) => format!("not compacted: {error}"),
            (None, None) => "would be compacted".to_owned(),
        };
        format!("{}  {text}", self.node)
    }

    fn value(&self) -> Value {
        let status = self.status();
        json!({
            "node": self.node,
            "dry_run": self.dry_run,
            "shards": status.map(|status| status.shards_total),
            "bytes_before": status.map(|status| totals(status).0),
            "bytes_after": status.map(|status| totals(status).1),
            "run_bytes_before": status.map(|status| status.run_bytes_before),
            "run_bytes_after": status.map(|status| status.run_bytes_after),
            "log_bytes_before": status.map(|status| status.log_bytes_before),
            "log_bytes_after": status.map(|status| status.log_bytes_after),
            "error": self.error(),
        })
    }
}

/// Returns the disk space that the node used before and after the compaction, in bytes.
fn totals(status: &v1::CompactionStatus) -> (u64, u64) {
    let before = status.run_bytes_before.saturating_add(status.log_bytes_before);
    (before, status.run_bytes_after.saturating_add(status.log_bytes_after))
}

fn mebibytes(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the nodes that these arguments select. The cluster has three nodes, and its only shard is on the first
    /// two.
    fn chosen(node: Option<&str>, shard: Option<u32>) -> Option<Vec<u32>> {
        let member = |node_number| v1::Member {
            node_number,
            node_id: format!("n{node_number}"),
            ..Default::default()
        };
        let cluster = v1::ClusterStatusReply {
            members: [1, 2, 3].map(member).to_vec(),
            shards: vec![v1::ShardPlace { shard: 1, nodes: vec![1, 2], ..Default::default() }],
            ..Default::default()
        };
        let arguments = CompactArguments { node: node.map(str::to_owned), shard, ..Default::default() };
        let members = choose(&cluster, &arguments).ok()?;
        Some(members.iter().map(|member| member.node_number).collect())
    }

    #[test]
    fn node_and_shard_flags_select_the_nodes_to_compact() {
        assert_eq!(chosen(None, None), Some(vec![1, 2, 3]));
        assert_eq!(chosen(Some("n3"), None), Some(vec![3]));
        assert_eq!(chosen(None, Some(1)), Some(vec![1, 2]));
        assert_eq!(chosen(Some("2"), Some(1)), Some(vec![2]));
    }

    #[test]
    fn flags_that_select_no_node_are_an_error() {
        assert_eq!(
            [chosen(Some("n4"), None), chosen(None, Some(2)), chosen(Some("n3"), Some(1))],
            [None, None, None]
        );
    }

    #[test]
    fn report_names_a_shard_that_could_not_be_compacted() {
        let problems = vec!["cannot compact shard 2: the disk is full".to_owned()];
        let outcome = Ok(v1::CompactionStatus { shards_total: 2, problems, ..Default::default() });
        let report = Report { node: "n1", outcome: &outcome, dry_run: false };
        assert!(report.text().starts_with("n1  partly compacted 2 shards"), "{}", report.text());
        assert_eq!(report.value()["error"], "cannot compact shard 2: the disk is full");
    }
}
