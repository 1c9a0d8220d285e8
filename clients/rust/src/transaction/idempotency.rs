//! Applies a transaction once for each idempotency key of the application, also across crashes and processes.
//!
//! The transaction also creates a *marker*: an ordinary key with a TTL. The nodes' idempotency records cannot serve
//! here, because they bind one exact request and record its conflicts, whereas each attempt commits another request.
//! All clients write the same markers.

use std::time::Duration;

use bytes::Bytes;
use krita_proto::error::ErrorCode;

use super::{AtomicBatch, Transaction};
use crate::client::Client;
use crate::error::{Error, Result};
use crate::expiry::ExpiringPut;
use crate::types::{BatchOperation, Condition};

const KEY_BYTES_MAX: usize = 255;
const MARKER_VALUE: &str = "1";

/// The application's name for one operation, such as a payment's ID. Strings convert into it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct IdempotencyKey {
    key: String,
    prefix: String,
    ttl: Duration,
}

/// The result of a call with an [`IdempotencyKey`]. In both cases, the operation has been applied exactly once.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Once<T> {
    /// This call has committed.
    Applied(T),
    /// Another call with the key has committed, and this one wrote nothing.
    AlreadyApplied,
}

impl IdempotencyKey {
    /// A key of 1 to 255 bytes, which is stored under `~idempotency/` for 24 hours.
    pub fn new(key: impl Into<String>) -> Self {
        Self { key: key.into(), prefix: "~idempotency/".to_owned(), ttl: Duration::from_secs(24 * 3_600) }
    }

    /// Stores the key under another prefix. The token must be allowed to read and write it.
    #[must_use]
    pub fn prefix(self, prefix: impl Into<String>) -> Self {
        Self { prefix: prefix.into(), ..self }
    }

    /// Sets for how long after the commit the key is remembered.
    #[must_use]
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { ttl, ..self }
    }

    fn marker(&self) -> Result<Bytes> {
        if !(1..=KEY_BYTES_MAX).contains(&self.key.len()) {
            let message = format!("an idempotency key must have 1 to {KEY_BYTES_MAX} bytes");
            return Err(Error::new(ErrorCode::InvalidArgument, message));
        }
        Ok(format!("{}{}", self.prefix, self.key).into())
    }
}

impl From<&str> for IdempotencyKey {
    fn from(key: &str) -> Self {
        Self::new(key)
    }
}

impl From<String> for IdempotencyKey {
    fn from(key: String) -> Self {
        Self::new(key)
    }
}

impl Transaction {
    /// Buffers the key's marker. Returns `false` if it exists.
    pub(crate) async fn mark(&mut self, key: &IdempotencyKey) -> Result<bool> {
        let marker = key.marker()?;
        let is_new = self.get(marker.clone()).await?.is_none();
        if is_new {
            self.put_expiring(marker, MARKER_VALUE, key.ttl);
        }
        Ok(is_new)
    }
}

impl Client {
    /// Like [`Client::transact`], but commits at most once for `key`, in whichever process. Once it has, `body` no
    /// longer runs. After a crash or an unknown outcome, repeat the call with the same key.
    ///
    /// # Errors
    /// Those of [`Client::transact`]. A call that is not applied leaves the key unused.
    pub async fn transact_once<T>(
        &self,
        key: impl Into<IdempotencyKey>,
        mut body: impl AsyncFnMut(&mut Transaction) -> Result<T>,
    ) -> Result<Once<T>> {
        let key = key.into();
        let mut transaction = Transaction::begin(self);
        let result = loop {
            let result = match transaction.mark(&key).await {
                Ok(true) => body(&mut transaction).await.map(Once::Applied),
                Ok(false) => Ok(Once::AlreadyApplied),
                Err(error) => Err(error),
            };
            match transaction.finish(&result).await {
                Ok(Some(next)) => transaction = next,
                Ok(None) => break result,
                Err(error) => break Err(error),
            }
        };
        self.unless_applied(key, result).await
    }

    /// Like [`Client::commit_atomic`], but commits at most once for `key`; see [`Client::transact_once`].
    ///
    /// # Errors
    /// Those of [`Client::commit_atomic`]. Their operation index counts the key's marker as the last of the writes.
    pub async fn commit_once(
        &self,
        key: impl Into<IdempotencyKey>,
        mut batch: AtomicBatch,
    ) -> Result<Once<()>> {
        let key: IdempotencyKey = key.into();
        let marker =
            ExpiringPut::new(key.marker()?, MARKER_VALUE, key.ttl).condition(Condition::IfVersion(0));
        batch.operations.push(BatchOperation::Put(marker));
        let result = self.commit_atomic(batch).await.map(Once::Applied);
        self.unless_applied(key, result).await
    }

    /// Whether a call with `key` has committed within its TTL. After `false`, one that is in flight can still commit.
    pub async fn was_applied(&self, key: impl Into<IdempotencyKey>) -> Result<bool> {
        let key: IdempotencyKey = key.into();
        // Unlike a plain read, an atomic one never falls back to a stale replica.
        Ok(self.get_together(vec![key.marker()?]).await?.iter().any(Option::is_some))
    }

    /// Replaces a failure if another call with the key has committed. That call may be its cause, for example by
    /// acknowledging the same job, and a commit reports only one of its failed operations.
    pub(crate) async fn unless_applied<T>(
        &self,
        key: IdempotencyKey,
        result: Result<Once<T>>,
    ) -> Result<Once<T>> {
        let is_rejected = !matches!(result, Ok(_) | Err(Error::UnknownOutcome(_) | Error::Unavailable(_)));
        if is_rejected && self.was_applied(key).await? { Ok(Once::AlreadyApplied) } else { result }
    }
}
