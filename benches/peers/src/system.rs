//! What the benchmark needs from a database.

use std::collections::BTreeMap;

use anyhow::{Result, bail};

use crate::orders::{Order, Orders};

/// The most clients of any workload.
pub const CLIENTS_MAX: usize = 64;

/// A running database. `client` is below [`CLIENTS_MAX`], and has one call in flight at a time.
pub trait System {
    const NAME: &str;

    /// Stores the orders, then creates indexes on (status, created) and (user, created), and a unique index on the
    /// e-mail addresses of users.
    async fn load(&self, orders: &Orders) -> Result<()>;

    /// Fetches the oldest open orders, and returns their keys.
    async fn open_orders(&self, client: usize) -> Result<Vec<String>>;

    /// Fetches a user's last orders, and returns their keys.
    async fn last_orders(&self, client: usize, user: &str) -> Result<Vec<String>>;

    /// The same, from a copy of the orders with the user as their hash tag. A system without shards needs no copy.
    async fn last_orders_in_tag(&self, client: usize, user: &str) -> Result<Vec<String>> {
        self.last_orders(client, user).await
    }

    /// Returns the exact sum of the totals by status.
    async fn totals(&self) -> Result<BTreeMap<String, String>>;

    /// Stores a new order.
    async fn put_order(&self, client: usize, order: &Order) -> Result<()>;

    /// Stores a new user, whose address the unique index checks.
    async fn put_user(&self, client: usize, id: u64, email: &str) -> Result<()>;

    /// Stores a new user and a key that claims the address, in a transaction without an index.
    async fn put_user_and_claim(&self, _id: u64, _email: &str) -> Result<()> {
        bail!("{} does not run this workload", Self::NAME)
    }
}
