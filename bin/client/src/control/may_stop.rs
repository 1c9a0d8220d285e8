//! `kritactl node may-stop`: checks before maintenance that a node can be stopped without interrupting any shard.
//!
//! Leaders report the nodes that they need for a quorum, but that is not enough. A leader tolerates some lag in each
//! follower, and this lag adds up over many shards. Older releases also count lag in entries, whatever their size. So
//! this command also requires the remaining replicas to apply, within about a second, everything that was committed
//! when it started.

use std::collections::BTreeSet;
use std::time::Duration;

use kritaclient::Error;
use kritaclient::blocking::Client;
use serde_json::json;

use super::survey::{Survey, listed};
use crate::connection::Target;
use crate::failure::Failure;
use crate::output::Printer;

/// How many times, and at what interval, lagging replicas are checked again.
const RECHECKS_MAX: u32 = 4;
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Reports whether every shard would stay available without the node.
pub(super) fn may_stop(target: &Target, node: &str, print: &mut Printer<'_>) -> Result<(), Failure> {
    let client = target.client()?;
    let survey = Survey::take(client)?;
    let number = survey.number_of(node)?;
    let name = survey.name_of(number).to_owned();
    let stopped = interrupted_shards(client, survey, number)?;
    let may = stopped.is_empty();
    print.result(
        |out| match may {
            true => writeln!(out, "{name} may stop: every shard has a majority without it"),
            false => writeln!(
                out,
                "{name} must not stop now: {} would have no up-to-date majority",
                listed(&stopped)
            ),
        },
        || json!({ "node_id": name, "node_number": number, "may_stop": may, "shards": stopped }),
    )?;
    if may { Ok(()) } else { Err(Failure::Unhealthy) }
}

/// Returns the shards that would have no up-to-date majority if the node stopped.
fn interrupted_shards(client: &Client, mut survey: Survey, number: u32) -> Result<BTreeSet<u32>, Error> {
    let committed = survey.commit_indexes();
    let mut rechecks = 0;
    loop {
        let stopped = survey.stopped_without(number);
        if !stopped.is_empty() {
            return Ok(stopped);
        }
        let lagging = survey.lagging_without(number, &committed);
        if lagging.is_empty() || rechecks == RECHECKS_MAX {
            return Ok(lagging);
        }
        rechecks += 1;
        std::thread::sleep(RECHECK_INTERVAL);
        survey = Survey::take(client)?;
    }
}
