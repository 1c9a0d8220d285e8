//! A TCP proxy in front of the nodes on loopback, which loses requests or replies on demand. It does not decrypt, so
//! it works with every client. [`Cluster::start_proxied`](crate::process::Cluster::start_proxied) makes the nodes
//! advertise it, so discovery does not bypass it.
//!
//! A client can complete a TLS handshake during a loss. An HTTP client may need a new connection for any call, for
//! example while its health probe occupies the idle one, and that call must still send its request. A native client
//! can complete its hello too, because on a busy machine it may need a second attempt before its write is applied.

#![allow(clippy::disallowed_methods, reason = "it forwards real connections")]

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;

use krita_proto::frame::ALPN;

use crate::machine::free_ports;

/// The types of the TLS records `change_cipher_spec` and `handshake`.
const PLAIN_RECORD_TYPES: [u8; 2] = [20, 22];

/// The encrypted records before a native client's first request: the end of the TLS handshake, and the hello.
const NATIVE_HELLO_RECORDS: usize = 2;

/// One direction of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Messages {
    /// From a client to a node.
    Requests,
    /// From a node to a client.
    Replies,
}

/// Listens on one port for each node, until it is dropped.
#[derive(Debug)]
pub struct Proxy {
    base_port: u16,
    nodes: u16,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    losing: Option<Messages>,
    /// The sockets whose input is being discarded.
    broken: Vec<TcpStream>,
    /// The ports that new connections take in turn instead of their node's, and the connections since they were set.
    backends: Vec<u16>,
    balanced: Vec<TcpStream>,
    is_stopped: bool,
}

impl State {
    /// Returns the next backend for a connection, if there are any.
    fn balance(&mut self, client: &TcpStream) -> io::Result<Option<u16>> {
        let Some(turn) = self.balanced.len().checked_rem(self.backends.len()) else { return Ok(None) };
        self.balanced.push(client.try_clone()?);
        Ok(Some(self.backends[turn]))
    }
}

impl Proxy {
    /// With several nodes, it loses only HTTP messages, because the nodes use the native protocol among themselves.
    pub(crate) fn start(first_node_port: u16, nodes: u16) -> Self {
        let proxy = Self { base_port: free_ports(nodes), nodes, state: Arc::default() };
        for node in 1..=nodes {
            let listener = TcpListener::bind(("127.0.0.1", proxy.port(node))).expect("the port is free");
            let state = Arc::clone(&proxy.state);
            thread::spawn(move || {
                for client in listener.incoming().take_while(|_| !lock(&state).is_stopped).flatten() {
                    let state = Arc::clone(&state);
                    thread::spawn(move || relay(&client, first_node_port + node - 1, nodes > 1, &state));
                }
            });
        }
        proxy
    }

    /// The port that leads to a node.
    pub fn port(&self, node: u16) -> u16 {
        self.base_port + node - 1
    }

    /// Acts as a load balancer for these ports from now on, and closes the connections that it has balanced before.
    pub fn lead_to(&self, ports: &[u16]) {
        let mut state = lock(&self.state);
        state.backends = ports.to_vec();
        for socket in state.balanced.drain(..) {
            drop(socket.shutdown(Shutdown::Both));
        }
    }

    /// Discards these messages, until [`Proxy::heal`].
    pub fn lose(&self, messages: Messages) {
        lock(&self.state).losing = Some(messages);
    }

    /// The number of connections that have lost a message since [`Proxy::lose`].
    pub fn losses(&self) -> usize {
        lock(&self.state).broken.len()
    }

    /// Closes the connections that have lost a message, and forwards everything again.
    pub fn heal(&self) {
        let mut state = lock(&self.state);
        state.losing = None;
        for socket in state.broken.drain(..) {
            drop(socket.shutdown(Shutdown::Both));
        }
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        lock(&self.state).is_stopped = true;
        for node in 1..=self.nodes {
            // A connection wakes the listener's thread.
            drop(TcpStream::connect(("127.0.0.1", self.port(node))));
        }
    }
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

fn relay(client: &TcpStream, port: u16, spares_native: bool, state: &Mutex<State>) -> io::Result<()> {
    let backend = lock(state).balance(client)?;
    let node = TcpStream::connect(("127.0.0.1", backend.unwrap_or(port)))?;
    // The first message of TLS names the protocol in plain text.
    let mut hello = [0; 4096];
    let length = client.peek(&mut hello)?;
    let is_native = hello[..length].windows(ALPN.len()).any(|bytes| bytes == ALPN);
    let is_spared = spares_native && is_native;
    client.set_nodelay(true)?;
    node.set_nodelay(true)?;
    let is_losable = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            drop(forward(&node, client, Messages::Replies, &is_losable, state));
            drop(client.shutdown(Shutdown::Both));
        });
        if forward_hello(client, &node, if is_native { NATIVE_HELLO_RECORDS } else { 0 }).is_ok() {
            is_losable.store(!is_spared, Ordering::SeqCst);
            drop(forward(client, &node, Messages::Requests, &is_losable, state));
        }
        node.shutdown(Shutdown::Both)
    })
}

/// Forwards the client's plain records and this many encrypted ones, and waits for the next. By then, the client has
/// the node's whole handshake.
fn forward_hello(mut client: &TcpStream, mut node: &TcpStream, mut encrypted: usize) -> io::Result<()> {
    let mut header = [0; 5];
    while client.peek(&mut header)? > 0 {
        if !PLAIN_RECORD_TYPES.contains(&header[0]) {
            let Some(left) = encrypted.checked_sub(1) else { break };
            encrypted = left;
        }
        client.read_exact(&mut header)?;
        let mut body = vec![0; usize::from(u16::from_be_bytes([header[3], header[4]]))];
        client.read_exact(&mut body)?;
        node.write_all(&[&header[..], &body[..]].concat())?;
    }
    Ok(())
}

fn forward(
    mut from: &TcpStream,
    mut to: &TcpStream,
    messages: Messages,
    is_losable: &AtomicBool,
    state: &Mutex<State>,
) -> io::Result<()> {
    let mut buffer = [0; 16 * 1024];
    loop {
        let length = from.read(&mut buffer)?;
        if length == 0 {
            return Ok(());
        }
        let mut state = lock(state);
        if state.losing == Some(messages) && is_losable.load(Ordering::SeqCst) {
            state.broken.push(from.try_clone()?);
            drop(state);
            return io::copy(&mut from, &mut io::sink()).map(drop);
        }
        drop(state);
        to.write_all(&buffer[..length])?;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::machine::wait_until;

    const WAIT_MAX: Duration = Duration::from_secs(60);
    const HELLO: [u8; 6] = [22, 3, 3, 0, 1, 0];
    const ENCRYPTED: [u8; 6] = [23, 3, 3, 0, 1, 0];

    fn pass(mut from: &TcpStream, mut to: &TcpStream, record: [u8; 6]) {
        let mut received = [0; 6];
        from.write_all(&record).unwrap();
        to.set_read_timeout(Some(WAIT_MAX)).unwrap();
        to.read_exact(&mut received).unwrap();
        assert_eq!(received, record);
    }

    #[test]
    fn new_connection_delivers_its_request_while_replies_are_lost() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let proxy = Proxy::start(listener.local_addr().unwrap().port(), 1);
        proxy.lose(Messages::Replies);
        let mut client = TcpStream::connect(("127.0.0.1", proxy.port(1))).unwrap();
        let (mut node, _) = listener.accept().unwrap();
        pass(&client, &node, HELLO);
        pass(&node, &client, HELLO);
        pass(&node, &client, ENCRYPTED);
        pass(&client, &node, ENCRYPTED);

        node.write_all(&ENCRYPTED).unwrap();
        wait_until("the reply is lost", WAIT_MAX, || (proxy.losses() == 1).then_some(())).unwrap();
        proxy.heal();
        assert_eq!(client.read(&mut [0]).unwrap(), 0);
    }
}
