//! A fake node of limited capacity, which queues requests and sheds those that wait too long.
//!
//! It works on a timer. That also keeps a paused clock from jumping ahead while bytes are in a socket.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::BytesMut;
use krita_proto::frame::{BODY_BYTES_MAX, FrameKind, FrameReader};
use krita_proto::v1;
use kritaclient::ErrorCode;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::{World, refusal, send};

pub(crate) const TICK: Duration = Duration::from_millis(10);

#[derive(Clone, Copy)]
pub(crate) struct Capacity {
    pub(crate) per_tick: usize,
    pub(crate) queueing_max: Duration,
}

/// The error with which a node sheds a request.
pub(crate) fn shed() -> v1::Error {
    v1::Error {
        cause: v1::ErrorCause::Capacity.into(),
        retry_after_ms: 200,
        ..refusal(ErrorCode::Overloaded)
    }
}

impl Capacity {
    pub(super) async fn serve(self, node: u32, mut stream: TcpStream, world: Arc<Mutex<World>>) {
        stream.set_nodelay(true).unwrap();
        let mut reader = FrameReader::new(BODY_BYTES_MAX);
        let mut outgoing = BytesMut::new();
        let mut queue = VecDeque::new();
        let mut ticks = tokio::time::interval(TICK);
        while stream.write_all_buf(&mut outgoing).await.is_ok() {
            let mut served_max = 0;
            tokio::select! {
                biased;
                read = stream.read(reader.space()) => match read {
                    Ok(bytes @ 1..) => reader.advance(bytes),
                    Ok(0) | Err(_) => return,
                },
                _ = ticks.tick() => served_max = self.per_tick,
            }
            let mut world = world.lock().unwrap();
            while let Some(frame) = reader.next_frame().unwrap() {
                match frame.kind {
                    FrameKind::Put | FrameKind::Get => queue.push_back((Instant::now(), frame)),
                    _ => assert!(world.answer(node, &frame, &mut outgoing)),
                }
            }
            for (_, frame) in queue.drain(..served_max.min(queue.len())) {
                assert!(world.answer(node, &frame, &mut outgoing));
            }
            let overdue = queue.partition_point(|(arrived, _)| arrived.elapsed() > self.queueing_max);
            for (_, frame) in queue.drain(..overdue) {
                world.requests.push((node, frame.kind));
                send(&mut outgoing, frame.correlation, &shed());
            }
        }
    }
}
