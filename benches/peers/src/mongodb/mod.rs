//! A MongoDB replica set of three members, with journaled majority writes and majority reads.

pub mod checkout;
pub mod payments;
pub mod queries;

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::Result;
use futures_util::TryStreamExt;
use mongodb::bson::{Document, doc};
use mongodb::options::ClientOptions;
use mongodb::{Client, Database};
use rustix::process::Signal;

use crate::process::{Server, when_ready};

/// These turn off background work and compression, which would only take CPU time from the clients' requests.
const SETTINGS: [&str; 6] = [
    "--slowms=60000",
    "--networkMessageCompressors=disabled",
    "--wiredTigerJournalCompressor=none",
    "--setParameter=diagnosticDataCollectionEnabled=false",
    "--setParameter=enableFlowControl=false",
    r#"--setParameter=mirrorReads={"samplingRate":0}"#,
];

/// The members authenticate with their certificate, and clients with a password.
const SECURITY: [&str; 4] =
    ["--auth", "--clusterAuthMode=x509", "--tlsMode=requireTLS", "--tlsAllowConnectionsWithoutCertificates"];

/// The running members, and a client of them.
pub struct ReplicaSet {
    shop: Database,
    /// The connection string after the credentials.
    address: String,
    pub servers: Vec<Server>,
}

impl ReplicaSet {
    /// Starts the members on three ports, with TLS and authentication if there is a directory of `certificates`.
    pub async fn start(
        mongod: &Path,
        directory: &Path,
        port: u16,
        certificates: Option<&Path>,
    ) -> Result<Self> {
        let (mut security, mut address) = (Vec::new(), format!("127.0.0.1:{port}/?"));
        if let Some(folder) = certificates {
            let [ca, certificate, key, both] = ["ca.crt", "node.crt", "node.key", "node.pem"]
                .map(|name| folder.join(name).display().to_string());
            fs::write(&both, [fs::read(certificate)?, fs::read(key)?].concat())?;
            security.extend(SECURITY.map(String::from));
            security.extend([format!("--tlsCAFile={ca}"), format!("--tlsCertificateKeyFile={both}")]);
            address += &format!("tls=true&tlsCAFile={ca}&");
        }
        let (mut servers, mut members) = (Vec::new(), Vec::new());
        for member in 0..3 {
            let (data, port) = (directory.join(format!("mongodb{member}")), port + member);
            fs::create_dir(&data)?;
            let mut command = Command::new(mongod);
            command.args(["--replSet", "peers", "--bind_ip", "127.0.0.1", "--nounixsocket", "--quiet"]);
            command.args(SETTINGS).args(&security);
            command.args(["--wiredTigerCacheSizeGB", "2", "--port", &port.to_string(), "--dbpath"]);
            servers.push(Server::start(command.arg(&data), port, &data.with_extension("log"), Signal::KILL)?);
            members.push(doc! { "_id": i32::from(member), "host": format!("127.0.0.1:{port}") });
        }
        let first = Client::with_uri_str(format!("mongodb://{address}directConnection=true")).await?;
        let (admin, initiate) = (first.database("admin"), doc! { "_id": "peers", "members": members });
        let initiate = async || Ok(admin.run_command(doc! { "replSetInitiate": &initiate }).await?);
        when_ready("MongoDB", initiate).await?;

        let settings = "w=majority&journal=true&readConcernLevel=majority";
        let (least, most) = (crate::system::CLIENTS_MAX, crate::payments::CLIENTS_MAX);
        address += &format!("replicaSet=peers&minPoolSize={least}&maxPoolSize={most}&{settings}");
        let client = Client::with_uri_str(format!("mongodb://{address}")).await?;
        let mut set = Self { shop: client.database("shop"), address, servers };
        if certificates.is_some() {
            // A local client may create the first user.
            let root = doc! { "createUser": "root", "pwd": "root", "roles": ["root"] };
            when_ready("MongoDB", async || Ok(client.database("admin").run_command(root.clone()).await?))
                .await?;
            set.shop = set.log_in("root").await?;
        }
        when_ready("MongoDB", async || Ok(set.shop.create_collection("orders").await?)).await?;
        Ok(set)
    }

    /// Connects as a user whose password is its name. Each new connection must authenticate, so none opens in advance.
    async fn log_in(&self, user: &str) -> Result<Database> {
        let mut options = ClientOptions::parse(format!("mongodb://{user}:{user}@{}", self.address)).await?;
        options.min_pool_size = None;
        Ok(Client::with_options(options)?.database("shop"))
    }
}

/// Returns the balances of all accounts, in order.
async fn balances(shop: &Database) -> Result<Vec<i64>> {
    let cursor = shop.collection("accounts").find(doc! {}).sort(doc! { "_id": 1 }).await?;
    let accounts: Vec<Document> = cursor.try_collect().await?;
    accounts.iter().map(|account| Ok(account.get_i64("balance")?)).collect()
}
