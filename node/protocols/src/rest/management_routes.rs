//! The rows of the route table that show or change the cluster: members, shards, settings and jobs.

use krita_proto::admin::SETTINGS;

use super::bodies::admin::{
    Changed, Compaction, Job, Jobs, MergeBody, MoveBody, Plan, SettingBody, Settings, SplitBody,
    TransferLeaderBody, Zones,
};
use super::bodies::cluster::{Cluster, Nodes, Shards};
use super::dry_run::{Action, DRY_RUN};
use super::routes::{
    Access, Class, Content, Kind, Operation, Parameter, READ_ERRORS, ResponseSpec, Route, SHARD_MAX,
};
use super::{changes, compaction, management};

/// The error statuses of an admin command. 404 means that the resource in the path does not exist.
const CHANGE_ERRORS: &[u16] = &[400, 401, 403, 404, 408, 412, 413, 415, 421, 429, 431, 500, 503, 504, 520];
pub(super) const FIND_ERRORS: &[u16] = &[400, 401, 403, 404, 421, 429, 431, 500, 503, 504];

pub(super) const ROUTES: &[Route] = &[
    Route { path: "/v1/cluster", operations: &[CLUSTER] },
    Route { path: "/v1/cluster/rebalance", operations: &[REBALANCE] },
    Route { path: "/v1/cluster/settings", operations: &[GET_SETTINGS] },
    Route { path: "/v1/cluster/settings/{setting}", operations: &[PUT_SETTING] },
    Route { path: "/v1/cluster/zones", operations: &[GET_ZONES] },
    Route { path: "/v1/nodes", operations: &[NODES] },
    Route { path: "/v1/nodes/{node}/drain", operations: &[DRAIN] },
    Route { path: "/v1/nodes/{node}/decommission", operations: &[DECOMMISSION] },
    Route { path: "/v1/nodes/{node}/call-back", operations: &[CALL_BACK] },
    Route { path: "/v1/nodes/{node}/retire", operations: &[RETIRE] },
    Route { path: "/v1/nodes/{node}/compact", operations: &[COMPACTION, COMPACT] },
    Route { path: "/v1/shards", operations: &[SHARDS] },
    Route { path: "/v1/shards/{shard}/move", operations: &[MOVE] },
    Route { path: "/v1/shards/{shard}/transfer-leader", operations: &[TRANSFER_LEADER] },
    Route { path: "/v1/shards/{shard}/split", operations: &[SPLIT] },
    Route { path: "/v1/shards/{shard}/merge", operations: &[MERGE] },
    Route { path: "/v1/jobs", operations: &[JOBS] },
    Route { path: "/v1/jobs/{job}", operations: &[GET_JOB, CANCEL_JOB] },
];

pub(super) const NODE: Parameter =
    Parameter::path("node", Kind::Text { min: 1, max: 128 }, "The node's node_id or node number.");
const CLIENT_LEVEL: Parameter =
    Parameter::query("client_level", Kind::Number { min: 1, max: 2 }, "Has no effect.");
const SHARD: Parameter = Parameter::path("shard", Kind::Number { min: 0, max: SHARD_MAX }, "Shard number.");
const JOB: Parameter = Parameter::path("job", Kind::Number { min: 1, max: u32::MAX }, "Job number.");

/// The response to an admin command that has taken effect or has started a job.
pub(super) const CHANGED: &[ResponseSpec] = &[ResponseSpec::json::<Changed>(
    200,
    "The change was made, or a job was started to make it. changed is false if there was nothing to \
                  change.",
)];

pub(super) const CLUSTER: Operation = Operation {
    handler: |call, _| Box::pin(management::cluster(call.gateway)),
    class: Class::Other,
    method: "GET",
    id: "cluster",
    summary: "Show the cluster and its members",
    description: "Returns this node's view of the cluster.",
    access: Access::Token,
    parameters: &[],
    body: &[],
    responses: &[ResponseSpec::json::<Cluster<'_>>(200, "The cluster.")],
    errors: READ_ERRORS,
};

const NODES: Operation = Operation {
    handler: |call, _| Box::pin(management::nodes(call.gateway)),
    id: "nodes",
    summary: "Show the status of every node",
    description: "Queries every member. A member that does not respond within 1.5 s is shown as unreachable.",
    responses: &[ResponseSpec::json::<Nodes<'_>>(200, "The status of every member.")],
    access: Access::Monitor,
    ..CLUSTER
};

const SHARDS: Operation = Operation {
    handler: |call, _| Box::pin(management::shards(call.gateway)),
    id: "shards",
    summary: "List shards and their placement",
    description: "Returns each shard's hash range, the nodes that hold its replicas, and its leader if this node \
                  knows it. Shard numbers can have gaps. /v1/cluster/shards adds size and load.",
    responses: &[ResponseSpec::json::<Shards<'_>>(200, "All shards.")],
    ..CLUSTER
};

pub(super) const DRAIN: Operation = Operation {
    handler: |call, _| Box::pin(changes::member(call, Action::Drain)),
    class: Class::MetadataChange,
    method: "POST",
    id: "drainNode",
    summary: "Drain a node",
    description: "Transfers the node's leaderships immediately, then moves its replicas to other nodes. The node stays \
                  a member.",
    access: Access::Token,
    parameters: &[NODE, DRY_RUN],
    body: &[],
    responses: CHANGED,
    errors: CHANGE_ERRORS,
};

const DECOMMISSION: Operation = Operation {
    handler: |call, _| Box::pin(changes::member(call, Action::Decommission)),
    id: "decommissionNode",
    summary: "Decommission a node",
    description: "Drains the node, then removes it from the cluster. Its data directory cannot be used again.",
    ..DRAIN
};

const CALL_BACK: Operation = Operation {
    handler: |call, _| Box::pin(changes::member(call, Action::CallBack)),
    id: "callNodeBack",
    summary: "Recommission a node",
    description: "Cancels a drain or a decommission so that the node takes replicas again. The node must still be a \
                  member.",
    ..DRAIN
};

const RETIRE: Operation = Operation {
    handler: |call, _| Box::pin(changes::retire(call)),
    id: "retireNode",
    summary: "Retire a node whose data is permanently lost",
    description: "The node must be down. The cluster rejects it from then on and rebuilds its replicas on other nodes. \
                  Fails if a shard would lose its quorum.",
    parameters: &[
        NODE,
        DRY_RUN,
        Parameter::query(
            "accept_data_loss",
            Kind::Switch,
            "Retire the node even if a shard loses its quorum.",
        ),
    ],
    ..DRAIN
};

const MOVE: Operation = Operation {
    handler: |call, body| Box::pin(changes::move_replica(call, body)),
    id: "moveReplica",
    summary: "Move a replica of a shard",
    description: "Moves a replica from one node to another. With only `to`, adds a replica; with only `from`, removes \
                  one.",
    parameters: &[SHARD, CLIENT_LEVEL, DRY_RUN],
    body: &[Content::json::<MoveBody>()],
    ..DRAIN
};

const TRANSFER_LEADER: Operation = Operation {
    handler: |call, body| Box::pin(changes::transfer_leader(call, body)),
    id: "transferLeader",
    summary: "Transfer leadership of a shard",
    description: "Makes the replica on the given node the leader. It stays the preferred leader while it is healthy.",
    body: &[Content::json::<TransferLeaderBody>()],
    ..MOVE
};

const SPLIT: Operation = Operation {
    handler: |call, body| Box::pin(changes::split(call, body)),
    id: "splitShard",
    summary: "Split a shard",
    description: "Starts a job that moves the upper part of the shard's hash range to a new shard.",
    parameters: &[SHARD, DRY_RUN],
    body: &[Content::json::<SplitBody>()],
    ..DRAIN
};

const MERGE: Operation = Operation {
    handler: |call, body| Box::pin(changes::merge(call, body)),
    id: "mergeShard",
    summary: "Merge a shard into an adjacent one",
    description: "Starts a job that moves the shard's hash range to an adjacent shard. The emptied shard is removed.",
    body: &[Content::json::<MergeBody>()],
    ..SPLIT
};

const REBALANCE: Operation = Operation {
    handler: |call, _| Box::pin(changes::rebalance(call)),
    id: "rebalance",
    summary: "Rebalance replicas and leaders",
    description: "Plans replica moves and leadership transfers and starts them, even if the balance setting is off.",
    parameters: &[DRY_RUN],
    responses: &[ResponseSpec::json::<Plan>(200, "The plan.")],
    ..DRAIN
};

const GET_SETTINGS: Operation = Operation {
    handler: |call, _| Box::pin(changes::settings(call)),
    id: "getSettings",
    summary: "List cluster settings",
    description: "Returns the value, default, minimum (least), maximum (most) and description of each setting.",
    parameters: &[Parameter::query(
        "local",
        Kind::Switch,
        "Read this node's copy, which needs no quorum but may be stale. Requires the monitor permission.",
    )],
    responses: &[ResponseSpec::json::<Settings>(200, "All settings.")],
    ..CLUSTER
};

const GET_ZONES: Operation = Operation {
    handler: |call, _| Box::pin(changes::zones(call)),
    id: "getZones",
    summary: "Show leader zones and round trips",
    description: "Returns the setting leader_zones, and the round trips between nodes without the time in queues.",
    parameters: &[],
    responses: &[ResponseSpec::json::<Zones>(200, "The setting and the round trips.")],
    ..GET_SETTINGS
};

/// The numeric settings, and then `leader_zones`.
const SETTING_NAMES: [&str; SETTINGS.len() + 1] = {
    let mut names = [krita_proto::zones::LEADER_ZONES; SETTINGS.len() + 1];
    let mut position = 0;
    while position < SETTINGS.len() {
        names[position] = SETTINGS[position].name;
        position += 1;
    }
    names
};

const PUT_SETTING: Operation = Operation {
    handler: |call, body| Box::pin(changes::set(call, body)),
    method: "PUT",
    id: "putSetting",
    summary: "Change a cluster setting",
    description: "Takes effect immediately on every node. A change that deletes data, lowers fault tolerance or \
                  rejects clients has warnings, and needs yes; a dry run returns them. Turning on hash_tags \
                  checks the stored keys first, which can take minutes.",
    parameters: &[
        Parameter::path("setting", Kind::OneOf(&SETTING_NAMES), "Name of the setting."),
        Parameter::query("yes", Kind::Switch, "Make the change although it has warnings."),
        DRY_RUN,
    ],
    body: &[Content::json::<SettingBody>()],
    responses: &[
        ResponseSpec::json::<Changed>(200, "The setting has the value."),
        ResponseSpec::json::<Changed>(
            202,
            "Only for hash_tags: the change continues in the background. Repeat the request to get its \
                          result.",
        ),
    ],
    ..DRAIN
};

const JOBS: Operation = Operation {
    handler: |call, _| Box::pin(changes::jobs(call)),
    id: "jobs",
    summary: "List jobs",
    description: "Returns the running jobs (replica moves, splits, merges, drains and decommissions) and the most \
                  recently finished ones.",
    responses: &[ResponseSpec::json::<Jobs<'_>>(200, "The jobs.")],
    ..CLUSTER
};

const GET_JOB: Operation = Operation {
    handler: |call, _| Box::pin(changes::job(call)),
    id: "getJob",
    summary: "Show a job",
    description: "Returns the job's kind, state and progress.",
    parameters: &[JOB],
    responses: &[ResponseSpec::json::<Job<'_>>(200, "The job.")],
    errors: FIND_ERRORS,
    ..CLUSTER
};

const CANCEL_JOB: Operation = Operation {
    handler: |call, _| Box::pin(changes::cancel(call)),
    method: "DELETE",
    id: "cancelJob",
    summary: "Cancel a job",
    description: "The change is rolled back, or completed if it is too late to roll it back.",
    parameters: &[JOB, DRY_RUN],
    ..DRAIN
};

const COMPACT: Operation = Operation {
    handler: |call, _| Box::pin(compaction::start(call)),
    class: Class::Other,
    id: "compactNode",
    summary: "Start a compaction of a node",
    description: "Frees the disk space of deleted and overwritten keys on a node, in the background. Returns \
                  immediately; poll with GET. If a compaction is running, the shards are added to it. Requires the \
                  admin permission on all keys.",
    parameters: &[
        NODE,
        Parameter::query(
            "shard",
            Kind::Number { min: 0, max: SHARD_MAX },
            "Compact only the node's replica of this shard.",
        ),
        CLIENT_LEVEL,
    ],
    responses: &[ResponseSpec::json::<Compaction<'_>>(
        200,
        "The progress of the node's current or last compaction.",
    )],
    ..DRAIN
};

const COMPACTION: Operation = Operation {
    handler: |call, _| Box::pin(compaction::show(call)),
    method: "GET",
    id: "getCompaction",
    summary: "Show the progress of a node's compaction",
    description: "Reports the current or last manual compaction since the node started, with the disk space before and \
                  after. Requires the admin permission on all keys.",
    parameters: &[NODE],
    ..COMPACT
};
