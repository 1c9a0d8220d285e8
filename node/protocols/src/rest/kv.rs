//! Requests for a single key: get, wait, put, touch, delete, add and settle. Each becomes the message that a native
//! client sends.

use bytes::Bytes;
use krita_net::http::{
    BodyError, HeaderMap, HeaderValue, IncomingBody, OutgoingBody, Response, StatusCode, header,
};
use krita_node_failure::Failure;
use krita_node_machine::versions::VERSION_MAX;
use krita_node_service::batches::anchors::Anchor;
use krita_node_service::{batches, settling};
use krita_proto::error::ErrorCode;
use krita_proto::routing::VALUE_BYTES_MAX;
use krita_proto::v1;
use krita_proto::v1::operation::Operation;
use serde::de::DeserializeOwned;

use super::bodies::counter::{AddBody, Added, sum_text};
use super::bodies::kv::{Deleted, Item, PutBody, Settled, Version, Written};
use super::conditions::{self, ReadConditions, ReadVerdict};
use super::error::RestError;
use super::response::{self, BYTES, JSON};
use super::{Call, RequestBody, RestResult, bodies, durations, snapshots};
use crate::headers::mark_done;

/// The maximum size of a JSON body. It is limited because parsing blocks the core.
pub(crate) const JSON_BODY_BYTES_MAX: usize = 8 * 1024 * 1024;

/// The maximum size of a value that is returned in a JSON envelope. It is limited because encoding blocks the core.
const JSON_VALUE_BYTES_MAX: usize = 4 * 1024 * 1024;

/// How long a wait lasts by default: less than the idle timeout of most proxies.
const WAIT_MS_DEFAULT: u32 = 30_000;

/// The form in which a read returns a value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Form {
    Bytes,
    /// A JSON object with the key, the version and the value.
    Envelope,
    /// The value itself, which must be JSON.
    Document,
}

impl Form {
    fn negotiate(headers: &HeaderMap) -> Result<Self, RestError> {
        Ok(if conditions::negotiate(headers, &[BYTES, JSON])? == JSON { Self::Envelope } else { Self::Bytes })
    }
}

/// `GET` and `HEAD /v1/kv/{key}`.
pub(crate) async fn get(call: &Call<'_>) -> RestResult {
    read(call, Form::negotiate(call.headers)?).await
}

/// Reads the key that the URL path names.
pub(super) async fn read(call: &Call<'_>, form: Form) -> RestResult {
    let consistency = call.query.consistency()? as i32;
    let conditions = ReadConditions::of(call.headers)?;
    let key = call.key()?;
    let request =
        v1::Get { key: key.clone(), timeout_ms: call.query.timeout_ms()?, consistency, trace: false };
    let reply = match snapshots::named(call)? {
        None => call.gateway.execute(&call.caller, &request).await?,
        // Boxed, so that other reads do not carry this large future.
        Some(snapshot) => Box::pin(snapshots::get(call, snapshot, request)).await?,
    };
    // Conditions treat a missing key as version 0.
    let found_version = if reply.found { reply.version } else { 0 };
    read_response(&key, reply, conditions.evaluate(found_version), form)
}

/// `GET /v1/wait/{key}`.
pub(crate) async fn wait(call: &Call<'_>) -> RestResult {
    let form = Form::negotiate(call.headers)?;
    let request = v1::Wait {
        key: call.key()?,
        version: call.query.number("after_version", 0, VERSION_MAX)?.unwrap_or(0),
        wait_ms: call.query.wait_ms()?.unwrap_or(WAIT_MS_DEFAULT),
        timeout_ms: call.query.timeout_ms()?,
    };
    let reply = call.gateway.execute(&call.caller, &request).await?;
    let verdict =
        if reply.version == request.version { ReadVerdict::NotModified } else { ReadVerdict::Proceed };
    read_response(&request.key, reply, verdict, form)
}

/// The response to a read.
fn read_response(key: &[u8], reply: v1::GetReply, verdict: ReadVerdict, form: Form) -> RestResult {
    let v1::GetReply { found, value, version, stale, applied_index, deadline, .. } = reply;
    let mut response = match verdict {
        ReadVerdict::Failed => {
            let failure =
                Failure::new(ErrorCode::ConditionFailed, "the key does not have the expected version");
            return Err(Failure { current_version: if found { version } else { 0 }, ..failure }.into());
        }
        _ if !found => return Err(RestError::absent_key(stale.then_some(applied_index))),
        ReadVerdict::NotModified => {
            response::with_body(StatusCode::NOT_MODIFIED, BYTES, OutgoingBody::empty())
        }
        ReadVerdict::Proceed if form == Form::Envelope && value.len() > JSON_VALUE_BYTES_MAX => {
            let message = format!(
                "a value of {} bytes is too large for JSON: request it with Accept: {BYTES}",
                value.len()
            );
            return Err(RestError::with_status(StatusCode::NOT_ACCEPTABLE, message));
        }
        ReadVerdict::Proceed => match form {
            Form::Bytes => response::bytes(StatusCode::OK, BYTES, value),
            Form::Envelope => response::ok(&Item::new(key, Some(&value), version).with_deadline(deadline)),
            Form::Document => document(value)?,
        },
    };
    let headers = response.headers_mut();
    if stale {
        response::mark_stale(headers, applied_index);
    }
    if let Some(deadline) = deadline {
        headers.insert("krita-expires-at-ms", HeaderValue::from(deadline.at_ms));
        headers.insert("krita-expires-in-ms", HeaderValue::from(deadline.remaining_ms));
    }
    headers.insert(header::ETAG, response::etag(version));
    headers.insert(header::VARY, HeaderValue::from_static("accept"));
    Ok(response)
}

/// `POST /v1/settle`.
pub(crate) async fn settle(call: &Call<'_>) -> RestResult {
    let key = call.query.key("key")?.ok_or_else(|| {
        RestError::invalid("the key query parameter is required: pass the key that was written")
    })?;
    let anchor = call.query.key("anchor_key")?;
    let request_id =
        conditions::parse_request_id(call.headers)?.map(|id| id.check(anchor.is_some())).transpose()?;
    let request_id = Some(request_id.ok_or_else(|| {
        RestError::invalid("the Krita-Request-Id header is required: pass the id of the write")
    })?);
    let atomic = call.query.text("atomic")?.is_some().then(|| call.query.switch("atomic")).transpose()?;
    let request = v1::Settle {
        shard: 0,
        key,
        request_id,
        age_ms: 0,
        timeout_ms: call.query.timeout_ms()?,
        position: None,
        divide: false,
    };
    let settled = match anchor {
        Some(key) => {
            settling::settle_anchored(call.gateway, &call.caller, request, &Anchor::new(key)?).await?
        }
        None => settling::settle(call.gateway, &call.caller, request, atomic, None).await?,
    };
    // An atomic batch has no single version: its keys may have different ones.
    let version = (settled.version > 0).then_some(settled.version);
    Ok(response::ok(&Settled { applied: settled.applied, version }))
}

/// `PUT /v1/kv/{key}`.
pub(crate) async fn put(call: &Call<'_>, body: &mut RequestBody) -> RestResult {
    let mut options = PutOptions::of(call)?;
    if !conditions::is_json(call.headers) {
        return options.put(call, collect(body, VALUE_BYTES_MAX).await?).await;
    }
    let advice = "; to store a JSON document as the value, put it to /v1/json/{key}, or send it with Content-Type: \
                  application/octet-stream";
    let parsed: PutBody = bodies::parse(&collect(body, JSON_BODY_BYTES_MAX).await?, advice)?;
    let (value, condition) = parsed.into_parts()?;
    if options.condition.is_some() && condition.is_some() {
        return Err(RestError::invalid("the condition must be in either the headers or the body, not both"));
    }
    options.condition = options.condition.or(condition);
    options.put(call, value).await
}

/// The options of a put from its URL and headers. They are validated before the body is read.
pub(super) struct PutOptions {
    key: Bytes,
    condition: Option<v1::Condition>,
    request_id: Option<v1::RequestId>,
    timeout_ms: u32,
    expiry: Option<v1::Expiry>,
}

impl PutOptions {
    pub(super) fn of(call: &Call<'_>) -> Result<Self, RestError> {
        if call.headers.contains_key(header::CONTENT_RANGE) {
            // Reject partial uploads, because the last part of a resumed upload would replace the whole value (RFC
            // 9110, section 14.5).
            return Err(RestError::invalid(
                "Content-Range is not supported: send the complete value in one request",
            ));
        }
        Ok(Self {
            condition: conditions::write_condition(call.headers)?,
            request_id: conditions::request_id(call.headers)?,
            timeout_ms: call.query.timeout_ms()?,
            expiry: durations::expiry(call.query.ttl_ms()?, Some(call.query.switch("keep_ttl")?))?,
            key: call.key()?,
        })
    }

    /// Stores the value.
    pub(super) async fn put(self, call: &Call<'_>, value: Bytes) -> RestResult {
        let Self { key, condition, request_id, timeout_ms, expiry } = self;
        if expiry.is_some() {
            let put = Operation::PutExpiring(v1::OperationPutExpiring { key, value, condition, expiry });
            return Ok(written(execute_operation(call, put, request_id).await?.version));
        }
        let request = v1::Put { key, value, condition, request_id, timeout_ms, trace: false };
        let reply = call.gateway.execute(&call.caller, &request).await;
        Ok(written(reply.map_err(|failure| call.key_error(failure))?.version))
    }
}

/// `POST /v1/touch/{key}`.
pub(crate) async fn touch(call: &Call<'_>) -> RestResult {
    let touch = durations::check_touch(v1::OperationTouch {
        key: call.key()?,
        ttl_ms: call.query.ttl_ms()?,
        persist: call.query.switch("persist")?,
        condition: conditions::write_condition(call.headers)?,
    })?;
    let request_id = conditions::request_id(call.headers)?;
    let reply = execute_operation(call, Operation::Touch(touch), request_id).await?;
    if reply.existed { Ok(written(reply.version)) } else { Err(RestError::absent_key(None)) }
}

/// Executes one operation on the key that the URL path names.
pub(super) async fn execute_operation(
    call: &Call<'_>,
    operation: Operation,
    request_id: Option<v1::RequestId>,
) -> Result<v1::WriteReply, RestError> {
    let timeout_ms = call.query.timeout_ms()?;
    let reply = batches::write(call.gateway, &call.caller, operation, request_id, timeout_ms, None).await;
    reply.map_err(|failure| call.key_error(failure))
}

/// Returns the response to a successful write. `version` is the key's version after the write.
pub(super) fn written(version: u64) -> Response<OutgoingBody> {
    response::versioned(&Written { version: Version(version) }, version)
}

/// `DELETE /v1/kv/{key}`.
pub(crate) async fn delete(call: &Call<'_>) -> RestResult {
    let request = v1::Delete {
        key: call.key()?,
        condition: conditions::write_condition(call.headers)?,
        request_id: conditions::request_id(call.headers)?,
        timeout_ms: call.query.timeout_ms()?,
        trace: false,
    };
    let reply = call.gateway.execute(&call.caller, &request).await;
    let reply = reply.map_err(|failure| call.key_error(failure))?;
    Ok(response::ok(&Deleted { existed: reply.existed, version: Version(reply.version) }))
}

/// `POST /v1/add/{key}`.
pub(crate) async fn add(call: &Call<'_>, body: &mut RequestBody) -> RestResult {
    let request_id = conditions::request_id(call.headers)?;
    let timeout_ms = call.query.timeout_ms()?;
    let key = call.key()?;
    let ttl_ms = call.query.ttl_ms()?;
    let condition = conditions::write_condition(call.headers)?;
    let add = parse_json::<AddBody>(call, body, JSON_BODY_BYTES_MAX).await?.into_wire(key)?;
    let add = v1::OperationAdd { ttl_ms, condition, ..add };
    let reply = batches::add(call.gateway, &call.caller, add, request_id, timeout_ms, None).await;
    let (sum, version) = reply.map_err(|failure| call.key_error(failure))?;
    let added = Added { sum, sum_text: sum.and_then(sum_text), version: Version(version) };
    Ok(mark_done(response::versioned(&added, version)))
}

/// Reads and parses a body that must be JSON.
pub(crate) async fn parse_json<T: DeserializeOwned>(
    call: &Call<'_>,
    body: &mut RequestBody,
    bytes_max: usize,
) -> Result<T, RestError> {
    require_json(call.headers)?;
    bodies::parse(&collect(body, bytes_max).await?, "")
}

/// Reads the whole body, which must not exceed `bytes_max`.
pub(crate) async fn collect(body: &mut RequestBody, bytes_max: usize) -> Result<Bytes, RestError> {
    let announced = body.as_ref().and_then(IncomingBody::announced_length);
    if announced.is_some_and(|length| length > bytes_max as u64) {
        // The body is left in place, so that `serve` can drain it.
        let message = format!("the body must be at most {bytes_max} bytes");
        return Err(RestError::with_status(StatusCode::PAYLOAD_TOO_LARGE, message));
    }
    let body =
        body.take().ok_or_else(|| Failure::new(ErrorCode::Internal, "the body has already been read"))?;
    body.collect(bytes_max).await.map_err(|error| match &error {
        BodyError::TooLarge(_) => RestError::with_status(
            StatusCode::PAYLOAD_TOO_LARGE,
            format!("{error}: too large for this request"),
        ),
        BodyError::Timeout => RestError::with_status(StatusCode::REQUEST_TIMEOUT, error.to_string()),
        BodyError::Overloaded => Failure::shed(error.to_string()).into(),
        BodyError::Broken(_) | BodyError::Reset => RestError::invalid(error.to_string()),
    })
}

/// Fails with 415 unless the body's content type is JSON.
pub(crate) fn require_json(headers: &HeaderMap) -> Result<(), RestError> {
    match conditions::is_json(headers) {
        true => Ok(()),
        false => {
            let message = format!("the body must be JSON, with Content-Type: {JSON}");
            Err(RestError::with_status(StatusCode::UNSUPPORTED_MEDIA_TYPE, message))
        }
    }
}

/// Returns a response with a stored value as its JSON document.
fn document(value: Bytes) -> RestResult {
    if value.len() > JSON_BODY_BYTES_MAX {
        let message = format!("a value of {} bytes is too large for JSON: read it from /v1/kv", value.len());
        return Err(RestError::with_status(StatusCode::NOT_ACCEPTABLE, message));
    }
    if !krita_json::is_json(&value) {
        return Err(Failure::new(ErrorCode::NotJson, "the value is not JSON: read it from /v1/kv").into());
    }
    Ok(response::bytes(StatusCode::OK, JSON, value))
}
