//! The clients that query the documents, through the client library's pager.
//!
//! On a snapshot, they check that four reads agree: the query with an index, the query without one, its count, and a
//! filtered scan.

use std::rc::Rc;

use bytes::Bytes;
use krita_proto::keys::{prefix_end, successor};
use krita_proto::v1;
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::{Request, Response};
use kritaclient::protocol::query::Pager;
use kritaclient::{Direction, Error, Query, Record};

use super::history::{Found, History, Item, Read};
use super::model::{Document, Field, PREFIX, Selection};
use crate::scenario::Phase;
use crate::scenario::client::Client;

pub(super) const CLIENTS: usize = 2;

/// The timeout of one page. It is short, because a query that is ordered by an index waits until that index is built.
const PAGE_TIMEOUT_MS: u64 = 1_500;

pub(super) async fn work(history: Rc<History>, mut client: Client) {
    while client.phase() < Phase::Quiet {
        let selection = Selection::draw(client.random());
        // A read that fails has nothing to check.
        let _ = match client.random().below(10) {
            0 | 1 => compare_on_snapshot(&history, &mut client, selection).await,
            2 | 3 => count(&history, &mut client, selection).await,
            _ => query(&history, &mut client, selection).await,
        };
        client.pause(0, 300).await;
    }
}

/// Reads all documents once in each sort order. Every index must be ready.
pub(super) async fn read_final_state(history: Rc<History>, mut client: Client) {
    for order_by in Field::ALL.map(Some).into_iter().chain([None]) {
        while query(&history, &mut client, Selection::all(order_by)).await.is_none() {
            client.pause(100, 200).await;
        }
    }
}

/// Sends a query's requests until its end, and returns the items. `None` if a request fails.
pub(super) async fn read_pages(client: &mut Client, pager: &mut Pager) -> Option<Vec<(Bytes, Record)>> {
    let (mut items, mut pages) = (Vec::new(), 0);
    while let Some(request) = pager.request().expect("the filter is valid") {
        let (shard, needs_index) =
            (any_shard(client), request.order_by.is_some() || !request.index.is_empty());
        let request = Request::Query(Box::new(request));
        let page = match client.worker.lane.run_within(CallKind::Read, shard, request, PAGE_TIMEOUT_MS).await
        {
            Ok(Response::Query(reply)) => pager.received(*reply),
            Ok(other) => panic!("unexpected response to a query: {other:?}"),
            // The index that the query names or is ordered by does not currently exist.
            Err(Error::InvalidRequest(_)) if needs_index => return None,
            Err(error) => Err(error),
        };
        items.extend(page.map_err(|error| client.classify(&error)).ok()?.items);
        pages += 1;
    }
    client.count(if pager.explanation().index.is_some() { "queries by index" } else { "queries by scan" });
    client.add("queries of several pages", u64::from(pages > 1));
    Some(items)
}

async fn query(history: &History, client: &mut Client, selection: Selection) -> Option<()> {
    let began = client.now();
    let mut pager = Pager::looping(paged(client, &selection));
    let items = read_items(client, &mut pager).await?;
    client.add("queries on elements", u64::from(selection.has_elements()));
    client.add("ordered queries", u64::from(selection.order_by.is_some()));
    history.record_read(Read { selection, began, ended: client.now(), found: Found::Items(items) });
    Some(())
}

async fn count(history: &History, client: &mut Client, selection: Selection) -> Option<()> {
    let (mut pager, began) = (Pager::counting(selection.to_query()), client.now());
    read_pages(client, &mut pager).await?;
    history.record_read(Read { selection, began, ended: client.now(), found: Found::Count(pager.count()) });
    Some(())
}

async fn compare_on_snapshot(history: &History, client: &mut Client, selection: Selection) -> Option<()> {
    let (shard, began) = (any_shard(client), client.now());
    let (start, end) = (Bytes::from(PREFIX), prefix_end(PREFIX.as_bytes()));
    let request = Request::Moment(v1::Moment { shard, start, end, ..v1::Moment::default() });
    let (response, ended) = (client.read(shard, request).await, client.now());
    let Response::Moment(snapshot) = response.ok()? else {
        panic!("unexpected response to a snapshot request");
    };
    // Sometimes pause, so that keys expire, stale entries are removed, and indexes are built and dropped in between.
    if client.random().chance(0.3) {
        client.pause(0, 1_500).await;
    }
    let items = compare(client, &selection, &snapshot).await;
    for shard in 1..=client.world.shard_count {
        let release = v1::Scan { shard, scan_id: snapshot.scan_id, release: true, ..v1::Scan::default() };
        // If the release fails, the view expires.
        let _ = client.worker.lane.run_within(CallKind::Read, shard, Request::Scan(release), 200).await;
    }
    history.record_read(Read { selection, began, ended, found: Found::Items(items?) });
    Some(())
}

/// Reads a query's items in several ways, checks that the results agree, and returns the items.
async fn compare(
    client: &mut Client,
    selection: &Selection,
    snapshot: &v1::MomentReply,
) -> Option<Vec<Item>> {
    let mut pager = Pager::new(paged(client, selection)).on_snapshot(snapshot.clone());
    let items = read_items(client, &mut pager).await?;

    // `order_by` requires its index, so the results without an index are filtered and sorted here.
    let mut plain = paged(client, selection).without_index();
    plain.order_by = None;
    let without_index = read_items(client, &mut Pager::new(plain).on_snapshot(snapshot.clone())).await?;
    let scanned = scan(client, selection.prefix, snapshot).await?;
    let mut counter = Pager::counting(selection.to_query()).on_snapshot(snapshot.clone());
    read_pages(client, &mut counter).await?;

    let without_index = match selection.order_by {
        Some(_) => filter_and_sort(selection, without_index),
        None => without_index,
    };
    let (scanned, count) = (filter_and_sort(selection, scanned), counter.count());
    if items != scanned || without_index != scanned || count != scanned.len() as u64 {
        client.violation(format!(
            "on a snapshot, {selection:?} counted {count} and returned\n{items:?}\nwithout an index\n\
             {without_index:?}\nand by a scan\n{scanned:?}"
        ));
    }
    client.add("snapshot comparisons by index", u64::from(pager.explanation().index.is_some()));
    Some(items)
}

fn filter_and_sort(selection: &Selection, mut items: Vec<Item>) -> Vec<Item> {
    items.retain(|item| selection.term(item.document).is_some());
    items.sort_by_key(|item| (selection.term(item.document), item.key.clone()));
    if selection.direction == Direction::Reverse {
        items.reverse();
    }
    items
}

async fn scan(client: &mut Client, prefix: &'static str, snapshot: &v1::MomentReply) -> Option<Vec<Item>> {
    let mut records = Vec::new();
    for (shard, (applied_index, held_by)) in (1..).zip(snapshot.applied_index.iter().zip(&snapshot.held_by)) {
        let mut scan = v1::Scan {
            shard,
            start: prefix.into(),
            end: prefix_end(prefix.as_bytes()),
            scan_id: snapshot.scan_id,
            applied_index: *applied_index,
            held_by: *held_by,
            of_moment: true,
            keep: true,
            ..v1::Scan::default()
        };
        loop {
            let Response::Scan(page) = client.read(shard, Request::Scan(scan.clone())).await.ok()? else {
                panic!("unexpected response to a scan");
            };
            scan.start = page.items.last().map_or(scan.start, |last| successor(&last.key));
            records.extend(page.items.into_iter().map(Record::of_item));
            if !page.more {
                break;
            }
        }
    }
    Some(records.into_iter().map(decode).collect())
}

async fn read_items(client: &mut Client, pager: &mut Pager) -> Option<Vec<Item>> {
    Some(read_pages(client, pager).await?.into_iter().map(decode).collect())
}

fn decode((key, Record { value, version, deadline, .. }): (Bytes, Record)) -> Item {
    tracing::trace!(?key, version, ?deadline, "read a document");
    let document = Document::parse(&value).unwrap_or_else(|| panic!("{key:?} is not a document: {value:?}"));
    Item { key, version, document }
}

fn paged(client: &Client, selection: &Selection) -> Query {
    let mut query = selection.to_query();
    query.page_items = client.pick(&[1, 3, 5, 8, 100]);
    query
}

/// Returns a random shard. Any node can serve a query, so the shard only selects the node.
fn any_shard(client: &Client) -> u32 {
    client.random().between(1, client.world.shard_count.into()) as u32
}
