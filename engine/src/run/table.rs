//! The part of a run that lists the segments to which it points, and its predicate tombstones.
//!
//! All numbers are varints: the number of segments; for each segment, the difference from the previous ID, and its
//! bytes; and then, until the end, the length and the bytes of each predicate.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::block::{Varints, put_varint};
use crate::predicate::Predicates;
use crate::types::SegmentId;

/// The decoded part.
pub(super) struct Table {
    pub(super) segments: BTreeMap<SegmentId, u64>,
    pub(super) predicates: Vec<Bytes>,
}

pub(super) fn encode(segments: &BTreeMap<SegmentId, u64>, predicates: &Predicates) -> Vec<u8> {
    let mut out = Vec::new();
    put_varint(&mut out, segments.len() as u64);
    let mut before = 0;
    for (segment, bytes) in segments {
        put_varint(&mut out, segment.0 - before);
        put_varint(&mut out, *bytes);
        before = segment.0;
    }
    for predicate in predicates.encoded() {
        put_varint(&mut out, predicate.len() as u64);
        out.extend_from_slice(predicate);
    }
    out
}

pub(super) fn decode(bytes: &[u8]) -> Option<Table> {
    let mut reader = Varints::new(bytes);
    let count = reader.length()?;
    let (mut segments, mut predicates) = (BTreeMap::new(), Vec::new());
    let mut segment: u64 = 0;
    for _ in 0..count {
        segment = segment.checked_add(reader.number()?)?;
        segments.insert(SegmentId(segment), reader.number()?);
    }
    while !reader.rest().is_empty() {
        let length = reader.length()?;
        predicates.push(Bytes::copy_from_slice(reader.take(length)?));
    }
    (segments.len() == count).then_some(Table { segments, predicates })
}
