//! Requests for a single key: get, put, delete, add and settle. Each becomes the message that a native client sends.

use std::rc::Rc;

use bytes::Bytes;
use krita_net::http::{
    BodyError, Done, HeaderMap, HeaderValue, IncomingBody, OutgoingBody, Response, StatusCode, header,
};
use krita_proto::error::ErrorCode;
use krita_proto::routing::VALUE_BYTES_MAX;
use krita_proto::v1;
use krita_runtime::Runtime;
use serde::de::DeserializeOwned;

use super::answer::{self, BYTES, JSON};
use super::bodies::counter::{AddBody, Added};
use super::bodies::kv::{Deleted, Item, PutBody, Settled, Version, Written};
use super::conditions::{self, ReadConditions, ReadVerdict};
use super::refusal::Refusal;
use super::{Call, bodies};
use crate::base::failure::Failure;
use crate::server::gateway::Gateway;
use crate::server::{batching, settling};

/// Most bytes of a body in JSON: parsing one keeps the core from everything else.
pub(crate) const JSON_BODY_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Longest value that is shown in JSON, for the same reason.
const JSON_VALUE_BYTES_MAX: usize = 4 * 1024 * 1024;

/// `GET` and `HEAD /v1/kv/{key}`.
pub(crate) async fn get<R: Runtime>(
    gateway: &Rc<Gateway<R>>,
    call: &Call<'_>,
) -> Result<Response<OutgoingBody>, Refusal> {
    let consistency = call.query.consistency()? as i32;
    let form = conditions::negotiate(call.headers, &[BYTES, JSON])?;
    let conditions = ReadConditions::of(call.headers)?;
    let key = call.key()?;
    let request =
        v1::Get { key: key.clone(), timeout_ms: call.query.timeout_ms()?, consistency, trace: false };
    let v1::GetReply { found, value, version, stale, applied_index, .. } =
        gateway.execute(&call.caller, &request).await?;
    // A key may be present at no version below 1.
    let found_version = if found { version } else { 0 };
    let mut response = match conditions.judge(found_version) {
        ReadVerdict::Failed => {
            let failure =
                Failure::new(ErrorCode::ConditionFailed, "the key does not have the expected version");
            return Err(Failure { current_version: found_version, ..failure }.into());
        }
        _ if !found => return Err(Refusal::absent_key(stale.then_some(applied_index))),
        ReadVerdict::NotModified => answer::with_body(StatusCode::NOT_MODIFIED, BYTES, OutgoingBody::empty()),
        ReadVerdict::Answer if form == JSON => json_item(&key, &value, version)?,
        ReadVerdict::Answer => answer::bytes(StatusCode::OK, BYTES, value),
    };
    let headers = response.headers_mut();
    if stale {
        answer::mark_stale(headers, applied_index);
    }
    headers.insert(header::ETAG, answer::etag(version));
    headers.insert(header::VARY, HeaderValue::from_static("accept"));
    Ok(response)
}

fn json_item(key: &[u8], value: &[u8], version: u64) -> Result<Response<OutgoingBody>, Refusal> {
    if value.len() > JSON_VALUE_BYTES_MAX {
        let message = format!(
            "a value of {} bytes is too large for JSON: request it with Accept: {BYTES}",
            value.len()
        );
        return Err(Refusal::with_status(StatusCode::NOT_ACCEPTABLE, message));
    }
    Ok(answer::json(StatusCode::OK, &Item::new(key, Some(value), version)))
}

/// `POST /v1/settle`.
pub(crate) async fn settle<R: Runtime>(
    gateway: &Rc<Gateway<R>>,
    call: &Call<'_>,
) -> Result<Response<OutgoingBody>, Refusal> {
    let key = call.query.key("key")?.ok_or_else(|| {
        Refusal::invalid("the key query parameter is required: pass the key that was written")
    })?;
    let request_id = conditions::request_id(call.headers)?;
    let request_id = Some(request_id.ok_or_else(|| {
        Refusal::invalid("the Krita-Request-Id header is required: pass the id of the write")
    })?);
    let atomic = call.query.text("atomic")?.is_some().then(|| call.query.switch("atomic")).transpose()?;
    let request = v1::Settle { shard: 0, key, request_id, age_ms: 0, timeout_ms: call.query.timeout_ms()? };
    let settled = settling::settle(gateway, &call.caller, request, atomic, None).await?;
    // The keys of an atomic batch may have several.
    let version = (settled.version > 0).then_some(settled.version);
    Ok(answer::json(StatusCode::OK, &Settled { applied: settled.applied, version }))
}

/// `PUT /v1/kv/{key}`.
pub(crate) async fn put<R: Runtime>(
    gateway: &Rc<Gateway<R>>,
    call: &Call<'_>,
    body: &mut Option<IncomingBody>,
) -> Result<Response<OutgoingBody>, Refusal> {
    if call.headers.contains_key(header::CONTENT_RANGE) {
        // Taken for the whole value, the rest of an upload that goes on would replace it (RFC 9110, 14.5).
        return Err(Refusal::invalid(
            "Content-Range is not supported: send the complete value in one request",
        ));
    }
    let condition = conditions::write_condition(call.headers)?;
    let request_id = conditions::request_id(call.headers)?;
    let timeout_ms = call.query.timeout_ms()?;
    let key = call.key()?;
    let (value, condition) = match conditions::is_json(call.headers) {
        false => (collect(body, VALUE_BYTES_MAX).await?, condition),
        true => {
            let advice = "; to store a JSON document as the value, send it with Content-Type: application/octet-stream";
            let parsed: PutBody = bodies::parse(&collect(body, JSON_BODY_BYTES_MAX).await?, advice)?;
            let (value, stated) = parsed.into_parts()?;
            if condition.is_some() && stated.is_some() {
                return Err(Refusal::invalid(
                    "the condition must be in either the headers or the body, not both",
                ));
            }
            (value, condition.or(stated))
        }
    };
    let request = v1::Put { key, value, condition, request_id, timeout_ms, trace: false };
    let reply = gateway.execute(&call.caller, &request).await.map_err(|failure| call.key_refusal(failure))?;
    let mut response = answer::json(StatusCode::OK, &Written { version: Version(reply.version) });
    response.headers_mut().insert(header::ETAG, answer::etag(reply.version));
    Ok(response)
}

/// `DELETE /v1/kv/{key}`.
pub(crate) async fn delete<R: Runtime>(
    gateway: &Rc<Gateway<R>>,
    call: &Call<'_>,
) -> Result<Response<OutgoingBody>, Refusal> {
    let request = v1::Delete {
        key: call.key()?,
        condition: conditions::write_condition(call.headers)?,
        request_id: conditions::request_id(call.headers)?,
        timeout_ms: call.query.timeout_ms()?,
        trace: false,
    };
    let reply = gateway.execute(&call.caller, &request).await.map_err(|failure| call.key_refusal(failure))?;
    Ok(answer::json(StatusCode::OK, &Deleted { existed: reply.existed, version: Version(reply.version) }))
}

/// `POST /v1/add/{key}`.
pub(crate) async fn add<R: Runtime>(
    gateway: &Rc<Gateway<R>>,
    call: &Call<'_>,
    body: &mut Option<IncomingBody>,
) -> Result<Response<OutgoingBody>, Refusal> {
    let request_id = conditions::request_id(call.headers)?;
    let timeout_ms = call.query.timeout_ms()?;
    let key = call.key()?;
    let add = parse_json::<AddBody>(call, body, JSON_BODY_BYTES_MAX).await?.into_wire(key)?;
    let reply = batching::add(gateway, &call.caller, add, request_id, timeout_ms, None).await;
    let (sum, version) = reply.map_err(|failure| call.key_refusal(failure))?;
    let mut response = answer::json(StatusCode::OK, &Added { sum, version: Version(version) });
    response.headers_mut().insert(header::ETAG, answer::etag(version));
    response.extensions_mut().insert(Done);
    Ok(response)
}

/// Reads and parses a body that must be JSON.
pub(crate) async fn parse_json<T: DeserializeOwned>(
    call: &Call<'_>,
    body: &mut Option<IncomingBody>,
    bytes_max: usize,
) -> Result<T, Refusal> {
    require_json(call.headers)?;
    bodies::parse(&collect(body, bytes_max).await?, "")
}

/// The whole body, or the status that says why not.
pub(crate) async fn collect(body: &mut Option<IncomingBody>, bytes_max: usize) -> Result<Bytes, Refusal> {
    let announced = body.as_ref().and_then(IncomingBody::announced_length);
    if announced.is_some_and(|length| length > bytes_max as u64) {
        // It stays where it is, for the connection to get rid of it.
        let message = format!("the body must be at most {bytes_max} bytes");
        return Err(Refusal::with_status(StatusCode::PAYLOAD_TOO_LARGE, message));
    }
    let body =
        body.take().ok_or_else(|| Failure::new(ErrorCode::Internal, "the body has already been read"))?;
    body.collect(bytes_max).await.map_err(|error| match &error {
        BodyError::TooLarge(_) => Refusal::with_status(
            StatusCode::PAYLOAD_TOO_LARGE,
            format!("{error}: too large for this request"),
        ),
        BodyError::Timeout => Refusal::with_status(StatusCode::REQUEST_TIMEOUT, error.to_string()),
        BodyError::Overloaded => Failure::overloaded(error.to_string()).into(),
        BodyError::Broken(_) | BodyError::Reset => Refusal::invalid(error.to_string()),
    })
}

/// Whether the body is what a media type's schema describes; 415 where only JSON is taken.
pub(crate) fn require_json(headers: &HeaderMap) -> Result<(), Refusal> {
    match conditions::is_json(headers) {
        true => Ok(()),
        false => {
            let message = format!("the body must be JSON, with Content-Type: {JSON}");
            Err(Refusal::with_status(StatusCode::UNSUPPORTED_MEDIA_TYPE, message))
        }
    }
}
