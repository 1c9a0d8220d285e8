//! Connections between two nodes that pass through a third, because the network between the two is broken.
//!
//! The third node connects to the destination with the origin's hello, and then copies frames in both directions. So a
//! tunnel carries every kind of frame, and the destination cannot tell it from a direct connection. Each hop has its
//! own TLS session. The third node sees the frames, which grants it nothing: members trust each other fully.

use std::pin::pin;

use futures_util::future::select;
use krita_proto::error::ErrorCode;
use krita_proto::frame::{Flags, Frame};
use krita_proto::v1;
use krita_runtime::{Runtime, timeout};

use crate::connect::{ConnectError, ConnectOptions, call, connect};
use crate::connection::{Connection, FrameReceiver, ReceiveError};
use crate::outgoing::FrameSender;

/// A tunnel stops reading from one side while this many bytes wait for the other.
const QUEUED_BYTES_MAX: usize = 256 << 10;

/// A way to a node through another.
#[derive(Clone)]
pub struct Detour {
    /// The number of the destination.
    pub to_node: u32,
    /// The number of the node in between.
    pub via_node: u32,
    /// How to connect to the node in between. Its timeout covers both hops.
    pub via: ConnectOptions,
}

/// Like [`connect`], to a core of the detour's destination.
pub(crate) async fn open(
    runtime: &Runtime,
    detour: &Detour,
    core: Option<u16>,
    mut hello: v1::Hello,
) -> Result<(Connection, v1::HelloReply), ConnectError> {
    let both_hops = async {
        // The remembered log positions are those of the destination.
        let first = v1::Hello { remembered: None, ..hello.clone() };
        let (mut connection, _) = connect(runtime, &detour.via, first).await?;
        hello.wanted_core_plus_one = core.map_or(0, |core| u32::from(core) + 1);
        let tunnel = v1::Tunnel { node_number: detour.to_node, hello: Some(hello) };
        let reply = call(&mut connection, &tunnel).await?;
        Ok((connection, reply))
    };
    timeout(runtime, detour.via.timeout, both_hops).await.unwrap_or(Err(ConnectError::Timeout))
}

/// Serves the `Tunnel` request of the node `origin`, until either end closes. `locate` returns how to connect to a core
/// of a member; the request itself cannot name an address.
pub async fn serve(
    runtime: &Runtime,
    request: &Frame,
    origin: &v1::NodeIdentity,
    (from_origin, to_origin): (FrameReceiver, &FrameSender),
    locate: impl FnOnce(u32, u16) -> Option<ConnectOptions>,
) {
    let second_hop = async {
        let tunnel: v1::Tunnel = request.decode().map_err(|error| error.to_string())?;
        let hello = v1::Hello { node: Some(origin.clone()), ..tunnel.hello.unwrap_or_default() };
        let core = u16::try_from(hello.wanted_core_plus_one.saturating_sub(1)).unwrap_or(0);
        let options = locate(tunnel.node_number, core).ok_or("a tunnel must connect two members")?;
        connect(runtime, &options, hello).await.map_err(|error| error.to_string())
    };
    // A send fails only if the origin has closed the connection, which `copy` then notices.
    match second_hop.await {
        Ok((connection, reply)) => {
            let _ = to_origin.send(Flags::NONE, request.correlation, &reply);
            let (from_destination, to_destination) = connection.split();
            // Dropping the receivers closes both connections.
            select(pin!(copy(from_origin, &to_destination)), pin!(copy(from_destination, to_origin))).await;
        }
        Err(message) => {
            let error = v1::Error { code: ErrorCode::Unavailable as u32, message, ..Default::default() };
            let _ = to_origin.send(Flags::NONE, request.correlation, &error);
        }
    }
}

async fn copy(mut from: FrameReceiver, to: &FrameSender) -> Result<(), ReceiveError> {
    loop {
        to.drained_below(QUEUED_BYTES_MAX).await;
        let Frame { kind, flags, correlation, body } = from.receive().await?;
        if to.send_body(kind, flags, correlation, &body).is_err() {
            return Ok(());
        }
    }
}
