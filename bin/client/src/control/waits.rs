//! Prints what the cluster waits for, in `kritactl status` and in the commands that show or follow a job.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::time::Duration;

use krita_proto::waits::{NO_QUORUM, OVERLOAD, of_cluster};
use kritaclient::admin::is_active;
use kritaclient::{MemberHealth, v1};
use serde_json::{Value, json};

use crate::note;

/// A command that follows a job reports a wait once it has lasted this long. Shorter ones are part of every job.
const NOTEWORTHY_MS: u64 = 3_000;

/// Waits, most urgent first.
#[derive(Default)]
pub(super) struct Waits(Vec<v1::ClusterWait>);

impl Waits {
    /// The waits that these members report.
    pub(super) fn of(members: &[MemberHealth]) -> Self {
        Self::of_reports(members.iter().flat_map(|member| &member.status))
    }

    pub(super) fn of_reports<'a>(reports: impl Iterator<Item = &'a v1::NodeStatusReply>) -> Self {
        Self(of_cluster(reports).into_iter().cloned().collect())
    }

    /// Those that hold up a job.
    pub(super) fn of_job(&self, job: &v1::MetaJob) -> Self {
        Self(self.0.iter().filter(|wait| is_active(job) && wait.jobs.contains(&job.job)).cloned().collect())
    }

    pub(super) fn lacks_quorum(&self) -> bool {
        self.0.iter().any(|wait| wait.kind == NO_QUORUM)
    }

    /// The message of a wait that has lasted for `time`, and that only an operator can end.
    pub(super) fn blocked_for(&self, time: Duration) -> Option<&str> {
        let kinds = ["no_destination", "meta_voters", "shards_without_quorum"];
        let mut blocking =
            self.0.iter().filter(|it| kinds.contains(&it.kind.as_str()) && it.remaining_ms.is_none());
        blocking.find(|it| Duration::from_millis(it.waited_ms) >= time).map(|it| it.message.as_str())
    }

    pub(super) fn except(&self, is_omitted: impl Fn(&v1::ClusterWait) -> bool) -> Self {
        Self(self.0.iter().filter(|wait| !is_omitted(wait)).cloned().collect())
    }

    pub(super) fn write_text(&self, out: &mut dyn Write) -> io::Result<()> {
        self.0.iter().try_for_each(|wait| writeln!(out, "{}", text(wait, "")))
    }

    /// Writes the waits below the line of their job.
    pub(super) fn write_indented(&self, out: &mut dyn Write) -> io::Result<()> {
        self.0.iter().try_for_each(|wait| writeln!(out, "{}", text(wait, "    ")))
    }

    /// Prints the noteworthy waits to stderr, unless `reported` has their messages already.
    pub(super) fn report_new(&self, reported: &mut BTreeSet<String>) {
        for wait in &self.0 {
            if wait.waited_ms >= NOTEWORTHY_MS && reported.insert(wait.message.clone()) {
                note::say(text(wait, ""));
            }
        }
    }

    /// Adds the field `waits` to a command's result, if there are any.
    pub(super) fn add_to(&self, result: &mut Value) {
        let value = |wait: &v1::ClusterWait| {
            json!({
                "kind": wait.kind, "message": wait.message, "advice": wait.advice,
                "command": Some(&wait.command).filter(|command| !command.is_empty()),
                "jobs": wait.jobs, "nodes": wait.nodes, "waited_ms": wait.waited_ms, "remaining_ms": wait.remaining_ms,
            })
        };
        if !self.0.is_empty() {
            result["waits"] = self.0.iter().map(value).collect();
        }
    }

    pub(super) fn added_to(&self, mut result: Value) -> Value {
        self.add_to(&mut result);
        result
    }
}

fn text(wait: &v1::ClusterWait, indent: &str) -> String {
    let duration = |seconds| humantime::format_duration(Duration::from_secs(seconds));
    let left = wait.remaining_ms.map(|ms| format!(", {} left", duration(ms.div_ceil(1_000))));
    let state = if wait.kind == OVERLOAD { "overload" } else { "waiting" };
    let mut text = format!(
        "{indent}{state} for {}{}: {}\n{indent}    {}",
        duration(wait.waited_ms / 1_000),
        left.unwrap_or_default(),
        wait.message,
        wait.advice
    );
    if !wait.command.is_empty() {
        text += &format!("\n{indent}    $ {}", wait.command);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_wait_for_an_operator_blocks_a_job() {
        let blocks = |kind: &str, waited_ms, remaining_ms| {
            let wait =
                v1::ClusterWait { kind: kind.to_owned(), waited_ms, remaining_ms, ..Default::default() };
            Waits(vec![wait]).blocked_for(Duration::from_secs(1)).is_some()
        };
        assert!(blocks("no_destination", 1_000, None));
        assert!(!blocks("no_destination", 999, None) && !blocks("no_destination", 1_000, Some(1)));
        assert!(!blocks("job_step", 1_000, None));
    }

    #[test]
    fn job_shows_its_own_waits_with_their_times_while_it_runs() {
        let wait = |job| v1::ClusterWait {
            message: "It waits.".to_owned(),
            advice: "Act.".to_owned(),
            command: "kritactl status".to_owned(),
            jobs: vec![job],
            waited_ms: 42_900,
            remaining_ms: Some(557_100),
            ..Default::default()
        };
        let text = |state| {
            let (job, mut out) = (v1::MetaJob { job: 7, state, ..Default::default() }, Vec::new());
            Waits(vec![wait(6), wait(7)]).of_job(&job).write_indented(&mut out).unwrap();
            String::from_utf8(out).unwrap()
        };
        assert_eq!(
            text(1),
            "    waiting for 42s, 9m 18s left: It waits.\n        Act.\n        $ kritactl status\n"
        );
        assert_eq!(text(3), "");
    }
}
