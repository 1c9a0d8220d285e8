//! The rows of the route table for the reports that combine all members, and for the caller's identity.

use std::future::ready;

use krita_proto::events::{EVENTS_MAX, EventKind};

use super::bodies::access::Identity;
use super::bodies::activity::Activity;
use super::bodies::events::ClusterEvents;
use super::bodies::monitoring::{MayStop, RecentMetrics, ShardReports};
use super::bodies::overview::ClusterOverview;
use super::management_routes::{CLUSTER, FIND_ERRORS, NODE};
use super::routes::{Access, Kind, Location, Operation, Parameter, ResponseSpec, Route};
use super::{access, monitoring};

pub(super) const ROUTES: &[Route] = &[
    Route { path: "/v1/whoami", operations: &[WHO_AM_I] },
    Route { path: "/v1/cluster/overview", operations: &[OVERVIEW] },
    Route { path: "/v1/cluster/events", operations: &[EVENTS] },
    Route { path: "/v1/cluster/metrics", operations: &[METRICS] },
    Route { path: "/v1/cluster/shards", operations: &[SHARDS] },
    Route { path: "/v1/cluster/activity", operations: &[ACTIVITY] },
    Route { path: "/v1/nodes/{node}/may-stop", operations: &[MAY_STOP] },
];

const WHO_AM_I: Operation = Operation {
    handler: |call, _| Box::pin(ready(Ok(access::who_am_i(call)))),
    id: "whoAmI",
    summary: "Show the caller's identity and permissions",
    description: "Needs no permission and no quorum. Without a token, the kind is anonymous.",
    access: Access::Open,
    responses: &[ResponseSpec::json::<Identity<'_>>(200, "The caller.")],
    ..CLUSTER
};

const OVERVIEW: Operation = Operation {
    handler: |call, _| Box::pin(monitoring::cluster_overview(call.gateway)),
    id: "clusterOverview",
    summary: "Show the cluster's health, members and jobs",
    description: "Needs no quorum, and waits at most 250 ms for other members. A member that is slower keeps its \
                  previous status until a later request; each status has its age.",
    access: Access::Monitor,
    responses: &[ResponseSpec::json::<ClusterOverview<'_>>(
        200,
        "The cluster as this node sees it, whether or not it is healthy.",
    )],
    ..CLUSTER
};

const EVENTS: Operation = Operation {
    handler: |call, _| Box::pin(ready(monitoring::events(call))),
    id: "clusterEvents",
    summary: "List what has happened to the cluster",
    description: "Reads this node's copy of the events, so it needs no quorum. To follow them, repeat the request \
                  with the last_id of the previous response as after.",
    parameters: &[
        Parameter::query("after", Kind::LargeNumber, "Return only events with a higher id."),
        Parameter::query("before", Kind::LargeNumber, "Return only events with a lower id."),
        Parameter::query("since_ms", Kind::LargeNumber, "Return only events at or after this time."),
        Parameter::query("until_ms", Kind::LargeNumber, "Return only events at or before this time."),
        Parameter::query(
            "kind",
            Kind::Pattern(EventKind::LIST_PATTERN, 0),
            "Return only these kinds or categories, separated by commas. An unknown one is an error.",
        ),
        Parameter::query(
            "node",
            Kind::Text { min: 1, max: 128 },
            "Return only events of the node with this node_id.",
        ),
        Parameter::query(
            "shard",
            Kind::Number { min: 0, max: u32::MAX },
            "Return only events of this shard.",
        ),
        Parameter::query("job", Kind::Number { min: 1, max: u32::MAX }, "Return only events of this job."),
        Parameter::query("warnings", Kind::Flag, "Return only warnings."),
        Parameter::query(
            "limit",
            Kind::Number { min: 1, max: EVENTS_MAX as u32 },
            "Return only this many events, the newest ones. The default is all.",
        ),
    ],
    responses: &[ResponseSpec::json::<ClusterEvents<'_>>(200, "The events, oldest first.")],
    errors: FIND_ERRORS,
    ..OVERVIEW
};

const METRICS: Operation = Operation {
    handler: |call, _| Box::pin(monitoring::metrics(call)),
    id: "clusterMetrics",
    summary: "Get the last hour of the main metrics",
    description: "Returns one point per 5 s, summed over the members. The points of a member that is down or has \
                  restarted come from the two members that keep copies in memory.",
    parameters: &[
        Parameter::query(
            "since_ms",
            Kind::LargeNumber,
            "Return only the points after this time: the last at_ms of the previous response.",
        ),
        Parameter {
            location: Location::Query,
            is_required: false,
            description: "Return only the metrics of the member with this node_id or node number.",
            ..NODE
        },
    ],
    responses: &[ResponseSpec::json::<RecentMetrics>(200, "The points, in columns of equal length.")],
    errors: FIND_ERRORS,
    ..OVERVIEW
};

const SHARDS: Operation = Operation {
    handler: |call, _| Box::pin(monitoring::shards(call.gateway)),
    id: "clusterShards",
    summary: "List shards with their hash range, size and load",
    description: "Combines the reports of the members that respond within 1 s.",
    responses: &[ResponseSpec::json::<ShardReports>(200, "All data shards.")],
    ..OVERVIEW
};

const ACTIVITY: Operation = Operation {
    handler: |call, _| Box::pin(monitoring::activity(call)),
    id: "clusterActivity",
    summary: "List slow requests and hot keys",
    description: "Combines the reports of the members that respond within 1 s. Keys that the caller may not read are \
                  omitted.",
    responses: &[ResponseSpec::json::<Activity<'_>>(200, "The slow requests and the hot keys.")],
    ..OVERVIEW
};

const MAY_STOP: Operation = Operation {
    handler: |call, _| Box::pin(monitoring::may_stop(call)),
    id: "mayStopNode",
    summary: "Check whether a node can be stopped",
    description: "A node may stop if every shard has an up-to-date majority without it. The check waits about a second \
                  for replicas that lag. It reserves nothing, so stop one node at a time.",
    parameters: &[NODE],
    responses: &[ResponseSpec::json::<MayStop>(200, "The result, whether or not the node may stop.")],
    errors: FIND_ERRORS,
    ..OVERVIEW
};
