//! Writing many keys: piece by piece, each tried again while nodes come and go.

use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use krita_proto::feature::Feature;
use kritaclient::blocking::Client;
use kritaclient::{Error, Expiry, Operation, OperationOutcome};

use crate::connection::OnTimeout;
use crate::data::write::Settled;

/// A piece has at most so many keys, and not much more than so many bytes.
pub(crate) const PIECE_KEYS: usize = 4_096;
pub(crate) const PIECE_BYTES: usize = 8 * 1024 * 1024;

/// How often a piece is tried; each time has the whole time-out.
const ATTEMPTS: usize = 5;

/// The expiry for a deadline in milliseconds since 1970, as files store it; 0 = none.
pub(crate) fn expiry_at(deadline_ms: u64) -> Expiry {
    match deadline_ms {
        0 => Expiry::Never,
        _ => Expiry::At(UNIX_EPOCH + Duration::from_millis(deadline_ms)),
    }
}

/// Puts every pair, or gives the error that is left.
pub(crate) fn put(
    client: &Client,
    pairs: Vec<(Bytes, Bytes, Expiry)>,
    on_timeout: OnTimeout,
) -> Result<(), Error> {
    let send =
        |pairs| client.put_many_expiring(pairs).into_iter().map(|result| result.map(|_| true)).collect();
    write(pairs, on_timeout, send, |errors| settle(client, errors), || settles(client))
        .left
        .map_or(Ok(()), Err)
}

/// Removes every key that is there, and counts them. A key whose removal had to be settled counts as one that was.
pub(crate) fn delete(client: &Client, keys: Vec<Bytes>, on_timeout: OnTimeout) -> Done {
    let existed = |outcome| matches!(outcome, OperationOutcome::Deleted { existed: true });
    let send = |keys: Vec<Bytes>| {
        let results = client.batch(keys.into_iter().map(Operation::delete).collect());
        results.into_iter().map(|result| result.map(existed)).collect()
    };
    write(keys, on_timeout, send, |errors| settle(client, errors), || settles(client))
}

fn settle(client: &Client, errors: Vec<Error>) -> Vec<Result<u64, Error>> {
    let mut settled = Settled::new(client);
    errors.into_iter().map(|error| settled.outcome(error)).collect()
}

/// Whether the nodes settle writes; not while the cluster is upgraded from an early release. If nobody can say so now,
/// the writes themselves are asked for.
fn settles(client: &Client) -> bool {
    client.read_cluster(true).map_or(true, |state| state.feature >= Feature::Transactions.version())
}

/// What became of a piece.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Done {
    /// Parts that were written and count.
    pub(crate) keys: u64,
    /// Why the others were not, if there are any.
    pub(crate) left: Option<Error>,
}

/// Writes each part of a piece once. `send` says of each whether it counts; `settle` takes the errors of those that
/// failed, and gives the version of what was applied, or the error that is left.
///
/// A write whose outcome is unknown may be applied later, over something newer. So its part is never sent again, under
/// another id, before it is certain that the first was not applied: who cannot be asked now is asked at the next
/// attempt.
///
/// Where no node `settles` writes, nobody can ever be asked, and the part is sent again all the same. To write the
/// same twice is to write it once, unless somebody else wrote the key in between: theirs is lost then. To give up would
/// spare them nothing, for whoever runs the command again sends the same.
fn write<P: Clone>(
    mut parts: Vec<P>,
    on_timeout: OnTimeout,
    send: impl Fn(Vec<P>) -> Vec<Result<bool, Error>>,
    settle: impl Fn(Vec<Error>) -> Vec<Result<u64, Error>>,
    settles: impl Fn() -> bool,
) -> Done {
    let (mut keys, mut attempt) = (0, 0);
    let mut unknown: Vec<(P, Error)> = Vec::new();
    loop {
        attempt += 1;
        let results = if parts.is_empty() { Vec::new() } else { send(parts.clone()) };
        for (part, result) in parts.drain(..).zip(results) {
            match result {
                Ok(counts) => keys += u64::from(counts),
                Err(error) => unknown.push((part, error)),
            }
        }
        let is_open = |(_, error): &(P, Error)| matches!(error, Error::UnknownOutcome(_));
        let is_timeout = |failed: &(P, Error)| is_open(failed) || on_timeout.ends_command(&failed.1);
        if on_timeout == OnTimeout::Fail && unknown.iter().any(is_timeout) {
            let (_, error) = unknown.iter().find(|failed| is_open(failed)).unwrap_or(&unknown[0]);
            return Done { keys, left: Some(error.clone()) };
        }
        let can_settle = !unknown.iter().any(is_open) || settles();
        let (failed, errors): (Vec<P>, Vec<Error>) = unknown.drain(..).unzip();
        let settled = if can_settle { settle(errors) } else { errors.into_iter().map(Err).collect() };
        let (mut refused, mut never_known) = (None, None);
        for (part, result) in failed.into_iter().zip(settled) {
            match result {
                Ok(_version) => keys += 1,
                Err(error @ Error::UnknownOutcome(_)) if can_settle => unknown.push((part, error)),
                Err(error @ Error::UnknownOutcome(_)) => {
                    parts.push(part);
                    never_known = Some(error);
                }
                Err(error) => {
                    parts.push(part);
                    // What trying again does not help against counts.
                    refused = refused.filter(|known| !matches!(known, Error::Unavailable(_))).or(Some(error));
                }
            }
        }
        let may_help = refused.as_ref().is_none_or(|error| matches!(error, Error::Unavailable(_)));
        // Whoever reads one error must know of writes that may still be applied.
        let left = unknown.first().map(|(_, error)| error.clone()).or(never_known).or(refused);
        if left.is_none() || attempt == ATTEMPTS || !may_help {
            return Done { keys, left };
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use kritaclient::ErrorCode;

    use super::*;

    fn error(code: ErrorCode) -> Error {
        Error::new(code, "")
    }

    /// Writes "a" and "b", of which the first attempt loses "b". From `reached` on it can be asked what became of that,
    /// and `applied` is the answer. Returns what was sent and asked, in order.
    fn lost(reached: usize, applied: bool) -> (Done, Vec<String>) {
        let (told, asked) = (RefCell::new(Vec::new()), Cell::new(0));
        let send = |parts: Vec<&str>| {
            let is_first = told.borrow().is_empty();
            told.borrow_mut().push(format!("send {}", parts.join(" ")));
            let is_lost = |part: &str| is_first && part == "b";
            let result = |part| if is_lost(part) { Err(error(ErrorCode::UnknownOutcome)) } else { Ok(true) };
            parts.into_iter().map(result).collect()
        };
        let settle = |errors: Vec<Error>| {
            asked.set(asked.get() + 1);
            told.borrow_mut().extend(errors.iter().map(|_| "settle".to_owned()));
            let answer = |error: Error| match (asked.get() >= reached, applied) {
                (false, _) => Err(error),
                (true, true) => Ok(7),
                (true, false) => Err(Error::new(ErrorCode::DeadlineExceeded, "it was not applied")),
            };
            errors.into_iter().map(answer).collect()
        };
        let done = write(vec!["a", "b"], OnTimeout::Retry, send, settle, || true);
        (done, told.into_inner())
    }

    #[test]
    fn what_may_still_be_applied_is_not_sent_again() {
        let whole = Done { keys: 2, left: None };
        let (done, told) = lost(3, false);
        assert_eq!(
            (&done, told),
            (&whole, ["send a b", "settle", "settle", "settle", "send b"].map(Into::into).into())
        );
        let (done, told) = lost(2, true);
        assert_eq!((&done, told), (&whole, ["send a b", "settle", "settle"].map(Into::into).into()));
        let (done, told) = lost(usize::MAX, false);
        assert_eq!(done, Done { keys: 1, left: Some(error(ErrorCode::UnknownOutcome)) });
        assert_eq!(told.iter().filter(|told| told.starts_with("send")).count(), 1, "{told:?}");
    }

    #[test]
    fn where_no_node_settles_writes_they_are_sent_again() {
        for (lost, whole) in [(1, true), (ATTEMPTS - 1, true), (ATTEMPTS, false)] {
            let sent = Cell::new(0);
            let send = |parts: Vec<&str>| {
                sent.set(sent.get() + 1);
                let is_lost = |part: &str| part == "b" && sent.get() <= lost;
                let result =
                    |part| if is_lost(part) { Err(error(ErrorCode::UnknownOutcome)) } else { Ok(true) };
                parts.into_iter().map(result).collect()
            };
            let settle = |errors: Vec<Error>| {
                assert_eq!(errors, [], "nobody is asked");
                Vec::new()
            };
            let done = write(vec!["a", "b"], OnTimeout::Retry, send, settle, || false);
            let expected = match whole {
                true => Done { keys: 2, left: None },
                false => Done { keys: 1, left: Some(error(ErrorCode::UnknownOutcome)) },
            };
            assert_eq!((done, sent.get()), (expected, (lost + 1).min(ATTEMPTS)));
        }
    }

    #[test]
    fn explicit_timeout_allows_no_further_request() {
        for code in [ErrorCode::UnknownOutcome, ErrorCode::Unavailable] {
            let send = |_| vec![Ok(true), Err(error(ErrorCode::Unavailable)), Err(error(code))];
            let done = write(vec![1, 2, 3], OnTimeout::Fail, send, |_| panic!("settle"), || panic!("read"));
            assert_eq!(done, Done { keys: 1, left: Some(error(code)) });
        }
    }

    #[test]
    fn only_what_may_pass_is_tried_again() {
        for (code, attempts) in [(ErrorCode::Unavailable, ATTEMPTS), (ErrorCode::PermissionDenied, 1)] {
            let sent = Cell::new(0);
            let send = |parts: Vec<&str>| {
                sent.set(sent.get() + 1);
                parts.iter().map(|_| Err(error(code))).collect()
            };
            let done = write(
                vec!["a"],
                OnTimeout::Retry,
                send,
                |errors| errors.into_iter().map(Err).collect(),
                || true,
            );
            assert_eq!((done, sent.get()), (Done { keys: 0, left: Some(error(code)) }, attempts));
        }
    }
}
