//! Maps a request to the shard that should serve it.
//!
//! A request for data names a slice, and has an **anchor**: one position of the ring, which is the same for every
//! attempt. Its owner serves the request and records the outcome. An admin request names a shard by its number.

use bytes::Bytes;
use krita_proto::batch::ANY_SLICE;
use krita_proto::placement::{KeyPlacement, hash_tag};
use krita_proto::ring::{HashRange, Ring};
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Wire;

use crate::protocol::message::Request;
use crate::protocol::session::SessionScope;

/// Returns the number of the shard that serves a request for `slice`.
pub fn shard_for(ring: &Ring, slice: u32, request: &Request) -> u32 {
    request.route().shard(ring, slice)
}

/// Returns the session for a write to `slice`. In a divided slice, each shard's part has its own session, because a
/// shard does not know the sessions that another shard registers.
pub fn session_for(ring: &Ring, slice: u32, request: &Request) -> SessionScope {
    request.route().session(ring, slice)
}

/// Returns the position of a request's anchor, or `None` if the request is routed by its slice or shard number.
pub fn anchor_position(placement: KeyPlacement, request: &Request) -> Option<u64> {
    request.route().position(placement)
}

/// Like [`anchor_position`], for a cluster without hash tags.
pub fn position_of(request: &Request) -> Option<u64> {
    anchor_position(KeyPlacement::WholeKey, request)
}

/// Returns the key that is a request's anchor, if it has a hash tag. Its position then depends on the placement.
pub fn tagged_anchor(request: &Request) -> Option<&Bytes> {
    request.route().tagged_anchor()
}

/// Corrects the slice of a batch that was planned before the map had hash tags, if its keys still share one. Returns
/// the new slice.
pub fn relocate(ring: &Ring, request: &mut Request) -> Option<u32> {
    request.relocate(ring)
}

/// Whether a request that must run on one shard now spans several, so that the sender must plan it again.
pub fn is_divided(ring: &Ring, slice: u32, request: &Request) -> bool {
    request.route().is_divided(ring, slice)
}

/// The fields that select the shard of a request. The functions above describe the methods.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub enum Route<'a> {
    Key(&'a Bytes),
    /// `None` is the first position of the request's slice.
    Position(Option<u64>),
    Shard(u32),
    Batch {
        slice: u32,
        range: Option<&'a v1::HashRange>,
        operations: Operations<'a>,
    },
    Scan {
        range: Option<&'a v1::HashRange>,
        of_snapshot: bool,
    },
    Watch {
        start: &'a Bytes,
        end: &'a Bytes,
    },
    /// A query, a range delete or a snapshot.
    Range {
        start: &'a Bytes,
        end: &'a Bytes,
        prefix: &'a [u8],
    },
}

/// The operations of a batch.
#[derive(Clone, Copy, Debug)]
pub struct Operations<'a>(pub(crate) &'a [v1::Operation]);

impl<'a> Operations<'a> {
    /// Each operation's key, and whether the operation is a get.
    fn iter(self) -> impl Iterator<Item = (Option<&'a Bytes>, bool)> + Clone {
        self.0.iter().map(|it| (it.key(), matches!(it.operation, Some(Wire::Get(_)))))
    }

    fn keys(self) -> impl Iterator<Item = &'a Bytes> + Clone {
        self.iter().filter_map(|(key, _)| key)
    }

    /// The first written key, or else the first key.
    fn anchor(self) -> Option<&'a Bytes> {
        self.iter().find(|(_, is_get)| !is_get).or_else(|| self.iter().next())?.0
    }
}

impl<'a> Route<'a> {
    pub(super) fn of_backup_step(request: &v1::BackupStep) -> Self {
        use v1::backup_step::Step;
        let of_record = |key: &[u8]| key.first_chunk().copied().map(u64::from_be_bytes);
        Self::Position(request.step.as_ref().and_then(|step| match step {
            Step::ReadRecords(start) | Step::DeleteRecords(start) => of_record(start),
            Step::WriteRecords(list) => of_record(&list.records.first()?.key),
            Step::Fence(position) => Some(*position),
            Step::ReadLeases(read) => Some(read.first),
            Step::Mirror(_)
            | Step::ReadState(_)
            | Step::Restore(_)
            | Step::Standby(_)
            | Step::RecordSlices(_) => None,
        }))
    }

    #[inline]
    pub fn shard(self, ring: &Ring, slice: u32) -> u32 {
        if ring.is_plain() {
            return slice;
        }
        let position = match self {
            Self::Key(key) => return ring.shard_of(key),
            Self::Shard(shard) => return shard,
            // Any shard's leader can serve a watch, so a watch that has moved to another slice stays there.
            Self::Watch { start, end } => {
                position_of_watch(ring, start, end).filter(|it| range_of_slice(ring, slice).contains(*it))
            }
            Self::Range { .. } => self.position_of_range(ring.placement()),
            Self::Position(_) | Self::Batch { .. } | Self::Scan { .. } => self.position(ring.placement()),
        };
        ring.shard_at(position.unwrap_or_else(|| range_of_slice(ring, slice).first()))
    }

    #[inline]
    pub fn session(self, ring: &Ring, slice: u32) -> SessionScope {
        let whole = SessionScope::of_slice(slice);
        if ring.is_plain() {
            return whole;
        }
        let range = range_of_slice(ring, slice);
        let Some(position) = self.position(ring.placement()) else { return whole };
        let part = ring.parts(range).find(|(_, part)| part.contains(position));
        part.map_or(whole, |(_, part)| SessionScope { slice, offset: part.first() - range.first() })
    }

    pub fn position(self, placement: KeyPlacement) -> Option<u64> {
        match self {
            Self::Key(_) | Self::Batch { range: None, .. } => self.key().map(|key| placement.position(key)),
            Self::Position(position) => position,
            Self::Batch { range, .. } | Self::Scan { range, .. } => range.map(|range| range.first),
            Self::Shard(_) | Self::Watch { .. } | Self::Range { .. } => None,
        }
    }

    pub fn is_divided(self, ring: &Ring, slice: u32) -> bool {
        let span = match self {
            Self::Batch { .. } if self.has_misplaced_key(ring) => return true,
            Self::Batch { range, operations, .. } => {
                range.and_then(HashRange::from_wire).or_else(|| span_of_keys(ring, operations))
            }
            // A snapshot's view keeps its original hash range, so a scan of it is never divided.
            Self::Scan { range, of_snapshot } => (!of_snapshot)
                .then(|| range.and_then(HashRange::from_wire).unwrap_or(range_of_slice(ring, slice))),
            Self::Key(_) | Self::Position(_) | Self::Shard(_) | Self::Watch { .. } | Self::Range { .. } => {
                None
            }
        };
        span.is_some_and(|span| ring.owner_of(span).is_none())
    }

    /// Returns the position of a key range that is inside one hash tag. Any node can serve its request, but the leader
    /// of the tag's shard needs no other.
    pub(crate) fn position_of_range(self, placement: KeyPlacement) -> Option<u64> {
        let Self::Range { start, end, prefix } = self else { return None };
        // Every key with a prefix has the prefix's tag.
        placement
            .position_of_tag([prefix], [])
            .or_else(|| placement.position_of_tag([], [(&start[..], &end[..])]))
    }

    pub(crate) fn tagged_anchor(self) -> Option<&'a Bytes> {
        self.key().filter(|key| hash_tag(key).is_some())
    }

    /// The slice to which [`relocate`] moves a batch.
    pub(super) fn corrected_slice(self, ring: &Ring) -> Option<u32> {
        let Self::Batch { range: None, operations, .. } = self else { return None };
        if !self.has_misplaced_key(ring) {
            return None;
        }
        let mut slices = operations.keys().map(|key| ring.slice_of(key));
        slices.next().filter(|first| slices.all(|slice| slice == *first))
    }

    /// The anchor, if it is a key.
    fn key(self) -> Option<&'a Bytes> {
        if let Self::Batch { range: None, operations, .. } = self {
            return operations.anchor();
        }
        if let Self::Key(key) = self { Some(key) } else { None }
    }

    /// Whether a key's hash tag places it outside the part of the ring that its batch names.
    fn has_misplaced_key(self, ring: &Ring) -> bool {
        let Self::Batch { slice, range, operations } = self else { return false };
        let whole_slice = || (slice != ANY_SLICE).then(|| range_of_slice(ring, slice));
        let Some(part) = range.and_then(HashRange::from_wire).or_else(whole_slice) else { return false };
        let mut keys = operations.keys();
        keys.any(|key| hash_tag(key).is_some() && !part.contains(ring.position(key)))
    }
}

/// Returns the only position that a watch depends on, if it watches one key or a range inside one hash tag.
pub(crate) fn position_of_watch(ring: &Ring, start: &[u8], end: &[u8]) -> Option<u64> {
    let is_one_key = end.strip_suffix(&[0]) == Some(start);
    (is_one_key || ring.placement().positions(start, end).width() == 1).then(|| ring.position(start))
}

fn span_of_keys(ring: &Ring, operations: Operations<'_>) -> Option<HashRange> {
    let positions = operations.keys().map(|key| ring.position(key));
    HashRange::new(positions.clone().min()?, positions.max()?)
}

/// Returns the hash range of a slice. The slice number may be outdated, if the cluster was re-created with fewer
/// slices.
fn range_of_slice(ring: &Ring, slice: u32) -> HashRange {
    HashRange::of_slice(slice.clamp(1, ring.slice_count()), ring.slice_count())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIDDLE: u64 = 1 << 63;

    /// One slice, which shards 4 and 9 share.
    fn divided() -> Ring {
        Ring::new(1, vec![(0, 4), (MIDDLE, 9)]).unwrap()
    }

    fn key_on(shard: u32) -> Bytes {
        (0..)
            .map(|number| Bytes::from(format!("k{number}")))
            .find(|key| divided().shard_of(key) == shard)
            .unwrap()
    }

    fn put(shard: u32) -> Request {
        Request::Put(v1::Put { key: key_on(shard), ..Default::default() })
    }

    #[test]
    fn data_requests_are_routed_by_anchor_and_admin_requests_by_shard_number() {
        let settle = |position| Request::Settle(v1::Settle { shard: 1, position, ..Default::default() });
        let verify = Request::Verify(v1::Verify { shard: 7, timeout_ms: 0 });
        let requests = [put(4), put(9), settle(position_of(&put(9))), settle(None), verify];
        assert_eq!(requests.map(|request| shard_for(&divided(), 1, &request)), [4, 9, 9, 4, 7]);
    }

    #[test]
    fn batch_from_before_hash_tags_is_relocated_or_planned_again() {
        let (old, new) = (Ring::plain(64), Ring::plain(64).with_placement(KeyPlacement::HashTag));
        let keys = || (0..).map(|number| Bytes::from(format!("{{t{number}}}/k")));
        let tagged = keys().find(|key| old.slice_of(key) != new.slice_of(key)).unwrap();
        let slice = old.slice_of(&tagged);
        let plain = (0..)
            .map(|number| Bytes::from(format!("k{number}")))
            .find(|key| old.slice_of(key) == slice)
            .unwrap();
        let batch = |keys: &[&Bytes]| {
            let get = |key: &&Bytes| Wire::Get(v1::OperationGet { key: (*key).clone(), shared: false });
            let operations = keys.iter().map(|key| v1::Operation { operation: Some(get(key)) }).collect();
            Request::Batch(v1::Batch { shard: slice, operations, ..Default::default() })
        };
        let (mut alone, mut mixed) = (batch(&[&tagged]), batch(&[&tagged, &plain]));
        assert_eq!((relocate(&old, &mut alone), is_divided(&old, slice, &mixed)), (None, false));
        assert_eq!(relocate(&new, &mut alone), Some(new.slice_of(&tagged)));
        assert!(!is_divided(&new, new.slice_of(&tagged), &alone));
        assert_eq!((relocate(&new, &mut mixed), is_divided(&new, slice, &mixed)), (None, true));
        let Request::Batch(wide) = batch(&[&tagged]) else { unreachable!() };
        let mut wide = Request::Batch(v1::Batch { shard: ANY_SLICE, ..wide });
        assert_eq!((relocate(&new, &mut wide), is_divided(&new, slice, &wide)), (None, false));
    }

    #[test]
    fn watch_of_one_key_or_inside_one_tag_goes_to_its_shard() {
        let ring = divided().with_placement(KeyPlacement::HashTag);
        let key = String::from_utf8(key_on(9).to_vec()).unwrap();
        let ranges = [
            (key.clone(), format!("{key}\0")),
            (format!("{{{key}}}/"), format!("{{{key}}}0")),
            (key, String::new()),
        ];
        let watch = |(start, end): (String, String)| {
            Request::Watch(v1::Watch { start: start.into(), end: end.into(), ..Default::default() })
        };
        assert_eq!(ranges.map(|range| shard_for(&ring, 1, &watch(range))), [9, 9, 4]);
    }

    #[test]
    fn each_part_of_a_divided_slice_has_its_own_session() {
        let offsets = [4, 9].map(|shard| session_for(&divided(), 1, &put(shard)).offset);
        assert_eq!(offsets, [0, MIDDLE]);
        assert_eq!(session_for(&Ring::plain(1), 1, &put(9)), SessionScope::of_slice(1));
    }

    #[test]
    fn only_batches_and_non_snapshot_scans_are_split_between_shards() {
        let batch = |shards: &[u32]| {
            let get = |shard: &u32| Wire::Get(v1::OperationGet { key: key_on(*shard), shared: false });
            let operations = shards.iter().map(|shard| v1::Operation { operation: Some(get(shard)) });
            Request::Batch(v1::Batch { shard: 1, operations: operations.collect(), ..Default::default() })
        };
        let scan = |of_moment| Request::Scan(v1::Scan { shard: 1, of_moment, ..Default::default() });
        let requests = [batch(&[4, 9]), batch(&[9]), scan(false), scan(true), put(9)];
        assert_eq!(
            requests.map(|request| is_divided(&divided(), 1, &request)),
            [true, false, true, false, false]
        );
    }

    #[test]
    fn query_range_delete_and_snapshot_inside_one_tag_go_to_its_shard() {
        let tag = String::from_utf8(key_on(9).to_vec()).unwrap();
        let (start, end) = (Bytes::from(format!("a/{{{tag}}}/")), Bytes::from(format!("a/{{{tag}}}0")));
        let requests = [
            Request::Query(Box::new(v1::Query { prefix: start.clone(), ..Default::default() })),
            Request::DeleteRange(v1::DeleteRange {
                start: start.clone(),
                end: end.clone(),
                ..Default::default()
            }),
            Request::Moment(v1::Moment { start: start.clone(), end, ..Default::default() }),
            Request::Query(Box::new(v1::Query { start, ..Default::default() })),
        ];
        let shards = |ring: Ring| requests.each_ref().map(|request| shard_for(&ring, 1, request));
        assert_eq!(shards(divided().with_placement(KeyPlacement::HashTag)), [9, 9, 9, 4]);
        assert_eq!(shards(divided()), [4; 4]);
    }
}
