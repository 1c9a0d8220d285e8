//! The shop on PostgreSQL. A checkout is one prepared call of a stored function, so no lock waits for the client.
//! Row locks and constraints make it correct at the level read committed, where it never needs a retry.

use std::fmt::Write;
use std::ops::Range;
use std::pin::pin;

use bytes::Bytes;
use futures_util::SinkExt;
use futures_util::future::try_join;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, Row, Statement};

use super::Cluster;
use crate::shop::order::{OPENING_BALANCE, Order};
use crate::shop::{Audit, LISTED_ORDERS, Outcome, Result, Role, Shop};

/// Free space in the accounts' pages lets updates skip the index. No query reads inside the details, so `json` is
/// cheaper than `jsonb`. All checkouts lock a payer, a fee stripe and a merchant in this order, so none deadlock.
const SCHEMA: &str = "
    create table accounts (id bigint primary key, balance bigint not null check (balance >= 0))
        with (fillfactor = 50);
    create table orders (id bigint, payer bigint, merchant bigint, created bigint, cents bigint, reference text,
        details json);
    create table jobs (id bigint primary key);

    create function check_out(order_id bigint, payer bigint, merchant bigint, created bigint, cents bigint,
        reference text, details text, stripe bigint, fee bigint) returns void language plpgsql as $$
    begin
        insert into orders values (order_id, payer, merchant, created, cents, reference, details::json);
        insert into jobs values (order_id);
        update accounts set balance = balance - cents where id = payer;
        update accounts set balance = balance + fee where id = stripe;
        update accounts set balance = balance + cents - fee where id = merchant;
    end $$;

    create user storefront password 'storefront';
    grant select, insert, update on accounts, orders, jobs to storefront;
    create user worker password 'worker';
    grant select, update, delete on jobs to worker";

const INDEXES: &str = "alter table orders add primary key (id);
    create unique index on orders (payer, reference); create index on orders (payer, created)";

/// The queue is almost empty whenever it is analyzed, but a sequential scan would read all its dead rows.
const SESSION: &str =
    "set plan_cache_mode = force_generic_plan; set enable_seqscan = off; set enable_bitmapscan = off";

const CLAIM: &str = "delete from jobs
    where id = any(array(select id from jobs order by id limit $1 for update skip locked)) returning id";

/// A connection and its prepared statements.
pub struct Session {
    client: Client,
    check_out: Statement,
    list: Statement,
    claim: Statement,
}

impl Shop for Cluster {
    type Session = Session;

    async fn load(&self, accounts: Range<u64>, orders: impl Iterator<Item = Vec<Order>>) -> Result<()> {
        let (client, Range { start, end }) = (self.admin().await?, accounts);
        client.batch_execute(SCHEMA).await?;
        let mut copy = pin!(client.copy_in::<_, Bytes>("copy orders from stdin").await?);
        for batch in orders {
            let mut rows = String::new();
            for order @ Order { id, user, merchant, reference, created_ms, cents } in &batch {
                let details = details(order);
                writeln!(rows, "{id}\t{user}\t{merchant}\t{created_ms}\t{cents}\t{reference}\t{details}")?;
            }
            copy.send(rows.into()).await?;
        }
        copy.finish().await?;
        let accounts =
            format!("insert into accounts select generate_series({start}, {end} - 1), {OPENING_BALANCE}");
        // A later checkpoint would make the rounds log a full image of each page of the indexes and accounts.
        for statement in ["vacuum", "checkpoint", INDEXES, &accounts, "vacuum analyze"] {
            client.batch_execute(statement).await?;
        }
        Ok(())
    }

    async fn connect(&self, role: Role) -> Result<Session> {
        let client = self.log_in(role.name()).await?;
        client.batch_execute(SESSION).await?;
        let list =
            format!("select * from orders where payer = $1 order by created desc limit {LISTED_ORDERS}");
        Ok(Session {
            check_out: client.prepare("select check_out($1, $2, $3, $4, $5, $6, $7, $8, $9)").await?,
            list: client.prepare(&list).await?,
            claim: client.prepare(CLAIM).await?,
            client,
        })
    }

    async fn check_out(&self, session: &mut Session, order: &Order) -> Result<Outcome> {
        let [_, (stripe, fee), _] = order.postings();
        let [id, user, merchant, created, stripe] =
            [order.id, order.user, order.merchant, order.created_ms, stripe].map(u64::cast_signed);
        let arguments: [&(dyn ToSql + Sync); _] =
            [&id, &user, &merchant, &created, &order.cents, &order.reference, &details(order), &stripe, &fee];
        match session.client.execute(&session.check_out, &arguments).await {
            Ok(_) => Ok(Outcome::Accepted),
            Err(error) if error.code() == Some(&SqlState::UNIQUE_VIOLATION) => Ok(Outcome::Duplicate),
            Err(error) if error.code() == Some(&SqlState::CHECK_VIOLATION) => Ok(Outcome::Declined),
            Err(error) => Err(error.into()),
        }
    }

    async fn list(&self, session: &mut Session, user: u64) -> Result<Vec<u64>> {
        Ok(session.client.query(&session.list, &[&user.cast_signed()]).await?.iter().map(number).collect())
    }

    /// The open transaction is the claim: if the worker dies, the jobs return.
    async fn work(&self, session: &mut Session, limit: usize) -> Result<Vec<u64>> {
        let (Session { client, claim, .. }, limit) = (&*session, limit as i64);
        let ((), jobs) = try_join(client.batch_execute("begin"), client.query(claim, &[&limit])).await?;
        client.batch_execute("commit").await?;
        Ok(jobs.iter().map(number).collect())
    }

    async fn audit(&self) -> Result<Audit> {
        let client = self.admin().await?;
        Ok(Audit {
            balances: client
                .query_one("select array_agg(balance order by id) from accounts", &[])
                .await?
                .get(0),
            orders: number(&client.query_one("select count(*) from orders", &[]).await?),
            jobs: number(&client.query_one("select count(*) from jobs", &[]).await?),
        })
    }
}

/// Returns the order's last field, which holds all that has no column of its own.
fn details(order: &Order) -> String {
    let json = order.json();
    json[..json.len() - 1].split_once(r#""details":"#).expect("an order has details").1.to_owned()
}

fn number(row: &Row) -> u64 {
    row.get::<_, i64>(0).cast_unsigned()
}
