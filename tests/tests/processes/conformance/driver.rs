//! Sends commands to the driver of one client. A driver only translates; all expectations are in the scenarios.
//!
//! A driver reads one JSON command per line, and runs its commands concurrently. A command has an `id`, an `op` and a
//! `session`. A session owns one client, and its latest lock, watch, snapshot, job and unknown outcome. The reply is a
//! line with the `id` and either `result` or `error`. Durations are seconds, and `?` marks an optional
//! argument.
//!
//! | `op` | Arguments | Result |
//! |---|---|---|
//! | `connect` | `timeout`, `token?`, `token_file?`, `only_token?`, `profile?` | |
//! | `close` | | |
//! | `get`, `wait` | `key`, `timeout?` | The value or null. `wait` waits for the key to exist. |
//! | `put` | `key`, `value`, `if_version?`, `timeout?`, `idempotency_key?` | |
//! | `delete` | `key` | |
//! | `add` | `key`, `delta`, `at_least?`, `timeout?`, `idempotency_key?` | The sum, as a string |
//! | `batch` | `steps`, which are puts | Each one's error class, or null. Go and Java have no plain batches. |
//! | `add_spread` | `key`, `delta`, `idempotency_key?` | |
//! | `get_total` | `key` | The total, as a string |
//! | `move_total` | `key`, `to` | The amount, as a string |
//! | `scan` | `prefix` | Pairs of a key and a value |
//! | `loop` | `prefix`, `key`, `value`, `per_key?`, `stop?` | The last value of a scan; see below |
//! | `query` | `prefix`, `where` | The matching keys |
//! | `page` | `prefix`, `where`, `field` (to order by), `reverse`, `limit`, `cursor?` | `keys`, and `cursor` or `""` |
//! | `aggregate` | `prefix`, `where`, `name` (to group by), `field` | Each group's key, count, and sum as a string |
//! | `delete_prefix` | `prefix`, `queues` (to delete them too) | The number of keys and jobs |
//! | `delete_range` | `key` (the start), `to` | The number of keys |
//! | `create_index` | `name`, `prefix`, `field`, `unique?` | Replies when the index is ready |
//! | `snapshot`, `close_snapshot` | `prefix` to open it | |
//! | `snapshot_get`, `snapshot_sum` | `key` or `prefix` | The value or null, or the sum of a scan as a string |
//! | `was_applied` | `idempotency_key` | Whether work with this key has committed |
//! | `resolve` | | Whether the write with the unknown outcome was applied |
//! | `transact` | `steps`, `fenced?`, `timeout?`, `idempotency_key?`, `request?` | What its steps have read |
//! | `await_pause`, `resume` | | |
//! | `lock` | `key`, `ttl`, `timeout?` | The fencing number, or null if the lock is taken |
//! | `held`, `release` | | Whether the lock is, or was still, held |
//! | `await_loss` | | |
//! | `watch` | `prefix`, `after?`, `put?` (a key to write at once) | |
//! | `next_change` | | `kind`, `key`, `value` and `cursor`, or null at the end |
//! | `catch_up` | | The number of changes in each consistent page up to now |
//! | `idle_cursor` | `after` | The next other cursor of a watch that has no changes |
//! | `send` | `queue`, `body` | |
//! | `receive` | `queue`, `visibility` | `body` and `attempts`, or null at the end |
//! | `ack` | `queue` | |
//! | `work` | `queue`, `visibility`, `concurrency`, `settle?` | Replies when the worker has ended |
//! | `next_job` | | `body` and `attempts` of the next job that a handler has started |
//! | `finish_job` | `fail?`, `steps?` | Lets one handler return, fail, or end with a transaction |
//! | `stop_work` | | Begins a graceful stop |
//! | `cancel` | | Cancels the running command that has `cancelable`, which then fails with the class `Canceled` |
//!
//! The steps of a transaction are `get`, `scan`, `put`, `delete`, `add`, `add_spread`, `get_total`, `ack`, `send`,
//! `patch` and `patch_or_create` (`key`: they set `n` to 1),
//! `increment` (`key`, `delta`: a read and a put) and `pause`, which completes `await_pause` and waits for `resume`.
//!
//! `loop` scans in pages of at most 1,000 items. It puts the key after the first item, and with `stop` ends there.
//!
//! With `only_token`, the client's token source returns that token once, and from then on hangs.
//!
//! With `settle`, a handler does not wait: in one transaction, it acknowledges its job and adds 1 to the key in the
//! body. With `hex`, the keys and values of a command or step, and of its result, are hexadecimal. `delta` and
//! `at_least` may be strings.
//!
//! An error has a `class`, named as in Python, and `key`, `index` and `current_version` if its class has them.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use krita_tests::clients::{go_program, is_selected, java_program};
use krita_tests::npm::typescript_program;
use krita_tests::process::{Cluster, end};
use krita_tests::python::{with_cluster, with_package};
use krita_tests::source::root;
use serde_json::{Value, json};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use super::networks::Machine;
use super::rust_driver;

/// How long a command may take on a busy machine.
pub(super) const REPLY_MAX: Duration = Duration::from_secs(45);

pub(super) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// A driver that is built.
pub(super) struct Program {
    name: &'static str,
    /// The Rust driver has none.
    command: Option<Command>,
    needs_profile: bool,
}

impl Program {
    /// Builds a client's driver in `output`. Returns `None` if the client is not selected, or its tools are missing.
    pub(super) fn build(name: &'static str, output: &Path) -> Option<Self> {
        let command = match name {
            _ if !is_selected(name) => return None,
            "rust" => return Some(Self { name, command: None, needs_profile: false }),
            "typescript" => typescript_program("clients/typescript/tests/conformance-driver.ts")?,
            "go" => go_program("./internal/conformance", output)?,
            "java" => java_program("tools", "ConformanceDriver", output)?,
            _ => {
                let mut command = Command::new(with_package()?);
                command.arg(root().join("clients/python/tests/conformance_driver.py")).arg(name);
                command
            }
        };
        Some(Self { name, command: Some(command), needs_profile: false })
    }

    /// Makes later drivers run on a machine that has no settings for the clients.
    pub(super) fn move_to(&mut self, machine: &Machine) {
        self.command = self.command.as_ref().map(|command| machine.host(command));
        self.needs_profile = true;
    }

    /// Starts a driver whose clients are configured with only this port.
    pub(super) fn start(&mut self, cluster: &Cluster, port: u16) -> Driver {
        let mut driver = match &mut self.command {
            None => Driver::in_process(cluster, port),
            Some(command) if self.needs_profile => Driver::spawn(self.name, command),
            Some(command) => {
                Driver::spawn(self.name, with_cluster(command, cluster).env("KRITA_PORT", port.to_string()))
            }
        };
        driver.needs_profile = self.needs_profile;
        driver
    }
}

/// The driver of one client. Dropping it ends the driver.
pub(super) struct Driver {
    pub(super) name: &'static str,
    /// A client connects only with a `profile`.
    pub(super) needs_profile: bool,
    commands: UnboundedSender<Value>,
    replies: Replies,
    next_id: AtomicU64,
    process: Option<Child>,
}

/// The commands that wait for their replies, by ID.
#[derive(Clone, Default)]
pub(super) struct Replies(Arc<Mutex<BTreeMap<u64, Sender<Value>>>>);

/// A command that was sent.
pub(super) struct Pending {
    command: Value,
    reply: Receiver<Value>,
}

impl Driver {
    /// Starts the driver of the Rust client in a thread.
    pub(super) fn in_process(cluster: &Cluster, port: u16) -> Self {
        let (commands, received) = unbounded_channel();
        let driver = Self::new("rust", commands, None);
        let options = kritaclient::Options::new(cluster.cluster_name(), [format!("127.0.0.1:{port}")]);
        let options = options.token(cluster.token()).certificates(cluster.certificates()).unwrap();
        let replies = driver.replies.clone();
        thread::spawn(move || rust_driver::serve(&options, received, &replies));
        driver
    }

    /// Starts a driver that uses its stdin and stdout.
    fn spawn(name: &'static str, command: &mut Command) -> Self {
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (mut stdin, stdout) = (process.stdin.take().unwrap(), process.stdout.take().unwrap());
        let (commands, mut received) = unbounded_channel();
        let driver = Self::new(name, commands, Some(process));
        thread::spawn(move || {
            while let Some(command) = received.blocking_recv() {
                stdin.write_all(format!("{command}\n").as_bytes()).expect("the driver is running");
            }
        });
        let replies = driver.replies.clone();
        thread::spawn(move || {
            for line in BufReader::new(stdout).lines() {
                replies.deliver(serde_json::from_str(&line.unwrap()).expect("a driver prints only replies"));
            }
        });
        driver
    }

    fn new(name: &'static str, commands: UnboundedSender<Value>, process: Option<Child>) -> Self {
        Self {
            name,
            needs_profile: false,
            commands,
            replies: Replies::default(),
            next_id: AtomicU64::new(0),
            process,
        }
    }

    pub(super) fn start(&self, mut command: Value) -> Pending {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        command["id"] = json!(id);
        let (sender, reply) = mpsc::channel();
        self.replies.0.lock().unwrap().insert(id, sender);
        self.commands.send(command.clone()).expect("the driver is running");
        Pending { command, reply }
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.process.iter_mut().for_each(end);
    }
}

impl Replies {
    pub(super) fn deliver(&self, reply: Value) {
        let id = reply["id"].as_u64().expect("a reply has an ID");
        let waiting = self.0.lock().unwrap().remove(&id).expect("a command has one reply");
        // The scenario may have failed in the meantime.
        drop(waiting.send(reply));
    }
}

impl Pending {
    /// Waits for the result or the error.
    #[track_caller]
    pub(super) fn outcome(&self) -> Result<Value, Value> {
        let Ok(reply) = self.reply.recv_timeout(REPLY_MAX) else { panic!("no reply to {}", self.command) };
        match reply.get("error") {
            Some(error) => Err(error.clone()),
            None => Ok(reply["result"].clone()),
        }
    }

    /// Asserts that the command succeeds, and returns its result.
    #[track_caller]
    pub(super) fn result(self) -> Value {
        match self.outcome() {
            Ok(result) => result,
            Err(error) => panic!("{} failed: {error}", self.command),
        }
    }

    /// Asserts that the command fails with one of `classes`, and returns the error.
    #[track_caller]
    pub(super) fn fails(self, classes: &[&str]) -> Value {
        match self.outcome() {
            Err(error) if classes.iter().any(|class| error["class"] == *class) => error,
            outcome => panic!("{} must fail with {classes:?}: {outcome:?}", self.command),
        }
    }

    /// Asserts that the command is still running after `period`.
    #[track_caller]
    pub(super) fn still_runs_after(&self, period: Duration) {
        if let Ok(reply) = self.reply.recv_timeout(period) {
            panic!("{} must keep waiting: {reply}", self.command);
        }
    }
}
