//! The failure detector: runs the protocol of [`krita_net::gossip`] on core 0, and publishes its result to all cores as
//! an immutable [`View`]. The view is only a hint; the leader of shard 0 decides what follows from it.
//!
//! Messages are one-way frames on dedicated connections, so that a Raft snapshot cannot delay a probe. Connections are
//! opened on demand and evicted in LRU order. A message is dropped if its connection is down or its queue is full,
//! which the protocol tolerates.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use krita_net::PeerLink;
use krita_net::gossip::{
    Cluster as GossipCluster, ClusterId, Event, Gossip, Health, Message, NodeUuid as GossipUuid, Options,
    Profile, Start, State, Vitals,
};
use krita_node_config::Config;
use krita_node_failure::NodeFailure;
use krita_node_metadata::identity::NodeUuid;
use krita_node_request::core_messages::CoreMessage;
use krita_node_request::topology::cluster::Cluster;
use krita_node_request::topology::view::{Sighting, Standing, View};
use krita_node_request::{CoreMesh, Lifecycle, LocalNode, MetaView};
use krita_node_shard::handles::{Handles, ReplicaSet};
use krita_node_shard::peers::Peers;
use krita_node_time::clock::milliseconds;
use krita_proto::frame::Frame;
use krita_proto::{condition, v1};
use krita_runtime::{Instant, Runtime, TaskClass};

use crate::status::DISK_STALL_MS;

const LINKS_MAX: usize = 128;

/// The limit of one connection's queue. It is small because delayed messages are useless.
const QUEUE_BYTES_MAX: usize = 256 << 10;

/// The longest and shortest pause between two ticks.
const TICK_INTERVAL_MAX: Duration = Duration::from_millis(100);
const TICK_INTERVAL_MIN: Duration = Duration::from_millis(5);

/// How often the view is published if only the vitals have changed, which they do constantly under load. Other changes
/// are published immediately.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(500);

/// How often an unchanged view is published again. A view that waited for a full queue can overwrite a newer one.
const REPEAT_INTERVAL: Duration = Duration::from_secs(5);

/// How long a stopping node announces that it is leaving.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(800);

/// The gossip service of one core. Except on core 0, only [`Self::set_view`] has an effect.
pub struct GossipService {
    runtime: Runtime,
    node: Rc<LocalNode>,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    mesh: Rc<CoreMesh>,
    meta: Rc<MetaView>,
    peers: Rc<Peers>,
    /// `None` until [`Self::start`].
    active: RefCell<Option<Active>>,
}

/// The state of a node that takes part in gossip.
struct Active {
    gossip: Gossip,
    /// The addresses at which the protocol searches for other nodes.
    seeds: Vec<String>,
    /// The connections by address; at most [`LINKS_MAX`].
    links: BTreeMap<String, Link>,
    /// This node's identity, for handshakes.
    identity: v1::NodeIdentity,
    started_at: Instant,
    /// Each node's state and boot ID, and when either last changed.
    changes: BTreeMap<GossipUuid, (State, u64, Instant)>,
    /// The view must be published immediately.
    is_view_outdated: bool,
    /// When the last view was built, and when the last one was published.
    built_at: Instant,
    published_at: Instant,
    load: LoadMeter,
}

struct Link {
    link: PeerLink,
    used_at: Instant,
}

/// Measures how busy the logs are between two samples.
struct LoadMeter {
    sampled_at: Instant,
    /// The total duration of log writes at the previous sample.
    log_writes_ms: u64,
}

impl GossipService {
    pub fn new(handles: &Handles<'_>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            node: handles.node.clone(),
            lifecycle: handles.lifecycle.clone(),
            replicas: handles.replicas.clone(),
            mesh: handles.mesh.clone(),
            meta: handles.meta.clone(),
            peers: handles.peers.clone(),
            active: RefCell::new(None),
        }
    }

    /// Starts the protocol on core 0, as soon as the node knows its cluster.
    pub(super) fn start(self: &Rc<Self>, cluster: &Cluster) -> Result<(), NodeFailure> {
        let (config, identity) = (self.node.config(), self.node.identity());
        let now = self.runtime.now();
        let start = Start {
            cluster: GossipCluster {
                name: cluster.record.cluster_name.as_str().into(),
                id: Some(ClusterId(cluster.record.cluster_id.0)),
            },
            uuid: GossipUuid(identity.node_uuid.0),
            profile: Profile {
                node_id: identity.node_id.clone(),
                node_number: cluster.node_number,
                address: config.advertised_address.clone(),
                zone: config.zone.clone(),
                capacity: u64::from(config.capacity),
                software_version: self.node.input().build.version.to_owned(),
                feature_version: config.feature_version_max,
                boot_id: self.node.input().boot_id,
            },
            incarnation: self.runtime.wall_clock().0,
            seed: self.runtime.random_u64(),
        };
        let mut gossip = Gossip::new(now, Options::default(), start)
            .map_err(|reason| NodeFailure(format!("cannot start gossip: {reason}")))?;
        let seeds = seeds(config, cluster);
        gossip.join(seeds.clone());
        *self.active.borrow_mut() = Some(Active {
            gossip,
            seeds,
            links: BTreeMap::new(),
            identity: cluster.identity(),
            started_at: now,
            changes: BTreeMap::new(),
            is_view_outdated: true,
            built_at: now,
            published_at: now,
            load: LoadMeter { sampled_at: now, log_writes_ms: 0 },
        });
        self.runtime.spawn(TaskClass::Control, "gossip", self.clone().run());
        Ok(())
    }

    /// Handles a message from another node.
    pub fn receive(&self, from: &v1::NodeIdentity, frame: Frame) {
        let Some(from) = NodeUuid::from_bytes(&from.node_uuid) else { return };
        if self.active.borrow().is_none() {
            return;
        }
        let message = match frame.decode::<v1::Gossip>().map(Message::from_wire) {
            Ok(Ok(message)) => message,
            Ok(Err(unfit)) => return tracing::warn!(%from, %unfit, "rejected a gossip message"),
            Err(error) => return tracing::warn!(%from, %error, "cannot decode a gossip message"),
        };
        let now = self.runtime.now();
        let stepped = self.with_active(|active| active.gossip.step(now, GossipUuid(from.0), message));
        if let Some(Err(refusal)) = stepped {
            tracing::debug!(%from, %refusal, "rejected a gossip message");
        }
        self.flush();
    }

    /// Updates the seeds after a membership change. Otherwise a restarted node might know none of the remaining
    /// members, which do not search for a node that has announced its shutdown.
    pub fn follow_members(&self, cluster: &Cluster) {
        self.with_active(|active| {
            let seeds = seeds(self.node.config(), cluster);
            if active.seeds != seeds {
                active.seeds.clone_from(&seeds);
                active.gossip.join(seeds);
            }
        });
    }

    /// Installs a view that core 0 has published.
    pub fn set_view(&self, view: Arc<View>) {
        self.peers.find_members(&view);
        self.meta.set_gossip_view(view);
    }

    /// Derives this node's vitals from its status.
    pub(super) fn update_vitals(&self, status: &v1::NodeStatusReply) {
        let now = self.runtime.now();
        let storage = status.storage.unwrap_or_default();
        // The leader of shard 0 must be able to tell a full disk from a stalled one. Both make the health `Failing`.
        self.peers.set_node_full(storage.full);
        self.with_active(|active| {
            let vitals = Vitals {
                load_per_mille: active.load.sample(now, &storage),
                stored_bytes: storage.stored_bytes,
                health: match (health_of(status, &storage), self.peers.health().impairment()) {
                    (Health::Healthy, Some(_)) => Health::Impaired,
                    (health, _) => health,
                },
                shard_map_epoch: self.replicas.cluster().map_or(0, |cluster| cluster.epoch()),
                settings_epoch: self.meta.state().as_ref().map_or(0, |state| state.settings().epoch().0),
            };
            active.gossip.set_vitals(now, vitals);
        });
    }

    /// Announces that this node is shutting down, so that the others need not detect it.
    pub fn leave(&self) {
        let now = self.runtime.now();
        self.with_active(|active| active.gossip.leave(now));
        self.flush();
    }

    /// Waits until [`Self::leave`] has reached enough nodes, for at most [`LEAVE_TIMEOUT`].
    pub async fn wait_until_left(&self) {
        let deadline = self.runtime.now() + LEAVE_TIMEOUT;
        while self.runtime.now() < deadline
            && self.with_active(|active| active.gossip.has_left()) == Some(false)
        {
            self.runtime.sleep(TICK_INTERVAL_MIN).await;
        }
    }

    async fn run(self: Rc<Self>) {
        while !self.lifecycle.is_ending() {
            let now = self.runtime.now();
            let next = self.with_active(|active| {
                if active.gossip.next_tick() <= now {
                    active.gossip.tick(now);
                }
                active.gossip.next_tick()
            });
            self.flush();
            let pause = next.map_or(TICK_INTERVAL_MAX, |next| next.since(now));
            self.runtime.sleep(pause.clamp(TICK_INTERVAL_MIN, TICK_INTERVAL_MAX)).await;
        }
    }

    /// Handles the protocol's events, sends its messages, and publishes the view if that is due.
    fn flush(&self) {
        let now = self.runtime.now();
        let view = self.with_active(|active| {
            let (messages, events) = (active.gossip.take_messages(), active.gossip.take_events());
            for event in events {
                active.on_event(event);
            }
            for outgoing in messages {
                let link = active.link(&self.peers, &outgoing.to.address, self.runtime.now());
                link.send_one_way(&outgoing.message.to_wire());
            }
            let is_due = active.is_view_outdated || now.since(active.built_at) >= PUBLISH_INTERVAL;
            let view = is_due.then(|| active.take_view(self.node.identity().node_uuid, now))?;
            if view == *self.meta.gossip_view() && now.since(active.published_at) < REPEAT_INTERVAL {
                return None;
            }
            active.published_at = now;
            Some(Arc::new(view))
        });
        if let Some(view) = view.flatten() {
            self.mesh.broadcast(|| CoreMessage::GossipView(view.clone()));
            self.set_view(view);
        }
    }

    fn with_active<T>(&self, change: impl FnOnce(&mut Active) -> T) -> Option<T> {
        self.active.borrow_mut().as_mut().map(change)
    }
}

impl Active {
    fn on_event(&mut self, event: Event) {
        let name = |uuid: GossipUuid| {
            self.gossip.member(uuid).map_or_else(|| uuid.to_string(), |member| member.profile.node_id.clone())
        };
        let mut changes_view = true;
        match event {
            Event::Joined { uuid, namesake: None } => {
                tracing::info!(node = name(uuid), "gossip: discovered a node")
            }
            Event::Joined { uuid, namesake: Some(other) } => {
                tracing::warn!(
                    node = name(uuid),
                    %uuid,
                    %other,
                    "gossip: discovered a node with the same node_id as another node"
                );
            }
            Event::Suspected { uuid } => {
                tracing::info!(node = name(uuid), "gossip: node is unresponsive (suspect)")
            }
            Event::AliveAgain { uuid, .. } => {
                tracing::info!(node = name(uuid), "gossip: node is alive again");
            }
            Event::Died { uuid } => {
                tracing::warn!(node = name(uuid), "gossip: node is dead");
                self.close_link(uuid);
            }
            Event::Left { uuid } => {
                tracing::info!(node = name(uuid), "gossip: node has left");
                self.close_link(uuid);
            }
            Event::Updated { profile, .. } => changes_view = profile,
            Event::Refuted { .. } => {
                changes_view = false;
                tracing::info!("gossip: refuted an outdated or false report about this node");
            }
            Event::Forgotten { .. } | Event::ClusterFound { .. } | Event::Missed => {}
        }
        self.is_view_outdated |= changes_view;
    }

    /// Closes the connection to a node that is down. It could otherwise hang until long after the node is back.
    fn close_link(&mut self, uuid: GossipUuid) {
        let member = self.gossip.member(uuid);
        if let Some(closed) = member.and_then(|member| self.links.remove(&member.profile.address)) {
            closed.link.stop();
        }
    }

    /// The connection to an address, which is opened on first use.
    fn link(&mut self, peers: &Peers, address: &str, now: Instant) -> PeerLink {
        if let Some(open) = self.links.get_mut(address) {
            open.used_at = now;
            return open.link.clone();
        }
        if self.links.len() >= LINKS_MAX {
            let oldest = self.links.iter().min_by_key(|(_, link)| link.used_at).map(|(key, _)| key.clone());
            if let Some(evicted) = oldest.and_then(|oldest| self.links.remove(&oldest)) {
                evicted.link.stop();
            }
        }
        let link = peers.gossip_link(address, self.identity.clone(), QUEUE_BYTES_MAX);
        self.links.insert(address.to_owned(), Link { link: link.clone(), used_at: now });
        link
    }

    /// Builds the view, which the caller must publish if it has changed.
    fn take_view(&mut self, own_uuid: NodeUuid, now: Instant) -> View {
        self.is_view_outdated = false;
        self.built_at = now;
        let mut nodes = BTreeMap::new();
        let mut changes = BTreeMap::new();
        for member in self.gossip.members() {
            // Compare the boot ID, not the incarnation: a node also raises its incarnation to refute a suspicion,
            // without restarting.
            let (state, boot_id) = (member.state, member.profile.boot_id);
            let changed_at = match self.changes.get(&member.uuid) {
                Some(known) if (known.0, known.1) == (state, boot_id) => known.2,
                Some(_) | None => now,
            };
            changes.insert(member.uuid, (state, boot_id, changed_at));
            let sighting = Sighting {
                standing: standing(state, member.gone_at.unwrap_or(changed_at)),
                profile: member.profile.clone(),
                incarnation: member.incarnation,
                vitals: member.vitals.vitals,
                unreached_since: member.unreached_since,
            };
            nodes.insert(NodeUuid(member.uuid.0), sighting);
        }
        self.changes = changes;
        let own = self.gossip.own();
        let sighting = Sighting {
            standing: standing(own.state, self.started_at),
            profile: own.profile.clone(),
            incarnation: own.incarnation,
            vitals: own.vitals.vitals,
            unreached_since: None,
        };
        nodes.insert(own_uuid, sighting);
        View { started_at: Some(self.started_at), nodes }
    }
}

impl LoadMeter {
    /// The fraction of the time since the previous sample in which the logs were being written, in thousandths.
    fn sample(&mut self, now: Instant, storage: &v1::StorageStatus) -> u32 {
        let elapsed_ms = milliseconds(now.since(self.sampled_at)) * u64::from(storage.logs.max(1));
        let busy_ms = storage.log_writes_ms.saturating_sub(self.log_writes_ms);
        *self = Self { sampled_at: now, log_writes_ms: storage.log_writes_ms };
        u32::try_from(busy_ms * 1_000 / elapsed_ms.max(1)).unwrap_or(u32::MAX)
    }
}

/// The addresses of the other members, and those in the configuration.
fn seeds(config: &Config, cluster: &Cluster) -> Vec<String> {
    let mut seeds: Vec<String> = cluster.others().map(|member| member.address).collect();
    seeds.extend(config.peers.iter().chain(&config.join).cloned());
    seeds.sort_unstable();
    seeds.dedup();
    seeds
}

fn standing(state: State, since: Instant) -> Standing {
    match state {
        State::Alive => Standing::Up { since },
        State::Suspect => Standing::Suspect { since },
        State::Dead => Standing::Dead { since },
        State::Left => Standing::Left { since },
    }
}

fn health_of(status: &v1::NodeStatusReply, storage: &v1::StorageStatus) -> Health {
    if storage.full || storage.log_write_waits_ms >= DISK_STALL_MS {
        Health::Failing
    } else if status.state != condition::SERVING || storage.shards_suspect > 0 {
        Health::Impaired
    } else {
        Health::Healthy
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::run;

    #[test]
    fn the_load_is_the_average_of_all_logs_since_the_previous_sample() {
        let mut meter = LoadMeter { sampled_at: Instant::default(), log_writes_ms: 0 };
        let mut sample = |seconds, log_writes_ms| {
            let storage = v1::StorageStatus { logs: 2, log_writes_ms, ..Default::default() };
            meter.sample(Instant::default() + Duration::from_secs(seconds), &storage)
        };
        assert_eq!([sample(1, 500), sample(2, 500), sample(4, 4_500)], [250, 0, 1_000]);
    }

    #[test]
    fn the_least_recently_used_connection_is_evicted() {
        run(async |fixture| {
            let gossip = Rc::new(GossipService::new(&fixture.handles()));
            gossip.start(&fixture.cluster(1)).unwrap();
            let mut guard = gossip.active.borrow_mut();
            let active = guard.as_mut().unwrap();
            for (at, node) in (0..).zip((0..LINKS_MAX).chain([0, LINKS_MAX])) {
                active.link(&fixture.peers, &format!("node{node}:1"), Instant::from_nanoseconds(at));
            }
            assert_eq!(active.links.len(), LINKS_MAX);
            assert!(active.links.contains_key("node0:1") && !active.links.contains_key("node1:1"));
        });
    }
}
