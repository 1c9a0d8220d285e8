//! TCP networking, with readiness reported by io_uring.
//!
//! Accept and connect wait for readiness and then make the system call synchronously. So they are cancel-safe: dropping
//! the future loses no connection.

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream as StdStream, ToSocketAddrs};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, IntoRawFd, OwnedFd};
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use ::glommio::io::PollableFd;
use ::glommio::net::TcpStream;
use futures_util::io::{AsyncRead, AsyncWrite};
use socket2::{Domain, Protocol, SockRef, Socket, TcpKeepalive, Type};

use super::{GlommioRuntime, helper};
use crate::{Clock, Instant, Listener, Network, Stream, timeout};

/// The listen backlog; the kernel caps it at `net.core.somaxconn`.
const BACKLOG: i32 = 1024;

/// `TCP_USER_TIMEOUT`: a connection fails if data stays unacknowledged, or the peer's window stays full, for this long.
/// [`Stream::set_stall_timeout`] overrides it.
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(10);

/// TCP keepalive: the idle time before the first probe, the interval, and the number of probes.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(5);
const KEEPALIVE_EVERY: Duration = Duration::from_secs(2);
const KEEPALIVE_PROBES: u32 = 3;

/// How long to wait before accepting again when the process has no file descriptors left.
const ACCEPT_RETRY: Duration = Duration::from_millis(20);

/// The listening sockets of one node. Each is bound once and shared by the cores, and closes when its last listener is
/// dropped.
#[derive(Default)]
pub(crate) struct ListenerRegistry {
    sockets: Mutex<BTreeMap<(SocketAddr, u32), Weak<TcpListener>>>,
}

impl ListenerRegistry {
    /// Returns the socket that another core has bound to `address`, or binds a new one. `turn` distinguishes sockets on
    /// port 0: the n-th listener on port 0 of every core uses the same socket.
    fn socket(&self, address: SocketAddr, turn: u32) -> io::Result<Arc<TcpListener>> {
        let mut sockets = self.sockets.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        if let Some(socket) = sockets.get(&(address, turn)).and_then(Weak::upgrade) {
            return Ok(socket);
        }
        let socket = Arc::new(bind(address)?);
        sockets.insert((address, turn), Arc::downgrade(&socket));
        Ok(socket)
    }
}

/// Binds without SO_REUSEPORT: with it, two processes of one user could share a port without noticing. SO_REUSEADDR
/// only allows a restarted process to bind while old connections linger.
fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    if address.is_ipv6() {
        // This allows listening on both 0.0.0.0 and [::], whatever the system's default is.
        socket.set_only_v6(true)?;
    }
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}

/// A listening socket of a node, as one core uses it.
pub struct GlommioListener {
    listener: PollableFd<TcpListener>,
    address: SocketAddr,
    runtime: GlommioRuntime,
    /// Keeps the socket in the node's registry, so that other cores can find it.
    _shared: Arc<TcpListener>,
}

impl Listener for GlommioListener {
    type Stream = GlommioStream;

    async fn accept(&self) -> io::Result<GlommioStream> {
        loop {
            match self.listener.get_ref().accept() {
                Ok((stream, peer)) => match prepare(&stream) {
                    Ok(()) => return Ok(GlommioStream::new(stream, Some(peer))),
                    // The peer has already disconnected.
                    Err(error) => tracing::debug!(%peer, %error, "an accepted connection failed immediately"),
                },
                Err(error) => match error.kind() {
                    io::ErrorKind::WouldBlock => self.listener.readable().await?,
                    io::ErrorKind::Interrupted | io::ErrorKind::ConnectionAborted => {}
                    _ if out_of_descriptors(&error) => {
                        // The connection stays in the backlog, so waiting for readiness would spin.
                        tracing::warn!(%error, "cannot accept connections: raise the open file limit (LimitNOFILE)");
                        self.runtime.sleep(ACCEPT_RETRY).await;
                    }
                    _ => return Err(error),
                },
            }
        }
    }

    fn local_address(&self) -> SocketAddr {
        self.address
    }
}

fn out_of_descriptors(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE | libc::ENOBUFS | libc::ENOMEM))
}

/// Disables Nagle's algorithm, and sets the timeouts that detect a dead peer on a busy or idle connection.
fn prepare(stream: &StdStream) -> io::Result<()> {
    stream.set_nonblocking(true)?;
    stream.set_nodelay(true)?;
    let socket = SockRef::from(stream);
    socket.set_tcp_user_timeout(Some(UNACKNOWLEDGED_MAX))?;
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_AFTER)
        .with_interval(KEEPALIVE_EVERY)
        .with_retries(KEEPALIVE_PROBES);
    socket.set_tcp_keepalive(&keepalive)
}

/// A TCP connection.
pub struct GlommioStream {
    stream: TcpStream,
    peer: Option<SocketAddr>,
}

impl GlommioStream {
    fn new(stream: StdStream, peer: Option<SocketAddr>) -> Self {
        Self { stream: TcpStream::from(Socket::from(stream)), peer }
    }
}

impl Stream for GlommioStream {
    fn peer_address(&self) -> Option<SocketAddr> {
        self.peer
    }

    fn set_stall_timeout(&self, longest: Duration) {
        // SAFETY: the stream owns the descriptor, and outlives this borrow of it.
        let socket = unsafe { BorrowedFd::borrow_raw(self.stream.as_raw_fd()) };
        if let Err(error) = SockRef::from(&socket).set_tcp_user_timeout(Some(longest)) {
            tracing::debug!(%error, "cannot extend the TCP timeout; a slow client may be disconnected early");
        }
    }
}

impl AsyncRead for GlommioStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for GlommioStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, buffer)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, buffers)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_close(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match Pin::new(&mut self.stream).poll_close(context) {
            // The peer has already closed the connection.
            Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::NotConnected => Poll::Ready(Ok(())),
            poll => poll,
        }
    }
}

/// A connection in transit to another core. Dropping it closes the connection.
pub struct GlommioHandoff {
    descriptor: OwnedFd,
    peer: Option<SocketAddr>,
}

impl Network for GlommioRuntime {
    type Stream = GlommioStream;
    type Listener = GlommioListener;
    type Handoff = GlommioHandoff;

    async fn listen(&self, address: SocketAddr) -> io::Result<GlommioListener> {
        let turn = if address.port() == 0 {
            self.inner.ephemeral_listens.replace(self.inner.ephemeral_listens.get() + 1)
        } else {
            0
        };
        let shared = self.inner.node.listeners.socket(address, turn)?;
        Ok(GlommioListener {
            address: shared.local_addr()?,
            listener: PollableFd::new(shared.try_clone()?)?,
            runtime: self.clone(),
            _shared: shared,
        })
    }

    async fn connect(&self, address: &str, limit: Duration) -> io::Result<GlommioStream> {
        let connected = timeout(self, limit, connect(self, address, self.now() + limit)).await;
        connected.unwrap_or_else(|_| Err(connect_timeout_error(address, limit)))
    }

    fn detach(&self, stream: GlommioStream) -> GlommioHandoff {
        let GlommioStream { stream, peer } = stream;
        // SAFETY: `into_raw_fd` releases the descriptor, which is open and has no other owner.
        let descriptor = unsafe { OwnedFd::from_raw_fd(stream.into_raw_fd()) };
        GlommioHandoff { descriptor, peer }
    }

    fn attach(&self, handoff: GlommioHandoff) -> io::Result<GlommioStream> {
        Ok(GlommioStream::new(StdStream::from(handoff.descriptor), handoff.peer))
    }
}

fn connect_timeout_error(address: impl fmt::Display, limit: Duration) -> io::Error {
    let message = format!("connecting to {address} timed out after {limit:?}");
    io::Error::new(io::ErrorKind::TimedOut, message)
}

/// Resolves a name, and connects to the first of its addresses that accepts.
async fn connect(clock: &impl Clock, address: &str, deadline: Instant) -> io::Result<GlommioStream> {
    let addresses = match address.parse::<SocketAddr>() {
        Ok(literal) => vec![literal],
        Err(_) => {
            let name = address.to_owned();
            helper::names(move || Ok(name.to_socket_addrs()?.collect::<Vec<_>>())).await?
        }
    };
    if addresses.is_empty() {
        return Err(io::Error::new(
            io::ErrorKind::NotFound,
            format!("{address} does not resolve to an IP address"),
        ));
    }
    connect_to_first(clock, &addresses, deadline, connect_to).await
}

/// Tries one address after the other, in the resolver's order. Returns the first connection, or the last error.
///
/// Each address gets an equal share of the remaining time. A firewall may drop all packets of one address family, and
/// those addresses must not use up the whole timeout.
async fn connect_to_first<T, F: Future<Output = io::Result<T>>>(
    clock: &impl Clock,
    addresses: &[SocketAddr],
    deadline: Instant,
    connect: impl Fn(SocketAddr) -> F,
) -> io::Result<T> {
    let mut last = io::Error::from(io::ErrorKind::NotFound);
    for (address, waiting) in addresses.iter().zip((1..=addresses.len()).rev()) {
        let part = deadline.since(clock.now()) / u32::try_from(waiting).unwrap_or(u32::MAX);
        match timeout(clock, part, connect(*address)).await {
            Ok(Ok(connected)) => return Ok(connected),
            Ok(Err(error)) => last = error,
            Err(_) => last = connect_timeout_error(address, part),
        }
    }
    Err(last)
}

async fn connect_to(address: SocketAddr) -> io::Result<GlommioStream> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_nonblocking(true)?;
    let socket = match socket.connect(&address.into()) {
        Ok(()) => socket,
        Err(error) if error.raw_os_error() == Some(libc::EINPROGRESS) => {
            let pending = PollableFd::new(socket)?;
            pending.writable().await?;
            pending.into_inner()
        }
        Err(error) => return Err(error),
    };
    if let Some(error) = socket.take_error()? {
        return Err(error);
    }
    let stream = StdStream::from(socket);
    // This fails if the connection was not established after all.
    let peer = stream.peer_addr()?;
    prepare(&stream)?;
    Ok(GlommioStream::new(stream, Some(peer)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::{Simulation, SimulationOptions};

    #[test]
    fn connect_falls_back_after_unresponsive_address() {
        let simulation = Simulation::new(1, SimulationOptions::default());
        let host = simulation.add_host("node");
        let addresses = ["[2001:db8::1]:1", "[2001:db8::2]:1", "192.0.2.1:1"];
        let addresses = addresses.map(|address| address.parse::<SocketAddr>().unwrap());
        simulation.block_on(host, move |runtime| async move {
            let connect = |address: SocketAddr| async move {
                match address {
                    SocketAddr::V6(_) => std::future::pending().await,
                    SocketAddr::V4(_) => Ok(address),
                }
            };
            let until = |limit| runtime.now() + Duration::from_secs(limit);
            let (deadline, silent) = (until(3), &addresses[..2]);
            assert_eq!(
                connect_to_first(&runtime, &addresses, deadline, connect).await.unwrap(),
                addresses[2]
            );
            assert!(runtime.now() < deadline);
            let error = connect_to_first(&runtime, silent, until(3), connect).await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        });
    }
}
