//! Rejects the writes that exceed a storage quota, on the shards that one core leads.
//!
//! A rejection is not recorded in the log, so an earlier copy of the request that still waits on this core must not be
//! applied afterwards. A copy that waits in a task checks the quotas again, and fails if one of them has rejected any
//! write since it arrived, even if that quota has space by then. A copy that the replica holds is awaited instead.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_node_api::context::MetaView;
use krita_node_api::request::{KeyOperation, Write};
use krita_node_api::storage_quotas;
use krita_node_base::failure::Failure;
use krita_node_replica::context::{Handles, ReplicaSet};
use krita_proto::routing::TIMEOUT_MS_MAX;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::{Instant, Runtime};

/// How often a rejected write checks whether its earlier copy still waits for a lock.
const COPY_CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// No request waits longer than this.
const REMEMBERED_FOR: Duration = Duration::from_millis(TIMEOUT_MS_MAX as u64);

pub(crate) struct Enforcer<R: Runtime> {
    runtime: R,
    replicas: Rc<ReplicaSet<R>>,
    meta: Rc<MetaView>,
    /// The latest rejection by each quota, by prefix: its time, and the quota's state then.
    rejections: RefCell<BTreeMap<Bytes, (Instant, v1::MetaQuota)>>,
}

impl<R: Runtime> Enforcer<R> {
    pub(crate) fn new(handles: &Handles<'_, R>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            replicas: handles.replicas.clone(),
            meta: handles.meta.clone(),
            rejections: RefCell::default(),
        }
    }

    /// Checks a request that has just arrived.
    #[inline]
    pub(crate) fn check<'a>(
        &self,
        operations: impl Iterator<Item = &'a KeyOperation>,
    ) -> Result<(), Failure> {
        storage_quotas::exceeded(&self.meta, operations).map_or(Ok(()), |quota| Err(self.reject(quota)))
    }

    /// Checks a request that may have waited since `arrived`.
    pub(crate) fn check_since<'a>(
        &self,
        arrived: Instant,
        operations: impl Iterator<Item = &'a KeyOperation> + Clone,
    ) -> Result<(), Failure> {
        self.check(operations.clone())?;
        let covers = |quota: &v1::MetaQuota| {
            operations.clone().any(|it| it.action.stores_value() && it.key.starts_with(&quota.prefix))
        };
        let rejections = self.rejections.borrow();
        let rejection = rejections.values().find(|(at, quota)| *at >= arrived && covers(quota));
        rejection.map_or(Ok(()), |(_, quota)| Err(storage_quotas::failure(quota)))
    }

    /// Wraps `lock`, which waits for the keys of a write that arrives now, so that each wait ends with a check.
    pub(crate) fn checking<Guard>(
        &self,
        lock: impl AsyncFn(&mut Write) -> Result<Guard, Failure>,
    ) -> impl AsyncFn(&mut Write) -> Result<Guard, Failure> {
        let arrived = self.runtime.now();
        async move |write: &mut Write| {
            let guard = lock(write).await?;
            self.check_since(arrived, write.operations.iter()).map(|()| guard)
        }
    }

    /// Waits until the replica holds no copy of the write that it has proposed, or will propose again after a lock.
    pub(crate) async fn await_copies(
        &self,
        shard: ShardNumber,
        write: &Write,
        deadline: Instant,
    ) -> Result<(), Failure> {
        while self.replicas.inspect(shard, |replica| replica.holds_copy(write)) == Some(true) {
            if self.runtime.now() + COPY_CHECK_INTERVAL >= deadline {
                return Err(Failure::unknown_outcome("an earlier attempt of the write is still in progress"));
            }
            self.runtime.sleep(COPY_CHECK_INTERVAL).await;
        }
        Ok(())
    }

    #[cold]
    fn reject(&self, quota: v1::MetaQuota) -> Failure {
        let (now, failure) = (self.runtime.now(), storage_quotas::failure(&quota));
        let mut rejections = self.rejections.borrow_mut();
        if rejections.insert(quota.prefix.clone(), (now, quota)).is_none() {
            rejections.retain(|_, (at, _)| now.since(*at) <= REMEMBERED_FOR);
        }
        failure
    }
}
