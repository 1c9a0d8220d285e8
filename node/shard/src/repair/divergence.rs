//! Detects replicas whose state has diverged. Every replica keeps a rolling hash of its state at recent log indexes,
//! and each core periodically compares the hashes of the shards that it leads with those of their followers.
//!
//! A replica that differs from the majority is quarantined until a snapshot replaces its state. Without a majority, the
//! divergence is only reported.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_metadata::node_of;
use krita_node_request::Lifecycle;
use krita_node_request::responder::Responder;
use krita_node_telemetry::log_fields::listed;
use krita_proto::ordering::CollectTree as _;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_raft::{ReplicaId, Suspicion};
use krita_runtime::{Instant, OwnedFuture, Runtime};

use crate::handles::ReplicaSet;
use crate::peers::Peers;
use crate::replica::Replica;
use crate::replica::source::Counters;
use crate::replication::suspects::SuspectTracker;

/// How often a leader compares all its shards: divergence is found within a few intervals.
const COMPARE_INTERVAL: Duration = Duration::from_secs(10);

/// How long a peer has to respond.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(2);

/// The pause before an on-demand comparison requests the missing hashes again.
const VERIFY_RETRY: Duration = Duration::from_millis(50);

/// The maximum number of shards in one comparison.
const SHARDS_MAX: usize = 4096;

/// The result of a comparison at one index.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Verdict {
    Equal,
    /// These replicas differ from `hash`, which a majority has.
    Minority {
        hash: u64,
        replicas: Vec<ReplicaId>,
    },
    /// The hashes differ, and no majority agrees.
    Undecided,
}

/// Compares the hashes at one index. Only voters count: a learner has a copy of its leader's state.
fn compare(hashes: &[(ReplicaId, u64)], voters: &[ReplicaId]) -> Verdict {
    if hashes.windows(2).all(|pair| pair[0].1 == pair[1].1) {
        return Verdict::Equal;
    }
    let mut counts: BTreeMap<u64, usize> = BTreeMap::new();
    for (_, hash) in hashes.iter().filter(|(replica, _)| voters.contains(replica)) {
        *counts.entry(*hash).or_default() += 1;
    }
    match counts.iter().find(|(_, count)| **count * 2 > voters.len()) {
        Some((hash, _)) => {
            let differ = hashes.iter().filter(|(_, other)| other != hash).map(|(replica, _)| *replica);
            Verdict::Minority { hash: *hash, replicas: differ.collect() }
        }
        None => Verdict::Undecided,
    }
}

/// The hashes that the replicas of one shard reported, by log index. The leader's comes first.
type HashesByIndex = BTreeMap<u64, Vec<(ReplicaId, u64)>>;

/// Compares the replicas of the shards that this core leads, and responds to the comparisons of other leaders.
pub struct DivergenceChecker {
    runtime: Runtime,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    peers: Rc<Peers>,
    counters: Rc<Counters>,
    suspects: Rc<SuspectTracker>,
}

impl DivergenceChecker {
    pub fn new(
        runtime: Runtime,
        lifecycle: Rc<Lifecycle>,
        replicas: Rc<ReplicaSet>,
        peers: Rc<Peers>,
        counters: Rc<Counters>,
        suspects: Rc<SuspectTracker>,
    ) -> Self {
        Self { runtime, lifecycle, replicas, peers, counters, suspects }
    }

    /// Compares periodically until the core ends.
    pub fn run(self: Rc<Self>) -> OwnedFuture<()> {
        Box::pin(async move {
            while !self.lifecycle.is_ending() {
                self.runtime.sleep(COMPARE_INTERVAL).await;
                let led = self.leader_hashes(|_| true);
                for (shard, reported) in self.collect_hashes(led).await {
                    self.handle_divergence(shard, &reported).await;
                }
            }
        })
    }

    /// The local hashes of the selected shards that this core leads.
    fn leader_hashes(
        &self,
        is_selected: impl Fn(ShardNumber) -> bool,
    ) -> BTreeMap<ShardNumber, HashesByIndex> {
        let guard = self.replicas.serving();
        let replicas = guard.as_ref().map(|serving| serving.replicas.values()).into_iter().flatten();
        let led = replicas.filter(|replica| replica.is_leader() && is_selected(replica.shard()));
        led.map(|replica| {
            let points = replica.state().hashes().points().into_iter();
            (replica.shard(), points.map(|(index, hash)| (index, vec![(replica.id(), hash)])).collect_tree())
        })
        .take(SHARDS_MAX)
        .collect_tree()
    }

    /// Adds the hashes at the same indexes from the other replicas that respond.
    async fn collect_hashes(
        &self,
        mut reported: BTreeMap<ShardNumber, HashesByIndex>,
    ) -> BTreeMap<ShardNumber, HashesByIndex> {
        let mut requests: BTreeMap<(u32, u16), (ShardNumber, v1::CompareHashes)> = BTreeMap::new();
        for (shard, points) in &reported {
            for node in self.other_nodes(*shard) {
                let core = self.peers.core_of_shard(node, *shard).unwrap_or(0);
                let (_, request) = requests.entry((node, core)).or_insert((*shard, Default::default()));
                let point = |(index, hashes): (&u64, &Vec<(ReplicaId, u64)>)| v1::AppliedHash {
                    shard: shard.0,
                    index: *index,
                    state_hash: hashes[0].1,
                };
                request.hashes.extend(points.iter().map(point));
            }
        }
        let replies = requests.into_iter().map(|((node, _), (shard, request))| async move {
            (node, self.peers.request(node, shard, &request, COMPARE_TIMEOUT).await)
        });
        for (node, reply) in krita_runtime::join_all(replies).await {
            let Ok(reply) = reply else { continue };
            for point in reply.hashes {
                let Some(replica) = self.replica_on(ShardNumber(point.shard), node) else { continue };
                let at = reported
                    .get_mut(&ShardNumber(point.shard))
                    .and_then(|reported| reported.get_mut(&point.index));
                if let Some(hashes) = at.filter(|hashes| hashes.iter().all(|(known, _)| *known != replica)) {
                    hashes.push((replica, point.state_hash));
                }
            }
        }
        reported
    }

    fn other_nodes(&self, shard: ShardNumber) -> Vec<u32> {
        let guard = self.replicas.serving();
        let replica = guard.as_ref().and_then(|serving| serving.replicas.get(shard));
        replica.map(|replica| replica.source().others.borrow().clone()).unwrap_or_default()
    }

    fn replica_on(&self, shard: ShardNumber, node: u32) -> Option<ReplicaId> {
        let guard = self.replicas.serving();
        guard.as_ref()?.replicas.get(shard)?.group().member_on(node)
    }

    async fn handle_divergence(&self, shard: ShardNumber, reported: &HashesByIndex) {
        let voters =
            self.replicas.inspect(shard, |replica| replica.raft().configuration().all_voters().collect());
        let Some(voters): Option<Vec<ReplicaId>> = voters else { return };
        for (index, hashes) in reported {
            let hashes_text =
                || listed(hashes.iter().map(|(replica, hash)| format!("{replica}: {hash:016x}")));
            match compare(hashes, &voters) {
                Verdict::Equal => {}
                Verdict::Undecided => {
                    self.count_divergence();
                    tracing::error!(
                        shard = shard.0,
                        index,
                        hashes = hashes_text(),
                        "replicas have diverged, and no majority agrees on the state"
                    );
                    return;
                }
                Verdict::Minority { hash, replicas } => {
                    self.count_divergence();
                    tracing::error!(
                        shard = shard.0,
                        index,
                        hashes = hashes_text(),
                        replicas = listed(&replicas),
                        "replicas have diverged from the majority"
                    );
                    return self.quarantine(shard, *index, hash, &replicas).await;
                }
            }
        }
    }

    fn count_divergence(&self) {
        self.counters.divergences.set(self.counters.divergences.get() + 1);
    }

    /// Quarantines the replicas that differ from the majority's hash.
    async fn quarantine(&self, shard: ShardNumber, index: u64, hash: u64, replicas: &[ReplicaId]) {
        let Some(own) = self.replicas.inspect(shard, |replica| replica.id()) else { return };
        let point = v1::AppliedHash { shard: shard.0, index, state_hash: hash };
        for replica in replicas {
            if *replica == own {
                self.on_divergence(&point);
            } else {
                let node = node_of(*replica).0;
                let request = v1::CompareHashes { hashes: Vec::new(), diverged: vec![point] };
                if let Err(error) = self.peers.request(node, shard, &request, COMPARE_TIMEOUT).await {
                    // No retry is needed, because the next comparison finds the same divergence.
                    tracing::warn!(shard = shard.0, node, %error, "cannot notify a diverged replica");
                }
            }
        }
    }

    /// Quarantines the local replica if it differs from the majority's hash.
    fn on_divergence(&self, point: &v1::AppliedHash) {
        let differs = |replica: &Replica| {
            replica.state().hashes().at(point.index).is_some_and(|own| own != point.state_hash)
        };
        self.replicas.with_replica(ShardNumber(point.shard), |replica| {
            if differs(replica) {
                let reason =
                    format!("the replica's state differs from the majority's at entry {}", point.index);
                self.suspects.suspect_replica(replica, Suspicion::NeedsSnapshot, &reason);
            }
        });
    }

    /// Responds to a leader with the local hashes, after quarantining the replicas that it reports as diverged.
    pub fn on_compare_hashes(&self, request: v1::CompareHashes, responder: Responder) {
        for point in &request.diverged {
            self.on_divergence(point);
        }
        let guard = self.replicas.serving();
        let own = |point: &v1::AppliedHash| {
            let replica = guard.as_ref()?.replicas.get(ShardNumber(point.shard))?;
            let known =
                replica.state().hashes().at(point.index).filter(|_| !replica.lifecycle().lacks_state())?;
            Some(v1::AppliedHash { state_hash: known, ..*point })
        };
        let hashes = request.hashes.iter().filter_map(own).collect();
        responder.message(&v1::CompareHashesReply { hashes });
    }

    /// Compares the replicas of one shard that this core leads, in a state that includes every write that was
    /// acknowledged before the call.
    pub fn verify(
        self: Rc<Self>,
        shard: ShardNumber,
        deadline: Instant,
        responder: Responder,
    ) -> OwnedFuture<()> {
        Box::pin(async move {
            responder.result(self.compare_current_state(shard, deadline).await);
        })
    }

    /// Compares the replicas at the log index for which the most replicas have a hash, among the indexes that are
    /// recent enough.
    async fn compare_current_state(
        &self,
        shard: ShardNumber,
        deadline: Instant,
    ) -> Result<v1::VerifyReply, Failure> {
        let deposed = || Failure::unavailable("the shard's leader has changed");
        let current = |replica: &Replica| {
            let index = replica.applied().0;
            let hash = replica.state().hashes().at(index).filter(|_| replica.is_leader())?;
            Some((index, vec![(replica.id(), hash)]))
        };
        self.replicas.inspect(shard, current).flatten().ok_or_else(deposed)?;
        // A new leader may not have applied its log yet.
        self.replicas.barrier(shard, self.runtime.now(), deadline).await?;
        let (start, own) = self.replicas.inspect(shard, current).flatten().ok_or_else(deposed)?;
        let others = self.other_nodes(shard).len();
        let mut best = (start, own.clone());
        loop {
            let mut led = self.leader_hashes(|led| led == shard);
            let points = led.get_mut(&shard).ok_or_else(deposed)?;
            points.retain(|index, _| *index > start);
            // Under load, the followers are always a little behind the leader's newest index.
            points.insert(start, own.clone());
            let reported = self.collect_hashes(led).await.remove(&shard).unwrap_or_default();
            self.handle_divergence(shard, &reported).await;
            let common = reported.into_iter().max_by_key(|(index, hashes)| (hashes.len(), *index));
            best = common.filter(|common| common.1.len() > best.1.len()).unwrap_or(best);
            if best.1.len() > others || self.runtime.now() + VERIFY_RETRY >= deadline {
                break;
            }
            self.runtime.sleep(VERIFY_RETRY).await;
        }
        let (index, hashes) = best;
        let members = self.replicas.inspect(shard, |replica| replica.raft().configuration().members());
        let members = members.unwrap_or_default();
        let replicas: Vec<v1::ReplicaHash> = members
            .iter()
            .map(|id| {
                let known = hashes.iter().find(|(replica, _)| replica == id);
                v1::ReplicaHash {
                    node_number: node_of(*id).0,
                    known: known.is_some(),
                    state_hash: known.map_or(0, |(_, hash)| *hash),
                }
            })
            .collect();
        let equal = compare(&hashes, &[]) == Verdict::Equal;
        Ok(v1::VerifyReply { shard: shard.0, index, replicas, equal })
    }
}

#[cfg(test)]
mod tests {
    use krita_proto::error::ErrorCode;

    use super::*;
    use crate::handles::testing::{self, Responses, TestContext};
    use crate::replication::Replication;

    /// A checker whose replica of shard 1 is a follower with the hash 5 at index 1.
    async fn checker(context: &TestContext) -> Rc<DivergenceChecker> {
        context.serve(3).await;
        context.replicas.with_replica(ShardNumber(1), |replica| replica.hashes_mut().reset(1, 5));
        new_checker(context)
    }

    fn new_checker(context: &TestContext) -> Rc<DivergenceChecker> {
        Rc::new(DivergenceChecker::new(
            context.runtime.clone(),
            context.lifecycle.clone(),
            context.replicas.clone(),
            context.peers.clone(),
            context.counters.clone(),
            context.suspects(),
        ))
    }

    fn point(index: u64, state_hash: u64) -> v1::AppliedHash {
        v1::AppliedHash { shard: 1, index, state_hash }
    }

    /// Sends a request for the hashes at indexes 1 and 2, and returns those in the response.
    fn request(checker: &DivergenceChecker, diverged: Vec<v1::AppliedHash>) -> Vec<v1::AppliedHash> {
        let responses = Rc::new(Responses::default());
        let request = v1::CompareHashes { hashes: vec![point(1, 0), point(2, 0)], diverged };
        checker.on_compare_hashes(request, responses.responder());
        responses.take::<v1::CompareHashesReply>().expect("a response").hashes
    }

    #[test]
    fn a_replica_that_agrees_with_the_majority_reports_its_known_hashes() {
        testing::run(async |context| {
            assert_eq!(request(&*checker(&context).await, vec![point(1, 5)]), [point(1, 5)]);
        });
    }

    #[test]
    fn a_diverged_replica_is_quarantined_and_reports_no_hashes() {
        testing::run(async |context| {
            assert_eq!(request(&*checker(&context).await, vec![point(1, 6)]), []);
            assert_eq!(
                context.replicas.inspect(ShardNumber(1), |replica| replica.lifecycle().is_quarantined()),
                Some(true)
            );
        });
    }

    #[test]
    fn follower_rejects_a_request_to_compare_replicas() {
        testing::run(async |context| {
            let responses = Rc::new(Responses::default());
            checker(&context)
                .await
                .verify(ShardNumber(1), context.runtime.now(), responses.responder())
                .await;
            assert_eq!(
                responses.take::<v1::Error>().expect("a response").code,
                ErrorCode::Unavailable as u32
            );
        });
    }

    #[test]
    fn a_new_leader_applies_its_log_before_it_verifies() {
        testing::run(async |context| {
            context.serve(1).await;
            context.drive_data_shards(Replication::new(&context.handles(), context.opener.clone()));
            while context.replicas.inspect(ShardNumber(1), Replica::is_leader) != Some(true) {
                context.runtime.sleep(Duration::from_micros(10)).await;
            }
            assert_eq!(context.replicas.inspect(ShardNumber(1), |replica| replica.applied().0), Some(0));
            let deadline = context.runtime.now() + Duration::from_secs(5);
            let reply = new_checker(&context).compare_current_state(ShardNumber(1), deadline).await.unwrap();
            assert_eq!((reply.index, reply.equal), (1, true));
        });
    }

    #[test]
    fn hash_comparison_identifies_diverged_replicas_only_with_a_majority() {
        let reported = |hashes: &[u64]| {
            let replicas = (1..).map(ReplicaId);
            replicas.zip(hashes.iter().copied()).collect::<Vec<_>>()
        };
        let voters = [1, 2, 3].map(ReplicaId);
        assert_eq!(compare(&reported(&[5, 5, 5]), &voters), Verdict::Equal);
        assert_eq!(compare(&reported(&[5]), &voters), Verdict::Equal, "the others do not answer");
        let minority = Verdict::Minority { hash: 5, replicas: vec![ReplicaId(2)] };
        assert_eq!(compare(&reported(&[5, 6, 5]), &voters), minority);
        let with_learner = Verdict::Minority { hash: 6, replicas: vec![ReplicaId(1), ReplicaId(4)] };
        assert_eq!(compare(&reported(&[5, 6, 6, 5]), &voters), with_learner, "a learner does not count");
        assert_eq!(compare(&reported(&[5, 6]), &voters), Verdict::Undecided, "one does not answer");
        assert_eq!(compare(&reported(&[5, 6, 7]), &voters), Verdict::Undecided);
        let leader = Verdict::Minority { hash: 6, replicas: vec![ReplicaId(1)] };
        assert_eq!(compare(&reported(&[5, 6, 6]), &voters), leader, "the leader can be the minority");
    }
}
