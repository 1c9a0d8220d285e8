//! TCP networking, with readiness reported by the core's reactor.
//!
//! Accept and connect wait for readiness and then make the system call synchronously. So they are cancel-safe: dropping
//! the future loses no connection.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt;
use std::future::{Future, poll_fn};
use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream as StdStream};
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::io::{AsyncRead, AsyncWrite};
use socket2::{Domain, Protocol, SockRef, Socket, TcpKeepalive, Type};

use super::reactor::{Direction, Reactor, Readiness};
use super::resolver::RESOLVER;
use super::{GlommioRuntime, os};
use crate::{Accept, ByteStream, Clock, Handoff, Instant, Listener, Network, Runtime, Stream, timeout};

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

thread_local! {
    /// How many writes the sockets of this core have accepted.
    pub(super) static SENDS: Cell<u64> = const { Cell::new(0) };
}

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
pub(crate) struct GlommioListener {
    /// Shared with the other cores, which find it in the node's registry.
    listener: Arc<TcpListener>,
    address: SocketAddr,
    runtime: GlommioRuntime,
}

#[async_trait(?Send)]
impl Accept for GlommioListener {
    async fn accept(&self) -> io::Result<Stream> {
        let reactor = self.runtime.reactor();
        let mut readable = reactor.readiness(&*self.listener, Direction::Read);
        loop {
            match poll_fn(|context| readable.poll_call(context, || self.listener.accept())).await {
                Ok((stream, peer)) => match prepare(&stream) {
                    Ok(()) => return Ok(Box::new(GlommioStream::new(reactor, stream, Some(peer)))),
                    // The peer has already disconnected.
                    Err(error) => tracing::debug!(%peer, %error, "an accepted connection failed immediately"),
                },
                Err(error) => match error.kind() {
                    io::ErrorKind::ConnectionAborted => {}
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
    os::set_stall_timeout(stream, UNACKNOWLEDGED_MAX)?;
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_AFTER)
        .with_interval(KEEPALIVE_EVERY)
        .with_retries(KEEPALIVE_PROBES);
    SockRef::from(stream).set_tcp_keepalive(&keepalive)
}

/// A TCP connection.
pub(crate) struct GlommioStream {
    readable: Readiness,
    writable: Readiness,
    /// Declared after its readiness, which it must outlive.
    stream: StdStream,
    peer: Option<SocketAddr>,
}

impl GlommioStream {
    fn new(reactor: &Reactor, stream: StdStream, peer: Option<SocketAddr>) -> Self {
        let readable = reactor.readiness(&stream, Direction::Read);
        let writable = reactor.readiness(&stream, Direction::Write);
        Self { stream, readable, writable, peer }
    }
}

impl ByteStream for GlommioStream {
    fn peer_address(&self) -> Option<SocketAddr> {
        self.peer
    }

    fn set_stall_timeout(&self, longest: Duration) {
        if let Err(error) = os::set_stall_timeout(&self.stream, longest) {
            tracing::debug!(%error, "cannot extend the TCP timeout; a slow client may be disconnected early");
        }
    }

    fn detach(self: Box<Self>) -> Handoff {
        Handoff(Box::new(GlommioHandoff { stream: self.stream, peer: self.peer }))
    }
}

impl AsyncRead for GlommioStream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let Self { stream, readable, .. } = self.get_mut();
        let length = ready!(readable.poll_call(context, || stream.read(buffer)))?;
        if 0 < length && length < buffer.len() {
            // The socket is probably empty, so another read would be a wasted system call.
            readable.clear_after_short_read();
        }
        Poll::Ready(Ok(length))
    }
}

impl AsyncWrite for GlommioStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &[u8]) -> Poll<io::Result<usize>> {
        let Self { stream, writable, .. } = self.get_mut();
        poll_send(writable, context, || stream.write(buffer))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let Self { stream, writable, .. } = self.get_mut();
        let buffers = &buffers[..buffers.len().min(os::WRITE_BUFFERS_MAX)];
        poll_send(writable, context, || {
            SockRef::from(&*stream).send_vectored_with_flags(buffers, libc::MSG_NOSIGNAL)
        })
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_close(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(match self.stream.shutdown(Shutdown::Write) {
            // The peer has already closed the connection.
            Err(error) if error.kind() == io::ErrorKind::NotConnected => Ok(()),
            result => result,
        })
    }
}

/// Tries to send even while a poll is pending. The kernel reports a socket as writable only once a third of its buffer
/// is free, but a writer that checks for a stall must see the progress of a slow reader before that.
fn poll_send(
    writable: &mut Readiness,
    context: &mut Context<'_>,
    mut send: impl FnMut() -> io::Result<usize>,
) -> Poll<io::Result<usize>> {
    let mut send = || send().inspect(|_| SENDS.set(SENDS.get() + 1));
    match send() {
        Err(error) if error.kind() == io::ErrorKind::Interrupted => writable.poll_call(context, send),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            writable.clear();
            writable.poll_call(context, send)
        }
        result => Poll::Ready(result),
    }
}

/// A connection in transit to another core. Dropping it closes the connection.
pub(crate) struct GlommioHandoff {
    stream: StdStream,
    peer: Option<SocketAddr>,
}

#[async_trait(?Send)]
impl Network for GlommioRuntime {
    async fn listen(&self, address: SocketAddr) -> io::Result<Listener> {
        let turn = if address.port() == 0 {
            self.inner.ephemeral_listens.replace(self.inner.ephemeral_listens.get() + 1)
        } else {
            0
        };
        let listener = self.inner.node.listeners.socket(address, turn)?;
        Ok(Box::new(GlommioListener { address: listener.local_addr()?, listener, runtime: self.clone() }))
    }

    async fn connect(&self, address: &str, limit: Duration) -> io::Result<Stream> {
        let runtime = Runtime::new(self.clone());
        let connecting = connect(&runtime, self.reactor(), address, self.now() + limit);
        match timeout(&runtime, limit, connecting).await {
            Ok(stream) => Ok(Box::new(stream?)),
            Err(_) => Err(connect_timeout_error(address, limit)),
        }
    }

    fn attach(&self, handoff: Handoff) -> io::Result<Stream> {
        let GlommioHandoff { stream, peer } = handoff.into_inner();
        Ok(Box::new(GlommioStream::new(self.reactor(), stream, peer)))
    }
}

fn connect_timeout_error(address: impl fmt::Display, limit: Duration) -> io::Error {
    let message = format!("connecting to {address} timed out after {limit:?}");
    io::Error::new(io::ErrorKind::TimedOut, message)
}

/// Resolves a name, and connects to the first of its addresses that accepts.
async fn connect(
    runtime: &Runtime,
    reactor: &Reactor,
    address: &str,
    deadline: Instant,
) -> io::Result<GlommioStream> {
    let addresses = match address.parse::<SocketAddr>() {
        Ok(literal) => vec![literal],
        Err(_) => RESOLVER.resolve(runtime, address).await?,
    };
    connect_to_first(runtime, &addresses, deadline, |address| connect_to(reactor, address)).await
}

/// Tries one address after the other, in the resolver's order. Returns the first connection, or the last error.
///
/// Each address gets an equal share of the remaining time. A firewall may drop all packets of one address family, and
/// those addresses must not use up the whole timeout.
async fn connect_to_first<T, F: Future<Output = io::Result<T>>>(
    clock: &Runtime,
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

async fn connect_to(reactor: &Reactor, address: SocketAddr) -> io::Result<GlommioStream> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_nonblocking(true)?;
    match socket.connect(&address.into()) {
        Ok(()) => {}
        Err(error) if error.raw_os_error() == Some(libc::EINPROGRESS) => {
            let mut writable = reactor.readiness(&socket, Direction::Write);
            writable.clear();
            poll_fn(|context| writable.poll(context)).await?;
        }
        Err(error) => return Err(error),
    }
    if let Some(error) = socket.take_error()? {
        return Err(error);
    }
    let stream = StdStream::from(socket);
    // This fails if the connection was not established after all.
    let peer = stream.peer_addr()?;
    prepare(&stream)?;
    Ok(GlommioStream::new(reactor, stream, Some(peer)))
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
