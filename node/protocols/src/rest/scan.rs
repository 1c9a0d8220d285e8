//! `GET /v1/scan`: returns the keys of all shards in order, as a JSON page with a cursor or as a stream of JSON lines.
//! A cursor is the base64url of a [`cursor`] of the scanner.

use std::rc::Rc;

use base64::Engine as _;
use bytes::Bytes;
use krita_net::http::{BodySender, OutgoingBody, ReaderGone, StatusCode};
use krita_node_service::gateway::Gateway;
use krita_node_service::scanning::cursor::{self, RangeChecksum};
use krita_node_service::scanning::{self, Delivery, Page, Scan, Scanner};
use krita_proto::keys::successor;
use krita_proto::routing::{SCAN_ITEMS_DEFAULT, SCAN_ITEMS_MAX};
use krita_proto::v1;
use krita_runtime::TaskClass;

use super::bodies::kv::Item;
use super::bodies::scan::{CheckedRange, EndLine, ShardVersion, StreamEnd};
use super::error::RestError;
use super::query::{BASE64_URL, Query};
use super::response::{CHUNK_BYTES, JSON, NDJSON, write_line};
use super::{Call, RestResult, bodies, conditions, response, snapshots};

/// The key range and the direction of a scan.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Range {
    start: Bytes,
    /// The end of the range, exclusive. Empty means unbounded.
    end: Bytes,
    reverse: bool,
    checksum: RangeChecksum,
}

impl Range {
    /// The part of the request's range that follows its cursor.
    fn of(query: &Query) -> Result<Self, RestError> {
        let ((mut start, mut end), reverse) = (query.range()?, query.switch("reverse")?);
        let mut checksum = crc32fast::Hasher::new();
        for name in ["prefix", "start", "end"] {
            let key = query.key(name)?;
            let length = key.as_ref().map_or(u32::MAX, |key| u32::try_from(key.len()).unwrap_or(u32::MAX));
            checksum.update(&length.to_le_bytes());
            checksum.update(key.as_deref().unwrap_or_default());
        }
        if reverse {
            checksum.update(b"reverse");
        }
        let checksum = RangeChecksum(checksum.finalize().to_le_bytes());
        if let Some(text) = query.text("cursor")? {
            let bytes = BASE64_URL.decode(text).map_err(|_| cursor::invalid())?;
            let last = checksum.last_key(&bytes)?;
            match reverse {
                false => start = successor(last),
                true => end = Bytes::copy_from_slice(last),
            }
        }
        Ok(Self { start, end, reverse, checksum })
    }
}

/// The cursor that resumes the scan after `page`, unless the range ends there.
fn cursor_after(checksum: RangeChecksum, page: &Page) -> Option<String> {
    page.resumes_after().map(|last| BASE64_URL.encode(checksum.cursor_after(last)))
}

/// `GET /v1/scan`.
pub(crate) async fn scan(call: &Call<'_>) -> RestResult {
    let (consistency, timeout_ms) = (call.query.consistency()? as i32, call.query.timeout_ms()?);
    let (delivery, limit_default) = match conditions::negotiate(call.headers, &[JSON, NDJSON])? {
        JSON => (Delivery::Page, SCAN_ITEMS_DEFAULT),
        _ => (Delivery::Stream, usize::MAX),
    };
    let limit = call.query.number("limit", 1, SCAN_ITEMS_MAX)?.unwrap_or(limit_default);
    let (keys_only, is_resumed) = (call.query.switch("keys_only")?, call.query.bytes("cursor").is_some());
    let Range { start, end, reverse, checksum } = Range::of(&call.query)?;
    let output = scanning::output(keys_only);
    let query = v1::Query { start, end, reverse, output, consistency, timeout_ms, ..Default::default() };
    let query = snapshots::bind(call, query)?;
    // A snapshot may have narrowed the range, and the page's `check_range` must cover only what was read.
    let (start, end) = (query.start.clone(), query.end.clone());
    let scan = Scan { query, is_resumed, limit, delivery };
    let mut scanner = Box::new(Scanner::new(call.gateway, call.caller.clone(), scan)?);
    // The first page is read before the response starts, so that a rejected scan gets an error status.
    let first = scanner.next_page().await?;
    if delivery == Delivery::Stream {
        let (sender, body) = OutgoingBody::channel();
        let streaming = stream(call.gateway.clone(), scanner, checksum, keys_only, first, sender);
        call.gateway.runtime().spawn(TaskClass::Foreground, "rest-scan", streaming);
        return Ok(response::with_body(StatusCode::OK, NDJSON, body));
    }
    let envelope = bodies::scan::Page {
        items: Vec::new(),
        cursor: cursor_after(checksum, &first),
        versions: vec![ShardVersion::from_wire(scanner.version())],
        check_range: (!reverse).then(|| CheckedRange::from_wire(&first.check_range(&start, &end))),
        stale: scanner.version().stale,
        snapshot: scanner.hand_over()?,
    };
    let items = first.items.iter().map(|item| item_body(item, keys_only));
    Ok(response::page(call.gateway.runtime(), &envelope, items).await)
}

fn item_body(item: &v1::ScanItem, keys_only: bool) -> Item<'_> {
    Item::new(&item.key, (!keys_only).then_some(&item.value[..]), item.version).with_deadline(item.deadline)
}

/// Sends each item as a line, followed by an end line. A client can tell from a missing end line that the stream was
/// interrupted.
async fn stream(
    gateway: Rc<Gateway>,
    mut scanner: Box<Scanner>,
    checksum: RangeChecksum,
    keys_only: bool,
    mut page: Page,
    mut sender: BodySender,
) {
    let mut items = 0;
    let (cursor, outcome) = loop {
        if send_items(&page, keys_only, &mut sender).await.is_err() {
            return;
        }
        items += page.items.len();
        let cursor = cursor_after(checksum, &page);
        if !page.more || scanner.is_at_limit() {
            break (cursor, scanner.hand_over());
        }
        // The page counts against the memory budget, which admits the next one.
        drop(page);
        gateway.runtime().pause().await;
        page = match scanner.next_page().await {
            Ok(page) => page,
            Err(failure) => break (cursor, Err(failure)),
        };
    };
    let (snapshot, error) = match outcome {
        Ok(snapshot) => (snapshot, None),
        Err(failure) => (None, Some(RestError::from(failure).detail())),
    };
    let (versions, stale) = (vec![ShardVersion::from_wire(scanner.version())], scanner.version().stale);
    let mut line = Vec::new();
    write_line(&mut line, &EndLine { end: StreamEnd { items, cursor, versions, stale, snapshot, error } });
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

    use krita_proto::routing::KEY_BYTES_MAX;

    use super::*;
    use crate::rest::range_routes::{CURSOR_PATTERN, CURSOR_TEXT_MIN};
    use crate::rest::route_table::operation_of;

    fn range(query: &str) -> Result<Range, RestError> {
        Range::of(&Query::parse(Some(query), operation_of("scan")).unwrap())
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
        let cursor =
            |checksum, last: &[u8]| BASE64_URL.encode(RangeChecksum([checksum; 4]).cursor_after(last));
        let second: BTreeSet<char> =
            (0..=u8::MAX).filter_map(|checksum| cursor(checksum, b"a").chars().nth(1)).collect();
        let (first, last) = (second.first().unwrap(), second.last().unwrap());
        assert_eq!(CURSOR_PATTERN, format!("^A[{first}-{last}][A-Za-z0-9_-]+$"));
        assert_eq!(cursor(0, b"a").len(), CURSOR_TEXT_MIN);
        assert!(cursor(u8::MAX, &[u8::MAX; KEY_BYTES_MAX]).starts_with('A'));
    }

    #[test]
    fn cursor_is_valid_only_for_its_range() {
        let mut bytes = range("prefix=ab").unwrap().checksum.cursor_after(b"abc");
        bytes[5] = 7; // A node of 0.4.0 has the ID of its views here.
        let cursor = BASE64_URL.encode(bytes);
        let resumed = range(&format!("prefix=ab&cursor={cursor}")).unwrap();
        assert_eq!(&resumed.start[..], b"abc\0");
        let elsewhere = range(&format!("prefix=ac&cursor={cursor}")).unwrap_err();
        assert!(elsewhere.failure.message.contains("different range"));
        assert!(range(&format!("start=ab&cursor={cursor}")).is_err());
        for bad in ["", "A", "AQ", "AQAAAAA", "%FF", "!", "AgAAAABh"] {
            assert!(range(&format!("prefix=ab&cursor={bad}")).is_err(), "{bad}");
        }
    }
}
