//! An external prober, which keeps writing and reading one key per shard, regardless of the nodes' reported health.
//!
//! It writes increasing numbers. A read must return the last acknowledged number, a later one, or one with an unknown
//! outcome, which may be applied at any time. A second client only reads, so it may still contact a former leader.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::v1;
use krita_runtime::sim::Simulation;
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::{Request, Response};
use kritaclient::{Error, RetryPolicy};

use super::client::{ClientOptions, Lane, Shared};
use super::cluster::CLUSTER_NAME;
use super::site::Site;
use krita_tests::data;

const PAUSE: Duration = Duration::from_millis(300);

/// The timeout of a call. After a timeout, the prober tries the shard again.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// What all probes have found.
#[derive(Default)]
pub(super) struct Probes {
    /// The start time of the last successful call on each shard.
    served: RefCell<BTreeMap<u32, Duration>>,
    /// The error of the last failed call on each shard.
    failures: RefCell<BTreeMap<u32, String>>,
    /// Descriptions of the wrong responses so far.
    pub(super) violations: RefCell<Vec<String>>,
    pub(super) calls: Cell<u64>,
    known: RefCell<Vec<Rc<RefCell<Known>>>>,
}

/// What the prober knows about one key's value.
#[derive(Clone, Default)]
struct Known {
    /// The last number that was acknowledged.
    certain: u64,
    /// The numbers whose writes may still be applied.
    unknown: BTreeSet<u64>,
}

impl Probes {
    /// Probes each shard from now on.
    pub(super) fn begin(site: &Site, shards: u32) -> Rc<Self> {
        let probes = Rc::new(Self::default());
        for shard in 1..=shards {
            probes.served.borrow_mut().insert(shard, Duration::ZERO);
            let known = Rc::new(RefCell::new(Known::default()));
            probes.known.borrow_mut().push(known.clone());
            let (writer, reader) =
                (probes.probe(site, shard, shards, &known), probes.probe(site, shard, shards, &known));
            site.simulation.spawn_on(site.client, |_| writer.write());
            site.simulation.spawn_on(site.client, |_| reader.only_read());
        }
        probes
    }

    /// Accepts the loss of acknowledged writes: from now on, each key may hold any earlier number.
    pub(super) fn accept_data_loss(&self) {
        for known in self.known.borrow().iter() {
            let mut known = known.borrow_mut();
            let certain = std::mem::take(&mut known.certain);
            known.unknown.extend(0..=certain);
        }
    }

    /// Creates a probe with its own client.
    fn probe(self: &Rc<Self>, site: &Site, shard: u32, shards: u32, known: &Rc<RefCell<Known>>) -> Probe {
        let runtime = site.simulation.runtime(site.client);
        let options = Rc::new(ClientOptions {
            cluster_name: CLUSTER_NAME.to_owned(),
            nodes: site.addresses(),
            policy: RetryPolicy::default(),
            timeout: CALL_TIMEOUT,
        });
        let shared = Shared::new(&runtime);
        Probe {
            simulation: site.simulation.clone(),
            lane: Lane::new(runtime, site.simulation.random(), options, shared),
            probes: self.clone(),
            shard,
            key: data::key_on("probe", shard, shards, 0),
            known: known.clone(),
        }
    }

    /// Describes a shard that is not served, if there is one. A shard is served if a call that began at `since` or
    /// later has succeeded.
    pub(super) fn unserved(&self, since: Duration) -> Option<String> {
        let served = self.served.borrow();
        let (shard, at) = served.iter().find(|(_, at)| **at < since)?;
        let why = self.failures.borrow().get(shard).cloned().unwrap_or_default();
        Some(format!("shard {shard} was served last at {at:.1?}: {why}"))
    }
}

struct Probe {
    simulation: Simulation,
    lane: Lane,
    probes: Rc<Probes>,
    shard: u32,
    key: Bytes,
    known: Rc<RefCell<Known>>,
}

impl Probe {
    async fn write(mut self) {
        for number in 1..u64::MAX {
            let began = self.simulation.now();
            let outcome = match self.put(number).await {
                Ok(()) => self.get().await,
                Err(error) => Err(error),
            };
            match outcome {
                Ok(()) => drop(self.probes.served.borrow_mut().insert(self.shard, began)),
                Err(error) => drop(self.probes.failures.borrow_mut().insert(self.shard, error.to_string())),
            }
            self.probes.calls.set(self.probes.calls.get() + 1);
            self.lane.runtime.sleep(PAUSE).await;
        }
    }

    async fn only_read(mut self) {
        loop {
            // Ignore a failed read, because only the writing client tracks availability.
            let _ = self.get().await;
            self.lane.runtime.sleep(PAUSE / 3).await;
        }
    }

    async fn put(&mut self, number: u64) -> Result<(), Error> {
        self.known.borrow_mut().unknown.insert(number);
        let value = Bytes::from(number.to_string());
        let put = Request::Put(v1::Put { key: self.key.clone(), value, ..Default::default() });
        self.lane.run(CallKind::Write { condition_is_remembered: true }, self.shard, put).await?;
        let mut known = self.known.borrow_mut();
        known.unknown.remove(&number);
        known.certain = number;
        Ok(())
    }

    async fn get(&mut self) -> Result<(), Error> {
        let before = self.known.borrow().clone();
        let get = Request::Get(v1::Get { key: self.key.clone(), ..Default::default() });
        let Response::Get(reply) = self.lane.run(CallKind::Read, self.shard, get).await? else {
            unreachable!("the connection checks the response kind")
        };
        let text = std::str::from_utf8(&reply.value).unwrap_or_default();
        let found: u64 = text.parse().unwrap_or(0);
        if found < before.certain && !before.unknown.contains(&found) {
            let (shard, certain, at) = (self.shard, before.certain, self.simulation.now());
            let error = format!("{at:.1?}: the key of shard {shard} held {certain}, and holds {found} now");
            self.probes.violations.borrow_mut().push(error);
        }
        Ok(())
    }
}
