//! A follower writes each batch from the leader to its log, and acknowledges it.

use std::io;
use std::net::SocketAddr;

use futures_util::{AsyncReadExt, AsyncWriteExt};
use krita_runtime::glommio::GlommioRuntime;
use krita_runtime::{Listener, Network};

use crate::log::Log;

/// The size of the length prefix of each batch.
pub const HEADER: usize = 4;

/// The byte with which a follower acknowledges a durable batch.
pub const DONE: u8 = 1;

/// Runs a follower until the leader disconnects.
pub async fn run(runtime: GlommioRuntime, address: SocketAddr, mut log: Log) -> io::Result<()> {
    let listener = runtime.listen(address).await?;
    let mut leader = listener.accept().await?;
    let mut received = Vec::new();
    loop {
        let mut header = [0; HEADER];
        leader.read_exact(&mut header).await?;
        received.resize(u32::from_le_bytes(header) as usize, 0);
        leader.read_exact(&mut received).await?;
        log.write(&received).await?;
        leader.write_all(&[DONE]).await?;
    }
}
