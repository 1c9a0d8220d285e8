//! Enforces the settings `require_encryption` and `require_audit`. Runs on core 0.
//!
//! - The leader of shard 0 turns a requirement on only if the nodes that meet it are a majority of every shard.
//!   It responds only after the others have exited, so that they get no later write. If it lacks the safeguard itself,
//!   it exits without a response, and its successor answers the retry.
//! - A member does not admit a node that lacks a required safeguard, and refuses its links in both directions.
//! - A node that learns that it lacks one exits. `refresh` first asks the other members for newer metadata, which may
//!   lift the requirement, and which a node without links gets in no other way.
//! - The data directory keeps the newest requirement, because a restarted node serves stale reads before it has the
//!   metadata again. The file also outranks the older requirements that the node sees while it replays its log.

use std::rc::Rc;
use std::time::Duration;

use krita_node_config::input::NodeInput;
use krita_node_failure::{Failure, NodeFailure};
use krita_node_metadata::change::MetaChange;
use krita_node_metadata::{Member, MemberState, MetaState, Setting};
use krita_node_request::LocalNode;
use krita_node_security::cursor_key::CursorKey;
use krita_node_security::safeguards::{REQUIREMENT_FILE, Requirement};
use krita_node_shard::handles::Handles;
use krita_node_shard::peers::Peers;
use krita_proto::safeguards::{Safeguard, Safeguards};
use krita_proto::v1;
use krita_runtime::{Runtime, join_all};

const FILE_BYTES_MAX: usize = 64;
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// How long one attempt to turn a requirement on waits for the nodes that lack it to exit, and how often it checks.
const EXIT_TIMEOUT: Duration = Duration::from_secs(3);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Fails if the node lacks a safeguard that its cluster required when the node last ran.
pub async fn check_start(runtime: &Runtime, input: &NodeInput) -> Result<(), NodeFailure> {
    let path = input.config.data_directory.join(REQUIREMENT_FILE);
    let stored = runtime.read_small_file(&path, FILE_BYTES_MAX).await.unwrap_or_default();
    input.safeguards.learn(Requirement::decode(&stored));
    input.safeguards.set_missing(input.config.missing_safeguards());
    let advice =
        |reason| format!("{reason}; if the cluster has lifted that since, delete {}", path.display());
    input.safeguards.check().map_err(|reason| NodeFailure(advice(reason)))
}

/// The key for cursors that this node had when it last ran.
pub async fn saved_cursor_key(runtime: &Runtime, input: &NodeInput) -> Option<CursorKey> {
    let path = input.config.data_directory.join(CursorKey::FILE);
    runtime.read_small_file(&path, size_of::<CursorKey>()).await.ok()?.try_into().ok().map(CursorKey)
}

/// Keeps the requirement and the key for cursors in the data directory.
#[derive(Default)]
pub(super) struct RequirementFile {
    saved: Requirement,
    saved_key: Option<CursorKey>,
}

impl RequirementFile {
    /// After an error, the next call tries again.
    pub(super) async fn update(
        &mut self,
        disk: &Runtime,
        input: &NodeInput,
        key: Option<CursorKey>,
    ) -> std::io::Result<()> {
        let requirement = input.safeguards.requirement();
        if requirement != self.saved {
            let path = input.config.data_directory.join(REQUIREMENT_FILE);
            disk.replace_small_file(&path, requirement.encode().as_bytes()).await?;
            self.saved = requirement;
        }
        if let Some(new) = key.filter(|_| key != self.saved_key) {
            disk.replace_small_file(&input.config.data_directory.join(CursorKey::FILE), &new.0).await?;
            self.saved_key = key;
        }
        Ok(())
    }
}

/// The safeguard that a change, or its dry run, requires from now on.
pub(super) fn turned_on_by(change: &MetaChange) -> Option<Safeguard> {
    match change {
        MetaChange::Trial(change) => turned_on_by(change),
        MetaChange::Setting(setting, 1) => {
            Setting::REQUIREMENTS.into_iter().find(|(it, _)| it == setting).map(|(_, safeguard)| safeguard)
        }
        _ => None,
    }
}

/// Asks the members for their safeguards, on behalf of the leader of shard 0.
pub(super) struct SafeguardSurvey {
    runtime: Runtime,
    node: Rc<LocalNode>,
    peers: Rc<Peers>,
}

impl SafeguardSurvey {
    pub(super) fn new(handles: &Handles<'_>) -> Self {
        Self { runtime: handles.runtime.clone(), node: handles.node.clone(), peers: handles.peers.clone() }
    }

    /// Returns the members that would have to stop if the safeguard were required. Fails if that could cost a quorum.
    pub(super) async fn check(
        &self,
        state: &MetaState,
        safeguard: Safeguard,
    ) -> Result<Vec<Member>, Failure> {
        decide(state, safeguard, &self.survey(state, safeguard).await)
    }

    /// Whether every member reports the safeguard. It asks none while one is down, because that would only time out.
    pub(super) async fn all_have(&self, state: &MetaState, safeguard: Safeguard) -> bool {
        state.members().all(|it| it.state == MemberState::Retired || !it.is_down())
            && self.survey(state, safeguard).await.iter().all(|(_, report)| *report == Some(true))
    }

    /// Waits until no member that lacks the safeguard responds. The client retries after the error.
    pub(super) async fn await_exits(&self, state: &MetaState, safeguard: Safeguard) -> Result<(), Failure> {
        let deadline = self.runtime.now() + EXIT_TIMEOUT;
        for (member, mut report) in self.survey(state, safeguard).await {
            while report == Some(false) {
                if self.runtime.now() >= deadline {
                    let (node, name) = (&member.node.node_id, safeguard.name());
                    let message =
                        format!("{name} is now required, but {node} lacks it and still runs: stop it");
                    return Err(Failure::unavailable(message));
                }
                self.runtime.sleep(EXIT_POLL_INTERVAL).await;
                report = self.missing(member).await.map(|missing| !missing.contains(safeguard));
            }
        }
        Ok(())
    }

    /// Whether each member has the safeguard. A member that lacks one that is already required is about to exit.
    async fn survey<'a>(
        &self,
        state: &'a MetaState,
        safeguard: Safeguard,
    ) -> Vec<(&'a Member, Option<bool>)> {
        let (members, required) = (state.members(), state.settings().requirement());
        let report = async |member| {
            let has =
                |missing: Safeguards| !missing.contains(safeguard) && required.check("", missing).is_ok();
            (member, self.missing(member).await.map(has))
        };
        join_all(members.filter(|it| it.state != MemberState::Retired).map(&report)).await
    }

    /// `None` if the member does not respond, or runs an earlier release.
    async fn missing(&self, member: &Member) -> Option<Safeguards> {
        if self.is_this_node(member) {
            return Some(self.node.input().safeguards.missing());
        }
        let request = v1::NodeStatus::default();
        let status = self.peers.request_any_core(member.number.0, &request, STATUS_TIMEOUT).await.ok()?;
        Safeguards::missing_in(status.diagnostics.as_ref())
    }

    fn is_this_node(&self, member: &Member) -> bool {
        member.node.node_uuid == self.node.identity().node_uuid
    }
}

/// A member that has not responded may lack the safeguard, so it does not count towards a quorum.
fn decide(
    state: &MetaState,
    safeguard: Safeguard,
    reports: &[(&Member, Option<bool>)],
) -> Result<Vec<Member>, Failure> {
    let reporting = |report| reports.iter().filter(move |it| it.1 == report).map(|it| it.0);
    if state.has_quorums_without(|member| reporting(Some(true)).all(|it| it.number != member.number)) {
        return Ok(reporting(Some(false)).cloned().collect());
    }
    let lacking = reporting(Some(false)).map(|it| format!("{} lacks it", it.node.node_id));
    let silent = reporting(None).map(|it| format!("{} does not report it", it.node.node_id));
    Err(Failure::invalid(format!(
        "cannot require {}: a shard would lose its quorum, because {}; set {} on those nodes first",
        safeguard.name(),
        Vec::from_iter(lacking.chain(silent)).join(", "),
        safeguard.keys()
    )))
}

#[cfg(test)]
mod tests {
    use krita_node_metadata::testing::formed;

    use super::*;

    #[test]
    fn requirement_needs_a_majority_of_every_shard_that_is_known_to_meet_it() {
        let stopped = |factor, reports: [Option<bool>; 3]| {
            let state = formed(3, 4, factor);
            let decided = decide(&state, Safeguard::AuditLog, &Vec::from_iter(state.members().zip(reports)));
            decided.map(|members| members.len()).map_err(|failure| failure.message)
        };
        let (on, off) = (Some(true), Some(false));
        assert_eq!(
            [[on, on, on], [on, off, on], [on, None, on]].map(|it| stopped(3, it)),
            [Ok(0), Ok(1), Ok(0)]
        );
        assert!(stopped(3, [on, off, None]).unwrap_err().contains("n2 lacks it, n3 does not report it"));
        assert!(stopped(1, [on, off, on]).is_err(), "that node has the only replica of a shard");
    }
}
