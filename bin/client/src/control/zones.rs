//! Sets `leader_zones`, and shows it with the round trips between nodes.

use std::io::{self, Write};
use std::time::Duration;

use krita_proto::v1::ZoneReport;
use krita_proto::zones::{self, LEADER_ZONES};
use kritaclient::MemberHealth;
use kritaclient::blocking::Client;
use serde_json::{Value, json};

use crate::failure::{Result, refused};
use crate::output::Printer;

const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// The text shows all pairs of up to five nodes, and otherwise the longest.
const PAIRS_SHOWN_MAX: usize = 10;

/// The cluster's report, if it can give one. A diagnosis must neither fail nor wait for a lost quorum.
pub(super) fn report(
    members: &[MemberHealth],
    connect: impl FnOnce() -> Option<Client>,
) -> Option<ZoneReport> {
    let is_led = members.iter().any(|member| member.status.as_ref().is_ok_and(|it| it.metadata_age_ms == 0));
    if !is_led || members.len() < 2 {
        return None;
    }
    connect()?.with_timeout(REPORT_TIMEOUT).zone_report().ok()?
}

pub(super) fn write_text(out: &mut dyn Write, report: &ZoneReport) -> io::Result<()> {
    if !report.leader_zones.is_empty() {
        writeln!(out, "leader zones: {}", zones::format(&report.leader_zones))?;
    }
    let shown = report.round_trips.iter().take(PAIRS_SHOWN_MAX);
    let pairs: Vec<String> = shown
        .map(|it| format!("{} to {} {:.1} ms", it.from, it.to, f64::from(it.round_trip_us) / 1e3))
        .collect();
    match report.round_trips.len() {
        0 => writeln!(out, "round trips: not measured yet"),
        1..=PAIRS_SHOWN_MAX => writeln!(out, "round trips: {}", pairs.join(", ")),
        _ => writeln!(out, "longest round trips: {}", pairs.join(", ")),
    }
}

pub(super) fn add_to(result: &mut Value, report: &ZoneReport) {
    let pairs = report.round_trips.iter();
    result["round_trips"] =
        pairs.map(|it| json!({ "from": it.from, "to": it.to, "round_trip_us": it.round_trip_us })).collect();
    result[LEADER_ZONES] = json!(report.leader_zones);
}

/// Adds `leader_zones` to the list of settings, but only if it is set: earlier scripts expect only numbers.
pub(super) fn list(client: &Client, print: &mut Printer<'_>) -> Result {
    let value = client.zone_report()?.unwrap_or_default().leader_zones.join(",");
    if !value.is_empty() {
        print.item(
            |out| writeln!(out, "{LEADER_ZONES} = {value}"),
            || json!({ "name": LEADER_ZONES, "value": value, "default": "" }),
        )?;
    }
    Ok(())
}

pub(super) fn set(client: &Client, value: &str, dry_run: bool, print: &mut Printer<'_>) -> Result {
    // After an error, submit the change anyway: the audit log must record a denied attempt.
    let report = client.zone_report();
    if matches!(report, Ok(None)) {
        return Err(refused!("cannot set {LEADER_ZONES}: upgrade all nodes first"));
    }
    let wanted = zones::parse(value);
    let changed = client.set_leader_zones(wanted.clone(), dry_run)?;
    let what = format!("set {LEADER_ZONES} to {}", zones::format(&wanted.zones));
    if dry_run {
        let present = report?.unwrap_or_default().leader_zones;
        let would_be = wanted.zones.join(",");
        let value = json!({
            "dry_run": true, "name": LEADER_ZONES, "value": present.join(","), "would_be": would_be,
        });
        return print.line(format_args!("would {what}; it is {}", zones::format(&present)), value);
    }
    print.line(
        format_args!("{what}: {}", if changed { "done" } else { "it is so already" }),
        json!({ "changed": changed, "job": null }),
    )
}
