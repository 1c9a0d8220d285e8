//! Detects that a forced recovery may have rolled back a shard of the standby.
//!
//! The follower's position is in shard 0, and is true only while no shard loses a committed write. So the record keeps
//! a **census** of the forced recoveries next to the position, and a command compares it with the cluster before it
//! relies on the position. The evidence is the cluster's own state, so it does not matter which program has forced the
//! recovery, whether that program has finished, or whether a follower was running.
//!
//! A recovery shows in the Raft term of its shard. It also requires that the lost nodes are retired, so one read of
//! shard 0 usually proves that there was none.

use kritaclient::blocking::Client;
use kritaclient::v1::{self, shard_order::Action};
use serde::{Deserialize, Serialize};

use crate::BackupError;
use crate::storage::{in_parallel, sha256_of};

/// `MetaMember.state` of a node whose data directory is gone.
const RETIRED: u32 = 5;

/// The terms that `krita_raft::Raft::recover_alone` skips. Replicas recognize a recovery by the same number.
const TERMS_PER_RECOVERY: u64 = 1 << 24;

#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub(super) struct Census {
    /// The number of nodes that have ever been retired or removed.
    departed_nodes: usize,
    /// Changes with every split and merge.
    shards_digest: String,
    /// The number of forced recoveries of shard 0 and of the shards that own keys.
    recoveries: u64,
    /// Those of shard 0 alone.
    #[serde(default)]
    role_recoveries: u64,
}

impl Census {
    /// Takes the census that follows `last`. `fence` commits the current epoch on every shard.
    pub(super) fn take(
        client: &Client,
        last: Option<&Self>,
        fence: impl FnOnce() -> Result<(), BackupError>,
    ) -> Result<Self, BackupError> {
        let state = client.read_cluster(false)?;
        let retired_nodes = state.members.iter().filter(|member| member.state == RETIRED).count();
        let departed_nodes = retired_nodes + state.tombstones.len();
        let stages = state.shards.iter().flat_map(|shard| [shard.replica_ids.is_empty(), shard.owns_nothing]);
        let shards_digest = sha256_of(&Vec::from_iter(stages.map(u8::from)));
        let (recoveries, role_recoveries) = match last {
            Some(last) if last.departed_nodes == departed_nodes && last.shards_digest == shards_digest => {
                (last.recoveries, last.role_recoveries)
            }
            Some(_) | None if departed_nodes == 0 => (0, 0),
            Some(_) | None => {
                // A shard that commits the fence has a quorum without the departed nodes. So no recovery from their
                // loss can follow the count.
                fence()?;
                count_recoveries(client, &state.shards)?
            }
        };
        Ok(Self { departed_nodes, shards_digest, recoveries, role_recoveries })
    }

    /// Whether the record itself may have lost changes since the `last` census.
    pub(super) fn shows_lost_role_since(&self, last: Option<&Self>) -> bool {
        self.role_recoveries > last.map_or(0, |last| last.role_recoveries)
    }

    /// Whether writes may have been lost since the `last` census. The records of earlier releases have none.
    pub(super) fn shows_loss_since(&self, last: Option<&Self>) -> bool {
        let Some(last) = last else { return self.recoveries > 0 };
        // A merge removes a shard together with its term.
        let may_be_hidden =
            self.departed_nodes != last.departed_nodes && self.shards_digest != last.shards_digest;
        self.recoveries > last.recoveries || may_be_hidden
    }
}

/// Returns the recoveries of all shards, and those of shard 0.
fn count_recoveries(client: &Client, shards: &[v1::MetaShard]) -> Result<(u64, u64), BackupError> {
    let counted = (0..).zip(shards).filter_map(|(number, shard)| {
        (number == 0 || !shard.replica_ids.is_empty() && !shard.owns_nothing).then_some(number)
    });
    let counts = in_parallel(counted.collect(), |shard| -> Result<u64, BackupError> {
        let action = Some(Action::Look(v1::ShardLook::default()));
        let view = client.send_shard_command(v1::ShardOrder { shard, action, ..Default::default() })?;
        Ok(view.term / TERMS_PER_RECOVERY)
    })?;
    Ok((counts.iter().sum(), counts.first().copied().unwrap_or(0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn census(departed_nodes: usize, shards_digest: &str, recoveries: u64) -> Census {
        Census { departed_nodes, shards_digest: shards_digest.to_owned(), recoveries, role_recoveries: 0 }
    }

    #[test]
    fn only_a_possible_recovery_counts_as_a_loss() {
        let last = census(2, "a", 1);
        for (event, now, is_loss) in [
            ("nothing", census(2, "a", 1), false),
            ("a replaced disk", census(3, "a", 1), false),
            ("a merge of the shard that was repaired", census(2, "b", 0), false),
            ("a second recovery", census(4, "a", 2), true),
            ("a recovery, and a merge of that shard", census(4, "b", 1), true),
        ] {
            assert_eq!(now.shows_loss_since(Some(&last)), is_loss, "{event}");
        }
    }

    #[test]
    fn any_recovery_is_a_loss_for_a_record_without_a_census() {
        assert!(census(2, "a", 1).shows_loss_since(None));
        assert!(!census(2, "a", 0).shows_loss_since(None));
    }
}
