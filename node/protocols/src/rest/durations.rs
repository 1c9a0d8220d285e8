//! Durations in REST requests: a number of seconds (`30`, `1.5`), or text with units (`500ms`, `1h30m`).

use std::time::Duration;

use krita_proto::expiry::{TtlError, check_lease_ttl, check_ttl};
use krita_proto::routing::WAIT_MS_MAX;
use krita_proto::v1;
use krita_proto::v1::expiry::Expiry;

use super::error::RestError;
use super::query::Query;

/// The regular expression for a duration in the OpenAPI document.
pub(super) const DURATION_PATTERN: &str = r"^[0-9]+(\.[0-9]+)?((ms|s|m|h|d)([0-9]+(ms|s|m|h|d))*)?$";

impl Query {
    /// `ttl`: the TTL of a key, in milliseconds.
    pub(crate) fn ttl_ms(&self) -> Result<Option<u64>, RestError> {
        self.text("ttl")?.map(parse_ttl).transpose()
    }

    /// `ttl`: the TTL of a lease, in milliseconds.
    pub(crate) fn lease_ttl_ms(&self) -> Result<u64, RestError> {
        let missing =
            || RestError::invalid("the ttl query parameter is required: pass a duration such as 10s");
        let text = self.text("ttl")?.ok_or_else(missing)?;
        check_lease_ttl(parse_ms("ttl", text)?).map(u64::from).map_err(|error| invalid_ttl(text, error))
    }

    /// `wait`: how long a long poll waits, in milliseconds.
    pub(crate) fn wait_ms(&self) -> Result<Option<u32>, RestError> {
        let Some(text) = self.text("wait")? else { return Ok(None) };
        match u32::try_from(parse_ms("wait", text)?) {
            Ok(wait_ms @ 0..=WAIT_MS_MAX) => Ok(Some(wait_ms)),
            Ok(_) | Err(_) => Err(RestError::invalid(format!(
                "wait must be at most {} seconds, not {text:?}; to wait longer, repeat the request",
                WAIT_MS_MAX / 1_000
            ))),
        }
    }
}

/// Parses and validates the TTL of a key. Returns milliseconds.
pub(super) fn parse_ttl(text: &str) -> Result<u64, RestError> {
    check_ttl(parse_ms("ttl", text)?).map_err(|error| invalid_ttl(text, error))
}

/// The expiry of a put, from its options `ttl` and `keep_ttl`. `None`: it is a plain put.
pub(super) fn expiry(ttl_ms: Option<u64>, keep_ttl: Option<bool>) -> Result<Option<v1::Expiry>, RestError> {
    let expiry = match (ttl_ms, keep_ttl) {
        (Some(_), Some(true)) => return Err(RestError::invalid("ttl cannot be combined with keep_ttl")),
        (Some(ttl_ms), _) => Expiry::TtlMs(ttl_ms),
        (None, Some(true)) => Expiry::KeepTtl(true),
        (None, _) => return Ok(None),
    };
    Ok(Some(v1::Expiry { expiry: Some(expiry) }))
}

/// Requires that a touch has exactly one of its options `ttl` and `persist`.
pub(super) fn check_touch(touch: v1::OperationTouch) -> Result<v1::OperationTouch, RestError> {
    match (touch.ttl_ms, touch.persist) {
        (Some(_), true) => Err(RestError::invalid("ttl cannot be combined with persist")),
        (None, false) => Err(RestError::invalid("a touch requires ttl, or persist to remove the deadline")),
        (Some(_), false) | (None, true) => Ok(touch),
    }
}

/// Parses a duration into milliseconds, rounded up. An overflow saturates, so that the caller's error message can name
/// the caller's own limit.
pub(super) fn parse_ms(name: &str, text: &str) -> Result<u64, RestError> {
    let invalid = |rule: &str| RestError::invalid(format!("{name} must {rule}, not {text:?}"));
    let malformed = || invalid("be a number of seconds, or a duration such as 500ms or 1h30m");
    if text.starts_with('-') {
        return Err(invalid("be positive"));
    }
    let duration = match text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') {
        true => Duration::try_from_secs_f64(text.parse().map_err(|_| malformed())?).unwrap_or(Duration::MAX),
        false => humantime::parse_duration(text).map_err(|_| malformed())?,
    };
    Ok(u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX))
}

fn invalid_ttl(text: &str, error: TtlError) -> RestError {
    RestError::invalid(format!("invalid ttl {text:?}: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttl_is_parsed_as_plain_seconds_or_with_units() {
        let parsed =
            ["60", "0.1", "0.0001", "500ms", "1.5s", "1h30m", "7d"].map(|text| parse_ttl(text).unwrap());
        assert_eq!(parsed, [60_000, 100, 1, 500, 1_500, 5_400_000, 604_800_000]);
    }

    #[test]
    fn error_for_an_invalid_ttl_gives_the_reason() {
        for (texts, reason) in [
            (&["0", "0s", "0.0"][..], "at least 1 ms"),
            (&["-1", "-5m"], "must be positive"),
            (&["1798272000", "31years", "99999999999999999999999999"], "not a point in time"),
            (&["", ".", "1.2.3", "soon", "5x", "1e3", "inf", "NaN"], "a duration such as"),
        ] {
            for text in texts {
                let message = parse_ttl(text).unwrap_err().failure.message;
                assert!(message.contains(reason), "{text}: {message}");
            }
        }
    }
}
