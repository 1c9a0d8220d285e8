//! The routes of `/v1/indexes`, which do what `kritactl index` does.

use krita_node_service::index_builds::await_unique;
use krita_proto::v1;

use super::bodies::indexes::{Index, IndexBody, Indexes};
use super::changes::{not_found, parse};
use super::dry_run::{self, Action, DRY_RUN};
use super::error::RestError;
use super::management_routes::{CLUSTER, DRAIN, FIND_ERRORS};
use super::routes::{Content, Kind, Operation, Parameter, ResponseSpec, Route, TIMEOUT};
use super::{Call, RequestBody, RestResult, conditions, response};

pub(super) const ROUTES: &[Route] = &[
    Route { path: "/v1/indexes", operations: &[LIST, CREATE] },
    Route { path: "/v1/indexes/{index}", operations: &[SHOW, DROP] },
];

const NAME: Parameter = Parameter::path("index", Kind::Text { min: 1, max: 128 }, "The index's name.");

const LIST: Operation = Operation {
    handler: |call, _| Box::pin(list(call)),
    id: "getIndexes",
    summary: "List secondary indexes",
    description: "Returns the indexes whose prefixes the caller may read, with the progress of their builds.",
    parameters: &[TIMEOUT],
    responses: &[ResponseSpec::json::<Indexes<'_>>(200, "The indexes, sorted by name.")],
    ..CLUSTER
};

const SHOW: Operation = Operation {
    handler: |call, _| Box::pin(show(call)),
    id: "getIndex",
    summary: "Show a secondary index",
    description: "Returns the index with the progress of its build. Requires read permission on its prefix.",
    parameters: &[NAME, TIMEOUT],
    responses: &[ResponseSpec::json::<Index<'_>>(200, "The index.")],
    errors: FIND_ERRORS,
    ..CLUSTER
};

const CREATE: Operation = Operation {
    handler: |call, body| Box::pin(create(call, body)),
    id: "createIndex",
    summary: "Create a secondary index",
    description: "Declares an index on fields of the JSON values under a prefix, which the shards then build in the \
                  background. For a unique index, the response waits until the constraint holds, by default for up to \
                  10 minutes, and is 409 if existing keys violate it. Repeat the request after a timeout. A client \
                  that polls the index instead sends `Prefer: respond-async`. Requires admin permission on the prefix.",
    parameters: &[DRY_RUN, TIMEOUT],
    errors: &[400, 401, 403, 404, 408, 409, 412, 413, 415, 421, 429, 431, 500, 503, 504, 520],
    body: &[Content::json::<IndexBody>()],
    ..DRAIN
};

const DROP: Operation = Operation {
    handler: |call, _| Box::pin(remove(call)),
    method: "DELETE",
    id: "dropIndex",
    summary: "Drop a secondary index",
    description: "The data is not affected. Requires admin permission on the index's prefix.",
    parameters: &[NAME, DRY_RUN],
    ..DRAIN
};

/// `GET /v1/indexes`.
pub(super) async fn list(call: &Call<'_>) -> RestResult {
    let indexes = read(call, String::new()).await?;
    Ok(response::ok(&Indexes { indexes: indexes.iter().map(Index::from_wire).collect() }))
}

/// `GET /v1/indexes/{index}`.
pub(super) async fn show(call: &Call<'_>) -> RestResult {
    Ok(response::ok(&Index::from_wire(&find(call).await?)))
}

/// `POST /v1/indexes`.
pub(super) async fn create(call: &Call<'_>, body: &mut RequestBody) -> RestResult {
    let index = parse::<IndexBody>(call, body).await?.into_wire()?;
    let is_async = conditions::prefers(call.headers, "respond-async");
    let waits = index.unique && !is_async && !call.query.switch(DRY_RUN.name)?;
    let (name, timeout_ms) = (index.name.clone(), call.query.timeout_ms()?);
    let response = dry_run::execute(call, Action::CreateIndex(index)).await?;
    if waits {
        await_unique(call.gateway, &call.caller, name, timeout_ms, call.limit).await?;
    }
    Ok(response)
}

/// `DELETE /v1/indexes/{index}`.
pub(super) async fn remove(call: &Call<'_>) -> RestResult {
    let v1::IndexInfo { name, prefix, .. } = find(call).await?;
    dry_run::execute(call, Action::DropIndex(v1::MetaIndex { name, prefix, ..Default::default() })).await
}

/// The index that the path names.
async fn find(call: &Call<'_>) -> Result<v1::IndexInfo, RestError> {
    let name = call.named()?;
    let index = read(call, name.clone()).await?.pop();
    index.ok_or_else(|| {
        not_found(format!("there is no index {name:?}, or this token may not read its prefix"))
    })
}

async fn read(call: &Call<'_>, name: String) -> Result<Vec<v1::IndexInfo>, RestError> {
    let request = v1::ListIndexes { name, timeout_ms: call.query.timeout_ms()? };
    Ok(call.gateway.execute(&call.caller, &request).await?.indexes)
}
