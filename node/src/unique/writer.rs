//! Checks and proposes the plain writes that put a key under a unique index, on the core of the shard's leader.
//!
//! Such a write stays one entry of its own shard, with its session or receipt. Like a patch, it holds its keys in the
//! lock queue, and is attempted again if it loses a race. Its clearance names the version at which its check began.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_node_api::metrics::CoreMetrics;
use krita_node_api::rejection::too_many_values;
use krita_node_api::request::Write;
use krita_node_api::responder::Responder;
use krita_node_base::budget::Budget;
use krita_node_base::failure::Failure;
use krita_node_machine::FailedOperation;
use krita_node_machine::command::patch::PatchStep;
use krita_node_machine::command::step::Step;
use krita_node_machine::command::unique::{Clearance, UniqueStep};
use krita_node_machine::command::{Action, Operation};
use krita_node_machine::indexes::Definition;
use krita_node_machine::unique::{Demand, Demands, Verification};
use krita_node_replica::context::{Handles, LeaderHandle, ReplicaSet};
use krita_node_replica::replica::Replica;
use krita_node_replica::replica::patch::{Attempt, Resolved, Retry};
use krita_proto::error::ErrorCode;
use krita_proto::sharding::ShardNumber;
use krita_runtime::{Backoff, Instant, Runtime, jitter};

use crate::transaction::claimant::{Verdict, claim};
use crate::transaction::{Host, shard_left};
use crate::unique::view::{KeyView, led_machine};
use crate::writes::OverQuota;
use crate::writes::patch::Patcher;

/// The pause between two attempts, before jitter. It lets one of several conflicting writes finish.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(200));

/// An attempt that starts this close to the deadline could end with an unknown outcome.
const RETRY_MARGIN: Duration = Duration::from_millis(50);

/// One core's memory limit for patched values that wait for claims. It is separate from the [`Patcher`]'s, so that an
/// unavailable shard delays no patch that needs no claim.
const CLAIMING_BYTES_MAX: u64 = 32 << 20;

/// Whether the write puts or patches a key that a unique index covers.
#[inline]
pub(crate) fn needs_check<R: Runtime>(replica: &Replica<R>, write: &Write) -> bool {
    replica.machine().data().is_some_and(|machine| {
        machine.unique().is_active() && {
            let enforced = machine.enforced();
            write.operations.iter().any(|it| it.action.value().is_some() && enforced.cover(&it.key))
        }
    })
}

pub(crate) struct CheckedWriter<R: Runtime> {
    runtime: R,
    replicas: Rc<ReplicaSet<R>>,
    leader: LeaderHandle<R>,
    metrics: Rc<CoreMetrics>,
    patcher: Rc<Patcher<R>>,
    reading: Rc<Budget>,
    claiming: Rc<Budget>,
}

/// Why an attempt was not proposed.
enum Setback {
    Retry(Failure),
    Fail(Failure),
}

impl From<Failure> for Setback {
    fn from(failure: Failure) -> Self {
        Self::Fail(failure)
    }
}

/// What a check takes from the replica, all at one log index.
struct Start<R: Runtime> {
    clearance: Clearance,
    demands: Demands,
    view: KeyView<R>,
    /// The indexes of `demands` in which every key of the shard has claims on its values.
    verified: Vec<Definition>,
}

impl<R: Runtime> CheckedWriter<R> {
    pub(super) fn new(handles: &Handles<'_, R>, patcher: Rc<Patcher<R>>, reading: Rc<Budget>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            replicas: handles.replicas.clone(),
            leader: LeaderHandle::new(handles),
            metrics: handles.metrics.clone(),
            patcher,
            reading,
            claiming: Budget::new(CLAIMING_BYTES_MAX),
        }
    }

    /// Executes the write, and responds. `lock` waits for its keys and resolves its conditions on values; the keys are
    /// held until its result is dropped. If `lock` reports an exceeded quota, the caller responds.
    pub(crate) async fn execute<Guard>(
        &self,
        host: &impl Host,
        shard: ShardNumber,
        request: Write,
        deadline: Instant,
        mut responder: Responder,
        lock: impl AsyncFn(&mut Write) -> Result<Guard, Failure>,
    ) -> Option<OverQuota> {
        let mut failures = 0;
        loop {
            if let Some(outcome) = self.patcher.remembered(shard, &request) {
                self.patcher.repeat(shard, &request, responder, &outcome);
                return None;
            }
            let mut write = request.clone();
            let guard = match lock(&mut write).await {
                Ok(guard) => guard,
                Err(failure) => return self.patcher.fail_to_lock(shard, request, responder, failure),
            };
            let failure = match self.check(host, shard, &write, deadline).await {
                Ok(attempt) => {
                    let retry = self.leader.with_stamp(shard, |replica, stamp| {
                        replica.proposer().propose_attempt(stamp, &write, attempt, deadline, responder)
                    });
                    let (Retry::LostRace(returned) | Retry::Locked(returned)) = retry?.await.ok()?;
                    responder = returned;
                    Failure::overloaded(
                        "conflict with other writes of the same unique values; nothing was applied",
                    )
                }
                Err(Setback::Retry(failure)) => failure,
                Err(Setback::Fail(failure)) => {
                    self.patcher.fail(shard, &request, responder, &failure);
                    return None;
                }
            };
            // A conflicting write may be waiting for these keys.
            drop(guard);
            failures += 1;
            let pause = jitter(BACKOFF.delay(failures), self.runtime.random_u64());
            if self.runtime.now() + pause + RETRY_MARGIN >= deadline {
                self.patcher.fail(shard, &request, responder, &failure);
                return None;
            }
            self.runtime.sleep(pause).await;
        }
    }

    /// Resolves the write's patches and claims its values. Returns the write with its clearance, or its refusal.
    async fn check(
        &self,
        host: &impl Host,
        shard: ShardNumber,
        write: &Write,
        deadline: Instant,
    ) -> Result<Attempt, Setback> {
        if self.replicas.inspect(shard, |replica| replica.is_current()) != Some(true) {
            self.replicas.barrier(shard, self.runtime.now(), deadline).await?;
        }
        let mut memory =
            self.patcher.reserve(write.patch_count(), deadline).await.ok_or_else(Failure::deadline)?;
        let Resolved { operations, step } = self.patcher.resolve(shard, write, deadline).await?;
        let start = self.replicas.inspect(shard, |replica| self.start(replica, write, &operations));
        let Start { clearance, mut demands, view, verified } = start.ok_or_else(shard_left)??;
        keep_held(&mut demands, view, &verified).await?;
        if write.has_patches() && !demands.wanted().is_empty() {
            let bytes: usize =
                operations.iter().filter_map(|it| it.action.value()).map(|put| put.value.len()).sum();
            let busy = "too many patches wait for unique values; nothing was applied";
            memory = self
                .claiming
                .try_take(bytes as u64)
                .ok_or_else(|| Setback::Retry(Failure::overloaded(busy)))?;
        }
        let verdict = claim(host, &demands, deadline).await;
        // Raft limits the proposed bytes itself.
        drop(memory);
        match verdict {
            Ok(Verdict::Free { moves_values }) => Ok(Attempt {
                operations,
                step: Step::Patch(step),
                clearance: Some(Clearance { moves_values, ..clearance }),
            }),
            Ok(Verdict::Taken(conflicts)) => {
                self.metrics.indexes.count_violation();
                Ok(refusal(operations, step, &conflicts[0].demand))
            }
            Err(failure) if failure.code == ErrorCode::ResourceExhausted => Err(Setback::Fail(failure)),
            Err(failure) => Err(Setback::Retry(failure)),
        }
    }

    fn start(
        &self,
        replica: &Replica<R>,
        write: &Write,
        operations: &[Operation],
    ) -> Result<Start<R>, Failure> {
        let machine = led_machine(replica)?;
        let (enforced, mut demands) = (machine.enforced(), Demands::serial());
        for (index, operation) in operations.iter().enumerate() {
            let json = operation.action.value().map(|put| &put.value[..]);
            if json.is_some() || operation.action == Action::Delete {
                let position = || write.operations.iter().position(|it| it.key == operation.key).unwrap_or(0);
                demands
                    .add(&enforced, index, &operation.key, json)
                    .map_err(|_| too_many_values(position()))?;
            }
        }
        let ids: BTreeSet<_> = demands.wanted().iter().map(|demand| demand.value.index).collect();
        let verified = ids
            .into_iter()
            .filter(|id| machine.unique().get(*id).is_some_and(|it| it.verification == Verification::Passed))
            .filter_map(|id| Some(machine.indexes().get(id)?.definition.clone()))
            .collect();
        Ok(Start {
            clearance: Clearance {
                checked: enforced.last_id(),
                since: machine.version(),
                moves_values: false,
            },
            demands,
            view: KeyView::pin(replica, machine.log_time_ms(), &self.reading)?,
            verified,
        })
    }
}

/// Spares the claims on the values that the keys have already. Another key can get such a value only after a fence,
/// which would void the clearance.
async fn keep_held<R: Runtime>(
    demands: &mut Demands,
    view: KeyView<R>,
    verified: &[Definition],
) -> Result<(), Failure> {
    if verified.is_empty() {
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
    let held: BTreeMap<Bytes, _> = keys.into_iter().zip(states).collect();
    demands.keep(|demand| held.get(&demand.key).is_some_and(|state| state.values.contains(&demand.value)));
    Ok(())
}

/// The step that records a violation, unless one of the write's conditions fails.
fn refusal(operations: Vec<Operation>, step: PatchStep, demand: &Demand) -> Attempt {
    let patches = match step {
        PatchStep::Apply(patches) => patches,
        PatchStep::Reject { .. } => unreachable!("a rejected patch demands no value"),
    };
    let operation =
        FailedOperation::Index(u16::try_from(demand.operation).expect("a batch has fewer operations"));
    Attempt {
        operations: operations.into_iter().map(|it| Operation { action: Action::Check, ..it }).collect(),
        step: Step::Unique(UniqueStep::Refuse { operation, index: demand.value.index, patches }),
        clearance: None,
    }
}
