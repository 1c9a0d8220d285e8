//! Golden scripts for the transaction components: three shards, driven by one command per line.
//!
//! A script is a sequence of `> command` lines, each followed by the entries that the shards then apply and the
//! responses that the clients receive within 20 ms. A key names its slice, `ann@2`, which shard 2 owns at first.
//! A client is any capitalized word.
//! `KRITA_BLESS=1 cargo test -p krita-node-features transaction::scripts` updates the scripts; review the difference.
//!
//! | command | meaning |
//! |---|---|
//! | `A read a@1 b@2`, `A scan a..c` | the client remembers the applied versions, for later checks |
//! | `A commit 1 put:a@1=5 add:b@2=-1 check:c@3 get:d@1 range:a..c` | a transaction that shard 1 coordinates |
//! | `A batch put:a@1=5 get:b@1` | a write outside a transaction |
//! | `A get a@1` | a plain read |
//! | `A lock a@1 shared:b@1`, `A release 1` | a read for update on one shard, and its release |
//! | `A cancel 1` | the release of a client that has not received its priority |
//! | `timeout=500` in a request | its timeout in milliseconds, instead of 20 s |
//! | `stall 1`, `resume 1` | the shard stops committing its log, or continues |
//! | `cut 1`, `heal 1` | the shard loses its connections to the others, or regains them |
//! | `session=7` in a commit, `A settle 1 session=7` | the first write of that session, and its settling in slice 1 |
//! | `A advance 2` | advances the clock of the shard that the map lists for slice 2 |
//! | `seal 3 2`, `take-over`, `publish` | shard 3 stops owning its slice; shard 2 starts to own it; the map says so |
//! | `remove 3` | the map no longer has the shard |
//! | `wait 2000` | so many milliseconds pass |
//! | `data`, `locks` | all applied values; all locks |
//!
//! A put of a key that the client has read is conditional on that version.
#![allow(clippy::disallowed_methods, reason = "the runner reads and rewrites its scripts")]

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_node_limits::tenant::Tenant;
use krita_node_machine::Outcome;
use krita_node_machine::command::WriteCommand;
use krita_node_machine::command::step::{Decision, KeyRange, Step, TransactionId};
use krita_node_request::message::Message;
use krita_proto::frame::RequestMessage;
use krita_proto::ring::{HashRange, slice_of};
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Wire;
use krita_runtime::TaskClass;
use krita_runtime::sim::{Simulation, SimulationOptions};

use crate::transaction::host::Environment as _;
use crate::transaction::wire::{STEP_TIMEOUT, send, step_message, step_message_for_part};

mod batches;
mod fake_cluster;
mod overload;

use fake_cluster::{FakeCluster, SHARD_COUNT, digest};

/// How long the cluster runs after each command.
const SETTLE_TIME: Duration = Duration::from_millis(20);

#[derive(Default)]
struct Client {
    /// The versions that the client has read.
    versions: BTreeMap<Bytes, u64>,
    /// The items that the client has scanned.
    items: Vec<v1::ScanItem>,
    /// The priority of the client's transaction, once it has read for update. The owner ID changes with each commit.
    owner: Option<v1::LockOwner>,
}

/// The state that the tasks of a script share.
#[derive(Default)]
struct Record {
    events: Vec<String>,
    clients: BTreeMap<String, Client>,
    /// Clients by the start time of their transactions, which identifies a transaction in the log.
    names: BTreeMap<u64, String>,
}

impl Record {
    fn name_of(&self, transaction: &TransactionId) -> &str {
        let (_, name) = self.names.range(..=transaction.began_ms).next_back().expect("a client began it");
        name
    }

    fn describe_entry(&self, command: &WriteCommand, outcome: &Outcome) -> Option<String> {
        let entry = match command.step() {
            None => "write".to_owned(),
            Some(Step::Prepare(id) | Step::PrepareRanges { transaction: id, .. }) => {
                format!("prepare {}", self.name_of(id))
            }
            Some(Step::Decide { transaction, .. }) => format!("decide {}", self.name_of(transaction)),
            Some(Step::Settle(id)) => format!("settle {}", self.name_of(id)),
            Some(Step::Finish { transaction, decision: Decision::Abort }) => {
                format!("abort {}", self.name_of(transaction))
            }
            Some(Step::Finish { transaction, .. }) => format!("commit {}", self.name_of(transaction)),
            // Omit this step from the output, because its timing depends on the tick.
            Some(Step::Forget(_)) => return None,
            Some(Step::Refuse { .. }) => "refuse".to_owned(),
            Some(Step::AdvanceClock(_)) => "advance".to_owned(),
            Some(other) => format!("{other:?}"),
        };
        let keys: String =
            command.operations().iter().map(|operation| format!(" {}", key_name(&operation.key))).collect();
        let outcome = match outcome {
            Outcome::Applied(_) | Outcome::Prepared { .. } | Outcome::Finished => String::new(),
            Outcome::Settled(decision) => {
                if decision.commits() { ": committed" } else { ": aborted" }.to_owned()
            }
            Outcome::ConditionFailed { .. } => ": condition failed".to_owned(),
            Outcome::Locked(holder) => format!(": locked by {}", self.name_of(holder)),
            Outcome::AddFailed { .. } => ": add failed".to_owned(),
            Outcome::Over => ": too late".to_owned(),
            other => format!(": {other:?}"),
        };
        Some(format!("{entry}{keys}{outcome}"))
    }
}

struct Script {
    simulation: Simulation,
    cluster: Rc<FakeCluster>,
    record: Rc<RefCell<Record>>,
    /// Sessions can register for a second after this log time.
    started_ms: u64,
}

impl Script {
    fn new() -> Self {
        let simulation = Simulation::new(1, SimulationOptions::default());
        let record = Rc::<RefCell<Record>>::default();
        let observed = record.clone();
        let observer = move |shard, command: &WriteCommand, outcome: &Outcome| {
            let entry = observed.borrow().describe_entry(command, outcome);
            observed.borrow_mut().events.extend(entry.map(|entry| format!("shard {shard}: {entry}")));
        };
        let host = simulation.add_host("cluster");
        let cluster =
            simulation.block_on(host, |runtime| async { FakeCluster::start(runtime, Box::new(observer)) });
        let started_ms = cluster.host(0).clock_ms();
        Self { simulation, cluster, record, started_ms }
    }

    /// Executes a command, and returns the events that follow.
    fn execute(&self, command: &str) -> Vec<String> {
        let words: Vec<&str> = command.split_whitespace().collect();
        let shard = |word: &str| self.cluster.shard(word.parse().unwrap());
        match words[..] {
            ["stall", number] => shard(number).is_stalled.set(true),
            ["resume", number] => shard(number).is_stalled.set(false),
            ["cut", number] => shard(number).is_cut_off.set(true),
            ["heal", number] => shard(number).is_cut_off.set(false),
            ["seal", source, target] => self.cluster.seal(source.parse().unwrap(), target.parse().unwrap()),
            ["take-over"] => self.cluster.take_over(),
            ["publish"] => self.cluster.publish(),
            ["remove", number] => {
                shard(number).is_cut_off.set(true);
                shard(number).is_removed.set(true);
            }
            ["wait", ms] => self.simulation.run_for(Duration::from_millis(ms.parse().unwrap())),
            ["data"] => {
                let items = self.items(&KeyRange::default());
                let values =
                    items.iter().map(|item| format!("{}={}", key_name(&item.key), item.value.escape_ascii()));
                self.record.borrow_mut().events.push(values.collect::<Vec<_>>().join(" "));
            }
            ["locks"] => (1..=SHARD_COUNT).for_each(|shard| self.list_locks(shard)),
            [client, verb, ref arguments @ ..] => self.execute_for(client, verb, arguments),
            _ => panic!("unknown command: {command}"),
        }
        self.simulation.run_for(SETTLE_TIME);
        std::mem::take(&mut self.record.borrow_mut().events)
    }

    fn execute_for(&self, name: &str, verb: &str, arguments: &[&str]) {
        let timeout = arguments.iter().find_map(|word| word.strip_prefix("timeout="));
        let timeout_ms = timeout.map_or(20_000, |ms| ms.parse().unwrap());
        let session = arguments.iter().find_map(|word| word.strip_prefix("session="));
        let request_id = session.map(|session| v1::RequestId {
            session: session.parse().unwrap(),
            sequence: 1,
            lowest_unacknowledged: 1,
            register_until_ms: self.started_ms + 1_000,
            ..Default::default()
        });
        let is_option = |word: &str| word.starts_with("timeout=") || word.starts_with("session=");
        let arguments: Vec<&str> = arguments.iter().copied().filter(|word| !is_option(word)).collect();
        let mut record = self.record.borrow_mut();
        record.names.insert(self.cluster.host(0).clock_ms(), name.to_owned());
        let client = record.clients.entry(name.to_owned()).or_default();
        let operations = |client: &Client, words: &[&str]| {
            words.iter().map(|word| operation(client, word)).collect::<Vec<_>>()
        };
        let shard_of_first =
            |operations: &[v1::Operation]| slice_of(operations[0].key().unwrap(), SHARD_COUNT);
        let first_owner = v1::LockOwner { began_ms: 0, id: u64::from(name.as_bytes()[0]) << 32 };
        let owner = client.owner.unwrap_or(first_owner);
        match verb {
            "read" => {
                let items = self.items(&KeyRange::default());
                let version =
                    |key: &Bytes| items.iter().find(|item| item.key == key).map_or(0, |item| item.version);
                client.versions.extend(arguments.iter().map(|word| (key(word), version(&key(word)))));
            }
            "scan" => client.items = self.items(&range(arguments[0])),
            "commit" => {
                let (shard, operations) =
                    (arguments[0].parse().unwrap(), operations(client, &arguments[1..]));
                let request = v1::Transact {
                    shard,
                    operations,
                    timeout_ms,
                    request_id,
                    lock_owner: client.owner,
                    ..Default::default()
                };
                client.owner = client.owner.map(|owner| v1::LockOwner { id: 0, ..owner });
                self.request(name, request, |_, reply| {
                    let waited =
                        reply.contended.iter().map(|position| format!(", operation {position} waited"));
                    format!("committed{}{}", values(&reply.results), waited.collect::<String>())
                });
            }
            "batch" => {
                let operations = operations(client, &arguments);
                let request = v1::Batch {
                    shard: shard_of_first(&operations),
                    operations,
                    timeout_ms,
                    ..Default::default()
                };
                self.request(name, request, |_, reply| format!("written{}", values(&reply.results)));
            }
            "get" => {
                let operations = vec![operation(client, &format!("get:{}", arguments[0]))];
                let request =
                    v1::Batch { shard: shard_of_first(&operations), operations, ..Default::default() };
                self.request(name, request, |_, reply| format!("read{}", values(&reply.results)));
            }
            "lock" => {
                let gets = arguments.iter().map(|word| {
                    let get = v1::OperationGet {
                        key: key(word.trim_start_matches("shared:")),
                        shared: word.starts_with("shared:"),
                    };
                    v1::Operation { operation: Some(Wire::Get(get)) }
                });
                let operations: Vec<_> = gets.collect();
                let keys: Vec<Bytes> = operations.iter().map(|get| get.key().unwrap().clone()).collect();
                let lock = Some(v1::LockRequest { owner: Some(owner), ..Default::default() });
                let request = v1::Batch {
                    shard: shard_of_first(&operations),
                    operations,
                    timeout_ms,
                    lock,
                    ..Default::default()
                };
                self.request(name, request, |client, reply| {
                    client.owner = reply.lock_owner;
                    client
                        .versions
                        .extend(keys.into_iter().zip(reply.results.iter().map(|result| result.version)));
                    format!("locked{}", values(&reply.results))
                });
            }
            "release" | "cancel" => {
                let owner = Some(if verb == "cancel" { first_owner } else { owner });
                let lock = Some(v1::LockRequest { owner, release: true, ..Default::default() });
                let request = v1::Batch { shard: arguments[0].parse().unwrap(), lock, ..Default::default() };
                self.request(name, request, |_, _| "released".to_owned());
            }
            "settle" => {
                let request = v1::Settle {
                    shard: arguments[0].parse().unwrap(),
                    request_id,
                    age_ms: 1,
                    timeout_ms,
                    ..Default::default()
                };
                self.request(name, request, |_, reply| format!("applied: {}", reply.applied));
            }
            "advance" => {
                let position = HashRange::of_slice(arguments[0].parse().unwrap(), SHARD_COUNT).first();
                let ring = self.cluster.host(0).ring().unwrap();
                let part = ring.shards().find(|(_, range)| range.contains(position)).unwrap();
                let step = v1::transaction_step::Step::AdvanceClock(1);
                let request = step_message_for_part(part, &TransactionId::default(), step, STEP_TIMEOUT);
                self.request(name, request, |_, _| "advanced".to_owned());
            }
            _ => panic!("unknown request: {verb}"),
        }
    }

    /// Sends a request, and records the response when it arrives.
    fn request<M: RequestMessage + Into<Message>>(
        &self,
        name: &str,
        request: M,
        on_reply: impl FnOnce(&mut Client, M::Reply) -> String + 'static,
    ) {
        let (host, record, name) = (self.cluster.host(0), self.record.clone(), name.to_owned());
        self.cluster.runtime.spawn(TaskClass::Foreground, "client", async move {
            let response = send(&host, request, Tenant::default()).await;
            let mut record = record.borrow_mut();
            let event = match response {
                Ok(reply) => on_reply(record.clients.entry(name.clone()).or_default(), reply),
                Err(failure) if failure.contended => format!("{}: {}", failure.code, failure.message),
                Err(failure) => format!("{} at operation {}", failure.code, failure.operation),
            };
            if !event.is_empty() {
                record.events.push(format!("{name}: {event}"));
            }
        });
    }

    fn list_locks(&self, shard: u32) {
        let step = v1::transaction_step::Step::ListLocks(10);
        let request = step_message(ShardNumber(shard), &TransactionId::default(), step, STEP_TIMEOUT);
        self.request(&format!("shard {shard}"), request, |_, reply| {
            let row = |lock: &v1::LockInfo| {
                let key = lock.key.as_ref().map_or("-".to_owned(), |key| key_name(key));
                let (kind, age_s) = (lock.kind(), lock.age_ms / 1_000);
                format!(
                    "{kind:?} {key}, coordinator {}, {age_s} s, {} waiting",
                    lock.coordinator_shard, lock.waiters
                )
            };
            reply.locks.iter().map(row).collect::<Vec<_>>().join("; ")
        });
        self.simulation.run_for(Duration::from_millis(1));
    }

    fn items(&self, range: &KeyRange) -> Vec<v1::ScanItem> {
        let mut items: Vec<_> =
            (1..=SHARD_COUNT).flat_map(|shard| self.cluster.items(shard, range)).collect();
        items.sort_by(|a, b| a.key.cmp(&b.key));
        items
    }
}

/// The key for `name@shard`: the name with a suffix that hashes to that shard.
fn key(word: &str) -> Bytes {
    let shard: u32 = word.split_once('@').expect("a key names its shard").1.parse().unwrap();
    let mut candidates = (0..).map(|dots| format!("{word}{}", ".".repeat(dots)));
    candidates.find(|key| slice_of(key.as_bytes(), SHARD_COUNT) == shard).unwrap().into()
}

fn key_name(key: &[u8]) -> String {
    String::from_utf8_lossy(key).trim_end_matches('.').to_owned()
}

fn range(word: &str) -> KeyRange {
    let (start, end) = word.split_once("..").expect("a range");
    KeyRange { start: start.to_owned().into(), end: end.to_owned().into() }
}

fn operation(client: &Client, word: &str) -> v1::Operation {
    let (kind, argument) = word.split_once(':').expect("an operation names its kind");
    if kind == "range" {
        let (KeyRange { start, end }, seen) = (range(argument), digest(&client.items));
        let check = v1::OperationCheckRange {
            start,
            end,
            keys: seen.keys,
            digest: seen.digest,
            ..Default::default()
        };
        return v1::Operation { operation: Some(Wire::CheckRange(check)) };
    }
    let (name, value) = argument.split_once('=').unwrap_or((argument, ""));
    let key = key(name);
    let condition = client.versions.get(&key).map(|version| v1::condition::Condition::IfVersion(*version));
    let condition = condition.map(|condition| v1::Condition { condition: Some(condition) });
    let operation = match kind {
        "put" => Wire::Put(v1::OperationPut { key, value: value.to_owned().into(), condition }),
        "add" => Wire::Add(v1::OperationAdd {
            key,
            delta: value.parse().unwrap(),
            at_least: Some(0),
            ..Default::default()
        }),
        "check" => Wire::Check(v1::OperationCheck { key, condition }),
        "get" => Wire::Get(v1::OperationGet { key, shared: false }),
        _ => panic!("unknown operation: {word}"),
    };
    v1::Operation { operation: Some(operation) }
}

fn values(results: &[v1::OperationResult]) -> String {
    let value = |result: &v1::OperationResult| {
        if result.existed { result.value.escape_ascii().to_string() } else { "absent".to_owned() }
    };
    results.iter().map(|result| format!(" {}", value(result))).collect()
}

/// Runs a script, and compares its events with those in the file.
fn check(name: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("src/transaction/scripts/{name}.txt"));
    let expected = std::fs::read_to_string(&path).unwrap();
    let (script, mut found) = (Script::new(), String::new());
    for line in expected.lines().filter(|line| !line.starts_with("  ")) {
        writeln!(found, "{line}").unwrap();
        for event in line.strip_prefix("> ").map(|command| script.execute(command)).unwrap_or_default() {
            writeln!(found, "  {event}").unwrap();
        }
    }
    match std::env::var_os("KRITA_BLESS") {
        Some(_) => std::fs::write(&path, found).unwrap(),
        None => assert!(found == expected, "the events of {name}.txt are now:\n{found}"),
    }
}

macro_rules! scripts {
    ($($name:ident,)*) => {
        $(#[test]
        fn $name() {
            check(stringify!($name));
        })*
    };
}

scripts! {
    adds_share_a_coordinator,
    adds_share_a_participant,
    adds_wait_behind_a_read,
    advance_waits_for_range_in_transit,
    batch_gets_see_the_state_of_its_writes,
    canceled_waiter_gets_no_lock,
    commit,
    coordinator_stalls_before_deciding,
    crossed_advisory_locks,
    decision_follows_its_session,
    doomed_commit_prepares_nothing,
    emptied_coordinator_delivers_its_commit,
    failed_condition,
    idle_keys_are_backfilled,
    in_doubt_transaction,
    lease_expires,
    lease_holder_reads_a_locked_key,
    lost_commit_message,
    merged_slices_commit_in_one_entry,
    moved_failure_names_its_operation,
    moved_participant_is_planned_again,
    older_wounds_younger,
    queued_locks,
    range_check_waits_for_range_in_transit,
    range_is_read_after_it_is_locked,
    range_validation,
    reads_need_no_entry,
    removed_coordinator_counts_as_aborted,
    removed_participant_counts_as_finished,
    retry_keeps_its_place,
    settle_distrusts_previous_owner,
    settle_follows_moved_range,
    slow_holder_is_not_invalidated,
    slow_transaction_is_aborted_only_for_a_waiter,
    stale_transaction_does_not_wound,
    unavailable_participant,
    writer_is_not_overtaken,
}
