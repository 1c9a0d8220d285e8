//! Stands between a client's retry logic and the network. While it is armed, it applies a fault to the first attempt of
//! each request that changes something, and keeps a copy.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use krita_proto::frame::FrameKind;
use krita_proto::v1;
use krita_runtime::Runtime;
use krita_runtime::sim::Random;
use kritaclient::ErrorCode;
use kritaclient::protocol::call::Attempt;
use kritaclient::protocol::connection::Greeting;
use kritaclient::protocol::message::{Request, Response};
use prost::Message as _;

use super::coverage::{Class, class_of, kinds_of};
use crate::cluster::CLUSTER_NAME;
use crate::link::Link;

pub(super) type Answer = Result<Response, Attempt>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Fault {
    /// The attempt is not delivered.
    Hold,
    /// The attempt is executed, but its response is lost. The retry must have the same outcome.
    LoseResponse,
    /// The attempt is delivered three times at once. All must have the same outcome.
    Duplicate,
}

pub(crate) struct Tap {
    runtime: Runtime,
    random: Random,
    /// The nodes that run.
    pub(super) addresses: RefCell<Vec<String>>,
    fault: Cell<Option<Fault>>,
    /// Set until a retry has succeeded: the outcome of the attempt whose response was lost, if it had one.
    abandoned: RefCell<Option<Option<String>>>,
    copies: RefCell<Vec<Request>>,
    kinds: RefCell<BTreeSet<&'static str>>,
}

impl Tap {
    pub(super) fn new(runtime: Runtime, random: Random, addresses: Vec<String>) -> Self {
        Self {
            runtime,
            random,
            addresses: addresses.into(),
            fault: Cell::new(None),
            abandoned: RefCell::default(),
            copies: RefCell::default(),
            kinds: RefCell::default(),
        }
    }

    pub(super) fn arm(&self, fault: Option<Fault>) {
        self.fault.set(fault);
        self.abandoned.take();
    }

    pub(super) fn is_armed(&self) -> bool {
        self.fault.get().is_some()
    }

    pub(super) fn take_copies(&self) -> Vec<Request> {
        self.copies.take()
    }

    /// The kinds of all requests that have had a fault.
    pub(super) fn kinds(&self) -> BTreeSet<&'static str> {
        self.kinds.borrow().clone()
    }

    pub(super) fn any_address(&self) -> String {
        let addresses = self.addresses.borrow();
        addresses[self.random.index(addresses.len())].clone()
    }

    pub(crate) fn wants(&self, request: &Request) -> bool {
        self.is_armed() && class_of(request) != Class::Read
    }

    pub(crate) async fn send(&self, address: &str, request: &Request, limit: Duration) -> Answer {
        if self.abandoned.borrow().is_some() {
            let answer = self.deliver(address, request, limit).await;
            if let Some(outcome) = outcome_of(&answer) {
                let earlier = self.abandoned.take().flatten();
                assert!(
                    earlier.as_ref().is_none_or(|it| *it == outcome),
                    "{request:?}: {earlier:?}, then {outcome}"
                );
            }
            return answer;
        }
        self.copies.borrow_mut().push(request.clone());
        self.kinds.borrow_mut().extend(kinds_of(request).into_iter().map(|(name, _)| name));
        let has_deadline = class_of(request) == Class::Deadline;
        let earlier = match self.fault.get().expect("the tap is armed") {
            Fault::Duplicate if !has_deadline => return self.duplicate(address, request, limit).await,
            Fault::Duplicate | Fault::Hold => None,
            Fault::LoseResponse => outcome_of(&self.deliver(address, request, limit).await),
        };
        // A request with a deadline is executed again, so its outcome may differ.
        self.abandoned.replace(Some(earlier.filter(|_| !has_deadline)));
        // The client does not repeat a change of the metadata after a timeout.
        if matches!(request, Request::ClusterChange(_)) || self.random.chance(0.7) {
            return Err(Attempt::Lost("the tap has reset the connection".to_owned()));
        }
        self.runtime.sleep(limit).await;
        Err(Attempt::TimedOut)
    }

    async fn duplicate(&self, address: &str, request: &Request, limit: Duration) -> Answer {
        let addresses = [address.to_owned(), address.to_owned(), self.any_address()];
        let answers = join_all(addresses.iter().map(|address| self.deliver(address, request, limit))).await;
        let outcomes: BTreeSet<String> = answers.iter().filter_map(outcome_of).collect();
        assert!(outcomes.len() <= 1, "the duplicates of {request:?} have different outcomes: {outcomes:#?}");
        answers.into_iter().next().expect("there are three")
    }

    /// Sends a request once, on a new connection.
    pub(super) async fn deliver(&self, address: &str, request: &Request, limit: Duration) -> Answer {
        self.connect(address, limit).await?.call(&self.runtime, request, limit).await
    }

    pub(super) async fn connect(&self, address: &str, limit: Duration) -> Result<Link, Attempt> {
        let greeting = Greeting {
            cluster_name: CLUSTER_NAME.to_owned(),
            token: String::new(),
            core: None,
            client_name: "tap".to_owned(),
            guarded: false,
        };
        let opened = Link::open(&self.runtime, address, &greeting, limit).await;
        opened.map(|(link, _)| link).map_err(Attempt::NotSent)
    }
}

/// What the caller learns about its call from an answer. `None` if the answer only describes the attempt.
pub(super) fn outcome_of(answer: &Answer) -> Option<String> {
    use ErrorCode::{
        DeadlineExceeded, NotLeader, NotReady, Overloaded, RangeMoved, Unavailable, UnknownOutcome,
    };
    let response = match answer {
        Ok(response) => response,
        Err(Attempt::Refused(error)) => {
            let temporary =
                [DeadlineExceeded, NotLeader, NotReady, Overloaded, RangeMoved, Unavailable, UnknownOutcome];
            return (!temporary.contains(&error.code)).then(|| error.code.to_string());
        }
        Err(Attempt::NotSent(_) | Attempt::Lost(_) | Attempt::TimedOut) => return None,
    };
    Some(match response {
        Response::Write(reply) => format!("version {}, existed: {}", reply.version, reply.existed),
        Response::Batch(v1::BatchReply { results, .. })
        | Response::Transact(v1::TransactReply { results, .. }) => {
            format!("{results:?}")
        }
        Response::Bundle(reply) => {
            let part = reply.responses.first()?;
            if part.kind == FrameKind::Error as u32 {
                let error = v1::Error::decode(part.body.clone()).expect("it is an error");
                let is_temporary = error.retry && error.log_time_ms == 0;
                return (!is_temporary).then_some(error.message);
            }
            format!("{:?}", v1::BatchReply::decode(part.body.clone()).expect("it is a reply").results)
        }
        Response::Acquire(reply) => format!("acquired: {}, version {}", reply.acquired, reply.version),
        Response::Settle(reply) => format!("applied: {}, version {}", reply.applied, reply.version),
        Response::ClusterChange(reply) => format!("changed: {}, job {}", reply.changed, reply.job),
        Response::ChangeQueue(reply) => {
            format!("more: {}, {:?}", reply.more && reply.settings.is_some(), reply.settings)
        }
        // The copies of a range delete, a purge or a redrive share the work, so each counts only its own part.
        _ => "done".to_owned(),
    })
}
