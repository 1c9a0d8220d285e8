//! `kritactl slow` and `kritactl top`: list the slow requests of all reachable members, and what causes them.

use std::collections::BTreeMap;

use bytes::Bytes;
use krita_proto::insights::{self, Finding, Report};
use krita_proto::ordering::{CollectTree as _, SortCold as _};
use kritaclient::{Error, ErrorCode, MemberHealth, ScanOptions, v1};
use serde_json::json;

use crate::connection::Target;
use crate::failure::Result;
use crate::health::{check_access, fetch_health};
use crate::note;
use crate::output::Printer;

/// Lists the most recent slow requests, oldest first.
pub(super) fn slow(target: &Target, print: &mut Printer<'_>) -> Result {
    let members = member_statuses(target)?;
    let of_node = |(node, status)| insights::slow_requests(status).into_iter().map(move |slow| (node, slow));
    let mut requests: Vec<_> = statuses(&members).flat_map(of_node).collect();
    requests.sort_cold_by_key(|(_, (request, _))| std::cmp::Reverse(request.ago_ms));
    if requests.is_empty() {
        let nothing = "no recent request took 100 ms or longer";
        return print.line(nothing, json!({ "slow": 0, "reason": nothing }));
    }
    for (node, (request, explanation)) in &requests {
        let krita_proto::v1::Explanation { stages, shards, waited_for, token } = explanation;
        let key = request.key.escape_ascii().to_string();
        let outcome = match request.error {
            0 => "OK".to_owned(),
            error => ErrorCode::from_number(error).to_string(),
        };
        print.item(
            |out| {
                let (took, ago) = (request.took_us / 1000, request.ago_ms / 1000);
                write!(out, "{ago} s ago  {node}  {} {key}  {took} ms  {outcome}", request.operation)?;
                for (position, it) in stages.iter().enumerate() {
                    let before = if position == 0 { ": " } else { ", " };
                    write!(out, "{before}{} {} ms", it.stage, it.took_us / 1000)?;
                }
                if waited_for.is_some() {
                    write!(out, "; waited for {}", if key.is_empty() { "a lock" } else { &key })?;
                }
                if !shards.is_empty() {
                    write!(out, "; {}", super::transactions::shards(shards))?;
                }
                if token.is_empty() { writeln!(out) } else { writeln!(out, "; token {token}") }
            },
            || {
                json!({
                    "node_id": node, "operation": request.operation, "key": key, "outcome": outcome,
                    "took_us": request.took_us, "ago_ms": request.ago_ms,
                    "stages_us": stages.iter().map(|it| (&it.stage, it.took_us)).collect_tree::<BTreeMap<_, _>>(),
                    "waited": waited_for.is_some(), "shards": shards, "token": token,
                })
            },
        )?;
    }
    Ok(print.end_list()?)
}

/// Lists hot keys, contended keys, costly queries and findings. Every row of JSON has the fields of a hot key, on which
/// released scripts rely.
pub(super) fn top(target: &Target, print: &mut Printer<'_>) -> Result {
    let shards = target.client()?.shards()?;
    let placement = kritaclient::KeyPlacement::from_wire(target.client()?.cluster_status()?.hash_tags);
    let shard_of = |key: &[u8]| {
        let owner = shards.iter().find(|shard| shard.hash_range.contains(placement.position(key)));
        owner.expect("the shards cover the ring").number
    };
    let members = member_statuses(target)?;
    let missing = members.len() - statuses(&members).count();
    let Report { hot_keys, contended_keys, queries, findings } =
        Report::new(statuses(&members), missing, |_| true);
    if hot_keys.is_empty() && contended_keys.is_empty() && queries.is_empty() {
        check_reads_all_keys(target)?;
    }
    let mut rows = Vec::new();
    for (key, per_second) in &hot_keys {
        let text = format!("{per_second}/s  {}  shard {}", key.escape_ascii(), shard_of(key));
        rows.push((
            key.clone(),
            text,
            json!({ "kind": "hot", "per_second": per_second, "shard": shard_of(key) }),
        ));
    }
    for krita_proto::v1::Cost { key, conflicts, count, waited_us, .. } in contended_keys {
        let (shown, shard, waited_ms) = (key.escape_ascii(), shard_of(&key), waited_us / 1000);
        let text = format!(
            "contended  {shown}  shard {shard}: {conflicts} conflicts, {count} waits for {waited_ms} ms"
        );
        let fields = json!({
            "kind": "contended", "shard": shard, "conflicts": conflicts, "waits": count, "waited_us": waited_us,
        });
        rows.push((key, text, fields));
    }
    for krita_proto::v1::Cost { key, count, examined, matched, .. } in queries {
        let text = format!(
            "queries  {}: {count} pages examined {examined} keys, and found {matched}",
            key.escape_ascii()
        );
        rows.push((
            key,
            text,
            json!({ "kind": "queries", "pages": count, "examined": examined, "matched": matched }),
        ));
    }
    for Finding { kind, key, cause, remedy } in findings {
        let text = format!("problem: {cause}\n  remedy: {remedy}");
        rows.push((key.unwrap_or_default(), text, json!({ "kind": kind, "cause": cause, "remedy": remedy })));
    }
    if rows.is_empty() {
        let nothing = "no hot keys: no key stands out in the sample of recent requests";
        return print.line(nothing, json!({ "keys": 0, "reason": nothing }));
    }
    for (key, text, fields) in rows {
        let mut row = json!({ "key": key.escape_ascii().to_string(), "per_second": 0, "shard": null });
        fields.as_object().into_iter().flatten().for_each(|(name, value)| row[name] = value.clone());
        print.item(|out| writeln!(out, "{text}"), || row)?;
    }
    Ok(print.end_list()?)
}

/// The names and the statuses of the members that have responded.
fn statuses(members: &[MemberHealth]) -> impl Iterator<Item = (&str, &v1::NodeStatusReply)> {
    members.iter().filter_map(|member| Some((&*member.node_id, member.status.as_ref().ok()?)))
}

/// Returns the status of all members. Fails if access is denied or no member responds, because an empty list would
/// suggest that there is nothing to report.
fn member_statuses(target: &Target) -> Result<Vec<MemberHealth>> {
    let members = fetch_health(target, true)?;
    check_access(&members)?;
    let any_responded = members.iter().any(|member| member.status.is_ok());
    for member in &members {
        match &member.status {
            Ok(_) => {}
            Err(error) if any_responded => {
                note::say(format_args!("note: the results do not include {}: {error}", member.address));
            }
            Err(error) => return Err(error.clone().into()),
        }
    }
    Ok(members)
}

/// Checks that the token may read all keys, because nodes silently omit hot keys otherwise. The test is a scan from the
/// empty key, which is denied if and only if the token lacks that permission.
fn check_reads_all_keys(target: &Target) -> Result {
    let before_first_key =
        ScanOptions { end: Bytes::from_static(&[0]), keys_only: true, ..Default::default() };
    match target.client()?.scan(before_first_key.per_key()).next() {
        Some(Err(Error::Denied(mut detail))) => {
            detail.message = "cannot list hot keys: the token needs read permission on all keys".to_owned();
            Err(Error::Denied(detail).into())
        }
        Some(_) | None => Ok(()),
    }
}
