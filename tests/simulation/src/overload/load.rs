//! Generates load in a closed or an open loop, and records every operation.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use krita_runtime::sim::{Random, Simulation};
use krita_runtime::{Runtime, TaskClass};
use kritaclient::Error;

use super::TIMEOUT;
use super::cluster::{Client, Cluster, FLOOD, QUIET};
use super::operations::{Caller, Kind};
use super::plan::Plan;

/// With this many clients, their own limits on calls in flight do not shield the nodes.
const FLOOD_CLIENTS: usize = 8;

/// When a caller cancels its operation, in the runs that have cancellation.
const PATIENCE: Duration = Duration::from_secs(1);

/// The intervals between the quiet token's requests, and between renewals.
const QUIET_INTERVAL: Duration = Duration::from_millis(100);
const RENEWAL_INTERVAL: Duration = Duration::from_millis(300);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Source {
    Flood,
    Quiet,
    /// The lease belongs to the token that floods, so fairness among tokens does not protect it.
    Lease,
}

#[derive(Clone, PartialEq, Debug)]
pub(super) enum Outcome {
    Pending,
    Applied,
    /// The operation succeeded, and changed nothing.
    Read,
    NotApplied(Error),
    Unknown(Error),
    Canceled,
}

impl Outcome {
    pub(super) fn of_error(error: Error) -> Self {
        if matches!(error, Error::UnknownOutcome(_)) { Self::Unknown(error) } else { Self::NotApplied(error) }
    }

    /// `None` if the caller cannot know.
    pub(super) fn is_applied(&self) -> Option<bool> {
        match self {
            Self::Applied => Some(true),
            Self::Read | Self::NotApplied(_) => Some(false),
            Self::Pending | Self::Unknown(_) | Self::Canceled => None,
        }
    }
}

/// One operation.
#[derive(Clone, Debug)]
pub(super) struct Sample {
    pub(super) source: Source,
    pub(super) kind: Kind,
    pub(super) began: Duration,
    pub(super) latency: Duration,
    pub(super) outcome: Outcome,
}

impl Sample {
    pub(super) fn is_timely(&self) -> bool {
        matches!(self.outcome, Outcome::Applied | Outcome::Read) && self.latency <= TIMEOUT
    }
}

pub(super) struct Load {
    simulation: Simulation,
    runtime: Runtime,
    random: Random,
    plan: Plan,
    flood: Vec<Client>,
    quiet: Client,
    /// Indexed by the operations' numbers.
    samples: RefCell<Vec<Sample>>,
    in_flight: Cell<usize>,
    is_over: Cell<bool>,
}

impl Load {
    pub(super) fn new(cluster: &Cluster, plan: Plan) -> Rc<Self> {
        let client =
            |_| if plan.is_forwarded { cluster.misdirected_client(FLOOD) } else { cluster.client(FLOOD) };
        Rc::new(Self {
            simulation: cluster.simulation.clone(),
            runtime: cluster.runtime.clone(),
            random: cluster.simulation.random(),
            plan,
            flood: (0..FLOOD_CLIENTS).map(client).collect(),
            quiet: cluster.client(QUIET),
            samples: RefCell::default(),
            in_flight: Cell::new(0),
            is_over: Cell::new(false),
        })
    }

    /// Starts the quiet token's requests, and the renewals of a lease.
    pub(super) fn start_bystanders(self: &Rc<Self>) {
        let acquired = self.simulation.drive(self.caller(Source::Lease).acquire_lease());
        self.repeat(
            Source::Lease,
            vec![Kind::Renew(acquired.expect("the cluster is idle"))],
            RENEWAL_INTERVAL,
        );
        self.repeat(Source::Quiet, vec![Kind::Get, Kind::Put], QUIET_INTERVAL);
    }

    /// Runs callers that wait for each outcome. Returns the period in which all of them ran.
    pub(super) fn closed_loop(self: &Rc<Self>, duration: Duration) -> Range<Duration> {
        let period = self.simulation.now()..self.simulation.now() + duration;
        let callers = (0..self.plan.callers()).map(async |_| {
            // Callers that start together would complete in waves.
            self.runtime.sleep(Duration::from_millis(self.random.below(300))).await;
            while self.simulation.now() < period.end {
                self.run(Source::Flood, self.draw_kind()).await;
            }
        });
        self.simulation.drive(join_all(callers));
        period
    }

    /// Starts operations at a mean rate per second, whatever happens to them. Returns the period in which it did.
    pub(super) fn open_loop(self: &Rc<Self>, rate: f64, duration: Duration) -> Range<Duration> {
        let period = self.simulation.now()..self.simulation.now() + duration;
        while self.simulation.now() < period.end {
            self.start(Source::Flood, self.draw_kind());
            self.simulation.run_for(Duration::from_nanos(self.random.between(1, (2e9 / rate) as u64)));
        }
        period
    }

    /// All operations so far.
    pub(super) fn samples(&self) -> Vec<Sample> {
        self.samples.borrow().clone()
    }

    /// Stops the bystanders, and returns all operations once they have ended.
    pub(super) fn finish(&self) -> Vec<Sample> {
        self.is_over.set(true);
        self.simulation.run_for(RENEWAL_INTERVAL);
        assert!(
            self.simulation.run_until(3 * TIMEOUT, || self.in_flight.get() == 0),
            "every call has a timeout"
        );
        self.samples()
    }

    fn repeat(self: &Rc<Self>, source: Source, kinds: Vec<Kind>, interval: Duration) {
        let load = self.clone();
        self.runtime.spawn(TaskClass::Foreground, "bystander", async move {
            for kind in kinds.into_iter().cycle().take_while(|_| !load.is_over.get()) {
                load.start(source, kind);
                load.runtime.sleep(interval).await;
            }
        });
    }

    fn start(self: &Rc<Self>, source: Source, kind: Kind) {
        let load = self.clone();
        self.runtime.spawn(TaskClass::Foreground, "operation", async move { load.run(source, kind).await });
    }

    async fn run(&self, source: Source, kind: Kind) {
        let began = self.simulation.now();
        let number = self.samples.borrow().len();
        self.samples.borrow_mut().push(Sample {
            source,
            kind,
            began,
            latency: Duration::ZERO,
            outcome: Outcome::Pending,
        });
        let patience = if self.plan.cancels && source == Source::Flood { PATIENCE } else { 2 * TIMEOUT };
        self.in_flight.update(|count| count + 1);
        let outcome = self.caller(source).run(kind, number, patience).await;
        self.in_flight.update(|count| count - 1);
        let sample = &mut self.samples.borrow_mut()[number];
        sample.latency = self.simulation.now() - began;
        sample.outcome = outcome;
    }

    fn caller(&self, source: Source) -> Caller {
        let client = match source {
            Source::Flood | Source::Lease => &self.flood[self.random.index(FLOOD_CLIENTS)],
            Source::Quiet => &self.quiet,
        };
        Caller::new(client.lane(), self.plan.shards)
    }

    fn draw_kind(&self) -> Kind {
        self.plan.kinds[self.random.index(self.plan.kinds.len())]
    }
}
