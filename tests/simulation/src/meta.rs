//! The meta group in a running cluster: it elects a leader, keeps its state through crashes and power cuts, records
//! which nodes are down, and provides the shard map that clients receive.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use krita_runtime::Runtime;
use krita_runtime::sim::{HostId, Random, Simulation};
use kritaclient::protocol::connection::Greeting;
use kritaclient::protocol::message::{Request, Response};

use super::client::node_status;
use super::cluster::{CLUSTER_NAME, Cluster};
use super::link::Link;
use super::plan::Plan;

const PAUSE: Duration = Duration::from_millis(50);
const CALL: Duration = Duration::from_secs(3);

/// The numeric ID of the setting that these runs change, which limits concurrent moves.
const MOVES_MAX: u32 = 5;

/// A cluster without any other load.
struct MetaCluster {
    simulation: Simulation,
    cluster: Cluster,
    client: HostId,
}

impl MetaCluster {
    fn formed(seed: u64, nodes: usize) -> Self {
        let mut plan = Plan::draw(&Random::new(seed ^ 0x6d65_7461));
        plan.nodes = nodes;
        let simulation = Simulation::new(seed, plan.options());
        let cluster = Cluster::new(&simulation, &plan);
        let client = simulation.add_host("client");
        for position in 0..nodes {
            cluster.boot(position);
        }
        Self { simulation, cluster, client }
    }

    /// Runs a client script, which must end within a minute.
    fn run<T: 'static, F: Future<Output = T> + 'static>(
        &self,
        what: &str,
        script: impl FnOnce(Runtime, Vec<String>) -> F + 'static,
    ) -> Result<T, String> {
        let (found, addresses) = (Rc::new(RefCell::new(None)), self.cluster.addresses());
        let slot = found.clone();
        self.simulation.spawn_on(self.client, move |runtime| async move {
            let outcome = script(runtime, addresses).await;
            *slot.borrow_mut() = Some(outcome);
        });
        let until = self.simulation.now() + Duration::from_secs(60);
        while found.borrow().is_none() && self.simulation.now() < until {
            self.simulation.run_for(Duration::from_millis(50));
        }
        found.take().ok_or_else(|| format!("timed out after a minute: {what}"))
    }

    /// Polls the metadata until it meets a condition.
    fn read_until(
        &self,
        what: &'static str,
        is_reached: impl Fn(&v1::MetaSnapshot) -> bool + 'static,
    ) -> Result<v1::MetaSnapshot, String> {
        self.run(what, move |runtime, addresses| async move {
            loop {
                let read = Request::ClusterRead(v1::ClusterRead::default());
                if let Response::ClusterRead(reply) = call_any_node(&runtime, &addresses, &read).await {
                    let state = reply.state.unwrap_or_default();
                    if is_reached(&state) {
                        return state;
                    }
                }
                runtime.sleep(PAUSE).await;
            }
        })
    }

    fn change(&self, what: &'static str, change: Change) -> Result<v1::ClusterChangeReply, String> {
        self.run(what, move |runtime, addresses| async move {
            let request =
                Request::ClusterChange(v1::ClusterChange { change: Some(change), ..Default::default() });
            loop {
                if let Response::ClusterChange(reply) = call_any_node(&runtime, &addresses, &request).await {
                    return reply;
                }
            }
        })
    }

    /// The position of the node that leads shard 0.
    fn leader(&self) -> Result<usize, String> {
        self.run("shard 0 has a leader", |runtime, addresses| async move {
            loop {
                for (position, address) in addresses.iter().enumerate() {
                    let status = node_status(&runtime, CLUSTER_NAME, address, &mut None, CALL).await;
                    let shards = status.map(|status| status.shards).unwrap_or_default();
                    if shards.iter().any(|shard| shard.shard == 0 && shard.role == "leader") {
                        return position;
                    }
                }
                runtime.sleep(PAUSE).await;
            }
        })
    }

    /// Waits until every node serves a shard map of at least this epoch, and returns the maps.
    fn maps(&self, epoch: u64) -> Result<Vec<v1::ClusterStatusReply>, String> {
        self.run("every node serves the newest map", move |runtime, addresses| async move {
            let mut maps = Vec::new();
            for address in addresses {
                loop {
                    let status = Request::ClusterStatus(v1::ClusterStatus {});
                    match call_any_node(&runtime, std::slice::from_ref(&address), &status).await {
                        Response::ClusterStatus(map) if map.epoch >= epoch => break maps.push(map),
                        _ => runtime.sleep(PAUSE).await,
                    }
                }
            }
            maps
        })
    }

    /// Polls one node's copy of the events until it has an event of this kind.
    fn events_until(&self, position: usize, kind: &'static str) -> Result<Vec<v1::ClusterEvent>, String> {
        self.run(kind, move |runtime, addresses| async move {
            let request = Request::NodeStatus(v1::NodeStatus { events_after: Some(0), ..Default::default() });
            loop {
                let response = call_any_node(&runtime, &addresses[position..=position], &request).await;
                if let Response::NodeStatus(status) = response
                    && let Some(list) = status.events
                    && list.events.iter().any(|event| event.kind == kind)
                {
                    return list.events;
                }
                runtime.sleep(PAUSE).await;
            }
        })
    }

    /// Waits until all replicas of shard 0 are equal.
    fn equal(&self) -> Result<(), String> {
        self.run("all replicas of shard 0 are equal", |runtime, addresses| async move {
            loop {
                let mut facts = Vec::new();
                for address in &addresses {
                    let status = node_status(&runtime, CLUSTER_NAME, address, &mut None, CALL).await;
                    let shards = status.map(|status| status.shards).unwrap_or_default();
                    let meta = shards.into_iter().find(|shard| shard.shard == 0);
                    facts.push(meta.map(|meta| (meta.applied_index, meta.state_hash)));
                }
                if facts.iter().all(|fact| fact.is_some() && *fact == facts[0]) {
                    return;
                }
                runtime.sleep(PAUSE).await;
            }
        })
    }
}

/// Sends a request to these nodes in turn, and returns the first successful response.
pub(super) async fn call_any_node(runtime: &Runtime, addresses: &[String], request: &Request) -> Response {
    loop {
        for address in addresses {
            let greeting = Greeting {
                cluster_name: CLUSTER_NAME.to_owned(),
                token: String::new(),
                core: None,
                client_name: "admin".to_owned(),
                guarded: false,
            };
            let Ok((mut link, _)) = Link::open(runtime, address, &greeting, CALL).await else { continue };
            if let Ok(response) = link.call(runtime, request, CALL).await {
                return response;
            }
        }
        runtime.sleep(PAUSE).await;
    }
}

fn moves_max(state: &v1::MetaSnapshot) -> Option<u64> {
    state.settings.iter().find(|setting| setting.setting == MOVES_MAX).map(|setting| setting.value)
}

fn down(state: &v1::MetaSnapshot) -> Vec<u32> {
    let down = state.members.iter().filter(|member| member.down_since_ms != 0);
    down.map(|member| member.node_number).collect()
}

/// The metadata survives the failure of its leader and a power cut of all nodes. It records when a node goes down and
/// comes back up.
///
/// # Errors
/// The violations, as text.
pub fn survive_failures(seed: u64, nodes: usize) -> Result<(), String> {
    let meta = MetaCluster::formed(seed, nodes);
    let formed = meta.read_until("every member has reported its feature version", move |state| {
        state.members.len() == nodes && state.feature >= 2
    })?;
    meta.change("a setting is set", Change::Setting(v1::ClusterSetting { setting: MOVES_MAX, value: 33 }))?;
    let leader = meta.leader()?;
    let number = u32::try_from(leader).expect("the number is small") + 1;
    meta.cluster.kill(leader);
    let state =
        meta.read_until("the former leader is marked as down", move |state| down(state) == [number])?;
    if moves_max(&state) != Some(33) {
        return Err(format!("a setting was lost with the leader: {:?}", state.settings));
    }
    meta.cluster.boot(leader);
    meta.read_until("the former leader is marked as up", |state| down(state).is_empty())?;
    for position in 0..nodes {
        meta.cluster.power_cut(position);
    }
    meta.simulation.run_for(Duration::from_secs(1));
    for position in 0..nodes {
        meta.cluster.boot(position);
    }
    let state = meta.read_until("the cluster recovers from a power cut", |state| down(state).is_empty())?;
    if moves_max(&state) != Some(33) || state.epoch < formed.epoch {
        return Err(format!("the power cut lost metadata: {:?}, {}", state.settings, state.epoch));
    }
    meta.maps(state.epoch)?;
    meta.equal()
}

/// The events outlive the leader that recorded them, are equal on all nodes, and remain readable on a node that
/// restarts without a quorum after a power cut.
///
/// # Errors
/// The violations, as text.
pub fn remember_events(seed: u64) -> Result<(), String> {
    let meta = MetaCluster::formed(seed, 3);
    meta.events_until(0, "feature_raised")?;
    meta.simulation.run_for(Duration::from_secs(5));
    meta.change("a setting is set", Change::Setting(v1::ClusterSetting { setting: MOVES_MAX, value: 33 }))?;
    let leader = meta.leader()?;
    let other = (leader + 1) % 3;
    meta.cluster.kill(leader);
    meta.events_until(other, "node_lost")?;
    meta.cluster.boot(leader);
    meta.events_until(other, "node_back")?;
    let events = meta.events_until(other, "node_restarted")?;
    let mut kinds: Vec<&str> = events.iter().map(|event| event.kind.as_str()).collect();
    // The leader may notice the return and the restart in either order.
    kinds.get_mut(3..).unwrap_or_default().sort_unstable();
    let is_of_one_node = events.iter().skip(2).all(|event| event.nodes == events[2].nodes);
    if kinds != ["feature_raised", "setting_changed", "node_lost", "node_back", "node_restarted"]
        || !is_of_one_node
    {
        return Err(format!("unexpected events: {events:?}"));
    }
    meta.equal()?;
    for position in 0..3 {
        let copy = meta.events_until(position, "node_restarted")?;
        if copy != events {
            return Err(format!("node {position} has {copy:?}, not {events:?}"));
        }
    }
    (0..3).for_each(|position| meta.cluster.power_cut(position));
    meta.cluster.boot(other);
    match meta.events_until(other, "node_lost")? {
        alone if events.starts_with(&alone) => Ok(()),
        alone => Err(format!("a node without a quorum has {alone:?}, not {events:?}")),
    }
}

/// On four nodes, an operator moves a replica, and every node's map shows the move. Then the operator moves the leader.
///
/// # Errors
/// The violations, as text.
pub fn move_replica_manually(seed: u64) -> Result<(), String> {
    let meta = MetaCluster::formed(seed, 4);
    let formed =
        meta.read_until("the cluster has formed", |state| state.members.len() == 4 && state.feature >= 2)?;
    let epoch = formed.epoch;
    let before = meta.maps(epoch)?.remove(0).shards.remove(0);
    let from_node = before.nodes[0];
    let to_node =
        (1..=4).find(|node| !before.nodes.contains(node)).expect("one of the four nodes has no replica");
    let job = meta.change("a move", Change::Move(v1::ClusterMove { shard: 1, from_node, to_node }))?.job;
    let state = meta.read_until("the move is done", move |state| {
        state.jobs.iter().any(|running| running.job == job && running.state == 3)
    })?;
    let mut wanted: Vec<u32> = before.nodes.iter().copied().filter(|node| *node != from_node).collect();
    wanted.push(to_node);
    wanted.sort_unstable();
    for map in meta.maps(state.epoch)? {
        let mut nodes = map.shards[0].nodes.clone();
        nodes.sort_unstable();
        if nodes != wanted || map.epoch <= epoch {
            return Err(format!("the map of epoch {} has shard 1 on {nodes:?}, not {wanted:?}", map.epoch));
        }
    }
    let node = wanted[0];
    meta.change("a leader transfer", Change::Lead(v1::ClusterLead { shard: 1, node }))?;
    meta.run("the new leader is in the map", move |runtime, addresses| async move {
        loop {
            let status = Request::ClusterStatus(v1::ClusterStatus {});
            if let Response::ClusterStatus(map) = call_any_node(&runtime, &addresses, &status).await
                && map.shards[0].leader_node == node
            {
                return;
            }
            runtime.sleep(PAUSE).await;
        }
    })
}
