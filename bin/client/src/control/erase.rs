//! `kritactl compact --erase`: drives the steps of an erasure, and reports for each node whether deleted data has left
//! its files. `node/cluster/src/erasure` describes the protocol.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use bytes::Bytes;
use krita_proto::events::format_time_ms;
use krita_proto::ordering::CollectTree as _;
use krita_proto::v1::{ErasureStatus, ErasureStep, PurgedShard};
use kritaclient::blocking::Client;
use kritaclient::{Error, ScanOptions, v1};
use serde_json::json;

use super::compact::{CompactArguments, POLL_INTERVAL, choose};
use super::transactions::shards;
use crate::failure::{Failure, Result, refused};
use crate::output::Printer;
use crate::progress::Progress;

/// How often a node is asked before it counts as down. It may be restarting, or stopping an interrupted erasure.
const ATTEMPTS_MAX: u32 = 8;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How often a step is repeated because leaders, shards or replicas have changed.
const ROUNDS_MAX: u32 = 6;

/// How many watched keys an error lists.
const NAMED_KEYS_MAX: usize = 5;

/// Fails unless the deleted data has left all chosen nodes.
pub(super) fn run(client: &Client, arguments: &CompactArguments, print: &mut Printer<'_>) -> Result {
    choose(&client.cluster_status()?, arguments)?;
    let (purged, watched) =
        purge(client, ErasureStep { drop_history: arguments.drop_history, ..Default::default() })?;
    let up_to_ms = erased_up_to_ms(&purged, arguments.older_than.unwrap_or_default())?;
    let up_to = format_time_ms(up_to_ms).to_string();
    // The files are rewritten in any case, which erases everything else.
    let held_by_watches =
        if arguments.keep_watches { None } else { check_watches(client, &purged, &watched) };
    let (purged, _) = purge(client, ErasureStep { index_only: true, ..Default::default() })?;
    let step = ErasureStep { id: new_id(), rewrite: true, purged, ..Default::default() };
    let mut holders = Vec::new();
    for (node, error) in rewrite(client, arguments, &step)? {
        let error = error.or_else(|| held_by_watches.clone());
        let text =
            error.as_ref().map_or_else(|| format!("erased up to {up_to}"), |it| format!("not erased: {it}"));
        let erased = error.is_none();
        print.item(
            |out| writeln!(out, "{node}  {text}"),
            || json!({ "node": node, "erased": erased, "erased_up_to": erased.then_some(&up_to), "error": error }),
        )?;
        holders.extend(error.map(|_| node));
    }
    print.end_list()?;
    if holders.is_empty() {
        return Ok(());
    }
    let holders = holders.join(", ");
    Err(refused!("deleted data may remain on {holders}; remove the cause and run the command again"))
}

/// Has every shard purged by its leader. Also returns the keys that the shards store for feeds and watches.
fn purge(client: &Client, mut step: ErasureStep) -> Result<(Vec<PurgedShard>, BTreeSet<Bytes>)> {
    let shards_of = |cluster: &v1::ClusterStatusReply| -> BTreeSet<u32> {
        cluster.places().map(|place| place.shard).chain([0]).collect_tree()
    };
    let mut cluster = client.cluster_status()?;
    let mut problems = Vec::new();
    let mut watched = BTreeSet::new();
    for _ in 0..ROUNDS_MAX {
        step.id = new_id();
        let earlier = std::mem::take(&mut problems);
        for member in &cluster.members {
            // A node that is down takes long to fail.
            if shards_of(&cluster).is_subset(&step.purged.iter().map(|it| it.shard).collect_tree()) {
                break;
            }
            match complete(client, member, &step) {
                Ok(status) => {
                    step.purged.extend(status.purged);
                    watched.extend(status.watched);
                    problems.extend(status.problems);
                }
                // Other nodes take over its shards.
                Err(Failure::Krita(Error::Unavailable(detail))) => {
                    problems.push(format!("{}: {}", member.node_id, detail.message));
                }
                Err(failure) => return Err(failure),
            }
        }
        let mut missing = shards_of(&cluster);
        cluster = client.cluster_status()?;
        if shards_of(&cluster) != missing {
            // A shard may have taken over keys that were not purged.
            step.purged.clear();
        }
        missing.retain(|shard| step.purged.iter().all(|it| it.shard != *shard));
        if missing.is_empty() {
            return Ok((step.purged, watched));
        }
        problems.push(format!("no leader has purged {}", shards(&Vec::from_iter(missing))));
        if problems.len() > 1 && problems == earlier {
            break;
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
    Err(refused!("cannot erase: {}", problems.join("; ")))
}

/// Describes the watched keys that may be deleted data. A prefix of an existing key is in the files anyway.
fn check_watches(client: &Client, purged: &[PurgedShard], watched: &BTreeSet<Bytes>) -> Option<String> {
    let describe = |key: &Bytes| {
        let first = ScanOptions { limit: Some(1), ..ScanOptions::prefix(key.clone()).keys_only().per_key() };
        let reason = match client.scan(first).next() {
            Some(Ok(_)) => return None,
            Some(Err(error)) => format!("cannot check it: {error}"),
            None => "no such key exists".to_owned(),
        };
        Some(format!("`{}` ({reason})", key.escape_ascii()))
    };
    let mut held: Vec<String> = watched.iter().filter_map(describe).take(NAMED_KEYS_MAX).collect();
    if purged.iter().any(|it| it.has_unlisted_watches) {
        held.push("too many keys to check".to_owned());
    }
    let advice = "end them and wait for the history's retention, or add --keep-watches";
    (!held.is_empty()).then(|| format!("feeds or recent watches name {}; {advice}", held.join(", ")))
}

/// The time before which no deleted data is in the replicated state. Fails if the history holds what must be erased.
fn erased_up_to_ms(purged: &[PurgedShard], older_than: Duration) -> Result<u64> {
    let up_to_ms = purged.iter().map(|it| it.history_ms.unwrap_or(it.at_ms)).min().unwrap_or_default();
    let is_held = |it: &&PurgedShard| {
        it.history_ms.is_some_and(|ms| Duration::from_millis(it.at_ms.saturating_sub(ms)) >= older_than)
    };
    let held: BTreeSet<u32> = purged.iter().filter(is_held).map(|it| it.shard).collect_tree();
    if held.is_empty() {
        return Ok(up_to_ms);
    }
    Err(refused!(
        "cannot erase: the change history of {} holds keys and values since {}, for watches, feeds or a \
         continuous backup; add --drop-history, or --older-than with more than the history's retention",
        shards(&Vec::from_iter(held)),
        format_time_ms(up_to_ms)
    ))
}

/// Has one node after the other rewrite its files, until one round finds all of them finished. Returns each node's
/// name, and why it may still hold deleted data.
fn rewrite(
    client: &Client,
    arguments: &CompactArguments,
    step: &ErasureStep,
) -> Result<Vec<(String, Option<String>)>> {
    let mut errors: BTreeMap<u32, String> = BTreeMap::new();
    let mut members = Vec::new();
    for round in 0..=ROUNDS_MAX {
        members = choose(&client.cluster_status()?, arguments)?;
        let mut is_confirmed = true;
        for member in &members {
            if errors.contains_key(&member.node_number) {
                continue;
            }
            let outcome = match send(client, member, &poll_of(step)) {
                Ok(status) if !status.started || status.running => {
                    is_confirmed = false;
                    if round < ROUNDS_MAX { complete(client, member, step) } else { Err(unsettled(member)) }
                }
                outcome => outcome,
            };
            let error = match outcome {
                Ok(status) if status.problems.is_empty() => continue,
                Ok(status) => status.problems.join("; "),
                Err(Failure::Krita(error)) => error.to_string(),
                Err(failure) => failure.message().unwrap_or_default(),
            };
            errors.insert(member.node_number, error);
        }
        if is_confirmed {
            break;
        }
    }
    Ok(members.into_iter().map(|member| (member.node_id, errors.remove(&member.node_number))).collect())
}

/// Runs a step on one node, and waits until it has ended.
fn complete(client: &Client, member: &v1::Member, step: &ErasureStep) -> Result<ErasureStatus> {
    let progress = Progress::of_per_mille(if step.rewrite { "erasing" } else { "purging" });
    for _ in 0..ROUNDS_MAX {
        let mut status = send(client, member, &ErasureStep { start: true, ..step.clone() })?;
        while status.started && status.running {
            let ErasureStatus { shards_done, shards_total, files_left, .. } = status;
            let files =
                if files_left == 0 { String::new() } else { format!(", {files_left} old files left") };
            progress.at(1_000 * u64::from(shards_done) / (u64::from(shards_total) + 1));
            progress.describe(format!("{}: {shards_done} of {shards_total} shards{files}", member.node_id));
            std::thread::sleep(POLL_INTERVAL);
            status = send(client, member, &poll_of(step))?;
        }
        if status.started {
            return Ok(status);
        }
    }
    Err(unsettled(member))
}

fn send(client: &Client, member: &v1::Member, step: &ErasureStep) -> Result<ErasureStatus> {
    let mut attempts = 1;
    loop {
        match client.erasure_step(&member.address, step.clone()) {
            // Repeating a step has no effect.
            Err(Error::Unavailable(_) | Error::UnknownOutcome(_)) if attempts < ATTEMPTS_MAX => attempts += 1,
            outcome => return Ok(outcome?),
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
}

fn poll_of(step: &ErasureStep) -> ErasureStep {
    ErasureStep { id: step.id, ..Default::default() }
}

fn new_id() -> u64 {
    RandomState::new().hash_one(std::process::id())
}

fn unsettled(member: &v1::Member) -> Failure {
    refused!("{} keeps restarting or receiving replicas", member.node_id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_limits_the_time_up_to_which_data_is_erased() {
        let up_to = |history_ms, older_than_ms| {
            let plain = PurgedShard { at_ms: 9_000, ..Default::default() };
            let watched = PurgedShard { shard: 1, history_ms, ..plain };
            erased_up_to_ms(&[plain, watched], Duration::from_millis(older_than_ms)).ok()
        };
        assert_eq!(up_to(None, 0), Some(9_000));
        assert_eq!(up_to(Some(9_000), 0), None);
        assert_eq!(up_to(Some(5_000), 4_000), None);
        assert_eq!(up_to(Some(5_000), 4_001), Some(5_000));
    }
}
