//! `kritactl events`: lists and follows the cluster's events.

use std::convert::Infallible;
use std::io::{self, Write};
use std::time::Duration;

use clap::Args;
use krita_backup::parse_time_ms;
use kritaclient::blocking::Client;
use kritaclient::events::{EVENTS_MAX, EventFilter, format_duration, format_time, parse_kind};
use kritaclient::{Error, Events, v1};
use serde_json::{Value, json};

use crate::connection::Target;
use crate::failure::{Failure, Result};
use crate::hangup::until_hangup;
use crate::note;
use crate::output::{Output, Printer, Style, shown, with_bytes};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The arguments of `kritactl events`.
#[derive(Args, Debug)]
#[command(after_help = "\
Reads a node's copy of the events, so it works without a quorum. Times are in UTC.

Examples:
  kritactl events
  kritactl events --since 12h --warnings
  kritactl events --node node2 --kind health,upgrade
  kritactl events --follow -o json")]
pub struct EventsArguments {
    /// Show only events from this time on: an age such as 2h, or a time such as 2026-12-26T13:03:00Z.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    since: Option<u64>,
    /// Show only events up to this time.
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "follow")]
    until: Option<u64>,
    /// Show only these kinds, such as node_lost, or categories: health, membership, sharding, move, setting, schema,
    /// backup, upgrade, leadership, data.
    #[arg(long, value_delimiter = ',', value_parser = parse_kind)]
    kind: Vec<String>,
    /// Show only events of the node with this name (node_id).
    #[arg(long)]
    node: Option<String>,
    /// Show only events of this shard.
    #[arg(long)]
    shard: Option<u32>,
    /// Show only events of this job.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    job: Option<u64>,
    /// Show only warnings, such as lost nodes and failed jobs.
    #[arg(long)]
    warnings: bool,
    /// Show at most this many past events, the newest ones [default: 100, or all with --since].
    #[arg(long, value_name = "COUNT")]
    limit: Option<usize>,
    /// Keep running, and print new events as they happen.
    #[arg(short, long)]
    follow: bool,
}

/// Parses an age or a time into milliseconds since 1970.
fn parse_time(text: &str) -> Result<u64, String> {
    let text = text.trim();
    let Ok(age) = humantime::parse_duration(text.strip_suffix("ago").unwrap_or(text).trim()) else {
        let forms =
            "expected an age such as 30m or 2h, or a time with an offset, such as 2026-12-26T13:03:00Z";
        return parse_time_ms(text).map_err(|_| forms.to_owned());
    };
    Ok(krita_toolkit::unix_time().saturating_sub(age).as_millis() as u64)
}

pub(super) fn run(target: &Target, arguments: &EventsArguments, print: &mut Printer<'_>) -> Result {
    if arguments.since.zip(arguments.until).is_some_and(|(since, until)| since > until) {
        return Err(Failure::Usage("--since must not be later than --until".to_owned()));
    }
    let filter = EventFilter {
        since_ms: arguments.since,
        until_ms: arguments.until,
        kinds: arguments.kind.clone(),
        node: arguments.node.clone(),
        shard: arguments.shard,
        job: arguments.job,
        warnings: arguments.warnings,
        ..EventFilter::default()
    };
    let client = target.client()?;
    let Events { list, node_id, is_current, .. } = client.events(0)?;
    if !list.recording {
        note::say(
            "note: the cluster records events only once every member runs a release that supports them",
        );
    } else if !is_current {
        note_stale(&node_id);
    }
    print.order_columns(["time", "kind", "message", "reason"].map(str::to_owned).into());
    let matches: Vec<&v1::ClusterEvent> = list.events.iter().filter(|event| filter.matches(event)).collect();
    let limit = arguments.limit.unwrap_or(if arguments.since.is_some() { EVENTS_MAX } else { 100 });
    let omitted = matches.len().saturating_sub(limit);
    if omitted > 0 && arguments.limit.is_none() {
        note::say(format_args!("note: {omitted} older events are not shown; use --since or --limit"));
    }
    matches[omitted..].iter().try_for_each(|event| print_event(event, print))?;
    if arguments.follow {
        let after = list.events.last().map_or(0, |event| event.id);
        return match until_hangup(client, || follow(client, &filter, (after, is_current), print)) {
            Some(Err(failure)) => Err(failure),
            None => Ok(()),
        };
    }
    super::access::end_list(matches.is_empty(), "no events", print)
}

/// Prints each new event once, until an error that a retry cannot fix. It continues through outages.
fn follow(
    client: &Client,
    filter: &EventFilter,
    (mut after, mut was_current): (u64, bool),
    print: &mut Printer<'_>,
) -> Result<Infallible> {
    let mut was_reachable = true;
    while !client.is_closed() {
        print.flush_items()?;
        std::thread::sleep(POLL_INTERVAL);
        match client.events(after) {
            Ok(Events { list, node_id, is_current, .. }) => {
                if was_current && !is_current {
                    note_stale(&node_id);
                }
                (was_current, was_reachable) = (is_current, true);
                after = list.events.last().map_or(after, |event| event.id);
                let mut matches = list.events.iter().filter(|event| filter.matches(event));
                matches.try_for_each(|event| print_event(event, print))?;
            }
            Err(Error::Unavailable(detail)) => {
                if std::mem::take(&mut was_reachable) {
                    note::say(format_args!("note: {}; retrying", detail.message));
                }
            }
            Err(error) => return Err(error.into()),
        }
    }
    Err(Failure::Refused("stdout was closed".to_owned()))
}

fn note_stale(node_id: &str) {
    note::say(format_args!(
        "note: shard 0 has no reachable leader, so the newest events may be missing; this is the copy of {}",
        shown(node_id.as_bytes())
    ));
}

fn print_event(event: &v1::ClusterEvent, print: &mut Printer<'_>) -> io::Result<()> {
    let (style, is_table) = (print.style(), print.output() == Output::Table);
    let row = || {
        let time = format_time(event.at_ms).to_string();
        json!({ "time": time, "kind": event.kind, "message": event.message, "reason": event.reason })
    };
    print.item(|out| text(out, event, style), || if is_table { row() } else { json(event) })
}

fn text(out: &mut dyn Write, event: &v1::ClusterEvent, style: Style) -> io::Result<()> {
    let mut line = event.message.clone();
    if !event.reason.is_empty() {
        line = format!("{line}: {}", event.reason);
    }
    let details = [
        event.prefix.as_ref().map(|prefix| format!("prefix \"{}\"", shown(prefix))),
        (event.job != 0).then(|| format!("job {}", event.job)),
        event.duration_ms.map(|ms| format!("after {}", format_duration(ms))),
    ];
    let details: Vec<String> = details.into_iter().flatten().collect();
    if !details.is_empty() {
        line = format!("{line} ({})", details.join(", "));
    }
    let kind = format!("{:<19}", shown(event.kind.as_bytes()));
    let kind = if event.warning { style.doubtful(&kind) } else { kind };
    writeln!(out, "{}  {kind}  {}", format_time(event.at_ms), shown(line.as_bytes()))
}

/// An event with the fields that the REST API gives it.
pub(super) fn json(event: &v1::ClusterEvent) -> Value {
    let value = json!({
        "id": event.id, "at_ms": event.at_ms, "category": event.category, "kind": event.kind,
        "severity": event.severity(), "message": event.message,
        "reason": Some(&event.reason).filter(|reason| !reason.is_empty()),
        "nodes": event.nodes, "shards": event.shards, "job": (event.job != 0).then_some(event.job),
        "duration_ms": event.duration_ms,
    });
    event.prefix.iter().fold(value, |value, prefix| with_bytes(value, "prefix", prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_is_one_line_without_control_characters() {
        let event = v1::ClusterEvent {
            at_ms: 1_798_290_180_000,
            kind: "drain_finished".to_owned(),
            message: "a\x1b\nb is drained".to_owned(),
            reason: "why".to_owned(),
            job: 4,
            duration_ms: Some(61_500),
            ..Default::default()
        };
        let mut line = Vec::new();
        text(&mut line, &event, Style::PLAIN).unwrap();
        assert_eq!(
            String::from_utf8(line).unwrap(),
            "2026-12-26T13:03:00Z  drain_finished       a\\x1b\\nb is drained: why (job 4, after 1m 1s)\n"
        );
    }

    #[test]
    fn time_is_an_age_or_has_an_offset() {
        assert_eq!(parse_time("2026-12-26 14:03+01:00"), Ok(1_798_290_180_000));
        assert!(parse_time("2h ago").unwrap() < parse_time("1h").unwrap());
        assert_eq!(parse_time("900years"), Ok(0));
        assert!(parse_time("2026-12-26 14:03").is_err() && parse_time("yesterday").is_err());
    }
}
