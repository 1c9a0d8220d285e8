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
    /// [`Error::PatchFailed`](crate::Error::PatchFailed) if the stored value is not JSON, and
    /// [`Error::ConditionFailed`](crate::Error::ConditionFailed) if the key is absent; see [`Patch::create`].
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

    /// Like [`Client::patch`], for a [`Patch`] with any of its options.
    ///
    /// ```no_run
    /// # use kritaclient::{Increment, Patch, parse_path};
    /// # async fn sell(client: &kritaclient::Client) -> kritaclient::Result<()> {
    /// let take_one = Increment::new(parse_path("stock")?, -1).at_least(0);
    /// client.apply_patch(Patch::new("item/7", "{}").increment(take_one)).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Those of [`Patch::apply`], and [`Error::ConditionFailed`](crate::Error::ConditionFailed).
    pub async fn apply_patch(&self, patch: Patch) -> Result<Written> {
        let result = self.write_one(patch.into(), None).await?;
        Ok(Written { version: result.version })
    }
}
