//! Finds the other copies of a request, on the shards that one core leads. A client that has lost a response sends the
//! request again, with the same ID or idempotency key, so an earlier copy can be in any of these states:
//!
//! | State | Known to |
//! |---|---|
//! | Waiting in a task, for example for a lock, the governor or an election | Its [`Registration`] |
//! | Proposed, even if its sender has timed out | [`Replica::holds_copy`] |
//! | Proposed by another leader | The log, once this leader is confirmed |
//! | Applied | The session, or the idempotency record |
//!
//! The state machine applies at most one copy. But it never sees a copy that the leader refuses, so that refusal must
//! pass [`Deduplicator::refuse`]. A copy that has not reached the leader yet cannot be told from a later retry.
//!
//! A copy therefore registers in the call that delivers it to its replica, before a task is spawned for it. A component
//! that passes it on drops its registration just before it does so, and awaits nothing in between.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::rc::Rc;
use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_machine::Outcome;
use krita_node_machine::command::fingerprint::Fingerprint;
use krita_node_request::validated::long_poll::Round;
use krita_node_request::validated::{
    ClientRequest, Identity, ShardOperation, ShardRequest, Write, request_id,
};
use krita_node_shard::handles::{Handles, ReplicaSet};
use krita_node_shard::replica::Replica;
use krita_proto::error::ErrorCode;
use krita_proto::ring::HashRange;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::{Instant, Runtime};

use crate::writes::closed;
use crate::writes::idempotency::{IdempotencyRecords, not_recorded};

/// How often a refused request checks whether its other copies have ended.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The number of tasks that execute each request; never 0. The limits on requests in flight bound the map.
type Tasks = Rc<RefCell<BTreeMap<(ShardNumber, Identity), u32>>>;

pub struct Deduplicator {
    runtime: Runtime,
    replicas: Rc<ReplicaSet>,
    records: Rc<IdempotencyRecords>,
    tasks: Tasks,
}

/// Marks a copy of a request as able to propose, until it is dropped.
pub struct Registration {
    tasks: Tasks,
    request: (ShardNumber, Identity),
}

/// Whether the log is heavily throttled, and a copy of the write is in it, or has an outcome in its session. Such a
/// retry must not be proposed: it would time out behind the throttle too, and delay the next one. Otherwise retries are
/// too rare to justify this search.
#[inline]
pub(super) fn is_throttled_retry(replica: &Replica, write: &Write) -> bool {
    if !replica.store().is_heavily_throttled() {
        return false;
    }
    let machine = replica.machine();
    let Some(identity) = write.identity(machine.placement()) else { return false };
    // The digest 0 matches any request, and saves the checksum. The lookup of the outcome compares the real one.
    let remembered = machine.remembered(write.anchor(machine.placement()), request_id(&write.request_id), 0);
    (write.fingerprint.is_none() && remembered.is_some()) || replica.holds_copy(identity)
}

/// Whether [`is_throttled_retry`] holds for all writes of a request, so that it will add nothing to the log.
pub fn has_only_throttled_retries(replica: &Replica, request: &ShardRequest) -> bool {
    let ShardOperation::Write(batch) = &request.operation else { return false };
    let Some(parts) = &request.parts else { return is_throttled_retry(replica, batch) };
    replica.store().is_heavily_throttled()
        && parts.split(batch.clone()).iter().all(|it| !it.changes_data() || is_throttled_retry(replica, it))
}

impl Deduplicator {
    pub(super) fn new(handles: &Handles<'_>, records: Rc<IdempotencyRecords>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            replicas: handles.replicas.clone(),
            records,
            tasks: Tasks::default(),
        }
    }

    pub(crate) fn register(&self, shard: ShardNumber, identity: Option<Identity>) -> Option<Registration> {
        let request = (shard, identity?);
        *self.tasks.borrow_mut().entry(request).or_default() += 1;
        Some(Registration { tasks: self.tasks.clone(), request })
    }

    /// Registers a write, or one part of a batch. A batch of gets needs no registration.
    pub(crate) fn register_write(&self, replica: &Replica, write: &Write) -> Option<Registration> {
        self.register(
            replica.shard(),
            write.identity(replica.machine().placement()).filter(|_| write.changes_data()),
        )
    }

    /// Registers all writes of a request that must wait before it reaches the pipeline or a coordinator.
    pub fn register_request(&self, replica: &Replica, request: &ShardRequest) -> Vec<Registration> {
        let register = |write: &Write| self.register_write(replica, write);
        let registration = match (&request.operation, &request.parts) {
            (ShardOperation::Write(batch), Some(parts)) => {
                return parts.split(batch.clone()).iter().filter_map(register).collect();
            }
            (ShardOperation::Write(write), None) => register(write),
            (ShardOperation::Transact(it), _) => {
                self.register(request.shard, it.request.identity(it.position))
            }
            (ShardOperation::Round(round), _) => match &**round {
                Round::Grant(acquire, fingerprint) => {
                    register(&Write::of_grant(acquire.clone(), *fingerprint))
                }
                Round::Wait(_) | Round::Queue(_) => None,
            },
            (ShardOperation::Binding(fingerprints), _) => {
                let identity =
                    |it: &Fingerprint| Identity::of(Some(it), Default::default(), it.binding_position());
                return fingerprints
                    .iter()
                    .filter_map(|it| self.register(request.shard, identity(it)))
                    .collect();
            }
            // No other request is refused through this component.
            _ => None,
        };
        registration.into_iter().collect()
    }

    /// The outcome of an applied copy. It is committed and final, so it needs no confirmation by a quorum. `None`
    /// proves nothing.
    pub async fn outcome(
        &self,
        shard: ShardNumber,
        request: ClientRequest,
        anchor: u64,
    ) -> Result<Option<Outcome>, Failure> {
        if let Some(fingerprint) = &request.fingerprint {
            return self.records.outcome(shard, fingerprint, anchor).await;
        }
        // The state of a stopped replica may be corrupt.
        let remembered = |replica: &Replica| {
            replica.state().remembered(anchor, request).filter(|_| !replica.lifecycle().is_stopped())
        };
        self.replicas.inspect(shard, remembered).ok_or_else(closed)
    }

    /// Waits for the other copies of a write, and returns whether one has left an outcome. The caller must have dropped
    /// its registration.
    pub async fn await_outcome(
        &self,
        shard: ShardNumber,
        write: &Write,
        deadline: Instant,
    ) -> Result<bool, Failure> {
        let placement = self.replicas.placement(shard);
        let Some(identity) = write.identity(placement) else { return Ok(false) };
        self.await_copies(shard, identity, deadline).await?;
        Ok(self.outcome(shard, write.request(placement), write.anchor(placement)).await?.is_some())
    }

    /// Decides the response to a request that the leader will not propose. That is the outcome of another copy if there
    /// is one, or an unknown outcome if such a copy is still in flight at the deadline. Only otherwise is it `failure`.
    ///
    /// The caller must have dropped its registration and its locks, or two copies could wait for each other.
    pub(crate) async fn refuse(
        &self,
        shard: ShardNumber,
        request: ClientRequest,
        anchor: u64,
        failure: Failure,
        deadline: Instant,
    ) -> Result<Outcome, Failure> {
        let Some(identity) = request.identity(anchor) else { return Err(failure) };
        // A copy moves from a task to the log, and from there to its session. Looking in that order cannot miss it.
        // An error such as overload must stay cheap, and is retried anyway, so it does not wait.
        let until = if failure.describes_only_attempt() { self.runtime.now() } else { deadline };
        let settled = self.await_copies(shard, identity, until).await;
        let confirmed = match settled {
            Ok(()) if !failure.describes_only_attempt() => self.confirm_leadership(shard, deadline).await,
            other => other,
        };
        if let Some(outcome) = self.outcome(shard, request, anchor).await? {
            return Ok(outcome);
        }
        confirmed?;
        if failure.describes_only_attempt() {
            return Err(failure);
        }
        // The absence of an outcome proves something only if this shard would still have it.
        let verdict = self.replicas.inspect(shard, |replica| {
            let machine = replica.machine().data().ok_or_else(closed)?;
            if !replica.source().owned.owns(HashRange::at(anchor)) {
                return Err(Failure::not_owner());
            }
            if machine.may_have_forgotten(anchor, request.id) {
                Ok(Outcome::SessionUnknown)
            } else {
                Err(failure)
            }
        });
        verdict.ok_or_else(closed)?
    }

    /// Serves a request that binds idempotency keys. A binding is not refused for lack of space while an earlier
    /// copy of it is in flight, because that copy's write would follow.
    pub async fn bind(
        &self,
        shard: ShardNumber,
        fingerprints: &[Fingerprint],
        deadline: Instant,
    ) -> Result<v1::BatchReply, Failure> {
        let serve = || self.records.serve_bindings(shard, fingerprints, deadline);
        // Bindings share a request only if their writes are registered. A key that fails there is bound alone.
        let [fingerprint] = fingerprints else { return serve().await };
        let (request, anchor) = (
            ClientRequest { fingerprint: Some(*fingerprint), ..Default::default() },
            fingerprint.binding_position(),
        );
        let registration = self.register(shard, request.identity(anchor));
        match serve().await {
            Err(failure) if failure.code == ErrorCode::ResourceExhausted => {
                drop(registration);
                Box::pin(self.refuse(shard, request, anchor, failure, deadline))
                    .await
                    .map_err(not_recorded)?;
                serve().await
            }
            result => result,
        }
    }

    async fn await_copies(
        &self,
        shard: ShardNumber,
        identity: Identity,
        deadline: Instant,
    ) -> Result<(), Failure> {
        while self.tasks.borrow().contains_key(&(shard, identity))
            || self.replicas.inspect(shard, |replica| replica.holds_copy(identity)) == Some(true)
        {
            self.pause(shard, deadline).await?;
        }
        Ok(())
    }

    /// Waits until no proposed copy can be applied. Unlike a refusal, this ignores the copies in tasks, so the caller
    /// keeps its registration. It must hold no locks.
    pub(super) async fn await_proposed_copies(
        &self,
        shard: ShardNumber,
        write: &Write,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let Some(identity) = write.identity(self.replicas.placement(shard)) else { return Ok(()) };
        while self.replicas.inspect(shard, |replica| replica.holds_copy(identity)) == Some(true) {
            self.pause(shard, deadline).await?;
        }
        Ok(())
    }

    /// Pauses between two searches for a copy. Fails if the request cannot wait any longer.
    async fn pause(&self, shard: ShardNumber, deadline: Instant) -> Result<(), Failure> {
        // A deposed leader may never learn the outcome, so it sends the client to its successor.
        let deposed = |replica: &Replica| (!replica.is_leader()).then(|| replica.group().not_leader());
        if let Some(redirect) = self.replicas.inspect(shard, deposed).ok_or_else(closed)? {
            return Err(redirect);
        }
        if self.runtime.now() + POLL_INTERVAL >= deadline {
            return Err(Failure::unknown_outcome("another attempt of the write is still in progress"));
        }
        self.runtime.sleep(POLL_INTERVAL).await;
        Ok(())
    }

    /// Ensures that no other leader can apply a copy that this replica has not applied.
    async fn confirm_leadership(&self, shard: ShardNumber, deadline: Instant) -> Result<(), Failure> {
        // Do not wait for this term's entries: none is a copy, and a full disk may be delaying them.
        let now = self.runtime.now();
        let confirmed = self.replicas.with_replica(shard, |replica| replica.confirm_term(now, deadline));
        confirmed.ok_or_else(closed)?.await.map_err(|_| closed())?.map(drop)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        match self.tasks.borrow_mut().entry(self.request) {
            Entry::Occupied(mut tasks) if *tasks.get() > 1 => *tasks.get_mut() -= 1,
            Entry::Occupied(last) => drop(last.remove()),
            Entry::Vacant(_) => unreachable!("a registration is counted until it is dropped"),
        }
    }
}
