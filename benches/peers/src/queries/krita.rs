//! The queries and indexed writes on Krita. All clients share one `Client`.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures_util::{StreamExt, TryStreamExt, stream};
use kritaclient::{Aggregation, Client, Field, Group, IndexDefinition, Query};

use super::System;
use super::orders::{OPEN_LIMIT, Order, Orders, USER_LIMIT, number_of};
use crate::shop::krita::path;

const BUILD_TIME_MAX: Duration = Duration::from_secs(3_600);

impl System for Client {
    async fn load(&self, orders: &Orders) -> Result<()> {
        put_all(self, orders, |order| order.key.clone()).await?;
        for field in ["status", "user"] {
            create_index(self, field, IndexDefinition::new("order/", [path(field), path("created")])).await?;
        }
        create_index(self, "email", IndexDefinition::new("user/", [path("email")]).unique()).await?;
        // The copy that `last_orders_in_tag` reads.
        put_all(self, orders, |order| tagged_prefix(&order.user) + &order.key).await?;
        create_index(self, "tagged", IndexDefinition::new("tagged/", [path("created")]).per_tag()).await
    }

    async fn open_orders(&self, _client: usize) -> Result<Vec<u64>> {
        numbers(self, "", by_date("status", "open").limit(OPEN_LIMIT)).await
    }

    async fn last_orders(&self, _client: usize, user: &str) -> Result<Vec<u64>> {
        numbers(self, "", last_orders(user)).await
    }

    async fn last_orders_in_tag(&self, _client: usize, user: &str) -> Result<Vec<u64>> {
        let prefix = tagged_prefix(user);
        let query = Query::prefix(prefix.clone()).order_by(path("created")).reverse().limit(USER_LIMIT);
        numbers(self, &prefix, query).await
    }

    async fn totals(&self) -> Result<BTreeMap<String, String>> {
        let sums = Aggregation::default().sum(path("total")).group_by(path("status"));
        let groups = self.aggregate(Query::prefix("order/"), &sums).await?.groups;
        let pair = |group: &Group| (group.key[0].trim_matches('"').to_owned(), group.values[0].json.clone());
        Ok(groups.iter().map(pair).collect())
    }

    async fn put_order(&self, _client: usize, order: &Order) -> Result<()> {
        self.put(order.key.clone(), order.json()).await?;
        Ok(())
    }

    async fn put_user(&self, _client: usize, id: u64, email: &str) -> Result<()> {
        self.put(format!("user/{id}"), format!(r#"{{"email":"{email}"}}"#)).await?;
        Ok(())
    }
}

async fn put_all(client: &Client, orders: &Orders, key: impl Fn(&Order) -> String) -> Result<()> {
    let put = async |chunk: Vec<Order>| {
        let pairs = chunk.iter().map(|order| (key(order).into(), order.json().into())).collect();
        client.put_many(pairs).await.into_iter().try_for_each(|written| written.map(drop))
    };
    Ok(stream::iter(orders.chunks(1_000)).map(Ok).try_for_each_concurrent(4, put).await?)
}

async fn create_index(client: &Client, name: &str, definition: IndexDefinition) -> Result<()> {
    client.create_index_with(name, definition).await?;
    client.wait_for_index(name, BUILD_TIME_MAX).await?;
    Ok(())
}

/// Runs a query on a copy of the orders whose keys are preceded by `prefix`.
async fn numbers(client: &Client, prefix: &str, query: Query) -> Result<Vec<u64>> {
    let mut numbers = Vec::with_capacity(OPEN_LIMIT as usize);
    let mut results = client.query(query);
    while let Some(page) = results.next_page().await {
        for (key, _) in &page?.items {
            numbers.push(number_of(key.strip_prefix(prefix.as_bytes()).context("wrong prefix of a key")?)?);
        }
    }
    Ok(numbers)
}

fn last_orders(user: &str) -> Query {
    by_date("user", user).reverse().limit(USER_LIMIT)
}

fn tagged_prefix(user: &str) -> String {
    format!("tagged/{{{user}}}/")
}

fn by_date(field: &str, value: &str) -> Query {
    Query::prefix("order/").filter(Field::new(field).equals(value)).order_by(path("created"))
}
