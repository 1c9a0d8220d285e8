//! The workload derived from TPC-C on PostgreSQL. A transaction is one call of a stored function from `tpcc.sql`.

use std::cell::Cell;
use std::pin::pin;
use std::time::{Duration, Instant};

use futures_util::TryStreamExt;
use futures_util::future::join3;
use serde_json::Value;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, Error, Row, Statement};

use super::Cluster;
use crate::shop::Result;
use crate::tpcc::input::{Customer, Line, Request};
use crate::tpcc::{Database, Reply, Table};

/// A transaction can starve at the level serializable until its round ends, so this must outlast a round.
const RETRY_TIME_MAX: Duration = Duration::from_secs(3_600);

/// A sequential scan of a small table would take a predicate lock on all its rows. Only nested loops lock in order.
const SESSION: &str = "set plan_cache_mode = force_generic_plan; set jit = off; set enable_seqscan = off;
    set enable_hashjoin = off; set enable_mergejoin = off; set enable_memoize = off";

const LOAD_LINES: &str = "insert into order_line select line.* from jsonb_array_elements($1::text::jsonb) parent,
    jsonb_array_elements(parent -> 'lines') child, jsonb_populate_record(null::order_line, parent || child) line";

/// How PostgreSQL runs a round.
#[derive(Clone, Copy, Default, Debug, clap::Args)]
pub struct Variant {
    /// Run at the level serializable instead of read committed.
    #[arg(long = "serializable")]
    is_serializable: bool,
    /// Give each connection its own rows for the year-to-date totals.
    #[arg(long = "striped")]
    is_striped: bool,
}

pub struct Procedures {
    pub cluster: Cluster,
    pub variant: Cell<Variant>,
}

/// A connection and its prepared statements.
pub struct Session {
    client: Client,
    variant: Cell<Variant>,
    new_order: Statement,
    payment: Statement,
    order_status: Statement,
    delivery: Statement,
    stock_level: Statement,
}

impl Database for Procedures {
    type Session = Session;

    async fn load(&self, batches: impl Iterator<Item = (Table, Vec<Value>)>) -> Result<()> {
        let client = self.cluster.admin().await?;
        client.batch_execute(include_str!("tpcc.sql")).await?;
        for (table, rows) in batches {
            let name = table.schema().0;
            let rows = serde_json::to_string(&rows)?;
            let insert = format!(
                "insert into {name} select * from json_populate_recordset(null::{name}, $1::text::json)"
            );
            client.execute(insert.as_str(), &[&rows]).await?;
            if table == Table::Orders {
                client.execute(LOAD_LINES, &[&rows]).await?;
            }
        }
        Ok(client.batch_execute("vacuum analyze").await?)
    }

    async fn connect(&self) -> Result<Session> {
        let client = self.cluster.admin().await?;
        client.batch_execute(SESSION).await?;
        Ok(Session {
            new_order: client.prepare("select place_order($1, $2, $3, $4, $5, $6)").await?,
            payment: client.prepare("select payment($1, $2, $3, $4, $5, $6, $7, $8)").await?,
            order_status: client.prepare("select * from order_status($1, $2, $3, $4)").await?,
            delivery: client.prepare("select delivery($1, $2)").await?,
            stock_level: client.prepare("select stock_level($1, $2, $3)").await?,
            variant: Cell::default(),
            client,
        })
    }

    async fn execute(&self, session: &Session, home: i64, request: &Request) -> Result<Reply> {
        session.select(self.variant.get()).await?;
        let began = Instant::now();
        let mut attempts = 0;
        while began.elapsed() < RETRY_TIME_MAX {
            attempts += 1;
            match session.call(home, request).await {
                Ok(row) => return Ok(Reply { value: Some(row.try_get(0)?), attempts }),
                Err(error) if error.code() == Some(&SqlState::RAISE_EXCEPTION) => {
                    return Ok(Reply { value: None, attempts });
                }
                Err(error) if error.code() == Some(&SqlState::T_R_SERIALIZATION_FAILURE) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(format!("cannot commit a transaction in {attempts} attempts").into())
    }

    async fn dump(&self, table: Table, mut visit: impl FnMut(&Value) -> Result<()>) -> Result<()> {
        let client = self.cluster.admin().await?;
        let name = if table == Table::Orders { "whole_orders" } else { table.schema().0 };
        let select = format!("select to_json(it)::text from {name} it");
        let mut rows = pin!(client.query_raw(select.as_str(), Vec::<i64>::new()).await?);
        while let Some(row) = rows.try_next().await? {
            visit(&serde_json::from_str::<Value>(row.get::<_, &str>(0))?)?;
        }
        Ok(())
    }
}

impl Session {
    async fn select(&self, variant: Variant) -> std::result::Result<(), Error> {
        if self.variant.replace(variant).is_serializable == variant.is_serializable {
            return Ok(());
        }
        let level = if variant.is_serializable { "serializable" } else { "read committed" };
        let statement = format!("set default_transaction_isolation = '{level}'");
        self.client.batch_execute(&statement).await
    }

    async fn call(&self, home: i64, request: &Request) -> std::result::Result<Row, Error> {
        let client = &self.client;
        match request {
            Request::NewOrder { district, customer, lines } => {
                let column = |field: fn(&Line) -> i64| lines.iter().map(field).collect::<Vec<_>>();
                let items = column(|line| line.item);
                let suppliers = column(|line| line.supplier);
                let quantities = column(|line| line.quantity);
                client
                    .query_one(&self.new_order, &[&home, district, customer, &items, &suppliers, &quantities])
                    .await
            }
            Request::Payment { district: at, customer, amount } => {
                let Customer { warehouse, district, number, last_name } = customer;
                let is_striped = self.variant.get().is_striped;
                client
                    .query_one(
                        &self.payment,
                        &[&home, at, warehouse, district, number, last_name, amount, &is_striped],
                    )
                    .await
            }
            Request::OrderStatus { customer: Customer { warehouse, district, number, last_name } } => {
                // The declaration avoids some serialization failures.
                self.read("begin read only", &self.order_status, &[warehouse, district, number, last_name])
                    .await
            }
            Request::Delivery { carrier } => client.query_one(&self.delivery, &[&home, carrier]).await,
            // Clause 2.8.2.3 requires only committed data.
            Request::StockLevel { district, threshold } => {
                let begin = "begin isolation level read committed";
                self.read(begin, &self.stock_level, &[&home, district, threshold]).await
            }
        }
    }

    /// Runs a query in an explicit transaction. The three statements share one round trip.
    async fn read(
        &self,
        begin: &str,
        query: &Statement,
        arguments: &[&(dyn ToSql + Sync)],
    ) -> std::result::Result<Row, Error> {
        let (begun, row, committed) = join3(
            self.client.batch_execute(begin),
            self.client.query_one(query, arguments),
            self.client.batch_execute("commit"),
        )
        .await;
        begun.and(committed).and(row)
    }
}
