//! Payments on PostgreSQL: serializable transactions with prepared statements. A payment by `add` is one statement,
//! and one by read-modify-write takes two round trips, because its statements are pipelined.

use std::ops::Range;

use anyhow::{Result, ensure};
use futures_util::future::join;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, Error, Statement};

use super::Cluster;
use crate::accounts::{Method, Posting};
use crate::payments::{Attempt, key, key_of, new_balance};

/// Free space in each page lets an update skip the index, which also avoids false serialization conflicts.
const TABLE: &str = "create table if not exists accounts (key text primary key, balance bigint not null)
    with (fillfactor = 50)";

/// An index scan locks the rows in the order of their keys, so payments cannot deadlock. A sequential scan would also
/// take a predicate lock on the whole table.
const SESSION: &str =
    "set default_transaction_isolation = serializable; set plan_cache_mode = force_generic_plan;
    set enable_seqscan = off; set enable_bitmapscan = off";

const ADD: &str = "update accounts set balance = balance + ($2::bigint[])[array_position($1::text[], key)]
    where key = any($1) and balance >= ($3::bigint[])[array_position($1, key)]";
const READ: &str = "select key, balance from accounts where key = any($1)";
const WRITE: &str =
    "update accounts set balance = ($2::bigint[])[array_position($1::text[], key)] where key = any($1)";

/// A connection and its prepared statements.
pub struct Session {
    client: Client,
    add: Statement,
    read: Statement,
    write: Statement,
}

impl Cluster {
    /// Creates these accounts, with the balance 0.
    pub async fn create_accounts(&self, accounts: Range<u64>) -> Result<()> {
        let (client, keys) = (self.admin().await?, accounts.map(key).collect::<Vec<_>>());
        client.execute("insert into accounts select unnest($1::text[]), 0", &[&keys]).await?;
        Ok(client.batch_execute("vacuum analyze accounts").await?)
    }

    /// Returns the balances of all accounts, in order.
    pub async fn balances(&self) -> Result<Vec<i64>> {
        let client = self.admin().await?;
        // This is the first call of a run.
        client.batch_execute(TABLE).await?;
        let rows = client.query("select balance from accounts order by key", &[]).await?;
        Ok(rows.iter().map(|row| row.get(0)).collect())
    }

    pub async fn session(&self) -> Result<Session> {
        let client = self.admin().await?;
        client.batch_execute(SESSION).await?;
        let (add, read) = (client.prepare(ADD).await?, client.prepare(READ).await?);
        Ok(Session { add, read, write: client.prepare(WRITE).await?, client })
    }
}

impl Session {
    /// Applies the postings in one transaction. A commit is on the disks of two servers.
    pub async fn pay(&self, method: Method, postings: &[Posting]) -> Result<Attempt> {
        let keys: Vec<&str> = postings.iter().map(key_of).collect();
        let updated = match method {
            Method::Add => self.add(&keys, postings).await,
            Method::ReadModifyWrite => self.read_modify_write(&keys, postings).await,
        };
        let is_conflict = |error: &Error| error.code() == Some(&SqlState::T_R_SERIALIZATION_FAILURE);
        match updated {
            Ok(rows) => {
                ensure!(rows == postings.len() as u64, "cannot pay: an account is missing or overdrawn");
                Ok(Attempt::Committed)
            }
            Err(error) if error.downcast_ref().is_some_and(is_conflict) => Ok(Attempt::Conflict),
            Err(error) => Err(error),
        }
    }

    /// Returns the number of accounts that were updated.
    async fn add(&self, keys: &[&str], postings: &[Posting]) -> Result<u64> {
        let deltas: Vec<i64> = postings.iter().map(|posting| posting.delta).collect();
        let needed = |posting: &Posting| posting.at_least.map_or(i64::MIN, |bound| bound - posting.delta);
        let needed: Vec<i64> = postings.iter().map(needed).collect();
        Ok(self.client.execute(&self.add, &[&keys, &deltas, &needed]).await?)
    }

    /// Returns the number of accounts that were updated.
    async fn read_modify_write(&self, keys: &[&str], postings: &[Posting]) -> Result<u64> {
        let Self { client, read, write, .. } = self;
        let (begun, rows) = join(client.batch_execute("begin"), client.query(read, &[&keys])).await;
        let read: Vec<(String, i64)> = match begun.and(rows) {
            Ok(rows) => rows.iter().map(|row| (row.get(0), row.get(1))).collect(),
            Err(error) => return Ok(client.batch_execute("rollback").await.and(Err(error))?),
        };
        let balances =
            postings.iter().map(|posting| new_balance(posting, &read)).collect::<Result<Vec<_>>>()?;
        // If the update fails, the commit rolls the transaction back.
        let (updated, committed) =
            join(client.execute(write, &[&keys, &balances]), client.batch_execute("commit")).await;
        Ok(updated.and_then(|rows| committed.map(|()| rows))?)
    }
}
