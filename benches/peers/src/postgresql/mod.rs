//! Connects to a PostgreSQL primary.

pub mod checkout;
pub mod payments;
pub mod queries;
pub mod tpcc;

use std::path::PathBuf;

use anyhow::{Context, Result};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
use tokio_postgres::{Client, NoTls};
use tokio_postgres_rustls::MakeRustlsConnect;

pub struct Cluster {
    /// The primary's address and port.
    pub primary: String,
    pub ca: Option<PathBuf>,
}

impl Cluster {
    /// Connects as the admin, who needs neither TLS nor a password.
    async fn admin(&self) -> Result<Client> {
        let address = format!("postgresql://shop@{}/postgres", self.primary);
        let (client, connection) = tokio_postgres::connect(&address, NoTls).await?;
        tokio::spawn(connection);
        Ok(client)
    }

    /// Connects over TLS, as a user whose password is its name.
    async fn log_in(&self, user: &str) -> Result<Client> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(self.ca.as_ref().context("the cluster must have TLS")?)?)?;
        #[expect(deprecated, reason = "Krita's client uses the same provider")]
        let provider = rustls::crypto::ring::default_provider().into();
        let tls = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        let address = format!("postgresql://{user}:{user}@{}/postgres", self.primary);
        let (client, connection) = tokio_postgres::connect(&address, MakeRustlsConnect::new(tls)).await?;
        tokio::spawn(connection);
        Ok(client)
    }
}
