//! The driver of the async Rust client. [`super::driver`] describes its commands.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Mutex;
use std::time::Duration;

use kritaclient::{
    Add, AddSpread, Aggregation, AtomicBatch, BatchOperation, Client, Condition, Error, ErrorCode, Fence,
    IndexDefinition, Job, Lock, LockOptions, Once, Operation, Options, Profile, Query, Queue, RangeDelete,
    ReceiveOptions, Result, ScanOptions, Shutdown, Snapshot, Transaction, Watch, WatchOptions, WorkOptions,
    parse_filter, parse_path,
};
use serde_json::{Value, json};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::{Notify, watch};
use tokio::task::{LocalSet, spawn_local};

use super::driver::{Replies, hex};

/// In Rust, a repeated idempotency key is a result. In the other clients, it is an error of this class.
const ALREADY_APPLIED: &str = "AlreadyApplied";

/// Runs commands until their channel is closed.
pub(super) fn serve(options: &Options, mut commands: UnboundedReceiver<Value>, replies: &Replies) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    LocalSet::new().block_on(&runtime, async {
        let mut sessions: BTreeMap<String, Rc<Session>> = BTreeMap::new();
        while let Some(command) = commands.recv().await {
            let session = Rc::clone(sessions.entry(text(&command, "session")).or_default());
            let (options, replies) = (options.clone(), replies.clone());
            spawn_local(async move { replies.deliver(session.reply(options, &command).await) });
        }
    });
}

#[derive(Default)]
struct Session {
    client: RefCell<Option<Client>>,
    lock: RefCell<Option<Lock>>,
    watch: RefCell<Option<Watch>>,
    snapshot: RefCell<Option<Rc<Snapshot>>>,
    receipt: RefCell<String>,
    unknown: RefCell<Option<Error>>,
    paused: Notify,
    is_resumed: watch::Sender<bool>,
    canceled: Notify,
    started_jobs: Mailbox,
    job_endings: Mailbox,
    shutdown: Shutdown,
}

/// Passes values between commands and handlers, in order.
#[derive(Default)]
struct Mailbox {
    values: RefCell<VecDeque<Value>>,
    pushed: Notify,
}

impl Mailbox {
    fn push(&self, value: Value) {
        self.values.borrow_mut().push_back(value);
        self.pushed.notify_one();
    }

    async fn pop(&self) -> Value {
        loop {
            let first = self.values.borrow_mut().pop_front();
            match first {
                Some(value) => return value,
                None => self.pushed.notified().await,
            }
        }
    }
}

impl Session {
    async fn reply(&self, options: Options, command: &Value) -> Value {
        let id = &command["id"];
        let outcome = tokio::select! {
            outcome = self.execute(options, command) => outcome,
            () = self.canceled.notified(), if command["cancelable"] == true => {
                return json!({"id": id, "error": {"class": "Canceled"}});
            }
        };
        if let Err(error @ Error::UnknownOutcome(_)) = &outcome {
            self.unknown.replace(Some(error.clone()));
        }
        match outcome {
            Ok(result) if result == ALREADY_APPLIED => json!({"id": id, "error": {"class": result}}),
            Ok(result) => json!({"id": id, "result": result}),
            Err(error) => json!({"id": id, "error": describe(&error)}),
        }
    }

    async fn execute(&self, options: Options, command: &Value) -> Result<Value> {
        let (op, timeout) = (text(command, "op"), seconds(command, "timeout"));
        if op == "connect" {
            let profile = command["profile"].as_str().map(|folder| Profile::named(folder)?.options());
            let mut options = profile.unwrap_or(Ok(options))?.timeout(timeout.unwrap());
            if let Some(token) = command["token"].as_str() {
                options = options.token(token);
            }
            if let Some(file) = command["token_file"].as_str() {
                options = options.token_file(file)?;
            }
            if let Some(token) = command["only_token"].as_str() {
                let unused = Mutex::new(Some(token.to_owned()));
                options = options.token_callback(move || {
                    let token = unused.lock().unwrap().take();
                    async move {
                        match token {
                            Some(token) => Ok::<_, Error>(token),
                            None => std::future::pending().await,
                        }
                    }
                });
            }
            let client = Client::connect(options).await?;
            self.client.replace(Some(client));
            return Ok(Value::Null);
        }
        let client = self.client.borrow().clone().expect("the session is connected");
        let limited = timeout.map_or_else(|| client.clone(), |timeout| client.with_timeout(timeout));
        let (key, once) = (data(command, "key"), text(command, "idempotency_key"));
        match op.as_str() {
            "was_applied" => return Ok(json!(client.was_applied(once.as_str()).await?)),
            _ if !once.is_empty() => {
                let body = async |t: &mut Transaction| self.run_steps(&client, t, command).await;
                let done = match (op.as_str(), command.get("request")) {
                    ("transact", Some(request)) => limited.transact_request(once, request, body).await?,
                    ("transact", None) => limited.transact_once(once, body).await?,
                    _ => {
                        let mut batch = AtomicBatch::default();
                        batch.operations.push(match op.as_str() {
                            "add" => BatchOperation::Add(add(command)),
                            "add_spread" => AddSpread::new(key, add(command).delta).into(),
                            _ => BatchOperation::Basic(Operation::Put {
                                key: key.into(),
                                value: data(command, "value").into(),
                                condition: condition(command),
                            }),
                        });
                        let is_new = limited.commit_once(once, batch).await? == Once::Applied(());
                        if is_new { Once::Applied(Value::Null) } else { Once::AlreadyApplied }
                    }
                };
                return Ok(if let Once::Applied(reads) = done { reads } else { json!(ALREADY_APPLIED) });
            }
            "close" => client.close(),
            "get" => return Ok(json!(limited.get(key).await?.map(|entry| shown(command, &entry.value)))),
            "wait" => {
                let record = client.wait(key, 0, timeout.unwrap_or(Duration::MAX)).await?;
                return Ok(json!(record.map(|record| lossy(&record.value))));
            }
            "put" => {
                limited.put_with(key, data(command, "value"), condition(command).into()).await?;
            }
            "delete" => {
                client.delete(key).await?;
            }
            "add" => {
                return Ok(json!(limited.add_with(add(command)).await?.value.map(|sum| sum.to_string())));
            }
            "add_spread" => limited.add_spread(key, add(command).delta).await?,
            "get_total" => return Ok(json!(limited.get_total(key).await?.to_string())),
            "move_total" => {
                return Ok(json!(limited.move_total(key, data(command, "to")).await?.to_string()));
            }
            "batch" => {
                let puts = command["steps"].as_array().unwrap().iter().map(|step| Operation::Put {
                    key: data(step, "key").into(),
                    value: data(step, "value").into(),
                    condition: condition(step),
                });
                let results = Box::pin(client.batch(puts.collect())).await;
                let errors = results.into_iter().map(|it| it.err().map(|it| describe(&it)["class"].take()));
                return Ok(json!(errors.collect::<Vec<_>>()));
            }
            "scan" => return scan(&client, command).await,
            "loop" => return Box::pin(scan_around_put(&client, command)).await,
            "query" => return query(&client, command).await,
            "resolve" => {
                let error = self.unknown.take().expect("an outcome is unknown");
                return Ok(json!(client.resolve(&error).await?.is_some()));
            }
            "transact" if command["fenced"] == true => {
                let fence = self.fence();
                return limited
                    .transact_fenced(&fence, async |t| self.run_steps(&client, t, command).await)
                    .await;
            }
            "transact" => return limited.transact(async |t| self.run_steps(&client, t, command).await).await,
            "await_pause" => self.paused.notified().await,
            "resume" => {
                self.is_resumed.send_replace(true);
            }
            "lock" => {
                let mut options = LockOptions::new(seconds(command, "ttl").unwrap());
                if let Some(timeout) = timeout {
                    options = options.wait(timeout);
                }
                let Some(lock) = client.lock_with(key, options).await? else { return Ok(Value::Null) };
                drop(self.lock.replace(Some(lock)));
                return Ok(json!(self.fence().number()));
            }
            "held" => return Ok(json!(self.fence().is_held())),
            "await_loss" => drop(self.fence().lost().await),
            "release" => {
                let lock = self.lock.take().expect("a lock was acquired");
                return Ok(json!(lock.release().await?));
            }
            "watch" => {
                let mut options = WatchOptions::prefix(text(command, "prefix"));
                if let Some(cursor) = command["after"].as_str() {
                    options = options.after(cursor);
                }
                let watch = client.watch(options).await?;
                self.watch.replace(Some(watch));
                if let Some(key) = command["put"].as_str() {
                    client.put(key.to_owned(), "").await?;
                }
            }
            "next_change" => return self.next_change(&client).await,
            "receive" => {
                let options = ReceiveOptions::default().visibility(seconds(command, "visibility").unwrap());
                let mut receiver = client.queue(text(command, "queue")).receive(options);
                let Some(job) = receiver.next().await.transpose()? else { return Ok(Value::Null) };
                self.receipt.replace(job.receipt);
                return Ok(json!({"body": lossy(&job.body), "attempts": job.attempts}));
            }
            "ack" => {
                let receipt = self.receipt.borrow().clone();
                client.queue(text(command, "queue")).ack(&receipt).await?;
            }
            "send" => drop(client.queue(text(command, "queue")).send(text(command, "body")).await?),
            "work" => Box::pin(self.work(&client, command)).await?,
            "next_job" => return Ok(self.started_jobs.pop().await),
            "finish_job" => self.job_endings.push(command.clone()),
            "stop_work" => self.shutdown.begin(),
            "cancel" => self.canceled.notify_one(),
            _ => return Box::pin(self.report(&client, command)).await,
        }
        Ok(Value::Null)
    }

    async fn report(&self, client: &Client, command: &Value) -> Result<Value> {
        let (prefix, name) = (text(command, "prefix"), text(command, "name"));
        let snapshot = || self.snapshot.borrow().clone().expect("a snapshot is open");
        let field = || parse_path(&text(command, "field"));
        let matches =
            || parse_filter(&text(command, "where")).map(|it| Query::prefix(prefix.clone()).filter(it));
        match text(command, "op").as_str() {
            "snapshot" => {
                let opened = client.snapshot_of(ScanOptions::prefix(prefix)).await?;
                self.snapshot.replace(Some(Rc::new(opened)));
            }
            "close_snapshot" => drop(self.snapshot.take()),
            "snapshot_get" => {
                return Ok(json!(snapshot().get(text(command, "key")).await?.map(|it| lossy(&it.value))));
            }
            "snapshot_sum" => {
                let (mut scan, mut sum) = (snapshot().scan(ScanOptions::prefix(prefix)), 0);
                while let Some(item) = scan.next().await.transpose()? {
                    sum += lossy(&item.value).parse::<i64>().unwrap();
                }
                return Ok(json!(sum.to_string()));
            }
            "page" => {
                let mut query = matches()?.order_by(field()?).limit(command["limit"].as_u64().unwrap());
                if command["reverse"] == true {
                    query = query.reverse();
                }
                if let Some(cursor) = command["cursor"].as_str() {
                    query = query.after(cursor);
                }
                let (mut results, mut keys) = (client.query(query), Vec::new());
                while let Some(item) = results.next().await.transpose()? {
                    keys.push(lossy(&item.key));
                }
                return Ok(json!({"keys": keys, "cursor": results.cursor().unwrap_or_default()}));
            }
            "delete_range" => {
                let bound = |name: &str| command[name].as_str().unwrap().to_owned();
                return Ok(json!(client.delete_range(bound("key"), bound("to")).await?));
            }
            "delete_prefix" => {
                let delete = RangeDelete::prefix(prefix);
                let mut delete = if command["queues"] == true { delete.delete_queues() } else { delete };
                return Ok(json!(client.delete_to_end(&mut delete).await?));
            }
            "aggregate" => {
                let sums = Aggregation::default().group_by(parse_path(&name)?).sum(field()?);
                let groups = client.aggregate(matches()?, &sums).await?.groups;
                let rows =
                    groups.iter().map(|it| json!([it.key[0].trim_matches('"'), it.count, it.values[0].json]));
                return Ok(rows.collect());
            }
            "create_index" => {
                let index = IndexDefinition::new(prefix, [field()?]);
                client
                    .create_index_with(&name, if command["unique"] == true { index.unique() } else { index })
                    .await?;
                if command["unique"] != true {
                    client.wait_for_index(&name, Duration::MAX).await?;
                }
            }
            "catch_up" => {
                let mut watch = self.watch.take().expect("a watch is open");
                let (now, mut sizes) = (watch.current_version(None).await?, Vec::new());
                loop {
                    let page = watch.next_page().await?;
                    sizes.extend(page.is_consistent().then_some(page.changes.len()));
                    if page.resolved_version >= now {
                        return Ok(json!(sizes));
                    }
                }
            }
            "idle_cursor" => {
                let mut watch = self.watch.take().expect("a watch is open");
                while watch.next_page().await?.cursor == text(command, "after") {}
                return Ok(json!(watch.cursor()));
            }
            _ => panic!("unknown command: {command}"),
        }
        Ok(Value::Null)
    }

    async fn work(&self, client: &Client, command: &Value) -> Result<()> {
        let options = WorkOptions::default()
            .visibility(seconds(command, "visibility").unwrap())
            .concurrency(command["concurrency"].as_u64().unwrap() as usize)
            .shutdown(&self.shutdown);
        let (name, settles) = (text(command, "queue"), command["settle"] == true);
        client
            .work(&[name.as_str()], options, |queue, job| Box::pin(self.handle(client, settles, queue, job)))
            .await
    }

    async fn handle(&self, client: &Client, settles: bool, queue: Queue, job: Job) -> Result<()> {
        if settles {
            let settle = async |t: &mut Transaction| {
                t.add_with(Add::new(job.body.clone(), 1));
                queue.within(t).ack(&job.receipt);
                Ok(())
            };
            return client.transact(settle).await;
        }
        self.started_jobs.push(json!({"body": lossy(&job.body), "attempts": job.attempts}));
        let ending = self.job_endings.pop().await;
        if ending["fail"] == true {
            return Err(Error::new(ErrorCode::Internal, "the handler has failed"));
        }
        if ending["steps"].is_array() {
            client.transact(async |t| self.run_steps(client, t, &ending).await).await?;
        }
        Ok(())
    }

    async fn run_steps(&self, client: &Client, t: &mut Transaction, command: &Value) -> Result<Value> {
        let mut reads: Vec<Value> = Vec::new();
        for step in command["steps"].as_array().unwrap() {
            let key = data(step, "key");
            match text(step, "op").as_str() {
                "put" => t.put_if(key, data(step, "value"), condition(step)),
                "delete" => t.delete(key),
                "get" => reads.push(json!(t.get(key).await?.map(|value| shown(step, &value)))),
                "scan" => {
                    let items = t.scan(ScanOptions::prefix(data(step, "prefix"))).await?;
                    reads.push(
                        items
                            .iter()
                            .map(|(key, value)| json!([shown(step, key), shown(step, value)]))
                            .collect(),
                    );
                }
                "add" => t.add_with(add(step)),
                "add_spread" => t.add_spread(key, add(step).delta),
                "get_total" => reads.push(json!(t.get_total(key).await?.to_string())),
                "patch" => t.patch(key, r#"{"n":1}"#).await?,
                "patch_or_create" => {
                    t.patch_with(kritaclient::Patch::new(key, r#"{"n":1}"#).create()).await?
                }
                "increment" => {
                    let before: i64 =
                        t.get(key.clone()).await?.map_or(0, |value| lossy(&value).parse().unwrap());
                    t.put(key, (before + integer(step, "delta").unwrap()).to_string());
                }
                "send" => drop(client.queue(text(step, "queue")).within(t).send(text(step, "body"))),
                "ack" => client.queue(text(step, "queue")).within(t).ack(&self.receipt.borrow()),
                "pause" => {
                    self.paused.notify_one();
                    let mut is_resumed = self.is_resumed.subscribe();
                    drop(is_resumed.wait_for(|is_resumed| *is_resumed).await);
                }
                _ => panic!("unknown step: {step}"),
            }
        }
        Ok(Value::Array(reads))
    }

    async fn next_change(&self, client: &Client) -> Result<Value> {
        let mut watch = self.watch.take().expect("a watch is open");
        let next = watch.next().await;
        self.watch.replace(Some(watch));
        let change = match next {
            None => return Ok(Value::Null),
            // Rust reports the close as the watch's last item.
            Some(Err(Error::Unavailable(_))) if client.is_closed() => return Ok(Value::Null),
            Some(change) => change?,
        };
        let value = change.value()?.map(|value| lossy(value));
        Ok(
            json!({"kind": change.kind.name(), "key": lossy(&change.key), "value": value, "cursor": change.cursor}),
        )
    }

    fn fence(&self) -> Fence {
        self.lock.borrow().as_ref().expect("a lock was acquired").fence().clone()
    }
}

async fn scan(client: &Client, command: &Value) -> Result<Value> {
    let (mut scan, mut items) = (client.scan(ScanOptions::prefix(data(command, "prefix"))), Vec::new());
    while let Some(item) = scan.next().await.transpose()? {
        items.push([shown(command, &item.key), shown(command, &item.value)]);
    }
    Ok(json!(items))
}

async fn scan_around_put(client: &Client, command: &Value) -> Result<Value> {
    let options = ScanOptions { page_items: 20, ..ScanOptions::prefix(text(command, "prefix")) };
    let mut scan = client.scan(if command["per_key"] == true { options.per_key() } else { options });
    let mut last = scan.next().await.expect("the range has a key")?;
    client.put(text(command, "key"), text(command, "value")).await?;
    while command["stop"] != true
        && let Some(item) = scan.next().await.transpose()?
    {
        last = item;
    }
    Ok(json!(lossy(&last.value)))
}

async fn query(client: &Client, command: &Value) -> Result<Value> {
    let query = Query::prefix(text(command, "prefix")).filter(parse_filter(&text(command, "where"))?);
    let (mut results, mut keys) = (client.query(query), Vec::new());
    while let Some(item) = results.next().await.transpose()? {
        keys.push(lossy(&item.key));
    }
    Ok(json!(keys))
}

fn describe(error: &Error) -> Value {
    let mut described = match error {
        Error::InvalidRequest(_) => json!({"class": "RequestError", "lock_held": error.is_lock_held()}),
        Error::KeyReused(_) => json!({"class": "KeyReused"}),
        Error::Denied(_) => json!({"class": "AccessError"}),
        Error::Unavailable(_) => json!({"class": "UnavailableError"}),
        Error::UnknownOutcome(_) => json!({"class": "OutcomeUnknown"}),
        Error::LockLost { .. } => json!({"class": "LockLost"}),
        Error::IndexBuildFailed { .. } => json!({"class": "IndexBuildFailed"}),
        Error::QueueFull(_) => json!({"class": "QueueFull"}),
        Error::JobLost { .. } => json!({"class": "JobLost"}),
        Error::UniqueViolation { index, .. } => json!({"class": "UniqueViolation", "index": index}),
        Error::ConditionFailed { current_version, .. } => {
            json!({"class": "ConditionFailed", "current_version": current_version})
        }
        Error::WriteConditionFailed { key, current_version, .. } => {
            json!({"class": "WriteConditionFailed", "key": lossy(key), "current_version": current_version})
        }
        Error::AddFailed { key, .. } => {
            let class = match error.code() {
                ErrorCode::OutOfBounds => "OutOfBounds",
                ErrorCode::NotAnInteger => "NotAnInteger",
                _ => "IntegerOverflow",
            };
            json!({"class": class, "key": lossy(key)})
        }
        _ => json!({"class": "unexpected"}),
    };
    described["message"] = json!(error.to_string());
    described
}

fn add(command: &Value) -> Add {
    let add = Add::new(text(command, "key"), integer(command, "delta").unwrap());
    match integer(command, "at_least") {
        Some(bound) => add.at_least(bound),
        None => add,
    }
}

fn condition(command: &Value) -> Condition {
    command["if_version"].as_u64().map_or(Condition::None, Condition::IfVersion)
}

fn text(command: &Value, name: &str) -> String {
    command[name].as_str().unwrap_or_default().to_owned()
}

fn integer(command: &Value, name: &str) -> Option<i64> {
    command[name].as_i64().or_else(|| text(command, name).parse().ok())
}

fn data(command: &Value, name: &str) -> Vec<u8> {
    let text = text(command, name);
    if command["hex"] != true {
        return text.into_bytes();
    }
    (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap()).collect()
}

fn shown(command: &Value, bytes: &[u8]) -> String {
    if command["hex"] == true { hex(bytes) } else { lossy(bytes) }
}

fn seconds(command: &Value, name: &str) -> Option<Duration> {
    command[name].as_f64().map(Duration::from_secs_f64)
}

fn lossy(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
