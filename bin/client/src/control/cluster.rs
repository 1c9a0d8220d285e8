//! `kritactl status`, `verify` and `scrub`: check the health and data of running nodes.

use std::collections::BTreeMap;
use std::io::{self, Write};

use krita_proto::io_status::IoStatus;
use krita_proto::lease_status::LeaseStatus;
use krita_proto::ordering::CollectTree as _;
use krita_proto::protection::Protection;
use kritaclient::blocking::Client;
use kritaclient::{Error, MemberHealth, v1};
use serde_json::{Value, json};

use super::advisories::Advisories;
use super::index_checks::IndexChecks;
use super::protection;
use crate::connection::Target;
use crate::failure::{Failure, Result};
use crate::health::{fetch_health, require_healthy};
use crate::output::{Printer, Style};
use crate::print::{self, free_bytes};

/// Prints each member's health and storage status. Fails if a member is unhealthy, shards lack replicas, a unique
/// index has failed, or protection is lost.
pub(super) fn status(target: &Target, print: &mut Printer<'_>) -> Result {
    let members = fetch_health(target, true)?;
    let advisories = Advisories::of(&members);
    let zones = super::zones::report(&members, || target.client().ok().cloned());
    let site = protection::of(&members);
    // A node learns the setting a moment after the cluster has changed it, and it never changes back.
    let has_tags =
        members.iter().filter_map(|member| member.status.as_ref().ok()).map(|it| it.hash_tags).max();
    // Listing asks every shard, so it would only delay the report on a cluster that is unhealthy anyway.
    let failed = failed_indexes(target.client().ok().filter(|_| require_healthy(&members).is_ok()));
    let style = print.style();
    print.result(
        |out| {
            members.iter().try_for_each(|member| print::health_text(out, member, style))?;
            members.iter().try_for_each(|member| storage(out, member))?;
            choices(out, &members, "I/O backend", |it| IoStatus::of(it).map(|io| (io.backend, io.reason)))?;
            choices(out, &members, "leader leases", |it| {
                LeaseStatus::of(it).map(|lease| (if lease.is_on { "on" } else { "off" }, lease.reason))
            })?;
            encryption(out, &members)?;
            if let Some(zones) = &zones {
                super::zones::write_text(out, zones)?;
            }
            if let Some(has_tags) = has_tags {
                writeln!(out, "hash tags: {}", if has_tags { "on" } else { "off" })?;
            }
            if let Some(site) = site {
                protection::write_text(out, site, style)?;
            }
            for name in &failed {
                writeln!(
                    out,
                    "unique index {name}: failed, and enforces nothing; see `kritactl index show {name}`"
                )?;
            }
            advisories.write_text(out)
        },
        || {
            let mut result = print::health_value(&members);
            result["hash_tags"] = has_tags.into();
            if let Some(zones) = &zones {
                super::zones::add_to(&mut result, zones);
            }
            if let Some(site) = site {
                protection::add_to(&mut result, site);
            }
            if !failed.is_empty() {
                result["failed_indexes"] = json!(failed);
            }
            advisories.add_to(&mut result);
            result
        },
    )?;
    require_healthy(&members)?;
    let fails =
        !failed.is_empty() || advisories.lacks_replicas() || site.is_some_and(Protection::fails_checks);
    if fails { Err(Failure::Unhealthy) } else { Ok(()) }
}

/// The names of the unique indexes that have failed.
pub(super) fn failed_indexes(client: Option<&Client>) -> Vec<String> {
    let indexes = client.and_then(|client| client.list_indexes().ok());
    indexes.into_iter().flatten().filter(|it| it.has_failed).map(|it| it.name).collect()
}

/// Writes what the nodes have chosen for `subject`: one line for each choice and reason, with the nodes that report it.
fn choices(
    out: &mut dyn Write,
    members: &[MemberHealth],
    subject: &str,
    choice_of: fn(&v1::NodeStatusReply) -> Option<(&str, &str)>,
) -> io::Result<()> {
    let mut groups: BTreeMap<(&str, &str), Vec<&str>> = BTreeMap::new();
    for member in members {
        if let Some(choice) = member.status.as_ref().ok().and_then(choice_of) {
            groups.entry(choice).or_default().push(&member.node_id);
        }
    }
    groups.iter().try_for_each(|((choice, reason), nodes)| {
        let place =
            if nodes.len() == members.len() { String::new() } else { format!(" on {}", nodes.join(", ")) };
        writeln!(out, "{subject}{place}: {choice} ({reason})")
    })
}

/// Writes each node's encryption at rest, if any node has it.
fn encryption(out: &mut dyn Write, members: &[MemberHealth]) -> io::Result<()> {
    if members.iter().all(|member| print::encryption(member).is_none()) {
        return Ok(());
    }
    for member in members.iter().filter(|member| member.status.is_ok()) {
        write!(out, "{}  encryption at rest: ", member.node_id)?;
        match print::encryption(member) {
            None => writeln!(out, "off")?,
            Some(status) if status.plaintext_bytes == 0 && status.old_key_bytes == 0 => {
                writeln!(out, "data key {}, complete", status.data_key)?;
            }
            Some(status) => writeln!(
                out,
                "data key {}; {} MiB of plaintext and {} MiB with older keys remain: run `kritactl compact --erase`",
                status.data_key,
                status.plaintext_bytes.div_ceil(1 << 20),
                status.old_key_bytes.div_ceil(1 << 20),
            )?,
        }
        for key in print::keys(member).keys {
            let days = super::cert::now().saturating_sub(key.since_ms / 1_000) / 86_400;
            let unit = if days == 1 { "day" } else { "days" };
            writeln!(out, "    {}: fingerprint {}, in use for {days} {unit}", key.name, key.fingerprint)?;
        }
    }
    Ok(())
}

fn storage(out: &mut dyn Write, member: &MemberHealth) -> io::Result<()> {
    let Some(storage) = member.status.as_ref().ok().and_then(|status| status.storage.as_ref()) else {
        return Ok(());
    };
    let free = free_bytes(storage).map_or("unknown".to_owned(), |bytes| format!("{} MiB", bytes >> 20));
    let full = if storage.full { " (full: puts are rejected)" } else { "" };
    writeln!(
        out,
        "{}  disk: {free} free{full}; scrub: {} passes, {} MiB read, {} logs in progress; {} corruptions, \
         {} values repaired, {} divergences, {} replicas awaiting repair",
        member.node_id,
        storage.scrub_passes,
        storage.scrub_bytes >> 20,
        storage.logs_scrubbing,
        storage.damages,
        storage.values_repaired,
        storage.divergences,
        storage.shards_suspect
    )
}

/// The result of comparing a shard's replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Verdict {
    Equal,
    /// Some replicas reported no hash, and the others are equal.
    Partial,
    Different,
}

fn verdict(reply: &v1::VerifyReply) -> Verdict {
    let mut known = reply.replicas.iter().filter(|replica| replica.known).map(|replica| replica.state_hash);
    let first = known.next();
    if known.any(|hash| Some(hash) != first) {
        Verdict::Different
    } else if reply.replicas.iter().all(|replica| replica.known) && !reply.replicas.is_empty() {
        Verdict::Equal
    } else {
        Verdict::Partial
    }
}

/// Compares the replicas of one shard, or of all, and checks their indexes.
pub(super) fn verify(target: &Target, shard: Option<u32>, print: &mut Printer<'_>) -> Result {
    let client = target.client()?;
    let status = client.cluster_status()?;
    let names: BTreeMap<u32, &str> =
        status.members.iter().map(|member| (member.node_number, member.node_id.as_str())).collect_tree();
    let shards = match shard {
        Some(shard) => vec![shard],
        // Skip shards without a hash range: such a shard is about to be filled or removed, and has no data of its own.
        None => status.hash_ranges().into_keys().collect(),
    };
    let verified = client.verify_all(shards.clone());
    let indexes = IndexChecks::run(client, &shards);
    let count = |wanted: Verdict| {
        verified.iter().filter(|(_, reply)| reply.as_ref().is_ok_and(|it| verdict(it) == wanted)).count()
    };
    let (equal, different) = (count(Verdict::Equal), count(Verdict::Different));
    let open = verified.len() - equal - different;
    let style = print.style();
    print.result(
        |out| {
            for (shard, reply) in &verified {
                verified_text(out, *shard, reply, &names, style)?;
            }
            indexes.write_text(out, style)?;
            writeln!(out, "{equal} shards equal, {different} different, {open} not compared in full")
        },
        || {
            let shards: Vec<Value> =
                verified.iter().map(|(shard, reply)| verified_value(*shard, reply)).collect();
            let mut result =
                json!({ "equal": equal, "different": different, "open": open, "shards": shards });
            indexes.add_to(&mut result);
            result
        },
    )?;
    let denied = verified.iter().find_map(|(_, reply)| match reply {
        Err(error @ (Error::Denied(_) | Error::Configuration(_) | Error::InvalidRequest(_))) => Some(error),
        Ok(_) | Err(_) => None,
    });
    match (different > 0 || indexes.found_corruption(), open > 0 || indexes.is_incomplete(), denied) {
        (true, _, _) => Err(Failure::Damaged),
        (false, _, Some(error)) => Err(error.clone().into()),
        (false, true, None) => Err(Failure::Unhealthy),
        (false, false, None) => Ok(()),
    }
}

fn verified_text(
    out: &mut dyn Write,
    shard: u32,
    reply: &Result<v1::VerifyReply, Error>,
    names: &BTreeMap<u32, &str>,
    style: Style,
) -> io::Result<()> {
    let reply = match reply {
        Ok(reply) => reply,
        Err(error) => return writeln!(out, "shard {shard}  not compared: {error}"),
    };
    let word = match verdict(reply) {
        // Print nothing for a shard whose replicas are equal, so that the problems stand out.
        Verdict::Equal => return Ok(()),
        Verdict::Partial => style.doubtful("partly compared"),
        Verdict::Different => style.bad("DIFFERENT"),
    };
    write!(out, "shard {shard}  {word} at index {}", reply.index)?;
    for replica in &reply.replicas {
        let name = names.get(&replica.node_number).copied().unwrap_or("?");
        match replica.known {
            true => write!(out, "  {name} {:#018x}", replica.state_hash)?,
            false => write!(out, "  {name} unknown")?,
        }
    }
    writeln!(out)
}

fn verified_value(shard: u32, reply: &Result<v1::VerifyReply, Error>) -> Value {
    match reply {
        Ok(reply) => {
            let replicas = reply.replicas.iter().map(|replica| {
                let hash = replica.known.then(|| format!("{:#018x}", replica.state_hash));
                json!({ "node_number": replica.node_number, "state_hash": hash })
            });
            let word = match verdict(reply) {
                Verdict::Equal => "equal",
                Verdict::Partial => "partial",
                Verdict::Different => "different",
            };
            json!({
                "shard": shard,
                "verdict": word,
                "index": reply.index,
                "replicas": replicas.collect::<Vec<_>>(),
            })
        }
        Err(error) => json!({ "shard": shard, "verdict": "open", "error": error.to_string() }),
    }
}

/// Starts a scrub on the node at `--host`, or on every member.
pub(super) fn scrub(target: &Target, all: bool, dry_run: bool, print: &mut Printer<'_>) -> Result {
    let client = target.client()?;
    let addresses = match all {
        true => client.cluster_status()?.members.into_iter().map(|member| member.address).collect(),
        false => vec![target.address()],
    };
    let mut failed = None;
    for address in addresses {
        let begun = if dry_run { client.node_status(&address).map(drop) } else { client.scrub(&address) };
        let error = begun.as_ref().err().map(ToString::to_string);
        let text = |out: &mut dyn Write| match (&error, dry_run) {
            (Some(error), _) => writeln!(out, "{address}  {error}"),
            (None, true) => writeln!(out, "{address}  would scrub"),
            (None, false) => writeln!(out, "{address}  scrubbing; run kritactl status to see the progress"),
        };
        print.item(text, || {
            let has_begun = begun.is_ok() && !dry_run;
            json!({ "address": address, "begun": has_begun, "dry_run": dry_run, "error": error })
        })?;
        failed = failed.or(begun.err());
    }
    print.end_list()?;
    failed.map_or(Ok(()), |error| Err(error.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shard_passes_verification_only_if_all_replicas_report_the_same_hash() {
        let reply = |hashes: &[Option<u64>]| {
            let replicas = (1..).zip(hashes).map(|(node_number, hash)| v1::ReplicaHash {
                node_number,
                known: hash.is_some(),
                state_hash: hash.unwrap_or(0),
            });
            v1::VerifyReply { shard: 1, index: 5, replicas: replicas.collect(), equal: false }
        };
        for (hashes, expected) in [
            (&[Some(1), Some(1), Some(1)][..], Verdict::Equal),
            (&[Some(1), None, Some(1)], Verdict::Partial),
            (&[Some(1), None, Some(2)], Verdict::Different),
            (&[None, None], Verdict::Partial),
            (&[], Verdict::Partial),
        ] {
            assert_eq!(verdict(&reply(hashes)), expected, "{hashes:?}");
        }
    }
}
