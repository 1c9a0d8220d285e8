//! A PostgreSQL primary with two standbys. A commit waits until the primary and either standby have flushed it.

pub mod checkout;
pub mod payments;
pub mod queries;

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use rustix::process::{Signal, geteuid};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
use tokio_postgres::{Client, NoTls};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::process::{self, Server, when_ready};

/// PostgreSQL refuses to run as root, so it then runs as this user and group.
const NOBODY: u32 = 65_534;

const SETTINGS: [&str; 9] = [
    "listen_addresses=127.0.0.1",
    "unix_socket_directories=",
    "shared_buffers=2GB",
    "max_wal_size=4GB",
    "checkpoint_timeout=30min",
    "random_page_cost=1.1",
    "max_connections=600",
    "synchronous_commit=on",
    "synchronous_standby_names=ANY 1 (*)",
];

/// With TLS, replication and the application must use it. Only the admin, who loads and audits, is exempt.
const ACCESS: &str = "host all shop samehost trust
hostssl replication shop samehost trust
hostssl all all samehost scram-sha-256";

/// The running servers.
pub struct Cluster {
    /// The primary's port.
    port: u16,
    ca: Option<PathBuf>,
    pub servers: Vec<Server>,
}

impl Cluster {
    /// Starts the servers on three ports, with TLS if there is a directory of `certificates`.
    pub async fn start(
        programs: Option<&Path>,
        directory: &Path,
        port: u16,
        certificates: Option<&Path>,
    ) -> Result<Self> {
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
            // A TLS client fails if it cannot search its home directory for a certificate.
            command.env("HOME", &folder).current_dir(&folder).args(["-D", data]);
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
        if let Some(certificates) = certificates {
            // The standbys copy these files.
            let (primary, owner) = (folder.join("primary"), geteuid().is_root().then_some(NOBODY));
            for (from, to) in [("node.crt", "server.crt"), ("node.key", "server.key")] {
                fs::copy(certificates.join(from), primary.join(to))?;
                chown(primary.join(to), owner, owner)?;
            }
            fs::write(primary.join("postgresql.auto.conf"), "ssl = on\n")?;
            fs::write(primary.join("pg_hba.conf"), ACCESS)?;
        }
        let mut servers = vec![serve("primary", port)?];
        let client = when_ready("PostgreSQL", async || connect(port).await).await?;
        let source = ["-h", "127.0.0.1", "-p", &port.to_string(), "-U", "shop"];
        for number in 1..=2 {
            let data = format!("standby{number}");
            run(command("pg_basebackup", &data).args(source).args(["-R", "-c", "fast"]))?;
            servers.push(serve(&data, port + number)?);
        }
        let both = "select from pg_stat_replication where sync_state = 'quorum' having count(*) = 2";
        when_ready("a standby", async || Ok(client.query_one(both, &[]).await?)).await?;
        Ok(Self { port, ca: certificates.map(|folder| folder.join("ca.crt")), servers })
    }

    /// Connects over TLS, as a user whose password is its name.
    async fn log_in(&self, user: &str) -> Result<Client> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(self.ca.as_ref().context("the cluster must have TLS")?)?)?;
        let tls = ClientConfig::builder().with_root_certificates(roots).with_no_client_auth();
        let address =
            format!("host=127.0.0.1 port={} user={user} password={user} dbname=postgres", self.port);
        let (client, connection) = tokio_postgres::connect(&address, MakeRustlsConnect::new(tls)).await?;
        tokio::spawn(connection);
        Ok(client)
    }
}

async fn connect(port: u16) -> Result<Client> {
    let address = format!("host=127.0.0.1 port={port} user=shop dbname=postgres");
    let (client, connection) = tokio_postgres::connect(&address, NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

fn run(command: &mut Command) -> Result<()> {
    let user =
        if geteuid().is_root() { " as nobody, who must be able to reach it and --directory" } else { "" };
    process::run(command).with_context(|| format!("cannot run PostgreSQL{user}"))
}
