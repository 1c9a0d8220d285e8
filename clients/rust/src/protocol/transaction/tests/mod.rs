//! Scenarios for the state machine. Each test scripts the cluster's responses and checks the requests, rendered as
//! text.

mod expiry;
mod json;
mod locks;
mod queries;
mod timeouts;

use krita_proto::ring::slice_of;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Wire;
use proptest::prelude::*;

use super::*;
use crate::expiry::Record;
use crate::protocol::call::CallKind;
use crate::protocol::message::Request;
use crate::types::{Add, Condition, ScanOptions};

const TIMEOUT_MS: u64 = 10_000;

/// The priority that the simulated cluster assigns.
const BEGAN_MS: u64 = 77;

struct Driver {
    transaction: Transaction,
    hot_keys: HotKeys,
    ring: Ring,
    now: Timestamp,
    draws: u64,
    number: u32,
    /// The requests and steps since the last [`Driver::expect`].
    log: Vec<String>,
    last: Option<Exchange>,
    result: Option<Result<()>>,
}

impl Driver {
    fn new() -> Self {
        Self {
            transaction: Transaction::new(Timestamp(0), TIMEOUT_MS),
            hot_keys: HotKeys::default(),
            ring: Ring::plain(1),
            now: Timestamp(0),
            draws: 0,
            number: 0,
            log: Vec::new(),
            last: None,
            result: None,
        }
    }

    /// Starts another transaction of the same client.
    fn restart(&mut self) {
        (self.transaction, self.number) = (Transaction::new(self.now, TIMEOUT_MS), 0);
        self.log.clear();
    }

    fn decide<T>(&mut self, decide: impl FnOnce(&mut Transaction, &mut Context<'_>) -> T) -> T {
        self.draws += 1;
        let (now, random, ring) = (self.now, self.draws, Some(&self.ring));
        decide(&mut self.transaction, &mut Context { now, random, ring, hot_keys: &mut self.hot_keys })
    }

    fn step(&mut self, decide: impl FnOnce(&mut Transaction, &mut Context<'_>) -> Step) {
        let step = self.decide(decide);
        self.perform(step);
    }

    fn perform(&mut self, step: Step) {
        for release in self.transaction.take_releases() {
            self.sent(release);
        }
        match step {
            Step::Run(number) => {
                self.number = number;
                self.log.push("run".into());
            }
            Step::Sleep(_) => {
                self.log.push("sleep".into());
                let next = self.decide(Transaction::slept);
                self.perform(next);
            }
            Step::Send(exchange) => self.sent(exchange),
            Step::Snapshot { range, .. } => {
                self.log.push(format!("snapshot {}", span(&range.start, &range.end)))
            }
            Step::Done(result) => {
                self.log
                    .push(result.as_ref().map_or_else(|error| error.code().to_string(), |()| "done".into()));
                self.result = Some(result);
            }
        }
    }

    fn sent(&mut self, exchange: Exchange) {
        self.last = Some(exchange.clone());
        let (verb, operations, ranges) =
            match (exchange.kind(), exchange.into_request(self.ring.slice_count()).1) {
                (CallKind::Read, Request::Transact(request)) => ("read", request.operations, Vec::new()),
                (_, Request::Transact(request)) => ("commit", request.operations, Vec::new()),
                (_, Request::Batch(v1::Batch { lock: Some(lock), operations, .. })) => {
                    (if lock.release { "release" } else { "lock" }, operations, lock.ranges)
                }
                other => panic!("unexpected request {other:?}"),
            };
        let ranges = ranges.iter().map(|range| span(&range.start, &range.end));
        let words: Vec<_> =
            [verb.into()].into_iter().chain(operations.iter().map(word)).chain(ranges).collect();
        self.log.push(words.join(" "));
    }

    fn request(&self) -> (u32, Request) {
        self.last.clone().unwrap().into_request(self.ring.slice_count())
    }

    fn lock_request(&self) -> v1::LockRequest {
        let (_, Request::Batch(batch)) = self.request() else { panic!("not a lock request") };
        batch.lock.unwrap()
    }

    #[track_caller]
    fn expect(&mut self, expected: &[&str]) {
        assert_eq!(std::mem::take(&mut self.log), expected);
    }

    fn attempt(&mut self) -> &mut Attempt {
        self.transaction.attempt(self.number).unwrap()
    }

    /// Reads a key. Any request for it finds the value "10" at version 1, and any lock is granted after a wait.
    fn read(&mut self, key: &str, intent: Intent) -> Result<String> {
        let (number, keys) = (self.number, vec![bytes(key)]);
        let mut plan = self.decide(|t, context| t.plan_get(number, &keys, intent, context))?;
        while let Some(exchange) = self.decide(|t, context| t.next_lock(number, &mut plan, context))? {
            self.sent(exchange);
            self.transaction.lock_received(number, &mut plan, Ok(granted(1)))?;
        }
        if !self.attempt().missing(&keys).is_empty() {
            self.attempt().fetched(keys.clone(), vec![entry(1)], Source::Separate);
        }
        Ok(text(&self.attempt().get(&keys[0])?.map(|entry| entry.value).unwrap_or_default()))
    }

    fn get(&mut self, key: &str) -> String {
        self.read(key, Intent::Read).unwrap()
    }

    fn scan(&mut self, options: ScanOptions, stored: &[&str], source: Source) -> Vec<String> {
        let scan = self.attempt().begin_scan(options);
        self.finish_scan(scan, stored, source)
    }

    fn finish_scan(&mut self, mut scan: RangeRead, stored: &[&str], source: Source) -> Vec<String> {
        for key in stored {
            scan.push(bytes(key), Record::new("10".into(), 1)).unwrap();
        }
        let items = self.attempt().end_scan(scan, source).unwrap();
        items.iter().map(|(key, record)| format!("{}={}", text(key), text(&record.value))).collect()
    }

    fn put(&mut self, key: &str) {
        self.attempt().put(bytes(key), "5".into(), Condition::None);
    }

    fn returns(&mut self) {
        self.step(|transaction, context| transaction.function_ended(FunctionOutcome::Returned, context));
    }

    fn fails(&mut self) {
        self.step(|transaction, context| transaction.function_ended(FunctionOutcome::Failed, context));
    }

    fn respond(&mut self, response: Result<Response>) {
        self.step(|transaction, context| transaction.received(response, context));
    }

    fn succeed(&mut self) {
        self.respond(Ok(Response::Transact(v1::TransactReply::default())));
    }

    fn reject(&mut self, code: ErrorCode, position: u32) {
        let error = v1::Error { code: code as u32, operation: position, ..v1::Error::default() };
        self.respond(Err(crate::protocol::message::ServerError::new(error).to_error()));
    }

    fn conflict(&mut self, position: u32) {
        self.reject(ErrorCode::ConditionFailed, position);
    }

    fn error(&self) -> Error {
        self.result.clone().unwrap().unwrap_err()
    }

    /// Plays a first attempt that reads "price", updates "x", and conflicts on "x".
    fn after_conflict() -> Self {
        let mut driver = Self::new();
        driver.update_x();
        driver.conflict(0);
        driver.expect(&["commit x=5@1 price@1", "lock price? x"]);
        driver
    }

    fn update_x(&mut self) {
        self.get("price");
        self.get("x");
        self.put("x");
        self.returns();
    }
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn text(bytes: &[u8]) -> String {
    bytes.escape_ascii().to_string()
}

fn span(start: &[u8], end: &[u8]) -> String {
    format!("[{},{})", text(start), text(end))
}

fn entry(version: u64) -> Option<Record> {
    Some(Record::new("10".into(), version))
}

fn results(count: usize) -> Vec<v1::OperationResult> {
    vec![v1::OperationResult { version: 2, existed: true, value: "10".into(), deadline: None }; count]
}

fn granted(count: usize) -> Response {
    let lock_owner = Some(v1::LockOwner { began_ms: BEGAN_MS, id: 1 });
    Response::Batch(v1::BatchReply {
        results: results(count),
        lock_owner,
        waited: true,
        ..Default::default()
    })
}

/// The error of a request that a leader keeps in a lock queue until the deadline.
fn lock_timeout(exchange: &Exchange) -> Error {
    use crate::protocol::call::{Attempt, Next};
    let error = v1::Error { code: ErrorCode::DeadlineExceeded as u32, contended: true, ..Default::default() };
    let refused = Attempt::Refused(crate::protocol::message::ServerError::new(error));
    let mut call = exchange.call(Default::default(), Timestamp(0), TIMEOUT_MS);
    let Next::Fail(error) = call.failed(refused, Timestamp(TIMEOUT_MS), 0) else { panic!("no time is left") };
    error
}

fn atomically_read(count: usize) -> Response {
    Response::Transact(v1::TransactReply { results: results(count), ..Default::default() })
}

/// `k=v` is a put, `-k` a delete, `k+n` an add, `~n` a TTL, `@n` a version condition, and `k?` a shared lock.
fn word(operation: &v1::Operation) -> String {
    let at = |condition: &Option<v1::Condition>| match condition.as_ref().and_then(|c| c.condition.as_ref()) {
        Some(v1::condition::Condition::IfVersion(version)) => format!("@{version}"),
        Some(v1::condition::Condition::IfValue(value)) => format!("@'{}'", text(value)),
        Some(v1::condition::Condition::IfVersionIn(_) | v1::condition::Condition::IfVersionNotIn(_)) => {
            unreachable!("a transaction has no lists of versions")
        }
        None => String::new(),
    };
    let bound = |sign: &str, bound: Option<i64>| bound.map(|n| format!("{sign}{n}")).unwrap_or_default();
    match operation.operation.as_ref().unwrap() {
        Wire::Put(put) => format!("{}={}{}", text(&put.key), text(&put.value), at(&put.condition)),
        Wire::Delete(delete) => format!("-{}{}", text(&delete.key), at(&delete.condition)),
        Wire::Get(get) => format!("{}{}", text(&get.key), if get.shared { "?" } else { "" }),
        Wire::Check(check) => format!("{}{}", text(&check.key), at(&check.condition)),
        Wire::CheckRange(range) => format!("{}#{}", span(&range.start, &range.end), range.keys),
        Wire::PutExpiring(put) => {
            let ttl = match put.expiry.and_then(|expiry| expiry.expiry).unwrap() {
                v1::expiry::Expiry::TtlMs(ms) | v1::expiry::Expiry::AtMs(ms) => ms.to_string(),
                v1::expiry::Expiry::KeepTtl(_) => "keep".to_owned(),
            };
            format!("{}={}~{ttl}{}", text(&put.key), text(&put.value), at(&put.condition))
        }
        Wire::Touch(_) | Wire::Renew(_) | Wire::Patch(_) | Wire::PatchExtended(_) => format!("{operation:?}"),
        Wire::Send(_) | Wire::Ack(_) | Wire::Nack(_) | Wire::Extend(_) => format!("{operation:?}"),
        Wire::Add(add) => {
            assert!(!add.return_value);
            format!(
                "{}{:+}{}{}{}",
                text(&add.key),
                add.delta,
                bound(">=", add.at_least),
                bound("<=", add.at_most),
                bound("~", add.ttl_ms.map(|ms| ms as i64))
            )
        }
    }
}

#[test]
fn commit_validates_reads_and_function_sees_its_writes() {
    let mut driver = Driver::new();
    assert_eq!((driver.get("a"), driver.get("b")), ("10".into(), "10".into()));
    driver.put("a");
    driver.attempt().delete("c".into(), Condition::None);
    assert_eq!((driver.get("a"), driver.get("c")), ("5".into(), String::new()));
    driver.returns();
    driver.succeed();
    driver.expect(&["commit a=5@1 -c b@1", "done"]);
}

#[test]
fn attempt_keeps_the_first_result_of_two_concurrent_reads_of_a_key() {
    let mut driver = Driver::new();
    driver.get("a");
    driver.attempt().fetched(vec!["a".into()], vec![entry(9)], Source::Separate);
    driver.put("a");
    driver.returns();
    driver.expect(&["commit a=5@1"]);
}

#[test]
fn finished_attempt_rejects_further_reads() {
    let mut driver = Driver::after_conflict();
    driver.respond(Ok(granted(2)));
    assert!(driver.transaction.attempt(0).is_err());
    assert!(driver.transaction.attempt(1).is_ok());
}

#[test]
fn single_read_needs_no_validation() {
    let mut driver = Driver::new();
    driver.get("a");
    driver.returns();
    driver.expect(&["done"]);
}

#[test]
fn function_that_fails_on_inconsistent_reads_is_retried_with_an_atomic_read() {
    let mut driver = Driver::new();
    driver.get("a");
    driver.get("b");
    driver.put("a");
    driver.fails();
    driver.conflict(0);
    driver.respond(Ok(atomically_read(2)));
    driver.get("a");
    driver.get("b");
    driver.fails();
    driver.expect(&["read a@1 b@1", "read a b", "run", "done"]);
}

#[test]
fn function_error_is_replaced_if_validation_fails() {
    let mut driver = Driver::new();
    driver.get("a");
    driver.get("b");
    driver.fails();
    driver.reject(ErrorCode::Unavailable, 0);
    driver.expect(&["read a@1 b@1", "UNAVAILABLE"]);
}

#[test]
fn function_error_is_replaced_if_no_time_is_left_to_validate() {
    let mut driver = Driver::new();
    driver.get("a");
    driver.get("b");
    driver.now = Timestamp(TIMEOUT_MS);
    driver.fails();
    driver.expect(&["DEADLINE_EXCEEDED"]);
}

#[test]
fn timeout_names_the_contended_key_and_suggests_add() {
    let mut driver = Driver::new();
    driver.now = Timestamp(TIMEOUT_MS / 2);
    driver.update_x();
    driver.conflict(1);
    driver.expect(&["commit x=5@1 price@1", "CONDITION_FAILED"]);
    let message = driver.error().to_string();
    assert!(message.contains("key \"price\" is contended") && message.contains("use add"), "{message}");
}

#[test]
fn reader_that_waited_for_a_node_reports_no_contention() {
    let mut driver = Driver::new();
    driver.get("a");
    driver.now = Timestamp(TIMEOUT_MS * 3 / 4);
    driver.get("b");
    driver.returns();
    driver.conflict(0);
    driver.expect(&["read a@1 b@1", "DEADLINE_EXCEEDED"]);
    assert!(driver.error().to_string().contains("a node may be down"));
}

#[test]
fn timeout_after_a_lock_wait_names_the_key() {
    let mut driver = Driver::new();
    driver.read("x", Intent::Update).unwrap();
    driver.now = Timestamp(TIMEOUT_MS);
    driver.put("x");
    driver.returns();
    driver.expect(&["lock x", "release", "DEADLINE_EXCEEDED"]);
    assert!(driver.error().to_string().contains("key \"x\" is contended"));
}

#[test]
fn lock_timeout_after_a_conflict_names_the_key() {
    let mut driver = Driver::after_conflict();
    driver.respond(Err(lock_timeout(driver.last.as_ref().unwrap())));
    driver.expect(&["CONDITION_FAILED"]);
    assert!(driver.error().to_string().contains("key \"x\" is contended"));
}

#[test]
fn read_only_scan_is_retried_on_a_snapshot_that_the_token_may_read() {
    let mut driver = Driver::new();
    driver.scan(ScanOptions::prefix("g"), &["g1"], Source::Separate);
    driver.returns();
    driver.conflict(0);
    for result in [Err(Error::new(ErrorCode::PermissionDenied, "")), Ok(())] {
        driver.step(|transaction, context| transaction.snapshot_taken(result, context));
    }
    assert!(!driver.attempt().snapshot_covers(&KeyRange::of_key(&"h".into())));
    driver.scan(ScanOptions::prefix("g"), &["g1"], Source::Atomic);
    driver.returns();
    driver.expect(&["read [g,h)#1", "snapshot [,)", "snapshot [g,h)", "run", "done"]);
}

#[test]
fn read_only_transaction_takes_a_snapshot_if_prefetching_keeps_conflicting() {
    let mut driver = Driver::new();
    for conflicts in 1..=CONFLICTS_BEFORE_SNAPSHOT as usize {
        driver.get("head");
        driver.get(&format!("k{conflicts}"));
        driver.returns();
        driver.conflict(0);
        if conflicts < CONFLICTS_BEFORE_SNAPSHOT as usize {
            driver.respond(Ok(atomically_read(conflicts + 1)));
        }
    }
    assert!(driver.log.contains(&"read head k1 k2 k3".to_owned()), "{:?}", driver.log);
    assert_eq!(driver.log.last().unwrap(), "snapshot [,)");
}

#[test]
fn limited_scan_sees_own_writes_and_validates_only_the_range_it_read() {
    let mut driver = Driver::new();
    driver.put("b");
    driver.attempt().delete("c".into(), Condition::None);
    driver.attempt().add(&Add::new("d", 1));
    let options = ScanOptions::default().limit(3);
    assert_eq!(driver.attempt().begin_scan(options.clone()).options().limit, Some(4));
    assert_eq!(driver.scan(options, &["a", "c", "d", "e"], Source::Separate), ["a=10", "b=5", "d=11"]);
    assert_eq!(driver.attempt().missing(&["a", "aa", "d", "e"].map(bytes)), ["e"]);
    driver.returns();
    driver.expect(&["commit b=5 -c d+1 [,d\\x00)#3"]);
}

#[test]
fn adds_are_sent_without_reading() {
    let mut driver = Driver { ring: Ring::plain(64), ..Driver::new() };
    driver.attempt().add(&Add::new("ann", -5).at_least(0));
    driver.attempt().add(&Add::new("shop", 5));
    driver.attempt().put("receipt".into(), "5".into(), Condition::IfVersion(0));
    driver.returns();
    assert_eq!(driver.request().0, slice_of(b"receipt", 64));
    driver.reject(ErrorCode::OutOfBounds, 0);
    driver.expect(&["commit ann-5>=0 receipt=5@0 shop+5", "OUT_OF_BOUNDS"]);
    assert!(matches!(driver.error(), Error::AddFailed { key, .. } if key == "ann"));
}

#[test]
fn shard_of_a_contended_key_becomes_the_coordinator() {
    let mut driver = Driver { ring: Ring::plain(64), ..Driver::new() };
    for coordinator in [&b"fee"[..], b"shop"] {
        driver.restart();
        driver.attempt().add(&Add::new("fee", 1));
        driver.attempt().add(&Add::new("shop", 5));
        driver.returns();
        assert_eq!(driver.request().0, slice_of(coordinator, 64));
        driver.respond(Ok(Response::Transact(v1::TransactReply {
            contended: vec![1, 9],
            ..Default::default()
        })));
    }
}

#[test]
fn shard_of_a_put_becomes_the_coordinator() {
    let mut driver = Driver { ring: Ring::plain(64), ..Driver::new() };
    driver.attempt().add(&Add::new("fee", 1));
    driver.attempt().add(&Add::new("shop", 5));
    driver.attempt().put("order".into(), "1".into(), Condition::None);
    driver.returns();
    assert_eq!(driver.request().0, slice_of(b"order", 64));
}

#[test]
fn add_to_a_key_that_is_read_becomes_a_put() {
    let mut driver = Driver::new();
    driver.attempt().add(&Add::new("n", 2));
    assert_eq!(driver.get("n"), "12");
    driver.attempt().add(&Add::new("n", 3));
    driver.returns();
    driver.expect(&["commit n=15@1"]);
}

#[test]
fn bound_of_an_add_is_checked_even_if_the_key_is_then_overwritten() {
    for (is_read, expected) in [(true, "OUT_OF_BOUNDS"), (false, "INVALID_ARGUMENT")] {
        let mut driver = Driver::new();
        if is_read {
            driver.get("n");
        }
        driver.attempt().add(&Add::new("n", -11).at_least(0));
        driver.put("n");
        driver.returns();
        driver.expect(&[expected]);
    }
}

#[test]
fn transaction_is_not_retried_if_a_write_condition_fails() {
    let mut driver = Driver::new();
    driver.get("price");
    driver.attempt().put("receipt".into(), "5".into(), Condition::IfVersion(0));
    driver.returns();
    driver.conflict(0);
    driver.succeed();
    driver.expect(&["commit receipt=5@0 price@1", "read price@1", "CONDITION_FAILED"]);
    assert!(matches!(driver.error(), Error::WriteConditionFailed { key, .. } if key == "receipt"));
}

#[test]
fn bound_of_an_add_is_rechecked_under_locks_after_stale_reads() {
    let mut driver = Driver::new();
    let pay = |driver: &mut Driver| {
        driver.get("price");
        driver.attempt().add(&Add::new("ann", -11).at_least(0));
        driver.returns();
    };
    pay(&mut driver);
    driver.reject(ErrorCode::OutOfBounds, 0);
    driver.conflict(0);
    driver.expect(&["commit ann-11>=0 price@1", "read price@1", "lock ann price?"]);
    driver.respond(Ok(granted(2)));
    pay(&mut driver);
    driver.succeed();
    driver.expect(&["run", "read ann@2 price@2", "OUT_OF_BOUNDS"]);
}

#[test]
fn commit_rejects_unsupported_operations_and_contradictory_checks() {
    let check = |version| (bytes("a"), version);
    for (checks, operation) in [
        (vec![], crate::Operation::get("a").into()),
        (vec![check(5), check(7)], crate::Operation::put("b", "v").into()),
        (vec![check(5)], Add::new("a", 1).into()),
        (vec![], Add::new("a", 1).at_least(1).at_most(0).into()),
    ] {
        assert!(matches!(Commit::new(checks, vec![], vec![operation]), Err(Error::InvalidRequest(_))));
    }
}

proptest! {
    #[test]
    fn combined_add_succeeds_if_and_only_if_the_separate_adds_would(
        adds in prop::collection::vec((-9i64..9, prop::option::of(-9i64..10), prop::option::of(10i64..29)), 1..5),
    ) {
        let mut driver = Driver::new();
        let mut expected = Some(10);
        for (delta, at_least, at_most) in adds {
            driver.attempt().add(&Add { at_least, at_most, ..Add::new("n", delta) });
            let bounds = at_least.unwrap_or(i64::MIN)..=at_most.unwrap_or(i64::MAX);
            expected = expected.map(|sum| sum + delta).filter(|sum| bounds.contains(sum));
        }
        let found = driver.read("n", Intent::Read).map_err(|error| error.code());
        prop_assert_eq!(found, expected.map(|sum| sum.to_string()).ok_or(ErrorCode::OutOfBounds));
    }
}
