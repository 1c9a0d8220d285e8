//! The layer below the frames: a plain stream or a TLS session over one, and bytes that were read ahead.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures_rustls::TlsStream;
use futures_util::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use krita_runtime::{Runtime, Stream, timeout};

/// How long, and for how many bytes, to keep reading from a refused peer, so that a TCP reset does not overtake the
/// refusal.
const LINGER: Duration = Duration::from_secs(1);
const LINGER_BYTES_MAX: usize = 1024 * 1024;

/// The time and byte limits for lingering while a client is still sending a large, rejected body.
pub(crate) const UPLOAD_LIMITS: (Duration, usize) = (Duration::from_secs(5), 64 << 20);

/// The size of the buffer of a [`ReadAhead`].
const READ_AHEAD_BYTES: usize = 32 << 10;

/// Reads and discards until the other side closes, within limits.
pub(crate) async fn linger(
    clock: &Runtime,
    poll_read: impl FnMut(&mut Context<'_>, &mut [u8]) -> Poll<io::Result<usize>>,
) {
    linger_within(clock, (LINGER, LINGER_BYTES_MAX), poll_read).await;
}

/// Like [`linger`], but with limits that the caller chooses.
pub(crate) async fn linger_within(
    clock: &Runtime,
    (longest, bytes_max): (Duration, usize),
    mut poll_read: impl FnMut(&mut Context<'_>, &mut [u8]) -> Poll<io::Result<usize>>,
) {
    // An array would be part of every connection's task, from its start.
    let mut scratch = vec![0; 4096];
    let drain = async {
        let mut drained = 0;
        while drained < bytes_max {
            match poll_fn(|context| poll_read(context, &mut scratch)).await {
                Ok(0) | Err(_) => return,
                Ok(read) => drained += read,
            }
        }
    };
    // A timeout is fine: the peer has had enough time to read the refusal.
    let _ = timeout(clock, longest, drain).await;
}

/// Sends a final message in the peer's protocol, and closes the stream. This is best effort, and takes a limited time.
pub(crate) async fn send_and_close(clock: &Runtime, mut stream: Stream, bytes: &[u8]) {
    let send = async {
        stream.write_all(bytes).await?;
        stream.flush().await?;
        stream.close().await
    };
    if let Ok(Ok(())) = timeout(clock, LINGER, send).await {
        linger(clock, |context, scratch| Pin::new(&mut stream).poll_read(context, scratch)).await;
    }
}

/// Serves small reads from one large read. rustls asks for only 4 KiB at a time, and each read is a system call.
#[derive(Default)]
struct ReadAhead {
    /// Empty until a read fills the caller's buffer, so that a quiet connection needs no memory and no copy.
    buffer: Vec<u8>,
    /// The part of `buffer` that has been received but not returned.
    unread: Range<usize>,
}

impl ReadAhead {
    fn poll_read(
        &mut self,
        stream: &mut (impl AsyncRead + Unpin),
        context: &mut Context<'_>,
        out: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        if self.buffer.is_empty() {
            let length = ready!(Pin::new(stream).poll_read(context, out))?;
            if length == out.len() {
                self.buffer = vec![0; READ_AHEAD_BYTES];
            }
            return Poll::Ready(Ok(length));
        }
        if self.unread.is_empty() {
            self.unread = 0..ready!(Pin::new(stream).poll_read(context, &mut self.buffer))?;
        }
        let length = self.unread.len().min(out.len());
        out[..length].copy_from_slice(&self.buffer[self.unread.start..][..length]);
        self.unread.start += length;
        Poll::Ready(Ok(length))
    }
}

/// A stream together with bytes that were already read from it. Reads return those bytes first.
pub(crate) struct Prefixed {
    prefix: Bytes,
    stream: Stream,
    read_ahead: Option<ReadAhead>,
}

impl Prefixed {
    pub(crate) fn new(prefix: Bytes, stream: Stream) -> Self {
        Self { prefix, stream, read_ahead: None }
    }
}

impl AsyncRead for Prefixed {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        if self.prefix.is_empty() {
            let Self { stream, read_ahead, .. } = &mut *self;
            return match read_ahead {
                Some(read_ahead) => read_ahead.poll_read(stream, context, buffer),
                None => Pin::new(stream).poll_read(context, buffer),
            };
        }
        let length = self.prefix.len().min(buffer.len());
        self.prefix.copy_to_slice(&mut buffer[..length]);
        if self.prefix.is_empty() {
            // Free the memory.
            self.prefix = Bytes::new();
        }
        Poll::Ready(Ok(length))
    }
}

impl AsyncWrite for Prefixed {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    /// rustls passes one buffer per record. The default method would make a system call for each.
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match buffers {
            [only] => Pin::new(&mut self.stream).poll_write(context, only),
            _ => Pin::new(&mut self.stream).poll_write_vectored(context, buffers),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_close(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_close(context)
    }
}

/// A connected stream, encrypted or not.
pub(crate) enum Transport {
    /// Plain bytes.
    Plain(Stream),
    /// TLS, as client or server. Boxed, since a session is large and transports are moved often.
    Tls(Box<TlsStream<Prefixed>>),
}

impl Transport {
    /// The address of the other end.
    pub(crate) fn peer_address(&self) -> Option<SocketAddr> {
        match self {
            Self::Plain(stream) => stream.peer_address(),
            Self::Tls(session) => session.get_ref().0.stream.peer_address(),
        }
    }

    /// See [`Stream::set_stall_timeout`].
    pub(crate) fn set_stall_timeout(&self, longest: Duration) {
        match self {
            Self::Plain(stream) => stream.set_stall_timeout(longest),
            Self::Tls(session) => session.get_ref().0.stream.set_stall_timeout(longest),
        }
    }

    /// Lets a TLS session read ahead. No budget covers that buffer, so this is only for the links between nodes.
    pub(crate) fn enable_read_ahead(&mut self) {
        if let Self::Tls(session) = self {
            session.get_mut().0.read_ahead.get_or_insert_default();
        }
    }

    pub(crate) fn is_encrypted(&self) -> bool {
        match self {
            Self::Plain(_) => false,
            Self::Tls(_) => true,
        }
    }
}

impl AsyncRead for Transport {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_read(context, buffer),
            Self::Tls(session) => Pin::new(session).poll_read(context, buffer),
        }
    }
}

impl AsyncWrite for Transport {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write(context, bytes),
            Self::Tls(session) => Pin::new(session).poll_write(context, bytes),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_flush(context),
            Self::Tls(session) => Pin::new(session).poll_flush(context),
        }
    }

    fn poll_close(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_close(context),
            Self::Tls(session) => Pin::new(session).poll_close(context),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::rc::Rc;
    use std::task::Waker;

    use futures_util::future::try_join;
    use futures_util::io::AsyncReadExt as _;
    use krita_runtime::sim::{NetworkOptions, Simulation, SimulationOptions};
    use krita_runtime::{ByteStream, Handoff};

    use super::*;
    use crate::certificates;
    use crate::tls::{TlsConfig, server_name};

    /// Joins the buffers of a vectored write, as a socket does. A simulated stream writes only the first.
    struct Gathering {
        stream: Stream,
        /// The most bytes that one vectored write has sent.
        written_max: Rc<Cell<usize>>,
    }

    impl ByteStream for Gathering {
        fn peer_address(&self) -> Option<SocketAddr> {
            self.stream.peer_address()
        }

        fn detach(self: Box<Self>) -> Handoff {
            self.stream.detach()
        }
    }

    impl AsyncRead for Gathering {
        fn poll_read(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
            buffer: &mut [u8],
        ) -> Poll<io::Result<usize>> {
            Pin::new(&mut self.stream).poll_read(context, buffer)
        }
    }

    impl AsyncWrite for Gathering {
        fn poll_write(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            Pin::new(&mut self.stream).poll_write(context, bytes)
        }

        fn poll_write_vectored(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
            buffers: &[io::IoSlice<'_>],
        ) -> Poll<io::Result<usize>> {
            let bytes: Vec<u8> = buffers.iter().flat_map(|buffer| buffer.iter().copied()).collect();
            let length = ready!(Pin::new(&mut self.stream).poll_write(context, &bytes))?;
            self.written_max.update(|written| written.max(length));
            Poll::Ready(Ok(length))
        }

        fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
            Pin::new(&mut self.stream).poll_flush(context)
        }

        fn poll_close(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
            Pin::new(&mut self.stream).poll_close(context)
        }
    }

    /// Returns the client's and the server's end of a TLS session. The client's stream is a [`Gathering`].
    async fn tls_pair(runtime: &Runtime, written_max: Rc<Cell<usize>>) -> (Transport, Transport) {
        const ADDRESS: &str = "127.0.0.1:1";
        let set = certificates::generate(&[]).unwrap();
        let tls =
            TlsConfig::from_pem(set.ca_crt.as_bytes(), set.node_crt.as_bytes(), set.node_key.as_bytes())
                .unwrap();
        let listener = runtime.listen(ADDRESS.parse().unwrap()).await.unwrap();
        let stream = runtime.connect(ADDRESS, Duration::from_secs(60)).await.unwrap();
        let client = Prefixed::new(Bytes::new(), Box::new(Gathering { stream, written_max }));
        let server = Prefixed::new(Bytes::new(), listener.accept().await.unwrap());
        let connect = tls.connector().connect(server_name(ADDRESS, None).unwrap(), client);
        let (client, server) = try_join(connect, tls.acceptor(&[]).accept(server)).await.unwrap();
        (
            Transport::Tls(Box::new(TlsStream::Client(client))),
            Transport::Tls(Box::new(TlsStream::Server(server))),
        )
    }

    #[test]
    fn tls_records_share_a_write_that_may_end_inside_a_record() {
        // Between two and three records.
        const WRITE_BYTES_MAX: usize = 40_000;
        let network = NetworkOptions {
            window_bytes_min: 2 * WRITE_BYTES_MAX,
            window_bytes_max: 2 * WRITE_BYTES_MAX,
            transfer_bytes_max: WRITE_BYTES_MAX,
            short_write_chance: 0.0,
            ..NetworkOptions::default()
        };
        let simulation = Simulation::new(1, SimulationOptions { network, ..SimulationOptions::default() });
        let runtime = simulation.runtime(simulation.add_host("host"));
        let written_max = Rc::new(Cell::new(0));
        let sent: Vec<u8> = (0..251).cycle().take(10 * WRITE_BYTES_MAX).collect();
        let mut received = vec![0; sent.len()];
        simulation.drive(async {
            let (mut client, mut server) = tls_pair(&runtime, written_max.clone()).await;
            server.enable_read_ahead();
            // The client stays open, so that no later event can release bytes that are stuck in a buffer.
            let send = async {
                client.write_all(&sent).await?;
                client.flush().await
            };
            try_join(send, server.read_exact(&mut received)).await.unwrap();
        });
        assert!(received == sent);
        assert_eq!(written_max.get(), WRITE_BYTES_MAX);
    }

    #[test]
    fn read_ahead_returns_all_bytes_in_order_from_few_reads() {
        let sent: Vec<u8> = (0..251).cycle().take(2 * READ_AHEAD_BYTES).collect();
        let mut stream = &sent[..];
        let mut read_ahead = ReadAhead::default();
        let mut context = Context::from_waker(Waker::noop());
        let mut out = [0; 1_000];
        let mut received = Vec::new();
        let mut bytes_left = Vec::new();
        while let Poll::Ready(Ok(length @ 1..)) = read_ahead.poll_read(&mut stream, &mut context, &mut out) {
            received.extend_from_slice(&out[..length]);
            bytes_left.push(stream.len());
        }
        assert_eq!(received, sent);
        bytes_left.dedup();
        assert_eq!(bytes_left, [sent.len() - out.len(), READ_AHEAD_BYTES - out.len(), 0]);
    }
}
