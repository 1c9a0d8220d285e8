//! The readers whose point in time a node finds. A read that fails has nothing to check, and returns `None`.

use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use krita_proto::keys::successor;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Wire;
use krita_runtime::timeout;
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::{Request, Response};
use kritaclient::{Error, Filter, Path};
use serde_json::json;

use super::history::Action;
use super::model::{Answer, KEYS, Matches, PREFIX, SHARDS, Selection, TAGGED, Value};
use super::{BY_OPEN, Shop};
use crate::idempotency::send_http;
use crate::scenario::client::{Client, wrap};

/// It is shorter than that of writes, so that a reader soon tries other keys during a fault.
pub(super) const TIMEOUT_MS: u64 = 1_000;

/// The pages of one query, put together.
#[derive(Default)]
struct Pages {
    items: Vec<v1::ScanItem>,
    count: u64,
    sum: u64,
    /// When the first page arrived. The instant that all pages show is no later.
    first_at: Option<Duration>,
}

pub(super) async fn work(shop: Rc<Shop>, mut client: Client) {
    let (shop, client) = (&*shop, &mut client);
    while !shop.is_closed.get() {
        client.pause(1, 15).await;
        let keys = Selection::draw_keys(client.random());
        let outcome = match client.random().below(16) {
            0 | 1 => get_atomically(shop, client, keys).await,
            2 => get_over_rest(shop, client, keys).await,
            3 => commit_reads(shop, client).await,
            4 => read_snapshot(shop, client).await,
            5 | 6 => count(shop, client).await,
            7 | 8 => sum(shop, client).await,
            9 | 10 => list(shop, client, "loops", client.pick(&[1, 2, 3])).await,
            _ => list(shop, client, "queries", KEYS as u32 + 1).await,
        };
        client.add("failed reads", outcome.is_none().into());
    }
}

/// Runs the control: slow loops that do not ask for one point in time, but are checked as if they had.
pub(super) async fn work_per_key(shop: Rc<Shop>, mut client: Client) {
    while !shop.is_closed.get() {
        client.pause(1, 15).await;
        let (selection, began) = (Selection::all(0..KEYS), client.now());
        let consistency = v1::Consistency::PerKey.into();
        let query = v1::Query { consistency, items_max: 1, ..draw_query(&shop, &client, &selection) };
        let Some(pages) = read_pages(&mut client, query, None).await else { continue };
        let answer = to_answer(&shop, &pages.items);
        shop.record(&client, "loops per key", began..client.now(), Action::Read(selection, answer));
    }
}

/// Reads one key, and returns its version.
pub(super) async fn get(shop: &Shop, client: &mut Client, key: usize) -> Option<u64> {
    get_value(shop, client, key).await.map(|(version, _)| version)
}

async fn get_value(shop: &Shop, client: &mut Client, key: usize) -> Option<(u64, Option<Value>)> {
    let began = client.now();
    let reply = client.get(&shop.keys.name(key)).await.ok()?;
    let value = reply.found.then(|| Value::parse(&reply.value));
    record_values(shop, client, "gets", began, key..key + 1, [value]);
    Some((reply.version, value))
}

pub(super) fn gets(shop: &Shop, keys: impl IntoIterator<Item = usize>) -> Vec<v1::Operation> {
    wrap(keys.into_iter().map(|key| Wire::Get(v1::OperationGet { key: shop.keys.name(key), shared: false })))
}

pub(super) fn value_of(result: &v1::OperationResult) -> Option<Value> {
    result.existed.then(|| Value::parse(&result.value))
}

async fn get_atomically(shop: &Shop, client: &mut Client, keys: Range<usize>) -> Option<()> {
    let began = client.now();
    let reply = commit(shop, client, keys.clone(), gets(shop, keys.clone())).await?;
    record_values(shop, client, "atomic gets", began, keys, reply.results.iter().map(value_of));
    Some(())
}

async fn get_over_rest(shop: &Shop, client: &Client, keys: Range<usize>) -> Option<()> {
    let get = |key| json!({"get": {"key": String::from_utf8_lossy(&shop.keys.name(key))}});
    let body = json!({"operations": keys.clone().map(get).collect::<Vec<_>>()}).to_string();
    let (runtime, address) = (&client.worker.lane.runtime, client.pick(&shop.addresses));
    let (head, began) = ("POST /v1/batch HTTP/1.1\r\ncontent-type: application/json", client.now());
    let exchange = send_http(runtime, &address, head, &body);
    let response = timeout(runtime, Duration::from_millis(TIMEOUT_MS), exchange).await.ok().flatten()?;
    let (200, body) = response else { return None };
    let body: serde_json::Value = serde_json::from_str(&body).expect("the response is JSON");
    let results = body["results"].as_array().expect("a batch has results");
    let values = results.iter().map(|it| it["value"].as_str().map(|value| Value::parse(value.as_bytes())));
    record_values(shop, client, "batches over REST", began, keys, values);
    Some(())
}

/// Commits a transaction that has only read two keys. It often claims that one is absent, because only absence can
/// become true again while the commit runs.
async fn commit_reads(shop: &Shop, client: &mut Client) -> Option<()> {
    let start = client.random().index(KEYS - 1);
    let (keys, claimed_absent) = (start..start + 2, start + client.random().index(4));
    let (mut checks, mut values) = (Vec::new(), Vec::new());
    for key in keys.clone() {
        let (version, value) =
            if key == claimed_absent { (0, None) } else { get_value(shop, client, key).await? };
        let condition = Some(v1::Condition { condition: Some(v1::condition::Condition::IfVersion(version)) });
        checks.push(Wire::Check(v1::OperationCheck { key: shop.keys.name(key), condition }));
        values.push(value);
    }
    let began = client.now();
    if commit(shop, client, keys.clone(), wrap(checks)).await.is_some() {
        record_values(shop, client, "read-only commits", began, keys, values);
    }
    Some(())
}

async fn commit(
    shop: &Shop,
    client: &mut Client,
    keys: Range<usize>,
    operations: Vec<v1::Operation>,
) -> Option<v1::TransactReply> {
    let shard = client.shard_of(&shop.keys.name(keys.start + client.random().index(keys.len())));
    let request = Request::Transact(v1::Transact { shard, operations, ..Default::default() });
    let outcome = client.worker.lane.run_within(CallKind::Read, shard, request, TIMEOUT_MS).await;
    match outcome.map_err(|error| client.classify(&error)).ok()? {
        Response::Transact(reply) => Some(reply),
        other => panic!("unexpected response to a transaction: {other:?}"),
    }
}

/// Queries and scans an explicit snapshot. Both must show an instant of the call that opened it.
async fn read_snapshot(shop: &Shop, client: &mut Client) -> Option<()> {
    let began = client.now();
    let snapshot = client.take_snapshot(PREFIX).await?;
    let opening = began..client.now();
    let selection = Selection::draw(client.random());
    let query = draw_query(shop, client, &selection);
    let query = v1::Query { snapshot: Some(snapshot.clone()), items_max: 8, auto_snapshot: false, ..query };
    if let Some(pages) = read_pages(client, query, selection.limit).await {
        let read = Action::Read(selection, to_answer(shop, &pages.items));
        shop.record(client, "queries of snapshots", opening.clone(), read);
    }
    let mut items = client.read_snapshot(&snapshot, PREFIX).await?;
    items.sort_by(|one, other| one.key.cmp(&other.key));
    let read = Action::Read(Selection::all(0..KEYS), to_answer(shop, &items));
    shop.record(client, "scans of snapshots", opening, read);
    Some(())
}

async fn list(shop: &Shop, client: &mut Client, name: &'static str, items_max: u32) -> Option<()> {
    let (selection, began) = (Selection::draw(client.random()), client.now());
    let query = v1::Query { items_max, ..draw_query(shop, client, &selection) };
    let pages = read_pages(client, query, selection.limit).await?;
    client.add("ordered queries", (selection.matches == Matches::OpenByNumber).into());
    shop.record(client, name, began..pages.first_at?, Action::Read(selection, to_answer(shop, &pages.items)));
    Some(())
}

async fn count(shop: &Shop, client: &mut Client) -> Option<()> {
    let (selection, query) = draw_count(shop, client);
    let began = client.now();
    let pages = read_pages(client, query, None).await?;
    shop.record(
        client,
        "counts",
        began..pages.first_at?,
        Action::Read(selection, Answer::Count(pages.count)),
    );
    Some(())
}

async fn sum(shop: &Shop, client: &mut Client) -> Option<()> {
    let (selection, mut query) = draw_count(shop, client);
    let measure = v1::Measure { function: v1::AggregateFunction::Sum.into(), field: Some(number_path()) };
    query.aggregation = Some(v1::Aggregation { measures: vec![measure], group_by: Vec::new() });
    let began = client.now();
    let pages = read_pages(client, query, None).await?;
    shop.record(client, "sums", began..pages.first_at?, Action::Read(selection, Answer::Sum(pages.sum)));
    Some(())
}

/// A count needs no `auto_snapshot`, because its cursor contains its snapshot.
fn draw_count(shop: &Shop, client: &Client) -> (Selection, v1::Query) {
    let matches = client.pick(&[Matches::All, Matches::Open]);
    let selection = Selection { matches, ..Selection::all(Selection::draw_keys(client.random())) };
    let output = v1::QueryOutput::Count.into();
    let query = v1::Query { output, auto_snapshot: false, ..draw_query(shop, client, &selection) };
    (selection, query)
}

/// Builds the query of a selection, and draws whether it uses an index.
fn draw_query(shop: &Shop, client: &Client, selection: &Selection) -> v1::Query {
    let Selection { keys, matches, is_reverse, .. } = selection;
    let mut query = v1::Query { reverse: *is_reverse, auto_snapshot: true, ..Default::default() };
    if *keys == TAGGED {
        query.prefix = shop.keys.tag_prefix.clone();
    } else {
        query.prefix = PREFIX.into();
        (query.start, query.end) = (shop.keys.name(keys.start), successor(&shop.keys.name(keys.end - 1)));
    }
    let open = || Some(Filter::parse("open = 1").expect("the filter is valid").to_wire());
    match matches {
        Matches::All => {}
        Matches::Open if client.random().chance(0.3) => (query.filter, query.without_index) = (open(), true),
        Matches::Open => (query.filter, query.index) = (open(), BY_OPEN.to_owned()),
        Matches::OpenByNumber => (query.filter, query.order_by) = (open(), Some(number_path())),
    }
    query
}

fn number_path() -> v1::JsonPath {
    Path::new(["number"]).expect("the name is valid").to_wire()
}

/// Follows a query's cursor, as the clients' iterators do. It pauses between pages, so that writes fall in between.
async fn read_pages(client: &mut Client, mut query: v1::Query, limit: Option<usize>) -> Option<Pages> {
    let mut pages = Pages::default();
    loop {
        let remaining = limit.map(|limit| (limit - pages.items.len()) as u32);
        if let Some(remaining) = remaining.filter(|remaining| *remaining <= query.items_max) {
            (query.items_max, query.last_page) = (remaining, query.auto_snapshot);
        }
        let reply = read_page(client, &query).await?;
        pages.first_at.get_or_insert(client.now());
        client.add("pages by index", (!reply.index.is_empty()).into());
        client.add("loops on a snapshot", reply.snapshot.is_some().into());
        pages.items.extend(reply.items);
        pages.count += reply.count;
        let groups = reply.aggregates.iter().flat_map(|it| &it.groups);
        let sums = groups.map(|group| &group.values[0]).filter(|sum| sum.count > 0);
        pages.sum += sums.map(|sum| sum.json.parse::<u64>().expect("the sum is an integer")).sum::<u64>();
        if reply.cursor.is_empty() || limit.is_some_and(|limit| pages.items.len() >= limit) {
            return Some(pages);
        }
        query.cursor = reply.cursor;
        query.snapshot = reply.snapshot.or(query.snapshot.take());
        client.pause(0, 20).await;
    }
}

async fn read_page(client: &mut Client, query: &v1::Query) -> Option<v1::QueryReply> {
    let shard = client.random().between(1, SHARDS.into()) as u32;
    let request = Request::Query(Box::new(query.clone()));
    match client.worker.lane.run_within(CallKind::Read, shard, request, TIMEOUT_MS).await {
        Ok(Response::Query(reply)) => Some(*reply),
        Ok(other) => panic!("unexpected response to a query: {other:?}"),
        // A node that has just restarted may not know the index yet.
        Err(Error::InvalidRequest(_)) if query.order_by.is_some() || !query.index.is_empty() => None,
        Err(error) => {
            client.classify(&error);
            None
        }
    }
}

fn to_answer(shop: &Shop, items: &[v1::ScanItem]) -> Answer {
    Answer::Items(items.iter().map(|item| shop.keys.item(&item.key, &item.value)).collect())
}

/// Records a read that has just returned one value for each of `keys`.
fn record_values(
    shop: &Shop,
    client: &Client,
    name: &'static str,
    began: Duration,
    keys: Range<usize>,
    values: impl IntoIterator<Item = Option<Value>>,
) {
    let items = keys.clone().zip(values).filter_map(|(key, value)| Some((key, value?))).collect();
    shop.record(client, name, began..client.now(), Action::Read(Selection::all(keys), Answer::Items(items)));
}
