//! The form of a wait in the overview and in jobs.

use krita_proto::v1;
use schemars::JsonSchema;
use serde::Serialize;

/// Something that the cluster waits for.
#[derive(Serialize, JsonSchema)]
pub(crate) struct ClusterWait<'a> {
    /// A stable name, such as no_destination. Later releases may add kinds.
    kind: &'a str,
    /// What is awaited, and why.
    message: &'a str,
    /// What an operator can do.
    advice: &'a str,
    /// A command that helps.
    command: Option<&'a str>,
    /// The jobs that it holds up.
    jobs: &'a [u64],
    /// The members that it concerns.
    nodes: &'a [String],
    /// How long the wait has lasted, at least.
    waited_ms: u64,
    /// The time until a timer ends the wait; null if it lasts until its cause is gone.
    remaining_ms: Option<u64>,
}

impl<'a> ClusterWait<'a> {
    pub(super) fn from_wire(wait: &'a v1::ClusterWait) -> Self {
        Self {
            kind: &wait.kind,
            message: &wait.message,
            advice: &wait.advice,
            command: Some(&*wait.command).filter(|command| !command.is_empty()),
            jobs: &wait.jobs,
            nodes: &wait.nodes,
            waited_ms: wait.waited_ms,
            remaining_ms: wait.remaining_ms,
        }
    }
}
