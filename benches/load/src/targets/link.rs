//! One native connection on Krita's runtime. A task does the I/O for the client library's sans-IO `Connection`, and
//! passes each response to its caller. All requests of one executor round are sent in one write.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Buf;
use futures_channel::oneshot;
use futures_rustls::TlsConnector;
use futures_util::future::select;
use futures_util::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use krita_proto::routing::{CORE_DOMAIN, server_name_for_core};
use krita_proto::v1;
use krita_runtime::{Runtime, TaskClass, timeout};
use kritaclient::RetryPolicy;
use kritaclient::protocol::connection::{Connection, Event, Greeting};
use kritaclient::protocol::message::{Request, Response, ServerError};
use rustls::ClientConfig;
use rustls_pki_types::ServerName;

use super::CONNECT_TIMEOUT;
use crate::target::{Fate, Problem};

/// How many times a link checks for silence within the client library's attempt timeout.
const SILENCE_CHECKS: u32 = 4;

/// A byte stream, plain or TLS.
trait Stream: AsyncRead + AsyncWrite + Unpin {}
impl<S: AsyncRead + AsyncWrite + Unpin> Stream for S {}

type CallResult = Result<Response, ServerError>;

/// A connection that has completed its handshake. Many requests share it.
pub(super) struct Link {
    state: RefCell<State>,
    is_open: Cell<bool>,
}

struct State {
    connection: Connection,
    /// The callers that wait for a response, by correlation id.
    waiting: BTreeMap<u64, oneshot::Sender<CallResult>>,
    waker: Option<Waker>,
    /// How many checks in a row have found callers waiting, and no bytes received.
    silent_checks: u32,
}

/// Why a connection attempt failed.
pub(super) enum ConnectFailure {
    /// A network error, which may be transient.
    Unreachable(String),
    /// The handshake failed, for example because of a wrong token, cluster name or certificate.
    Refused(String),
}

impl ConnectFailure {
    pub(super) fn text(&self) -> &str {
        match self {
            Self::Unreachable(text) | Self::Refused(text) => text,
        }
    }
}

impl Link {
    /// Connects and performs the handshake, within `limit`.
    pub(super) async fn connect(
        runtime: &Runtime,
        address: &str,
        tls: Option<&Arc<ClientConfig>>,
        greeting: &Greeting,
        limit: Duration,
    ) -> Result<(Rc<Self>, v1::HelloReply), ConnectFailure> {
        // The handshakes have a large state, which would otherwise be part of every request's future.
        let connecting = Box::pin(Self::connect_unbounded(runtime, address, tls, greeting));
        match timeout(runtime, limit, connecting).await {
            Ok(connected) => connected,
            Err(_) => Err(ConnectFailure::Unreachable(format!("{address}: the connection timed out"))),
        }
    }

    async fn connect_unbounded(
        runtime: &Runtime,
        address: &str,
        tls: Option<&Arc<ClientConfig>>,
        greeting: &Greeting,
    ) -> Result<(Rc<Self>, v1::HelloReply), ConnectFailure> {
        let unreachable = |error: std::io::Error| ConnectFailure::Unreachable(format!("{address}: {error}"));
        let refused = |reason: String| ConnectFailure::Refused(format!("{address}: {reason}"));
        let tcp = runtime.connect(address, CONNECT_TIMEOUT).await.map_err(unreachable)?;
        let mut stream: Box<dyn Stream> = match tls {
            None => Box::new(tcp),
            Some(tls) => {
                let core = greeting.core;
                let name = core.map_or_else(|| format!("any.{CORE_DOMAIN}"), server_name_for_core);
                let name = ServerName::try_from(name).expect("a core's server name is valid");
                let connected = TlsConnector::from(tls.clone()).connect(name, tcp).await;
                Box::new(connected.map_err(|error| refused(format!("the TLS handshake failed: {error}")))?)
            }
        };
        let mut connection = Connection::new(greeting);
        let hello = connection.outgoing().split();
        stream.write_all(&hello).await.map_err(unreachable)?;
        stream.flush().await.map_err(unreachable)?;
        let reply = loop {
            match connection.next_event() {
                Ok(Some(Event::Ready(reply))) => break reply,
                Ok(Some(Event::Answer { .. })) => {
                    return Err(refused(
                        "the server sent a response before the handshake completed".to_owned(),
                    ));
                }
                Ok(None) => {}
                Err(error) => return Err(refused(error.to_string())),
            }
            let bytes = stream.read(connection.space()).await.map_err(unreachable)?;
            if bytes == 0 {
                return Err(refused("the server closed the connection; it may require TLS".to_owned()));
            }
            connection.received(bytes);
        };
        let state = State { connection, waiting: BTreeMap::new(), waker: None, silent_checks: 0 };
        let link = Rc::new(Self { state: RefCell::new(state), is_open: Cell::new(true) });
        runtime.spawn(TaskClass::Foreground, "link", link.clone().drive(runtime.clone(), stream));
        Ok((link, reply))
    }

    pub(super) fn is_open(&self) -> bool {
        self.is_open.get()
    }

    /// Sends a request and waits for its response.
    pub(super) async fn call(&self, request: &Request) -> Result<CallResult, Problem> {
        self.send(request)?.await.map_err(|_| Problem::unknown("CONNECTION_LOST"))
    }

    /// Queues a request, which is sent even if the receiver of its response is dropped.
    pub(super) fn send(&self, request: &Request) -> Result<oneshot::Receiver<CallResult>, Problem> {
        if !self.is_open() {
            return Err(Problem::refused("NOT_CONNECTED"));
        }
        let (sender, receiver) = oneshot::channel();
        let waker = {
            let mut state = self.state.borrow_mut();
            let sent = state.connection.send(request, None);
            let correlation =
                sent.map_err(|error| Problem::new(format!("NOT_SENT ({error})"), Fate::NotSent))?;
            state.waiting.insert(correlation, sender);
            state.waker.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
        Ok(receiver)
    }

    /// Completes when the server has stopped responding. One timer for the link is cheaper than one for each request.
    async fn await_silence(self: &Rc<Self>, runtime: &Runtime) {
        while self.state.borrow().silent_checks <= SILENCE_CHECKS {
            runtime.sleep(RetryPolicy::default().attempt_timeout / SILENCE_CHECKS).await;
            let mut state = self.state.borrow_mut();
            // The link was replaced after a rotation of the token.
            if Rc::strong_count(self) == 1 && state.waiting.is_empty() {
                return;
            }
            state.silent_checks += u32::from(!state.waiting.is_empty());
        }
    }

    /// Does the I/O until the connection closes or falls silent, and then fails the pending requests.
    async fn drive(self: Rc<Self>, runtime: Runtime, mut stream: Box<dyn Stream>) {
        let mut is_flushed = true;
        let io = poll_fn(|context| self.state.borrow_mut().poll(context, &mut stream, &mut is_flushed));
        select(io, pin!(self.await_silence(&runtime))).await;
        self.is_open.set(false);
        self.state.borrow_mut().waiting.clear();
    }
}

impl State {
    /// Drives the I/O. Returns `Ready` when the connection has ended.
    fn poll(
        &mut self,
        context: &mut Context<'_>,
        stream: &mut Box<dyn Stream>,
        is_flushed: &mut bool,
    ) -> Poll<()> {
        self.waker = Some(context.waker().clone());
        while !self.connection.outgoing().is_empty() {
            match Pin::new(&mut *stream).poll_write(context, self.connection.outgoing()) {
                Poll::Ready(Ok(0) | Err(_)) => return Poll::Ready(()),
                Poll::Ready(Ok(bytes)) => {
                    self.connection.outgoing().advance(bytes);
                    *is_flushed = false;
                }
                Poll::Pending => break,
            }
        }
        if !*is_flushed {
            match Pin::new(&mut *stream).poll_flush(context) {
                Poll::Ready(Ok(())) => *is_flushed = true,
                Poll::Ready(Err(_)) => return Poll::Ready(()),
                Poll::Pending => {}
            }
        }
        loop {
            match Pin::new(&mut *stream).poll_read(context, self.connection.space()) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Ok(0) | Err(_)) => return Poll::Ready(()),
                Poll::Ready(Ok(bytes)) => self.connection.received(bytes),
            }
            self.silent_checks = 0;
            loop {
                match self.connection.next_event() {
                    Ok(None) => break,
                    Ok(Some(Event::Answer { correlation, answer })) => {
                        if let Some(waiting) = self.waiting.remove(&correlation) {
                            // The caller may have stopped waiting.
                            let _gone = waiting.send(answer);
                        }
                    }
                    Ok(Some(Event::Ready(_))) | Err(_) => return Poll::Ready(()),
                }
            }
        }
    }
}
