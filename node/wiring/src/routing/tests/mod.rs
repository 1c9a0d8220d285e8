//! Tests of how requests are routed by the ring, and of what a replica reads when its hash range changes.

mod reads;
mod routes;

use bytes::Bytes;
use krita_proto::ring::HashRange;
use krita_proto::routing::ring_position;

/// The first `count` of the keys "k0", "k1" and so on that are in a hash range, sorted.
fn keys_in(range: HashRange, count: usize) -> Vec<Bytes> {
    let all = (0..).map(|number: u32| Bytes::from(format!("k{number}")));
    let mut keys: Vec<Bytes> = all.filter(|key| range.contains(ring_position(key))).take(count).collect();
    keys.sort();
    keys
}

/// Returns one of eight equal parts of the ring, numbered from 1.
fn eighth(number: u32) -> HashRange {
    HashRange::of_slice(number, 8)
}
