//! Opens the stream of a connection: it resolves the name, races its addresses, and completes the TLS handshake.

use std::future::Future;
use std::io::ErrorKind;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use krita_proto::routing::{CORE_DOMAIN, server_name_for_core};
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;

use super::{Connector, Stream, unreachable_node, with_zone};
use crate::error::Result;
use crate::staggered::{HEAD_START, first_success};
use crate::tls_error::handshake_error;

impl Connector {
    /// Sets `is_accepted` once a TCP connection is open.
    pub(super) async fn dial(
        &self,
        address: &str,
        core: Option<u16>,
        is_accepted: &Arc<AtomicBool>,
    ) -> Result<Box<dyn Stream>> {
        let name = core.map_or_else(|| format!("any.{CORE_DOMAIN}"), server_name_for_core);
        let name = ServerName::try_from(name).expect("a fixed domain with a number is a name");
        // The race includes the TLS handshake, because the kernel still accepts connections for a node that hangs. A
        // failed handshake ends the race too, so that a silent address does not hide its error.
        let open = |socket: SocketAddr| {
            let (tls, name, is_accepted) = (self.tls.clone(), name.clone(), Arc::clone(is_accepted));
            async move {
                let tcp = TcpStream::connect(socket).await?;
                is_accepted.store(true, Ordering::Relaxed);
                tcp.set_nodelay(true)?;
                Ok(match tls {
                    None => Ok(Box::new(tcp) as Box<dyn Stream>),
                    Some(connector) => connector.connect(name, tcp).await.map(|tls| Box::new(tls) as _),
                })
            }
        };
        let handshake = self.connect_to_any(address, open).await.map_err(|error| match error.kind() {
            ErrorKind::ConnectionRefused => {
                unreachable_node(address, format!("{error}; check that a node is running at this address"))
            }
            _other => unreachable_node(address, error),
        })?;
        handshake.map_err(|error| handshake_error(address, &error))
    }

    /// Tries all addresses of a host name. Some may be unresponsive, for example if a firewall drops IPv6.
    async fn connect_to_any<T, F>(&self, address: &str, open: impl Fn(SocketAddr) -> F) -> std::io::Result<T>
    where
        T: Send + 'static,
        F: Future<Output = std::io::Result<T>> + Send + 'static,
    {
        let lookup = |address: &str| {
            let found =
                with_zone(address).map_or_else(|| address.to_socket_addrs(), |it| it.to_socket_addrs());
            found.map(Iterator::collect)
        };
        let found = self.resolver.resolve(address, lookup).await?;
        // Shorten the head start so that every address is tried within the timeout.
        let turns = u32::try_from(found.len()).unwrap_or(u32::MAX).max(1);
        let head_start = HEAD_START.min(self.connect_timeout / turns);
        let connected = first_success(found, head_start, open).await;
        connected.map_err(|mut errors| {
            errors.pop().unwrap_or_else(|| {
                std::io::Error::new(ErrorKind::NotFound, "the host name does not resolve to an address")
            })
        })
    }
}
