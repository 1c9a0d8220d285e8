//! The queries and indexed writes on PostgreSQL. Each client has its own connection and prepared statements.

use std::collections::BTreeMap;
use std::pin::pin;

use anyhow::Result;
use bytes::Bytes;
use futures_util::SinkExt;
use tokio_postgres::{Client, Row, Statement};

use super::Cluster;
use crate::queries::orders::{OPEN_LIMIT, Order, Orders, USER_LIMIT, number_of};
use crate::queries::{CLIENTS_MAX, System};

/// How the documents are stored, as SQL.
struct Schema {
    tables: &'static str,
    indexes: &'static str,
    /// The expressions of an order's fields.
    user: &'static str,
    status: &'static str,
    created: &'static str,
    total: &'static str,
}

const JSONB: Schema = Schema {
    tables: "create table orders (key text primary key, doc jsonb not null);
        create table users (key text primary key, doc jsonb not null);",
    indexes: "create index on orders ((doc->>'status'), (doc->>'created'));
        create index on orders ((doc->>'user'), (doc->>'created'));
        create unique index on users ((doc->>'email'));",
    user: "doc->>'user'",
    status: "doc->>'status'",
    created: "doc->>'created'",
    total: "(doc->'total')::numeric",
};

/// The application fills a column for each field that a query needs, so the server never parses a document.
const TYPED: Schema = Schema {
    tables: r#"create table orders (key text collate "C" primary key, status text collate "C", cents bigint,
            buyer text collate "C", created timestamptz, doc text not null);
        create table users (key text collate "C" primary key, email text collate "C", doc text not null);"#,
    indexes: "create index on orders (status, created); create index on orders (buyer, created);
        create unique index on users (email);",
    user: "buyer",
    status: "status",
    created: "created",
    total: "cents",
};

pub struct PostgreSql {
    connections: Vec<Connection>,
    is_typed: bool,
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
    pub async fn new(cluster: &Cluster, is_typed: bool) -> Result<Self> {
        cluster.admin().await?.batch_execute(schema(is_typed).tables).await?;
        let mut connections = Vec::new();
        for _ in 0..CLIENTS_MAX {
            connections.push(Connection::open(cluster.admin().await?, is_typed).await?);
        }
        Ok(Self { connections, is_typed })
    }
}

impl Connection {
    async fn open(client: Client, is_typed: bool) -> Result<Self> {
        let Schema { user, status, created, .. } = schema(is_typed);
        let select = "select key, doc::text from orders where";
        let open = format!("{select} {status} = 'open' order by {created} limit {OPEN_LIMIT}");
        let last = format!("{select} {user} = $1 order by {created} desc limit {USER_LIMIT}");
        let (order, user) = match is_typed {
            true => ("$1, $2, $3, $4, $5::text::timestamptz, $6", "$1, $2, $3"),
            false => ("$1, $2::text::jsonb", "$1, $2::text::jsonb"),
        };
        Ok(Self {
            open_orders: client.prepare(&open).await?,
            last_orders: client.prepare(&last).await?,
            put_order: client.prepare(&format!("insert into orders values ({order})")).await?,
            put_user: client.prepare(&format!("insert into users values ({user})")).await?,
            client,
        })
    }
}

impl System for PostgreSql {
    async fn load(&self, orders: &Orders) -> Result<()> {
        let client = &self.connections[0].client;
        let mut copy = pin!(client.copy_in::<_, Bytes>("copy orders from stdin").await?);
        for chunk in orders.chunks(5_000) {
            let row = |order @ Order { key, user, status, created, cents, .. }: &Order| match self.is_typed {
                true => format!("{key}\t{status}\t{cents}\t{user}\t{created}\t{}\n", order.json()),
                false => format!("{key}\t{}\n", order.json()),
            };
            copy.send(chunk.iter().map(row).collect::<String>().into()).await?;
        }
        copy.finish().await?;
        for statement in [schema(self.is_typed).indexes, "vacuum analyze", "checkpoint"] {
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
        let Schema { status, total, .. } = schema(self.is_typed);
        let unit = if self.is_typed { "0.01" } else { "1" };
        let sums = format!("select {status}, (sum({total}) * {unit})::text from orders group by 1");
        let rows = self.connections[0].client.query(&sums, &[]).await?;
        Ok(rows.iter().map(|row| (row.get(0), row.get(1))).collect())
    }

    async fn put_order(&self, client: usize, order: &Order) -> Result<()> {
        let Connection { client, put_order, .. } = &self.connections[client];
        let (Order { key, user, status, created, cents, .. }, doc) = (order, order.json());
        match self.is_typed {
            true => {
                client.execute(put_order, &[key, status, &cents.cast_signed(), user, created, &doc]).await?
            }
            false => client.execute(put_order, &[key, &doc]).await?,
        };
        Ok(())
    }

    async fn put_user(&self, client: usize, id: u64, email: &str) -> Result<()> {
        let Connection { client, put_user, .. } = &self.connections[client];
        let (key, doc) = (format!("user/{id}"), format!(r#"{{"email":"{email}"}}"#));
        match self.is_typed {
            true => client.execute(put_user, &[&key, &email, &doc]).await?,
            false => client.execute(put_user, &[&key, &doc]).await?,
        };
        Ok(())
    }
}

fn schema(is_typed: bool) -> Schema {
    if is_typed { TYPED } else { JSONB }
}

fn numbers(rows: &[Row]) -> Result<Vec<u64>> {
    let mut numbers = Vec::with_capacity(rows.len());
    for row in rows {
        numbers.push(number_of(row.get::<_, &str>(0).as_bytes())?);
    }
    Ok(numbers)
}
