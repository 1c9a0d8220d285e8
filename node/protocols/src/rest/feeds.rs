//! The routes of `/v1/feeds`, which do what `kritactl feed` does.

use std::rc::Rc;

use bytes::Bytes;
use krita_node_service::gateway::Gateway;
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;

use super::bodies::feeds::{FeedBody, Feeds};
use super::changes::{apply_change, not_found, parse, state};
use super::error::RestError;
use super::management_routes::{CHANGED, CLUSTER, DRAIN};
use super::routes::{
    Content, Endpoint, KEY_ENCODING, KEY_TEXT_MAX, Kind, Location, Operation, Parameter, ResponseSpec, Route,
};
use super::{Call, RequestBody, RestResult, response};

pub(super) const ROUTES: &[Route] = &[Route { path: "/v1/feeds", operations: &[LIST, PUT, DELETE] }];

pub(super) const PREFIX: Parameter = Parameter {
    name: "prefix",
    location: Location::Query,
    is_required: false,
    kind: Kind::Text { min: 1, max: KEY_TEXT_MAX },
    description: "The feed's key prefix.",
};

pub(super) const ALL: Parameter =
    Parameter::query("all", Kind::Switch, "Select all keys, in place of a prefix.");

const LIST: Operation = Operation {
    endpoint: Endpoint::GetFeeds,
    id: "getFeeds",
    summary: "List feeds",
    description: "Returns the feeds that the caller is allowed to manage.",
    responses: &[ResponseSpec::json::<Feeds<'_>>(200, "The feeds, sorted by prefix.")],
    ..CLUSTER
};

const PUT: Operation = Operation {
    endpoint: Endpoint::PutFeed,
    method: "PUT",
    id: "putFeed",
    summary: "Create a feed, or change its retention",
    description: "Changes to keys with the prefix are recorded whether or not they are watched. Requires admin \
                  permission on the prefix.",
    parameters: &[PREFIX, ALL, KEY_ENCODING],
    body: &[Content::json::<FeedBody>()],
    responses: CHANGED,
    ..DRAIN
};

const DELETE: Operation = Operation {
    endpoint: Endpoint::DeleteFeed,
    method: "DELETE",
    id: "deleteFeed",
    summary: "Delete a feed",
    description: "Its history then has the default retention, and is recorded only while it is watched.",
    body: &[],
    ..PUT
};

/// `GET /v1/feeds`.
pub(super) async fn list(gateway: &Rc<Gateway>, call: &Call<'_>) -> RestResult {
    Ok(response::ok(&Feeds::from_wire(&state(gateway, call).await?.feeds)))
}

/// `PUT /v1/feeds`.
pub(super) async fn put(gateway: &Rc<Gateway>, call: &Call<'_>, body: &mut RequestBody) -> RestResult {
    let prefix = prefix(call)?;
    let FeedBody { retain_ms } = parse(call, body).await?;
    let change = if exists(gateway, call, &prefix).await? { Change::UpdateFeed } else { Change::CreateFeed };
    apply_change(gateway, call, change(v1::MetaFeed { prefix, retain_ms })).await
}

/// `DELETE /v1/feeds`.
pub(super) async fn delete(gateway: &Rc<Gateway>, call: &Call<'_>) -> RestResult {
    let prefix = prefix(call)?;
    if !exists(gateway, call, &prefix).await? {
        return Err(not_found(
            "there is no feed with this prefix, or this token may not manage it".to_owned(),
        ));
    }
    apply_change(gateway, call, Change::DeleteFeed(prefix)).await
}

pub(super) fn prefix(call: &Call<'_>) -> Result<Bytes, RestError> {
    let prefix = call.query.key(PREFIX.name)?.unwrap_or_default();
    if prefix.is_empty() != call.query.switch(ALL.name)? {
        return Err(RestError::invalid("pass either a prefix that is not empty, or all=true"));
    }
    Ok(prefix)
}

async fn exists(gateway: &Rc<Gateway>, call: &Call<'_>, prefix: &Bytes) -> Result<bool, RestError> {
    Ok(state(gateway, call).await?.feeds.iter().any(|feed| feed.prefix == prefix))
}
