//! The methods of `krita.v1.Krita` that create and drop a secondary index. Each sends the command of `kritactl index`.

use krita_json::{IndexKind, Path, TAG_FIELD};
use krita_net::http::{OutgoingBody, Response};
use krita_node_failure::Failure;
use krita_node_request::access::Caller;
use krita_node_service::index_builds::await_unique;
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;

use super::framing::{frame, unary};
use super::{Call, GrpcResult, RequestBody};
use crate::headers::{self, mark_done};

/// `CreateIndex`.
pub(super) async fn create(call: &Call, body: &mut RequestBody) -> GrpcResult {
    let (caller, v1::IndexCreate { name, prefix, field, timeout_ms, mut fields, unique, per_tag }) =
        call.receive(body).await?;
    if field.is_some() && (unique || !fields.is_empty()) {
        return Err(
            Failure::invalid("`field` must not be combined with `fields` or `unique`: use `fields`").into()
        );
    }
    // Release 0ab8f97 has this field instead of `per_tag`.
    let has_tag_field = fields.pop_if(|last| last.names.is_empty() && last.text == TAG_FIELD).is_some();
    let kind = IndexKind { is_unique: unique, is_per_tag: per_tag || has_tag_field };
    let fields: Result<Vec<Path>, _> = field.iter().chain(&fields).map(Path::from_wire).collect();
    let fields = fields.map_err(|error| Failure::invalid(format!("cannot index this field: {error}")))?;
    let index = v1::MetaIndex { name: name.clone(), prefix, ..kind.declare(&fields) };
    let response = execute(call, &caller, Change::CreateIndex(index), timeout_ms).await?;
    if unique {
        await_unique(&call.gateway, &caller, name, timeout_ms, call.left()).await?;
    }
    Ok(response)
}

/// `DropIndex`.
pub(super) async fn remove(call: &Call, body: &mut RequestBody) -> GrpcResult {
    let (caller, v1::IndexDrop { name, timeout_ms }) = call.receive(body).await?;
    // Look up the index first: the drop command is authorized by the index's prefix, so it must include that prefix.
    let request = v1::ListIndexes { name: name.clone(), timeout_ms };
    let listed = call.gateway.execute_within(&caller, &request, call.left()).await?.indexes;
    // Compare the names, because a request with an empty name lists all indexes.
    let Some(v1::IndexInfo { prefix, .. }) = listed.into_iter().find(|index| index.name == name) else {
        if call.gateway.recall_change(headers::change_id(&call.headers)?).await?.is_some() {
            return Ok(done());
        }
        let message = format!("there is no index {name:?}, or this token may not read its prefix");
        return Err(Failure::invalid(message).into());
    };
    let index = v1::MetaIndex { name, prefix, ..Default::default() };
    execute(call, &caller, Change::DropIndex(index), timeout_ms).await
}

async fn execute(call: &Call, caller: &Caller, change: Change, timeout_ms: u32) -> GrpcResult {
    let request =
        v1::ClusterChange { change: Some(change), timeout_ms, id: headers::change_id(&call.headers)? };
    call.gateway.execute_within(caller, &request, call.left()).await?;
    Ok(done())
}

fn done() -> Response<OutgoingBody> {
    mark_done(unary(frame(&v1::IndexChangeReply {})))
}
