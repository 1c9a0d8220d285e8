//! PostgreSQL with a synchronous standby. Documents are `jsonb`, and each client has its own connection and prepared
//! statements.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::pin::pin;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::SinkExt;
use rustix::process::{Signal, geteuid};
use tokio_postgres::{Client, NoTls, Row, Statement};

use crate::orders::{OPEN_LIMIT, Order, Orders, USER_LIMIT};
use crate::process::{Server, when_ready};
use crate::system::{CLIENTS_MAX, System};

/// PostgreSQL refuses to run as root, so it then runs as this user and group.
const NOBODY: u32 = 65_534;

const SETTINGS: [&str; 6] = [
    "listen_addresses=127.0.0.1",
    "unix_socket_directories=",
    "shared_buffers=2GB",
    "max_wal_size=4GB",
    "random_page_cost=1.1",
    "synchronous_standby_names=*",
];

const TABLES: &str = "create table orders (key text primary key, doc jsonb not null);
    create table users (key text primary key, doc jsonb not null);";

const INDEXES: &str = "create index on orders ((doc->>'status'), (doc->>'created'));
    create index on orders ((doc->>'user'), (doc->>'created'));
    create unique index on users ((doc->>'email'));";

pub struct PostgreSql {
    connections: Vec<Connection>,
    _servers: [Server; 2],
}

struct Connection {
    client: Client,
    open_orders: Statement,
    last_orders: Statement,
    put_order: Statement,
    put_user: Statement,
}

impl PostgreSql {
    /// Starts the primary and the standby on two ports.
    pub async fn start(programs: Option<&Path>, directory: &Path, port: u16) -> Result<Self> {
        let folder = directory.join("postgresql");
        fs::create_dir(&folder)?;
        if geteuid().is_root() {
            fs::set_permissions(directory, Permissions::from_mode(0o711))?;
            chown(&folder, Some(NOBODY), Some(NOBODY))?;
        }
        let command = |program: &str, data: &str| {
            let mut command = Command::new(programs.unwrap_or(Path::new("")).join(program));
            if geteuid().is_root() {
                command.uid(NOBODY).gid(NOBODY);
            }
            command.current_dir(&folder).args(["-D", data]);
            command
        };
        let serve = |data: &str, port: u16| {
            let mut postgres = command("postgres", data);
            postgres
                .args(["-p", &port.to_string()])
                .args(SETTINGS.iter().flat_map(|setting| ["-c", setting]));
            Server::start(&mut postgres, port, &folder.join(data).with_extension("log"), Signal::QUIT)
        };

        run(command("initdb", "primary").args(["-U", "shop", "-A", "trust", "-E", "UTF8", "--locale=C"]))?;
        let primary = serve("primary", port)?;
        let client = when_ready("PostgreSQL", async || connect(port).await).await?;
        let source = ["-h", "127.0.0.1", "-p", &port.to_string(), "-U", "shop"];
        run(command("pg_basebackup", "standby").args(source).args(["-R", "-c", "fast"]))?;
        let standby = serve("standby", port + 1)?;
        let synchronous = "select from pg_stat_replication where sync_state = 'sync'";
        when_ready("the standby", async || Ok(client.query_one(synchronous, &[]).await?)).await?;

        client.batch_execute(TABLES).await?;
        let mut connections = Vec::new();
        for _ in 0..CLIENTS_MAX {
            connections.push(Connection::open(port).await?);
        }
        Ok(Self { connections, _servers: [primary, standby] })
    }
}

impl Connection {
    async fn open(port: u16) -> Result<Self> {
        let client = connect(port).await?;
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
    const NAME: &str = "PostgreSQL";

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

    async fn open_orders(&self, client: usize) -> Result<Vec<String>> {
        let Connection { client, open_orders, .. } = &self.connections[client];
        Ok(keys(&client.query(open_orders, &[]).await?))
    }

    async fn last_orders(&self, client: usize, user: &str) -> Result<Vec<String>> {
        let Connection { client, last_orders, .. } = &self.connections[client];
        Ok(keys(&client.query(last_orders, &[&user]).await?))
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

async fn connect(port: u16) -> Result<Client> {
    let address = format!("host=127.0.0.1 port={port} user=shop dbname=postgres");
    let (client, connection) = tokio_postgres::connect(&address, NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

fn run(command: &mut Command) -> Result<()> {
    let output = command.output().with_context(|| format!("cannot start {:?}", command.get_program()))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{:?} failed: {errors}", command.get_program());
    Ok(())
}

fn keys(rows: &[Row]) -> Vec<String> {
    rows.iter().map(|row| row.get(0)).collect()
}
