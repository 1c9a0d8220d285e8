//! Validates the version floors of one core's clients, and raises the node's floor to them. `krita_node_time::versions`
//! has the design.
//!
//! A floor advances the clocks of shards, so it must be a time that has passed or a version that the cluster has
//! issued. Any other floor is replaced by the cluster's latest version, so its write still succeeds.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use krita_node_machine::versions::{VERSIONS_PER_MS, version_at};
use krita_node_request::LocalNode;
use krita_node_time::versions::NodeVersions;
use krita_runtime::{Instant, Runtime, TaskClass};

use crate::backend::Management;

/// How far another node's log time may be ahead before its versions need a poll.
const SKEW_MS: u64 = 5;

/// How fast other shards are assumed to advance while versions are ahead of time. It is slower than time, so a client
/// that uses it up cannot keep versions ahead.
const GROWTH_PER_MS: u64 = VERSIONS_PER_MS / 10;

/// How far a floor may exceed the result of a poll. With [`POLL_PAUSE`], that is also much slower than time.
const UNAPPLIED_MAX: u64 = 32;

const POLL_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_PAUSE: Duration = Duration::from_millis(5);

pub struct Floors {
    runtime: Runtime,
    node: Rc<LocalNode>,
    management: Box<dyn Management>,
    /// A version that the node knew at an instant. Floors may exceed it by [`GROWTH_PER_MS`].
    anchor: Cell<(u64, Instant)>,
    /// The floors that wait for the next poll, at most one per connection or stream. Dropping a sender ends its wait.
    waiting: RefCell<Vec<(u64, oneshot::Sender<()>)>>,
    is_polling: Cell<bool>,
}

impl Floors {
    pub(super) fn new(
        runtime: Runtime,
        node: Rc<LocalNode>,
        management: impl Management + 'static,
    ) -> Rc<Self> {
        Rc::new(Self {
            anchor: Cell::new((0, runtime.now())),
            runtime,
            node,
            management: Box::new(management),
            waiting: RefCell::default(),
            is_polling: Cell::new(false),
        })
    }

    /// Makes this node's later writes commit above a client's floor. It waits for at most two polls.
    pub async fn admit(self: &Rc<Self>, floor: u64) {
        if self.try_admit(floor) {
            return;
        }
        let (sender, polled) = oneshot::channel();
        self.waiting.borrow_mut().push((floor, sender));
        if !self.is_polling.replace(true) {
            self.runtime.spawn(TaskClass::Foreground, "version-polls", self.clone().poll_members());
        }
        let _ = polled.await;
        self.versions().raise_floor(floor.min(self.versions().latest()));
    }

    #[inline]
    pub fn versions(&self) -> &NodeVersions {
        &self.node.input().versions
    }

    #[inline]
    pub fn try_admit(&self, floor: u64) -> bool {
        let is_valid = floor <= self.versions().latest() || floor <= self.limit();
        if is_valid {
            self.versions().raise_floor(floor);
        }
        is_valid
    }

    /// The highest floor that needs no poll. An admitted floor never raises it, so it cannot be ratcheted.
    fn limit(&self) -> u64 {
        let (now, latest, (version, since)) =
            (self.runtime.now(), self.versions().latest(), self.anchor.get());
        let grown = version.saturating_add(now.since(since).as_micros() as u64 * GROWTH_PER_MS / 1_000);
        if latest > grown {
            self.anchor.set((latest, now));
        }
        grown.max(version_at(self.management.trusted_time_ms() + SKEW_MS))
    }

    /// Collects the other members' latest versions while floors wait. A floor joins only a poll that starts after its
    /// arrival, because an earlier reply may predate its version.
    async fn poll_members(self: Rc<Self>) {
        while !self.waiting.borrow().is_empty() {
            let (mut waiting, cluster) = (self.waiting.take(), self.management.cluster());
            self.versions().observe_followers();
            let members = cluster.iter().flat_map(|cluster| cluster.others());
            let mut replies: FuturesUnordered<_> =
                members.map(|member| self.management.learn_version(member.number, POLL_TIMEOUT)).collect();
            loop {
                waiting.retain(|(floor, _)| !self.try_admit(*floor));
                // An invalid floor waits for the slowest member, and must not hold up those that arrive meanwhile.
                self.waiting.borrow_mut().retain(|(floor, _)| !self.try_admit(*floor));
                if waiting.is_empty() || replies.next().await.is_none() {
                    break;
                }
            }
            // Followers apply the last entries of a crashed leader only after an election.
            let limit = self.versions().latest().saturating_add(UNAPPLIED_MAX);
            for (floor, _) in waiting.iter().filter(|(floor, _)| *floor <= limit) {
                self.versions().raise_floor(*floor);
            }
            // Moves the anchor, so that the floors that follow a confirmed one need no poll.
            self.limit();
            drop((waiting, replies));
            self.runtime.sleep(POLL_PAUSE).await;
        }
        self.is_polling.set(false);
    }
}
