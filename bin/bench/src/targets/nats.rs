//! NATS JetStream: a stream with three replicas that keeps the last message of each subject, which is how NATS stores
//! keys. Reads ask the stream's leader, as fresh as NATS reads are.

use std::future::Future;
use std::time::Duration;

use async_nats::ConnectOptions;
use async_nats::jetstream::context::{PublishError, PublishErrorKind};
use async_nats::jetstream::message::PublishMessage;
use async_nats::jetstream::stream::{Config, LastRawMessageErrorKind, StorageType, Stream};
use async_nats::jetstream::{self, Context};
use bytes::Bytes;
use futures_util::future::try_join_all;

use super::{CONNECT_TIMEOUT, Reach, within};
use crate::Failure;
use crate::target::{Answer, Found, Problem, Request, Target};

/// The stream, and what the subjects of keys begin with.
const STREAM: &str = "bench";

/// One connection, and the stream as seen by it.
struct Link {
    context: Context,
    stream: Stream,
}

/// One thread's connections to a NATS cluster, spread over its nodes.
pub struct Nats {
    links: Vec<Link>,
}

impl Nats {
    /// Connects, and makes the stream if it is not there. Plain text only.
    ///
    /// # Errors
    /// A node cannot be reached, or the cluster makes no stream.
    pub async fn connect(reach: &Reach, connections: u32, thread: usize) -> Result<Self, Failure> {
        let replicas = reach.nodes.len().min(3);
        let mut links = Vec::new();
        for number in 0..connections as usize {
            let address = reach.node(thread + number);
            let options = ConnectOptions::new().connection_timeout(CONNECT_TIMEOUT);
            let client = options.connect(address).await;
            let client = client
                .map_err(|error| Failure::new(format!("cannot connect to NATS at {address}: {error}")))?;
            let context = jetstream::new(client);
            let config = Config {
                name: STREAM.to_owned(),
                subjects: vec![format!("{STREAM}.*")],
                max_messages_per_subject: 1,
                storage: StorageType::File,
                num_replicas: replicas,
                ..Config::default()
            };
            let stream = context.get_or_create_stream(config).await;
            let stream =
                stream.map_err(|error| Failure::new(format!("cannot create the NATS stream: {error}")))?;
            links.push(Link { context, stream });
        }
        Ok(Self { links })
    }

    async fn perform_unbounded(&self, worker: u32, request: Request) -> Result<Answer, Problem> {
        let link = &self.links[worker as usize % self.links.len()];
        match request {
            Request::Put { key, value } => {
                let message = PublishMessage::build().payload(value);
                link.publish(subject(&key)?, message).await.map(|()| Answer::Done).map_err(problem)
            }
            Request::Get { key } => link.get(&key).await.map(Answer::Value),
            Request::Swap { key, found, value } => {
                let message = PublishMessage::build().payload(value);
                let message = message.expected_last_subject_sequence(found.map_or(0, |found| found.version));
                match link.publish(subject(&key)?, message).await {
                    Ok(()) => Ok(Answer::Done),
                    Err(error) if error.kind() == PublishErrorKind::WrongLastSequence => {
                        Ok(Answer::NotSwapped)
                    }
                    Err(error) => Err(problem(error)),
                }
            }
            Request::Scan { .. } => Err(Problem::refused("NO_ORDERED_SCAN")),
            Request::PutExpiring { .. } => Err(Problem::refused("NO_TTL")),
            Request::SwapTogether(_) | Request::Add(_) | Request::ReadModifyWrite(_) => {
                Err(Problem::refused("NO_TRANSACTIONS"))
            }
            // It has no batches: all are on their way at once, and each is answered by itself.
            Request::PutMany(pairs) => {
                let puts = pairs.into_iter().map(async |(key, value)| {
                    let message = PublishMessage::build().payload(value);
                    link.publish(subject(&key)?, message).await.map_err(problem)
                });
                try_join_all(puts).await.map(|_| Answer::Done)
            }
            Request::GetMany(keys) => {
                let gets = keys.iter().map(async |key| Ok(link.get(key).await?.map(|found| found.value)));
                try_join_all(gets).await.map(Answer::Values)
            }
        }
    }
}

impl Link {
    async fn get(&self, key: &Bytes) -> Result<Option<Found>, Problem> {
        match self.stream.get_last_raw_message_by_subject(&subject(key)?).await {
            Ok(found) => Ok(Some(Found { value: found.payload, version: found.sequence })),
            Err(error) if error.kind() == LastRawMessageErrorKind::NoMessageFound => Ok(None),
            Err(error) => Err(Problem::refused(format!("{:?}", error.kind()))),
        }
    }

    /// Publishes, and waits until the stream has the message.
    async fn publish(&self, subject: String, message: PublishMessage) -> Result<(), PublishError> {
        self.context.send_publish(subject, message).await?.await.map(drop)
    }
}

/// The keys of this program are words, as subjects want them.
fn subject(key: &Bytes) -> Result<String, Problem> {
    let key = std::str::from_utf8(key).map_err(|_| Problem::refused("KEY_IS_NO_TEXT"))?;
    Ok(format!("{STREAM}.{key}"))
}

fn problem(error: PublishError) -> Problem {
    Problem::unknown(format!("{:?}", error.kind()))
}

impl Target for Nats {
    async fn perform(&self, worker: u32, request: Request) -> Result<Answer, Problem> {
        within(self.perform_unbounded(worker, request)).await
    }

    async fn sleep(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
    }

    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        tokio::task::spawn_local(task);
    }
}
