//! A NATS JetStream work queue: a stream and a durable pull consumer, each with three replicas. NATS has no batches of
//! sends or acknowledgements, so those of one batch run concurrently.

use async_nats::jetstream::consumer::{AckPolicy, PullConsumer, pull};
use async_nats::jetstream::stream::{Config, RetentionPolicy, StorageType};
use async_nats::jetstream::{self, Context};
use bytes::Bytes;
use futures_util::TryStreamExt;
use futures_util::future::try_join_all;

use super::{VISIBILITY, WAIT, Worker};
use crate::Failure;
use crate::scenarios::fresh_prefix;

const CONSUMER: &str = "workers";

/// A new stream, and one connection to each node.
pub(super) struct WorkQueue {
    connections: Vec<NatsWorker>,
}

#[derive(Clone)]
pub(super) struct NatsWorker {
    /// The name of the stream, and its only subject.
    name: String,
    context: Context,
    consumer: PullConsumer,
}

impl WorkQueue {
    pub(super) async fn create(endpoints: &[String]) -> Result<Self, Failure> {
        let name = fresh_prefix("queue")?.replace('/', "_");
        let config = Config {
            name: name.clone(),
            subjects: vec![name.clone()],
            retention: RetentionPolicy::WorkQueue,
            storage: StorageType::File,
            num_replicas: endpoints.len().min(3),
            ..Config::default()
        };
        // The consumer inherits the stream's replicas and storage.
        let consumer = pull::Config {
            durable_name: Some(CONSUMER.to_owned()),
            ack_policy: AckPolicy::Explicit,
            ack_wait: VISIBILITY,
            max_ack_pending: -1,
            ..pull::Config::default()
        };
        let mut connections = Vec::new();
        for address in endpoints {
            let context = jetstream::new(async_nats::connect(address.as_str()).await.map_err(failure)?);
            let stream = context.get_or_create_stream(config.clone()).await.map_err(failure)?;
            let consumer =
                stream.get_or_create_consumer(CONSUMER, consumer.clone()).await.map_err(failure)?;
            connections.push(NatsWorker { name: name.clone(), context, consumer });
        }
        Ok(Self { connections })
    }

    pub(super) fn workers(&self, count: u32) -> Vec<NatsWorker> {
        self.connections.iter().cycle().take(count as usize).cloned().collect()
    }

    pub(super) async fn delete(self) -> Result<(), Failure> {
        let NatsWorker { name, context, .. } = &self.connections[0];
        context.delete_stream(name).await.map(drop).map_err(failure)
    }
}

impl Worker for NatsWorker {
    async fn send(&self, bodies: Vec<Bytes>) -> Result<(), Failure> {
        let sends = bodies
            .into_iter()
            .map(|body| async move { self.context.publish(self.name.clone(), body).await?.await });
        try_join_all(sends).await.map(drop).map_err(failure)
    }

    async fn complete(&mut self, limit: usize) -> Result<Vec<Bytes>, Failure> {
        let batch =
            self.consumer.batch().max_messages(limit).expires(WAIT).messages().await.map_err(failure)?;
        let messages: Vec<jetstream::Message> = batch.try_collect().await.map_err(failure)?;
        try_join_all(messages.iter().map(jetstream::Message::double_ack)).await.map_err(failure)?;
        Ok(messages.iter().map(|message| message.payload.clone()).collect())
    }
}

fn failure(error: impl std::fmt::Display) -> Failure {
    Failure::new(format!("a request to NATS failed: {error}"))
}
