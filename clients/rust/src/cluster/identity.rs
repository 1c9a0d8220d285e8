//! Binds the client to one cluster, and moves it to that cluster's successor. All clients have these rules; see "Which
//! cluster a client uses" in `docs/develop/routing.md`.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use krita_proto::error::ErrorCode;
use krita_proto::marks::Marks;
use krita_proto::v1;
use krita_proto::v1::Lineage;
use tokio::time::Instant;

use super::Cluster;
use super::routing::Recipient;
use crate::error::{Error, Result};
use crate::protocol::session::Sessions;
use crate::protocol::topology::{Target, Topology};
use crate::unresolved::UnresolvedWrites;

/// How long a survey waits for an address.
const SURVEY_TIMEOUT: Duration = Duration::from_millis(1500);

/// The shortest time between two searches for a successor.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);

/// A load balancer may lead to both clusters, so a move repeats the survey of the seeds this often.
const CONFIRMATIONS: usize = 16;

/// The cluster that the client uses.
pub(super) struct Binding {
    /// `None` until a node has reported it. If there is a shard map, it has this ID.
    pub(super) cluster_id: Option<Bytes>,
    wants_search: bool,
    searched_at: Option<Instant>,
}

impl Binding {
    pub(super) fn new(cluster_id: Option<Bytes>) -> Self {
        Self { cluster_id, wants_search: false, searched_at: None }
    }

    fn has_suspected(&self) -> bool {
        self.wants_search || self.searched_at.is_some()
    }
}

/// What the node at an address has reported about its cluster.
#[derive(Clone, Debug)]
struct Answer {
    address: String,
    cluster_id: Bytes,
    lineage: Lineage,
}

impl Answer {
    fn is_primary_of(&self, cluster_id: &[u8]) -> bool {
        self.cluster_id == cluster_id && !self.lineage.read_only
    }
}

impl Cluster {
    /// The cluster's ID, if it is known.
    pub(crate) fn id(&self) -> Option<Bytes> {
        self.state().binding.cluster_id.clone()
    }

    /// Binds a client that has no cluster yet, given the first status. That may be from a cluster that has taken over
    /// a seed's address, so it decides alone only if most seeds are among its members.
    pub(super) async fn bind(&self, status: &v1::ClusterStatusReply) -> Result<()> {
        if self.id().is_some() {
            return Ok(());
        }
        let seeds = &self.options.nodes;
        let is_member = |seed: &str| status.members.iter().any(|member| member.address == seed);
        let chosen = match seeds.len() == 1 || is_most(seeds, is_member) {
            true => None,
            false => first_choice(&self.survey(seeds).await)?,
        };
        self.state().binding.cluster_id.get_or_insert(chosen.unwrap_or_else(|| status.cluster_id.clone()));
        Ok(())
    }

    /// Returns the recipient of a request that needs no shard map. It first binds a client whose seeds could lead to
    /// different clusters. If the best seed reports no cluster, the request finds out what is wrong.
    pub(crate) async fn bound_recipient(&self) -> Result<Recipient> {
        if self.id().is_none()
            && self.options.nodes.len() > 1
            && let Ok(status) = Box::pin(self.status_of(&self.informants()[0], &Recipient::Address)).await
        {
            Box::pin(self.bind(&status)).await?;
        }
        Ok(self.any_node())
    }

    /// Starts a search for a successor, because an address leads to another cluster or this one is read-only.
    pub(super) fn suspect_replacement(&self) {
        let binding = &mut self.state().binding;
        if binding.searched_at.is_none_or(|at| at.elapsed() >= SEARCH_INTERVAL) {
            binding.wants_search = true;
            self.refresh_requested.notify_one();
        }
    }

    /// Runs the search that [`Cluster::suspect_replacement`] has asked for, or waits for the one that is running.
    pub(super) async fn follow_successor(&self) {
        let _searching = self.searching.lock().await;
        let Some(own) = self.id().filter(|_| self.state().binding.wants_search) else { return };
        if let Some(status) = Box::pin(self.find_successor(&own)).await
            && let Ok(topology) = Topology::new(&status)
        {
            tracing::warn!("the cluster was replaced by a promotion or a restore; moving to its successor");
            // The successor knows neither the sessions nor the outcomes of the writes that were sent before.
            let mut state = self.state();
            (state.topology, state.sessions) = (Some(topology), Sessions::default());
            (state.unresolved, state.marks) = (UnresolvedWrites::default(), Marks::default());
            state.binding.cluster_id = Some(status.cluster_id.clone());
            drop(state);
            self.learn(&status).expect("the map was built from this status");
        }
        let binding = &mut self.state().binding;
        (binding.wants_search, binding.searched_at) = (false, Some(Instant::now()));
    }

    /// See [`Client::check_cluster`](crate::Client::check_cluster).
    pub(crate) async fn check_displacement(&self) -> Result<()> {
        // An ordinary outage must not cost a survey.
        let Some(own) = self.id().filter(|_| self.state().binding.has_suspected()) else { return Ok(()) };
        let mut addresses: Vec<String> = self.informants().into_iter().map(|target| target.address).collect();
        for _ in 0..CONFIRMATIONS {
            let answers = self.survey(&addresses).await;
            if !is_displaced(&own, self.configured_nodes(), &answers) {
                return Ok(());
            }
            addresses = answers.into_iter().map(|it| it.address).collect();
        }
        self.state().binding.wants_search = true;
        self.follow_successor().await;
        if self.id() != Some(own) {
            return Ok(());
        }
        Err(Error::new(
            ErrorCode::WrongCluster,
            "the configured addresses now lead to another cluster: restart this program to use that cluster",
        ))
    }

    async fn find_successor(&self, own: &Bytes) -> Option<v1::ClusterStatusReply> {
        let (seeds, targets) = (self.configured_nodes(), self.informants());
        let known: Vec<String> = targets.into_iter().map(|target| target.address).collect();
        let is_used = |it: &&String| self.is_seed(it) || self.state().reachability.was_reached(it);
        let used: Vec<String> = known.iter().filter(is_used).cloned().collect();
        let answers = self.survey(&known).await;
        let found = successor(own, seeds, &used, &answers)?;
        let answering: Vec<String> =
            answers.iter().map(|it| it.address.clone()).filter(|it| self.is_seed(it)).collect();
        for _ in 0..CONFIRMATIONS {
            if self.survey(&answering).await.iter().any(|it| it.is_primary_of(own)) {
                return None;
            }
        }
        // An open connection to the address may still lead to the old cluster.
        self.pool.retain(|_| false);
        let target = Target { node_number: 0, address: found.address.clone(), core: None };
        let status = self.status_of(&target, &Recipient::AnyNode(found.cluster_id.clone())).await.ok()?;
        (status.cluster_id == found.cluster_id).then_some(status)
    }

    /// Asks all addresses at once, each on a new connection. The result omits those without a node of any cluster.
    async fn survey(&self, addresses: &[String]) -> Vec<Answer> {
        let asked: Vec<_> = addresses.iter().map(|address| self.ask(address)).collect();
        join_all(asked).await.into_iter().flatten().collect()
    }

    async fn ask(&self, address: &str) -> Option<Answer> {
        let link = tokio::time::timeout(SURVEY_TIMEOUT, self.pool.unshared_link(address)).await.ok()?.ok()?;
        let (cluster_id, lineage) = link.cluster()?;
        Some(Answer { address: address.to_owned(), cluster_id, lineage })
    }
}

/// Chooses among the clusters at the seeds, if any has answered.
fn first_choice(answers: &[Answer]) -> Result<Option<Bytes>> {
    let mut scores = BTreeMap::new();
    for Answer { cluster_id, lineage, .. } in answers {
        let is_source = |it: &Answer| !it.lineage.read_only && names(&lineage.restored_from, &it.cluster_id);
        if !answers.iter().any(is_source) {
            // Being a primary only breaks a tie.
            *scores.entry(cluster_id).or_insert(u32::from(!lineage.read_only)) += 2;
        }
    }
    let highest = scores.values().max();
    let mut best = scores.iter().filter(|(_, score)| Some(*score) == highest).map(|(id, _)| (*id).clone());
    match (best.next(), best.next()) {
        (chosen, None) => Ok(chosen),
        (_, Some(_)) => Err(Error::new(
            ErrorCode::WrongCluster,
            "the configured addresses lead to different clusters: remove those of the other cluster",
        )),
    }
}

/// Returns a seed's answer if the client may move to its cluster. `used` are the seeds and the reached members.
fn successor<'a>(own: &[u8], seeds: &[String], used: &[String], answers: &'a [Answer]) -> Option<&'a Answer> {
    if answers.iter().any(|it| it.is_primary_of(own)) {
        return None;
    }
    answers.iter().filter(|it| seeds.contains(&it.address)).find(|Answer { cluster_id, lineage, .. }| {
        let leads_there =
            |at: &str| answers.iter().any(|it| it.address == at && it.cluster_id == *cluster_id);
        // A restore may be a test, and silent members may return. A promotion is an operator's decision.
        let is_restored = names(&lineage.restored_from, own) && is_most(used, leads_there);
        is_most(seeds, leads_there) && (is_restored || names(&lineage.promoted_from, own))
    })
}

/// Whether most seeds lead to other clusters, and no address leads to the client's own.
fn is_displaced(own: &[u8], seeds: &[String], answers: &[Answer]) -> bool {
    answers.iter().all(|it| it.cluster_id != own)
        && is_most(seeds, |seed| answers.iter().any(|it| it.address == seed))
}

/// Whether a predecessor, which may be only the start of an ID, is this cluster.
fn names(predecessor: &[u8], cluster_id: &[u8]) -> bool {
    !predecessor.is_empty() && cluster_id.starts_with(predecessor)
}

fn is_most(addresses: &[String], holds: impl Fn(&str) -> bool) -> bool {
    addresses.iter().filter(|it| holds(it)).count() * 2 > addresses.len()
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    /// A case without `own` is a first choice. An empty `chosen` means none.
    const CASES: &str =
        concat!(env!("CARGO_MANIFEST_DIR"), "/../typescript/tests/shared/identity_rules.json");

    #[test]
    fn cluster_is_displaced_only_if_it_is_silent_and_most_seeds_lead_elsewhere() {
        let seeds = ["a", "b", "c"].map(String::from);
        let answer = |address: &str, cluster_id: &'static str| Answer {
            address: address.to_owned(),
            cluster_id: Bytes::from(cluster_id),
            lineage: Lineage::default(),
        };
        let answers = [answer("a", "new"), answer("b", "new"), answer("member", "own")];
        let displaced = [0, 1, 2, 3].map(|count| is_displaced(b"own", &seeds, &answers[..count]));
        assert_eq!(displaced, [false, false, true, false]);
    }

    #[test]
    fn rules_match_those_of_the_other_clients() {
        let text = std::fs::read_to_string(CASES);
        for case in serde_json::from_str::<Vec<Value>>(&text.unwrap()).unwrap() {
            let bytes = |it: &Value| Bytes::from(it.as_str().unwrap_or_default().to_owned());
            let list = |name: &str| serde_json::from_value::<Vec<String>>(case[name].clone()).unwrap();
            let answer = |(address, it): (&String, &Value)| Answer {
                address: address.clone(),
                cluster_id: bytes(&it["cluster_id"]),
                lineage: Lineage {
                    read_only: it["read_only"] == true,
                    promoted_from: bytes(&it["promoted_from"]),
                    restored_from: bytes(&it["restored_from"]),
                },
            };
            let answers: Vec<Answer> = case["answers"].as_object().unwrap().iter().map(answer).collect();
            let chosen = match case["own"].as_str() {
                None => first_choice(&answers).unwrap_or_default(),
                Some(own) => successor(own.as_bytes(), &list("seeds"), &list("used"), &answers)
                    .map(|it| it.cluster_id.clone()),
            };
            assert_eq!(chosen.unwrap_or_default(), bytes(&case["chosen"]), "{}", case["name"]);
        }
    }
}
