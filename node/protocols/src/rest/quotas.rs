//! The routes of `/v1/quotas`, which do what `kritactl quota` does.

use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;

use super::bodies::quotas::{QuotaBody, Quotas};
use super::changes::{apply_change, not_found, parse};
use super::error::RestError;
use super::feeds::{self, prefix};
use super::management_routes::{CHANGED, CLUSTER, DRAIN};
use super::routes::{Content, KEY_ENCODING, Operation, Parameter, ResponseSpec, Route};
use super::{Call, RequestBody, RestResult, response};

pub(super) const ROUTES: &[Route] = &[Route { path: "/v1/quotas", operations: &[LIST, PUT, DELETE] }];

const PREFIX: Parameter =
    Parameter { description: "The quota's key prefix, of at most 256 bytes.", ..feeds::PREFIX };

const LIST: Operation = Operation {
    handler: |call, _| Box::pin(list(call)),
    id: "getQuotas",
    summary: "List storage quotas and their usage",
    description: "Returns the quotas that overlap the caller's permissions, or all with the monitor permission.",
    responses: &[ResponseSpec::json::<Quotas<'_>>(200, "The quotas, sorted by prefix.")],
    ..CLUSTER
};

const PUT: Operation = Operation {
    handler: |call, body| Box::pin(put(call, body)),
    method: "PUT",
    id: "putQuota",
    summary: "Create a storage quota, or change its limit",
    description: "While the keys with the prefix and their values use at least the limit, writes that store a value \
                  under it fail with QUOTA_EXCEEDED. Requires admin permission on all keys.",
    parameters: &[PREFIX, feeds::ALL, KEY_ENCODING],
    body: &[Content::json::<QuotaBody>()],
    responses: CHANGED,
    ..DRAIN
};

const DELETE: Operation = Operation {
    handler: |call, _| Box::pin(delete(call)),
    method: "DELETE",
    id: "deleteQuota",
    summary: "Delete a storage quota",
    description: "No key is deleted. Requires admin permission on all keys.",
    body: &[],
    ..PUT
};

/// `GET /v1/quotas`.
pub(super) async fn list(call: &Call<'_>) -> RestResult {
    Ok(response::ok(&Quotas::from_wire(&read(call).await?)))
}

/// `PUT /v1/quotas`.
pub(super) async fn put(call: &Call<'_>, body: &mut RequestBody) -> RestResult {
    let prefix = prefix(call)?;
    let QuotaBody { limit_bytes } = parse(call, body).await?;
    apply_change(call, Change::SetQuota(v1::MetaSetQuota { prefix, limit_bytes })).await
}

/// `DELETE /v1/quotas`.
pub(super) async fn delete(call: &Call<'_>) -> RestResult {
    let prefix = prefix(call)?;
    if !read(call).await?.iter().any(|quota| quota.prefix == prefix) {
        return Err(not_found("there is no quota with this prefix, or this token may not see it".to_owned()));
    }
    apply_change(call, Change::DeleteQuota(prefix)).await
}

async fn read(call: &Call<'_>) -> Result<Vec<v1::MetaQuota>, RestError> {
    let read = v1::ClusterRead { without_shards: true, only_quotas: true, ..Default::default() };
    Ok(call.gateway.execute(&call.caller, &read).await?.state.unwrap_or_default().quotas)
}
