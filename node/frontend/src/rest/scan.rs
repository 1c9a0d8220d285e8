//! `GET /v1/scan`: returns the keys of all shards in order, as a JSON page with a cursor or as a stream of JSON lines.
//!
//! A cursor consists of a format version, a checksum of the range, the scan id, and the last key that was returned. Any
//! node accepts it, at any time. The shards pin their views under the scan id, so that all pages read each shard at the
//! same log index. The views expire after a limited time; the scan then continues from newer state, and the page
//! reports that. A reverse scan pins nothing, and neither does the scan of a snapshot.

use std::rc::Rc;

use base64::Engine as _;
use bytes::Bytes;
use krita_net::http::{BodySender, OutgoingBody, ReaderGone, Response, StatusCode};
use krita_node_base::failure::Failure;
use krita_node_machine::command::step::KeyRange;
use krita_proto::keys::successor;
use krita_proto::routing::{KEY_BYTES_MAX, SCAN_ITEMS_DEFAULT, SCAN_ITEMS_MAX};
use krita_proto::v1;
use krita_runtime::{Runtime, TaskClass};

use super::bodies::kv::Item;
use super::bodies::scan::{CheckedRange, EndLine, ShardVersion, StreamEnd};
use super::error::RestError;
use super::query::{BASE64_URL, Query};
use super::response::{CHUNK_BYTES, JSON, NDJSON, write_line};
use super::{Call, RestResult, bodies, conditions, response, snapshots};
use crate::gateway::Gateway;
use crate::scanning::{Page, PageSize, QueryScanner, ScanIdentity, ScanRange, Scanner};

/// A page ends early at this total size of keys and values. A single item may exceed it.
const PAGE_BYTES_MAX: usize = 1024 * 1024;

/// The first byte of a cursor.
const CURSOR_VERSION: u8 = 2;

/// The regular expression for a cursor, which is the base64url of a format version, a 4-byte checksum, an 8-byte scan
/// id and a key. The version determines the first character and the top two bits of the second.
pub(crate) const CURSOR_PATTERN: &str = "^A[g-v][A-Za-z0-9_-]+$";
pub(crate) const CURSOR_TEXT_MIN: usize = ((1 + 4 + 8 + 1) * 8_usize).div_ceil(6);
const _: () = assert!(CURSOR_VERSION == 2, "the pattern begins with the version");

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Direction {
    Forward,
    Reverse,
}

/// The key range and the direction of a scan.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Range {
    start: Bytes,
    /// The end of the range, exclusive. Empty means unbounded.
    end: Bytes,
    direction: Direction,
    /// Binds a cursor to the query that it came from.
    checksum: [u8; 4],
    /// The scan id from the request's cursor.
    resumed: Option<u64>,
}

impl Range {
    fn of(query: &Query) -> Result<Self, RestError> {
        let (start, end) = query.range()?;
        let mut checksum = crc32fast::Hasher::new();
        for name in ["prefix", "start", "end"] {
            let key = query.key(name)?;
            let length = key.as_ref().map_or(u32::MAX, |key| u32::try_from(key.len()).unwrap_or(u32::MAX));
            checksum.update(&length.to_le_bytes());
            checksum.update(key.as_deref().unwrap_or_default());
        }
        let direction = if query.switch("reverse")? { Direction::Reverse } else { Direction::Forward };
        if direction == Direction::Reverse {
            checksum.update(b"reverse");
        }
        let range =
            Self { start, end, direction, checksum: checksum.finalize().to_le_bytes(), resumed: None };
        match query.text("cursor")? {
            None => Ok(range),
            Some(cursor) => range.continue_at(cursor),
        }
    }

    /// The cursor that resumes the scan after the key `last`.
    fn cursor_after(&self, scan_id: u64, last: &[u8]) -> String {
        let mut bytes = vec![CURSOR_VERSION];
        bytes.extend_from_slice(&self.checksum);
        bytes.extend_from_slice(&scan_id.to_le_bytes());
        bytes.extend_from_slice(last);
        BASE64_URL.encode(bytes)
    }

    fn continue_at(self, cursor: &str) -> Result<Self, RestError> {
        let invalid = || RestError::invalid("invalid cursor: pass a cursor exactly as a scan returned it");
        let bytes = BASE64_URL.decode(cursor).map_err(|_| invalid())?;
        let rest = bytes.strip_prefix(&[CURSOR_VERSION]).ok_or_else(invalid)?;
        let (checksum, rest) = rest.split_first_chunk::<4>().ok_or_else(invalid)?;
        let (scan_id, last) = rest.split_first_chunk::<8>().ok_or_else(invalid)?;
        if last.is_empty() || last.len() > KEY_BYTES_MAX {
            return Err(invalid());
        }
        if *checksum != self.checksum {
            return Err(RestError::invalid(
                "the cursor belongs to a different range: keep the prefix, start, end and reverse of its scan",
            ));
        }
        let resumed = Some(u64::from_le_bytes(*scan_id));
        Ok(match self.direction {
            Direction::Forward => Self { start: successor(last), resumed, ..self },
            Direction::Reverse => Self { end: Bytes::copy_from_slice(last), resumed, ..self },
        })
    }
}

/// The parsed parameters of a scan request.
struct ScanOptions {
    range: Range,
    scan: ScanIdentity,
    keys_only: bool,
    limit: Option<usize>,
}

/// Where the pages come from.
enum PageSource {
    Shards(Box<Scanner>),
    Queries(Box<QueryScanner>),
}

impl PageSource {
    async fn next_page(&mut self, size: PageSize) -> Result<Page, Failure> {
        match self {
            Self::Shards(scanner) => scanner.next_page(size).await,
            Self::Queries(scanner) => scanner.next_page(size).await,
        }
    }

    /// Whether a reverse scan may have returned stale data. A forward scan instead reports staleness per shard, in the
    /// page's `versions`.
    fn is_stale(&self) -> bool {
        matches!(self, Self::Queries(scanner) if scanner.is_stale())
    }
}

/// `GET /v1/scan`.
pub(crate) async fn scan(gateway: &Rc<Gateway>, call: &Call<'_>) -> RestResult {
    let consistency = call.query.consistency()?;
    let form = conditions::negotiate(call.headers, &[JSON, NDJSON])?;
    let limit = call.query.number("limit", 1, SCAN_ITEMS_MAX as u32)?;
    let (mut range, snapshot) = (Range::of(&call.query)?, snapshots::named(gateway, call)?);
    if let Some(snapshot) = &snapshot {
        // Narrow the range to the snapshot's, because the page's `check_range` must cover only what was read.
        let narrowed = snapshot.narrow(&KeyRange { start: range.start.clone(), end: range.end.clone() });
        (range.start, range.end) = (narrowed.start, narrowed.end);
    }
    let options = ScanOptions {
        scan: ScanIdentity {
            id: range.resumed.unwrap_or_else(|| gateway.runtime().random_u64()),
            is_resumed: range.resumed.is_some(),
            // Keep the views pinned for JSON pages, because the client may request the next page at any later time.
            retains_views: form == JSON,
        },
        range,
        keys_only: call.query.switch("keys_only")?,
        limit: limit.map(|limit| limit as usize),
    };
    let scan = ScanRange {
        start: options.range.start.clone(),
        end: options.range.end.clone(),
        keys_only: options.keys_only,
        timeout_ms: call.query.timeout_ms()?,
        consistency,
        scan: options.scan,
        limit: if form == JSON { options.page_size(0).items_max } else { options.limit.unwrap_or(0) },
    };
    let caller = call.caller.clone();
    let reverse = options.range.direction == Direction::Reverse;
    let by_queries = |query: v1::Query| {
        PageSource::Queries(Box::new(QueryScanner::new(
            gateway,
            caller.clone(),
            v1::Query { reverse, ..query },
        )))
    };
    let mut source = match snapshot {
        Some(snapshot) => by_queries(snapshot.bind(scan.into_query())),
        None if reverse => by_queries(scan.into_query()),
        None => PageSource::Shards(Box::new(Scanner::new(gateway, caller.clone(), scan)?)),
    };
    // The first page is read before the response starts, so that a rejected scan gets an error status.
    let first = source.next_page(options.page_size(0)).await?;
    if form == JSON {
        let response = page(gateway.runtime(), &options, &source, &first).await;
        // A page that its size has ended early is not the client's last.
        let is_last = first.items.len() == options.page_size(0).items_max
            && conditions::prefers(call.headers, "last-page");
        if let (PageSource::Shards(scanner), true) = (source, is_last || !first.more) {
            scanner.release();
        }
        return Ok(response);
    }
    let (sender, body) = OutgoingBody::channel();
    let streaming = stream(gateway.clone(), source, options, first, sender);
    gateway.runtime().spawn(TaskClass::Foreground, "rest-scan", streaming);
    Ok(response::with_body(StatusCode::OK, NDJSON, body))
}

impl ScanOptions {
    /// The limits of the next page, after `sent` items have been sent.
    fn page_size(&self, sent: usize) -> PageSize {
        let left = self.limit.map_or(SCAN_ITEMS_DEFAULT, |limit| limit.saturating_sub(sent));
        PageSize { items_max: left, bytes_max: PAGE_BYTES_MAX }
    }
}

fn item_body(item: &v1::ScanItem, keys_only: bool) -> Item<'_> {
    Item::new(&item.key, (!keys_only).then_some(&item.value[..]), item.version).with_deadline(item.deadline)
}

/// The page as JSON.
async fn page(
    runtime: &Runtime,
    options: &ScanOptions,
    source: &PageSource,
    page: &Page,
) -> Response<OutgoingBody> {
    let ScanOptions { range, scan, keys_only, .. } = options;
    let last = page.items.last().filter(|_| page.more);
    let check_range =
        (range.direction == Direction::Forward).then(|| page.check_range(&range.start, &range.end));
    let envelope = bodies::scan::Page {
        items: Vec::new(),
        cursor: last.map(|last| range.cursor_after(scan.id, &last.key)),
        versions: page.versions.iter().map(ShardVersion::from_wire).collect(),
        check_range: check_range.as_ref().map(CheckedRange::from_wire),
        stale: source.is_stale(),
    };
    response::page(runtime, &envelope, page.items.iter().map(|item| item_body(item, *keys_only))).await
}

/// Sends each item as a line, followed by an end line. A client can tell from a missing end line that the stream was
/// interrupted.
async fn stream(
    gateway: Rc<Gateway>,
    mut source: PageSource,
    options: ScanOptions,
    first: Page,
    mut sender: BodySender,
) {
    let mut page = first;
    let mut sent: usize = 0;
    let mut last = None;
    let mut versions = Vec::new();
    let (cursor, error) = loop {
        if send_items(&page, options.keys_only, &mut sender).await.is_err() {
            return;
        }
        sent += page.items.len();
        versions.extend(page.versions.iter().map(ShardVersion::from_wire));
        last = page.items.pop().map(|item| item.key).or(last);
        let cursor = last.as_ref().map(|last| options.range.cursor_after(options.scan.id, last));
        if !page.more {
            break (None, None);
        }
        if options.limit.is_some_and(|limit| sent >= limit) {
            break (cursor, None);
        }
        gateway.runtime().pause().await;
        page = match source.next_page(options.page_size(sent)).await {
            Ok(page) => page,
            Err(failure) => break (cursor, Some(RestError::from(failure).detail())),
        };
    };
    let mut line = Vec::new();
    let end = StreamEnd { items: sent, cursor, versions, stale: source.is_stale(), error };
    write_line(&mut line, &EndLine { end });
    if sender.send(Bytes::from(line)).await.is_ok() {
        sender.finish(None);
    }
}

async fn send_items(page: &Page, keys_only: bool, sender: &mut BodySender) -> Result<(), ReaderGone> {
    let mut chunk = Vec::new();
    for item in &page.items {
        write_line(&mut chunk, &item_body(item, keys_only));
        if chunk.len() >= CHUNK_BYTES {
            sender.send(Bytes::from(std::mem::take(&mut chunk))).await?;
        }
    }
    sender.send(Bytes::from(chunk)).await
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::rest::routes::{Endpoint, operation_of};

    fn range(query: &str) -> Result<Range, RestError> {
        Range::of(&Query::parse(Some(query), operation_of(Endpoint::Scan)).unwrap())
    }

    #[test]
    fn prefix_parameter_is_converted_to_range_bounds() {
        let bounds = |query: &str| range(query).map(|range| (range.start, range.end)).unwrap();
        assert_eq!(bounds("prefix=ab"), (Bytes::from("ab"), Bytes::from("ac")));
        assert_eq!(bounds("prefix=a%FF%FF"), (Bytes::from_static(b"a\xff\xff"), Bytes::from("b")));
        assert_eq!(bounds("prefix=%FF"), (Bytes::from_static(b"\xff"), Bytes::new()));
        assert_eq!(bounds("prefix="), (Bytes::new(), Bytes::new()));
        assert_eq!(bounds("start=a&end=b"), (Bytes::from("a"), Bytes::from("b")));
        assert_eq!(bounds("prefix=ab&start=a&end=abc"), (Bytes::from("ab"), Bytes::from("abc")));
        assert_eq!(bounds("prefix=ab&start=abc&end=b"), (Bytes::from("abc"), Bytes::from("ac")));
        assert!(range(&format!("start={}", "a".repeat(KEY_BYTES_MAX + 2))).is_err());
    }

    #[test]
    fn cursors_match_the_documented_pattern() {
        let unbounded = range("").unwrap();
        let cursor = |checksum, last: &[u8]| {
            Range { checksum: [checksum; 4], ..unbounded.clone() }.cursor_after(u64::MAX, last)
        };
        let second: BTreeSet<char> =
            (0..=u8::MAX).filter_map(|checksum| cursor(checksum, b"a").chars().nth(1)).collect();
        let (first, last) = (second.first().unwrap(), second.last().unwrap());
        assert_eq!(CURSOR_PATTERN, format!("^A[{first}-{last}][A-Za-z0-9_-]+$"));
        assert_eq!(cursor(0, b"a").len(), CURSOR_TEXT_MIN);
        assert!(cursor(u8::MAX, &[u8::MAX; KEY_BYTES_MAX]).starts_with('A'));
    }

    #[test]
    fn cursor_is_valid_only_for_its_range() {
        let cursor = range("prefix=ab").unwrap().cursor_after(7, b"abc");
        let resumed = range(&format!("prefix=ab&cursor={cursor}")).unwrap();
        assert_eq!((&resumed.start[..], resumed.resumed), (&b"abc\0"[..], Some(7)));
        let elsewhere = range(&format!("prefix=ac&cursor={cursor}")).unwrap_err();
        assert!(elsewhere.failure.message.contains("different range"));
        assert!(range(&format!("start=ab&cursor={cursor}")).is_err());
        for bad in ["", "A", "AQ", "AQAAAAA", "%FF", "!", "AgAAAABh"] {
            assert!(range(&format!("prefix=ab&cursor={bad}")).is_err(), "{bad}");
        }
    }
}
