//! The memory budget, alone and on native connections, in virtual time.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::FutureExt as _;
use futures_util::future::join;
use futures_util::io::{AsyncReadExt, AsyncWriteExt};
use krita_net::memory::{NO_OWNER, WAIT_MAX};
use krita_net::{
    AcceptOptions, Accepted, Connection, ConnectionOptions, FrameReceiver, FrameSender, Lane, MemoryBudget,
    ReceiveError, Received, accept,
};
use krita_proto::frame::{self, Flags, FrameKind, PROTOCOL_VERSION};
use krita_proto::v1;
use krita_runtime::{CoreId, Stream, TaskClass};

use crate::support::World;

const MIB: usize = 1 << 20;
const LARGE: Lane = Lane::LargeRequests;

/// Returns a budget in which the lanes for large messages may use 24 MiB.
fn budget() -> MemoryBudget {
    MemoryBudget::new(32 * MIB)
}

fn encoded(kind: FrameKind, correlation: u64, body_bytes: usize) -> BytesMut {
    let mut bytes = BytesMut::new();
    frame::encode_body(&mut bytes, kind, Flags::NONE, correlation, &vec![7; body_bytes]).unwrap();
    bytes
}

/// Opens a client connection. Returns the node's receiver and sender, and the client's stream.
async fn client(world: &World) -> (FrameReceiver, FrameSender, Stream) {
    let (mut near, far) = world.pair();
    let mut hello = BytesMut::new();
    let message = v1::Hello { protocol_version: PROTOCOL_VERSION, ..Default::default() };
    frame::encode(&mut hello, Flags::NONE, 1, &message).unwrap();
    near.write_all(&hello).await.unwrap();
    let options = AcceptOptions::new(None, CoreId(0), 1);
    let Ok(Accepted::Here(mut incoming)) = accept(world, far, Bytes::new(), &options).await else {
        panic!("the hello is valid");
    };
    incoming.connection.accept(1, &v1::HelloReply::default()).unwrap();
    let (receiver, sender) = incoming.connection.split();
    (receiver, sender, near)
}

/// Writes `bytes` in chunks with a pause after each, and then keeps the stream open.
fn send(world: &World, mut stream: Stream, bytes: Vec<u8>, chunk_bytes: usize, pause: Duration) {
    let clock = world.clone();
    world.spawn(TaskClass::Foreground, "sender", async move {
        for chunk in bytes.chunks(chunk_bytes) {
            if stream.write_all(chunk).await.is_err() {
                return;
            }
            clock.sleep(pause).await;
        }
        clock.sleep(Duration::from_secs(3600)).await;
    });
}

#[test]
fn waiters_are_admitted_in_order() {
    let (world, budget) = (World::default(), budget());
    let held = budget.try_reserve(LARGE, 16 * MIB).unwrap();
    let mut first = Box::pin(budget.reserve(&world, LARGE, 22 * MIB, WAIT_MAX));
    let mut second = Box::pin(budget.reserve(&world, LARGE, 3 * MIB, WAIT_MAX));
    assert!((&mut first).now_or_never().is_none());
    assert!((&mut second).now_or_never().is_none(), "it fits, but must not overtake");
    drop(held);
    let first = first.now_or_never().flatten().unwrap();
    assert!((&mut second).now_or_never().is_none());
    drop(first);
    assert!(second.now_or_never().flatten().is_some());
    assert_eq!((budget.used_bytes(LARGE), budget.statistics().waiting), (0, 0));
}

#[test]
fn timed_out_memory_waiter_unblocks_the_next_waiter() {
    let (world, budget) = (World::default(), budget());
    let _held = budget.try_reserve(LARGE, 16 * MIB).unwrap();
    let first = budget.reserve(&world, LARGE, 16 * MIB, WAIT_MAX);
    let (first, second) = world.block_on(join(first, budget.reserve(&world, LARGE, 3 * MIB, 2 * WAIT_MAX)));
    assert!(first.is_none() && second.is_some());
    assert_eq!((world.passed(), budget.statistics().rejected), (WAIT_MAX, 1));
}

#[test]
fn overloaded_budget_still_admits_small_messages_and_one_large_one() {
    let budget = budget();
    let _replication = budget.charge(Lane::Peers, 100 * MIB);
    let admitted = |lane, bytes| (0..100).map_while(|_| budget.try_reserve(lane, bytes)).collect::<Vec<_>>();
    let large = [admitted(LARGE, 40 * MIB), admitted(Lane::LargeResponses, 16 * MIB)];
    let small = [admitted(Lane::SmallRequests, MIB), admitted(Lane::SmallResponses, MIB)];
    assert_eq!((large.map(|all| all.len()), small.map(|all| all.len())), ([1, 1], [4, 4]));
}

#[test]
fn rejected_frame_is_skipped_and_the_next_one_is_read() {
    let (world, budget) = (World::default(), budget());
    let _held = budget.try_reserve(LARGE, 24 * MIB).unwrap();
    world.block_on(async {
        let (mut receiver, _, stream) = client(&world).await;
        let frames = [encoded(FrameKind::Put, 2, 3 * MIB), encoded(FrameKind::Get, 3, 10)].concat();
        send(&world, stream, frames, 100_000, Duration::ZERO);
        let rejected = receiver.receive_within(&budget).await.unwrap();
        assert!(matches!(rejected, Received::Rejected { kind: FrameKind::Put, correlation: 2 }));
        let next = receiver.receive_within(&budget).await.unwrap();
        assert!(matches!(next, Received::Frame(frame, None) if frame.correlation == 3 && frame.body[..] == [7; 10]));
    });
}

#[test]
fn stalled_or_slow_sender_loses_its_reservation() {
    // The first sender sends nearly everything and then stalls. The second sends a slow trickle without long pauses.
    for (chunk_bytes, pause_seconds) in [(15 * MIB, 1000), (1000, 1)] {
        let (world, budget) = (World::default(), budget());
        world.block_on(async {
            let (mut receiver, _, stream) = client(&world).await;
            let frame = encoded(FrameKind::Put, 2, 16 * MIB).to_vec();
            send(&world, stream, frame, chunk_bytes, Duration::from_secs(pause_seconds));
            assert!(matches!(receiver.receive_within(&budget).await, Err(ReceiveError::FrameTimeout)));
        });
        assert!(world.passed() < Duration::from_secs(11), "{:?}", world.passed());
        assert_eq!(budget.used_bytes(LARGE), 0);
    }
}

#[test]
fn raft_messages_never_wait_for_memory_held_by_clients() {
    let (world, budget) = (World::default(), budget());
    let _held = budget.charge(LARGE, 100 * MIB);
    let (near, far) = world.pair();
    let (mut receiver, _) = Connection::plain(&world, far, &ConnectionOptions::default()).split();
    let frames = [encoded(FrameKind::Put, 2, 3 * MIB), encoded(FrameKind::RaftBurst, 0, 3 * MIB)].concat();
    send(&world, near, frames, usize::MAX, Duration::ZERO);
    world.block_on(async {
        assert!(matches!(receiver.receive_within(&budget).await, Ok(Received::Rejected { .. })));
        let burst = receiver.receive_within(&budget).await;
        assert!(matches!(burst, Ok(Received::Frame(_, Some(_)))));
        assert!(budget.used_bytes(Lane::Peers) > 3 * MIB);
    });
    assert_eq!(world.passed(), Duration::ZERO);
}

/// Reads a response of 4 MiB at 64 KiB/s. Returns whether all of it arrived.
fn read_slowly(is_memory_wanted: bool) -> bool {
    let (world, budget, lane) = (World::default(), budget(), Lane::LargeResponses);
    let received = world.block_on(async {
        let (_receiver, sender, mut stream) = client(&world).await;
        sender.send_body(FrameKind::GetReply, Flags::NONE, 2, &vec![7; 4 * MIB]).unwrap();
        sender.hold(budget.charge(lane, 4 * MIB));
        sender.close("done");
        let (mut chunk, mut received) = (vec![0; 64 << 10], 0);
        while let Ok(read @ 1..) = stream.read(&mut chunk).await {
            received += read;
            assert!(
                !is_memory_wanted
                    || budget.used_bytes(lane) == 0
                    || budget.try_reserve(lane, 24 * MIB).is_none()
            );
            world.sleep(Duration::from_secs(1)).await;
        }
        received
    });
    assert_eq!(budget.used_bytes(lane), 0);
    received > 4 * MIB
}

#[test]
fn slow_reader_is_served_while_memory_is_plentiful() {
    assert!(read_slowly(false));
}

#[test]
fn slow_reader_is_disconnected_when_others_need_its_memory() {
    assert!(!read_slowly(true));
}

#[test]
fn one_owner_leaves_memory_for_others() {
    let budget = budget();
    let fill = |owner| Vec::from_iter(std::iter::from_fn(|| budget.for_owner(owner).try_reserve(LARGE, MIB)));
    let held = [1, 2, 3].map(fill);
    assert_eq!(held.each_ref().map(Vec::len), [18, 4, 1]);
    drop(held);
    assert_eq!(fill(NO_OWNER).len(), 24);
    assert!(budget.for_owner(1).try_reserve(LARGE, 24 * MIB).is_some(), "a share never limits one message");
}

#[test]
fn owner_that_holds_the_least_is_served_first() {
    let (world, unowned) = (World::default(), budget());
    let [greedy, modest] = [1, 2].map(|owner| unowned.for_owner(owner));
    let (_held, other) = (greedy.charge(LARGE, 4 * MIB), unowned.charge(LARGE, 20 * MIB));
    let mut earlier = Box::pin(greedy.reserve(&world, LARGE, 3 * MIB, WAIT_MAX));
    let mut later = Box::pin(modest.reserve(&world, LARGE, 3 * MIB, WAIT_MAX));
    assert!(earlier.as_mut().now_or_never().is_none() && later.as_mut().now_or_never().is_none());
    drop(other);
    assert!(earlier.as_mut().now_or_never().is_none());
    assert!(later.now_or_never().flatten().is_some() && earlier.now_or_never().flatten().is_some());
}

#[test]
fn pools_share_one_limit_but_never_wait_for_each_other() {
    let budget = budget();
    budget.set_pool_limit(16 * MIB);
    let _requests = budget.charge(LARGE, 100 * MIB);
    let [patches, reads] = [Lane::Patches, Lane::Reads].map(|lane| budget.pool(lane));
    let held: Vec<_> = (0..64).map_while(|_| patches.try_take(1 << 20)).collect();
    assert_eq!(held.len(), 12, "the rest is guaranteed to the other pools");
    let largest = reads.try_take(16 << 20).expect("an empty pool admits any size");
    let mut next = Box::pin(reads.take(16 << 20));
    assert!(next.as_mut().now_or_never().is_none());
    drop(largest);
    assert!(next.now_or_never().is_some());
}

#[test]
fn long_lived_pools_leave_memory_for_the_others() {
    let budget = budget();
    budget.set_pool_limit(64 * MIB);
    let _views = budget.charge(Lane::Views, 20 * MIB);
    let streams: Vec<_> = (0..64).map_while(|_| budget.try_reserve(Lane::Streams, MIB)).collect();
    assert_eq!(streams.len(), 18);
    assert_eq!(budget.empty(Lane::Reads).capacity(), 13 * MIB);
}

#[test]
fn idle_connection_keeps_a_buffer_only_if_it_has_reserved_one() {
    for (pool_limit, keeps_buffer) in [(64 * MIB, true), (MIB, false)] {
        let world = World::default();
        let budget = budget();
        budget.set_pool_limit(pool_limit);
        let _other = budget.charge(Lane::Buffers, 1);
        world.block_on(async {
            let (mut receiver, _, stream) = client(&world).await;
            receiver.reserve_buffers(&budget);
            let sizes = [10, 3 * MIB, 40_000, 10];
            send(
                &world,
                stream,
                sizes.map(|bytes| encoded(FrameKind::Put, 2, bytes)).concat(),
                10_000,
                Duration::ZERO,
            );
            for bytes in sizes {
                let received = receiver.receive_within(&budget).await.unwrap();
                assert!(matches!(received, Received::Frame(frame, _) if frame.body == vec![7; bytes]));
            }
            drop(receiver.receive_within(&budget).now_or_never());
            assert_eq!(receiver.buffer_bytes() > 0, keeps_buffer);
            assert_eq!(budget.used_bytes(Lane::Buffers) > 1, keeps_buffer);
        });
    }
}
