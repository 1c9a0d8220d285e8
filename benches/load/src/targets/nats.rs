//! The driver for NATS JetStream. It uses a stream with three replicas that retains the last message of each subject,
//! which is how NATS stores keys. Reads go to the stream's leader, which is the strongest consistency that NATS offers.

use async_nats::ConnectOptions;
use async_nats::jetstream::context::{PublishError, PublishErrorKind};
use async_nats::jetstream::message::PublishMessage;
use async_nats::jetstream::stream::{Config, LastRawMessageErrorKind, StorageType, Stream};
use async_nats::jetstream::{self, Context};
use bytes::Bytes;
use futures_util::future::try_join_all;

use super::{CONNECT_TIMEOUT, ClientSettings, with_timeout};
use crate::Failure;
use crate::target::{Caller, Found, Problem, Reply, Request, Target};

/// The name of the stream, and the prefix of its subjects.
const STREAM: &str = "bench";

/// One connection, and its handle to the JetStream stream.
struct Link {
    context: Context,
    stream: Stream,
}

/// One thread's connections to a NATS cluster, spread over its nodes.
pub struct Nats {
    links: Vec<Link>,
}

impl Nats {
    /// Connects, and creates the stream if it does not exist. TLS is not supported.
    ///
    /// # Errors
    /// A node cannot be reached, or the stream cannot be created.
    pub async fn connect(
        settings: &ClientSettings,
        connections: u32,
        thread: usize,
    ) -> Result<Self, Failure> {
        let replicas = settings.nodes.len().min(3);
        let mut links = Vec::new();
        for number in 0..connections as usize {
            let address = settings.node(thread + number);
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

    async fn perform_unbounded(&self, worker: u32, request: Request) -> Result<Reply, Problem> {
        let link = &self.links[worker as usize % self.links.len()];
        match request {
            Request::Put { key, value } => {
                let message = PublishMessage::build().payload(value);
                link.publish(subject(&key)?, message).await.map(|()| Reply::Done).map_err(problem)
            }
            Request::Get { key } => link.get(&key).await.map(Reply::Value),
            Request::Swap { key, found, value } => {
                let message = PublishMessage::build().payload(value);
                let message = message.expected_last_subject_sequence(found.map_or(0, |found| found.version));
                match link.publish(subject(&key)?, message).await {
                    Ok(()) => Ok(Reply::Done),
                    Err(error) if error.kind() == PublishErrorKind::WrongLastSequence => {
                        Ok(Reply::NotSwapped)
                    }
                    Err(error) => Err(problem(error)),
                }
            }
            Request::Scan { .. } => Err(Problem::refused("NO_ORDERED_SCAN")),
            Request::Commit(_) | Request::Count { .. } | Request::Receive { .. } => {
                Err(Problem::refused("KRITA_ONLY"))
            }
            Request::PutExpiring { .. } => Err(Problem::refused("NO_TTL")),
            Request::SwapTogether(_) | Request::Add(_) | Request::ReadModifyWrite(_) => {
                Err(Problem::refused("NO_TRANSACTIONS"))
            }
            // NATS has no batches, so the messages are published concurrently.
            Request::PutMany(pairs) => {
                let puts = pairs.into_iter().map(async |(key, value)| {
                    let message = PublishMessage::build().payload(value);
                    link.publish(subject(&key)?, message).await.map_err(problem)
                });
                try_join_all(puts).await.map(|_| Reply::Done)
            }
            Request::GetMany(keys) => {
                let gets = keys.iter().map(async |key| Ok(link.get(key).await?.map(|found| found.value)));
                try_join_all(gets).await.map(Reply::Values)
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

/// Returns the subject of a key. This program's keys are all valid subject tokens.
fn subject(key: &Bytes) -> Result<String, Problem> {
    let key = std::str::from_utf8(key).map_err(|_| Problem::refused("KEY_IS_NO_TEXT"))?;
    Ok(format!("{STREAM}.{key}"))
}

fn problem(error: PublishError) -> Problem {
    Problem::unknown(format!("{:?}", error.kind()))
}

impl Target for Nats {
    async fn perform(&self, caller: Caller, request: Request) -> Result<Reply, Problem> {
        with_timeout(caller, self.perform_unbounded(caller.worker, request)).await
    }
}
