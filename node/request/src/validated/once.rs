//! Applies a transaction once for an application's idempotency key.
//!
//! Decoding turns `OperationOnce` into a put that creates a *marker*, so the shards and the log know nothing of it. The
//! marker is an ordinary key, which permissions, backups and erasure cover like any other. It holds the request's
//! digest, and then a space and the result, if any. If the transaction fails, its coordinator reads the marker.
//!
//! The records of retry keys cannot serve here: they bind one exact commit, and each run of an application's
//! transaction sends another. Markers are stored, so the digest of a request must never change.

use std::collections::BTreeMap;

use bytes::Bytes;
use krita_json::{RawJson, deserialize};
use krita_node_failure::Failure;
use krita_proto::error::ErrorCode;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Kind;
use prost::Message as _;
use ring::digest::{SHA256, digest};

use crate::validated::transaction::Transaction;

const RESULT_BYTES_MAX: usize = 64 << 10;

/// The marker of release 0.4.0 and earlier, which matches every request.
const NO_DIGEST: &[u8] = b"1";

/// A larger request, or a more deeply nested value, is compared as bytes. Each level of nesting parses its text again,
/// so together they bound the time for which a digest occupies the core.
const CANONICAL_BYTES_MAX: usize = 256 << 10;
const DEPTH_MAX: usize = 32;

/// What remains of an `OperationOnce` after decoding.
#[derive(Clone, Copy, Debug)]
pub struct Once {
    /// The position of the marker's put or check in the request.
    pub position: usize,
    digest: [u8; 32],
}

impl Once {
    /// Validates the message's `once`, and replaces it with an operation on its marker.
    pub(super) fn take(message: &mut v1::Transact) -> Result<Option<Self>, Failure> {
        let Some(once) = message.once.take() else { return Ok(None) };
        if [&once.request, &once.result].iter().any(|json| !json.is_empty() && RawJson::parse(json).is_err())
        {
            return Err(Failure::invalid("the request and the result of once must be JSON"));
        }
        if once.result.len() > RESULT_BYTES_MAX {
            return Err(Failure::invalid("the result of a request must have at most 64 KiB as JSON"));
        }
        if once.check_only && message.operations.len() > 1 {
            return Err(Failure::invalid("once with check_only must be the only operation"));
        }
        if once.writes.iter().any(|it| it.operation.is_none() || !once.request.is_empty()) {
            return Err(Failure::invalid("the writes of once must have no request, and no spread add"));
        }
        let described = match (&once.request[..], &once.writes[..]) {
            ([], []) => {
                let all = message.operations.iter().enumerate();
                let others = all.filter(|(at, _)| *at != once.position as usize).map(|(_, it)| it);
                describe_writes(others, &message.spread_adds)
            }
            ([], writes) => describe_writes(writes.iter(), &[]),
            (request, _) => [b"r".as_slice(), &spell(request, request.len())[..]].concat(),
        };
        let digest: [u8; 32] = digest(&SHA256, &described).as_ref().try_into().expect("SHA-256 has 32 bytes");
        let taken = Self { position: once.position as usize, digest };
        let separator: &[u8] = if once.result.is_empty() { b"" } else { b" " };
        let marker = [taken.hex().as_bytes(), separator, &once.result[..]].concat();
        *once.place_in(&mut message.operations).map_err(Failure::invalid)? = once.to_operation(marker.into());
        Ok(Some(taken))
    }

    /// The response to this request if its marker exists.
    pub fn repeated(&self, marker: &[u8], version: u64) -> Failure {
        let result = match marker.strip_prefix(self.hex().as_bytes()) {
            Some(rest) => rest.strip_prefix(b" "),
            None if marker == NO_DIGEST => None,
            None => {
                let message =
                    "cannot apply the request: its idempotency key was used for a different request";
                return Failure::new(ErrorCode::KeyReused, message);
            }
        };
        let result_json = result.map(|json| String::from_utf8_lossy(json).into());
        let message = "a request with this idempotency key has already committed";
        Failure { current_version: version, result_json, ..Failure::new(ErrorCode::AlreadyApplied, message) }
    }

    fn hex(&self) -> String {
        self.digest.iter().fold(String::new(), |hex, byte| format!("{hex}{byte:02x}"))
    }
}

impl Transaction {
    /// The transaction's `once`, and the key of its marker.
    pub fn marker(&self) -> Option<(&Once, &Bytes)> {
        let once = self.once.as_ref()?;
        Some((once, &self.operation_at(once.position).expect("decoding has added the operation").key))
    }
}

/// Encodes writes with their conditions and bounds. It leaves out what a repeat computes again: the checks of what it
/// has read, deadlines, and the ids and schedules of jobs.
fn describe_writes<'a>(
    operations: impl Iterator<Item = &'a v1::Operation>,
    spread_adds: &[v1::OperationAddSpread],
) -> Vec<u8> {
    let writes = operations.filter(|it| !matches!(it.operation, Some(Kind::Check(_) | Kind::CheckRange(_))));
    let mut writes: Vec<v1::Operation> = writes.cloned().collect();
    let mut values = Vec::new();
    for kind in writes.iter_mut().filter_map(|it| it.operation.as_mut()) {
        if let Kind::PutExpiring(put) = kind
            && matches!(put.expiry, Some(v1::Expiry { expiry: Some(v1::expiry::Expiry::AtMs(_)) }))
        {
            let v1::OperationPutExpiring { key, value, condition, .. } = put.clone();
            *kind = Kind::Put(v1::OperationPut { key, value, condition });
        }
        match kind {
            Kind::Put(put) => values.push(&mut put.value),
            Kind::PutExpiring(put) => values.push(&mut put.value),
            Kind::Patch(patch) => values.push(&mut patch.patch),
            Kind::PatchExtended(patch) => {
                // The condition already shows whether the patch may create its key.
                patch.create = false;
                patch.increments.sort_by_cached_key(|it| it.encode_to_vec());
                values.push(&mut patch.patch);
            }
            Kind::Send(send) => {
                (send.id, send.delay_ms) = (String::new(), 0);
                values.push(&mut send.body);
            }
            Kind::Add(add) => add.return_value = false,
            Kind::Delete(_)
            | Kind::Get(_)
            | Kind::Check(_)
            | Kind::CheckRange(_)
            | Kind::Touch(_)
            | Kind::Renew(_)
            | Kind::Ack(_)
            | Kind::Nack(_)
            | Kind::Extend(_) => {}
        }
    }
    let request_bytes: usize = values.iter().map(|value| value.len()).sum();
    for value in values {
        *value = spell(value, request_bytes).into();
    }
    let described =
        v1::Transact { operations: writes, spread_adds: spread_adds.to_vec(), ..Default::default() };
    [b"w".as_slice(), &described.encode_to_vec()[..]].concat()
}

/// Spells a value of a request. The first byte keeps canonical JSON apart from other bytes.
fn spell(value: &[u8], request_bytes: usize) -> Vec<u8> {
    let json = (request_bytes <= CANONICAL_BYTES_MAX).then(|| canonical(RawJson::parse(value).ok()?, 0));
    match json.flatten() {
        Some(json) => format!("j{json}").into_bytes(),
        None => [b"b".as_slice(), value].concat(),
    }
}

/// Spells equal JSON values alike, whatever their escapes, their order of members and their notation of numbers.
fn canonical(json: RawJson<'_>, depth: usize) -> Option<String> {
    let text = json.as_str();
    let quoted = |string: &str| format!("s{}:{string}", string.len());
    Some(match text.bytes().next().filter(|_| depth <= DEPTH_MAX)? {
        b'{' => {
            let members: BTreeMap<String, RawJson<'_>> = deserialize(text.as_bytes()).ok()?;
            let members =
                members.iter().map(|(name, value)| Some(quoted(name) + &canonical(*value, depth + 1)?));
            format!("{{{}}}", members.collect::<Option<String>>()?)
        }
        b'[' => {
            let items: Vec<RawJson<'_>> = deserialize(text.as_bytes()).ok()?;
            format!("[{}]", items.iter().map(|item| canonical(*item, depth + 1)).collect::<Option<String>>()?)
        }
        b'"' => quoted(&deserialize::<String>(text.as_bytes()).ok()?),
        b't' | b'f' | b'n' => text.to_owned(),
        first => {
            let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
            let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
            let all = format!("{whole}{fraction}");
            let digits = all.trim_start_matches(['-', '0']);
            let exponent =
                i64::from(exponent.parse::<i32>().ok()?) + digits.len() as i64 - fraction.len() as i64;
            match digits.trim_end_matches('0') {
                "" => "+e0;".to_owned(),
                digits => format!("{}{digits}e{exponent};", if first == b'-' { '-' } else { '+' }),
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Decodes `once` ahead of `others`, and returns it with the marker's value.
    fn take(once: v1::OperationOnce, others: &[Kind]) -> Result<(Once, Bytes), Failure> {
        let kinds = std::iter::once(None).chain(others.iter().cloned().map(Some));
        let operations = kinds.map(|operation| v1::Operation { operation }).collect();
        let mut message = v1::Transact { operations, once: Some(Box::new(once)), ..Default::default() };
        let once = Once::take(&mut message)?.unwrap();
        let Some(Kind::PutExpiring(put)) = message.operations.remove(0).operation else {
            panic!("not a put")
        };
        Ok((once, put.value))
    }

    fn of_request(request: &'static str) -> v1::OperationOnce {
        v1::OperationOnce { request: request.into(), ..Default::default() }
    }

    fn marker_of(writes: &[Kind]) -> Bytes {
        take(v1::OperationOnce::default(), writes).unwrap().1
    }

    fn add(at_least: Option<i64>, return_value: bool) -> Kind {
        Kind::Add(v1::OperationAdd {
            key: "n".into(),
            delta: -1,
            at_least,
            return_value,
            ..Default::default()
        })
    }

    #[test]
    fn equal_json_has_one_digest_which_never_changes() {
        let marker = |request| take(of_request(request), &[]).unwrap().1;
        assert_eq!(
            marker(r#"{"b": [1.50, -0, 1e3], "a": "\u00e9"}"#),
            "d095d600c23e9b1960d67bc95a16693018f1d3e31d1b15cdba14361917efe6f6"
        );
        assert_eq!(
            marker(r#"{"a":"é","b":[15e-1,0,1000]}"#),
            "d095d600c23e9b1960d67bc95a16693018f1d3e31d1b15cdba14361917efe6f6"
        );
        let distinct = ["", "null", "1", "-1", "10", "\"1\"", "[1]", "9007199254740992", "9007199254740993"];
        assert_eq!(BTreeSet::from(distinct.map(marker)).len(), distinct.len());
        assert_eq!(
            marker_of(&[add(None, false)]),
            "807c81d9fe229293fad9f2c3f586b8c766c9a5127dd8dab896ea8c4c8569e6c0"
        );
    }

    #[test]
    fn writes_count_with_their_conditions_and_bounds() {
        let put = |value: &'static str, version: Option<u64>| {
            let condition = version.map(v1::condition::Condition::IfVersion);
            let condition = condition.map(|it| v1::Condition { condition: Some(it) });
            Kind::Put(v1::OperationPut { key: "n".into(), value: value.into(), condition })
        };
        let distinct =
            [put("1", None), put("1", Some(0)), put("j+1e1;", None), add(None, false), add(Some(0), false)];
        assert_eq!(BTreeSet::from_iter(distinct.chunks(1).map(marker_of)).len(), distinct.len());

        let check = Kind::Check(v1::OperationCheck { key: "lock".into(), condition: None });
        assert_eq!(marker_of(&[put("1.0", None), check]), marker_of(&[put("1", None)]));
        let send = |id: &str, delay_ms| {
            Kind::Send(v1::OperationSend { id: id.into(), delay_ms, ..Default::default() })
        };
        assert_eq!(marker_of(&[send("a", 1)]), marker_of(&[send("b", 2)]));
        let writes = vec![v1::Operation { operation: Some(add(Some(0), true)) }];
        let standing_for_add = take(v1::OperationOnce { writes, ..Default::default() }, &[put("4", Some(7))]);
        assert_eq!(standing_for_add.unwrap().1, marker_of(&[add(Some(0), false)]));
    }

    #[test]
    fn only_the_same_request_gets_the_result() {
        let (once, marker) =
            take(v1::OperationOnce { result: "[1, 2]".into(), ..of_request("1") }, &[]).unwrap();
        let answer = |once: Once, marker: &[u8]| {
            let Failure { code, current_version, result_json, .. } = once.repeated(marker, 7);
            (code, current_version, result_json)
        };
        assert_eq!(answer(once, &marker), (ErrorCode::AlreadyApplied, 7, Some("[1, 2]".into())));
        assert_eq!(answer(once, NO_DIGEST), (ErrorCode::AlreadyApplied, 7, None));
        assert_eq!(answer(take(of_request("2"), &[]).unwrap().0, &marker), (ErrorCode::KeyReused, 0, None));
    }

    #[test]
    fn invalid_once_is_rejected() {
        let writes = vec![v1::Operation { operation: Some(add(None, false)) }];
        for once in [
            of_request("{"),
            v1::OperationOnce { result: "1".repeat(RESULT_BYTES_MAX + 1).into(), ..Default::default() },
            v1::OperationOnce { check_only: true, ..Default::default() },
            v1::OperationOnce { position: 1, ..Default::default() },
            v1::OperationOnce { position: 2, ..Default::default() },
            v1::OperationOnce { writes, ..of_request("1") },
        ] {
            assert_eq!(take(once, &[add(None, false)]).unwrap_err().code, ErrorCode::InvalidArgument);
        }
    }
}
