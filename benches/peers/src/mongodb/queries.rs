//! The queries and indexed writes on MongoDB.

use std::collections::BTreeMap;

use anyhow::Result;
use futures_util::{StreamExt, TryStreamExt, stream};
use mongodb::bson::{DateTime, Decimal128, Document, RawDocumentBuf, doc};
use mongodb::options::IndexOptions;
use mongodb::{Collection, IndexModel};

use super::ReplicaSet;
use crate::orders::{OPEN_LIMIT, Order, Orders, USER_LIMIT};
use crate::system::System;

pub struct MongoDb {
    orders: Collection<Document>,
    users: Collection<Document>,
    _set: ReplicaSet,
}

impl MongoDb {
    pub fn new(set: ReplicaSet) -> Self {
        Self { orders: set.shop.collection("orders"), users: set.shop.collection("users"), _set: set }
    }

    /// Fetches orders without decoding them, like the other systems' clients, and returns their keys.
    async fn find(&self, filter: Document, direction: i32, limit: u64) -> Result<Vec<String>> {
        let orders = self.orders.clone_with_type::<RawDocumentBuf>();
        let mut cursor =
            orders.find(filter).sort(doc! { "created": direction }).limit(limit.cast_signed()).await?;
        let mut keys = Vec::new();
        while cursor.advance().await? {
            keys.push(cursor.current().get_str("_id")?.to_owned());
        }
        Ok(keys)
    }
}

impl System for MongoDb {
    const NAME: &str = "MongoDB";

    async fn load(&self, orders: &Orders) -> Result<()> {
        let insert = async |chunk: Vec<Order>| {
            let documents = chunk.iter().map(document).collect::<Result<Vec<_>>>()?;
            anyhow::Ok(self.orders.insert_many(documents).ordered(false).await.map(drop)?)
        };
        stream::iter(orders.chunks(5_000)).map(Ok).try_for_each_concurrent(2, insert).await?;
        let by_date = |field: &str| IndexModel::builder().keys(doc! { field: 1, "created": 1 }).build();
        self.orders.create_indexes([by_date("status"), by_date("user")]).await?;
        let unique = IndexOptions::builder().unique(true).build();
        self.users
            .create_index(IndexModel::builder().keys(doc! { "email": 1 }).options(unique).build())
            .await?;
        Ok(())
    }

    async fn open_orders(&self, _client: usize) -> Result<Vec<String>> {
        self.find(doc! { "status": "open" }, 1, OPEN_LIMIT).await
    }

    async fn last_orders(&self, _client: usize, user: &str) -> Result<Vec<String>> {
        self.find(doc! { "user": user }, -1, USER_LIMIT).await
    }

    async fn totals(&self) -> Result<BTreeMap<String, String>> {
        let group = doc! { "$group": { "_id": "$status", "sum": { "$sum": "$total" } } };
        let rows: Vec<Document> = self.orders.aggregate([group]).await?.try_collect().await?;
        let pair =
            |row: &Document| Ok((row.get_str("_id")?.to_owned(), row.get_decimal128("sum")?.to_string()));
        rows.iter().map(pair).collect()
    }

    async fn put_order(&self, _client: usize, order: &Order) -> Result<()> {
        self.orders.insert_one(document(order)?).await?;
        Ok(())
    }

    async fn put_user(&self, _client: usize, id: u64, email: &str) -> Result<()> {
        self.users.insert_one(doc! { "_id": format!("user/{id}"), "email": email }).await?;
        Ok(())
    }
}

fn document(order: &Order) -> Result<Document> {
    Ok(doc! {
        "_id": &order.key,
        "user": &order.user,
        "status": order.status,
        "created": DateTime::parse_rfc3339_str(&order.created)?,
        "total": order.total().parse::<Decimal128>()?,
        "lines": [{ "sku": &order.sku, "quantity": 1 }],
    })
}
