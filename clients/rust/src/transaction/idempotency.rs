//! Applies a transaction once for each idempotency key of the application, also across crashes and processes.
//!
//! The transaction also creates a *marker*: an ordinary key with a TTL, which permissions, backups and erasure cover
//! like any other. The nodes' records of retry keys cannot serve here, because they bind one exact commit and record
//! its conflicts, whereas each attempt commits another request.
//!
//! All clients write the same markers: the request's digest, and then a space and the result as JSON if the caller has
//! named the request. The nodes see only a put, so this holds at every feature version.

use std::time::Duration;

use bytes::Bytes;
use krita_proto::error::ErrorCode;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{AtomicBatch, Transaction, digest_of_request};
use crate::client::Client;
use crate::codec::{decode_json, encode_json};
use crate::error::{Detail, Error, Result};
use crate::expiry::ExpiringPut;
use crate::types::{BatchOperation, Condition};

const KEY_BYTES_MAX: usize = 255;
const RESULT_BYTES_MAX: usize = 64 << 10;
/// The marker of release 0.4.0 and earlier, which matches every request.
const NO_DIGEST: &[u8] = b"1";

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

/// Encodes and decodes a stored result.
type ResultCodec<T> = (fn(&T) -> Result<Bytes>, fn(&[u8]) -> Result<T>);

/// The marker of one call.
pub(crate) struct Marker<T> {
    name: Bytes,
    ttl: Duration,
    digest: String,
    codec: Option<ResultCodec<T>>,
}

impl<T> Marker<T> {
    pub(crate) fn new(key: &IdempotencyKey, digest: String) -> Result<Self> {
        Ok(Self { name: key.marker()?, ttl: key.ttl, digest, codec: None })
    }

    pub(crate) fn of_request(key: &IdempotencyKey, request: &(impl Serialize + ?Sized)) -> Result<Self>
    where
        T: Serialize + DeserializeOwned,
    {
        let codec: ResultCodec<T> = (|result| encode_json(result), decode_json::<T>);
        Ok(Self { codec: Some(codec), ..Self::new(key, digest_of_request(&encode_json(request)?))? })
    }

    /// Buffers the marker. If it exists, returns the call's outcome instead.
    pub(crate) async fn mark(&self, transaction: &mut Transaction) -> Result<Option<Once<T>>> {
        if let Some(found) = transaction.get(self.name.clone()).await? {
            return self.repeat(&found).map(Some);
        }
        transaction.put_expiring(self.name.clone(), self.digest.clone(), self.ttl);
        Ok(None)
    }

    /// Adds the result to the marker. The first call returns the decoded result too, so that a repeat cannot differ.
    pub(crate) fn store(&self, transaction: &mut Transaction, result: T) -> Result<Once<T>> {
        let Some((encode, decode)) = self.codec else { return Ok(Once::Applied(result)) };
        let json = encode(&result)?;
        if json.len() > RESULT_BYTES_MAX {
            return Err(Error::invalid("the result of a request must have at most 64 KiB as JSON"));
        }
        let record = [self.digest.as_bytes(), b" ".as_slice(), &json[..]].concat();
        transaction.put_expiring(self.name.clone(), record, self.ttl);
        decode(&json).map(Once::Applied)
    }

    /// Replaces a failure if another call with the key has committed. That call may be its cause, for example by
    /// acknowledging the same job, and a commit reports only one of its failed operations.
    pub(crate) async fn recover(&self, client: &Client, result: Result<Once<T>>) -> Result<Once<T>> {
        let error = match result {
            Ok(_) | Err(Error::UnknownOutcome(_) | Error::Unavailable(_)) => return result,
            Err(error) => error,
        };
        let found = client.get_together(vec![self.name.clone()]).await?.pop().flatten();
        self.repeat(&found.ok_or(error)?.value)
    }

    fn repeat(&self, found: &[u8]) -> Result<Once<T>> {
        match (found.strip_prefix(self.digest.as_bytes()), self.codec) {
            (Some([b' ', json @ ..]), Some((_, decode))) => decode(json).map(Once::Applied),
            (None, _) if found != NO_DIGEST => {
                let message =
                    "cannot apply the request: its idempotency key was used for a different request";
                Err(Error::KeyReused(Detail::new(ErrorCode::InvalidArgument, message)))
            }
            _ => Ok(Once::AlreadyApplied),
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
        let marker = Marker::new(&key.into(), digest_of_request(b""))?;
        self.transact_marked(marker, body).await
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
        let marker = Marker::of_request(&key.into(), request)?;
        self.transact_marked(marker, body).await
    }

    async fn transact_marked<T>(
        &self,
        marker: Marker<T>,
        mut body: impl AsyncFnMut(&mut Transaction) -> Result<T>,
    ) -> Result<Once<T>> {
        let mut transaction = Transaction::begin(self);
        let result = loop {
            let result = match marker.mark(&mut transaction).await.transpose() {
                Some(repeat) => repeat,
                None => {
                    let returned = body(&mut transaction).await;
                    returned.and_then(|result| marker.store(&mut transaction, result))
                }
            };
            match transaction.finish(&result).await {
                Ok(Some(next)) => transaction = next,
                Ok(None) => break result,
                Err(error) => break Err(error),
            }
        };
        marker.recover(self, result).await
    }

    /// Like [`Client::commit_atomic`], but commits at most once for `key`; see [`Client::transact_once`].
    ///
    /// # Errors
    /// [`Error::KeyReused`] if the key was used for other writes, and those of [`Client::commit_atomic`]. Their
    /// operation index counts the key's marker as the last of the writes.
    pub async fn commit_once(
        &self,
        key: impl Into<IdempotencyKey>,
        mut batch: AtomicBatch,
    ) -> Result<Once<()>> {
        let marker = Marker::new(&key.into(), batch.digest()?)?;
        let put = ExpiringPut::new(marker.name.clone(), marker.digest.clone(), marker.ttl);
        batch.operations.push(BatchOperation::Put(put.condition(Condition::IfVersion(0))));
        marker.recover(self, self.commit_atomic(batch).await.map(Once::Applied)).await
    }

    /// Whether a call with `key` has committed within its TTL. After `false`, one that is in flight can still commit.
    pub async fn was_applied(&self, key: impl Into<IdempotencyKey>) -> Result<bool> {
        let key: IdempotencyKey = key.into();
        // Unlike a plain read, an atomic one never falls back to a stale replica.
        Ok(self.get_together(vec![key.marker()?]).await?.iter().any(Option::is_some))
    }
}
