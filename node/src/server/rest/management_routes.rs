//! The rows of the table of routes that are about the cluster: who is in it, where shards are, and what changes that.

use krita_proto::admin::SETTINGS;

use super::compaction;
use super::routes::{Access, Answer, Endpoint, Kind, Location, Operation, Parameter, READ_ERRORS, Route};

/// Statuses of what changes the cluster; 404 where the path names what is not there.
pub(super) const CHANGE_ERRORS: &[u16] =
    &[400, 401, 403, 404, 408, 412, 413, 415, 421, 429, 431, 500, 503, 504, 520];
const FIND_ERRORS: &[u16] = &[400, 401, 403, 404, 421, 429, 431, 500, 503, 504];

pub(super) const ROUTES: &[Route] = &[
    Route { path: "/v1/cluster", allow: "GET, HEAD", operations: &[CLUSTER] },
    Route { path: "/v1/cluster/rebalance", allow: "POST", operations: &[REBALANCE] },
    Route { path: "/v1/cluster/settings", allow: "GET, HEAD", operations: &[GET_SETTINGS] },
    Route { path: "/v1/cluster/settings/{setting}", allow: "PUT", operations: &[PUT_SETTING] },
    Route { path: "/v1/nodes", allow: "GET, HEAD", operations: &[NODES] },
    Route { path: "/v1/nodes/{node}/drain", allow: "POST", operations: &[DRAIN] },
    Route { path: "/v1/nodes/{node}/decommission", allow: "POST", operations: &[DECOMMISSION] },
    Route { path: "/v1/nodes/{node}/call-back", allow: "POST", operations: &[CALL_BACK] },
    Route { path: "/v1/nodes/{node}/retire", allow: "POST", operations: &[RETIRE] },
    Route {
        path: "/v1/nodes/{node}/compact",
        allow: "GET, HEAD, POST",
        operations: &[compaction::SHOW, compaction::START],
    },
    Route { path: "/v1/shards", allow: "GET, HEAD", operations: &[SHARDS] },
    Route { path: "/v1/shards/{shard}/move", allow: "POST", operations: &[MOVE] },
    Route { path: "/v1/shards/{shard}/transfer-leader", allow: "POST", operations: &[TRANSFER_LEADER] },
    Route { path: "/v1/jobs", allow: "GET, HEAD", operations: &[JOBS] },
    Route { path: "/v1/jobs/{job}", allow: "GET, HEAD, DELETE", operations: &[GET_JOB, CANCEL_JOB] },
];

pub(super) const NODE: Parameter = Parameter {
    name: "node",
    location: Location::Path,
    is_required: true,
    kind: Kind::Text { least: 1, most: 128 },
    description: "The node's node_id, or its number.",
};
const SHARD: Parameter = Parameter {
    name: "shard",
    location: Location::Path,
    is_required: true,
    kind: Kind::Number { least: 0, most: 65_536 },
    description: "The shard's number.",
};
const JOB: Parameter = Parameter {
    name: "job",
    location: Location::Path,
    is_required: true,
    kind: Kind::Number { least: 1, most: u32::MAX },
    description: "The job's number.",
};

/// What was asked for is so, or a job that makes it so has begun.
pub(super) const CHANGED: &[Answer] = &[Answer {
    status: 200,
    description: "It is so now, or the job that makes it so has begun; changed is false if it was so already.",
    forms: &[("application/json", "Change")],
    has_etag: false,
}];

pub(super) const CLUSTER: Operation = Operation {
    endpoint: Endpoint::Cluster,
    method: "GET",
    id: "cluster",
    summary: "The cluster and its members",
    description: "As this node knows it.",
    access: Access::Token,
    parameters: &[],
    body: &[],
    answers: &[Answer {
        status: 200,
        description: "The cluster.",
        forms: &[("application/json", "Cluster")],
        has_etag: false,
    }],
    errors: READ_ERRORS,
};

const NODES: Operation = Operation {
    endpoint: Endpoint::Nodes,
    id: "nodes",
    summary: "The state of every node",
    description: "Asked of each; one that does not answer within 1.5 s is shown as unreachable.",
    answers: &[Answer {
        status: 200,
        description: "Every member.",
        forms: &[("application/json", "Nodes")],
        has_etag: false,
    }],
    access: Access::Monitor,
    ..CLUSTER
};

const SHARDS: Operation = Operation {
    endpoint: Endpoint::Shards,
    id: "shards",
    summary: "Where each shard is",
    description: "Its replicas, and its leader as far as this node knows.",
    answers: &[Answer {
        status: 200,
        description: "Every shard.",
        forms: &[("application/json", "Shards")],
        has_etag: false,
    }],
    ..CLUSTER
};

pub(super) const DRAIN: Operation = Operation {
    endpoint: Endpoint::Drain,
    method: "POST",
    id: "drainNode",
    summary: "Empty a node",
    description: "It gives its leaderships at once and its replicas in order to others, and stays a member.",
    access: Access::Token,
    parameters: &[NODE],
    body: &[],
    answers: CHANGED,
    errors: CHANGE_ERRORS,
};

const DECOMMISSION: Operation = Operation {
    endpoint: Endpoint::Decommission,
    id: "decommissionNode",
    summary: "Empty a node and remove it",
    description: "It is removed from the cluster once it is empty; its data directory is of no use then.",
    ..DRAIN
};

const CALL_BACK: Operation = Operation {
    endpoint: Endpoint::CallBack,
    id: "callNodeBack",
    summary: "Have a node take its share again",
    description: "Ends a drain or a decommission, as long as the node is a member.",
    ..DRAIN
};

const RETIRE: Operation = Operation {
    endpoint: Endpoint::Retire,
    id: "retireNode",
    summary: "Say that a node's data is gone for ever",
    description: "Of a node that is down: nobody hears it any more, and what it held is made anew elsewhere. Refused \
                  where a shard would be left without a majority.",
    parameters: &[
        NODE,
        Parameter {
            name: "accept_data_loss",
            location: Location::Query,
            is_required: false,
            kind: Kind::Switch,
            description: "Also where a shard is left without a majority.",
        },
    ],
    ..DRAIN
};

const MOVE: Operation = Operation {
    endpoint: Endpoint::MoveReplica,
    id: "moveReplica",
    summary: "Move a replica of a shard",
    description: "From one node to another; to alone adds one, from alone removes one.",
    parameters: &[SHARD],
    body: &[("application/json", "MoveBody")],
    ..DRAIN
};

const TRANSFER_LEADER: Operation = Operation {
    endpoint: Endpoint::TransferLeader,
    id: "transferLeader",
    summary: "Have a node's replica lead a shard",
    description: "Now, and as long as it is well.",
    body: &[("application/json", "TransferLeaderBody")],
    ..MOVE
};

const REBALANCE: Operation = Operation {
    endpoint: Endpoint::Rebalance,
    id: "rebalance",
    summary: "Even out replicas and leaderships",
    description: "Plans, and begins what is planned, also where the setting balance is off.",
    parameters: &[Parameter {
        name: "dry_run",
        location: Location::Query,
        is_required: false,
        kind: Kind::Switch,
        description: "Only tell what would be begun.",
    }],
    answers: &[Answer {
        status: 200,
        description: "The plan.",
        forms: &[("application/json", "Plan")],
        has_etag: false,
    }],
    ..DRAIN
};

const GET_SETTINGS: Operation = Operation {
    endpoint: Endpoint::GetSettings,
    id: "getSettings",
    summary: "The cluster's settings",
    description: "Each with its value, its default and its bounds.",
    answers: &[Answer {
        status: 200,
        description: "All of them.",
        forms: &[("application/json", "Settings")],
        has_etag: false,
    }],
    ..CLUSTER
};

const SETTING_NAMES: [&str; SETTINGS.len()] = {
    let mut names = [""; SETTINGS.len()];
    let mut position = 0;
    while position < names.len() {
        names[position] = SETTINGS[position].name;
        position += 1;
    }
    names
};

const PUT_SETTING: Operation = Operation {
    endpoint: Endpoint::PutSetting,
    method: "PUT",
    id: "putSetting",
    summary: "Set one of the cluster's settings",
    description: "It counts at once, on every node.",
    parameters: &[Parameter {
        name: "setting",
        location: Location::Path,
        is_required: true,
        kind: Kind::OneOf(&SETTING_NAMES),
        description: "Which setting.",
    }],
    body: &[("application/json", "SettingBody")],
    ..DRAIN
};

const JOBS: Operation = Operation {
    endpoint: Endpoint::Jobs,
    id: "jobs",
    summary: "What the cluster is changing",
    description: "The jobs under way, and the last that ended.",
    answers: &[Answer {
        status: 200,
        description: "The jobs.",
        forms: &[("application/json", "Jobs")],
        has_etag: false,
    }],
    ..CLUSTER
};

const GET_JOB: Operation = Operation {
    endpoint: Endpoint::GetJob,
    id: "getJob",
    summary: "How a job goes",
    description: "What it does, its state, and how many of its steps are done.",
    parameters: &[JOB],
    answers: &[Answer {
        status: 200,
        description: "The job.",
        forms: &[("application/json", "Job")],
        has_etag: false,
    }],
    errors: FIND_ERRORS,
    ..CLUSTER
};

const CANCEL_JOB: Operation = Operation {
    endpoint: Endpoint::CancelJob,
    method: "DELETE",
    id: "cancelJob",
    summary: "Stop a job",
    description: "What it has begun is undone, or finished where it is too late for that.",
    parameters: &[JOB],
    ..DRAIN
};
