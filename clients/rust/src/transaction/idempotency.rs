//! Applies a transaction once for each idempotency key of the application, also across crashes and processes.
//!
//! The commit includes the operation `once`, with which the node stores a *marker* and recognizes a repeat.

use std::time::Duration;

use bytes::Bytes;
use krita_proto::error::ErrorCode;
use krita_proto::v1;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{AtomicBatch, Transaction, TransactionAttempt};
use crate::client::Client;
use crate::codec::{decode_json, encode_json};
use crate::error::{Error, Result};
use crate::expiry::ttl_ms;
use crate::protocol::batch::Plannable as _;
use crate::types::BatchOperation;

const KEY_BYTES_MAX: usize = 255;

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
    /// This call has committed, or [`Client::transact_request`] has found the result of the call that did.
    Applied(T),
    /// Another call with the key has committed without storing a result, and this one wrote nothing.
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
        if !(1..=KEY_BYTES_MAX).contains(&self.key.len()) || self.prefix.is_empty() {
            let message = format!("an idempotency key must have 1 to {KEY_BYTES_MAX} bytes, and a prefix");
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

/// The operation `once` of one call, for language bindings. A repeat fails with [`Error::AlreadyApplied`].
#[doc(hidden)]
#[derive(Clone, Debug)]
pub struct Marker(Box<v1::OperationOnce>);

impl Marker {
    /// The marker `key` for a `request` in JSON, or else for `writes`, or else for the writes of its own commit.
    pub fn new(key: Bytes, ttl: Duration, request: Bytes, writes: &[BatchOperation]) -> Result<Self> {
        let writes = writes.iter().map(|it| it.to_wire().map(|it| v1::Operation { operation: Some(it) }));
        let (writes, ttl_ms) = (writes.collect::<Result<_>>()?, Some(ttl_ms(ttl)?));
        Ok(Self(Box::new(v1::OperationOnce { key, ttl_ms, request, writes, ..Default::default() })))
    }

    /// Fails if the key is used, and writes nothing.
    pub async fn check(mut self, client: &Client) -> Result<()> {
        self.0.check_only = true;
        self.commit(client, AtomicBatch::default()).await
    }

    /// Commits the batch with this marker.
    pub async fn commit(self, client: &Client, batch: AtomicBatch) -> Result<()> {
        client.commit_with(batch, Some(self.0)).await
    }

    /// Adds this marker to the attempt's commit. `result` is JSON, or empty.
    pub fn store(mut self, attempt: &TransactionAttempt, result: Bytes) {
        self.0.result = result;
        attempt.write(|attempt| attempt.once = Some(self.0));
    }
}

/// Encodes and decodes a stored result.
type ResultCodec<T> = (fn(&T) -> Result<Bytes>, fn(&[u8]) -> Result<T>);

/// The steps around the function of a transaction with an idempotency key.
pub(crate) struct MarkedTransaction<T> {
    marker: Marker,
    codec: Option<ResultCodec<T>>,
}

impl<T> MarkedTransaction<T> {
    /// Functions cannot be compared, so all transactions without a request have the same one.
    pub(crate) fn new(key: &IdempotencyKey) -> Result<Self> {
        Ok(Self { marker: Marker::new(key.marker()?, key.ttl, "{}".into(), &[])?, codec: None })
    }

    pub(crate) fn of_request(key: &IdempotencyKey, request: &(impl Serialize + ?Sized)) -> Result<Self>
    where
        T: Serialize + DeserializeOwned,
    {
        let codec: ResultCodec<T> = (|result| encode_json(result), decode_json::<T>);
        Ok(Self {
            marker: Marker::new(key.marker()?, key.ttl, encode_json(request)?, &[])?,
            codec: Some(codec),
        })
    }

    /// Returns the call's outcome if the key is used.
    pub(crate) async fn find(&self, client: &Client) -> Result<Option<Once<T>>> {
        self.marker.clone().check(client).await.err().map(|error| self.repeat(error)).transpose()
    }

    /// Adds the marker to the commit. The first call returns the decoded result too, so that a repeat cannot differ.
    pub(crate) fn store(&self, transaction: &Transaction, result: T) -> Result<Once<T>> {
        let json = self.codec.map_or_else(|| Ok(Bytes::new()), |(encode, _)| encode(&result))?;
        self.marker.clone().store(transaction.attempt(), json.clone());
        self.codec.map_or(Ok(result), |(_, decode)| decode(&json)).map(Once::Applied)
    }

    /// Replaces a failure if another call with the key has committed, because the function may have seen its writes.
    pub(crate) async fn recover(&self, client: &Client, result: Result<Once<T>>) -> Result<Once<T>> {
        let error = match result {
            Ok(_) | Err(Error::UnknownOutcome(_) | Error::Unavailable(_)) => return result,
            Err(error @ Error::AlreadyApplied { .. }) => return self.repeat(error),
            Err(error) => error,
        };
        self.find(client).await?.ok_or(error)
    }

    fn repeat(&self, error: Error) -> Result<Once<T>> {
        let Error::AlreadyApplied { result_json, .. } = error else { return Err(error) };
        match result_json.zip(self.codec) {
            Some((json, (_, decode))) => decode(json.as_bytes()).map(Once::Applied),
            None => Ok(Once::AlreadyApplied),
        }
    }
}

impl Client {
    /// Like [`Client::transact`], but commits at most once for `key`, in whichever process. Once it has, `body` no
    /// longer runs. After a crash or an unknown outcome, repeat the call with the same key.
    ///
    /// # Errors
    /// Those of [`Client::transact`], and [`Error::KeyReused`] if another kind of call has used the key. A call that is
    /// not applied leaves the key unused.
    pub async fn transact_once<T>(
        &self,
        key: impl Into<IdempotencyKey>,
        body: impl AsyncFnMut(&mut Transaction) -> Result<T>,
    ) -> Result<Once<T>> {
        let marked = MarkedTransaction::new(&key.into())?;
        self.transact_marked(marked, body).await
    }

    /// Like [`Client::transact_once`], for the `request` that `body` carries out. It stores the result as JSON, and a
    /// repeat returns that. It returns [`Once::AlreadyApplied`] only for a key that release 0.4.0 has used.
    ///
    /// # Errors
    /// Those of [`Client::transact`], and [`Error::KeyReused`] if the key was used for a different request.
    pub async fn transact_request<T: Serialize + DeserializeOwned>(
        &self,
        key: impl Into<IdempotencyKey>,
        request: &(impl Serialize + ?Sized),
        body: impl AsyncFnMut(&mut Transaction) -> Result<T>,
    ) -> Result<Once<T>> {
        let marked = MarkedTransaction::of_request(&key.into(), request)?;
        self.transact_marked(marked, body).await
    }

    async fn transact_marked<T>(
        &self,
        marked: MarkedTransaction<T>,
        mut body: impl AsyncFnMut(&mut Transaction) -> Result<T>,
    ) -> Result<Once<T>> {
        if let Some(repeat) = marked.find(self).await? {
            return Ok(repeat);
        }
        let mut transaction = Transaction::begin(self);
        let result = loop {
            let returned = body(&mut transaction).await;
            let result = returned.and_then(|result| marked.store(&transaction, result));
            match transaction.finish(&result).await {
                Ok(Some(next)) => transaction = next,
                Ok(None) => break result,
                Err(error) => break Err(error),
            }
        };
        marked.recover(self, result).await
    }

    /// Like [`Client::commit_atomic`], but commits at most once for `key`; see [`Client::transact_once`].
    ///
    /// # Errors
    /// [`Error::KeyReused`] if the key was used for other writes, and those of [`Client::commit_atomic`].
    pub async fn commit_once(&self, key: impl Into<IdempotencyKey>, batch: AtomicBatch) -> Result<Once<()>> {
        let key: IdempotencyKey = key.into();
        let marker = Marker::new(key.marker()?, key.ttl, Bytes::new(), &[])?;
        match marker.commit(self, batch).await {
            Err(Error::AlreadyApplied { .. }) => Ok(Once::AlreadyApplied),
            result => result.map(Once::Applied),
        }
    }

    /// Whether a call with `key` has committed within its TTL. After `false`, one that is in flight can still commit.
    pub async fn was_applied(&self, key: impl Into<IdempotencyKey>) -> Result<bool> {
        let key: IdempotencyKey = key.into();
        // Unlike a plain read, an atomic one never falls back to a stale replica.
        Ok(self.get_together(vec![key.marker()?]).await?.iter().any(Option::is_some))
    }
}
