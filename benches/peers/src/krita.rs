//! A Krita cluster of three nodes with one core each, and otherwise default settings.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures_util::{StreamExt, TryStreamExt, stream};
use kritaclient::{Aggregation, Client, Condition, Field, Group, IndexDefinition, Options, Query, v1};
use rustix::process::Signal;

use crate::orders::{CENTS_MAX, OPEN_LIMIT, Order, Orders, USER_LIMIT};
use crate::process::{Server, run, when_ready};
use crate::shop::krita::path;
use crate::system::System;

const BUILD_TIME_MAX: Duration = Duration::from_secs(3_600);

/// The number of items in a page of the paging measurement.
const PAGE_ITEMS: u32 = 100;

pub struct Krita {
    /// The admin's client, and its options.
    pub client: Client,
    pub options: Options,
    pub servers: Vec<Server>,
}

#[derive(Clone, Copy, Default, Debug)]
pub struct Setup {
    /// Require TLS and tokens. The cluster's directory then is a profile, with the certificates in `certs`.
    pub has_tls: bool,
    /// A fixed number of shards.
    pub shards: Option<u32>,
}

impl Krita {
    /// Starts the nodes on three ports.
    pub async fn start(kritad: &Path, directory: &Path, port: u16, setup: Setup) -> Result<Self> {
        let address = |port| format!("127.0.0.1:{port}");
        let addresses: Vec<String> = (port..port + 3).map(address).collect();
        let peers: String = addresses.iter().map(|address| format!("  - address: \"{address}\"\n")).collect();
        let mut options = Options::new("peers", addresses).timeout(Duration::from_secs(60));
        let mut settings = setup.shards.map(|count| format!("shards: {count}\n")).unwrap_or_default();
        if setup.has_tls {
            // A relative path must not be resolved in the new working directory.
            let mut init = Command::new(kritad.canonicalize().as_deref().unwrap_or(kritad));
            init.args(["init", "--no-examples", "--cluster-name", "peers", "--port", &port.to_string()]);
            run(init.current_dir(directory))?;
            let token = fs::read_to_string(directory.join("admin.token"))?;
            options = options.token(token.trim()).certificates(directory.join("certs"))?;
            settings += &format!("token: {}\n", options.token);
        } else {
            options = options.insecure();
            settings += "insecure: true\n";
        }
        let mut servers = Vec::new();
        for port in port..port + 3 {
            let config = directory.join(format!("krita{port}.yaml"));
            let node = format!("node_id: n{port}\nport: {port}\ndata_directory: krita{port}\n");
            fs::write(&config, format!("cluster_name: peers\ncores: 1\n{settings}{node}peers:\n{peers}"))?;
            let mut command = Command::new(kritad);
            command.arg("--config").arg(&config);
            servers.push(Server::start(&mut command, port, &config.with_extension("log"), Signal::KILL)?);
        }
        let client = when_ready("Krita", async || {
            let client = Client::connect(options.clone()).await?;
            client.count(Query::prefix("order/")).await?;
            // A new cluster starts at an old feature version, until all its members have reported theirs.
            let state = client.read_cluster(true).await?;
            let is_current = |member: &v1::MetaMember| {
                member.version != 0
                    && member.node.as_ref().is_some_and(|node| node.feature_max == state.feature)
            };
            ensure!(state.members.iter().any(is_current), "the feature version is still {}", state.feature);
            Ok(client)
        });
        Ok(Self { client: client.await?, options, servers })
    }

    /// Reports how many keys the queries examine, and what it costs to page through a tenth of the orders.
    pub async fn query_costs(&self, orders: &Orders) -> Result<String> {
        let open = self.client.query_page(open_orders()).await?.explanation.examined;
        let last = self.client.query_page(last_orders(&orders.user(0).0)).await?.explanation.examined;

        self.create_index("total", IndexDefinition::new("order/", [path("total")])).await?;
        let mut cheap = Query::prefix("order/").filter(Field::new("total").less_than(CENTS_MAX / 100 / 10));
        cheap.page_items = PAGE_ITEMS;
        let (mut pages, began) = (self.client.query(cheap), Instant::now());
        let mut found = 0;
        while let Some(page) = pages.next_page().await {
            found += page?.items.len();
        }
        let (time, examined) = (began.elapsed(), pages.explanation().examined);
        let expected =
            (0..orders.count()).filter(|&number| orders.order(number).cents < CENTS_MAX / 10).count();
        ensure!(found == expected, "paging returned {found} orders, instead of {expected}");
        self.client.drop_index("total").await?;

        Ok(format!(
            "Krita examines {open} keys for the open orders, and {last} for a user's last orders.\n\
             Paging through a tenth of the orders, {PAGE_ITEMS} at a time, examines {examined} keys in {time:.2?}."
        ))
    }

    /// Stores and indexes the copy that [`System::last_orders_in_tag`] reads.
    pub async fn load_tagged(&self, orders: &Orders) -> Result<()> {
        self.put_all(orders, |order| tagged_prefix(&order.user) + &order.key).await?;
        self.create_index("tagged", IndexDefinition::new("tagged/", [path("user"), path("created")])).await
    }

    async fn put_all(&self, orders: &Orders, key: impl Fn(&Order) -> String) -> Result<()> {
        let put = async |chunk: Vec<Order>| {
            let pairs = chunk.iter().map(|order| (key(order).into(), order.json().into())).collect();
            self.client.put_many(pairs).await.into_iter().try_for_each(|written| written.map(drop))
        };
        Ok(stream::iter(orders.chunks(1_000)).map(Ok).try_for_each_concurrent(4, put).await?)
    }

    async fn create_index(&self, name: &str, definition: IndexDefinition) -> Result<()> {
        self.client.create_index_with(name, definition).await?;
        self.client.wait_for_index(name, BUILD_TIME_MAX).await?;
        Ok(())
    }

    async fn keys(&self, query: Query) -> Result<Vec<String>> {
        let (mut results, mut keys) = (self.client.query(query), Vec::new());
        while let Some(item) = results.next().await {
            keys.push(String::from_utf8(item?.key.to_vec())?);
        }
        Ok(keys)
    }
}

impl System for Krita {
    const NAME: &str = "Krita";

    async fn load(&self, orders: &Orders) -> Result<()> {
        self.put_all(orders, |order| order.key.clone()).await?;
        for field in ["status", "user"] {
            self.create_index(field, IndexDefinition::new("order/", [path(field), path("created")])).await?;
        }
        self.create_index("email", IndexDefinition::new("user/", [path("email")]).unique()).await
    }

    async fn open_orders(&self, _client: usize) -> Result<Vec<String>> {
        self.keys(open_orders()).await
    }

    async fn last_orders(&self, _client: usize, user: &str) -> Result<Vec<String>> {
        self.keys(last_orders(user)).await
    }

    async fn last_orders_in_tag(&self, _client: usize, user: &str) -> Result<Vec<String>> {
        let (mut query, prefix) = (last_orders(user), tagged_prefix(user));
        query.prefix = prefix.clone().into();
        Ok(self.keys(query).await?.into_iter().map(|mut key| key.split_off(prefix.len())).collect())
    }

    async fn totals(&self) -> Result<BTreeMap<String, String>> {
        let sums = Aggregation::default().sum(path("total")).group_by(path("status"));
        let groups = self.client.aggregate(Query::prefix("order/"), &sums).await?.groups;
        let pair = |group: &Group| (group.key[0].trim_matches('"').to_owned(), group.values[0].json.clone());
        Ok(groups.iter().map(pair).collect())
    }

    async fn put_order(&self, _client: usize, order: &Order) -> Result<()> {
        self.client.put(order.key.clone(), order.json()).await?;
        Ok(())
    }

    async fn put_user(&self, _client: usize, id: u64, email: &str) -> Result<()> {
        self.client.put(format!("user/{id}"), user(email)).await?;
        Ok(())
    }

    /// This is the cheapest form of the transaction, which reads nothing.
    async fn put_user_and_claim(&self, id: u64, email: &str) -> Result<()> {
        let (key, claim) = (format!("member/{id}"), format!("email/{email}"));
        let put = self.client.transact(async |transaction| {
            transaction.put_if(claim.clone(), id.to_string(), Condition::IfVersion(0));
            transaction.put(key.clone(), user(email));
            Ok(())
        });
        Ok(put.await?)
    }
}

fn open_orders() -> Query {
    by_date("status", "open").limit(OPEN_LIMIT)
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

fn user(email: &str) -> String {
    format!(r#"{{"email":"{email}"}}"#)
}
