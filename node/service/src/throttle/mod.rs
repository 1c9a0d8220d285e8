//! Applies the rates of tokens to the requests of one core's clients. `krita_node_limits::rates` has the algorithm, and
//! [`cost`] the prices.
//!
//! A native frame is admitted or rejected as a whole. A REST or gRPC request may consist of many messages, of which
//! only the first can be rejected, so a rate never leaves a batch partly applied. The later pages of a long read wait
//! instead.

pub mod cost;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use krita_net::memory::UNMETERED_BYTES;
use krita_node_failure::Failure;
use krita_node_limits::rates::{Charge, Class, Limiter, Rejection};
use krita_node_request::access::{Authorizer, Caller};
use krita_node_request::header::Request;
use krita_node_request::responder::ReplySink;
use krita_node_request::{LocalNode, MetaView};
use krita_proto::frame::FrameKind;
use krita_proto::sharding::ShardRing;
use krita_proto::v1;
use krita_runtime::Runtime;

use crate::observed_sink::observe_response;

/// The pages of a REST or gRPC request wait for the rate once it has cost this much. Below that, a short scan does not
/// wait for each of its shards.
const UNPACED_UNITS: u64 = 1_024;

/// A request of up to this size is read before it is rejected if it may be essential. The largest bulk nack fits.
const ESSENTIAL_BYTES_MAX: usize = 2 << 20;

/// What a request's kind or route says about its body.
#[derive(Clone, Copy)]
pub enum Unread {
    Ordinary,
    /// It may have only acks, renewals or releases; see [`Class::Essential`].
    MaybeEssential,
}

impl Unread {
    pub fn of_frame(kind: Option<FrameKind>) -> Self {
        match kind {
            Some(FrameKind::Batch | FrameKind::Transact) => Self::MaybeEssential,
            Some(_) | None => Self::Ordinary,
        }
    }
}

/// Finds the limiters of tokens, and admits their requests.
pub(crate) struct Throttle {
    runtime: Runtime,
    node: Rc<LocalNode>,
    meta: Rc<MetaView>,
    authorizer: Rc<Authorizer>,
    /// A cache of the node's limiters by token name.
    limiters: RefCell<BTreeMap<Rc<str>, Cached>>,
}

struct Cached {
    /// The token's rate when this core last looked the limiter up.
    rate: u32,
    limiter: Weak<Limiter>,
}

impl Throttle {
    pub(crate) fn new(
        runtime: Runtime,
        node: Rc<LocalNode>,
        meta: Rc<MetaView>,
        authorizer: Rc<Authorizer>,
    ) -> Self {
        Self { runtime, node, meta, authorizer, limiters: RefCell::default() }
    }

    /// The limiter of the caller's token, if that has a rate.
    #[inline]
    pub(crate) fn limiter(&self, caller: &Caller) -> Option<Arc<Limiter>> {
        let (token, rate) = self.authorizer.rate_of(caller)?;
        Some(self.limiter_of(token, rate))
    }

    /// Admits and charges a message. Pass the charge to [`finish`] or [`charge_response`].
    #[inline]
    pub(crate) fn charge(
        &self,
        request: &Request,
        ring: impl FnOnce() -> Option<Arc<ShardRing>>,
    ) -> Result<Option<Charge>, Box<Rejection>> {
        match self.limiter(&request.header.caller).and_then(|limiter| Some((limiter, ring()?))) {
            Some((limiter, ring)) => self.charge_limited(&limiter, request, &ring),
            None => Ok(None),
        }
    }

    #[cold]
    fn charge_limited(
        &self,
        limiter: &Arc<Limiter>,
        request: &Request,
        ring: &ShardRing,
    ) -> Result<Option<Charge>, Box<Rejection>> {
        let Some(cost) = cost::of_request(request, ring) else { return Ok(None) };
        let Request { header, message } = request;
        let (kind, spent) = (message.kind(), header.caller.units_spent());
        let is_page = kind == FrameKind::Scan || cost.class == Class::Query;
        if spent == 0 || kind == FrameKind::Watch || (is_page && spent >= UNPACED_UNITS) {
            limiter.admit(cost, self.runtime.now())?;
        }
        header.caller.spend(cost.units);
        Ok(Some(limiter.charge(cost)))
    }

    /// Admits and charges a malformed frame, which costs as much as a put of its size.
    pub(super) fn admit_undecoded(&self, caller: &Caller, bytes: usize) -> Result<(), Box<Rejection>> {
        let Some(limiter) = self.limiter(caller) else { return Ok(()) };
        let cost = cost::of_unread(bytes);
        limiter.admit(cost, self.runtime.now()).map(|()| limiter.charge(cost).finish(0))
    }

    /// Rejects a large request before its body is read, if its token could not run it now.
    pub(crate) fn admit_unread(
        &self,
        caller: &Caller,
        content: Unread,
        bytes: usize,
    ) -> Result<(), Box<Rejection>> {
        let read_bytes_max = match content {
            Unread::Ordinary => UNMETERED_BYTES,
            Unread::MaybeEssential => ESSENTIAL_BYTES_MAX,
        };
        if bytes <= read_bytes_max {
            return Ok(());
        }
        self.limiter(caller)
            .map_or(Ok(()), |limiter| limiter.admit(cost::of_unread(bytes), self.runtime.now()))
    }

    /// Admits a REST or gRPC batch as a whole. Its parts are charged as they run.
    pub(super) fn admit_batch(
        &self,
        caller: &Caller,
        operations: &[v1::Operation],
        lock: Option<&v1::LockRequest>,
        ring: &ShardRing,
    ) -> Result<(), Box<Rejection>> {
        let Some(limiter) = self.limiter(caller).filter(|_| caller.units_spent() == 0) else { return Ok(()) };
        limiter.admit(cost::of_batch(operations, lock, ring), self.runtime.now())?;
        caller.spend(1);
        Ok(())
    }

    fn limiter_of(&self, token: Rc<str>, rate: u32) -> Arc<Limiter> {
        let mut cache = self.limiters.borrow_mut();
        let cached = cache.get(&token).filter(|cached| cached.rate == rate);
        if let Some(limiter) = cached.and_then(|cached| cached.limiter.upgrade()) {
            return limiter;
        }
        let nodes = self.meta.state().as_ref().map_or(1, |state| state.members().count());
        let limiter = self.node.input().rates.limiter(&token, rate, nodes, self.runtime.now());
        cache.retain(|_, cached| cached.limiter.strong_count() > 0);
        cache.insert(token, Cached { rate, limiter: Arc::downgrade(&limiter) });
        limiter
    }
}

/// Charges the rest of a request's cost.
pub(super) fn finish(charge: Charge, request: &Request, outcome: Result<&Bytes, &Failure>) {
    match outcome {
        Ok(body) => {
            let kind = request.message.kind().reply().expect("only requests are charged");
            request.header.caller.spend(cost::finish(charge, kind, body));
        }
        Err(failure) => cost::fail(charge, failure.code),
    }
}

/// Wraps the sink of a native request, so that the response charges the rest of the request's cost.
pub(super) fn charge_response(sink: Rc<dyn ReplySink>, charge: Charge) -> Rc<dyn ReplySink> {
    observe_response(sink, move |kind, body| {
        cost::finish(charge, kind, body);
    })
}
