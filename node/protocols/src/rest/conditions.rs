//! Parses request headers: conditions on versions, content negotiation, the body's type and encoding, and the request
//! id that deduplicates retries.

use krita_net::http::{HeaderMap, StatusCode, header};
use krita_node_request::validated::condition::VERSION_NEVER;
use krita_proto::v1;
use krita_proto::v1::condition::Condition as Kind;

use super::error::RestError;
use super::query::decimal;
use super::response::JSON;
use crate::headers::REQUEST_ID_HEADER;

/// Parses the condition of a write (RFC 9110, sections 13.1.1 and 13.1.2). A condition on a single version becomes
/// `if_version`, which every feature version supports.
pub(crate) fn write_condition(headers: &HeaderMap) -> Result<Option<v1::Condition>, RestError> {
    let ReadConditions { must_match, must_not_match } = ReadConditions::of(headers)?;
    if must_match.is_none() && must_not_match.is_none() {
        return Ok(None);
    }
    for name in ["if-match", "if-none-match"] {
        // Reject a header without a tag, which most likely comes from an unset variable. An empty If-None-Match would
        // otherwise make the write unconditional.
        let has_tag =
            headers.get_all(name).iter().any(|line| line.as_bytes().iter().any(|byte| b"*\"".contains(byte)));
        if headers.contains_key(name) && !has_tag {
            return Err(RestError::invalid(format!("the {name} header of a write must not be empty")));
        }
        // Reject a quoted `*`. It is a valid tag that matches no key, so in If-None-Match it would let the write
        // overwrite the key that the header is meant to protect.
        if headers.get_all(name).iter().any(|line| line == "\"*\"") {
            return Err(RestError::invalid(format!("the * in the {name} header must not be in quotes")));
        }
    }
    let mut excluded = match must_not_match {
        None => Vec::new(),
        Some(Tags::Versions(versions)) => versions,
        Some(Tags::Any) if must_match.is_none() => return Ok(condition(Kind::IfVersion(0))),
        Some(Tags::Any) => return Ok(condition(Kind::IfVersion(VERSION_NEVER))),
    };
    Ok(match must_match {
        None if excluded.is_empty() => None,
        None => condition(Kind::IfVersionNotIn(v1::VersionList { versions: excluded })),
        Some(Tags::Any) => {
            excluded.insert(0, 0);
            condition(Kind::IfVersionNotIn(v1::VersionList { versions: excluded }))
        }
        Some(Tags::Versions(mut versions)) => {
            versions.retain(|version| excluded.binary_search(version).is_err());
            condition(match versions[..] {
                [] => Kind::IfVersion(VERSION_NEVER),
                [version] => Kind::IfVersion(version),
                _ => Kind::IfVersionIn(v1::VersionList { versions }),
            })
        }
    })
}

fn condition(kind: Kind) -> Option<v1::Condition> {
    Some(v1::Condition { condition: Some(kind) })
}

/// The result of evaluating a read's conditions against the key's version (0 if the key does not exist).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReadVerdict {
    /// Send the normal response.
    Proceed,
    /// 304: the client already has this version.
    NotModified,
    /// 412: the client requires another version.
    Failed,
}

/// The conditions of a read (RFC 9110, sections 13.1.1 and 13.1.2).
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(crate) struct ReadConditions {
    must_match: Option<Tags>,
    must_not_match: Option<Tags>,
}

/// The entity tags of a header. Tags that are not versions can match nothing, so they are dropped.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Tags {
    Any,
    /// The versions, sorted and distinct, so that equal lists have the same digest under an idempotency key.
    Versions(Vec<u64>),
}

/// How tags are compared (RFC 9110, section 8.8.3.2).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Comparison {
    /// A weak tag matches nothing.
    Strong,
    /// A weak tag matches like a strong one. Proxies that compress responses make tags weak.
    Weak,
}

impl Tags {
    /// Parses all lines of a header. `None`: the header is absent.
    fn of(headers: &HeaderMap, name: &str, comparison: Comparison) -> Result<Option<Self>, RestError> {
        if !headers.contains_key(name) {
            return Ok(None);
        }
        let lines: Vec<&[u8]> = headers.get_all(name).iter().map(|line| line.as_bytes()).collect();
        if lines.iter().all(|line| line.trim_ascii() == b"*") {
            return Ok(Some(Self::Any));
        }
        let mut versions = Vec::new();
        for line in lines {
            read_tags(line, comparison, &mut versions).ok_or_else(|| {
                RestError::invalid(format!("the {name} header must be * or a list of quoted entity tags"))
            })?;
        }
        versions.sort_unstable();
        versions.dedup();
        Ok(Some(Self::Versions(versions)))
    }

    fn match_version(&self, version: u64) -> bool {
        match self {
            Self::Any => version != 0,
            Self::Versions(versions) => version != 0 && versions.contains(&version),
        }
    }
}

/// Appends the versions in a list of entity tags. `None`: the list is malformed. A tag may contain commas, and a list
/// element may be empty.
fn read_tags(mut rest: &[u8], comparison: Comparison, versions: &mut Vec<u64>) -> Option<()> {
    loop {
        rest = rest.trim_ascii_start();
        if let Some(after_comma) = rest.strip_prefix(b",") {
            rest = after_comma;
            continue;
        }
        if rest.is_empty() {
            return Some(());
        }
        let weak = rest.strip_prefix(b"W/");
        let quoted = weak.unwrap_or(rest).strip_prefix(b"\"")?;
        let end = quoted.iter().position(|byte| *byte == b'"')?;
        rest = quoted[end + 1..].trim_ascii_start();
        if !(rest.is_empty() || rest.starts_with(b",")) {
            return None;
        }
        // Tags are compared as strings, so a tag with a leading zero matches no version.
        let text = std::str::from_utf8(&quoted[..end]).ok().filter(|text| !text.starts_with('0'));
        if weak.is_none() || comparison == Comparison::Weak {
            versions.extend(text.and_then(decimal::<u64>));
        }
    }
}

impl ReadConditions {
    /// Parses `If-Match` and `If-None-Match`.
    pub(crate) fn of(headers: &HeaderMap) -> Result<Self, RestError> {
        Ok(Self {
            must_match: Tags::of(headers, "if-match", Comparison::Strong)?,
            must_not_match: Tags::of(headers, "if-none-match", Comparison::Weak)?,
        })
    }

    /// Evaluates the conditions in the order of RFC 9110, section 13.2.2.
    pub(crate) fn evaluate(&self, version: u64) -> ReadVerdict {
        if self.must_match.as_ref().is_some_and(|tags| !tags.match_version(version)) {
            return ReadVerdict::Failed;
        }
        if self.must_not_match.as_ref().is_some_and(|tags| tags.match_version(version)) {
            return ReadVerdict::NotModified;
        }
        ReadVerdict::Proceed
    }
}

/// The text of a header that must not be repeated.
fn single<'a>(headers: &'a HeaderMap, name: &str) -> Result<Option<&'a str>, RestError> {
    let mut values = headers.get_all(name).iter();
    let Some(value) = values.next() else { return Ok(None) };
    if values.next().is_some() {
        return Err(RestError::invalid(format!("the {name} header must not be repeated")));
    }
    let text =
        value.to_str().map_err(|_| RestError::invalid(format!("the {name} header must be ASCII text")))?;
    Ok(Some(text.trim()))
}

/// Parses the request id of a write, which deduplicates its retries. It has the fields of the native protocol:
/// `session=1f00aa…, sequence=1, lowest_unacknowledged=1, register_until_ms=1700000000000`. The session is hexadecimal.
/// The last two fields are optional, and default to 1 and 0.
pub(crate) fn request_id(headers: &HeaderMap) -> Result<Option<v1::RequestId>, RestError> {
    parse_request_id(headers)?.map(|id| id.check(false)).transpose()
}

/// A request id, and whether it has `anchored=true`.
pub(crate) struct ParsedRequestId(v1::RequestId, bool);

impl ParsedRequestId {
    /// Only the anchor's shard records a batch, so a settle without the anchor would report it as not applied.
    pub(crate) fn check(self, has_anchor: bool) -> Result<v1::RequestId, RestError> {
        match (self.1, has_anchor) {
            (true, false) => Err(RestError::invalid(
                "a Krita-Request-Id with anchored=true requires the anchor_key of its atomic batch",
            )),
            (false, true) => Err(RestError::invalid(
                "the Krita-Request-Id of a request with anchor_key must have anchored=true",
            )),
            (true, true) | (false, false) => Ok(self.0),
        }
    }
}

/// Like [`request_id`], for a request that may have an anchor key.
pub(crate) fn parse_request_id(headers: &HeaderMap) -> Result<Option<ParsedRequestId>, RestError> {
    let Some(text) = single(headers, REQUEST_ID_HEADER)? else { return Ok(None) };
    let mut is_anchored = false;
    let mut id = v1::RequestId { lowest_unacknowledged: 1, ..Default::default() };
    let mut given: Vec<&str> = Vec::new();
    for field in text.split(',') {
        let (name, value) = field.trim().split_once('=').unwrap_or((field.trim(), ""));
        if given.contains(&name) {
            return Err(RestError::invalid(format!("Krita-Request-Id has the field {name} twice")));
        }
        given.push(name);
        let number = match name {
            "session" => hexadecimal(value).map(|session| id.session = session),
            "sequence" => decimal(value).map(|sequence| id.sequence = sequence),
            "lowest_unacknowledged" => decimal(value).map(|lowest| id.lowest_unacknowledged = lowest),
            "register_until_ms" => decimal(value).map(|until| id.register_until_ms = until),
            "coordinate_by_key" | "anchored" => {
                let invalid = |_| {
                    RestError::invalid(format!(
                        "Krita-Request-Id: {name} must be true or false, not {value:?}"
                    ))
                };
                let flag = if name == "anchored" { &mut is_anchored } else { &mut id.coordinate_by_key };
                *flag = value.parse().map_err(invalid)?;
                continue;
            }
            _ => return Err(RestError::invalid(format!("Krita-Request-Id has an unknown field {name:?}"))),
        };
        if number.is_none() {
            return Err(RestError::invalid(format!(
                "Krita-Request-Id: {name} must be a number, not {value:?}"
            )));
        }
    }
    if id.session == 0 || id.sequence == 0 || id.lowest_unacknowledged == 0 {
        return Err(RestError::invalid(
            "Krita-Request-Id must have a session and a sequence, and only register_until_ms may be 0",
        ));
    }
    Ok(Some(ParsedRequestId(id, is_anchored)))
}

/// Parses a hexadecimal number of up to 64 bits.
fn hexadecimal(text: &str) -> Option<u64> {
    let digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    digits.then(|| u64::from_str_radix(text, 16).ok()).flatten()
}

/// Whether a request states a preference (RFC 7240).
pub(super) fn prefers(headers: &HeaderMap, wanted: &str) -> bool {
    let lists = headers.get_all("prefer").into_iter().filter_map(|value| value.to_str().ok());
    lists.flat_map(|list| list.split([',', ';'])).any(|it| it.trim().eq_ignore_ascii_case(wanted))
}

/// Chooses the offered media type that the client prefers (RFC 9110, section 12.5.1). The first one wins a tie.
pub(crate) fn negotiate(headers: &HeaderMap, offered: &[&'static str]) -> Result<&'static str, RestError> {
    let lines = headers.get_all(header::ACCEPT).iter();
    let accepted: Vec<&str> =
        lines.filter_map(|line| line.to_str().ok()).flat_map(|line| line.split(',')).collect();
    let default = offered.first().copied().unwrap_or(JSON);
    if accepted.iter().all(|range| range.trim().is_empty()) {
        return Ok(default);
    }
    let mut best: Option<(u32, &'static str)> = None;
    for form in offered {
        let quality = quality(&accepted, form);
        if quality > best.map_or(0, |(quality, _)| quality) {
            best = Some((quality, form));
        }
    }
    best.map(|(_, form)| form).ok_or_else(|| {
        let message = format!("the Accept header must allow {}", offered.join(" or "));
        RestError::with_status(StatusCode::NOT_ACCEPTABLE, message)
    })
}

/// The client's weight for a media type, in thousandths. The most specific matching range decides.
fn quality(accepted: &[&str], form: &str) -> u32 {
    let kind = form.split('/').next().unwrap_or_default();
    let mut found = (0, 0);
    for range in accepted {
        let mut parts = range.split(';').map(str::trim);
        let name = parts.next().unwrap_or_default();
        let specificity = match name.split_once('/') {
            _ if name.eq_ignore_ascii_case(form) => 3,
            Some((range_kind, "*")) if range_kind.eq_ignore_ascii_case(kind) => 2,
            Some(("*", "*")) => 1,
            Some(_) | None => continue,
        };
        let weight = parts.find_map(|part| part.strip_prefix("q=").or_else(|| part.strip_prefix("Q=")));
        let thousandths = match weight.map(str::parse::<f32>) {
            None => 1000,
            // The cast turns NaN into 0.
            Some(Ok(weight)) => (weight.clamp(0.0, 1.0) * 1000.0) as u32,
            Some(Err(_)) => 0,
        };
        if specificity > found.0 {
            found = (specificity, thousandths);
        }
    }
    found.1
}

/// Whether the body is JSON. Parameters of the content type are ignored.
pub(crate) fn is_json(headers: &HeaderMap) -> bool {
    has_type(headers, JSON)
}

/// Whether the body has this media type, with any parameters.
pub(crate) fn has_type(headers: &HeaderMap, media_type: &str) -> bool {
    let text = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    text.split(';').next().unwrap_or_default().trim().eq_ignore_ascii_case(media_type)
}

/// Rejects a body with a `Content-Encoding`. Values are stored and returned unchanged, so the encoding would be lost.
pub(crate) fn require_no_coding(headers: &HeaderMap) -> Result<(), RestError> {
    let lines = headers.get_all(header::CONTENT_ENCODING).iter();
    let mut codings =
        lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b',')).map(<[u8]>::trim_ascii);
    codings
        .all(|coding| coding.is_empty() || coding.eq_ignore_ascii_case(b"identity"))
        .ok_or_else(RestError::coding)
}

#[cfg(test)]
mod tests {
    use krita_net::http::{HeaderName, HeaderValue};

    use super::*;
    use crate::rest::response::BYTES;

    fn headers(pairs: &[(&str, &str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            let (name, value) = (name.parse::<HeaderName>().unwrap(), value.parse::<HeaderValue>().unwrap());
            headers.append(name, value);
        }
        headers
    }

    #[test]
    fn write_conditions_follow_rfc_9110() {
        const MATCH: &str = "if-match";
        const NONE_MATCH: &str = "if-none-match";
        let list = |versions: &[u64]| v1::VersionList { versions: versions.to_vec() };
        let never = Some(Kind::IfVersion(VERSION_NEVER));
        for (pairs, expected) in [
            (&[][..], None),
            (&[(MATCH, "\"12\"")], Some(Kind::IfVersion(12))),
            (&[(MATCH, "\"12\", W/\"7\", \"other\", \"12\"")], Some(Kind::IfVersion(12))),
            (&[(MATCH, "\"12\""), (MATCH, "\"7\"")], Some(Kind::IfVersionIn(list(&[7, 12])))),
            (&[(MATCH, "*")], Some(Kind::IfVersionNotIn(list(&[0])))),
            (&[(MATCH, "*"), (MATCH, "*")], Some(Kind::IfVersionNotIn(list(&[0])))),
            (&[(MATCH, "W/\"12\"")], never.clone()),
            (&[(MATCH, "\"0\", \"+1\", \"18446744073709551616\"")], never.clone()),
            (&[(NONE_MATCH, "*")], Some(Kind::IfVersion(0))),
            (&[(NONE_MATCH, "W/\"12\", \"7\"")], Some(Kind::IfVersionNotIn(list(&[7, 12])))),
            (&[(NONE_MATCH, "\"other\"")], None),
            (&[(MATCH, "*"), (NONE_MATCH, "\"7\"")], Some(Kind::IfVersionNotIn(list(&[0, 7])))),
            (&[(MATCH, "\"7\", \"12\""), (NONE_MATCH, "W/\"7\"")], Some(Kind::IfVersion(12))),
            (&[(MATCH, "\"1\""), (NONE_MATCH, "*")], never.clone()),
            (&[(MATCH, "*"), (NONE_MATCH, "*")], never),
        ] {
            assert_eq!(write_condition(&headers(pairs)).unwrap(), expected.and_then(condition), "{pairs:?}");
        }
        for bad in
            [(MATCH, "12"), (MATCH, ""), (NONE_MATCH, " , "), (MATCH, "*, \"1\""), (NONE_MATCH, "\"*\"")]
        {
            assert!(write_condition(&headers(&[bad])).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn read_conditions_are_evaluated_against_the_version() {
        let evaluate =
            |pairs: &[(&str, &str)], version| ReadConditions::of(&headers(pairs)).unwrap().evaluate(version);
        assert_eq!(evaluate(&[], 0), ReadVerdict::Proceed);
        assert_eq!(evaluate(&[("if-none-match", "\"7\", \"8\"")], 8), ReadVerdict::NotModified);
        assert_eq!(evaluate(&[("if-none-match", "\"7\"")], 8), ReadVerdict::Proceed);
        assert_eq!(evaluate(&[("if-none-match", "*")], 0), ReadVerdict::Proceed);
        assert_eq!(evaluate(&[("if-match", "\"7\"")], 8), ReadVerdict::Failed);
        assert_eq!(evaluate(&[("if-match", "*")], 0), ReadVerdict::Failed);
        assert_eq!(evaluate(&[("if-match", "*"), ("if-none-match", "\"8\"")], 8), ReadVerdict::NotModified);
    }

    #[test]
    fn read_conditions_accept_weak_etags_and_etags_that_are_not_versions() {
        let evaluate = |pairs: &[(&str, &str)]| {
            ReadConditions::of(&headers(pairs)).map(|conditions| conditions.evaluate(12)).ok()
        };
        let none_match = |text| evaluate(&[("if-none-match", text)]);
        for (text, verdict) in [
            ("W/\"12\"", ReadVerdict::NotModified),
            ("\"a,b\" ,, W/\"12\",", ReadVerdict::NotModified),
            ("\"12-gzip\"", ReadVerdict::Proceed),
            ("\"012\"", ReadVerdict::Proceed),
            ("\"\", \"99999999999999999999\"", ReadVerdict::Proceed),
            ("", ReadVerdict::Proceed),
        ] {
            assert_eq!(none_match(text), Some(verdict), "{text}");
        }
        assert_eq!(
            evaluate(&[("if-none-match", "\"1\""), ("if-none-match", "\"12\"")]),
            none_match("W/\"12\"")
        );
        assert_eq!(evaluate(&[("if-match", "\"a\", \"12\"")]), Some(ReadVerdict::Proceed));
        for other in ["W/\"12\"", "\"12-gzip\"", ""] {
            assert_eq!(evaluate(&[("if-match", other)]), Some(ReadVerdict::Failed), "{other}");
        }
        for bad in ["12", "\"12", "w/\"12\"", "\"1\" \"12\"", "*, \"12\"", "12\""] {
            assert_eq!(none_match(bad), None, "{bad}");
        }
    }

    #[test]
    fn content_encoding_is_rejected() {
        let status = |pairs: &[(&str, &str)]| {
            require_no_coding(&headers(pairs)).map_err(|error| error.response().status().as_u16())
        };
        for plain in [&[][..], &[("content-encoding", "Identity")], &[("content-encoding", "")]] {
            assert_eq!(status(plain), Ok(()), "{plain:?}");
        }
        for coded in ["gzip", "identity, br", "aws-chunked"] {
            assert_eq!(status(&[("content-encoding", coded)]), Err(415), "{coded}");
        }
        assert_eq!(status(&[("content-encoding", "identity"), ("content-encoding", "gzip")]), Err(415));
    }

    #[test]
    fn malformed_request_ids_are_rejected() {
        let id = |text: &str| request_id(&headers(&[(REQUEST_ID_HEADER, text)]));
        let expected = v1::RequestId {
            session: 0x1f,
            sequence: 2,
            lowest_unacknowledged: 1,
            register_until_ms: 9,
            ..Default::default()
        };
        assert_eq!(id("session=1F, sequence=2,register_until_ms=9").unwrap(), Some(expected));
        assert_eq!(request_id(&headers(&[])).unwrap(), None);
        for bad in [
            "",
            "session=1",
            "sequence=1",
            "session=0, sequence=1",
            "session=1, sequence=0",
            "session=1, sequence=1, session=2",
            "session=1, sequence=1, lowest_unacknowledged=0",
            "session=x, sequence=1",
            "session=12345678901234567, sequence=1",
            "session=1, sequence=1, colour=blue",
        ] {
            assert!(id(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn preferred_media_type_is_chosen() {
        let choose = |accept: &str| negotiate(&headers(&[("accept", accept)]), &[BYTES, JSON]).ok();
        assert_eq!(negotiate(&headers(&[]), &[BYTES, JSON]).ok(), Some(BYTES));
        assert_eq!(choose("*/*"), Some(BYTES));
        assert_eq!(choose("application/json"), Some(JSON));
        assert_eq!(choose("application/json;q=0.5, */*;q=0.9"), Some(BYTES));
        assert_eq!(choose("application/octet-stream;q=0, */*"), Some(JSON));
        assert_eq!(choose("Application/*"), Some(BYTES));
        assert_eq!(choose("text/html"), None);
        assert_eq!(choose("application/json;q=x"), None);
        assert!(is_json(&headers(&[("content-type", "Application/JSON; charset=utf-8")])));
        assert!(!is_json(&headers(&[("content-type", "application/jsonl")])));
    }
}
