//! Connects to a MongoDB replica set, with journaled majority writes and majority reads.

pub mod checkout;
pub mod payments;

use std::path::Path;

use anyhow::Result;
use futures_util::TryStreamExt;
use mongodb::bson::{Document, doc};
use mongodb::{Client, Database};

use crate::payments::CLIENTS_MAX;

const SETTINGS: &str = "replicaSet=measured&w=majority&journal=true&readConcernLevel=majority";

/// The admin's client.
pub struct ReplicaSet {
    shop: Database,
    /// The connection string after the credentials.
    address: String,
}

impl ReplicaSet {
    /// Connects with TLS and authentication if there is a `ca`.
    pub async fn connect(primary: &str, ca: Option<&Path>) -> Result<Self> {
        let address = format!("{primary}/?{SETTINGS}&maxPoolSize={CLIENTS_MAX}");
        let Some(ca) = ca else {
            let client = Client::with_uri_str(format!("mongodb://{address}&minPoolSize=64")).await?;
            return Ok(Self { shop: client.database("shop"), address });
        };
        let address = format!("{address}&tls=true&tlsCAFile={}", ca.display());
        Ok(Self { shop: log_in(&address, "root").await?, address })
    }
}

/// Connects as a user whose password is its name. Each new connection must authenticate, so none opens in advance.
async fn log_in(address: &str, user: &str) -> Result<Database> {
    Ok(Client::with_uri_str(format!("mongodb://{user}:{user}@{address}")).await?.database("shop"))
}

/// Returns the balances of all accounts, in order.
async fn balances(shop: &Database) -> Result<Vec<i64>> {
    let cursor = shop.collection("accounts").find(doc! {}).sort(doc! { "_id": 1 }).await?;
    let accounts: Vec<Document> = cursor.try_collect().await?;
    accounts.iter().map(|account| Ok(account.get_i64("balance")?)).collect()
}
