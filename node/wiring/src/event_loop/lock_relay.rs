//! Cancels a read for update whose connection closes while it waits on another core or node. Only the core that has
//! the connection notices that, so it sends a release on the client's behalf.
//!
//! A busy key has a thousand such waiters, and rejects many more. Its lock holder shares this core with them, so a
//! request gets neither a task nor a timer of its own.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_node_features::hosts::router_handle::RouterHandle;
use krita_node_features::hosts::transaction_host::TransactionHost;
use krita_node_features::transaction::{Environment as _, release_locks};
use krita_node_request::responder::{ReplySink, Responder};
use krita_node_request::validated::{ShardOperation, ShardRequest};
use krita_proto::frame::FrameKind;
use krita_proto::ring::HashRange;
use krita_proto::v1;
use krita_runtime::{Instant, TaskClass};
use prost::Message as _;

/// How often the connections are checked. They have no signal that many requests could wait for.
const CHECK_INTERVAL: Duration = Duration::from_millis(25);

/// A request that is this old most likely waits for a busy key. Otherwise the leader's governor limits it.
const PERMIT_HELD_MAX: Duration = Duration::from_millis(50);

pub(crate) struct LockRelay {
    host: TransactionHost,
    router: Rc<RouterHandle>,
    /// The requests without a response, by ticket.
    pending: RefCell<BTreeMap<u64, Relayed>>,
    last_ticket: Cell<u64>,
    /// Whether the task that checks them is running.
    is_checking: Cell<bool>,
}

struct Relayed {
    client: Responder,
    part: HashRange,
    /// The owner whose wait a release would cancel, until that release is sent.
    waiter: Option<v1::LockOwner>,
    sent_at: Instant,
}

impl LockRelay {
    pub(crate) fn new(host: TransactionHost, router: Rc<RouterHandle>) -> Rc<Self> {
        let (pending, last_ticket, is_checking) = Default::default();
        Rc::new(Self { host, router, pending, last_ticket, is_checking })
    }

    /// Sends a read for update at once, so that a release from the same connection cannot overtake it.
    pub(crate) fn send(self: &Rc<Self>, request: ShardRequest, client: Responder) {
        let ShardOperation::Lock(lock) = &request.operation else { unreachable!("only locks are relayed") };
        let waiter = Some(lock.owner).filter(|owner| owner.id != 0);
        let ticket = self.last_ticket.get() + 1;
        self.last_ticket.set(ticket);
        // Record the request first, because the router may respond before it returns.
        let relayed = Relayed { client, part: lock.part, waiter, sent_at: self.host.runtime().now() };
        self.pending.borrow_mut().insert(ticket, relayed);
        if !self.is_checking.replace(true) {
            self.host.runtime().spawn(TaskClass::Foreground, "check-lock-waiters", self.clone().check());
        }
        let responder = Responder::new(self.clone(), ticket, request.changes_data());
        self.router.send(request, responder);
    }

    async fn check(self: Rc<Self>) {
        while !self.pending.borrow().is_empty() {
            self.host.runtime().sleep(CHECK_INTERVAL).await;
            let now = self.host.runtime().now();
            for Relayed { client, part, waiter, sent_at } in self.pending.borrow_mut().values_mut() {
                if now.since(*sent_at) < PERMIT_HELD_MAX {
                    break;
                }
                client.release_permit();
                if let Some(owner) = waiter.take_if(|_| !client.is_wanted()) {
                    release(&self.host, owner, *part);
                }
            }
        }
        self.is_checking.set(false);
    }
}

/// Releases an owner's locks in the background.
pub(crate) fn release(host: &TransactionHost, owner: v1::LockOwner, part: HashRange) {
    if let Ok(ring) = host.ring() {
        release_locks(host, &ring, owner, part);
    }
}

impl ReplySink for LockRelay {
    fn reply(&self, ticket: u64, kind: FrameKind, body: Bytes) {
        let relayed = self.pending.borrow_mut().remove(&ticket);
        let Relayed { client, part, .. } = relayed.expect("a responder responds once");
        if !client.is_wanted()
            && kind == FrameKind::BatchReply
            && let Ok(v1::BatchReply { lock_owner: Some(owner), .. }) = v1::BatchReply::decode(body.clone())
        {
            // The caller may have borrowed the core's replicas, which the release needs.
            let host = self.host.clone();
            let task = async move { release(&host, owner, part) };
            self.host.runtime().spawn(TaskClass::Foreground, "release-locks", task);
        }
        client.body(kind, body);
    }
}
