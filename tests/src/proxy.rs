//! A TCP proxy in front of the nodes on loopback, which loses requests or replies on demand. It does not decrypt, so
//! it works with every client. [`Cluster::start_proxied`](crate::process::Cluster::start_proxied) makes the nodes
//! advertise it, so discovery does not bypass it.

#![allow(clippy::disallowed_methods, reason = "it forwards real connections")]

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;

use krita_proto::frame::ALPN;

use crate::machine::free_ports;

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
    is_stopped: bool,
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
    let node = TcpStream::connect(("127.0.0.1", port))?;
    // The first message of TLS names the protocol in plain text.
    let mut hello = [0; 4096];
    let length = client.peek(&mut hello)?;
    let is_spared = spares_native && hello[..length].windows(ALPN.len()).any(|bytes| bytes == ALPN);
    thread::scope(|scope| {
        for (from, to, messages) in [(client, &node, Messages::Requests), (&node, client, Messages::Replies)]
        {
            scope.spawn(move || {
                drop(forward(from, to, (!is_spared).then_some(messages), state));
                drop(to.shutdown(Shutdown::Both));
            });
        }
    });
    Ok(())
}

fn forward(
    mut from: &TcpStream,
    mut to: &TcpStream,
    losable: Option<Messages>,
    state: &Mutex<State>,
) -> io::Result<()> {
    to.set_nodelay(true)?;
    let mut buffer = [0; 16 * 1024];
    loop {
        let length = from.read(&mut buffer)?;
        if length == 0 {
            return Ok(());
        }
        let mut state = lock(state);
        if losable.is_some() && state.losing == losable {
            state.broken.push(from.try_clone()?);
            drop(state);
            return io::copy(&mut from, &mut io::sink()).map(drop);
        }
        drop(state);
        to.write_all(&buffer[..length])?;
    }
}
