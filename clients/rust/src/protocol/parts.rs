//! Reads by hash range: the per-shard views of a snapshot, and the joining of pages when a range spans several shards.

use krita_proto::error::ErrorCode;
use krita_proto::ring::{HashRange, slice_at};
use krita_proto::v1;

use crate::error::{Error, Result};

/// One shard's view in a snapshot. Its hash range does not change if shards split or merge later.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct SnapshotPart {
    /// The shard's number.
    pub shard: u32,
    /// The range that the shard owned. In the snapshot of a range inside a hash tag, it is that tag's position.
    pub hash_range: HashRange,
    /// A write to the range is in the snapshot if and only if its version is at most this.
    pub version: u64,
    /// True if the shard was unavailable, so that the range cannot be read.
    pub is_missing: bool,
    /// The node that pins the view.
    holder: u32,
}

/// The views of one snapshot.
#[derive(Clone, Debug)]
pub struct SnapshotViews {
    scan_id: u64,
    slice_count: u32,
    /// The views in ring order. They cover exactly the ring, or one position.
    parts: Vec<SnapshotPart>,
}

impl SnapshotViews {
    /// Decodes the response to a snapshot request. Returns `None` unless its views cover exactly the ring, or one
    /// position.
    pub fn new(reply: &v1::MomentReply) -> Option<Self> {
        let slice_count = u32::try_from(reply.applied_index.len()).ok().filter(|count| *count > 0)?;
        let of_slice = |(shard, version): (u32, &u64)| SnapshotPart {
            shard,
            hash_range: HashRange::of_slice(shard, slice_count),
            version: *version,
            is_missing: false,
            holder: reply.held_by.get(shard as usize - 1).copied().unwrap_or(0),
        };
        let of_wire = |part: &v1::SnapshotPart| {
            let hash_range = HashRange::from_wire(part.hash_range.as_ref()?)?;
            let (shard, version, holder) = (part.shard_number, part.applied_index, part.held_by);
            Some(SnapshotPart { shard, hash_range, version, is_missing: holder == 0, holder })
        };
        let parts: Vec<SnapshotPart> = match reply.parts.is_empty() {
            true => (1..).zip(&reply.applied_index).map(of_slice).collect(),
            false => reply.parts.iter().map(of_wire).collect::<Option<_>>()?,
        };
        let is_exact = covers_ring(parts.iter().map(|part| part.hash_range))
            || matches!(&parts[..], [only] if only.hash_range.width() == 1);
        is_exact.then_some(Self { scan_id: reply.scan_id, slice_count, parts })
    }

    /// The number of slices.
    pub fn slice_count(&self) -> u32 {
        self.slice_count
    }

    /// The views, in the order of the ring.
    pub fn parts(&self) -> &[SnapshotPart] {
        &self.parts
    }

    /// Returns the views that overlap `range`, each cut to that range.
    pub fn parts_in(&self, range: HashRange) -> impl Iterator<Item = SnapshotPart> + '_ {
        let first = self.parts.partition_point(|part| part.hash_range.last() < range.first());
        let cut = move |part: &SnapshotPart| {
            Some(SnapshotPart { hash_range: part.hash_range.intersection(range)?, ..*part })
        };
        self.parts[first..].iter().map_while(cut)
    }

    /// Checks that a hash range can be read.
    ///
    /// # Errors
    /// [`Error::SnapshotEnded`] if the range overlaps a missing part.
    pub fn check_readable(&self, range: HashRange) -> Result<()> {
        let Some(SnapshotPart { shard, .. }) = self.parts_in(range).find(|part| part.is_missing) else {
            return Ok(());
        };
        let message = format!(
            "cannot read the keys of shard {shard}: it was unavailable when the snapshot was taken; take a new snapshot"
        );
        Err(Error::new(ErrorCode::SnapshotEnded, message))
    }

    /// Returns the requests that release the views.
    pub fn releases(&self) -> Vec<v1::Scan> {
        self.to_each(&v1::Scan { release: true, ..v1::Scan::default() })
    }

    /// Returns a copy of the request for each view that is not missing.
    pub fn to_each(&self, request: &v1::Scan) -> Vec<v1::Scan> {
        let pinned = self.parts.iter().filter(|part| !part.is_missing);
        pinned.flat_map(|part| self.requests(part.hash_range, request)).collect()
    }

    /// Returns a copy of the request `page` for each view that overlaps `range`. Combine the responses with
    /// [`join_pages`]. The request for a missing part fails on the server; [`Self::check_readable`] fails sooner.
    pub fn requests(&self, range: HashRange, page: &v1::Scan) -> Vec<v1::Scan> {
        let request = |part: SnapshotPart| v1::Scan {
            scan_id: self.scan_id,
            applied_index: part.version,
            of_moment: true,
            held_by: part.holder,
            ..page_in(part.hash_range, self.slice_count, page)
        };
        self.parts_in(range).map(request).collect()
    }
}

/// Returns a copy of the request `page`, restricted to a hash range that a single shard must own.
pub fn page_in(range: HashRange, slice_count: u32, page: &v1::Scan) -> v1::Scan {
    v1::Scan {
        shard: slice_at(range.first(), slice_count),
        hash_range: Some(range.to_wire()),
        ..page.clone()
    }
}

/// Combines pages that cover disjoint hash ranges and start at the same key. The result stops at the lowest key at
/// which an unfinished page ends, because the keys that follow in that page's hash range are not known yet.
pub fn join_pages(mut pages: Vec<v1::ScanReply>) -> v1::ScanReply {
    if pages.len() == 1 {
        return pages.remove(0);
    }
    let unfinished = pages.iter().filter(|page| page.more);
    let limit = unfinished.map(|page| page.items.last().map(|last| last.key.clone())).min();
    let mut joined = v1::ScanReply { more: limit.is_some(), ..v1::ScanReply::default() };
    for page in pages {
        joined.applied_index = joined.applied_index.max(page.applied_index);
        joined.stale |= page.stale;
        joined.items.extend(page.items);
    }
    if let Some(limit) = limit {
        joined.items.retain(|item| Some(&item.key) <= limit.as_ref());
    }
    joined.items.sort_by(|one, other| one.key.cmp(&other.key));
    joined
}

/// Whether the ranges follow each other from the first position of the ring to the last.
pub(crate) fn covers_ring(mut ranges: impl Iterator<Item = HashRange>) -> bool {
    let append = |covered: HashRange, next: HashRange| covered.join(next).filter(|_| covered < next);
    ranges.next().and_then(|first| ranges.try_fold(first, append)) == Some(HashRange::ALL)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(keys: &str, more: bool) -> v1::ScanReply {
        let item = |key: u8| v1::ScanItem { key: vec![key].into(), ..Default::default() };
        v1::ScanReply { items: keys.bytes().map(item).collect(), more, ..Default::default() }
    }

    fn snapshot(parts: &[(u64, u64, u64)]) -> Option<SnapshotViews> {
        let part = |&(first, last, applied_index): &(u64, u64, u64)| v1::SnapshotPart {
            hash_range: Some(v1::HashRange { first, last }),
            applied_index,
            // A view with version 0 stands for a missing one.
            held_by: u32::from(applied_index != 0),
            shard_number: 4,
        };
        let parts = parts.iter().map(part).collect();
        SnapshotViews::new(&v1::MomentReply { applied_index: vec![1, 2], parts, ..Default::default() })
    }

    #[test]
    fn joined_page_ends_with_the_first_unfinished_page() {
        let keys = |pages: Vec<v1::ScanReply>| {
            let joined = join_pages(pages);
            (joined.items.iter().map(|item| char::from(item.key[0])).collect::<String>(), joined.more)
        };
        assert_eq!(
            keys(vec![page("bdz", true), page("ace", true), page("b", false)]),
            ("abbcde".into(), true)
        );
        assert_eq!(keys(vec![page("bz", false), page("a", false)]), ("abz".into(), false));
        assert_eq!(keys(vec![page("b", false), page("", true)]), (String::new(), true));
    }

    #[test]
    fn snapshot_views_must_cover_the_whole_hash_ring() {
        assert!(snapshot(&[]).is_some() && snapshot(&[(0, 9, 1), (10, u64::MAX, 1)]).is_some());
        assert!(snapshot(&[(0, 8, 1), (10, u64::MAX, 1)]).is_none());
        assert!(snapshot(&[(10, u64::MAX, 1), (0, 9, 1)]).is_none());
        assert!(snapshot(&[(0, 9, 1)]).is_none());
    }

    #[test]
    fn snapshot_of_one_position_has_no_view_of_any_other() {
        let views = snapshot(&[(9, 9, 7)]).unwrap();
        let requests = |range| views.requests(range, &v1::Scan::default()).len();
        assert_eq!(
            [HashRange::ALL, HashRange::at(9), HashRange::at(8), HashRange::at(10)].map(requests),
            [1, 1, 0, 0]
        );
    }

    #[test]
    fn only_a_range_that_overlaps_a_missing_part_is_unreadable() {
        let views = snapshot(&[(0, 9, 0), (10, u64::MAX, 8)]).unwrap();
        assert!(views.check_readable(HashRange::at(10)).is_ok());
        for range in [HashRange::at(9), HashRange::ALL] {
            let error = views.check_readable(range).unwrap_err();
            assert!(
                error.code() == ErrorCode::SnapshotEnded && error.to_string().contains("shard 4"),
                "{error}"
            );
        }
        assert_eq!(views.releases().iter().map(|scan| scan.applied_index).collect::<Vec<_>>(), [8]);
    }

    #[test]
    fn slice_shared_by_shards_is_read_from_the_view_of_each_shard() {
        let views = snapshot(&[(0, 9, 7), (10, u64::MAX, 8)]).unwrap();
        let read = |slice| {
            let requests = views.requests(HashRange::of_slice(slice, 2), &v1::Scan::default());
            requests.iter().map(|scan| (scan.shard, scan.applied_index)).collect::<Vec<_>>()
        };
        assert_eq!((read(1), read(2)), (vec![(1, 7), (1, 8)], vec![(2, 8)]));
    }
}
