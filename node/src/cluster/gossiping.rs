//! Gossip in a running node: the state machine of [`krita_net::gossip`] on core 0, connections for its messages, and
//! what it says, shared with all cores as one immutable [`View`].
//!
//! Messages are one-way frames on connections of their own, from core 0 to core 0: behind a snapshot on a connection
//! that others use, an answer would come too late. A connection is opened when a message wants one, and the one
//! that was not used for longest is closed when there are too many. A message that finds no connection, or a full
//! queue, is lost, as the protocol expects.
//!
//! [`View::standing`] says who is up or down, and since when. It is a hint: the meta group decides what follows.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use krita_net::PeerLink;
use krita_net::gossip::{
    Cluster as GossipCluster, ClusterId, Destination, Event, Gossip, Health, Message, NodeUuid as GossipUuid,
    Options, Profile, Record, Start, State, Vitals,
};
use krita_proto::frame::Frame;
use krita_proto::{condition, v1};
use krita_runtime::{Instant, Runtime, TaskClass};

use crate::base::clock::milliseconds;
use crate::base::failure::NodeFailure;
use crate::cluster::status::DISK_HANGS_AFTER_MS;
use crate::context::messages::CoreMessage;
use crate::core::Core;
use crate::core::gossip::{Link, Running, seeds};
use crate::identity::NodeUuid;
use crate::peers::cluster::Cluster;
use crate::peers::view::{Sighting, Standing, View};

/// Most connections for gossip at one time.
const LINKS_MAX: usize = 128;

/// Most bytes of gossip that wait for one node. More are dropped, since old news is useless.
const QUEUE_BYTES_MAX: usize = 256 << 10;

/// Longest and shortest pause between two ticks.
const REST_MAX: Duration = Duration::from_millis(100);
const REST_MIN: Duration = Duration::from_millis(5);

/// How often vitals are published, which change all the time. Other news is published at once.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(500);

/// How long a stopping node tells others that it leaves.
const LEAVE_MAX: Duration = Duration::from_millis(800);

impl<R: Runtime> Core<R> {
    /// Begins to gossip, on core 0, as soon as the node knows its cluster.
    pub(crate) fn begin_gossip(self: &Rc<Self>, cluster: &Cluster) -> Result<(), NodeFailure> {
        let config = self.node.config();
        let now = self.runtime.now();
        let start = Start {
            cluster: GossipCluster {
                name: cluster.record.cluster_name.as_str().into(),
                id: Some(ClusterId(cluster.record.cluster_id.0)),
            },
            uuid: GossipUuid(self.node.identity().node_uuid.0),
            profile: Profile {
                node_id: self.node.identity().node_id.clone(),
                node_number: cluster.node_number,
                address: config.advertised_address.clone(),
                zone: config.zone.clone(),
                capacity: u64::from(config.capacity),
                software_version: env!("CARGO_PKG_VERSION").to_owned(),
                feature_version: config.feature_version_max,
                boot_id: self.node.input().boot_id,
            },
            incarnation: self.runtime.wall_clock().0,
            seed: self.runtime.random_u64(),
        };
        let mut gossip = Gossip::new(now, Options::default(), start)
            .map_err(|what| NodeFailure(format!("cannot start gossip: {what}")))?;
        let seeds = seeds(config, cluster);
        gossip.join(seeds.clone());
        *self.gossiping.running.borrow_mut() = Some(Running {
            gossip,
            seeds,
            links: BTreeMap::new(),
            own: self.node.identity().node_uuid,
            identity: cluster.identity(),
            started_at: now,
            since: BTreeMap::new(),
            is_news: true,
            published_at: now,
            writes_ms: (now, 0),
        });
        let core = self.clone();
        self.runtime.spawn(TaskClass::Foreground, "gossip", core.gossip());
        Ok(())
    }

    /// Lets time pass for gossip, until the core ends.
    async fn gossip(self: Rc<Self>) {
        while !self.lifecycle.is_ending() {
            let now = self.runtime.now();
            let next = self.with_gossip(|running| {
                if running.gossip.next_tick() <= now {
                    running.gossip.tick(now);
                }
                running.gossip.next_tick()
            });
            self.after_gossip();
            let rest = next.map_or(REST_MAX, |next| next.since(now));
            self.runtime.sleep(rest.clamp(REST_MIN, REST_MAX)).await;
        }
    }

    /// Takes in a message of another node. Only core 0 does: all senders connect to it.
    pub(crate) fn on_gossip(self: &Rc<Self>, from: &v1::NodeIdentity, frame: Frame) {
        let Some(from) = NodeUuid::from_bytes(&from.node_uuid) else { return };
        if self.gossiping.running.borrow().is_none() {
            return;
        }
        let message = match frame.decode::<v1::Gossip>().map(Message::from_wire) {
            Ok(Ok(message)) => message,
            Ok(Err(unfit)) => return tracing::warn!(%from, %unfit, "rejected a gossip message"),
            Err(error) => return tracing::warn!(%from, %error, "cannot decode a gossip message"),
        };
        let now = self.runtime.now();
        let taken = self.with_gossip(|running| running.gossip.step(now, GossipUuid(from.0), message));
        if let Some(Err(refusal)) = taken {
            tracing::debug!(%from, %refusal, "rejected a gossip message");
        }
        self.after_gossip();
    }

    /// Sends what gossip wants to say, and publishes what it has noticed.
    fn after_gossip(self: &Rc<Self>) {
        let now = self.runtime.now();
        let Some((messages, events)) =
            self.with_gossip(|running| (running.gossip.take_messages(), running.gossip.take_events()))
        else {
            return;
        };
        for event in events {
            self.on_gossip_event(event);
        }
        for outgoing in messages {
            if let Some(link) = self.gossip_link(&outgoing.to) {
                // One that cannot leave is lost.
                link.send_one_way(&outgoing.message.to_wire());
            }
        }
        self.publish_view(now);
    }

    fn on_gossip_event(&self, event: Event) {
        let name = |uuid: GossipUuid| {
            let running = self.gossiping.running.borrow();
            let member = running.as_ref().and_then(|running| running.gossip.member(uuid));
            member.map_or_else(|| uuid.to_string(), |member| member.profile.node_id.clone())
        };
        let mut is_news = true;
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
            Event::AliveAgain { uuid, before } => {
                tracing::info!(node = name(uuid), ?before, "gossip: node is alive again");
            }
            Event::Died { uuid } => {
                tracing::warn!(node = name(uuid), "gossip: node is dead");
                self.drop_gossip_link(uuid);
            }
            Event::Left { uuid } => {
                tracing::info!(node = name(uuid), "gossip: node has left");
                self.drop_gossip_link(uuid);
            }
            Event::Updated { profile, .. } => is_news = profile,
            Event::Contradicted { state } => {
                is_news = false;
                tracing::info!(?state, "gossip: refuted an outdated or false report about this node");
            }
            Event::Forgotten { .. } | Event::ClusterFound { .. } | Event::Missed => {}
        }
        self.with_gossip(|running| running.is_news |= is_news);
    }

    /// Otherwise the connection may hang for long after the node is back.
    fn drop_gossip_link(&self, uuid: GossipUuid) {
        let link = self.with_gossip(|running| {
            let address = running.gossip.member(uuid).map(|member| member.profile.address.clone())?;
            running.links.remove(&address)
        });
        if let Some(Some(dropped)) = link {
            dropped.link.stop();
        }
    }

    /// The connection to an address; made at its first use.
    fn gossip_link(&self, to: &Destination) -> Option<PeerLink<R>> {
        let now = self.runtime.now();
        let mut guard = self.gossiping.running.borrow_mut();
        let running = guard.as_mut()?;
        if let Some(known) = running.links.get_mut(&to.address) {
            known.used_at = now;
            return Some(known.link.clone());
        }
        if running.links.len() >= LINKS_MAX {
            let oldest = running.links.iter().min_by_key(|(_, link)| link.used_at)?.0.clone();
            running.links.remove(&oldest)?.link.stop();
        }
        let link = self.peers.gossip_link(&to.address, running.identity.clone(), QUEUE_BYTES_MAX);
        running.links.insert(to.address.clone(), Link { link: link.clone(), used_at: now });
        Some(link)
    }

    /// Publishes what is known to all cores, if there is news.
    fn publish_view(self: &Rc<Self>, now: Instant) {
        let view = self.with_gossip(|running| {
            let is_due = running.is_news || now.since(running.published_at) >= PUBLISH_INTERVAL;
            is_due.then(|| running.view(now))
        });
        let Some(Some(view)) = view else { return };
        let view = Arc::new(view);
        self.mesh.broadcast(|| CoreMessage::GossipView(view.clone()));
        self.take_gossip_view(view);
    }

    /// Takes up what core 0 has published.
    pub(crate) fn take_gossip_view(&self, view: Arc<View>) {
        self.peers.find_members(&view);
        self.meta.set_gossip_view(view);
    }

    /// Sets this node's vitals.
    pub(crate) fn tell_vitals(&self, status: &v1::NodeStatusReply) {
        let now = self.runtime.now();
        let storage = status.storage.unwrap_or_default();
        self.with_gossip(|running| {
            let load_per_mille = running.load(now, &storage);
            let vitals = Vitals {
                load_per_mille,
                stored_bytes: storage.stored_bytes,
                health: health_of(status, &storage),
                shard_map_epoch: self
                    .replicas
                    .serving()
                    .as_ref()
                    .map_or(0, |serving| serving.cluster.epoch()),
                settings_epoch: self.meta.state().as_ref().map_or(0, |state| state.settings().epoch().0),
            };
            running.gossip.set_vitals(now, vitals);
        });
    }

    /// Tells the others that this node ends, so that they need not find out.
    pub(crate) fn begin_leaving(self: &Rc<Self>) {
        let now = self.runtime.now();
        self.with_gossip(|running| running.gossip.leave(now));
        self.after_gossip();
    }

    /// Waits until enough of them have been told, within a bound.
    pub(crate) async fn has_left(&self) {
        let deadline = self.runtime.now() + LEAVE_MAX;
        while self.runtime.now() < deadline
            && self.with_gossip(|running| !running.gossip.has_left()) == Some(true)
        {
            self.runtime.sleep(REST_MIN).await;
        }
    }

    /// What gossip says of every node, for a status.
    pub(crate) fn sightings(&self, cluster: &Cluster) -> Vec<v1::NodeSighting> {
        self.meta.gossip_view().to_wire(self.runtime.now(), cluster)
    }

    /// What gossip has to say of this node's own troubles.
    pub(crate) fn gossip_problems(&self) -> Vec<String> {
        self.meta.gossip_view().problems(self.runtime.now())
    }

    fn with_gossip<T>(&self, change: impl FnOnce(&mut Running<R>) -> T) -> Option<T> {
        self.gossiping.running.borrow_mut().as_mut().map(change)
    }
}

impl<R: Runtime> Running<R> {
    fn view(&mut self, now: Instant) -> View {
        self.is_news = false;
        self.published_at = now;
        let mut nodes = BTreeMap::new();
        let mut since = BTreeMap::new();
        for member in self.gossip.members() {
            // A node that contradicts has been up all along; one that restarted has not.
            let life = (member.state, member.profile.boot_id);
            let changed_at = match self.since.get(&member.uuid) {
                Some((state, boot_id, at)) if (*state, *boot_id) == life => *at,
                Some(_) | None => now,
            };
            let at = member.gone_at.unwrap_or(changed_at);
            since.insert(member.uuid, (life.0, life.1, changed_at));
            let sighting = Sighting {
                standing: standing(member.state, at),
                profile: member.profile.clone(),
                incarnation: member.incarnation,
                vitals: member.vitals.vitals,
                unreached_since: member.unreached_since,
            };
            nodes.insert(NodeUuid(member.uuid.0), sighting);
        }
        self.since = since;
        let own: &Record = self.gossip.own();
        let sighting = Sighting {
            standing: standing(own.state, self.started_at),
            profile: own.profile.clone(),
            incarnation: own.incarnation,
            vitals: own.vitals.vitals,
            unreached_since: None,
        };
        nodes.insert(self.own, sighting);
        View { started_at: Some(self.started_at), nodes }
    }

    /// How much of the time since the last call logs were being written, in thousandths.
    fn load(&mut self, now: Instant, storage: &v1::StorageStatus) -> u32 {
        let (before, written_before) = self.writes_ms;
        self.writes_ms = (now, storage.log_writes_ms);
        let elapsed = milliseconds(now.since(before)) * u64::from(storage.logs.max(1));
        let written = storage.log_writes_ms.saturating_sub(written_before);
        u32::try_from(written * 1_000 / elapsed.max(1)).unwrap_or(u32::MAX)
    }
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
    if storage.full || storage.log_write_waits_ms >= DISK_HANGS_AFTER_MS {
        Health::Failing
    } else if status.state != condition::SERVING || storage.shards_suspect > 0 {
        Health::Impaired
    } else {
        Health::Well
    }
}
