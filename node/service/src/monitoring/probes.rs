//! Requests the status of members in the background, and remembers each one's last report. Each core has one
//! [`Probes`].
//!
//! A probe outlives the request that started it. A member that hangs therefore delays a response only briefly, and a
//! later request learns that the probe has timed out. Requests that arrive together share one probe per member.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::FutureExt as _;
use futures_util::future::Shared;
use krita_proto::ordering::CollectTree as _;
use krita_proto::v1;
use krita_runtime::{Instant, Runtime, TaskClass, join_all, timeout};

/// How long a request waits for probes.
const WAIT_MAX: Duration = Duration::from_millis(250);

/// A probe result that is younger than this is reused without a new probe.
const REUSE_MAX: Duration = Duration::from_millis(500);

/// A probe result that is older than this is too stale to show whether the member is up.
const VALID_MAX: Duration = Duration::from_secs(4);

/// Whether a member responds to this node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Liveness {
    Up,
    /// The last probe failed, for this reason.
    Unreachable(String),
    /// There is no recent result yet.
    Unknown,
}

/// What the probes have found out about one member.
#[derive(Clone, Debug)]
pub(crate) struct Observation {
    pub(crate) liveness: Liveness,
    /// The last report, however old.
    pub report: Option<Report>,
}

#[derive(Clone, Debug)]
pub struct Report {
    pub age: Duration,
    pub status: Rc<v1::NodeStatusReply>,
}

pub(crate) struct Probes {
    runtime: Runtime,
    /// The probe state by node number. It contains only the members that the last request asked for.
    members: RefCell<BTreeMap<u32, Probed>>,
}

#[derive(Default)]
struct Probed {
    /// When the last probe ended, and what it found.
    result: Option<(Instant, Liveness)>,
    report: Option<(Instant, Rc<v1::NodeStatusReply>)>,
    /// Completes when the probe in flight ends.
    in_flight: Option<Shared<oneshot::Receiver<()>>>,
}

impl Probes {
    pub(crate) fn new(runtime: Runtime) -> Self {
        Self { runtime, members: RefCell::default() }
    }

    /// Probes these members with `request`, which must complete within a bounded time, and returns what is known after
    /// at most [`WAIT_MAX`].
    pub(super) async fn observe<F>(
        self: &Rc<Self>,
        numbers: &[u32],
        request: impl Fn(u32) -> F,
    ) -> BTreeMap<u32, Observation>
    where
        F: Future<Output = Result<v1::NodeStatusReply, String>> + 'static,
    {
        self.members.borrow_mut().retain(|number, _| numbers.contains(number));
        let mut awaited = Vec::new();
        for &number in numbers {
            let probe = self.probe(number, &request);
            // Do not wait for a member that is already unreachable, because its probe will probably fail again.
            awaited.extend(probe.filter(|_| !self.is_unreachable(number)));
        }
        // A member whose probe does not finish in time keeps its previous result.
        let _ = timeout(&self.runtime, WAIT_MAX, join_all(awaited)).await;
        let now = self.runtime.now();
        self.members.borrow().iter().map(|(number, probed)| (*number, probed.observation(now))).collect_tree()
    }

    /// Whether a recent probe of this member has failed.
    pub(super) fn is_unreachable(&self, number: u32) -> bool {
        let liveness = self.members.borrow().get(&number).map(|probed| probed.liveness(self.runtime.now()));
        matches!(liveness, Some(Liveness::Unreachable(_)))
    }

    /// Starts a probe of the member if one is due, and returns the probe that is in flight, if any.
    fn probe<F>(
        self: &Rc<Self>,
        number: u32,
        request: impl Fn(u32) -> F,
    ) -> Option<Shared<oneshot::Receiver<()>>>
    where
        F: Future<Output = Result<v1::NodeStatusReply, String>> + 'static,
    {
        let (done, receiver) = oneshot::channel();
        let in_flight = receiver.shared();
        {
            let mut members = self.members.borrow_mut();
            let probed = members.entry(number).or_default();
            let is_fresh = probed.result.as_ref().is_some_and(|(at, _)| self.runtime.now() < *at + REUSE_MAX);
            if is_fresh || probed.in_flight.is_some() {
                return probed.in_flight.clone();
            }
            probed.in_flight = Some(in_flight.clone());
        }
        let (probes, reply) = (self.clone(), request(number));
        self.runtime.spawn(TaskClass::Foreground, "probe", async move {
            let reply = reply.await;
            if let Some(probed) = probes.members.borrow_mut().get_mut(&number) {
                probed.record(probes.runtime.now(), reply);
            }
            drop(done);
        });
        Some(in_flight)
    }
}

impl Probed {
    fn record(&mut self, now: Instant, reply: Result<v1::NodeStatusReply, String>) {
        let liveness = match reply {
            Ok(status) => {
                // Drop the sightings: the overview does not use them, and they are most of a large cluster's report.
                let status = v1::NodeStatusReply { sightings: Vec::new(), ..status };
                self.report = Some((now, Rc::new(status)));
                Liveness::Up
            }
            Err(reason) => Liveness::Unreachable(reason),
        };
        self.result = Some((now, liveness));
        self.in_flight = None;
    }

    fn liveness(&self, now: Instant) -> Liveness {
        let recent = self.result.as_ref().filter(|(at, _)| now < *at + VALID_MAX);
        recent.map_or(Liveness::Unknown, |(_, liveness)| liveness.clone())
    }

    fn observation(&self, now: Instant) -> Observation {
        let report =
            self.report.as_ref().map(|(at, status)| Report { age: now.since(*at), status: status.clone() });
        Observation { liveness: self.liveness(now), report }
    }
}
