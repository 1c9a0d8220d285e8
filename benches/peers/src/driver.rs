//! Sends the commands of the overload benchmark through the Rust client, like the conformance drivers of the other
//! clients. `benches/workloads/overload/clients.py` writes them, one per line, and does not wait for their replies.

use std::io::{BufWriter, Write as _};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use anyhow::{Context as _, Result};
use kritaclient::{Client, Condition, Error, NewJob, Options};
use serde::Deserialize;
use tokio::sync::mpsc::unbounded_channel;
use tokio::task::{LocalSet, spawn_local};

#[derive(Deserialize)]
struct Line {
    id: u64,
    #[serde(flatten)]
    command: Command,
}

#[derive(Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
enum Command {
    Connect { timeout: f64 },
    Put { key: String, value: String },
    Transact { steps: Vec<Step> },
}

#[derive(Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
enum Step {
    Put { key: String, value: String, if_version: u64 },
    Add { key: String, delta: i64 },
    Send { queue: String, body: String },
}

/// A command's ID and its result.
type Reply = (u64, Result<(), Error>);

/// Serves standard input until it ends.
pub async fn serve(options: Options) -> Result<()> {
    // Other threads parse and print, so that this one spends its time in the client.
    let (parsed, mut lines) = unbounded_channel();
    std::thread::spawn(move || {
        let mut input = std::io::stdin().lines().map_while(Result::ok);
        input.try_for_each(|line| parsed.send(serde_json::from_str::<Line>(&line)).ok())
    });
    let (replies, unprinted) = channel();
    std::thread::spawn(move || print(&unprinted));
    let mut client = None;
    let serving = async {
        while let Some(Line { id, command }) = lines.recv().await.transpose()? {
            if let Command::Connect { timeout } = command {
                client =
                    Some(Client::connect(options.clone().timeout(Duration::from_secs_f64(timeout))).await?);
            }
            let (client, replies) = (client.clone().context("connect must come first")?, replies.clone());
            spawn_local(async move { replies.send((id, execute(&client, command).await)).is_ok() });
        }
        Ok(())
    };
    LocalSet::new().run_until(serving).await
}

async fn execute(client: &Client, command: Command) -> Result<(), Error> {
    let steps = match command {
        Command::Connect { .. } => return Ok(()),
        Command::Put { key, value } => return client.put(key, value).await.map(drop),
        Command::Transact { steps } => steps,
    };
    let committed = client.transact(async |transaction| {
        for step in &steps {
            match step {
                Step::Put { key, value, if_version } => {
                    transaction.put_if(key.clone(), value.clone(), Condition::IfVersion(*if_version));
                }
                Step::Add { key, delta } => transaction.add(key.clone(), *delta),
                Step::Send { queue, body } => {
                    client.queue(queue.clone()).within(transaction).send(NewJob::new(body.clone()));
                }
            }
        }
        Ok(())
    });
    committed.await
}

fn print(replies: &Receiver<Reply>) -> std::io::Result<()> {
    let mut output = BufWriter::new(std::io::stdout().lock());
    for first in replies {
        for (id, result) in std::iter::once(first).chain(replies.try_iter()) {
            let error = match result {
                Ok(()) => "",
                Err(Error::UnknownOutcome(_)) => r#","error":{"class":"OutcomeUnknown"}"#,
                Err(_) => r#","error":{"class":"NotApplied"}"#,
            };
            writeln!(output, r#"{{"id":{id}{error}}}"#)?;
        }
        output.flush()?;
    }
    Ok(())
}
