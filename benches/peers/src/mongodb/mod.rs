//! A MongoDB replica set of three members, with journaled majority writes and majority reads.

pub mod payments;
pub mod queries;

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::Result;
use mongodb::bson::doc;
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

/// The running members, and a client of them.
pub struct ReplicaSet {
    shop: Database,
    _servers: Vec<Server>,
}

impl ReplicaSet {
    /// Starts the members on three ports.
    pub async fn start(mongod: &Path, directory: &Path, port: u16) -> Result<Self> {
        let (mut servers, mut members) = (Vec::new(), Vec::new());
        for member in 0..3 {
            let (data, port) = (directory.join(format!("mongodb{member}")), port + member);
            fs::create_dir(&data)?;
            let mut command = Command::new(mongod);
            command.args(["--replSet", "peers", "--bind_ip", "127.0.0.1", "--nounixsocket", "--quiet"]);
            command.args(SETTINGS);
            command.args(["--wiredTigerCacheSizeGB", "2", "--port", &port.to_string(), "--dbpath"]);
            servers.push(Server::start(command.arg(&data), port, &data.with_extension("log"), Signal::KILL)?);
            members.push(doc! { "_id": i32::from(member), "host": format!("127.0.0.1:{port}") });
        }
        let first =
            Client::with_uri_str(format!("mongodb://127.0.0.1:{port}/?directConnection=true")).await?;
        let (admin, initiate) = (first.database("admin"), doc! { "_id": "peers", "members": members });
        let initiate = async || Ok(admin.run_command(doc! { "replSetInitiate": &initiate }).await?);
        when_ready("MongoDB", initiate).await?;

        let settings = "w=majority&journal=true&readConcernLevel=majority";
        let (least, most) = (crate::system::CLIENTS_MAX, crate::payments::CLIENTS_MAX);
        let pool = format!("replicaSet=peers&minPoolSize={least}&maxPoolSize={most}");
        let client = Client::with_uri_str(format!("mongodb://127.0.0.1:{port}/?{pool}&{settings}")).await?;
        let shop = client.database("shop");
        when_ready("MongoDB", async || Ok(shop.create_collection("orders").await?)).await?;
        Ok(Self { shop, _servers: servers })
    }
}
