//! The shop on MongoDB. A checkout is a transaction of three commands, one for each collection.

use std::ops::Range;

use futures_util::{StreamExt, TryStreamExt, stream};
use mongodb::bson::{Document, RawDocumentBuf, doc};
use mongodb::error::{Error, ErrorKind, TRANSIENT_TRANSACTION_ERROR, WriteFailure};
use mongodb::{ClientSession, Collection, Database};
use tokio::sync::Mutex;

use super::ReplicaSet;
use crate::payments::{ATTEMPTS_MAX, back_off};
use crate::shop::order::{MERCHANTS, OPENING_BALANCE, Order};
use crate::shop::{Audit, LISTED_ORDERS, Outcome, Result, Role, Shop};

const DUPLICATE_KEY: i32 = 11_000;

/// The shop's database, as each of its users sees it.
pub struct MongoShop {
    admin: Database,
    storefront: Database,
    worker: Database,
    /// MongoDB aborts a conflicting transaction instead of making it wait. So the checkouts of one merchant queue
    /// here, or their retries would take most of the servers' CPU time.
    merchants: Vec<Mutex<()>>,
}

impl MongoShop {
    /// Creates a user for each role.
    pub async fn open(set: &ReplicaSet) -> anyhow::Result<Self> {
        let admin = set.shop.client().database("admin");
        let create = async |role: Role, collection: &str| {
            let (name, resource) = (role.name(), doc! { "db": "shop", "collection": collection });
            let privilege = doc! { "resource": resource, "actions": ["find", "insert", "update", "remove"] };
            admin.run_command(doc! { "createRole": name, "privileges": [privilege], "roles": [] }).await?;
            admin.run_command(doc! { "createUser": name, "pwd": name, "roles": [name] }).await?;
            super::log_in(&set.address, name).await
        };
        let (storefront, worker) = (create(Role::Storefront, "").await?, create(Role::Worker, "jobs").await?);
        let merchants = (0..MERCHANTS).map(|_| Mutex::default()).collect();
        Ok(Self { admin: set.shop.clone(), storefront, worker, merchants })
    }

    async fn write(&self, session: &mut ClientSession, order: &Order) -> Result<Outcome> {
        let shop = &self.storefront;
        match shop.collection::<Document>("orders").insert_one(document(order)).session(&mut *session).await {
            Err(error) if is_duplicate(&error) => return Ok(Outcome::Duplicate),
            inserted => inserted?,
        };
        let job = doc! { "_id": order.id.cast_signed() };
        shop.collection::<Document>("jobs").insert_one(job).session(&mut *session).await?;
        let updates = order.postings().map(|(account, change)| {
            let mut filter = doc! { "_id": account.cast_signed() };
            if change < 0 {
                filter.insert("balance", doc! { "$gte": -change });
            }
            doc! { "q": filter, "u": { "$inc": { "balance": change } } }
        });
        let command = doc! { "update": "accounts", "updates": updates.to_vec() };
        let modified = shop.run_command(command).session(session).await?.get_i32("nModified")?;
        Ok(if modified as usize == updates.len() { Outcome::Accepted } else { Outcome::Declined })
    }
}

impl Shop for MongoShop {
    type Session = ClientSession;

    async fn load(&self, accounts: Range<u64>, orders: impl Iterator<Item = Vec<Order>>) -> Result<()> {
        let collection = |name| self.admin.collection::<Document>(name);
        let accounts =
            accounts.map(|account| doc! { "_id": account.cast_signed(), "balance": OPENING_BALANCE });
        collection("accounts").insert_many(accounts).await?;
        let insert = async |batch: Vec<Order>| {
            collection("orders").insert_many(batch.iter().map(document)).await.map(drop)
        };
        stream::iter(orders).map(Ok).try_for_each_concurrent(4, insert).await?;
        let unique = doc! { "name": "reference", "key": { "user": 1, "reference": 1 }, "unique": true };
        let by_date = doc! { "name": "created", "key": { "user": 1, "created": 1 } };
        self.admin.run_command(doc! { "createIndexes": "orders", "indexes": [unique, by_date] }).await?;
        Ok(self.admin.create_collection("jobs").await?)
    }

    async fn connect(&self, role: Role) -> Result<ClientSession> {
        let database = match role {
            Role::Storefront => &self.storefront,
            Role::Worker => &self.worker,
        };
        Ok(database.client().start_session().await?)
    }

    async fn check_out(&self, session: &mut ClientSession, order: &Order) -> Result<Outcome> {
        let _turn = self.merchants[order.merchant as usize].lock().await;
        transact(session, async |session| self.write(session, order).await, |it| *it == Outcome::Accepted)
            .await
    }

    async fn list(&self, _session: &mut ClientSession, user: u64) -> Result<Vec<u64>> {
        let orders: Collection<RawDocumentBuf> = self.storefront.collection("orders");
        let newest = orders.find(doc! { "user": user.cast_signed() }).sort(doc! { "created": -1 });
        let (mut cursor, mut ids) = (newest.limit(LISTED_ORDERS.cast_signed()).await?, Vec::new());
        while cursor.advance().await? {
            ids.push(cursor.current().get_i64("_id")?.cast_unsigned());
        }
        Ok(ids)
    }

    /// The uncommitted delete is the claim, which saves writing a lease to each job.
    async fn work(&self, session: &mut ClientSession, limit: usize) -> Result<Vec<u64>> {
        let jobs: Collection<Document> = self.worker.collection("jobs");
        let claim = async |session: &mut ClientSession| {
            let oldest = jobs.find(doc! {}).sort(doc! { "_id": 1 }).limit(limit as i64);
            let (mut cursor, mut ids) = (oldest.session(&mut *session).await?, Vec::new());
            while cursor.advance(session).await? {
                ids.push(cursor.current().get_i64("_id")?);
            }
            jobs.delete_many(doc! { "_id": { "$in": &ids } }).session(session).await?;
            Ok(ids.into_iter().map(i64::cast_unsigned).collect())
        };
        transact(session, claim, |_| true).await
    }

    async fn audit(&self) -> Result<Audit> {
        let count = async |name| self.admin.collection::<Document>(name).count_documents(doc! {}).await;
        let balances = super::balances(&self.admin).await?;
        Ok(Audit { balances, orders: count("orders").await?, jobs: count("jobs").await? })
    }
}

/// Runs `body` in a transaction, and again after each conflict. Commits if its result `is_valid`.
async fn transact<T>(
    session: &mut ClientSession,
    body: impl AsyncFn(&mut ClientSession) -> Result<T>,
    is_valid: impl Fn(&T) -> bool,
) -> Result<T> {
    let is_transient = |error: &Error| error.contains_label(TRANSIENT_TRANSACTION_ERROR);
    for conflicts in 0..ATTEMPTS_MAX {
        session.start_transaction().await?;
        let result = body(session).await;
        let ended = match result.as_ref().is_ok_and(&is_valid) {
            true => session.commit_transaction().await,
            false => session.abort_transaction().await,
        };
        match ended.map_err(Into::into).and(result) {
            Err(error) if error.downcast_ref().is_some_and(is_transient) => back_off(conflicts).await,
            result => return result,
        }
    }
    Err(format!("a transaction still conflicts after {ATTEMPTS_MAX} attempts").into())
}

fn document(order: &Order) -> Document {
    let mut document: Document = serde_json::from_str(&order.json()).expect("an order is JSON");
    document.insert("_id", order.id.cast_signed());
    document
}

fn is_duplicate(error: &Error) -> bool {
    matches!(&*error.kind, ErrorKind::Write(WriteFailure::WriteError(error)) if error.code == DUPLICATE_KEY)
}
