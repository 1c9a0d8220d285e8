//! Advances the version clocks of all shards, so that a restored cluster never reuses a version of its predecessor.
//! The leader of shard 0 sends the steps; each is idempotent, so the client repeats the request after any failure.
//!
//! Each step names a hash range that its shard must own, so the request fails while a range is between two owners. A
//! later transfer carries the advanced clock along.

use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use krita_node_base::failure::Failure;
use krita_node_meta::{MemberState, MetaState, Version};
use krita_proto::feature::Feature;

use crate::cluster::host::{MetaGroup, ShardRequests};

const SHARDS_AT_ONCE: usize = 4_096;
const STEP_TIMEOUT: Duration = Duration::from_secs(2);

/// Makes every later version in the cluster greater than `floor`.
pub(super) async fn advance(host: &(impl MetaGroup + ShardRequests), floor: u64) -> Result<(), Failure> {
    let (_, state) =
        host.leader_state().ok_or_else(|| Failure::unavailable("shard 0 has a new leader; retry"))?;
    check_feature(&state)?;
    let steps = state.map().ring().shards().map(|part| host.advance_versions(part, floor, STEP_TIMEOUT));
    let advanced = stream::iter(steps).buffer_unordered(SHARDS_AT_ONCE).try_for_each(|()| async { Ok(()) });
    advanced.await.map_err(|failure| {
        failure.retryable(format!("cannot advance the versions of every shard: {}", failure.message))
    })?;
    match host.leader_state() {
        Some((_, now)) if now.map().next_number() == state.map().next_number() => Ok(()),
        Some(_) | None => Err(Failure::unavailable("a shard was split, or shard 0 has a new leader; retry")),
    }
}

/// Checks that the feature version allows advancing the clocks. Fails with a retryable error if the version is about to
/// rise, and with a permanent error if a node prevents the rise.
fn check_feature(state: &MetaState) -> Result<(), Failure> {
    let needed = Feature::ClockVersions.version();
    if state.feature().0 >= needed {
        return Ok(());
    }
    // A founder's description is a placeholder until its first update.
    let mut described =
        state.members().filter(|member| member.state != MemberState::Retired && member.version != Version(0));
    match described.find(|member| member.node.feature_max < needed) {
        Some(member) => Err(Failure::invalid(format!(
            "cannot advance versions: that requires feature version {needed}, and {} supports only {}",
            member.node.node_id, member.node.feature_max
        ))),
        None => Err(Failure::not_ready("the cluster is still raising its feature version; retry")),
    }
}

#[cfg(test)]
mod tests {
    use krita_node_meta::testing::{apply, description, formed, raise_feature};
    use krita_node_meta::{Command, NodeDescription, NodeNumber};
    use krita_proto::error::ErrorCode;

    use super::*;

    fn code(state: &MetaState) -> Result<(), ErrorCode> {
        check_feature(state).map_err(|failure| failure.code)
    }

    #[test]
    fn error_is_retryable_until_a_new_cluster_raises_its_feature_version() {
        let mut state = formed(1, 1, 1);
        assert_eq!(code(&state), Err(ErrorCode::NotReady));
        raise_feature(&mut state);
        assert_eq!(code(&state), Ok(()));
    }

    #[test]
    fn error_is_permanent_if_a_node_prevents_raising_the_feature_version() {
        let mut state = formed(1, 1, 1);
        let node = NodeDescription { feature_max: Feature::ClockVersions.version() - 1, ..description(1) };
        apply(&mut state, &Command::UpdateMember { number: NodeNumber(1), expected: Version(0), node })
            .unwrap();
        assert_eq!(code(&state), Err(ErrorCode::InvalidArgument));
    }
}
