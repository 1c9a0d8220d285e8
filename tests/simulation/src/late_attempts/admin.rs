//! The cases of admin commands, and of the steps of restores and standby clusters.

use bytes::Bytes;
use krita_node::meta::change_ids::CHANGE_IDS_MAX;
use krita_node::meta::{Setting, node_of};
use krita_proto::restore::Phase;
use krita_proto::v1;
use krita_proto::v1::backup_step::Step;
use krita_proto::v1::cluster_change::Change;
use krita_raft::ReplicaId;
use kritaclient::protocol::message::{Request, Response};

use super::world::{HOUR_MS, World};
use super::{NODES, SHARDS};

pub(super) async fn run(world: &mut World) {
    access(world).await;
    catalog(world).await;
    members(world).await;
    placement(world).await;
    orders(world).await;
    copies(world).await;
    resharding(world).await;
}

/// Makes a change with a fault, and then others, which a late attempt of the first would undo.
async fn case(world: &mut World, change: Change, later: impl IntoIterator<Item = Change>) {
    world.arm();
    world.change(change.clone()).await;
    world.disarm();
    for change in later {
        world.change(change).await;
    }
    world.deliver(&format!("{change:?}")).await;
}

async fn access(world: &mut World) {
    let grants = |prefix: &'static str| vec![v1::MetaGrant { key_prefix: prefix.into(), rights: 1 }];
    let role = |prefix| v1::ClusterRole { name: "role".to_owned(), grants: grants(prefix) };
    let (create, delete) = (Change::CreateRole(role("a/")), Change::DeleteRole("role".to_owned()));
    case(world, create.clone(), [delete.clone()]).await;
    world.change(create.clone()).await;
    case(world, delete, [create]).await;
    case(world, Change::Grant(role("b/")), [Change::Revoke(role("b/"))]).await;
    world.change(Change::Grant(role("c/"))).await;
    case(world, Change::Revoke(role("c/")), [Change::Grant(role("c/"))]).await;

    let (name, digest) = (|| "token".to_owned(), |byte: u8| Bytes::from(vec![byte; 32]));
    let create = |byte| {
        Change::CreateToken(v1::ClusterToken {
            name: name(),
            digest: digest(byte),
            grants: grants("a/"),
            ..Default::default()
        })
    };
    let rotate = |byte| {
        Change::RotateToken(v1::ClusterRotation { name: name(), digest: digest(byte), ..Default::default() })
    };
    let rate = |rate| Change::SetTokenRate(v1::ClusterTokenRate { name: name(), rate });
    let restored =
        v1::MetaToken { name: name(), digest: digest(9), grants: grants("a/"), ..Default::default() };
    case(world, create(1), [Change::RevokeToken(name())]).await;
    case(world, Change::RestoreToken(restored), [Change::RevokeToken(name())]).await;
    world.change(create(2)).await;
    case(world, Change::RevokeToken(name()), [create(3)]).await;
    case(world, rotate(4), [rotate(5)]).await;
    // The first of these finds nothing to change.
    case(world, rate(0), [rate(100)]).await;
    case(world, rate(200), [rate(300)]).await;
}

async fn catalog(world: &mut World) {
    let setting = |value| Change::Setting(v1::ClusterSetting { setting: Setting::MovesMax.number(), value });
    case(world, setting(5), [setting(6)]).await;

    let feed = |hours: u64| v1::MetaFeed { prefix: "feed/".into(), retain_ms: hours * u64::from(HOUR_MS) };
    case(world, Change::CreateFeed(feed(1)), [Change::DeleteFeed("feed/".into())]).await;
    world.change(Change::CreateFeed(feed(1))).await;
    case(world, Change::UpdateFeed(feed(2)), [Change::UpdateFeed(feed(3))]).await;
    case(world, Change::DeleteFeed("feed/".into()), [Change::CreateFeed(feed(4))]).await;

    let quota = |limit_bytes| Change::SetQuota(v1::MetaSetQuota { prefix: "quota/".into(), limit_bytes });
    case(world, quota(1 << 20), [quota(2 << 20)]).await;
    case(world, Change::DeleteQuota("quota/".into()), [quota(3 << 20)]).await;

    let index = v1::MetaIndex { name: "index".to_owned(), prefix: "index/".into(), ..Default::default() };
    let create = Change::CreateIndex(v1::MetaIndex { fields: vec!["field".to_owned()], ..index.clone() });
    case(world, create.clone(), [Change::DropIndex(index.clone())]).await;
    world.change(create.clone()).await;
    case(world, Change::DropIndex(index), [create]).await;

    case(world, Change::AdvanceVersions(1_000), []).await;
    case(world, Change::RecordBackup(true), []).await;
    case(world, Change::RecordRestore(v1::ClusterRestore::default()), []).await;
    let archive = Change::SetArchive(HOUR_MS.into());
    case(world, archive.clone(), [Change::SetArchive(0)]).await;
    world.change(archive.clone()).await;
    let progress = v1::MetaArchiveProgress { recovery_point_ms: 1_000, last_gap_ms: 0 };
    case(world, Change::ReportArchive(progress), [Change::SetArchive(0), archive]).await;
    world.change(Change::SetArchive(0)).await;
}

async fn members(world: &mut World) {
    let node = NODES as u32;
    case(world, Change::Drain(node), [Change::CallBack(node)]).await;
    case(world, Change::Decommission(node), [Change::CallBack(node)]).await;
    let job = world.change(Change::Drain(node)).await.job;
    case(world, Change::CancelJob(job), []).await;
    world.change(Change::Drain(node)).await;
    case(world, Change::CallBack(node), [Change::Drain(node)]).await;
    world.change(Change::CallBack(node)).await;
}

async fn placement(world: &mut World) {
    let zones = |zones: &[&str]| {
        Change::LeaderZones(v1::LeaderZones { zones: zones.iter().map(|it| (*it).to_owned()).collect() })
    };
    case(world, zones(&["a"]), [zones(&[])]).await;

    let holders = nodes_of(&world.await_jobs().await.shards[1]);
    let free = (1..=NODES as u32).find(|node| !holders.contains(node)).expect("a node has no replica");
    let lead = |shard, node| Change::Lead(v1::ClusterLead { shard, node });
    case(world, lead(1, holders[0]), [lead(1, holders[1])]).await;

    let relocate = |from_node, to_node| Change::Move(v1::ClusterMove { shard: 1, from_node, to_node });
    world.arm();
    world.change(relocate(holders[2], free)).await;
    world.disarm();
    world.await_jobs().await;
    world.change(relocate(free, holders[2])).await;
    world.deliver("move").await;

    world.arm();
    world.change(Change::Rebalance(v1::ClusterRebalance { dry_run: false })).await;
    world.disarm();
    // Give a late attempt something to do: one node leads all shards.
    let shards = world.await_jobs().await.shards;
    let common = nodes_of(&shards[1]).into_iter().find(|node| nodes_of(&shards[2]).contains(node));
    for shard in 1..=SHARDS {
        world.change(lead(shard, common.expect("two sets of three among four nodes overlap"))).await;
    }
    world.deliver("rebalance").await;
}

pub(super) fn nodes_of(shard: &v1::MetaShard) -> Vec<u32> {
    shard.replica_ids.iter().map(|id| node_of(ReplicaId(*id)).0).collect()
}

async fn orders(world: &mut World) {
    let look = v1::ShardOrder {
        shard: 1,
        action: Some(v1::shard_order::Action::Look(v1::ShardLook {})),
        ..Default::default()
    };
    let Response::ShardView(view) = world.call(Request::ShardOrder(look.clone())).await else {
        panic!("an order has a view");
    };
    let action = Some(v1::shard_order::Action::TransferLeader(view.leader));
    let transfer = v1::ShardOrder { configuration_index: view.configuration_index, action, ..look.clone() };
    world.arm();
    world.call(Request::ShardOrder(transfer)).await;
    world.deliver("transfer of a leadership").await;

    // The shard has lost nothing, so the outcome does not matter. The late attempt must not even be considered.
    world.arm();
    let drop_lost = v1::ShardOrder { action: None, drop_lost: Some(1), ..look };
    drop(world.lane.read(1, Request::ShardOrder(drop_lost)).await);
    world.deliver("drop-lost").await;
}

/// A restore that is abandoned, and a standby that is promoted.
async fn copies(world: &mut World) {
    let restore = |phase: Phase| {
        Step::Restore(v1::MetaRestore { phase: phase as u32, source: 1, ..Default::default() })
    };
    // The cases of REST have left idempotency records on some shard.
    let mut page = v1::BackupStepReply { next: Bytes::from_static(&[0; 24]), ..Default::default() };
    while page.records.is_empty() {
        page = world.step(Step::ReadRecords(page.next), 0).await;
    }
    let first = page.records[0].key.clone();
    world.arm();
    world.step(restore(Phase::Keys), 0).await;
    world.step(Step::RecordSlices(SHARDS + 1), 0).await;
    world.step(Step::WriteRecords(v1::IdempotencyRecords { records: page.records }), 0).await;
    world.step(Step::DeleteRecords(first), 0).await;
    world.disarm();
    world.step(Step::RecordSlices(SHARDS), 0).await;
    world.step(restore(Phase::Abandoned), 0).await;
    world.deliver("restore").await;

    const EPOCH: u64 = 7;
    let standby = |mode: v1::ClusterMode, revision| {
        Step::Standby(v1::MetaStandby {
            mode: mode.into(),
            revision,
            epoch: EPOCH,
            guarded: true,
            ..Default::default()
        })
    };
    let mirror = |limit_bytes| {
        let change = Change::SetQuota(v1::MetaSetQuota { prefix: "mirror/".into(), limit_bytes });
        Step::Mirror(v1::ClusterChange { change: Some(change), ..Default::default() })
    };
    world.arm();
    world.step(standby(v1::ClusterMode::Following, 1), 0).await;
    world.step(Step::Fence(0), EPOCH).await;
    world.step(mirror(1 << 20), EPOCH).await;
    world.disarm();
    world.step(mirror(2 << 20), EPOCH).await;
    world.deliver("standby").await;
    world.step(standby(v1::ClusterMode::Primary, 2), 0).await;
}

async fn resharding(world: &mut World) {
    let first_shard = async |world: &mut World| {
        let shards = world.await_jobs().await.shards;
        (1..)
            .zip(&shards[1..])
            .find(|(_, it)| !it.replica_ids.is_empty() && !it.owns_nothing)
            .expect("one exists")
            .0
    };
    let merge = |shard| Change::Merge(v1::ClusterMerge { shard, neighbour: 0 });
    let split = |shard| Change::Split(v1::ClusterSplit { shard, position: None });
    let shard = first_shard(world).await;
    world.arm();
    world.change(merge(shard)).await;
    world.disarm();
    let shard = first_shard(world).await;
    world.arm();
    world.change(split(shard)).await;
    world.deliver("merge and split").await;
}

/// Gives every shard, and shard 0, another leader.
pub(super) async fn change_all_leaders(world: &mut World) {
    for (shard, entry) in (0..).zip(world.await_jobs().await.shards) {
        // The first three replicas vote.
        let nodes = nodes_of(&entry);
        if let Some(node) = nodes.get((entry.preferred_leader as usize + 1) % 3) {
            world.change(Change::Lead(v1::ClusterLead { shard, node: *node })).await;
        }
    }
}

/// Makes so many changes that shard 0 forgets the ids of all earlier ones.
pub(super) async fn evict_change_ids(world: &mut World) {
    for _ in 0..CHANGE_IDS_MAX {
        world.change(Change::CallBack(1)).await;
    }
}

/// Retires the node at this address, which has been killed.
pub(super) async fn retire(world: &mut World, address: &str) {
    world.tap.addresses.borrow_mut().retain(|other| other != address);
    let is_dead = |member: &&v1::MetaMember| {
        member.down_since_ms != 0 && member.node.as_ref().is_some_and(|node| node.address == address)
    };
    let is_alone =
        |metadata: &v1::MetaSnapshot| metadata.members.iter().filter(|it| it.down_since_ms != 0).count() == 1;
    let metadata =
        world.await_metadata(|it| it.members.iter().any(|member| is_dead(&member)) && is_alone(it)).await;
    let node = metadata.members.iter().find(is_dead).expect("it is down").node_number;
    world.arm();
    world.change(Change::Retire(node)).await;
    world.disarm();
    // The cluster replaces the node's replicas, and then removes it.
    world.await_metadata(|metadata| metadata.members.len() < NODES).await;
    world.deliver("retire").await;
}
