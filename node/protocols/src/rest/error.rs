//! The error responses of the REST API. All have the same JSON shape, with the code and name from the error table. The
//! HTTP status is that of the table's row, unless a more specific one applies.

use std::fmt;

use bytes::Bytes;
use krita_net::http::{HeaderValue, OutgoingBody, Response, StatusCode, header};
use krita_node_failure::Failure;
use krita_proto::counter::AddError;
use krita_proto::error::ErrorCode;

use super::bodies::encoding::EncodedKey;
use super::bodies::error::{ErrorBody, ErrorDetail};
use super::response;

/// The error name for a missing key. That is not a failure in the native protocol, so the error table has no row for
/// it, and its code is 0.
pub(crate) const NOT_FOUND: &str = "NOT_FOUND";

/// A failed request, with the details that only HTTP has.
#[derive(Clone, Debug)]
pub(crate) struct RestError {
    /// Boxed to keep every `Result` with this error small.
    pub failure: Box<Failure>,
    /// Overrides the status in the error table.
    status: Option<StatusCode>,
    /// The supported alternatives: the methods for a 405 (`Allow`), or the encodings for a 415 (`Accept-Encoding`).
    supported: Option<Box<str>>,
    /// The advice for the caller, if the default advice in the error table would mislead.
    action: Option<&'static str>,
    is_absent_key: bool,
    /// If no quorum confirmed the read, the log index that it reflects; otherwise 0.
    stale_at: u64,
    /// The key of a failed add or patch, or the contended key.
    key: Option<Bytes>,
    /// The column of the syntax error in a filter's text.
    column: Option<u32>,
}

impl From<Failure> for RestError {
    fn from(failure: Failure) -> Self {
        let reused = failure.idempotency_key_reused.then_some(StatusCode::UNPROCESSABLE_ENTITY);
        let status = reused.or(failure.lock_held.then_some(StatusCode::CONFLICT));
        Self {
            failure: Box::new(failure),
            status,
            supported: None,
            action: None,
            is_absent_key: false,
            stale_at: 0,
            key: None,
            column: None,
        }
    }
}

impl RestError {
    /// Adds the key to the error of a failed add, patch or lock wait. `key_at` returns the key at a batch position.
    pub(crate) fn naming_key(failure: Failure, key_at: impl FnOnce(usize) -> Option<Bytes>) -> Self {
        let key = concerns_key(&failure).then(|| key_at(failure.operation as usize)).flatten();
        Self { key, ..failure.into() }
    }

    /// 400: the request is invalid.
    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Failure::invalid(message).into()
    }

    /// 400: the operation at `position` of a batch is invalid.
    pub(crate) fn invalid_at(position: usize, message: impl fmt::Display) -> Self {
        Self::invalid(format!("operation {position}: {message}"))
    }

    /// Adds the position of the mistake in a filter's text.
    pub(crate) fn at_column(self, column: Option<usize>) -> Self {
        Self { column: column.and_then(|column| column.try_into().ok()), ..self }
    }

    /// The request is invalid, and HTTP has a more specific status for that than 400.
    pub(crate) fn with_status(status: StatusCode, message: impl Into<String>) -> Self {
        Self { status: Some(status), ..Self::invalid(message) }
    }

    /// 405: the path does not support the method.
    pub(crate) fn method(allow: &str) -> Self {
        let message = format!("method not allowed: this path supports {allow}");
        Self { supported: Some(allow.into()), ..Self::with_status(StatusCode::METHOD_NOT_ALLOWED, message) }
    }

    /// 415: the body has a `Content-Encoding`.
    pub(crate) fn coding() -> Self {
        let message = "Content-Encoding is not supported: send the body uncompressed";
        Self {
            supported: Some("identity".into()),
            ..Self::with_status(StatusCode::UNSUPPORTED_MEDIA_TYPE, message)
        }
    }

    /// 428: a change needs another request. See [`crate::unfinished`].
    pub(crate) fn unfinished(failure: Failure) -> Self {
        let action = Some("pass the cursor in the parameter cursor, and repeat until cursor is null");
        Self { status: Some(StatusCode::PRECONDITION_REQUIRED), action, ..failure.into() }
    }

    /// 403: the web page that sent the request may not call the API, whatever its token.
    pub(crate) fn origin(failure: Failure) -> Self {
        Self { action: Some("add the page's origin to the setting cors_origins"), ..failure.into() }
    }

    /// 404: the key does not exist. `stale_at` is the log index of the read, if no quorum confirmed it.
    pub(crate) fn absent_key(stale_at: Option<u64>) -> Self {
        let message = match stale_at {
            None => "the key does not exist".to_owned(),
            Some(index) => {
                format!("the key did not exist at log index {index}; this read was not confirmed by a quorum")
            }
        };
        Self {
            is_absent_key: true,
            stale_at: stale_at.unwrap_or(0),
            ..Self::with_status(StatusCode::NOT_FOUND, message)
        }
    }

    /// The HTTP status of the response.
    pub(crate) fn status(&self) -> StatusCode {
        let of_row = || StatusCode::from_u16(self.failure.code.row().http);
        self.status.unwrap_or_else(|| of_row().unwrap_or(StatusCode::INTERNAL_SERVER_ERROR))
    }

    /// The `error` field of a response body, a batch result or the last line of a stream.
    pub(crate) fn detail(&self) -> ErrorDetail {
        let failure = &self.failure;
        let row = failure.code.row();
        let (code, name, action) = match self.is_absent_key {
            true => (0, NOT_FOUND, "check the key, or create it with a put"),
            false => (failure.code as u32, row.name, self.action.unwrap_or(failure.advice())),
        };
        let is_condition = failure.code == ErrorCode::ConditionFailed;
        let has_log_time = failure.code == ErrorCode::UnknownOutcome && failure.log_time_ms > 0;
        let rule = failure.retry_rule();
        ErrorDetail {
            code,
            name,
            message: failure.message.clone(),
            action,
            retry: Some(rule.retry),
            outcome: Some(rule.outcome_name()),
            cause: failure.cause.name(),
            retry_after_ms: (failure.retry_after_ms > 0).then_some(failure.retry_after_ms),
            current_version: (is_condition || failure.code == ErrorCode::AlreadyApplied)
                .then_some(failure.current_version),
            operation: (is_condition || concerns_key(failure) || concerns_job(failure))
                .then_some(failure.operation),
            contended: failure.contended,
            idempotency_key_reused: failure.idempotency_key_reused,
            lock_held: failure.lock_held,
            read_only: failure.read_only,
            index: failure.unique_index.as_deref().map(str::to_owned),
            result_json: failure.result_json.as_deref().map(str::to_owned),
            key: self.key.as_deref().map(EncodedKey::new),
            leader_node: failure.hint.map(|hint| hint.node_number),
            stale: self.stale_at > 0,
            applied_index: (self.stale_at > 0).then_some(self.stale_at),
            log_time_ms: has_log_time.then_some(failure.log_time_ms),
            column: self.column,
        }
    }

    pub(crate) fn is_not_found(&self) -> bool {
        self.status == Some(StatusCode::NOT_FOUND)
    }

    /// Builds the HTTP response.
    pub(crate) fn response(&self) -> Response<OutgoingBody> {
        let status = self.status();
        let mut response = response::json(status, &ErrorBody { error: self.detail() });
        let headers = response.headers_mut();
        if self.stale_at > 0 {
            response::mark_stale(headers, self.stale_at);
        }
        if self.failure.retry_after_ms > 0 {
            // The header's unit is whole seconds.
            let seconds = self.failure.retry_after_ms.div_ceil(1000);
            headers.insert(header::RETRY_AFTER, HeaderValue::from(seconds));
        }
        if let Some(supported) = &self.supported {
            let is_method = status == StatusCode::METHOD_NOT_ALLOWED;
            let name = if is_method { header::ALLOW } else { header::ACCEPT_ENCODING };
            headers.insert(name, HeaderValue::from_str(supported).expect("methods and encodings are ASCII"));
        }
        if status == StatusCode::UNAUTHORIZED {
            headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer realm=\"krita\""));
        }
        if self.failure.code == ErrorCode::ConditionFailed && self.failure.current_version > 0 {
            headers.insert(header::ETAG, response::etag(self.failure.current_version));
        }
        response
    }
}

/// Whether the failure is a failed add, patch or lock wait, or a write to a lock, whose `operation` identifies the key.
fn concerns_key(failure: &Failure) -> bool {
    failure.contended
        || failure.lock_held
        || matches!(failure.code, ErrorCode::NotJson | ErrorCode::NotANumber | ErrorCode::UniqueViolation)
        || AddError::from_code(failure.code).is_some()
}

fn concerns_job(failure: &Failure) -> bool {
    matches!(failure.code, ErrorCode::JobLost | ErrorCode::QueueFull)
}

#[cfg(test)]
mod tests {
    use super::*;
    use krita_proto::error::ERRORS;

    #[test]
    fn every_error_code_maps_to_its_http_status() {
        for row in &ERRORS {
            let error = RestError::from(Failure::new(row.code, "why"));
            assert_eq!(error.response().status().as_u16(), row.http, "{}", row.name);
            let error = error.detail();
            assert_eq!(error.code, row.code as u32);
            assert_eq!(error.name, row.name);
            assert_eq!(error.action, row.advice);
        }
    }

    #[test]
    fn retry_and_outcome_do_not_follow_from_the_status() {
        let reused = Failure { idempotency_key_reused: true, ..Failure::invalid("") };
        for (failure, retry, outcome) in [
            (Failure::shed(""), true, "attempt_not_applied"),
            (Failure::new(ErrorCode::QueueFull, ""), false, "never_applied"),
            (Failure::unknown_outcome(""), true, "unknown"),
            (reused, false, "unknown"),
        ] {
            let error = RestError::from(failure).detail();
            assert_eq!((error.retry, error.outcome), (Some(retry), Some(outcome)), "{}", error.name);
        }
    }

    #[test]
    fn cause_refines_the_code() {
        for (failure, cause) in [
            (Failure::conflict(""), Some("conflict")),
            (Failure::shed(""), Some("capacity")),
            (Failure::at_limit(""), Some("limit")),
            (Failure::lost_shard(""), Some("lost_shard")),
            (Failure::unavailable(""), None),
        ] {
            assert_eq!(RestError::from(failure).detail().cause, cause);
        }
    }

    #[test]
    fn error_details_are_also_sent_as_headers() {
        let overloaded = RestError::from(Failure::shed("busy")).response();
        assert_eq!(overloaded.headers()[header::RETRY_AFTER], "1");
        let method = RestError::method("GET, HEAD").response();
        assert_eq!(
            (method.status().as_u16(), &method.headers()[header::ALLOW]),
            (405, &"GET, HEAD".parse().unwrap())
        );
        assert_eq!(RestError::coding().response().headers()[header::ACCEPT_ENCODING], "identity");
        let failure = Failure { current_version: 7, ..Failure::new(ErrorCode::ConditionFailed, "no") };
        assert_eq!(RestError::from(failure).response().headers()[header::ETAG], "\"7\"");
        assert_eq!(RestError::absent_key(None).detail().name, NOT_FOUND);
        let stale = RestError::absent_key(Some(7));
        assert!(stale.detail().stale);
        assert_eq!(stale.response().headers()["krita-stale"], "true");
    }

    fn detail_with_key(failure: Failure) -> serde_json::Value {
        let error =
            RestError::naming_key(Failure { operation: 2, ..failure }, |at| Some(format!("k{at}").into()));
        serde_json::json!(error.detail())
    }

    #[test]
    fn error_for_a_failed_add_includes_the_operation_index_and_key() {
        for code in [ErrorCode::OutOfBounds, ErrorCode::IntegerOverflow, ErrorCode::NotAnInteger] {
            let error = detail_with_key(Failure::new(code, "no"));
            assert!(
                error["operation"] == 2 && error["key"] == "k2" && error["key_base64"] == "azI=",
                "{error}"
            );
        }
    }

    #[test]
    fn error_for_a_failed_lock_wait_includes_the_contended_key() {
        let error = detail_with_key(Failure { contended: true, ..Failure::deadline() });
        assert!(error["contended"] == true && error["operation"] == 2 && error["key"] == "k2", "{error}");
    }

    #[test]
    fn error_that_is_not_about_a_key_has_no_key_field() {
        let error = detail_with_key(Failure::deadline());
        let fields: Vec<&String> = error.as_object().unwrap().keys().collect();
        assert_eq!(fields, ["action", "code", "message", "name", "outcome", "retry"]);
    }

    #[test]
    fn unknown_outcome_shares_its_http_status_with_no_other_error() {
        let unknown = ErrorCode::UnknownOutcome.row().http;
        assert_eq!(ERRORS.iter().filter(|row| row.http == unknown).count(), 1);
    }
}
