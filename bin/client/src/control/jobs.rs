//! `kritactl job`: what the cluster is changing, how far it is, and how to stop it.

use std::io::Write;

use kritaclient::admin::{JobAim, job_state};
use kritaclient::v1;
use kritaclient::v1::cluster_change::Change;
use serde_json::{Value, json};

use super::changes::begun;
use crate::connection::Target;
use crate::failure::Failure;
use crate::output::{Output, Printer, Style};

/// What a job is about, as text and as its parts.
fn what(state: &v1::MetaSnapshot, job: &v1::MetaJob) -> (String, Value) {
    match JobAim::of(state, job) {
        JobAim::Move { shard, from, to, reason } => {
            let way = match (&to, &from) {
                (Some(to), Some(from)) => format!("from {from} to {to}"),
                (Some(to), None) => format!("one more on {to}"),
                (None, Some(from)) => format!("one less on {from}"),
                (None, None) => "nothing".to_owned(),
            };
            let parts = json!({ "kind": "move", "shard": shard, "to": to, "from": from, "reason": reason });
            (format!("move shard {shard}: {way} ({reason})"), parts)
        }
        JobAim::Drain(node) => (format!("drain {node}"), json!({ "kind": "drain", "node": node })),
        JobAim::Decommission(node) => {
            (format!("decommission {node}"), json!({ "kind": "decommission", "node": node }))
        }
        JobAim::Unknown => ("unknown job type (upgrade kritactl)".to_owned(), json!({ "kind": "unknown" })),
    }
}

fn text(
    out: &mut dyn Write,
    state: &v1::MetaSnapshot,
    job: &v1::MetaJob,
    style: Style,
) -> std::io::Result<()> {
    let name = job_state(job);
    let shown = match name {
        "running" | "done" => style.good(name),
        "failed" => style.bad(name),
        _ => style.doubtful(name),
    };
    write!(out, "{}  {shown}  {}  {}/{}", job.job, what(state, job).0, job.done, job.total)?;
    if job.failure.is_empty() { writeln!(out) } else { writeln!(out, "  {}", job.failure) }
}

fn value(state: &v1::MetaSnapshot, job: &v1::MetaJob) -> Value {
    let (_, mut value) = what(state, job);
    value["job"] = job.job.into();
    value["state"] = job_state(job).into();
    value["done"] = job.done.into();
    value["total"] = job.total.into();
    value["failure"] = job.failure.clone().into();
    value
}

/// Lists the jobs.
pub(super) fn list(target: &Target, print: &mut Printer<'_>) -> Result<(), Failure> {
    let state = target.client()?.read_cluster(true)?;
    let style = print.style();
    for job in &state.jobs {
        print.item(|out| text(out, &state, job, style), || value(&state, job))?;
    }
    if state.jobs.is_empty() && print.output() == Output::Text {
        print.bytes(b"no jobs\n")?;
    }
    print.end_list()?;
    Ok(())
}

/// Shows one job.
pub(super) fn show(target: &Target, number: u64, print: &mut Printer<'_>) -> Result<(), Failure> {
    let state = target.client()?.read_cluster(true)?;
    let Some(job) = state.jobs.iter().find(|job| job.job == number) else {
        return Err(Failure::Refused(format!(
            "job {number} not found: it does not exist, or finished too long ago to be listed"
        )));
    };
    let style = print.style();
    print.result(|out| text(out, &state, job, style), || value(&state, job))?;
    Ok(())
}

/// Stops a job.
pub(super) fn cancel(target: &Target, number: u64, print: &mut Printer<'_>) -> Result<(), Failure> {
    begun(target.client()?, Change::CancelJob(number), &format!("cancel job {number}"), print)
}

#[cfg(test)]
mod tests {
    use kritaclient::v1::meta_job::Kind;

    use super::*;

    #[test]
    fn a_job_says_what_it_does() {
        let state = v1::MetaSnapshot {
            members: vec![v1::MetaMember {
                node_number: 2,
                node: Some(v1::MetaNode { node_id: "b".into(), ..Default::default() }),
                ..Default::default()
            }],
            ..Default::default()
        };
        let change = v1::MetaChange {
            shard: 5,
            enters: (9 << 36) | (5 << 16) | 2,
            leaves: (5 << 16) | 3,
            reason: 8,
            ..Default::default()
        };
        let job = v1::MetaJob { job: 7, state: 1, kind: Some(Kind::Change(change)), ..Default::default() };
        assert_eq!(what(&state, &job).0, "move shard 5: from node 3 to b (asked for)");
        let value = value(&state, &job);
        assert_eq!(
            (&value["to"], &value["from"], &value["state"]),
            (&json!("b"), &json!("node 3"), &json!("running"))
        );
        let drain = v1::MetaJob { kind: Some(Kind::Drain(2)), state: 5, ..Default::default() };
        assert_eq!((what(&state, &drain).0.as_str(), job_state(&drain)), ("drain b", "failed"));
    }
}
