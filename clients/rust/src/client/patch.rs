//! The async client's methods that write JSON.

use bytes::Bytes;
use serde::Serialize;

use super::Client;
use crate::codec::encode_json;
use crate::error::Result;
use crate::types::{Patch, WriteOptions, Written};

impl Client {
    /// Sets a key to the JSON encoding of `value`. Read it back with [`Entry::json`](crate::Entry::json).
    pub async fn put_json(
        &self,
        key: impl Into<Bytes>,
        value: &(impl Serialize + ?Sized),
    ) -> Result<Written> {
        self.put(key, encode_json(value)?).await
    }

    /// Applies a JSON merge patch (RFC 7396) to a key's value, atomically and exactly once; see [`Patch`].
    ///
    /// ```no_run
    /// # async fn close(client: &kritaclient::Client) -> kritaclient::Result<()> {
    /// client.patch("pay/17", r#"{"status": "paid", "reminder": null}"#).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Error::PatchFailed`](crate::Error::PatchFailed) if the stored value is not JSON.
    pub async fn patch(&self, key: impl Into<Bytes>, patch: impl Into<Bytes>) -> Result<Written> {
        self.patch_with(key, patch, WriteOptions::default()).await
    }

    /// Like [`Client::patch`], with options.
    pub async fn patch_with(
        &self,
        key: impl Into<Bytes>,
        patch: impl Into<Bytes>,
        options: WriteOptions,
    ) -> Result<Written> {
        let patch = Patch::new(key, patch).condition(options.condition);
        let result = self.write_one(patch.into(), options.timeout).await?;
        Ok(Written { version: result.version })
    }
}
