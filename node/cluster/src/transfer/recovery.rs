//! Makes a shard follow the map after a forced recovery has discarded steps of a transfer. It runs on the shard's
//! leader once the job has ended; until then the driver orders the reset.
//!
//! The map may be what the recovery has damaged, and a reset purges the keys that the shard no longer owns. So
//! [`check_reset`] first asks the other shards: a reset must neither delete the only copy of a range, nor serve a range
//! without its keys while another shard has them.
//!
//! | Lost | Result |
//! |---|---|
//! | What the cursor depends on | The transfer is undone, because copying over old imports would keep deleted keys. |
//! | The take-over | It is repeated if the source still has the range. Otherwise the target serves what it has. |
//! | The seal, after the take-over | The source is reset, and purges the range. |
//! | The change of the map | The driver repeats it. |
//! | A whole transfer | The keys stay, requests for the range fail, and the status reports it. Restore a backup. |

use std::fmt;
use std::time::Duration;

use krita_node_machine::Outcome;
use krita_node_machine::command::transfer::{TransferAction, TransferId};
use krita_node_machine::ownership::{Ownership, Stage};
use krita_node_metadata::{MemberState, MetaState, ShardNumber};
use krita_node_shard::replica::Replica;
use krita_proto::ring::HashRange;
use krita_raft::Term;

use crate::host::ShardRequests;
use crate::transfer::Transfers;
use crate::transfer::leader::Leader;
use crate::transfer::remote::Remote;

/// The pause after a reset that was not possible. A check may send a request to every shard.
pub(super) const RESET_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Why a shard must not be reset to its range in the map.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Conflict {
    /// The check needs to know what this shard owns, but the shard is unavailable.
    Unavailable(ShardNumber),
    /// The reset would add a range whose keys are on this other shard.
    HeldBy(ShardNumber, HashRange),
    /// The reset would delete a range that is missing from this other shard, which owns it in the map.
    MissingOn(ShardNumber, HashRange),
}

/// The hash ranges for which a shard stores all keys.
struct Holding {
    owned: Option<HashRange>,
    /// The range of which the shard has all keys, including a sealed range.
    held: Option<HashRange>,
}

impl Transfers {
    /// Whether a shard has had a forced recovery, and its ownership state disagrees with the shard map.
    pub(super) fn needs_reset(&self, replica: &Replica, ownership: &Ownership) -> bool {
        let shard = replica.shard();
        replica.raft().term().follows_recovery(Term(0))
            && self.meta.state().as_deref().is_some_and(|state| differs(state, shard, ownership))
    }
}

/// Runs until the shard agrees with the map, or the term has ended. Meanwhile, the node's status reports the conflict.
pub(super) async fn follow_map(leader: &Leader, host: &impl ShardRequests) {
    let (shard, mut reported) = (leader.shard(), None);
    let report = |conflict: Option<Conflict>| {
        let problem =
            conflict.map(|it| format!("shard {shard} cannot follow the map after a forced recovery: {it}"));
        if let Some(problem) = &problem {
            tracing::warn!("{problem}");
        }
        leader
            .transfers
            .replicas
            .with_replica(shard, |replica| replica.transfer.set_ownership_problem(problem));
    };
    loop {
        let state = leader.transfers.meta.state().clone();
        let is_needed =
            leader.inspect(|replica, machine| leader.transfers.needs_reset(replica, machine.ownership()));
        let Some(state) = state.filter(|_| is_needed.unwrap_or(false)) else { break };
        let conflict = check_reset(host, &state, shard).await.err();
        if conflict != reported {
            report(conflict);
            reported = conflict;
        }
        // A shard ignores the reset if it has seen a transfer that is newer than this map.
        let (id, owned) = (TransferId(state.jobs_numbered), state.map().range_of(shard));
        if conflict.is_none()
            && matches!(leader.commit(id, TransferAction::Reset(owned)).await, Ok(Outcome::Finished))
        {
            tracing::warn!(
                shard = shard.0,
                range = owned.map(tracing::field::display),
                "reset the hash range to the map's after a forced recovery"
            );
            break;
        }
        leader.rest(RESET_RETRY_INTERVAL).await;
    }
    report(None);
}

/// Checks that a reset of a shard to its range in the map loses no keys that still exist.
pub(super) async fn check_reset(
    host: &impl ShardRequests,
    state: &MetaState,
    shard: ShardNumber,
) -> Result<(), Conflict> {
    let (map, own) = (state.map(), Holding::fetch(host, state, shard).await?);
    let growing = map.range_of(shard).filter(|wanted| !own.owns(*wanted));
    for other in map.data_shard_numbers().filter(|other| *other != shard) {
        let dropped = overlap(own.held, map.range_of(other));
        if dropped.is_none() && (growing.is_none() || is_erased(state, other)) {
            continue;
        }
        let theirs = Holding::fetch(host, state, other).await?;
        if let Some(range) = dropped.filter(|range| !theirs.owns(*range)) {
            return Err(Conflict::MissingOn(other, range));
        }
        if let Some(range) = overlap(growing, theirs.held).filter(|range| !own.owns(*range)) {
            return Err(Conflict::HeldBy(other, range));
        }
    }
    Ok(())
}

/// Whether every replica of a shard is on a retired node, so that it will never serve again.
pub(super) fn is_erased(state: &MetaState, shard: ShardNumber) -> bool {
    let is_retired = |node| state.member(node).is_none_or(|member| member.state == MemberState::Retired);
    state
        .map()
        .shard(shard)
        .is_some_and(|shard| shard.replicas.iter().all(|replica| is_retired(replica.node())))
}

/// Whether a shard's ownership state disagrees with the metadata, which may be arbitrarily old. The two can be compared
/// only if the metadata shows all of the shard's transfers as ended. They cannot if a transfer is still running there,
/// or has a higher id than every job.
fn differs(state: &MetaState, shard: ShardNumber, ownership: &Ownership) -> bool {
    let (map, id) = (state.map(), TransferId(state.jobs_numbered));
    let is_idle = map.shard(shard).is_some_and(|shard| shard.transfer.is_none());
    (is_idle && id.0 != 0 && ownership.last_transfer() <= id)
        && (Holding::of(state, shard, ownership).owned != map.range_of(shard)
            || ownership.stage().moving_range().is_some())
}

fn overlap(one: Option<HashRange>, other: Option<HashRange>) -> Option<HashRange> {
    one?.intersection(other?)
}

impl Holding {
    async fn fetch(
        host: &impl ShardRequests,
        state: &MetaState,
        shard: ShardNumber,
    ) -> Result<Self, Conflict> {
        let report = Remote { host, shard, id: TransferId::default() }.inspect().await;
        Ok(Self::of(state, shard, &report.map_err(|_| Conflict::Unavailable(shard))?.ownership))
    }

    fn of(state: &MetaState, shard: ShardNumber, ownership: &Ownership) -> Self {
        let slice_count = state.map().ring().slice_count();
        let owned = match ownership.is_plain() {
            true => shard.plain_slice().checked_range(slice_count),
            false => ownership.range(),
        };
        let Stage::Sealed(sealed) = ownership.stage() else { return Self { owned, held: owned } };
        Self { owned, held: owned.map_or(Some(sealed.range), |owned| owned.join(sealed.range)) }
    }

    fn owns(&self, range: HashRange) -> bool {
        self.owned.is_some_and(|owned| owned.covers(range))
    }
}

impl fmt::Display for Conflict {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        const ADVICE: &str = "Requests for that range fail, and its keys stay on disk; restore a backup";
        match self {
            Self::Unavailable(shard) => write!(out, "shard {shard} is unavailable; start or recover it"),
            Self::HeldBy(shard, range) => {
                write!(out, "shard {shard} has the keys of the hash range {range}. {ADVICE}")
            }
            Self::MissingOn(shard, range) => {
                write!(out, "shard {shard} lacks the keys of the hash range {range}. {ADVICE}")
            }
        }
    }
}
