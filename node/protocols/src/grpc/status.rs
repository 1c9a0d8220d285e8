//! Encodes the status of a gRPC call as trailers.
//!
//! Besides the code and the message, a Krita error has `grpc-status-details-bin`: a google.rpc.Status with the details
//! krita.v1.Error (the complete error), google.rpc.ErrorInfo (name, number and advice) and google.rpc.RetryInfo (when
//! to retry).

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use krita_net::http::{HeaderMap, HeaderName, HeaderValue, OutgoingBody, Response};
use krita_node_failure::Failure;
use krita_proto::error::ErrorCode;
use krita_proto::v1;
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};
use prost::Message as _;

use super::with_body;
use crate::unfinished::Reporting;

const STATUS: HeaderName = HeaderName::from_static("grpc-status");
const MESSAGE: HeaderName = HeaderName::from_static("grpc-message");
const DETAILS: HeaderName = HeaderName::from_static("grpc-status-details-bin");
const CURSOR: HeaderName = HeaderName::from_static("krita-cursor");
const OUTCOMES: HeaderName = HeaderName::from_static("krita-outcomes-bin");
const FAILED: HeaderName = HeaderName::from_static("krita-failed-bin");
const ACCEPT_ENCODING: HeaderName = HeaderName::from_static("grpc-accept-encoding");

/// The gRPC status codes that no Krita error maps to.
const CODE_OK: &str = "0";
const CODE_NOT_FOUND: u8 = 5;
const CODE_UNIMPLEMENTED: u8 = 12;

/// Replaces the status of an invalid argument, if the request is valid in another state.
const CODE_FAILED_PRECONDITION: u8 = 9;

/// The maximum length of an error message. Longer ones are truncated, both in `grpc-message` and in the details.
const MESSAGE_BYTES_MAX: usize = 1024;

/// gRPC libraries accept 8 KiB of metadata by default, in base64.
const OUTCOMES_BYTES_MAX: usize = 3 * 1024;

/// The domain of the names in google.rpc.ErrorInfo.
const DOMAIN: &str = "krita";

/// The status of a failed call.
#[derive(Debug)]
pub(super) struct Status {
    code: u8,
    message: String,
    /// The Krita error, or `None` for an error of gRPC itself, such as an unknown method.
    failure: Option<Box<Failure>>,
    /// The cursor with which an unfinished change continues.
    cursor: Option<Box<str>>,
}

impl From<Failure> for Status {
    fn from(failure: Failure) -> Self {
        let code = if failure.lock_held { CODE_FAILED_PRECONDITION } else { failure.code.row().grpc };
        Self { code, message: failure.message.clone(), failure: Some(Box::new(failure)), cursor: None }
    }
}

impl Status {
    /// The method or the encoding is not supported.
    pub(super) fn unimplemented(message: impl Into<String>) -> Self {
        Self { code: CODE_UNIMPLEMENTED, message: message.into(), failure: None, cursor: None }
    }

    /// The service, file or symbol does not exist.
    pub(super) fn not_found(message: impl Into<String>) -> Self {
        Self { code: CODE_NOT_FOUND, message: message.into(), failure: None, cursor: None }
    }

    /// Fails if a reply with this cursor must be an error. See [`crate::unfinished`].
    pub(super) fn check_finished(reporting: Reporting, mut cursor: String) -> Result<(), Self> {
        let Some(failure) = reporting.of_reply(&mut cursor) else { return Ok(()) };
        let message = format!("{}, which is in the metadata krita-cursor", failure.message);
        Err(Self {
            code: CODE_FAILED_PRECONDITION,
            cursor: Some(cursor.into()),
            ..Failure { message, ..failure }.into()
        })
    }

    /// The error for a batch in which an operation has failed, if there is one. Its metadata has the outcomes.
    pub(super) fn response_to_failed_batch(reply: &v1::KeyBatchReply) -> Option<Response<OutgoingBody>> {
        let (mut failed, mut errors) = (vec![0u8; reply.outcomes.len().div_ceil(8)], Vec::new());
        for (position, outcome) in reply.outcomes.iter().enumerate() {
            if let Some(v1::key_outcome::Outcome::Error(error)) = &outcome.outcome {
                failed[position / 8] |= 1 << (position % 8);
                errors.push(error);
            }
        }
        let worst = errors.iter().find(|it| it.code == ErrorCode::UnknownOutcome as u32).or(errors.first())?;
        let failure = Failure::from_wire((*worst).clone());
        let message =
            format!("{} of {} operations failed: {}", errors.len(), reply.outcomes.len(), worst.message);
        // The status repeats the message up to three times, which leaves less room for the outcomes.
        let fits = reply.encoded_len() + 3 * message.len() <= OUTCOMES_BYTES_MAX;
        // gRPC libraries and proxies must not repeat the call, because other operations were applied.
        let failure = Failure { message, partly_applied: true, ..failure };
        let mut response = Self { code: CODE_FAILED_PRECONDITION, ..failure.into() }.trailers_only();
        let outcomes = fits.then(|| (OUTCOMES, reply.encode_to_vec()));
        for (name, bytes) in outcomes.into_iter().chain([(FAILED, failed)]) {
            let value =
                HeaderValue::from_str(&STANDARD_NO_PAD.encode(bytes)).expect("base64 is a valid header");
            response.headers_mut().insert(name, value);
        }
        Some(response)
    }

    /// The gRPC status code.
    pub(super) fn code(&self) -> u8 {
        self.code
    }

    /// The human-readable message.
    pub(super) fn message(&self) -> &str {
        &self.message
    }

    /// The trailers of a successful call.
    pub(super) fn ok_trailers() -> HeaderMap {
        let mut trailers = HeaderMap::with_capacity(1);
        trailers.insert(STATUS, HeaderValue::from_static(CODE_OK));
        trailers
    }

    /// The trailers of a call that failed after its response had started.
    pub(super) fn trailers(&self) -> HeaderMap {
        let mut trailers = HeaderMap::new();
        trailers.insert(STATUS, HeaderValue::from(u16::from(self.code)));
        if let Ok(message) = HeaderValue::from_str(&percent_encoded(&self.message)) {
            trailers.insert(MESSAGE, message);
        }
        if let Some(failure) = &self.failure
            && let Ok(details) = HeaderValue::from_str(&STANDARD_NO_PAD.encode(details(self.code, failure)))
        {
            trailers.insert(DETAILS, details);
        }
        if let Some(cursor) = self.cursor.as_deref().and_then(|cursor| HeaderValue::from_str(cursor).ok()) {
            trailers.insert(CURSOR, cursor);
        }
        if self.code == CODE_UNIMPLEMENTED {
            trailers.insert(ACCEPT_ENCODING, HeaderValue::from_static("identity, gzip"));
        }
        trailers
    }

    /// The complete response to a call that failed before it sent a message.
    pub(super) fn trailers_only(&self) -> Response<OutgoingBody> {
        let mut response = with_body(OutgoingBody::empty());
        response.headers_mut().extend(self.trailers());
        response
    }
}

/// Encodes `grpc-message` as the gRPC specification requires: the percent sign and every byte that is not printable
/// ASCII become `%XX`.
fn percent_encoded(message: &str) -> String {
    const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');
    let mut encoded = String::new();
    for byte in message.as_bytes().chunks(1) {
        if encoded.len() >= MESSAGE_BYTES_MAX {
            break;
        }
        encoded.extend(percent_encode(byte, ESCAPED));
    }
    encoded
}

fn details(code: u8, failure: &Failure) -> Vec<u8> {
    let row = failure.code.row();
    let rule = failure.retry_rule();
    let flag = |is_set: bool| is_set.then(|| "true".to_owned());
    let entries = [
        ("number", Some((failure.code as u32).to_string())),
        ("advice", Some(failure.advice().to_owned())),
        ("retryable", Some(row.retryable.to_string())),
        ("retry", Some(rule.retry.to_string())),
        ("outcome", Some(rule.outcome_name().to_owned())),
        ("cause", failure.cause.name().map(str::to_owned)),
        ("idempotency_key_reused", flag(failure.idempotency_key_reused)),
        ("lock_held", flag(failure.lock_held)),
        ("read_only", flag(failure.read_only)),
        ("index", failure.unique_index.as_deref().map(str::to_owned)),
    ];
    let mut metadata = BTreeMap::new();
    metadata.extend(entries.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))));
    let info = ErrorInfo { reason: row.name.to_owned(), domain: DOMAIN.to_owned(), metadata };
    // The message must fit in a header. Programs do not parse it, so truncating it is safe.
    let mut error = failure.to_wire();
    error.message.truncate(error.message.floor_char_boundary(MESSAGE_BYTES_MAX));
    error.result_json.take_if(|json| json.len() > MESSAGE_BYTES_MAX);
    let message = error.message.clone();
    let mut details = vec![Any::of("krita.v1.Error", &error), Any::of("google.rpc.ErrorInfo", &info)];
    if failure.retry_after_ms > 0 {
        let delay = Duration {
            seconds: i64::from(failure.retry_after_ms / 1000),
            nanos: (failure.retry_after_ms % 1000 * 1_000_000).cast_signed(),
        };
        details.push(Any::of("google.rpc.RetryInfo", &RetryInfo { retry_delay: Some(delay) }));
    }
    RpcStatus { code: i32::from(code), message, details }.encode_to_vec()
}

/// google.rpc.Status.
#[derive(Clone, PartialEq, prost::Message)]
struct RpcStatus {
    #[prost(int32, tag = "1")]
    code: i32,
    #[prost(string, tag = "2")]
    message: String,
    #[prost(message, repeated, tag = "3")]
    details: Vec<Any>,
}

/// google.protobuf.Any.
#[derive(Clone, PartialEq, prost::Message)]
struct Any {
    #[prost(string, tag = "1")]
    type_url: String,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

impl Any {
    fn of<M: prost::Message>(name: &str, message: &M) -> Self {
        Self { type_url: format!("type.googleapis.com/{name}"), value: message.encode_to_vec() }
    }
}

/// google.rpc.ErrorInfo.
#[derive(Clone, PartialEq, prost::Message)]
struct ErrorInfo {
    #[prost(string, tag = "1")]
    reason: String,
    #[prost(string, tag = "2")]
    domain: String,
    #[prost(btree_map = "string, string", tag = "3")]
    metadata: BTreeMap<String, String>,
}

/// google.rpc.RetryInfo.
#[derive(Clone, PartialEq, prost::Message)]
struct RetryInfo {
    #[prost(message, optional, tag = "1")]
    retry_delay: Option<Duration>,
}

/// google.protobuf.Duration.
#[derive(Clone, PartialEq, prost::Message)]
struct Duration {
    #[prost(int64, tag = "1")]
    seconds: i64,
    #[prost(int32, tag = "2")]
    nanos: i32,
}

#[cfg(test)]
mod tests {
    use krita_proto::error::ERRORS;

    use super::*;

    #[test]
    fn every_error_carries_its_number_name_and_advice() {
        for row in &ERRORS {
            let failure = Failure { retry_after_ms: 1_250, ..Failure::new(row.code, "ä % \n") };
            let trailers = Status::from(failure).trailers();
            assert_eq!(trailers[STATUS], row.grpc.to_string());
            assert_eq!(trailers[MESSAGE], "%C3%A4 %25 %0A");
            let bytes = STANDARD_NO_PAD.decode(trailers[DETAILS].as_bytes()).unwrap();
            let status = RpcStatus::decode(&bytes[..]).unwrap();
            assert_eq!((status.code, status.message.as_str()), (i32::from(row.grpc), "ä % \n"));
            let error = v1::Error::decode(&status.details[0].value[..]).unwrap();
            assert_eq!(error.code, row.code as u32);
            let info = ErrorInfo::decode(&status.details[1].value[..]).unwrap();
            assert_eq!((info.reason.as_str(), info.domain.as_str()), (row.name, "krita"));
            let rule = error.retry_rule();
            assert_eq!((error.retry, error.outcome()), (rule.retry, rule.outcome));
            assert_eq!(info.metadata["retry"], rule.retry.to_string());
            assert_eq!(info.metadata["outcome"], rule.outcome_name());
            assert_eq!(info.metadata["advice"], row.advice);
            assert_eq!(info.metadata["number"], (row.code as u32).to_string());
            let retry = RetryInfo::decode(&status.details[2].value[..]).unwrap().retry_delay.unwrap();
            assert_eq!((retry.seconds, retry.nanos), (1, 250_000_000));
        }
    }

    #[test]
    fn read_only_cluster_is_marked_in_both_details() {
        for read_only in [false, true] {
            let failure = Failure { read_only, ..Failure::new(ErrorCode::PermissionDenied, "") };
            let status = RpcStatus::decode(&details(7, &failure)[..]).unwrap();
            assert_eq!(v1::Error::decode(&status.details[0].value[..]).unwrap().read_only, read_only);
            let info = ErrorInfo::decode(&status.details[1].value[..]).unwrap();
            assert_eq!(info.metadata.contains_key("read_only"), read_only);
        }
    }

    #[test]
    fn failed_batch_names_its_failures_in_metadata_that_libraries_accept() {
        let outcome = |outcome| v1::KeyOutcome { outcome: Some(outcome), ..Default::default() };
        let applied = outcome(v1::key_outcome::Outcome::Result(Default::default()));
        let mut reply = v1::KeyBatchReply { outcomes: vec![applied; 10], lock_owner: None };
        assert!(Status::response_to_failed_batch(&reply).is_none());
        for (length, has_outcomes) in [(10, true), (2_900, false)] {
            let failure = Failure::new(ErrorCode::ConditionFailed, "x".repeat(length));
            reply.outcomes[9] = outcome(v1::key_outcome::Outcome::Error(failure.to_wire()));
            let response = Status::response_to_failed_batch(&reply).unwrap();
            let headers = response.headers();
            let decoded = |name| Some(STANDARD_NO_PAD.decode(headers.get(name)?.as_bytes()).unwrap());
            assert_eq!(headers[STATUS], "9");
            assert_eq!(decoded(FAILED), Some(vec![0, 2]));
            assert_eq!(decoded(OUTCOMES), has_outcomes.then(|| reply.encode_to_vec()));
            assert!(headers.values().map(HeaderValue::len).sum::<usize>() < 7 * 1024);
        }
    }

    #[test]
    fn cause_is_in_both_details() {
        let status = RpcStatus::decode(&details(8, &Failure::shed(""))[..]).unwrap();
        let error = v1::Error::decode(&status.details[0].value[..]).unwrap();
        assert_eq!(error.cause(), v1::ErrorCause::Capacity);
        assert_eq!(ErrorInfo::decode(&status.details[1].value[..]).unwrap().metadata["cause"], "capacity");
    }

    #[test]
    fn long_error_messages_are_truncated_to_fit_in_a_header() {
        let failure = Failure::new(ErrorCode::Internal, "é".repeat(10_000));
        let trailers = Status::from(failure).trailers();
        let bytes: usize = trailers.values().map(HeaderValue::len).sum();
        assert!(bytes < 6 * MESSAGE_BYTES_MAX, "{bytes}");
    }
}
