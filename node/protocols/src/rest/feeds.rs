//! The routes of `/v1/feeds`, which do what `kritactl feed` does.

use bytes::Bytes;
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;

use super::bodies::feeds::{FeedBody, Feeds};
use super::changes::{apply_change, not_found, parse, state};
use super::error::RestError;
use super::management_routes::{CHANGED, CLUSTER, DRAIN};
use super::routes::{Content, KEY_ENCODING, KEY_TEXT_MAX, Kind, Operation, Parameter, ResponseSpec, Route};
use super::{Call, RequestBody, RestResult, response};

pub(super) const ROUTES: &[Route] = &[Route { path: "/v1/feeds", operations: &[LIST, PUT, DELETE] }];

pub(super) const PREFIX: Parameter =
    Parameter::query("prefix", Kind::Text { min: 1, max: KEY_TEXT_MAX }, "The feed's key prefix.");

pub(super) const ALL: Parameter =
    Parameter::query("all", Kind::Switch, "Select all keys, in place of a prefix.");

const LIST: Operation = Operation {
    handler: |call, _| Box::pin(list(call)),
    id: "getFeeds",
    summary: "List feeds",
    description: "Returns the feeds that the caller is allowed to manage.",
    responses: &[ResponseSpec::json::<Feeds<'_>>(200, "The feeds, sorted by prefix.")],
    ..CLUSTER
};

const PUT: Operation = Operation {
    handler: |call, body| Box::pin(put(call, body)),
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
    handler: |call, _| Box::pin(delete(call)),
    method: "DELETE",
    id: "deleteFeed",
    summary: "Delete a feed",
    description: "Its history then has the default retention, and is recorded only while it is watched.",
    body: &[],
    ..PUT
};

/// `GET /v1/feeds`.
pub(super) async fn list(call: &Call<'_>) -> RestResult {
    Ok(response::ok(&Feeds::from_wire(&state(call).await?.feeds)))
}

/// `PUT /v1/feeds`.
pub(super) async fn put(call: &Call<'_>, body: &mut RequestBody) -> RestResult {
    let prefix = prefix(call)?;
    let FeedBody { retain_ms } = parse(call, body).await?;
    let change = if exists(call, &prefix).await? { Change::UpdateFeed } else { Change::CreateFeed };
    apply_change(call, change(v1::MetaFeed { prefix, retain_ms })).await
}

/// `DELETE /v1/feeds`.
pub(super) async fn delete(call: &Call<'_>) -> RestResult {
    let prefix = prefix(call)?;
    if !exists(call, &prefix).await? {
        return Err(not_found(
            "there is no feed with this prefix, or this token may not manage it".to_owned(),
        ));
    }
    apply_change(call, Change::DeleteFeed(prefix)).await
}

pub(super) fn prefix(call: &Call<'_>) -> Result<Bytes, RestError> {
    let prefix = call.query.key(PREFIX.name)?.unwrap_or_default();
    if prefix.is_empty() != call.query.switch(ALL.name)? {
        return Err(RestError::invalid("pass either a prefix that is not empty, or all=true"));
    }
    Ok(prefix)
}

async fn exists(call: &Call<'_>, prefix: &Bytes) -> Result<bool, RestError> {
    Ok(state(call).await?.feeds.iter().any(|feed| feed.prefix == prefix))
}
