//! Checks the plain writes that put a key under a unique index, on the core of the shard's leader.
//!
//! Such a write stays one entry of its own shard, with its session or fingerprint. Like a patch, it holds its keys in
//! the lock queue, and is attempted again if it loses a race. Its clearance names the version at which its check began.
//!
//! The first half of that check also serves each shard of a transaction, for the indexes that are unique per hash tag.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::try_join_all;
use krita_json::Uniqueness;
use krita_net::{Lane, Pool, Reservation};
use krita_node_failure::Failure;
use krita_node_machine::FailedOperation;
use krita_node_machine::command::patch::PatchStep;
use krita_node_machine::command::step::Step;
use krita_node_machine::command::unique::{Clearance, UniqueStep};
use krita_node_machine::indexes::Definition;
use krita_node_machine::unique::{Claim, Demand, Demands, Enforced, Verification};
use krita_node_request::MetaView;
use krita_node_request::metrics::table::Id;
use krita_node_request::rejection::too_many_values;
use krita_node_request::validated::{Action, KeyOperation, Write};
use krita_node_shard::handles::{Handles, ReplicaSet};
use krita_node_shard::replica::Replica;
use krita_node_shard::replica::patch::Attempt;
use krita_proto::error::ErrorCode;
use krita_proto::ordering::CollectTree as _;
use krita_proto::sharding::ShardNumber;
use krita_runtime::Instant;

use crate::transaction::claimant::{Claiming, Verdict, claim};
use crate::transaction::{UniqueChecks, shard_left};
use crate::unique::view::{KeyView, led_machine};

/// Whether the write puts or patches a key that a unique index covers.
#[inline]
pub(crate) fn needs_check(replica: &Replica, write: &Write) -> bool {
    replica.machine().data().is_some_and(|machine| {
        machine.unique().is_active() && {
            let enforced = machine.enforced();
            write.operations.iter().any(|it| it.action.value().is_some() && enforced.cover(&it.key))
        }
    })
}

pub struct UniqueChecker {
    meta: Rc<MetaView>,
    replicas: Rc<ReplicaSet>,
    pub(super) reading: Pool,
    claiming: Pool,
}

/// Why an attempt was not proposed.
pub enum Setback {
    Retry(Failure),
    Fail(Failure),
}

impl From<Failure> for Setback {
    fn from(failure: Failure) -> Self {
        Self::Fail(failure)
    }
}

/// What a check takes from the replica, all at one log index.
struct Start {
    clearance: Clearance,
    demands: Demands,
    view: KeyView,
    /// The indexes of `demands` in which every key of the shard has claims on its values.
    verified: Vec<Definition>,
    /// The values that the entry may claim itself, in the order of the bits of [`Clearance::claimed`].
    carriable: Vec<Demand>,
}

impl UniqueChecker {
    pub(crate) fn new(handles: &Handles<'_>) -> Self {
        let reading = handles.memory.pool(Lane::UniqueReads);
        Self {
            meta: handles.meta.clone(),
            replicas: handles.replicas.clone(),
            reading,
            claiming: handles.memory.pool(Lane::Claims),
        }
    }

    /// Claims the values of an attempt. Returns the attempt with its clearance, or the one that records the violation.
    /// The caller holds the keys, and `memory` for the patched values.
    pub async fn check(
        &self,
        host: &impl UniqueChecks,
        (shard, write): (ShardNumber, &Write),
        attempt: Attempt,
        claiming: Claiming,
        memory: &mut Option<Reservation>,
        deadline: Instant,
    ) -> Result<Attempt, Setback> {
        let start = self.replicas.inspect(shard, |replica| {
            let enforced = led_machine(replica)?.enforced();
            let demands = demands_of(&self.meta, Demands::serial(), &enforced, &attempt.operations).map_err(
                |failure| {
                    let key = &attempt.operations[failure.operation as usize].key;
                    let position = write.operations.iter().position(|it| it.key == *key).unwrap_or(0);
                    Failure { operation: position as u32, ..failure }
                },
            )?;
            self.start(replica, demands, claiming)
        });
        let (clearance, demands) = start.ok_or_else(shard_left)??.read().await?;
        if let Some(memory) = memory.as_mut().filter(|_| !demands.wanted().is_empty()) {
            let bytes: usize =
                attempt.operations.iter().filter_map(|it| it.action.value()).map(Bytes::len).sum();
            let busy = "too many patches wait for unique values; this attempt was not applied";
            *memory =
                self.claiming.try_take(bytes as u64).ok_or_else(|| Setback::Retry(Failure::shed(busy)))?;
        }
        match claim(host, &demands, deadline).await {
            Ok(Verdict::Free { moves_values, above }) => {
                // The caller proposes the attempt without waiting, and thus in the same term.
                self.replicas.with_replica(shard, |replica| replica.proposer().commit_above(above));
                Ok(Attempt { clearance: Some(Clearance { moves_values, ..clearance }), ..attempt })
            }
            Ok(Verdict::Taken(conflicts)) => {
                host.metrics().add(Id::UniqueViolations, 1);
                Ok(refusal(attempt, &conflicts[0].demand))
            }
            Err(failure) if failure.code == ErrorCode::ResourceExhausted => Err(Setback::Fail(failure)),
            Err(failure) => Err(Setback::Retry(failure)),
        }
    }

    /// See [`UniqueChecks::check_per_tag`].
    pub(crate) async fn check_per_tag(
        &self,
        shard: ShardNumber,
        operations: &[KeyOperation],
        claiming: Claiming,
    ) -> Result<(Clearance, Demands), Failure> {
        let start = self.replicas.inspect(shard, |replica| {
            let enforced = led_machine(replica)?.enforced().only(Uniqueness::PerTag);
            let demands = demands_of(&self.meta, Demands::default(), &enforced, operations)?;
            self.start(replica, demands, claiming)
        });
        let start = start.ok_or_else(shard_left)??;
        match claiming {
            Claiming::InEntry => start.read().await,
            Claiming::Separately => Ok((start.clearance, start.demands)),
        }
    }

    /// See [`UniqueChecks::rivals`].
    pub(crate) async fn rivals(
        &self,
        shard: ShardNumber,
        demands: &Demands,
        version: u64,
    ) -> Result<Vec<Claim>, Failure> {
        let view = self.replicas.inspect(shard, |replica| {
            let machine = led_machine(replica)?;
            // Another leader may have registered the claims, and the entries of a range leave with it.
            let owns_all = demands.probes().all(|(demand, _)| machine.ownership().owns_key(&demand.key));
            if machine.version() < version || !owns_all {
                return Err(shard_left());
            }
            Ok(KeyView::pin(replica, machine.log_time_ms(), &self.reading)?.with_prepared(machine, demands))
        });
        view.ok_or_else(shard_left)??.rivals(demands).await
    }

    fn start(&self, replica: &Replica, demands: Demands, claiming: Claiming) -> Result<Start, Failure> {
        let machine = led_machine(replica)?;
        let per_tag = demands.wanted().iter().filter(|demand| machine.is_per_tag(demand.value.index));
        let mut carriable: Vec<Demand> = per_tag.cloned().collect();
        // Only the claimant finds a value that the write gives to two keys.
        let has_duplicates = carriable.len() > 1 && !demands.duplicates().is_empty();
        // Earlier releases read only 64 bits, but they have no probed index.
        let is_too_long = carriable.len() > u64::BITS as usize && carriable.len() > demands.probes().count();
        if claiming == Claiming::Separately || is_too_long || has_duplicates {
            carriable.clear();
        }
        let ids: BTreeSet<_> = demands.wanted().iter().map(|demand| demand.value.index).collect_tree();
        let verified = ids
            .into_iter()
            .filter(|id| machine.unique().get(*id).is_some_and(|it| it.verification == Verification::Passed))
            .filter_map(|id| {
                Some(&machine.indexes().get(id)?.definition).filter(|it| !it.is_probed()).cloned()
            })
            .collect();
        Ok(Start {
            clearance: Clearance {
                since: machine.version(),
                ..Clearance::of_transaction(machine.enforced().last_id())
            },
            carriable,
            view: KeyView::pin(replica, machine.log_time_ms(), &self.reading)?
                .with_prepared(machine, &demands),
            demands,
            verified,
        })
    }
}

impl Start {
    /// Reads the view. Returns the clearance, and the demands that are left for the claimant.
    async fn read(self) -> Result<(Clearance, Demands), Failure> {
        let Self { mut clearance, mut demands, view, verified, carriable } = self;
        if !carriable.is_empty() {
            let mut contested: BTreeSet<_> =
                view.rivals(&demands).await?.iter().map(|it| it.value).collect_tree();
            // In a probed index, a put that keeps its value carries a claim too, although its key may have a stored
            // one.
            let probed: BTreeSet<_> = demands.probes().map(|(demand, _)| demand.value).collect_tree();
            let checks = carriable
                .iter()
                .map(|it| view.is_claimed(&it.value, probed.contains(&it.value).then_some(&it.key)));
            let are_claimed = carriable.iter().zip(try_join_all(checks).await?);
            contested
                .extend(are_claimed.filter(|(_, is_claimed)| *is_claimed).map(|(demand, _)| demand.value));
            if !contested.is_disjoint(&probed) {
                contested.extend(probed);
            }
            // The bits can name some of 64 values, or all of any number.
            if carriable.len() <= u64::BITS as usize || contested.is_empty() {
                let free = || (0..).zip(&carriable).filter(|(_, demand)| !contested.contains(&demand.value));
                clearance.claimed = free().fold(0, |bits, (bit, _)| bits | 1_u64.unbounded_shl(bit));
                let free: BTreeSet<_> = free().map(|(_, demand)| demand.value).collect_tree();
                demands.keep(|demand| free.contains(&demand.value));
            }
        }
        keep_held(&mut demands, view, &verified).await?;
        Ok((clearance, demands))
    }
}

/// Adds the puts and deletes to `demands`. The error has the position of a put that an index cannot constrain.
fn demands_of(
    meta: &MetaView,
    mut demands: Demands,
    enforced: &Enforced,
    operations: &[KeyOperation],
) -> Result<Demands, Failure> {
    for (index, operation) in operations.iter().enumerate() {
        let json = operation.action.value().map(|value| &value[..]);
        let key = &operation.key;
        if json.is_some_and(|json| enforced.covering(key).any(|it| it.lacks_tag(key, json)))
            && !super::admits_untagged(meta)
        {
            let message = format!(
                "the key \"{}\" must have a hash tag, such as {{tenant}} with its braces, because an index on it is \
                 unique per tag; nothing was applied",
                key.escape_ascii()
            );
            return Err(Failure { operation: index as u32, ..Failure::invalid(message) });
        }
        if json.is_some() || operation.action == Action::Delete {
            demands.add(enforced, index, key, json).map_err(|_| too_many_values(index))?;
        }
    }
    Ok(demands)
}

/// Spares the claims on the values that the keys have already. Another key can get such a value only after a fence,
/// which would void the clearance.
async fn keep_held(demands: &mut Demands, view: KeyView, verified: &[Definition]) -> Result<(), Failure> {
    if verified.is_empty() || demands.wanted().is_empty() {
        return Ok(());
    }
    let mut keys: Vec<Bytes> = demands.wanted().iter().map(|demand| demand.key.clone()).collect();
    keys.dedup();
    // A put must be able to replace an unreadable value, so a failed read only costs the claims.
    let states = match view.states(&keys, verified).await {
        Ok(states) => states,
        Err(failure) if failure.code == ErrorCode::Corruption => return Ok(()),
        Err(failure) => return Err(failure),
    };
    let held: BTreeMap<Bytes, _> = keys.into_iter().zip(states).collect_tree();
    demands.keep(|demand| held.get(&demand.key).is_some_and(|state| state.values.contains(&demand.value)));
    Ok(())
}

/// The step that records a violation, unless one of the write's conditions fails.
fn refusal(Attempt { operations, step, .. }: Attempt, demand: &Demand) -> Attempt {
    let Step::Patch(PatchStep::Apply(patches)) = step else {
        unreachable!("a rejected patch demands no value")
    };
    let operation =
        FailedOperation::Index(u16::try_from(demand.operation).expect("a batch has fewer operations"));
    Attempt {
        operations: operations.into_iter().map(|it| KeyOperation { action: Action::Check, ..it }).collect(),
        step: Step::Unique(UniqueStep::Refuse { operation, index: demand.value.index, patches }),
        clearance: None,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use krita_json::{IndexFields, Path, TermKind};
    use krita_node_machine::command::index::IndexStep;
    use krita_node_machine::indexes::{IndexId, Scope};
    use krita_node_metadata::Command;
    use krita_node_metadata::testing::{apply, formed, raise_feature};
    use krita_proto::restore::Phase;
    use krita_proto::v1;

    use super::*;
    use crate::expiry::testing::operation;
    use crate::writes::testing::run;

    #[test]
    fn only_standbys_and_restores_accept_a_key_without_a_tag() {
        run(async |leader| {
            let fields = IndexFields::new(TermKind::Instant, Path::parse_list("n").unwrap()).unwrap();
            let (id, unique, name) = (IndexId(5), Uniqueness::PerTag, "n".to_owned());
            let index = Definition { id, prefix: "k".into(), fields, unique, scope: Scope::All };
            leader.shard.step(Vec::new(), Step::Index(IndexStep::Add(index))).await;
            leader.shard.step(Vec::new(), Step::Unique(UniqueStep::Enforce { id, name })).await;
            let enforced = leader.shard.replica(|replica| replica.machine().data().unwrap().enforced());

            let standby = |mode: v1::ClusterMode, revision| {
                Command::Standby(v1::MetaStandby { mode: mode.into(), revision, ..Default::default() })
            };
            let restore = |phase: Phase| {
                Command::Restore(v1::MetaRestore { phase: phase as u32, ..Default::default() })
            };
            let (meta, mut state) = (MetaView::default(), formed(1, 1, 1));
            raise_feature(&mut state);
            for (command, is_accepted) in [
                (restore(Phase::Keys), true),
                (restore(Phase::Indexes), true),
                (restore(Phase::Finished), false),
                (standby(v1::ClusterMode::Loading, 1), true),
                (standby(v1::ClusterMode::Following, 2), true),
                (standby(v1::ClusterMode::Primary, 3), false),
            ] {
                apply(&mut state, &command).unwrap();
                meta.set(Arc::new(state.clone()));
                let claims = |key: &'static str| {
                    let put = [operation(key, Action::Put(r#"{"n":1}"#.into()))];
                    let demands = demands_of(&meta, Demands::serial(), &enforced, &put);
                    demands.map(|it| it.wanted().len()).map_err(|failure| failure.code)
                };
                let expected = if is_accepted { Ok(0) } else { Err(ErrorCode::InvalidArgument) };
                assert_eq!((claims("k1"), claims("k{a}1")), (expected, Ok(1)), "{command:?}");
            }
        });
    }
}
