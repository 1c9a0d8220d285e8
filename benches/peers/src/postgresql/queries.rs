//! The queries and indexed writes on PostgreSQL. Documents are `jsonb`, and each client has its own connection and
//! prepared statements.

use std::collections::BTreeMap;
use std::pin::pin;

use anyhow::Result;
use bytes::Bytes;
use futures_util::SinkExt;
use tokio_postgres::{Client, Row, Statement};

use super::Cluster;
use crate::queries::orders::{OPEN_LIMIT, Order, Orders, USER_LIMIT, number_of};
use crate::queries::{CLIENTS_MAX, System};

const TABLES: &str = "create table orders (key text primary key, doc jsonb not null);
    create table users (key text primary key, doc jsonb not null);";

const INDEXES: &str = "create index on orders ((doc->>'status'), (doc->>'created'));
    create index on orders ((doc->>'user'), (doc->>'created'));
    create unique index on users ((doc->>'email'));";

pub struct PostgreSql {
    connections: Vec<Connection>,
}

struct Connection {
    client: Client,
    open_orders: Statement,
    last_orders: Statement,
    put_order: Statement,
    put_user: Statement,
}

impl PostgreSql {
    /// Creates the tables, and connects the clients.
    pub async fn new(cluster: &Cluster) -> Result<Self> {
        cluster.admin().await?.batch_execute(TABLES).await?;
        let mut connections = Vec::new();
        for _ in 0..CLIENTS_MAX {
            connections.push(Connection::open(cluster.admin().await?).await?);
        }
        Ok(Self { connections })
    }
}

impl Connection {
    async fn open(client: Client) -> Result<Self> {
        let select = "select key, doc::text from orders where";
        let open = format!("{select} doc->>'status' = 'open' order by doc->>'created' limit {OPEN_LIMIT}");
        let last = format!("{select} doc->>'user' = $1 order by doc->>'created' desc limit {USER_LIMIT}");
        Ok(Self {
            open_orders: client.prepare(&open).await?,
            last_orders: client.prepare(&last).await?,
            put_order: client.prepare("insert into orders values ($1, $2::text::jsonb)").await?,
            put_user: client.prepare("insert into users values ($1, $2::text::jsonb)").await?,
            client,
        })
    }
}

impl System for PostgreSql {
    async fn load(&self, orders: &Orders) -> Result<()> {
        let client = &self.connections[0].client;
        let mut copy = pin!(client.copy_in::<_, Bytes>("copy orders from stdin").await?);
        for chunk in orders.chunks(5_000) {
            let rows: String =
                chunk.iter().map(|order| format!("{}\t{}\n", order.key, order.json())).collect();
            copy.send(rows.into()).await?;
        }
        copy.finish().await?;
        for statement in [INDEXES, "vacuum analyze", "checkpoint"] {
            client.batch_execute(statement).await?;
        }
        Ok(())
    }

    async fn open_orders(&self, client: usize) -> Result<Vec<u64>> {
        let Connection { client, open_orders, .. } = &self.connections[client];
        numbers(&client.query(open_orders, &[]).await?)
    }

    async fn last_orders(&self, client: usize, user: &str) -> Result<Vec<u64>> {
        let Connection { client, last_orders, .. } = &self.connections[client];
        numbers(&client.query(last_orders, &[&user]).await?)
    }

    async fn totals(&self) -> Result<BTreeMap<String, String>> {
        let sums = "select doc->>'status', sum((doc->'total')::numeric)::text from orders group by 1";
        let rows = self.connections[0].client.query(sums, &[]).await?;
        Ok(rows.iter().map(|row| (row.get(0), row.get(1))).collect())
    }

    async fn put_order(&self, client: usize, order: &Order) -> Result<()> {
        let Connection { client, put_order, .. } = &self.connections[client];
        client.execute(put_order, &[&order.key, &order.json()]).await?;
        Ok(())
    }

    async fn put_user(&self, client: usize, id: u64, email: &str) -> Result<()> {
        let Connection { client, put_user, .. } = &self.connections[client];
        client.execute(put_user, &[&format!("user/{id}"), &format!(r#"{{"email":"{email}"}}"#)]).await?;
        Ok(())
    }
}

fn numbers(rows: &[Row]) -> Result<Vec<u64>> {
    let mut numbers = Vec::with_capacity(rows.len());
    for row in rows {
        numbers.push(number_of(row.get::<_, &str>(0).as_bytes())?);
    }
    Ok(numbers)
}
