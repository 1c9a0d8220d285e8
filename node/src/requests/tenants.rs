//! Attributes requests to their token, and runs range transactions and snapshots within the token's share.

use std::rc::Rc;

use bytes::Bytes;
use krita_net::memory::UNMETERED_BYTES;
use krita_runtime::{Instant, Runtime};

use crate::base::failure::Failure;
use crate::base::tenant::Tenant;
use crate::core::Core;
use crate::core::callers::Caller;
use crate::metrics::Limit;
use crate::replica::request::{ShardOperation, ShardRequest};
use crate::replica::responder::Responder;
use crate::replica::transaction::Transaction;

impl Caller {
    /// Whose share the caller's requests use.
    pub(crate) fn tenant(&self) -> Tenant {
        match self {
            Self::Node | Self::Stranger => Tenant::default(),
            Self::Admin(_) => Tenant::ADMIN,
            Self::Holder(digest) => Tenant::of_token(digest),
            Self::Guest(guest) => guest.caller.tenant(),
        }
    }
}

impl ShardRequest {
    /// Attributes the request to a tenant.
    #[inline]
    pub(crate) fn set_tenant(&mut self, tenant: Tenant) {
        self.tenant = tenant;
        if let ShardOperation::Scan(scan) = &mut self.operation {
            scan.tenant = tenant;
        }
    }

    /// Attributes a request from another node to the tenant that it names.
    pub(crate) fn set_forwarded_tenant(&mut self) {
        if self.carries_tenant() {
            self.set_tenant(Tenant::of_forwarded(&self.body));
        }
    }

    /// The body to send when the request is forwarded to another node.
    pub(crate) fn forwarded_body(&self) -> Bytes {
        match self.carries_tenant() && self.tenant != Tenant::default() {
            true => self.tenant.append_to(&self.body),
            false => self.body.clone(),
        }
    }

    /// Whether the node that serves the request needs its tenant.
    fn carries_tenant(&self) -> bool {
        match &self.operation {
            ShardOperation::Scan(_) | ShardOperation::Moment(_) => true,
            ShardOperation::Transact(transaction) if !transaction.ranges.is_empty() => true,
            // These only show that the token is active, which is not worth copying a large body for.
            ShardOperation::Get { .. } | ShardOperation::Write(_) | ShardOperation::Transact(_) => {
                self.body.len() <= UNMETERED_BYTES
            }
            ShardOperation::Verify
            | ShardOperation::Order(_)
            | ShardOperation::Recover(_)
            | ShardOperation::MetaRead { .. }
            | ShardOperation::MetaChange(_)
            | ShardOperation::Step(_)
            | ShardOperation::Settle(_) => false,
        }
    }
}

impl<R: Runtime> Core<R> {
    /// Coordinates a transaction. One that locks ranges first waits for the tenant's turn.
    pub(super) async fn transact_for(
        self: Rc<Self>,
        tenant: Tenant,
        shard: u32,
        transaction: Transaction,
        deadline: Instant,
        responder: Responder,
    ) {
        if transaction.ranges.is_empty() {
            return self.transact(shard, transaction, deadline, responder).await;
        }
        let run = |responder| self.clone().transact(shard, transaction, deadline, responder);
        self.within_lock_share(tenant, deadline, responder, run).await;
    }

    /// Takes a snapshot when it is the tenant's turn.
    pub(super) async fn snapshot_for(
        self: Rc<Self>,
        tenant: Tenant,
        shard: u32,
        deadline: Instant,
        responder: Responder,
    ) {
        let run = |responder| self.clone().hold_moment(tenant, shard, deadline, responder);
        self.within_lock_share(tenant, deadline, responder, run).await;
    }

    async fn within_lock_share<F: Future<Output = ()>>(
        &self,
        tenant: Tenant,
        deadline: Instant,
        responder: Responder,
        run: impl FnOnce(Responder) -> F,
    ) {
        // The other half of the time is for the operation itself.
        let wait_max = deadline.since(self.runtime.now()) / 2;
        let Ok(permit) = self.lock_shares.acquire(&self.runtime, tenant, wait_max).await else {
            self.metrics.count_limit(Limit::LocksPerToken);
            return responder.fail(&Failure::overloaded(
                "this token has too many range transactions and snapshots in progress while other tokens are \
                 active; nothing was applied; run fewer at once",
            ));
        };
        // Boxed, so that transactions without ranges do not carry a second copy of this future.
        Box::pin(run(responder)).await;
        self.lock_shares.release(&self.runtime, permit).await;
    }
}
