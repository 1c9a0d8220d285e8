//! Turns on the protections that need no operator: the key for cursors, and `require_encryption` and `require_audit`
//! once all members meet them. Runs on the leader of shard 0.

use std::rc::Rc;

use krita_node_metadata::{Command, MetaState, Setting, Version};
use krita_node_request::RunningConfig;
use krita_node_security::cursor_key::CursorKey;
use krita_node_shard::handles::Handles;
use krita_proto::feature::Feature;
use krita_runtime::Runtime;

use crate::host::MetaGroup;
use crate::requirements::SafeguardSurvey;

pub(super) struct Protections {
    runtime: Runtime,
    running: Rc<RunningConfig>,
    survey: SafeguardSurvey,
}

impl Protections {
    pub(super) fn new(handles: &Handles<'_>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            running: handles.running.clone(),
            survey: SafeguardSurvey::new(handles),
        }
    }

    /// Reads the state anew, because this round may have raised the feature version. The next round repeats a failure.
    pub(super) async fn turn_on(&self, host: &impl MetaGroup) {
        let Some((_, state)) = host.leader_state() else { return };
        if state.feature < Feature::DefaultProtections.version() {
            return;
        }
        // The expected version leaves an operator's choice alone, even one that is made during the survey.
        let expected = Version(0);
        for (setting, safeguard) in Setting::REQUIREMENTS {
            let is_due = state.settings().version(setting) == expected
                && !self.running.config().missing_safeguards().contains(safeguard);
            if is_due && self.survey.all_have(&state, safeguard).await {
                host.try_command(&Command::SetSetting { setting, value: 1, expected }).await;
            }
        }
        // The key comes last, because it makes the nodes of a new cluster ready.
        if lacks_key(&state) {
            let key = CursorKey(std::array::from_fn(|_| self.runtime.random_u64() as u8));
            host.try_command(&Command::SetCursorKey(key)).await;
        }
    }
}

/// Whether the cluster can have a key for cursors, but has none yet.
pub(super) fn lacks_key(state: &MetaState) -> bool {
    state.feature >= Feature::DefaultProtections.version() && state.cursor_key.is_none()
}
