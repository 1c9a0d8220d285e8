//! `kritactl slow` and `kritactl top`: list slow requests and hot keys from all reachable members.

use std::collections::BTreeMap;

use bytes::Bytes;
use krita_proto::ordering::{CollectTree as _, SortCold as _};
use kritaclient::{Error, ErrorCode, MemberHealth, ScanOptions};
use serde_json::json;

use crate::connection::Target;
use crate::failure::Result;
use crate::health::{check_access, fetch_health};
use crate::note;
use crate::output::Printer;

/// The most keys that `top` lists.
const TOP_MAX: usize = 20;

/// Lists the most recent slow requests, oldest first.
pub(super) fn slow(target: &Target, print: &mut Printer<'_>) -> Result {
    let members = member_statuses(target)?;
    let of_member = |member: &MemberHealth| {
        let requests = member.status.as_ref().map(|status| status.slow_requests.clone()).unwrap_or_default();
        let node = member.node_id.clone();
        requests.into_iter().map(move |request| (node.clone(), request)).collect::<Vec<_>>()
    };
    let mut requests: Vec<_> = members.iter().flat_map(of_member).collect();
    requests.sort_cold_by_key(|(_, request)| std::cmp::Reverse(request.ago_ms));
    if requests.is_empty() {
        let nothing = "no recent request took 100 ms or longer";
        return Ok(
            print.result(|out| writeln!(out, "{nothing}"), || json!({ "slow": 0, "reason": nothing }))?
        );
    }
    for (node, request) in &requests {
        let key = request.key.escape_ascii().to_string();
        let outcome = match request.error {
            0 => "OK".to_owned(),
            error => ErrorCode::from_number(error).to_string(),
        };
        let stages = request.stages.unwrap_or_default().passed();
        print.item(
            |out| {
                let (took, ago) = (request.took_us / 1000, request.ago_ms / 1000);
                write!(out, "{ago} s ago  {node}  {} {key}  {took} ms  {outcome}", request.operation)?;
                for (position, (name, time)) in stages.iter().enumerate() {
                    let before = if position == 0 { ": " } else { ", " };
                    write!(out, "{before}{name} {} ms", time / 1000)?;
                }
                writeln!(out)
            },
            || {
                json!({
                    "node_id": node, "operation": request.operation, "key": key, "outcome": outcome,
                    "took_us": request.took_us, "ago_ms": request.ago_ms,
                    "stages_us": stages.iter().copied().collect_tree::<BTreeMap<_, _>>(),
                })
            },
        )?;
    }
    Ok(print.end_list()?)
}

/// Lists the most requested keys.
pub(super) fn top(target: &Target, print: &mut Printer<'_>) -> Result {
    let shards = target.client()?.shards()?;
    let placement = kritaclient::KeyPlacement::from_wire(target.client()?.cluster_status()?.hash_tags);
    let members = member_statuses(target)?;
    let mut rates: BTreeMap<Vec<u8>, u64> = BTreeMap::new();
    for hot in members.iter().flat_map(|member| member.status.iter().flat_map(|status| &status.hot_keys)) {
        *rates.entry(hot.key.to_vec()).or_default() += hot.per_second;
    }
    let mut rates: Vec<(Vec<u8>, u64)> = rates.into_iter().collect();
    rates.sort_cold_by_key(|(_, per_second)| std::cmp::Reverse(*per_second));
    rates.truncate(TOP_MAX);
    if rates.is_empty() {
        check_reads_all_keys(target)?;
        let nothing = "no hot keys: no key stands out in the sample of recent requests";
        return Ok(
            print.result(|out| writeln!(out, "{nothing}"), || json!({ "keys": 0, "reason": nothing }))?
        );
    }
    for (key, per_second) in &rates {
        let owner = shards.iter().find(|shard| shard.hash_range.contains(placement.position(key)));
        let (shard, shown) =
            (owner.expect("the shards cover the ring").number, key.escape_ascii().to_string());
        print.item(
            |out| writeln!(out, "{per_second}/s  {shown}  shard {shard}"),
            || json!({ "key": shown, "per_second": per_second, "shard": shard }),
        )?;
    }
    Ok(print.end_list()?)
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
    match target.client()?.scan(before_first_key).next() {
        Some(Err(Error::Denied(mut detail))) => {
            detail.message = "cannot list hot keys: the token needs read permission on all keys".to_owned();
            Err(Error::Denied(detail).into())
        }
        Some(_) | None => Ok(()),
    }
}
