//! Turns the request of a gRPC scan, with its cursor, into the range that remains.

use krita_node_failure::Failure;
use krita_node_machine::command::step::KeyRange;
use krita_node_request::range::query::key_range;
use krita_node_service::scanning::cursor::RangeChecksum;
use krita_node_service::scanning::{self, Delivery, Scan};
use krita_proto::keys::successor;
use krita_proto::v1;

/// Returns the scan to run, and the checksum for its cursors.
pub(super) fn remaining(scan: &v1::KeyScan) -> Result<(Scan, RangeChecksum), Failure> {
    let KeyRange { mut start, end } = key_range(&scan.start, &scan.end, &scan.prefix)?;
    let mut checksum = crc32fast::Hasher::new();
    for bound in [&scan.start, &scan.end, &scan.prefix] {
        checksum.update(&(bound.len() as u64).to_le_bytes());
        checksum.update(bound);
    }
    let (checksum, is_resumed) = (RangeChecksum(checksum.finalize().to_le_bytes()), !scan.cursor.is_empty());
    if is_resumed {
        start = start.max(successor(checksum.last_key(&scan.cursor)?));
    }
    let v1::KeyScan { consistency, timeout_ms, .. } = *scan;
    let output = scanning::output(scan.keys_only);
    let query = v1::Query { start, end, output, consistency, timeout_ms, ..Default::default() };
    let limit = usize::try_from(scan.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
    Ok((Scan { query, is_resumed, limit, delivery: Delivery::Stream }, checksum))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn bounds(start: &'static str, end: &'static str, prefix: &'static str) -> (Bytes, Bytes) {
        let scan =
            v1::KeyScan { start: start.into(), end: end.into(), prefix: prefix.into(), ..Default::default() };
        let query = remaining(&scan).unwrap().0.query;
        (query.start, query.end)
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
        let (_, checksum) = remaining(&scan).unwrap();
        let cursor = Bytes::from(checksum.cursor_after(b"abc"));
        let again = v1::KeyScan { cursor: cursor.clone(), keys_only: true, ..scan.clone() };
        let resumed = remaining(&again).unwrap().0;
        assert_eq!(resumed.query.start, b"abc\0"[..]);
        assert!(resumed.is_resumed);
        assert!(remaining(&v1::KeyScan { prefix: "ac".into(), ..again }).is_err());
        for length in 1..cursor.len() {
            let cut = v1::KeyScan { cursor: cursor.slice(..length), ..scan.clone() };
            assert!(remaining(&cut).is_err() || length > 13, "{length}");
        }
        let foreign = v1::KeyScan { cursor: "\u{2}000000000000key".into(), ..scan };
        assert!(remaining(&foreign).is_err());
    }
}
