//! A MongoDB replica set of three members, with majority writes and reads.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::Result;
use futures_util::{StreamExt, TryStreamExt, stream};
use mongodb::bson::{DateTime, Decimal128, Document, RawDocumentBuf, doc};
use mongodb::options::IndexOptions;
use mongodb::{Client, Collection, IndexModel};
use rustix::process::Signal;

use crate::orders::{OPEN_LIMIT, Order, Orders, USER_LIMIT};
use crate::process::{Server, when_ready};
use crate::system::{CLIENTS_MAX, System};

pub struct MongoDb {
    orders: Collection<Document>,
    users: Collection<Document>,
    _servers: Vec<Server>,
}

impl MongoDb {
    /// Starts the members on three ports.
    pub async fn start(mongod: &Path, directory: &Path, port: u16) -> Result<Self> {
        let (mut servers, mut members) = (Vec::new(), Vec::new());
        for member in 0..3 {
            let (data, port) = (directory.join(format!("mongodb{member}")), port + member);
            fs::create_dir(&data)?;
            let mut command = Command::new(mongod);
            command.args(["--replSet", "peers", "--bind_ip", "127.0.0.1", "--nounixsocket", "--quiet"]);
            command.args(["--wiredTigerCacheSizeGB", "2", "--port", &port.to_string(), "--dbpath"]);
            servers.push(Server::start(command.arg(&data), port, &data.with_extension("log"), Signal::KILL)?);
            members.push(doc! { "_id": i32::from(member), "host": format!("127.0.0.1:{port}") });
        }
        let first =
            Client::with_uri_str(format!("mongodb://127.0.0.1:{port}/?directConnection=true")).await?;
        let (admin, initiate) = (first.database("admin"), doc! { "_id": "peers", "members": members });
        let initiate = async || Ok(admin.run_command(doc! { "replSetInitiate": &initiate }).await?);
        when_ready("MongoDB", initiate).await?;

        let settings = format!("w=majority&journal=true&readConcernLevel=majority&minPoolSize={CLIENTS_MAX}");
        let pool = format!("replicaSet=peers&maxPoolSize={CLIENTS_MAX}");
        let client = Client::with_uri_str(format!("mongodb://127.0.0.1:{port}/?{pool}&{settings}")).await?;
        let shop = client.database("shop");
        when_ready("MongoDB", async || Ok(shop.create_collection("orders").await?)).await?;
        Ok(Self { orders: shop.collection("orders"), users: shop.collection("users"), _servers: servers })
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
