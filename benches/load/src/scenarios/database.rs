//! The database interface that the scenarios use, and its implementation for Krita.

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, LocalBoxStream, StreamExt as _};
use krita_cli::connection::ConnectionArguments;
use kritaclient::{Client, Lock, Options, WatchOptions};

use crate::Failure;
use crate::targets::on_tokio;

/// A database with watches and locks.
pub(crate) trait Database {
    /// The state that a client needs before it can acquire a lock.
    type Session;
    /// A lock that is held.
    type Lock;

    async fn put(&self, client: u32, key: Bytes, value: Bytes) -> Result<(), Failure>;

    /// Starts a watch, and returns once it is established. Each item of the stream has the values of the puts in one
    /// message.
    async fn watch(
        &self,
        client: u32,
        prefix: Bytes,
    ) -> Result<LocalBoxStream<'static, Result<Vec<Bytes>, Failure>>, Failure>;

    async fn session(&self, client: u32, ttl: Duration) -> Result<Self::Session, Failure>;

    async fn lock(&self, session: &Self::Session, key: Bytes) -> Result<Self::Lock, Failure>;

    async fn unlock(&self, session: &Self::Session, lock: Self::Lock) -> Result<(), Failure>;

    /// Acquires a lock and then abandons it, as a killed process would: the lock is neither renewed nor released.
    async fn lock_and_die(&self, key: Bytes, ttl: Duration) -> Result<(), Failure>;

    /// Returns the Krita client, or `None` for another database.
    fn krita(&self) -> Option<&Client> {
        None
    }
}

pub(super) struct Krita {
    client: Client,
    options: Options,
}

impl Krita {
    pub(super) async fn connect(connection: &ConnectionArguments) -> Result<Self, Failure> {
        let options = connection.target()?.options()?;
        Ok(Self { client: Client::connect(options.clone()).await?, options })
    }
}

impl Database for Krita {
    type Session = Duration;
    type Lock = Lock;

    async fn put(&self, _: u32, key: Bytes, value: Bytes) -> Result<(), Failure> {
        self.client.put(key, value).await?;
        Ok(())
    }

    async fn watch(
        &self,
        _: u32,
        prefix: Bytes,
    ) -> Result<LocalBoxStream<'static, Result<Vec<Bytes>, Failure>>, Failure> {
        let mut options = WatchOptions::prefix(prefix);
        options.progress_interval = Duration::from_secs(60);
        let pages = stream::try_unfold(self.client.watch(options).await?, async |mut watch| {
            let changes = watch.next_page().await?.changes;
            let values = changes.iter().filter_map(|change| change.value().ok().flatten().cloned());
            Ok(Some((values.collect(), watch)))
        });
        Ok(pages.boxed_local())
    }

    async fn session(&self, _: u32, ttl: Duration) -> Result<Duration, Failure> {
        Ok(ttl)
    }

    async fn lock(&self, ttl: &Duration, key: Bytes) -> Result<Lock, Failure> {
        Ok(self.client.lock(key, *ttl).await?)
    }

    async fn unlock(&self, _: &Duration, lock: Lock) -> Result<(), Failure> {
        Ok(lock.release().await.map(drop)?)
    }

    async fn lock_and_die(&self, key: Bytes, ttl: Duration) -> Result<(), Failure> {
        let options = self.options.clone();
        // Renewals stop when the executor ends, and leaking the lock keeps it from being released.
        let holder = move || {
            on_tokio(async {
                std::mem::forget(Client::connect(options).await?.lock(key, ttl).await?);
                Ok(())
            })
        };
        let joined = tokio::task::spawn_blocking(holder).await;
        joined.map_err(|error| Failure::new(format!("the holder failed: {error}")))?
    }

    fn krita(&self) -> Option<&Client> {
        Some(&self.client)
    }
}
