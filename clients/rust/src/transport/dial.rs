//! Opens the stream of a connection: it resolves the name, races its addresses, and completes the TLS handshake.

use std::future::Future;
use std::io::ErrorKind;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use krita_proto::routing::{CORE_DOMAIN, server_name_for_core};
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;

use super::{Connector, Stream, unreachable_node, with_zone};
use crate::error::Result;
use crate::staggered::{HEAD_START, first_success};
use crate::tls_error::handshake_error;

/// The result of connecting, which contains that of the handshake.
type Opened<T> = std::io::Result<std::io::Result<T>>;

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
        // The race includes the TLS handshake, because the kernel still accepts connections for a node that hangs.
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
    async fn connect_to_any<T, F>(&self, address: &str, open: impl Fn(SocketAddr) -> F) -> Opened<T>
    where
        T: Send + 'static,
        F: Future<Output = Opened<T>> + Send + 'static,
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
        race(found, head_start, open).await
    }
}

/// Returns the first handshake that succeeds or that TLS rejects, so that a silent address does not hide a wrong
/// certificate. If all addresses fail otherwise, it prefers the error of an interrupted handshake.
async fn race<T, F>(found: Vec<SocketAddr>, head_start: Duration, open: impl Fn(SocketAddr) -> F) -> Opened<T>
where
    T: Send + 'static,
    F: Future<Output = Opened<T>> + Send + 'static,
{
    let attempt = |socket| {
        let opening = open(socket);
        async move {
            let opened = opening.await;
            let is_final = match &opened {
                Ok(Ok(_)) => true,
                Ok(Err(error)) => error.kind() == ErrorKind::InvalidData,
                Err(_) => false,
            };
            if is_final { Ok(opened) } else { Err(opened) }
        }
    };
    first_success(found, head_start, attempt).await.unwrap_or_else(|failures| {
        failures.into_iter().max_by_key(Opened::is_ok).unwrap_or_else(|| {
            Err(std::io::Error::new(ErrorKind::NotFound, "the host name does not resolve to an address"))
        })
    })
}

#[cfg(test)]
mod tests {
    use ErrorKind::{ConnectionRefused, ConnectionReset, InvalidData, UnexpectedEof};

    use super::*;

    type Outcome = std::result::Result<std::result::Result<(), ErrorKind>, ErrorKind>;

    /// Races addresses that have these outcomes.
    async fn winner(outcomes: [Outcome; 2]) -> Outcome {
        let found = (0..2).map(|port| SocketAddr::from(([127, 0, 0, 1], port))).collect();
        let open = |socket: SocketAddr| {
            let outcome = outcomes[usize::from(socket.port())];
            std::future::ready(outcome.map(|handshake| handshake.map_err(Into::into)).map_err(Into::into))
        };
        let opened = race(found, HEAD_START, open).await;
        opened.map(|handshake| handshake.map_err(|error| error.kind())).map_err(|error| error.kind())
    }

    #[tokio::test(start_paused = true)]
    async fn interrupted_handshake_does_not_end_the_race() {
        for kind in [UnexpectedEof, ConnectionReset] {
            assert_eq!(winner([Ok(Err(kind)), Ok(Ok(()))]).await, Ok(Ok(())));
            assert_eq!(winner([Ok(Err(kind)), Err(ConnectionRefused)]).await, Ok(Err(kind)));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn rejected_handshake_ends_the_race() {
        assert_eq!(winner([Ok(Err(InvalidData)), Ok(Ok(()))]).await, Ok(Err(InvalidData)));
    }
}
