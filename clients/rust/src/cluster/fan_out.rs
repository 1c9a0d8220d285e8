//! Sends reads to many shards with one bundle per node.
//!
//! A bundle is only the first attempt of each of its requests. A request that fails in it is retried alone, like any
//! other call, so it neither fails nor delays the others.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use krita_proto::bundle::{self, Outstanding};
use krita_proto::frame::{Frame, FrameKind, HEADER_BYTES};
use krita_proto::v1;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use super::admission::{is_urgent, load_of};
use super::tickets::Tickets;
use super::{Cluster, in_parallel, server_timeout_ms};
use crate::error::Result;
use crate::protocol::Timestamp;
use crate::protocol::call::{Attempt, Call, CallKind};
use crate::protocol::message::{Request, Response, ServerError};
use crate::protocol::topology::Target;
use crate::protocol::transaction::Exchange;
use crate::throttle::{Candidate, Class, LaneKey, Load};
use crate::transport::AttemptTimeout;

/// A scan or a lock request for one shard. It is safe to repeat.
pub(crate) struct Part {
    pub(crate) call: Call,
    pub(crate) slice: u32,
    pub(crate) request: Request,
}

/// A part that is ready for its first attempt.
struct Encoded {
    /// The part's position among those that are started together.
    position: usize,
    kind: FrameKind,
    body: Bytes,
    attempt_ms: u64,
    deadline: Timestamp,
}

/// A part's attempt in a bundle.
struct FirstAttempt {
    node_number: u32,
    outcome: oneshot::Receiver<Outcome>,
    /// Keeps the bundle in the throttle's queue.
    interest: watch::Receiver<()>,
}

/// How a part's attempt in a bundle has ended.
enum Outcome {
    Served(Response),
    Failed(Attempt, Load),
    /// The bundle has waited too long in the throttle.
    Expired,
}

/// Receives the outcome of a request of this kind.
type Waiter = (FrameKind, oneshot::Sender<Outcome>);

/// A bundle on its way.
struct Sending {
    target: Target,
    bundle: v1::Bundle,
    outstanding: Outstanding<Waiter>,
    /// The timeout of each reply.
    attempt_ms: u64,
    deadline: Timestamp,
    send_by: Timestamp,
    class: Class,
    /// Whether the parts are stale reads, whose latency guides the choice of replicas.
    is_stale: bool,
    /// Closed once the callers of all parts have left.
    interest: watch::Sender<()>,
}

impl Cluster {
    /// Runs the parts concurrently, and returns their results in order.
    pub(crate) async fn run_parts(self: &Arc<Self>, parts: Vec<Part>) -> Vec<Result<Response>> {
        let started = self.start_parts(parts, 0);
        in_parallel(started, usize::MAX, |_, response| response, self).await
    }

    /// Sends lock requests or releases of a transaction concurrently. The client must have a shard map.
    pub(crate) async fn exchange_all(
        self: &Arc<Self>,
        exchanges: Vec<Exchange>,
        timeout: Option<Duration>,
    ) -> Vec<Result<Response>> {
        let slice_count = self.ring().map_or(1, |ring| ring.slice_count());
        let parts = exchanges.into_iter().map(|exchange| {
            let call = exchange.call(self.options.retry, self.now(), self.timeout_ms(timeout));
            let (slice, request) = exchange.into_request(slice_count);
            Part { call, slice, request }
        });
        let parts: Vec<Part> = parts.collect();
        self.run_parts(parts).await
    }

    /// Sends the parts that can share a bundle, and returns a future for each part, in order. The other parts are sent
    /// when their futures are polled. If `keys_max` is not 0, the parts are pages of a scan that ends after that many
    /// keys.
    pub(crate) fn start_parts(
        self: &Arc<Self>,
        mut parts: Vec<Part>,
        keys_max: u32,
    ) -> Vec<impl Future<Output = Result<Response>> + Send + use<>> {
        let mut by_node: BTreeMap<Target, Vec<Encoded>> = BTreeMap::new();
        if parts.len() > 1 {
            self.reconnect_after_suspend(self.clocks());
            for (position, part) in parts.iter_mut().enumerate() {
                if let Some((target, encoded)) = self.encode(position, part) {
                    by_node.entry(target).or_default().push(encoded);
                }
            }
        }
        let mut firsts: Vec<Option<FirstAttempt>> = parts.iter().map(|_| None).collect();
        for (target, encoded) in by_node {
            let bundles = bundle::divide(encoded, |part| part.body.len());
            for together in bundles.into_iter().filter(|together| together.len() > 1) {
                let attempt_ms = together.iter().map(|part| part.attempt_ms).max().unwrap_or_default();
                let deadline = together.iter().map(|part| part.deadline).max().unwrap_or_default();
                let calls = || together.iter().map(|part| &parts[part.position].call);
                let send_by = calls().map(Call::send_by).max().unwrap_or_default();
                let class = if calls().any(Call::is_urgent) { Class::Urgent } else { Class::Ordinary };
                let is_stale = together.iter().all(|part| parts[part.position].request.takes_any());
                let interest = watch::Sender::new(());
                let (bundle, outstanding) = Outstanding::bundle(together.into_iter().map(|part| {
                    let (waiter, outcome) = oneshot::channel();
                    firsts[part.position] = Some(FirstAttempt {
                        node_number: target.node_number,
                        outcome,
                        interest: interest.subscribe(),
                    });
                    (part.kind, part.body, (part.kind, waiter))
                }));
                let bundle = v1::Bundle { keys_max, ..bundle };
                let sending = Sending {
                    target: target.clone(),
                    bundle,
                    outstanding,
                    attempt_ms,
                    deadline,
                    send_by,
                    class,
                    is_stale,
                    interest,
                };
                // A task of its own fetches all replies, so that the node need not wait for a canceled caller.
                tokio::spawn(self.clone().send_bundle(sending));
            }
        }
        parts.into_iter().zip(firsts).map(|(part, first)| self.clone().await_part(part, first)).collect()
    }

    /// Chooses the node for a part's first attempt, and encodes the request. Any core of that node can relay it.
    fn encode(&self, position: usize, Part { call, slice, request }: &mut Part) -> Option<(Target, Encoded)> {
        let now = self.now();
        if is_urgent(request) {
            call.make_urgent();
        }
        let attempt_ms = self.attempt_ms(call, *slice, request, request.bytes(), now)?;
        request.set_timeout_ms(server_timeout_ms(attempt_ms));
        let holder = match &*request {
            Request::Scan(scan) => self.state().topology.as_ref()?.node_target(scan.held_by, now),
            _other => None,
        };
        let target = holder.or_else(|| Some(self.target(call, *slice, None, request, now)?.1))?;
        let mut frame = BytesMut::new();
        request.encode(&mut frame, 0).ok()?;
        if let Some(context) = self.options.trace_source.current() {
            context.insert_into_frame(&mut frame, 0);
        }
        let (kind, body) = (request.kind(), frame.freeze().slice(HEADER_BYTES..));
        Some((
            Target { core: None, ..target },
            Encoded { position, kind, body, attempt_ms, deadline: call.deadline() },
        ))
    }

    async fn send_bundle(self: Arc<Self>, sending: Sending) {
        let Sending {
            mut target,
            mut bundle,
            mut outstanding,
            attempt_ms,
            deadline,
            send_by,
            class,
            is_stale,
            interest,
        } = sending;
        let lane = LaneKey { destination: target.node_number, kind: FrameKind::Bundle, class };
        let candidate = Candidate { lane, target: &target, began: Instant::now(), is_deferred: false };
        let mut permit = self.throttle.enter(&candidate);
        let is_granted = tokio::select! {
            biased;
            is_granted = permit.wait(self.instant(send_by)) => is_granted,
            () = interest.closed() => return,
        };
        if !is_granted {
            for (_, waiter) in outstanding.into_waiters() {
                let _gone = waiter.send(Outcome::Expired);
            }
            return;
        }
        let mut load = Load::Served;
        let recipient = self.any_node();
        let failed = loop {
            let idle = Duration::from_millis(attempt_ms);
            let timeout = AttemptTimeout { began: Instant::now(), idle, deadline: self.instant(deadline) };
            let measured = is_stale.then_some((target.node_number, timeout.began));
            let outcome = self.attempt(&mut target, &recipient, Request::Bundle(bundle), timeout).await;
            self.measure(measured, outcome.as_ref().err());
            let reply = match outcome {
                Ok(Response::Bundle(reply)) => reply,
                Ok(_) => break Attempt::Lost("the response does not match the bundle".to_owned()),
                Err(attempt) => break attempt,
            };
            let next = outstanding.receive(reply, |(kind, waiter), frame| {
                let outcome = match outcome_of(kind, &frame) {
                    Ok(response) => {
                        self.succeeded(&target, &response, None);
                        Outcome::Served(response)
                    }
                    Err(attempt) => {
                        if matches!(&attempt, Attempt::Refused(error) if error.is_shed()) {
                            load = Load::Overloaded;
                        }
                        // That the node serves other bundles shows nothing about this part's shard.
                        self.record_failure(&target, &attempt, Load::Unknown);
                        Outcome::Failed(attempt, Load::Unknown)
                    }
                };
                let _gone = waiter.send(outcome);
            });
            match next {
                Some(next) => bundle = next,
                None => return permit.finish(load),
            }
        };
        let load = load_of(Err(&failed), &permit);
        permit.finish(load);
        self.record_failure(&target, &failed, load);
        for (_, waiter) in outstanding.into_waiters() {
            let _gone = waiter.send(Outcome::Failed(failed.clone(), load));
        }
    }

    /// Waits for a part's attempt in a bundle, if it has one, and then continues its call as usual.
    async fn await_part(self: Arc<Self>, part: Part, first: Option<FirstAttempt>) -> Result<Response> {
        let Part { mut call, mut slice, mut request } = part;
        let Some(FirstAttempt { node_number, outcome, interest: _interest }) = first else {
            return Box::pin(self.run(call, CallKind::Read, slice, request)).await;
        };
        let (failed, load) = match outcome.await {
            Ok(Outcome::Served(response)) => return Ok(response),
            // A connection follows a rotated token only when a whole request is rejected.
            Ok(Outcome::Failed(Attempt::Refused(error), _))
                if error.code == crate::ErrorCode::Unauthenticated =>
            {
                return Box::pin(self.run(call, CallKind::Read, slice, request)).await;
            }
            Ok(Outcome::Failed(attempt, load)) => (attempt, load),
            Ok(Outcome::Expired) => return Err(call.expire(self.now())),
            Err(_) => (Attempt::Lost("the reply to a bundle lacks a response".to_owned()), Load::Unknown),
        };
        // Boxed, so that the futures of successful parts stay small.
        let mut tickets = Tickets::Read;
        let retry =
            Box::pin(self.prepare_retry(&mut call, failed, load, &mut slice, &mut request, &mut tickets))
                .await?;
        let avoid = retry.avoid.then_some(node_number);
        Box::pin(self.run_attempts(&mut call, slice, &mut request, &mut tickets, avoid)).await
    }
}

/// Decodes the response to a request of this kind.
fn outcome_of(request: FrameKind, frame: &Frame) -> Result<Response, Attempt> {
    let decoded = match frame.kind {
        FrameKind::Error => frame.decode().map(|error| Err(Attempt::Refused(ServerError::new(error)))),
        _ => Response::decode(request.reply().expect("a client sends requests only"), frame).map(Ok),
    };
    decoded.unwrap_or_else(|error| Err(Attempt::Lost(error.to_string())))
}
