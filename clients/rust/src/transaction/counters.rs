//! The async API for spread counters.

use bytes::Bytes;

use super::{Transaction, TransactionAttempt};
use crate::client::Client;
use crate::error::Result;
use crate::protocol::transaction::{Exchange, cells_of, sum_of, total_of};
use crate::types::{AddSpread, ScanOptions};

impl Client {
    /// Adds `delta` to a spread counter, exactly once; see [`AddSpread`].
    ///
    /// ```no_run
    /// # async fn pay(client: &kritaclient::Client) -> kritaclient::Result<()> {
    /// client.add_spread("fees", 2).await?;
    /// println!("{} collected", client.get_total("fees").await?);
    /// println!("{} paid out", client.move_total("fees", "balance/{platform}").await?);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Error::AddFailed`](crate::Error::AddFailed) if the cell is not an integer, or would overflow.
    pub async fn add_spread(&self, key: impl Into<Bytes>, delta: i64) -> Result<()> {
        self.add_spread_with(AddSpread::new(key, delta)).await
    }

    /// Like [`Client::add_spread`], with a TTL.
    pub async fn add_spread_with(&self, add: AddSpread) -> Result<()> {
        self.commit_batch(Vec::new(), Vec::new(), vec![add.into()]).await
    }

    /// Reads the exact total of a spread counter, strictly serializably. It is 0 if the counter has no cells. The read
    /// needs every shard, unless the name has a hash tag.
    ///
    /// # Errors
    /// [`Error::AddFailed`](crate::Error::AddFailed) if a cell is not an integer, or the total overflows.
    pub async fn get_total(&self, key: impl Into<Bytes>) -> Result<i64> {
        self.total(key.into(), None).await
    }

    /// Adds the total of a spread counter to the key `to` and resets the counter, atomically. Returns the amount.
    /// Concurrent adds wait briefly, and count either in this move or afterwards.
    ///
    /// # Errors
    /// Those of [`Client::get_total`], also for the key `to`. After an unknown outcome, it is safe to move again.
    pub async fn move_total(&self, key: impl Into<Bytes>, to: impl Into<Bytes>) -> Result<i64> {
        self.total(key.into(), Some(to.into())).await
    }

    async fn total(&self, key: Bytes, move_to: Option<Bytes>) -> Result<i64> {
        let exchange = Exchange::total(key.clone(), move_to)?;
        total_of(self.cluster().exchange(exchange, self.timeout()).await, &key)
    }
}

impl Transaction {
    /// Adds `delta` to a spread counter when the transaction commits; see [`AddSpread`]. It does not conflict with
    /// other adds. Until the commit, this transaction's scans and queries see the amount in the cell `KEY{~own}`.
    pub fn add_spread(&mut self, key: impl Into<Bytes>, delta: i64) {
        self.add_spread_with(AddSpread::new(key, delta));
    }

    /// Like [`Transaction::add_spread`], with a TTL.
    pub fn add_spread_with(&mut self, add: AddSpread) {
        self.attempt.add_spread(&add);
    }

    /// Reads the total of a spread counter, including this transaction's own adds. It counts as a
    /// [scan](Transaction::scan) of the cells, so another client's add makes the transaction run again.
    pub async fn get_total(&mut self, key: impl Into<Bytes>) -> Result<i64> {
        self.attempt.get_total(key.into()).await
    }
}

impl TransactionAttempt {
    /// See [`Transaction::add_spread_with`].
    pub fn add_spread(&self, add: &AddSpread) {
        self.write(|attempt| attempt.add_spread(add));
    }

    /// See [`Transaction::get_total`].
    pub async fn get_total(&self, key: Bytes) -> Result<i64> {
        let cells = cells_of(&key)?;
        let scanned = self.scan(ScanOptions::prefix(cells.prefix().clone())).await?;
        sum_of(&cells, &scanned)
    }
}
