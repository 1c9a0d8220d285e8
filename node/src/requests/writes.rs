//! Prepares writes on the leader: waits for locks, turns conditions on values into conditions on versions, and
//! proposes.

use std::rc::Rc;

use krita_node_api::request::condition::VERSION_NEVER;
use krita_node_api::request::{Action, Condition, KeyOperation, KeyOperationExt as _, Write};
use krita_node_api::responder::Responder;
use krita_node_base::failure::Failure;
use krita_node_replica::replica::Replica;
use krita_node_replica::replica::reads::{self, AsOf};
use krita_proto::error::ErrorCode;
use krita_proto::feature::Feature;
use krita_proto::sharding::ShardNumber;
use krita_runtime::{Instant, Runtime, TaskClass};

use crate::core::Core;
use crate::transaction::Adds;
use crate::unique::needs_check;
use crate::writes::OverQuota;

/// How often a write checks whether a transaction still has its key locked.
const LOCK_CHECK_INTERVAL: std::time::Duration = std::time::Duration::from_millis(5);

/// Names a feature that the write uses and the cluster's feature version does not allow yet, if any.
#[inline]
pub(super) fn missing_feature(write: &Write, feature: impl Fn() -> u32) -> Option<&'static str> {
    write.operations.iter().find_map(|operation @ KeyOperation { action, .. }| match action.has_expiry() {
        _ if operation.has_extended_condition() => (feature() < Feature::ExtendedConditions.version())
            .then_some("conditions on several versions or on adds"),
        true => (feature() < Feature::Expiry.version()).then_some("TTLs and leases"),
        false => (action.is_add() && feature() < Feature::Contention.version()).then_some("adds"),
    })
}

impl<R: Runtime> Core<R> {
    /// Submits a write to a shard that this core leads. A write that has waited since its arrival goes through
    /// [`super::batch_parts::Arrival`].
    pub(crate) fn submit_write(
        self: &Rc<Self>,
        replica: &mut Replica<R>,
        write: Write,
        deadline: Instant,
        responder: Responder,
    ) {
        if let Some(missing) = missing_feature(&write, || self.meta.feature()) {
            return responder.fail(&Failure::needs_upgrade(missing));
        }
        // Check the ownership of the gets now. They are read after the writes, when it is too late to redirect the
        // batch.
        let mut gets = write.operations.iter().filter(|operation| matches!(operation.action, Action::Get));
        let redirect = gets.find_map(|get| replica.source().owned.check_key(&get.key).err());
        if let Some(failure) =
            redirect.or_else(|| self.replication.disk_space.rejection(replica, write.operations.iter()))
        {
            // If an earlier attempt was applied, its outcome takes precedence over the error.
            return match replica.state().remembered_write(&write) {
                Some(outcome) => replica.replier().reply_remembered(&write, responder, &outcome),
                None => responder.fail(&failure),
            };
        }
        if let Err(failure) = self.quotas.check(write.operations.iter()) {
            return super::quotas::reject(
                self,
                replica.shard(),
                OverQuota { write, failure, responder },
                deadline,
            );
        }
        // A retry of a large write that was already applied need not be replicated again.
        if write.is_large()
            && !replica.lifecycle().is_stopped()
            && let Some(outcome) = replica.state().remembered_write(&write)
        {
            return replica.replier().reply_remembered(&write, responder, &outcome);
        }
        if needs_check(replica, &write) {
            return super::unique::write(self, replica.shard(), write, deadline, responder);
        }
        if write.operations.iter().any(KeyOperation::needs_resolving)
            || !write.changes_data()
            || self.must_queue(replica, &write)
        {
            let (core, shard) = (self.clone(), replica.shard());
            self.runtime.spawn(TaskClass::Foreground, "resolve-write", async move {
                core.resolve_and_propose(shard, write, deadline, responder).await;
            });
            return;
        }
        replica.proposer().propose(self.leader.stamp(), write, deadline, responder);
    }

    /// Whether the write may have to wait for a lock. The gets of a batch count too: if they had to wait for a lock
    /// after its writes were applied, they would see a later state. A new leader does not know all locks yet.
    #[inline]
    pub(super) fn must_queue(&self, replica: &Replica<R>, write: &Write) -> bool {
        let is_contended = |machine| {
            self.transactions.locks.is_contended(replica.shard(), machine, &write.operations, Adds::Exclusive)
        };
        replica.machine().data().is_some_and(is_contended)
            || (write.is_batch
                && !write.operations.iter().all(KeyOperation::is_write)
                && !replica.is_current())
    }

    /// Serves a batch of gets, or waits for a write's keys and then proposes it.
    async fn resolve_and_propose(
        self: Rc<Self>,
        shard: ShardNumber,
        mut write: Write,
        deadline: Instant,
        responder: Responder,
    ) {
        if !write.changes_data() {
            let confirmed = self.barrier(shard, deadline).await;
            self.replicas.with_replica(shard, |replica| {
                match confirmed.and_then(|as_of| as_of.check(replica.source())) {
                    Ok(()) => replica.replier().reply_to_gets(write, responder),
                    Err(failure) => responder.fail(&failure),
                }
            });
            return;
        }
        let lock = async |write: &mut Write| self.wait_and_resolve(shard, write, deadline).await;
        let lock = self.quotas.checking(lock);
        if write.has_patches() {
            // Boxed, so that other writes do not pay for the size of its future.
            if let Some(rejected) =
                Box::pin(self.patcher.execute(shard, write, deadline, responder, lock)).await
            {
                super::quotas::reject(&self, shard, rejected, deadline);
            }
            return;
        }
        // An earlier copy of the request may have been applied. Its outcome is final, even if the keys have changed
        // since.
        let remembered = |write: &Write| {
            self.replicas.inspect(shard, |replica| replica.state().remembered_write(write)).flatten()
        };
        let guard = match remembered(&write) {
            Some(_) => None,
            None => Some(lock(&mut write).await),
        };
        if let Some(outcome) = remembered(&write) {
            self.replicas.with_replica(shard, |replica| {
                replica.replier().reply_remembered(&write, responder, &outcome)
            });
            return;
        }
        if let Some(Err(failure)) = &guard {
            if let Some(rejected) = self.patcher.fail_to_lock(shard, write, responder, failure.clone()) {
                super::quotas::reject(&self, shard, rejected, deadline);
            }
            return;
        }
        self.leader.with_stamp(shard, |replica, stamp| {
            replica.proposer().propose(stamp, write, deadline, responder)
        });
    }

    /// Waits for the write's keys, and resolves its conditions on values. The guard holds the keys until it is dropped.
    pub(super) async fn wait_and_resolve(
        &self,
        shard: ShardNumber,
        write: &mut Write,
        deadline: Instant,
    ) -> Result<impl Sized + use<R>, Failure> {
        let guard = self.transactions.locks.acquire_for_write(shard, write, deadline).await?;
        if write.operations.iter().any(KeyOperation::has_unresolved_condition) {
            let as_of = self.barrier(shard, deadline).await?;
            self.resolve(shard, as_of, write, deadline).await?;
        }
        Ok(guard)
    }

    /// Turns conditions on values and on lists of versions into conditions on one version.
    ///
    /// A value that does not match fails the request here, unless the request has a session or a receipt. Its failure
    /// must then be recorded, or a copy that is still in flight could be applied after the client has seen the error.
    /// In that case, the condition is replaced by one that never holds.
    pub(crate) async fn resolve(
        &self,
        shard: ShardNumber,
        as_of: AsOf,
        write: &mut Write,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let source = self
            .replicas
            .inspect(shard, |replica| replica.source().clone())
            .ok_or_else(|| Failure::not_ready("the shard is not open on this node"))?;
        for (position, operation) in write.operations.iter_mut().enumerate() {
            if !operation.has_unresolved_condition() {
                continue;
            }
            self.await_unlocked(shard, &operation.key, deadline).await?;
            let found = reads::value_of(&source, as_of, &operation.key).await?;
            let Some(Condition::Value(expected)) = &operation.condition else {
                let version = found.map_or(0, |found| found.version);
                operation.condition = operation.condition.take().map(|list| list.resolve_list(version));
                continue;
            };
            let (matches, version) = match &found {
                Some(found) => (found.value == expected, found.version),
                None => (false, 0),
            };
            // Only the state machine knows whether a key has expired, which the error must report.
            let may_have_expired = found.is_some_and(|found| !found.deadline.is_none());
            if !matches && write.request_id.session == 0 && write.receipt.is_none() && !may_have_expired {
                return Err(Failure {
                    current_version: version,
                    operation: u32::try_from(position).unwrap_or(u32::MAX),
                    ..Failure::new(
                        ErrorCode::ConditionFailed,
                        "the key does not have the expected value; nothing was applied",
                    )
                });
            }
            operation.condition = Some(Condition::Version(if matches { version } else { VERSION_NEVER }));
        }
        Ok(())
    }

    /// Waits until no transaction has a write lock on the key, since that transaction may already have committed.
    async fn await_unlocked(&self, shard: ShardNumber, key: &[u8], deadline: Instant) -> Result<(), Failure> {
        while self.replicas.inspect(shard, |replica| replica.machine().is_written(key)) == Some(true) {
            if self.runtime.now() > deadline {
                return Err(Failure::deadline());
            }
            self.runtime.sleep(LOCK_CHECK_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until the shard has confirmed and applied everything acknowledged before this call.
    pub(crate) async fn barrier(&self, shard: ShardNumber, deadline: Instant) -> Result<AsOf, Failure> {
        self.replicas.barrier(shard, self.runtime.now(), deadline).await
    }
}

#[cfg(test)]
mod tests {
    use krita_node_machine::command::Expiry;

    use super::*;

    #[test]
    fn extended_conditions_need_their_feature_version() {
        let addition = krita_proto::counter::Addition::new(1, None, None);
        let add = Action::Add { addition, return_value: false, ttl_ms: None };
        for (action, condition) in [(Action::Delete, Condition::NotVersion(0)), (add, Condition::Version(7))]
        {
            let operations = vec![KeyOperation { key: "k".into(), condition: Some(condition), action }];
            let write = Write {
                operations,
                request_id: Default::default(),
                is_batch: true,
                transaction: 0,
                receipt: None,
            };
            assert!(missing_feature(&write, || Feature::ExtendedConditions.version() - 1).is_some());
            assert_eq!(missing_feature(&write, || Feature::ExtendedConditions.version()), None);
        }
    }

    #[test]
    fn deadlines_need_their_feature_version() {
        for action in [Action::PutExpiring("v".into(), Expiry::Keep), Action::Touch { ttl_ms: None }] {
            let operations = vec![KeyOperation { key: "k".into(), condition: None, action }];
            let write = Write {
                operations,
                request_id: Default::default(),
                is_batch: true,
                transaction: 0,
                receipt: None,
            };
            assert!(missing_feature(&write, || Feature::Expiry.version() - 1).is_some());
            assert_eq!(missing_feature(&write, || Feature::Expiry.version()), None);
        }
    }
}
