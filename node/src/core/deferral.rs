//! Lets entries for which no client waits share a later round of replication, on the shards that one core leads.
//!
//! A deferred entry is in the leader's Raft log, but its replica is not marked dirty. The next proposal or message does
//! that, or else a timer. A transaction across shards then takes two rounds instead of three. Only timing changes: to
//! the protocol, a deferred entry is one whose write and messages are slow.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use krita_node_meta::ShardNumber;
use krita_node_replica::context::{Handles, ReplicaSet};
use krita_node_replica::replica::Replica;
use krita_runtime::{Instant, Runtime, TaskClass};

/// The longest that an entry is deferred. It can delay a watch event, a job or a snapshot by this much.
const DELAY_MAX: Duration = Duration::from_millis(2);

/// How long a shard defers nothing after a request has waited for a lock. A waiter reports more often than this.
const CONTENDED_FOR: Duration = Duration::from_millis(100);

pub(super) struct Deferral<R: Runtime> {
    runtime: R,
    replicas: Rc<ReplicaSet<R>>,
    /// The shards that may have a deferred entry. The timer runs exactly while there is one.
    shards: RefCell<BTreeSet<ShardNumber>>,
    contention: RefCell<BTreeMap<ShardNumber, Contention>>,
}

#[derive(Default)]
struct Contention {
    until: Instant,
    /// The replica's count of blocked requests, when it was last read.
    blocked: u64,
}

impl<R: Runtime> Deferral<R> {
    pub(super) fn new(handles: &Handles<'_, R>) -> Rc<Self> {
        let (shards, contention) = Default::default();
        Rc::new(Self {
            runtime: handles.runtime.clone(),
            replicas: handles.replicas.clone(),
            shards,
            contention,
        })
    }

    /// Whether no request has recently waited for the shard's locks. A shard that holds its appends is batching anyway.
    pub(super) fn allows(&self, shard: ShardNumber) -> bool {
        let blocked = self.replicas.inspect(shard, |it| {
            (it.blocked().is_empty() && !it.raft().holds_appends()).then(|| it.blocked().total())
        });
        let Some(blocked) = blocked.flatten() else { return false };
        let (now, mut shards) = (self.runtime.now(), self.contention.borrow_mut());
        let contention = shards.entry(shard).or_default();
        if contention.blocked != blocked {
            *contention = Contention { until: now + CONTENDED_FOR, blocked };
        }
        contention.until <= now
    }

    /// Lets `propose` append to a replica's log without starting a round.
    pub(super) fn defer<T>(
        self: &Rc<Self>,
        shard: ShardNumber,
        propose: impl FnOnce(&mut Replica<R>) -> T,
    ) -> Option<T> {
        let proposed = propose(self.replicas.serving_mut().as_mut()?.replicas.get_mut(shard)?);
        let is_first = self.shards.borrow().is_empty();
        self.shards.borrow_mut().insert(shard);
        if is_first {
            self.runtime.spawn(TaskClass::Foreground, "deferred-entries", self.clone().release_later());
        }
        Some(proposed)
    }

    /// Starts a round for the shard's deferred entries, and defers no others for a while.
    pub(super) fn expedite(&self, shard: ShardNumber) {
        self.contention.borrow_mut().entry(shard).or_default().until = self.runtime.now() + CONTENDED_FOR;
        if self.shards.borrow().contains(&shard) {
            self.replicas.with_replica(shard, |_| ());
        }
    }

    async fn release_later(self: Rc<Self>) {
        self.runtime.sleep(DELAY_MAX).await;
        for shard in self.shards.take() {
            self.replicas.with_replica(shard, |_| ());
        }
    }
}
