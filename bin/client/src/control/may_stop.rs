//! `kritactl node may-stop`: checks before maintenance that a node can be stopped without interrupting any shard.

use std::collections::BTreeSet;

use krita_proto::survey::{RECHECK_INTERVAL, StopCheck};
use kritaclient::Error;
use kritaclient::blocking::Client;
use serde_json::json;

use super::survey::{Survey, listed};
use crate::connection::Target;
use crate::failure::{Failure, Result};
use crate::output::Printer;

/// Reports whether every shard would stay available without the node, and whether the node could start again.
pub(super) fn may_stop(target: &Target, node: &str, print: &mut Printer<'_>) -> Result {
    let client = target.client()?;
    let survey = Survey::take(client)?;
    let number = survey.number_of(node)?;
    let name = survey.name_of(number).to_owned();
    let problem = survey.restart_problem(number);
    let stopped = interrupted_shards(client, survey, number)?;
    let may = stopped.is_empty() && problem.is_none();
    let text = match &problem {
        Some(problem) => format!("must not stop now, because it might not start again: {problem}"),
        None if may => "may stop: every shard has a majority without it".to_owned(),
        None => format!("must not stop now: {} would have no up-to-date majority", listed(&stopped)),
    };
    let mut result = json!({ "node_id": name, "node_number": number, "may_stop": may, "shards": stopped });
    problem.iter().for_each(|problem| result["restart_problem"] = json!(problem));
    print.line(format_args!("{name} {text}"), result)?;
    if may { Ok(()) } else { Err(Failure::Unhealthy) }
}

/// Returns the shards that would have no up-to-date majority if the node stopped.
fn interrupted_shards(client: &Client, mut survey: Survey, number: u32) -> Result<BTreeSet<u32>, Error> {
    let mut check = StopCheck::new(number, &survey);
    loop {
        if let Some(shards) = check.interrupted_shards(&survey) {
            return Ok(shards);
        }
        std::thread::sleep(RECHECK_INTERVAL);
        survey = Survey::take(client)?;
    }
}
