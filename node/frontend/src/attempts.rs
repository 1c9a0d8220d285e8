//! Keeps an attempt that its client has abandoned from taking effect later.
//!
//! A network or a proxy can deliver a request long after its client has succeeded with a retry. Request IDs, change IDs
//! and cursors make such a copy harmless. For requests that have none of these, or whose record expires, the client
//! states the log time at which it will stop waiting, and a node rejects the request after that.
//!
//! The client learns log time from responses, so its estimate is never ahead, and its own clock may be wrong.

use std::time::Duration;

use krita_net::http::{HeaderMap, HeaderName, HeaderValue};
use krita_node_api::message::Message;
use krita_node_base::failure::Failure;
use krita_proto::v1;

use crate::backend::Backend;

/// The header (or gRPC metadata) with an attempt's deadline; 0 = none. The response then has [`TIME_HEADER`].
pub(crate) const DEADLINE_HEADER: HeaderName = HeaderName::from_static("krita-attempt-deadline");
const TIME_HEADER: HeaderName = HeaderName::from_static("krita-log-time");

/// The header (or gRPC metadata) with the ID of a change of the cluster metadata.
const CHANGE_HEADER: HeaderName = HeaderName::from_static("krita-change-id");

/// A later deadline counts as this far ahead. No request takes so long.
const LEFT_MS_MAX: u64 = 24 * 3_600_000;

/// Whether the client abandons its attempts at deadlines.
pub(super) fn has_deadline(headers: &HeaderMap) -> bool {
    headers.contains_key(DEADLINE_HEADER)
}

/// Rejects a REST or gRPC request that is past its deadline. Otherwise returns the time that is left.
#[inline]
pub(super) fn admit_request(backend: &dyn Backend, headers: &HeaderMap) -> Result<Option<Duration>, Failure> {
    let Some(value) = headers.get(DEADLINE_HEADER) else { return Ok(None) };
    let deadline_ms = value.to_str().ok().and_then(|text| text.parse().ok());
    let invalid =
        || Failure::invalid("the Krita-Attempt-Deadline header must be a time in milliseconds, or 0");
    time_left(backend, deadline_ms.ok_or_else(invalid)?)
}

/// Like [`admit_request`], for a message that has a deadline as a field.
#[inline]
pub(super) fn admit_message(backend: &dyn Backend, message: &Message) -> Result<Option<Duration>, Failure> {
    let deadline_ms = match message {
        Message::ReceiveJobs(receive) => receive.attempt_deadline_ms,
        Message::ShardOrder(order) => order.attempt_deadline_ms,
        Message::BackupStep(step) => step.attempt_deadline_ms,
        _ => return Ok(None),
    };
    time_left(backend, deadline_ms)
}

fn time_left(backend: &dyn Backend, deadline_ms: u64) -> Result<Option<Duration>, Failure> {
    if deadline_ms == 0 {
        return Ok(None);
    }
    let now_ms = backend.now_ms();
    if now_ms >= deadline_ms {
        let failure =
            Failure::unavailable("the request arrived after its deadline, and was not applied: retry");
        return Err(Failure { log_time_ms: now_ms, ..failure });
    }
    Ok(Some(Duration::from_millis((deadline_ms - now_ms).min(LEFT_MS_MAX))))
}

/// Whether the response to a request must have the log time.
#[inline]
pub(super) fn wants_time(request: &HeaderMap) -> bool {
    request.contains_key(DEADLINE_HEADER)
}

pub(super) fn report_time(backend: &dyn Backend, response: &mut HeaderMap) {
    response.insert(TIME_HEADER, HeaderValue::from(backend.now_ms()));
}

/// Parses the change ID of a REST or gRPC request.
pub(super) fn change_id(headers: &HeaderMap) -> Result<Option<v1::ChangeId>, Failure> {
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
}
