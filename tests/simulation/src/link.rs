//! One connection of a simulated client: the client library's own protocol core over a simulated stream.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Buf;
use futures_channel::{mpsc, oneshot};
use futures_util::StreamExt as _;
use futures_util::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use krita_runtime::{Runtime, Stream, timeout};
use kritaclient::protocol::call::Attempt;
use kritaclient::protocol::connection::{Connection, ConnectionError, Event, Greeting};
use kritaclient::protocol::message::{Request, Response};
use kritaclient::{Error, ErrorCode};

/// A request for [`Link::pipeline`], and the channel for its outcome.
pub(crate) type Pipelined = (Request, oneshot::Sender<Result<Response, Attempt>>);

/// A connection that has completed its handshake. It carries one request at a time, and skips late responses to
/// requests that have timed out.
pub(crate) struct Link {
    stream: Stream,
    connection: Connection,
    /// Whether any bytes were received since the last request was sent.
    has_received: bool,
    is_broken: bool,
}

impl Link {
    /// Connects and completes the handshake within `limit`. Also returns the node's log time.
    pub(crate) async fn open(
        runtime: &Runtime,
        address: &str,
        greeting: &Greeting,
        limit: Duration,
    ) -> Result<(Self, u64), Error> {
        let unreachable = |reason: String| Error::new(ErrorCode::Unavailable, format!("{address}: {reason}"));
        let opening = async {
            let stream =
                runtime.connect(address, limit).await.map_err(|error| unreachable(error.to_string()))?;
            let connection = Connection::new(greeting);
            let mut link = Self { stream, connection, has_received: false, is_broken: false };
            match link.next_event().await {
                Ok(Event::Ready(reply)) => Ok((link, reply.log_time_ms)),
                Ok(Event::Answer { .. }) => panic!("{address} answered before the hello"),
                Err(reason) => Err(unreachable(reason)),
            }
        };
        timeout(runtime, limit, opening).await.unwrap_or_else(|_| Err(unreachable("no hello in time".into())))
    }

    /// Sends a request and waits for its answer.
    pub(crate) async fn call(
        &mut self,
        runtime: &Runtime,
        request: &Request,
        limit: Duration,
    ) -> Result<Response, Attempt> {
        let correlation = match self.connection.send(request, None) {
            Ok(correlation) => correlation,
            Err(error) => {
                self.is_broken = true;
                return Err(Attempt::NotSent(Error::new(ErrorCode::Unavailable, error.to_string())));
            }
        };
        self.has_received = false;
        let answered = async {
            loop {
                match self.next_event().await {
                    Ok(Event::Answer { correlation: of, answer }) if of == correlation => {
                        return answer.map_err(Attempt::Refused);
                    }
                    Ok(Event::Answer { .. } | Event::Ready(_)) => {}
                    Err(reason) => return Err(Attempt::Lost(reason)),
                }
            }
        };
        let outcome = timeout(runtime, limit, answered).await;
        outcome.unwrap_or_else(|_| {
            // No byte arrived before the timeout, so treat the peer as dead even if the stream is still open.
            self.is_broken |= !self.has_received;
            Err(Attempt::TimedOut)
        })
    }

    /// Sends each request without waiting for earlier responses, until the channel or the connection closes.
    pub(crate) async fn pipeline(mut self, mut calls: mpsc::UnboundedReceiver<Pipelined>) {
        let mut callers = BTreeMap::new();
        poll_fn(|context| {
            while let Poll::Ready(call) = calls.poll_next_unpin(context) {
                let Some((request, caller)) = call else { return Poll::Ready(()) };
                match self.connection.send(&request, None) {
                    Ok(correlation) => drop(callers.insert(correlation, caller)),
                    Err(error) => {
                        let error = Error::new(ErrorCode::Overloaded, error.to_string());
                        drop(caller.send(Err(Attempt::NotSent(error))));
                    }
                }
            }
            while let Ok(event) = std::task::ready!(self.poll_event(context)) {
                if let Event::Answer { correlation, answer } = event {
                    let caller = callers.remove(&correlation).expect("each request has one response");
                    // The caller may have timed out.
                    drop(caller.send(answer.map_err(Attempt::Refused)));
                }
            }
            Poll::Ready(())
        })
        .await;
    }

    /// Sends requests, and reads nothing.
    pub(crate) async fn send_without_reading(&mut self, requests: &[Request]) {
        for request in requests {
            self.connection.send(request, None).expect("it is open");
        }
        while !self.connection.outgoing().is_empty() {
            let written = self.stream.write(self.connection.outgoing()).await;
            self.connection.outgoing().advance(written.expect("it is open"));
        }
    }

    /// Whether the connection is still usable, as far as the client knows.
    pub(crate) async fn is_open(&mut self) -> bool {
        if !self.is_broken {
            // Skip late responses, and detect a close that has already arrived.
            poll_fn(|context| {
                while let Poll::Ready(Ok(_)) = self.poll_event(context) {}
                Poll::Ready(())
            })
            .await;
        }
        !self.is_broken
    }

    async fn next_event(&mut self) -> Result<Event, String> {
        poll_fn(|context| self.poll_event(context)).await
    }

    fn poll_event(&mut self, context: &mut Context<'_>) -> Poll<Result<Event, String>> {
        let moved = self.poll_move(context);
        if let Poll::Ready(Err(_)) = moved {
            self.is_broken = true;
        }
        moved
    }

    fn poll_move(&mut self, context: &mut Context<'_>) -> Poll<Result<Event, String>> {
        loop {
            match self.connection.next_event() {
                Ok(Some(event)) => return Poll::Ready(Ok(event)),
                Ok(None) => {}
                Err(error @ ConnectionError::Refused(_)) => return Poll::Ready(Err(error.to_string())),
                Err(error) => panic!("a node broke the protocol: {error}"),
            }
            while !self.connection.outgoing().is_empty() {
                let stream = Pin::new(&mut self.stream);
                match stream.poll_write(context, self.connection.outgoing()) {
                    Poll::Ready(Ok(bytes)) => self.connection.outgoing().advance(bytes),
                    Poll::Ready(Err(error)) => return Poll::Ready(Err(error.to_string())),
                    Poll::Pending => break,
                }
            }
            if let Poll::Ready(Err(error)) = Pin::new(&mut self.stream).poll_flush(context) {
                return Poll::Ready(Err(error.to_string()));
            }
            match Pin::new(&mut self.stream).poll_read(context, self.connection.space()) {
                Poll::Ready(Ok(0)) => return Poll::Ready(Err("closed by the node".to_owned())),
                Poll::Ready(Ok(bytes)) => {
                    self.has_received = true;
                    self.connection.received(bytes);
                }
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error.to_string())),
                Poll::Pending => return Poll::Pending,
            }
        }
    }
}
