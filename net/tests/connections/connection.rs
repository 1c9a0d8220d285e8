//! Connections over in-memory streams: order, combined writes, limits, timeouts.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use crate::support::{Link, World};
use bytes::{Bytes, BytesMut};
use futures_util::io::{AsyncReadExt, AsyncWriteExt};
use krita_net::{Connection, ConnectionOptions, ReceiveError, SendError};
use krita_proto::frame::{self, BODY_BYTES_MAX, Flags, FrameKind};
use krita_proto::routing::VALUE_BYTES_MAX;
use krita_proto::v1;
use krita_runtime::{Runtime, Stream, TaskClass};

fn get(key: &str) -> v1::Get {
    v1::Get { key: key.to_owned().into(), ..Default::default() }
}

fn connected(world: &World, options: &ConnectionOptions) -> (Connection, Connection) {
    let (left, right) = world.pair();
    (Connection::plain(world, left, options), Connection::plain(world, right, options))
}

#[test]
fn frames_arrive_in_order_regardless_of_stream_chunk_size() {
    for chunk in [1, 2, 7, 16, 17, 4096, usize::MAX] {
        let world = World::with_link(Link { chunk, capacity: 10_000 });
        let (left, right) = connected(&world, &ConnectionOptions::default());
        world.block_on(async {
            let (_keep, sender) = left.split();
            let (mut receiver, _) = right.split();
            for number in 0..500 {
                sender.send(Flags::NONE, number, &get(&format!("key {number}"))).unwrap();
            }
            for number in 0..500 {
                let frame = receiver.receive().await.unwrap();
                assert_eq!(frame.correlation, number);
                assert_eq!(frame.decode::<v1::Get>().unwrap(), get(&format!("key {number}")));
            }
            assert_eq!(receiver.bytes_read().get(), sender.bytes_written());
            assert_eq!(sender.queued_bytes(), 0);
        });
    }
}

#[test]
fn queued_frames_share_one_write() {
    let world = World::default();
    let (left, right) = world.pair();
    let left = Connection::plain(&world, left, &ConnectionOptions::default());
    let mut right = Connection::plain(&world, right, &ConnectionOptions::default());
    world.block_on(async {
        for number in 0..1000 {
            left.sender().send(Flags::NONE, number, &get("key")).unwrap();
        }
        for _ in 0..1000 {
            right.receive().await.unwrap();
        }
    });
    assert_eq!(world.writes(), 1);
}

#[test]
fn maximum_size_value_is_delivered_through_a_small_stream_buffer() {
    let world = World::default();
    let (left, mut right) = connected(&world, &ConnectionOptions::default());
    let put = v1::Put { key: "k".into(), value: Bytes::from(vec![7; VALUE_BYTES_MAX]), ..Default::default() };
    world.block_on(async {
        left.sender().send(Flags::NONE, 1, &put).unwrap();
        let waiting = left.sender().clone();
        world.spawn(TaskClass::Foreground, "waits", async move {
            waiting.writable().await;
            waiting.send(Flags::NONE, 2, &get("after")).unwrap();
        });
        assert!(right.receive().await.unwrap().decode::<v1::Put>().unwrap() == put);
        assert_eq!(right.receive().await.unwrap().correlation, 2);
        let body = vec![0; BODY_BYTES_MAX + 1];
        let refused = left.sender().send_body(FrameKind::Put, Flags::NONE, 3, &body);
        assert!(matches!(refused, Err(SendError::Frame(_))), "{refused:?}");
    });
}

#[test]
fn large_frame_does_not_starve_other_tasks() {
    const BYTES: usize = 8 << 20;
    // The link accepts all bytes at once, so they have all arrived before the first read.
    let world = World::with_link(Link { chunk: 16 << 10, capacity: 2 * BYTES });
    let options = ConnectionOptions { outgoing_bytes_max: 2 * BYTES, ..Default::default() };
    let (left, mut right) = connected(&world, &options);
    world.run_as_task(async move |runtime| {
        left.sender().send_body(FrameKind::Put, Flags::NONE, 1, &vec![0; BYTES]).unwrap();
        let writing = async {
            while left.sender().queued_bytes() > 0 {
                runtime.pause().await;
            }
        };
        let turns = turns_during(&runtime, writing).await;
        assert!((16..1000).contains(&turns), "{turns} turns while it was written");
        runtime.sleep(Duration::from_millis(1)).await;
        let reading = async { assert_eq!(right.receive().await.unwrap().body.len(), BYTES) };
        let turns = turns_during(&runtime, reading).await;
        assert!((16..1000).contains(&turns), "{turns} turns while it was read");
    });
}

/// Counts how often another task, which is always ready, runs during `work`.
async fn turns_during(runtime: &Runtime, work: impl Future<Output = ()>) -> u32 {
    const TURNS_MAX: u32 = 10_000;
    let turns = Rc::new(Cell::new(0));
    let counted = turns.clone();
    let other = runtime.clone();
    runtime.spawn(TaskClass::Foreground, "other", async move {
        while counted.get() < TURNS_MAX {
            counted.set(counted.get() + 1);
            other.pause().await;
        }
    });
    work.await;
    // This also ends the other task.
    turns.replace(TURNS_MAX)
}

#[test]
fn full_queue_rejects_sends_and_wakes_waiters() {
    let world = World::with_link(Link { capacity: 1000, chunk: usize::MAX });
    let options = ConnectionOptions { outgoing_bytes_max: 10_000, ..Default::default() };
    let (left, mut right) = connected(&world, &options);
    world.block_on(async {
        let sender = left.sender().clone();
        let mut sent = 0;
        while sender.send(Flags::NONE, sent, &get("key")).is_ok() {
            sent += 1;
        }
        assert_eq!(sender.send(Flags::NONE, 0, &get("key")), Err(SendError::Full));
        assert!(sender.queued_bytes() < 10_000 + 64, "the bound is exceeded by at most one frame");
        let waiting = sender.clone();
        let last = sent;
        world.spawn(TaskClass::Foreground, "waits", async move {
            waiting.writable().await;
            waiting.send(Flags::NONE, last, &get("key")).unwrap();
        });
        for number in 0..=last {
            assert_eq!(right.receive().await.unwrap().correlation, number);
        }
    });
}

#[test]
fn peer_that_does_not_read_hits_the_stall_timeout() {
    let world = World::with_link(Link { capacity: 1000, chunk: usize::MAX });
    let (left, _right) = world.pair();
    let mut left = Connection::plain(&world, left, &ConnectionOptions::default());
    world.block_on(async {
        let sender = left.sender().clone();
        sender.send(Flags::NONE, 1, &v1::Get { key: vec![0; 4000].into(), ..Default::default() }).unwrap();
        assert!(matches!(left.receive().await, Err(ReceiveError::Ended(_))));
        assert!(matches!(sender.send(Flags::NONE, 2, &get("key")), Err(SendError::Closed(_))));
        sender.writable().await;
        sender.closed().await;
        assert_eq!(sender.queued_bytes(), 0, "the memory is given back");
    });
    assert_eq!(world.passed(), Duration::from_secs(10));
}

#[test]
fn traffic_resets_the_idle_timeout() {
    let world = World::default();
    let options = ConnectionOptions { idle_timeout: Some(Duration::from_secs(60)), ..Default::default() };
    let (left, mut right) = connected(&world, &options);
    world.block_on(async {
        let sender = left.sender().clone();
        let clock = world.clone();
        world.spawn(TaskClass::Foreground, "sends", async move {
            for number in 0..5 {
                clock.sleep(Duration::from_secs(50)).await;
                sender.send(Flags::NONE, number, &get("key")).unwrap();
            }
        });
        for _ in 0..5 {
            right.receive().await.unwrap();
        }
        assert!(matches!(right.receive().await, Err(ReceiveError::Idle)));
        assert_eq!(world.passed(), Duration::from_secs(5 * 50 + 60));
    });
}

#[test]
fn trickled_frame_hits_the_frame_timeout() {
    let world = World::default();
    let (mut left, right) = world.pair();
    let mut right = Connection::plain(&world, right, &ConnectionOptions::default());
    world.block_on(async {
        let mut frame = BytesMut::new();
        frame::encode(&mut frame, Flags::NONE, 1, &get("a key of some length")).unwrap();
        let clock = world.clone();
        world.spawn(TaskClass::Foreground, "drips", async move {
            for byte in frame.iter() {
                if left.write_all(&[*byte]).await.is_err() {
                    return;
                }
                clock.sleep(Duration::from_secs(1)).await;
            }
        });
        assert!(matches!(right.receive().await, Err(ReceiveError::FrameTimeout)));
        assert_eq!(world.passed(), Duration::from_secs(10));
    });
}

#[test]
fn receiver_distinguishes_a_clean_close_from_a_truncated_frame() {
    let world = World::default();
    world.block_on(async {
        let mut frame = BytesMut::new();
        frame::encode(&mut frame, Flags::NONE, 1, &get("key")).unwrap();
        for (length, whole) in [(frame.len(), true), (frame.len() - 1, false), (3, false)] {
            let (mut left, right) = world.pair();
            let mut right = Connection::plain(&world, right, &ConnectionOptions::default());
            left.write_all(&frame[..length]).await.unwrap();
            drop(left);
            if whole {
                right.receive().await.unwrap();
                assert!(matches!(right.receive().await, Err(ReceiveError::Closed)));
            } else {
                assert!(matches!(right.receive().await, Err(ReceiveError::Truncated)));
            }
        }
    });
}

#[test]
fn dropping_the_receiver_closes_the_connection_after_flushing_queued_frames() {
    let world = World::default();
    let (left, mut right) = world.pair();
    let left = Connection::plain(&world, left, &ConnectionOptions::default());
    world.block_on(async {
        let (receiver, sender) = left.split();
        sender.send(Flags::NONE, 1, &get("last words")).unwrap();
        drop(receiver);
        assert!(!sender.is_open());
        assert_eq!(read_all(&mut right).await.len(), 16 + 2 + "last words".len());
    });
}

async fn read_all(stream: &mut Stream) -> Vec<u8> {
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes).await.unwrap();
    bytes
}
