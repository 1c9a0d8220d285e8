//! Writes many keys in chunks, and retries each chunk if a node fails.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use kritaclient::blocking::Client;
use kritaclient::{
    BatchOperation, Condition, Error, ErrorCode, ExpiringPut, Expiry, Operation, OperationOutcome,
    ReadOptions,
};

use crate::shown;

/// The most keys in a chunk.
pub const CHUNK_KEYS: usize = 4_096;
/// A chunk exceeds this size by at most one pair.
pub const CHUNK_BYTES: usize = 8 * 1024 * 1024;

/// How many times a chunk is tried. Each attempt gets the full timeout. An attempt of which an overloaded cluster has
/// applied a part does not count.
pub const ATTEMPTS: usize = 5;

const NOT_APPLIED: &str = "the write timed out; it was not applied and never will be";

/// What a bulk command does when a request times out despite the client library's retries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OnTimeout {
    /// The command retries a few times, because starting over is expensive.
    Retry,
    /// The command fails, because the user set the timeout explicitly.
    Fail,
}

impl OnTimeout {
    /// Whether the command must stop after `error`, instead of retrying or falling back to another method.
    pub fn ends_command(self, error: &Error) -> bool {
        self == Self::Fail && matches!(error.code(), ErrorCode::Unavailable | ErrorCode::DeadlineExceeded)
    }
}

/// Resolves the unknown outcomes of the writes in one batch.
pub struct OutcomeResolver<'c> {
    client: &'c Client,
    /// Caches the results by error message. The operations of one group or chunk are one write, so they share a
    /// message and a result.
    known: BTreeMap<String, Option<Option<u64>>>,
    /// True once resolving an outcome has failed. The remaining outcomes are then skipped, because each would time out
    /// too.
    has_failed: bool,
}

impl<'c> OutcomeResolver<'c> {
    /// Creates a resolver for one batch.
    pub fn new(client: &'c Client) -> Self {
        Self { client, known: BTreeMap::new(), has_failed: false }
    }

    /// Resolves an unknown outcome to the write's version or to an error. Other errors are returned unchanged.
    pub fn outcome(&mut self, error: Error) -> Result<u64, Error> {
        let Error::UnknownOutcome(detail) = &error else { return Err(error) };
        let Self { client, known, has_failed } = self;
        let resolve = || {
            let settled = if *has_failed { None } else { client.resolve(&error).ok() };
            *has_failed |= settled.is_none();
            settled
        };
        match known.entry(detail.message.clone()).or_insert_with(resolve) {
            Some(Some(version)) => Ok(*version),
            Some(None) => Err(Error::new(ErrorCode::DeadlineExceeded, NOT_APPLIED)),
            None => Err(error),
        }
    }
}

/// Converts a deadline from a file, in milliseconds since 1970, to an expiry. 0 means that the key does not expire.
pub fn expiry_at(deadline_ms: u64) -> Expiry {
    match deadline_ms {
        0 => Expiry::Never,
        _ => Expiry::At(UNIX_EPOCH + Duration::from_millis(deadline_ms)),
    }
}

/// Writes every pair, or returns the error that remains after all retries.
pub fn put(client: &Client, pairs: Vec<(Bytes, Bytes, Expiry)>, on_timeout: OnTimeout) -> Result<(), Error> {
    let keys = pairs.iter().map(|(key, ..)| key.clone()).collect();
    let send =
        |pairs| client.put_many_expiring(pairs).into_iter().map(|result| result.map(|_| true)).collect();
    write(pairs, on_timeout, send, |errors| settle(client, errors))
        .left
        .map_or(Ok(()), |error| Err(with_locked_key(client, keys, with_duplicate_key(error))))
}

/// Like [`put`], but only where a key has `version(key)`, or is absent for 0. Returns false if some pair may not have
/// been written for that reason.
pub fn put_if(
    client: &Client,
    pairs: Vec<(Bytes, Bytes, Expiry)>,
    version: impl Fn(&Bytes) -> u64,
    on_timeout: OnTimeout,
) -> Result<bool, Error> {
    let is_complete = Cell::new(true);
    let operation = |(key, value, expiry): (Bytes, Bytes, Expiry)| {
        let condition = Condition::IfVersion(version(&key));
        BatchOperation::Put(ExpiringPut::new(key, value, expiry).condition(condition))
    };
    let send = |operations: Vec<BatchOperation>| {
        let results = client.run_batch(operations).into_iter().map(|result| {
            // The resolved outcome of a shared write does not tell whether each of its conditions has held.
            if matches!(result, Err(Error::ConditionFailed { .. } | Error::UnknownOutcome(_))) {
                is_complete.set(false);
            }
            match result {
                Err(Error::ConditionFailed { .. }) => Ok(false),
                other => other.map(|_| true),
            }
        });
        results.collect()
    };
    let operations = pairs.into_iter().map(operation).collect();
    let left = write(operations, on_timeout, send, |errors| settle(client, errors)).left;
    left.map_or(Ok(is_complete.get()), |error| Err(with_duplicate_key(error)))
}

/// If a held lock has rejected a write of `keys`, adds its key to the message. The error does not name that key, so
/// this reads the keys, which needs read permission.
fn with_locked_key(client: &Client, keys: Vec<Bytes>, error: Error) -> Error {
    if !error.is_lock_held() {
        return error;
    }
    let reads = client.read_records_with(keys.clone(), ReadOptions::default().per_key());
    let locked = keys
        .iter()
        .zip(reads)
        .find_map(|(key, read)| read.ok()?.record?.deadline?.is_lease.then(|| format!("{}: ", shown(key))));
    let (key, mut detail) = (locked.unwrap_or_default(), error.detail().clone());
    detail.message = format!("{key}{}; a rerun also fails until the lock is released", detail.message);
    Error::from_detail(detail)
}

/// Adds the rejected key to the message of a unique violation, for a command that writes many keys.
pub fn with_duplicate_key(mut error: Error) -> Error {
    if let Error::UniqueViolation { key, detail, .. } = &mut error {
        detail.message = format!("{}: {}", shown(key), detail.message);
    }
    error
}

/// Deletes the keys, and counts those that existed. If a delete's outcome is unknown at first and later resolves to
/// applied, its key counts as having existed.
pub fn delete(client: &Client, keys: Vec<Bytes>, on_timeout: OnTimeout) -> ChunkResult {
    let existed = |outcome| matches!(outcome, OperationOutcome::Deleted { existed: true });
    let send = |keys: Vec<Bytes>| {
        let results = client.batch(keys.into_iter().map(Operation::delete).collect());
        results.into_iter().map(|result| result.map(existed)).collect()
    };
    write(keys, on_timeout, send, |errors| settle(client, errors))
}

fn settle(client: &Client, errors: Vec<Error>) -> Vec<Result<u64, Error>> {
    let mut settled = OutcomeResolver::new(client);
    errors.into_iter().map(|error| settled.outcome(error)).collect()
}

/// The result of writing a chunk.
#[derive(PartialEq, Eq, Debug)]
pub struct ChunkResult {
    /// The number of keys that were written, or that existed and were deleted.
    pub keys: u64,
    /// The error, if any write failed.
    pub left: Option<Error>,
}

/// Applies each write in `parts` once. For each write, `send` returns whether it counts towards `keys`. `settle` takes
/// the errors of failed writes. For each, it returns the version if the write was applied, or else an error.
///
/// A write with an unknown outcome may still be applied later, and overwrite something newer. So it is not resent under
/// a new request ID until the first attempt is known to have failed. If the outcome cannot be determined now, the next
/// attempt queries it again.
fn write<P: Clone>(
    mut parts: Vec<P>,
    on_timeout: OnTimeout,
    send: impl Fn(Vec<P>) -> Vec<Result<bool, Error>>,
    settle: impl Fn(Vec<Error>) -> Vec<Result<u64, Error>>,
) -> ChunkResult {
    let (mut keys, mut attempt) = (0, 0);
    let mut unknown: Vec<(P, Error)> = Vec::new();
    loop {
        attempt += 1;
        let pending = parts.len() + unknown.len();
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
            return ChunkResult { keys, left: Some(error.clone()) };
        }
        let (failed, errors): (Vec<P>, Vec<Error>) = unknown.drain(..).unzip();
        let mut refused = None;
        for (part, result) in failed.into_iter().zip(settle(errors)) {
            match result {
                Ok(_version) => keys += 1,
                Err(error @ Error::UnknownOutcome(_)) => unknown.push((part, error)),
                Err(error) => {
                    parts.push(part);
                    // Prefer an error that a retry cannot fix.
                    refused = refused.filter(|known| !matches!(known, Error::Unavailable(_))).or(Some(error));
                }
            }
        }
        let may_help = refused.as_ref().is_none_or(|error| matches!(error, Error::Unavailable(_)));
        let overload = refused.as_ref().filter(|error| error.code() == ErrorCode::Overloaded);
        let pause = overload.and_then(|error| error.detail().retry_after);
        if overload.is_some() && on_timeout == OnTimeout::Retry && parts.len() + unknown.len() < pending {
            attempt -= 1;
        }
        // Only one error is returned. Prefer an unknown outcome, because that write may still be applied.
        let left = unknown.first().map(|(_, error)| error.clone()).or(refused);
        if left.is_none() || attempt == ATTEMPTS || !may_help {
            return ChunkResult { keys, left };
        }
        // An overloaded node would reject an earlier retry.
        std::thread::sleep(pause.unwrap_or_default());
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    fn error(code: ErrorCode) -> Error {
        Error::new(code, "")
    }

    /// Simulates writing "a" and "b", where the outcome of "b" is unknown at first. `settle` fails before its call
    /// number `reached`, and from then on reports `applied`. Returns the result and the calls, in order.
    fn lost(reached: usize, applied: bool) -> (ChunkResult, Vec<String>) {
        let (calls, settle_calls) = (RefCell::new(Vec::new()), Cell::new(0));
        let send = |parts: Vec<&str>| {
            let is_first = calls.borrow().is_empty();
            calls.borrow_mut().push(format!("send {}", parts.join(" ")));
            let is_lost = |part: &str| is_first && part == "b";
            let result = |part| if is_lost(part) { Err(error(ErrorCode::UnknownOutcome)) } else { Ok(true) };
            parts.into_iter().map(result).collect()
        };
        let settle = |errors: Vec<Error>| {
            settle_calls.set(settle_calls.get() + 1);
            calls.borrow_mut().extend(errors.iter().map(|_| "settle".to_owned()));
            let outcome = |error: Error| match (settle_calls.get() >= reached, applied) {
                (false, _) => Err(error),
                (true, true) => Ok(7),
                (true, false) => Err(Error::new(ErrorCode::DeadlineExceeded, "it was not applied")),
            };
            errors.into_iter().map(outcome).collect()
        };
        let done = write(vec!["a", "b"], OnTimeout::Retry, send, settle);
        (done, calls.into_inner())
    }

    #[test]
    fn overload_fails_a_chunk_only_without_progress() {
        for (admitted, keys) in [(1, 20), (0, 0)] {
            let result =
                |position| if position < admitted { Ok(true) } else { Err(error(ErrorCode::Overloaded)) };
            let send = |parts: Vec<()>| (0..parts.len()).map(result).collect();
            let settle = |errors: Vec<Error>| errors.into_iter().map(Err).collect();
            assert_eq!(write(vec![(); 20], OnTimeout::Retry, send, settle).keys, keys);
        }
    }

    #[test]
    fn write_with_unknown_outcome_is_not_resent() {
        let complete = ChunkResult { keys: 2, left: None };
        let (done, calls) = lost(3, false);
        assert_eq!(
            (&done, calls),
            (&complete, ["send a b", "settle", "settle", "settle", "send b"].map(Into::into).into())
        );
        let (done, calls) = lost(2, true);
        assert_eq!((&done, calls), (&complete, ["send a b", "settle", "settle"].map(Into::into).into()));
        let (done, calls) = lost(usize::MAX, false);
        assert_eq!(done, ChunkResult { keys: 1, left: Some(error(ErrorCode::UnknownOutcome)) });
        assert_eq!(calls.iter().filter(|call| call.starts_with("send")).count(), 1, "{calls:?}");
    }

    #[test]
    fn failed_chunk_is_not_retried_if_the_user_set_a_timeout() {
        for code in [ErrorCode::UnknownOutcome, ErrorCode::Unavailable] {
            let send = |_| vec![Ok(true), Err(error(ErrorCode::Unavailable)), Err(error(code))];
            let done = write(vec![1, 2, 3], OnTimeout::Fail, send, |_| panic!("settle"));
            assert_eq!(done, ChunkResult { keys: 1, left: Some(error(code)) });
        }
    }

    #[test]
    fn only_transient_errors_are_retried() {
        for (code, attempts) in [(ErrorCode::Unavailable, ATTEMPTS), (ErrorCode::PermissionDenied, 1)] {
            let sent = Cell::new(0);
            let send = |parts: Vec<&str>| {
                sent.set(sent.get() + 1);
                parts.iter().map(|_| Err(error(code))).collect()
            };
            let done =
                write(vec!["a"], OnTimeout::Retry, send, |errors| errors.into_iter().map(Err).collect());
            assert_eq!((done, sent.get()), (ChunkResult { keys: 0, left: Some(error(code)) }, attempts));
        }
    }
}
