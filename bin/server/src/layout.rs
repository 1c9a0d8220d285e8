//! Writes the files of `demo` and `init`: certificates, the admin token, and a krita.yaml for each node.
//!
//! An existing file is never replaced, because it may be in use.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use krita_net::certificates;
use krita_node::auth::{TOKEN_RANDOM_BYTES, Token, TokenDigest};
use krita_toolkit::certificates::Certificate;
use kritaclient::node_file::{read_pem, read_token};

use crate::Failure;
use crate::files::{CONFIG_FILE, Secrecy, TOKEN_FILE, make_folder, write_new};
use crate::say::say;

/// The folder of certificates.
pub(crate) const CERTIFICATES_FOLDER: &str = "certs";

/// Creates a certificate set in `folder/certs` for this machine and `hosts`, unless one exists. Returns whether it was
/// created.
pub(crate) fn certificates(folder: &Path, hosts: &[String]) -> Result<bool, Failure> {
    let certs = folder.join(CERTIFICATES_FOLDER);
    let names = ["ca.crt", "node.crt", "node.key"];
    let missing: Vec<&str> = names.into_iter().filter(|name| !certs.join(name).exists()).collect();
    if missing.is_empty() {
        check_names(&certs.join("node.crt"), hosts)?;
        return Ok(false);
    }
    // Check `ca.key` too: it is written first, so an interrupted run may have left only that file.
    if missing.len() < names.len() || certs.join("ca.key").exists() {
        return Err(Failure::new(format!(
            "{} is missing {}: restore the missing files, or move the directory away to generate new certificates",
            certs.display(),
            missing.join(", ")
        )));
    }
    let set = certificates::generate(hosts)
        .map_err(|error| Failure::new(format!("cannot create certificates: {error}")))?;
    make_folder(&certs)?;
    write_new(&certs.join("ca.key"), &set.ca_key, Secrecy::Secret)?;
    write_new(&certs.join("ca.crt"), &set.ca_crt, Secrecy::Public)?;
    write_new(&certs.join("node.key"), &set.node_key, Secrecy::Secret)?;
    write_new(&certs.join("node.crt"), &set.node_crt, Secrecy::Public)?;
    Ok(true)
}

/// Fails if an existing certificate lacks one of the hosts, because clients would reject the nodes.
fn check_names(certificate: &Path, hosts: &[String]) -> Result<(), Failure> {
    let text = read_pem(certificate)
        .map_err(|error| Failure::new(format!("cannot read {}: {error}", certificate.display())))?;
    let names = Certificate::all(&text).map(|mut all| all.remove(0).names).unwrap_or_default();
    // Normalize IP addresses, because one address has several spellings.
    let spelt =
        |host: &String| host.parse().map_or_else(|_| host.clone(), |address: IpAddr| address.to_string());
    match hosts.iter().find(|host| !names.contains(&spelt(host))) {
        None => Ok(()),
        Some(host) => Err(Failure::new(format!(
            "{} already exists and is not valid for {host}: add the name with `kritactl cert renew --add-host {host}`",
            certificate.display()
        ))),
    }
}

/// The admin token of a folder.
pub(crate) struct AdminToken {
    pub(crate) text: String,
    pub(crate) is_new: bool,
}

impl AdminToken {
    pub(crate) fn digest(&self) -> TokenDigest {
        TokenDigest::of(&self.text)
    }
}

/// Reads `folder/admin.token`, or creates it.
pub(crate) fn admin_token(folder: &Path) -> Result<AdminToken, Failure> {
    let path = folder.join(TOKEN_FILE);
    if path.exists() {
        let text = read_token(&path).map_err(Failure::new)?;
        if text.is_empty() {
            return Err(Failure::new(format!(
                "{} is empty: restore the token, or delete the file to generate a new one",
                path.display()
            )));
        }
        return Ok(AdminToken { text, is_new: false });
    }
    let mut random = [0; TOKEN_RANDOM_BYTES];
    getrandom::fill(&mut random).map_err(|error| {
        Failure::new(format!("cannot get random numbers from the operating system: {error}"))
    })?;
    let text = Token::generate(&random).reveal().to_owned();
    write_new(&path, &format!("{text}\n"), Secrecy::Secret)?;
    Ok(AdminToken { text, is_new: true })
}

/// The contents of a node's krita.yaml.
pub(crate) struct NodeFile<'a> {
    pub(crate) cluster_name: &'a str,
    pub(crate) node_id: String,
    pub(crate) port: u16,
    /// The node's address for other machines, as host:port; `None` if the node is local only.
    pub(crate) advertised_address: Option<&'a str>,
    /// All nodes, as host:port. With only one, the node has no peers.
    pub(crate) nodes: &'a [String],
    pub(crate) data_directory: &'a str,
    pub(crate) tls_cert_path: &'a str,
    pub(crate) token: TokenDigest,
    /// Additional lines, written verbatim.
    pub(crate) more: &'a str,
}

impl NodeFile<'_> {
    /// Writes the file unless it exists, and prints what it did. Returns whether it was written.
    pub(crate) fn write_if_new(&self, folder: &Path) -> Result<bool, Failure> {
        let path = folder.join(CONFIG_FILE);
        if path.exists() {
            say(format_args!("kept      {}", path.display()));
            return Ok(false);
        }
        say(format_args!("made      {}", self.write(folder)?.display()));
        Ok(true)
    }

    /// Writes the krita.yaml into a folder.
    pub(crate) fn write(&self, folder: &Path) -> Result<PathBuf, Failure> {
        make_folder(folder)?;
        let path = folder.join(CONFIG_FILE);
        write_new(&path, &self.text(), Secrecy::Public)?;
        Ok(path)
    }

    fn text(&self) -> String {
        let peers = if self.nodes.len() > 1 {
            let lines = self.nodes.iter().map(|address| format!("  - address: \"{address}\"\n"));
            format!(
                "# All nodes of the cluster, including this one. Use the same list on every node.\npeers:\n{}",
                lines.collect::<String>()
            )
        } else {
            "# No peers: this is a single-node cluster.\npeers: []\n".to_owned()
        };
        let address = self.advertised_address.map_or_else(String::new, |address| {
            format!(
                "# The address that clients and other nodes use to reach this node.\nadvertised_address: \
                \"{address}\"\n"
            )
        });
        format!(
            "# Krita node settings; see docs/reference/configuration.md. \
             KRITA_* variables and flags override this file.\n\
             cluster_name: \"{}\"\n\
             node_id: \"{}\"\n\
             {peers}\
             # Paths are relative to this file.\n\
             data_directory: \"{}\"\n\
             port: {}\n\
             {address}\
             # The directory with ca.crt, node.crt and node.key.\n\
             tls_cert_path: \"{}\"\n\
             # SHA-256 hash of the token in admin.token. The node does not need the token itself.\n\
             token_sha256: \"{}\"\n\
             {}",
            self.cluster_name,
            self.node_id,
            self.data_directory,
            self.port,
            self.tls_cert_path,
            self.token.to_hex(),
            self.more,
        )
    }
}

/// The loopback address.
pub(crate) const LOOPBACK: &str = "127.0.0.1";

/// The addresses of nodes on this machine.
pub(crate) fn local(ports: &[u16]) -> Vec<String> {
    ports.iter().map(|port| format!("{LOOPBACK}:{port}")).collect()
}

/// Fails if something listens on one of the ports already.
pub(crate) fn check_ports(ports: &[u16], flag: &str) -> Result<(), Failure> {
    for port in ports {
        let bind = || std::net::TcpListener::bind(("127.0.0.1", *port));
        // The kernel closes a killed node's ring, and with it the listener, some milliseconds after the process ends.
        let bind_later = |_| {
            std::thread::sleep(std::time::Duration::from_millis(300));
            bind()
        };
        if let Err(error) = bind().or_else(bind_later) {
            return Err(Failure::new(format!(
                "cannot listen on port {port}: {error}. If another node, demo or program is using the port, stop it, \
                 or choose other ports with {flag}"
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use krita_node::config::{Sources, load};

    #[test]
    fn generated_config_is_valid() {
        for ports in [vec![8080], vec![8080, 8081, 8082]] {
            let file = NodeFile {
                cluster_name: "mycluster",
                node_id: "node1".to_owned(),
                port: 8080,
                advertised_address: None,
                nodes: &local(&ports),
                data_directory: "data",
                tls_cert_path: "../certs",
                token: TokenDigest::of("x"),
                more: "cores: 2\n",
            };
            let text = file.text();
            let sources =
                Sources { file: Some((Path::new("node1/krita.yaml"), &text)), ..Sources::default() };
            let config = load(sources).unwrap().config;
            assert_eq!(config.peers.len(), if ports.len() == 1 { 0 } else { 3 });
            assert_eq!(config.data_directory, Path::new("node1/data"));
            assert_eq!((config.cores, config.token_digest), (Some(2), Some(TokenDigest::of("x"))));
        }
    }
}
