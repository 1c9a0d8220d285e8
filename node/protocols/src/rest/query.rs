//! Parses the URL of a request: the key in its path, and its query parameters. Percent-decoding is strict. An unknown
//! or repeated parameter is an error, so that a misspelled one is never ignored.

use std::borrow::Cow;
use std::fmt::Display;
use std::str::FromStr;

use base64::Engine as _;
use base64::alphabet;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use bytes::Bytes;
use krita_proto::keys::prefix_end;
use krita_proto::routing::{KEY_BYTES_MAX, TIMEOUT_MS_MAX};
use krita_proto::v1;
use percent_encoding::percent_decode_str;

use super::error::RestError;
use super::routes::{Kind, Location, Operation};

/// Base64 for URLs (RFC 4648, section 5), written without padding and read with or without.
pub(crate) const BASE64_URL: GeneralPurpose = GeneralPurpose::new(
    &alphabet::URL_SAFE,
    GeneralPurposeConfig::new()
        .with_encode_padding(false)
        .with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// How keys are encoded in a URL.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum KeyEncoding {
    /// The key's own bytes, percent-encoded where necessary.
    Plain,
    /// Base64 for URLs, so that no proxy, shell or library can alter the key's bytes.
    Base64Url,
}

impl KeyEncoding {
    /// Decodes a key from `bytes`, which are already percent-decoded. `what` names the key in an error.
    pub(crate) fn decode(self, bytes: Vec<u8>, what: &str) -> Result<Bytes, RestError> {
        match self {
            Self::Plain => Ok(Bytes::from(bytes)),
            Self::Base64Url => BASE64_URL
                .decode(bytes)
                .map(Bytes::from)
                .map_err(|error| RestError::invalid(format!("{what} is not valid base64url: {error}"))),
        }
    }
}

/// The parameters of a URL's query string. Each is one that the operation accepts, and occurs only once.
#[derive(Debug)]
pub(crate) struct Query {
    parameters: Vec<(String, Vec<u8>)>,
}

impl Query {
    /// Parses a query string, and validates its names against the operation's parameters.
    pub(crate) fn parse(text: Option<&str>, operation: &Operation) -> Result<Self, RestError> {
        let mut parameters: Vec<(String, Vec<u8>)> = Vec::new();
        for pair in text.unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let name = String::from_utf8(percent_decode(name, Plus::IsSpace)?)
                .map_err(|_| RestError::invalid("the name of a query parameter must be UTF-8"))?;
            let known = operation.parameters.iter().filter(|parameter| parameter.location == Location::Query);
            if !known.clone().any(|parameter| parameter.name == name) {
                let names: Vec<&str> = known.map(|parameter| parameter.name).collect();
                let known = match names.is_empty() {
                    true => "this endpoint has no query parameters".to_owned(),
                    false => format!("expected one of: {}", names.join(", ")),
                };
                let advice = match operation.has_header("If-Match") {
                    true => "; pass a condition in the If-Match or If-None-Match header",
                    false => "",
                };
                return Err(RestError::invalid(format!("unknown query parameter {name:?}; {known}{advice}")));
            }
            // `?all=$ALL` with an unset variable must not mean true.
            let is_switch = || known.clone().any(|it| it.name == name && matches!(it.kind, Kind::Switch));
            if value.is_empty() && pair.ends_with('=') && is_switch() {
                return Err(RestError::invalid(format!("{name} must be true or false, not empty")));
            }
            if parameters.iter().any(|(given, _)| *given == name) {
                return Err(RestError::invalid(format!("the query parameter {name} must not be repeated")));
            }
            parameters.push((name, percent_decode(value, Plus::IsSpace)?));
        }
        Ok(Self { parameters })
    }

    /// A parameter's bytes.
    pub(crate) fn bytes(&self, name: &str) -> Option<&[u8]> {
        self.parameters.iter().find(|(given, _)| given == name).map(|(_, value)| &value[..])
    }

    /// A parameter's text.
    pub(crate) fn text(&self, name: &str) -> Result<Option<&str>, RestError> {
        let Some(bytes) = self.bytes(name) else { return Ok(None) };
        let text = std::str::from_utf8(bytes);
        text.map(Some).map_err(|_| RestError::invalid(format!("the query parameter {name} must be UTF-8")))
    }

    /// Whether a boolean parameter is set, as `?name=true` or just `?name`.
    pub(crate) fn switch(&self, name: &str) -> Result<bool, RestError> {
        match self.text(name)? {
            None | Some("false") => Ok(false),
            Some("true" | "") => Ok(true),
            Some(other) => Err(RestError::invalid(format!("{name} must be true or false, not {other:?}"))),
        }
    }

    /// An integer parameter, which must be within `min..=max`.
    pub(crate) fn number<N>(&self, name: &str, min: N, max: N) -> Result<Option<N>, RestError>
    where
        N: FromStr + PartialOrd + Display + Copy,
    {
        let Some(text) = self.text(name)? else { return Ok(None) };
        match decimal::<N>(text).filter(|number| (min..=max).contains(number)) {
            Some(number) => Ok(Some(number)),
            None => Err(RestError::invalid(format!(
                "{name} must be an integer from {min} to {max}, not {text:?}"
            ))),
        }
    }

    /// `timeout_ms`, or 0 for the node's default if it is omitted. An explicit 0 is rejected.
    pub(crate) fn timeout_ms(&self) -> Result<u32, RestError> {
        Ok(self.number("timeout_ms", 1, TIMEOUT_MS_MAX)?.unwrap_or(0))
    }

    /// `key_encoding`: how keys are encoded in this URL.
    pub(crate) fn key_encoding(&self) -> Result<KeyEncoding, RestError> {
        match self.text("key_encoding")? {
            None | Some("plain") => Ok(KeyEncoding::Plain),
            Some("base64url") => Ok(KeyEncoding::Base64Url),
            Some(other) => {
                Err(RestError::invalid(format!("key_encoding must be plain or base64url, not {other:?}")))
            }
        }
    }

    /// A parameter that holds a key or a prefix, decoded according to `key_encoding`.
    pub(crate) fn key(&self, name: &str) -> Result<Option<Bytes>, RestError> {
        let encoding = self.key_encoding()?;
        self.bytes(name).map(|bytes| encoding.decode(bytes.to_vec(), name)).transpose()
    }

    /// Returns the bounds of the key range that the parameters `prefix`, `start` and `end` select together. An empty
    /// end means unbounded.
    pub(crate) fn range(&self) -> Result<(Bytes, Bytes), RestError> {
        let bound = |name| match self.key(name)?.unwrap_or_default() {
            // A bound may be one byte longer than a key, because a key's successor is the key plus a zero byte.
            key if key.len() > KEY_BYTES_MAX + 1 => {
                Err(RestError::invalid(format!("{name} is longer than the maximum key length")))
            }
            key => Ok(key),
        };
        let (prefix, start, end) = (bound("prefix")?, bound("start")?, bound("end")?);
        let end = [end, prefix_end(&prefix)].into_iter().filter(|end| !end.is_empty()).min();
        Ok((start.max(prefix), end.unwrap_or_default()))
    }

    /// `consistency`: the consistency level of a read.
    pub(crate) fn consistency(&self) -> Result<v1::Consistency, RestError> {
        match self.text("consistency")? {
            None | Some("linearizable") => Ok(v1::Consistency::Linearizable),
            Some("available") => Ok(v1::Consistency::Available),
            Some("any") => Ok(v1::Consistency::Any),
            Some("per_key") => Ok(v1::Consistency::PerKey),
            Some(other) => Err(RestError::invalid(format!(
                "consistency must be linearizable, per_key, available or any, not {other:?}"
            ))),
        }
    }
}

/// Parses a decimal number without a sign.
pub(super) fn decimal<N: FromStr>(text: &str) -> Option<N> {
    text.parse().ok().filter(|_| text.bytes().all(|byte| byte.is_ascii_digit()))
}

/// What `+` means: a space in a query, and a plus sign in a path.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Plus {
    IsSpace,
    IsItself,
}

/// Decodes `%41` to `A`. A percent sign without two hexadecimal digits is an error.
pub(crate) fn percent_decode(text: &str, plus: Plus) -> Result<Vec<u8>, RestError> {
    // Validate the escapes first: the decoding library would pass a malformed one through, and the request would then
    // use a different key.
    let is_escape =
        |rest: &[u8]| rest.get(..2).is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit));
    if !text.as_bytes().split(|byte| *byte == b'%').skip(1).all(is_escape) {
        return Err(RestError::invalid(
            "invalid percent-encoding: % must be followed by two hexadecimal digits",
        ));
    }
    let decode = |text: &str| Cow::from(percent_decode_str(text)).into_owned();
    let has_spaces = plus == Plus::IsSpace && text.contains('+');
    Ok(if has_spaces { decode(&text.replace('+', " ")) } else { decode(text) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rest::route_table::operation_of;

    fn parse(text: &str) -> Result<Query, RestError> {
        Query::parse(Some(text), operation_of("scan"))
    }

    fn message<T: std::fmt::Debug>(result: Result<T, RestError>) -> String {
        result.expect_err("the query must be rejected").failure.message
    }

    #[test]
    fn percent_decoding_is_strict() {
        assert_eq!(percent_decode("a%2Fb%00%ff+", Plus::IsItself).unwrap(), b"a/b\0\xff+");
        assert_eq!(percent_decode("a+b%2B", Plus::IsSpace).unwrap(), b"a b+");
        for bad in ["%", "%4", "%g0", "%+1", "%%41"] {
            assert!(percent_decode(bad, Plus::IsItself).is_err(), "{bad}");
        }
    }

    #[test]
    fn unknown_repeated_and_malformed_parameters_are_rejected() {
        let query = parse("prefix=a%20b&limit=10&keys_only&timeout_ms=600000&").unwrap();
        assert_eq!(query.key("prefix").unwrap().as_deref(), Some(&b"a b"[..]));
        assert_eq!(query.number("limit", 1, 100).unwrap(), Some(10));
        assert!(query.switch("keys_only").unwrap());
        assert_eq!(query.timeout_ms().unwrap(), 600_000);
        assert!(message(parse("prefx=a")).contains("expected one of: prefix"));
        assert!(message(parse("prefix=a&prefix=b")).contains("repeated"));
        for bad in
            ["limit=", "limit=0", "limit=101", "limit=-1", "limit=+1", "limit=99999999999", "limit=1%00"]
        {
            assert!(parse(bad).unwrap().number("limit", 1, 100).is_err(), "{bad}");
        }
        assert!(parse("keys_only=1").unwrap().switch("keys_only").is_err());
        assert!(parse("consistency=bounded").unwrap().consistency().is_err());
        assert_eq!(parse("consistency=any").unwrap().consistency().unwrap(), v1::Consistency::Any);
        assert_eq!(parse("consistency=per_key").unwrap().consistency().unwrap(), v1::Consistency::PerKey);
    }

    #[test]
    fn keys_may_be_base64url() {
        let query = parse("key_encoding=base64url&prefix=AP8&start=AP8%3D&end=A").unwrap();
        assert_eq!(query.key("prefix").unwrap().as_deref(), Some(&b"\x00\xff"[..]));
        assert_eq!(query.key("start").unwrap().as_deref(), Some(&b"\x00\xff"[..]));
        assert!(message(query.key("end")).contains("end is not valid base64url"));
        assert!(parse("key_encoding=hex").unwrap().key_encoding().is_err());
    }
}
