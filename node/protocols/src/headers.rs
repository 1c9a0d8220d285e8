//! Parses the headers that REST and gRPC share. In gRPC, they are metadata.

use std::time::Duration;

use krita_net::http::{Done, HeaderMap, HeaderName, HeaderValue, OutgoingBody, Response, header};
use krita_node_failure::Failure;
use krita_node_request::access::{Caller, IdempotencyScope};
use krita_node_service::gateway::Gateway;
use krita_proto::trace_context::TraceContext;
use krita_proto::v1;

/// Carries a token, as an alternative to `authorization: Bearer`.
pub(crate) const TOKEN_HEADER: HeaderName = HeaderName::from_static("token");

pub(crate) const REQUEST_ID_HEADER: &str = "krita-request-id";

/// An attempt's deadline; 0 = none. The response then has [`TIME_HEADER`].
pub(crate) const DEADLINE_HEADER: HeaderName = HeaderName::from_static("krita-attempt-deadline");
const TIME_HEADER: HeaderName = HeaderName::from_static("krita-log-time");

/// The ID of a change of the cluster metadata.
const CHANGE_HEADER: HeaderName = HeaderName::from_static("krita-change-id");

/// The client's version floor. The response to such a request has the next floor in it.
const FLOOR_HEADER: HeaderName = HeaderName::from_static("krita-version-floor");

/// The length of the highest version.
const DIGITS_MAX: usize = 16;

/// Carries the idempotency key.
pub(crate) const KEY_HEADER: HeaderName = HeaderName::from_static("idempotency-key");

/// Selects the key's [`IdempotencyScope`].
const SCOPE_HEADER: HeaderName = HeaderName::from_static("krita-idempotency-scope");

/// Sets the key's retention, in seconds.
const TTL_HEADER: HeaderName = HeaderName::from_static("krita-idempotency-ttl");

/// The bounds of that retention. It is meant for random keys, which are useless once their call has ended.
pub(crate) const TTL_SECONDS_MIN: u32 = 60;
pub(crate) const TTL_SECONDS_MAX: u32 = 3_600;

/// With this, a retry cancels its write, unless that already has an outcome.
const CANCEL_HEADER: HeaderName = HeaderName::from_static("krita-idempotency-cancel");

/// The longest idempotency key, in bytes.
pub(crate) const KEY_BYTES_MAX: usize = 255;

pub(crate) fn token(headers: &HeaderMap) -> Option<&str> {
    let bearer = headers.get(header::AUTHORIZATION).and_then(|value| {
        let (scheme, token) = value.to_str().ok()?.split_once(' ')?;
        scheme.eq_ignore_ascii_case("bearer").then_some(token.trim())
    });
    bearer.or_else(|| headers.get(TOKEN_HEADER)?.to_str().ok())
}

/// The context of a sampled `traceparent`. An invalid header is ignored, as the W3C specifies.
pub(crate) fn trace_context(headers: &HeaderMap) -> Option<TraceContext> {
    let context = TraceContext::parse(headers.get("traceparent")?.to_str().ok()?).ok()??;
    let state: Vec<&str> = headers.get_all("tracestate").iter().filter_map(|it| it.to_str().ok()).collect();
    Some(context.with_state(&state.join(",")))
}

/// Rejects a request that is past the deadline of its attempt. Otherwise returns the time that is left.
#[inline]
pub(crate) fn time_left(gateway: &Gateway, headers: &HeaderMap) -> Result<Option<Duration>, Failure> {
    let Some(value) = headers.get(DEADLINE_HEADER) else { return Ok(None) };
    let deadline_ms = value.to_str().ok().and_then(|text| text.parse().ok());
    let invalid =
        || Failure::invalid("the Krita-Attempt-Deadline header must be a time in milliseconds, or 0");
    gateway.time_left(deadline_ms.ok_or_else(invalid)?)
}

pub(crate) fn report_time(gateway: &Gateway, response: &mut HeaderMap) {
    response.insert(TIME_HEADER, HeaderValue::from(gateway.management().log_time_ms()));
}

/// Marks the response to a write that was applied.
pub(crate) fn mark_done(mut response: Response<OutgoingBody>) -> Response<OutgoingBody> {
    response.extensions_mut().insert(Done);
    response
}

/// Parses the floor of a request.
#[inline]
pub(crate) fn version_floor(headers: &HeaderMap) -> Result<Option<u64>, Failure> {
    let Some(value) = headers.get(FLOOR_HEADER) else { return Ok(None) };
    let is_valid = |text: &&str| text.len() <= DIGITS_MAX && text.bytes().all(|byte| byte.is_ascii_digit());
    let floor = value.to_str().ok().filter(is_valid).and_then(|text| text.parse().ok());
    floor.map(Some).ok_or_else(|| Failure::invalid("the Krita-Version-Floor header must be a version or 0"))
}

/// Adds the client's next floor to a response.
pub(crate) fn report_floor(gateway: &Gateway, response: &mut HeaderMap) {
    response.insert(FLOOR_HEADER, HeaderValue::from(gateway.floors().versions().latest()));
}

/// Parses the change ID of a request.
pub(crate) fn change_id(headers: &HeaderMap) -> Result<Option<v1::ChangeId>, Failure> {
    let Some(value) = headers.get(CHANGE_HEADER) else { return Ok(None) };
    let is_plain = |text: &&str| text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f' | b'-'));
    let parts = value.to_str().ok().filter(is_plain).and_then(|text| text.split_once('-'));
    let id = parts.filter(|(time_ms, random)| time_ms.len() <= 13 && random.len() <= 16).and_then(
        |(time_ms, random)| {
            Some(v1::ChangeId {
                time_ms: time_ms.parse().ok()?,
                random: u64::from_str_radix(random, 16).ok()?,
            })
        },
    );
    id.map(Some).ok_or_else(|| {
        Failure::invalid(
            "the Krita-Change-Id header must be the time in milliseconds, a hyphen, and up to 16 random lowercase \
             hexadecimal digits",
        )
    })
}

/// Returns the caller with the idempotency key from `headers` attached, if there is one.
#[inline]
pub(crate) fn attach_key(gateway: &Gateway, caller: Caller, headers: &HeaderMap) -> Result<Caller, Failure> {
    let scope = scope_of(headers)?;
    let retain_ms = retain_ms_of(headers)?;
    let cancels = match headers.get(CANCEL_HEADER).map(|value| value.as_bytes().trim_ascii()) {
        None | Some(b"false") => false,
        Some(b"true") if headers.contains_key(KEY_HEADER) => true,
        Some(_) => {
            return Err(Failure::invalid(
                "Krita-Idempotency-Cancel must be `true` or `false`, and requires the write's Idempotency-Key",
            ));
        }
    };
    if !headers.contains_key(KEY_HEADER) {
        return Ok(caller);
    }
    Ok(caller.with_key(gateway.chain().key_of(&caller, key_of(headers)?, scope, retain_ms), cancels))
}

fn key_of(headers: &HeaderMap) -> Result<&str, Failure> {
    let mut values = headers.get_all(KEY_HEADER).iter();
    let key = values.next().and_then(|value| value.to_str().ok()).map_or("", str::trim);
    // The IETF draft for this header puts the key in quotes.
    let key = key.strip_prefix('"').and_then(|key| key.strip_suffix('"')).unwrap_or(key);
    match (1..=KEY_BYTES_MAX).contains(&key.len()) && values.next().is_none() {
        true => Ok(key),
        false => Err(Failure::invalid(format!(
            "Idempotency-Key must be given once, and be 1 to {KEY_BYTES_MAX} printable ASCII characters"
        ))),
    }
}

fn scope_of(headers: &HeaderMap) -> Result<IdempotencyScope, Failure> {
    let mut values = headers.get_all(SCOPE_HEADER).iter();
    match (values.next().map(|value| value.as_bytes().trim_ascii()), values.next()) {
        (None | Some(b"token"), None) => Ok(IdempotencyScope::Token),
        (Some(b"key"), None) => Ok(IdempotencyScope::Key),
        (Some(b"unique"), None) => Ok(IdempotencyScope::Unique),
        _ => Err(Failure::invalid(
            "Krita-Idempotency-Scope must be given at most once, and be `token`, `key` or `unique`",
        )),
    }
}

fn retain_ms_of(headers: &HeaderMap) -> Result<Option<u32>, Failure> {
    let mut values = headers.get_all(TTL_HEADER).iter();
    let Some(value) = values.next() else { return Ok(None) };
    match (value.to_str().ok().and_then(|text| text.trim().parse::<u32>().ok()), values.next()) {
        (Some(seconds @ TTL_SECONDS_MIN..=TTL_SECONDS_MAX), None) => Ok(Some(seconds * 1_000)),
        _ => Err(Failure::invalid(format!(
            "Krita-Idempotency-TTL must be given at most once, and be {TTL_SECONDS_MIN} to {TTL_SECONDS_MAX} seconds"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_id_is_a_time_and_a_random_number() {
        let parse = |text: &'static str| {
            change_id(&HeaderMap::from_iter([(CHANGE_HEADER, HeaderValue::from_static(text))])).ok()
        };
        assert_eq!(parse("1700-ff"), Some(Some(v1::ChangeId { time_ms: 1_700, random: 255 })));
        for text in ["", "1700", "1700-", "-ff", "ff-ff", "+1-f", "1-F", "1-10000000000000000"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[test]
    fn idempotency_key_is_given_once_and_limited_in_length() {
        let parse = |values: &[&str]| {
            let header = |value: &&str| (KEY_HEADER, HeaderValue::from_str(value).unwrap());
            key_of(&values.iter().map(header).collect::<HeaderMap>()).ok().map(str::to_owned)
        };
        assert_eq!([parse(&["k"]), parse(&["\"k\""])], [Some("k".to_owned()), Some("k".to_owned())]);
        assert!(parse(&[&"k".repeat(KEY_BYTES_MAX)]).is_some());
        assert_eq!(
            [parse(&[""]), parse(&["k", "k"]), parse(&[&"k".repeat(KEY_BYTES_MAX + 1)])],
            [None, None, None]
        );
    }
}
