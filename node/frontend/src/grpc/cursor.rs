//! The range of a gRPC scan, and the cursor that resumes it.
//!
//! A cursor consists of a format version, a checksum of the range, the scan id, and the last key that was returned. Any
//! node accepts it, at any time. The shards pin their views under the scan id for a limited time; after that, the scan
//! continues from newer state.

use bytes::{BufMut as _, Bytes, BytesMut};
use krita_node_base::failure::Failure;
use krita_proto::keys::{prefix_end, successor};
use krita_proto::routing::KEY_BYTES_MAX;
use krita_proto::v1;

use crate::scanning::{ScanIdentity, ScanRange};

/// The first byte of a cursor.
const VERSION: u8 = 2;

/// A checksum of a scan's bounds, which binds a cursor to its range.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct RangeChecksum([u8; 4]);

impl RangeChecksum {
    fn of(scan: &v1::KeyScan) -> Self {
        let mut checksum = crc32fast::Hasher::new();
        for bound in [&scan.start, &scan.end, &scan.prefix] {
            checksum.update(&(bound.len() as u64).to_le_bytes());
            checksum.update(bound);
        }
        Self(checksum.finalize().to_le_bytes())
    }

    /// The cursor that resumes the scan after the key `last`.
    pub(super) fn cursor_after(self, scan_id: u64, last: &[u8]) -> Bytes {
        let mut cursor = BytesMut::with_capacity(1 + self.0.len() + 8 + last.len());
        cursor.put_u8(VERSION);
        cursor.extend_from_slice(&self.0);
        cursor.put_u64_le(scan_id);
        cursor.extend_from_slice(last);
        cursor.freeze()
    }
}

/// Returns the range to scan, and the checksum for its cursors. A scan without a cursor gets the id `new_id`.
pub(super) fn range(scan: &v1::KeyScan, new_id: u64) -> Result<(ScanRange, RangeChecksum), Failure> {
    for bound in [&scan.start, &scan.end, &scan.prefix] {
        if bound.len() > KEY_BYTES_MAX + 1 {
            return Err(Failure::invalid("a scan bound is longer than the maximum key length"));
        }
    }
    let checksum = RangeChecksum::of(scan);
    let mut start = scan.start.clone().max(scan.prefix.clone());
    let prefix_end = prefix_end(&scan.prefix);
    let end = match (scan.end.is_empty(), prefix_end.is_empty()) {
        (true, _) => prefix_end,
        (false, true) => scan.end.clone(),
        (false, false) => scan.end.clone().min(prefix_end),
    };
    // A stream without a limit runs to the end, so a shard can unpin its view once it has returned all its keys. If the
    // stream is interrupted, it resumes on newer views of those shards.
    let mut name = ScanIdentity { id: new_id, is_resumed: false, retains_views: scan.limit > 0 };
    if !scan.cursor.is_empty() {
        let (scan_id, last) = parse(&scan.cursor, checksum)?;
        start = start.max(successor(last));
        name = ScanIdentity { id: scan_id, is_resumed: true, ..name };
    }
    let consistency = v1::Consistency::try_from(scan.consistency)
        .map_err(|_| Failure::invalid("the consistency level is not supported by this node"))?;
    let (keys_only, timeout_ms) = (scan.keys_only, scan.timeout_ms);
    let limit = usize::try_from(scan.limit).unwrap_or(usize::MAX);
    Ok((ScanRange { start, end, keys_only, timeout_ms, consistency, scan: name, limit }, checksum))
}

fn parse(cursor: &[u8], checksum: RangeChecksum) -> Result<(u64, &[u8]), Failure> {
    let invalid = || Failure::invalid("invalid cursor: pass a cursor exactly as a scan returned it");
    let rest = cursor.strip_prefix(&[VERSION]).ok_or_else(invalid)?;
    let (theirs, rest) = rest.split_first_chunk::<4>().ok_or_else(invalid)?;
    let (scan_id, last) = rest.split_first_chunk::<8>().ok_or_else(invalid)?;
    if last.is_empty() || last.len() > KEY_BYTES_MAX {
        return Err(invalid());
    }
    if *theirs != checksum.0 {
        return Err(Failure::invalid(
            "the cursor belongs to a different range: use the start, end and prefix of the scan that returned it",
        ));
    }
    Ok((u64::from_le_bytes(*scan_id), last))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bounds(start: &'static str, end: &'static str, prefix: &'static str) -> (Bytes, Bytes) {
        let scan =
            v1::KeyScan { start: start.into(), end: end.into(), prefix: prefix.into(), ..Default::default() };
        let (range, _) = range(&scan, 0).unwrap();
        (range.start, range.end)
    }

    #[test]
    fn scan_range_is_the_intersection_of_the_prefix_and_the_bounds() {
        assert_eq!(bounds("", "", ""), ("".into(), "".into()));
        assert_eq!(bounds("", "", "ab"), ("ab".into(), "ac".into()));
        assert_eq!(bounds("abc", "", "ab"), ("abc".into(), "ac".into()));
        assert_eq!(bounds("a", "abx", "ab"), ("ab".into(), "abx".into()));
        assert_eq!(bounds("a", "b", "ab"), ("ab".into(), "ac".into()));
    }

    #[test]
    fn cursor_is_valid_only_for_its_range() {
        let scan = v1::KeyScan { prefix: "ab".into(), ..Default::default() };
        let (_, checksum) = range(&scan, 0).unwrap();
        let cursor = checksum.cursor_after(9, b"abc");
        let again = v1::KeyScan { cursor: cursor.clone(), keys_only: true, ..scan.clone() };
        let resumed = range(&again, 4).unwrap().0;
        assert_eq!(resumed.start, b"abc\0"[..]);
        assert_eq!(resumed.scan, ScanIdentity { id: 9, is_resumed: true, retains_views: false });
        assert!(range(&v1::KeyScan { prefix: "ac".into(), ..again }, 0).is_err());
        for length in 1..cursor.len() {
            let cut = v1::KeyScan { cursor: cursor.slice(..length), ..scan.clone() };
            assert!(range(&cut, 0).is_err() || length > 13, "{length}");
        }
        let foreign = v1::KeyScan { cursor: "\u{2}000000000000key".into(), ..scan };
        assert!(range(&foreign, 0).is_err());
    }
}
