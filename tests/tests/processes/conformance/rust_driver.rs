//! The driver of the async Rust client. [`super::driver`] describes its commands.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use kritaclient::{
    Add, Client, Condition, Error, ErrorCode, Fence, Lock, LockOptions, Options, ReceiveOptions, Result,
    Transaction, Watch, WatchOptions,
};
use serde_json::{Value, json};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::{Notify, watch};
use tokio::task::{LocalSet, spawn_local};

use super::driver::Replies;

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
    receipt: RefCell<String>,
    unknown: RefCell<Option<Error>>,
    paused: Notify,
    is_resumed: watch::Sender<bool>,
    canceled: Notify,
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
            Ok(result) => json!({"id": id, "result": result}),
            Err(error) => json!({"id": id, "error": describe(&error)}),
        }
    }

    async fn execute(&self, options: Options, command: &Value) -> Result<Value> {
        let (op, timeout) = (text(command, "op"), seconds(command, "timeout"));
        if op == "connect" {
            let mut options = options.timeout(timeout.unwrap());
            if let Some(token) = command["token"].as_str() {
                options = options.token(token);
            }
            let client = Client::connect(options).await?;
            self.client.replace(Some(client));
            return Ok(Value::Null);
        }
        let client = self.client.borrow().clone().expect("the session is connected");
        let limited = timeout.map_or_else(|| client.clone(), |timeout| client.with_timeout(timeout));
        let key = text(command, "key");
        match op.as_str() {
            "close" => client.close(),
            "get" => return Ok(json!(limited.get(key).await?.map(|entry| lossy(&entry.value)))),
            "wait" => {
                let record = client.wait(key, 0, timeout.unwrap_or(Duration::MAX)).await?;
                return Ok(json!(record.map(|record| lossy(&record.value))));
            }
            "put" => {
                limited.put_with(key, text(command, "value"), condition(command).into()).await?;
            }
            "add" => {
                client.add_with(add(command)).await?;
            }
            "resolve" => {
                let error = self.unknown.take().expect("an outcome is unknown");
                return Ok(json!(client.resolve(&error).await?.is_some()));
            }
            "transact" if command["fenced"] == true => {
                let fence = self.fence();
                limited.transact_fenced(&fence, async |t| self.run_steps(&client, t, command).await).await?;
            }
            "transact" => limited.transact(async |t| self.run_steps(&client, t, command).await).await?,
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
            "cancel" => self.canceled.notify_one(),
            _ => panic!("unknown command: {command}"),
        }
        Ok(Value::Null)
    }

    async fn run_steps(&self, client: &Client, t: &mut Transaction, command: &Value) -> Result<()> {
        for step in command["steps"].as_array().unwrap() {
            let key = text(step, "key");
            match text(step, "op").as_str() {
                "put" => t.put_if(key, text(step, "value"), condition(step)),
                "add" => t.add_with(add(step)),
                "increment" => {
                    let before: i64 =
                        t.get(key.clone()).await?.map_or(0, |value| lossy(&value).parse().unwrap());
                    t.put(key, (before + step["delta"].as_i64().unwrap()).to_string());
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
        Ok(())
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

fn describe(error: &Error) -> Value {
    let mut described = match error {
        Error::InvalidRequest(_) => json!({"class": "RequestError"}),
        Error::Denied(_) => json!({"class": "AccessError"}),
        Error::Unavailable(_) => json!({"class": "UnavailableError"}),
        Error::UnknownOutcome(_) => json!({"class": "OutcomeUnknown"}),
        Error::LockLost { .. } => json!({"class": "LockLost"}),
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
    let add = Add::new(text(command, "key"), command["delta"].as_i64().unwrap());
    match command["at_least"].as_i64() {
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

fn seconds(command: &Value, name: &str) -> Option<Duration> {
    command[name].as_f64().map(Duration::from_secs_f64)
}

fn lossy(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
