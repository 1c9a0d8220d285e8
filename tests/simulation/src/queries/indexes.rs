//! An administrator who creates and drops indexes during the faults, and the checks of those indexes at the end.

use std::time::Duration;

use bytes::Bytes;
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use kritaclient::json::declare_index;
use kritaclient::protocol::message::{Request, Response};
use kritaclient::protocol::query::Pager;
use kritaclient::{Error, Filter, Path, Query};

use super::model::{Document, Field, LABELS, PREFIX, TEMPORARY_PREFIX, VALUES};
use super::readers::read_pages;
use crate::placement::shard_of;
use crate::scenario::client::{Client, put, wrap};
use crate::scenario::{Phase, operator};
use crate::sharding::{owning_shards, read_state};
use crate::trace::EventLog;

const BULK_PREFIX: &str = "bulk/";

/// The number of bulk keys: more than the index builder processes in one batch.
const BULK_KEYS: usize = 600;

/// Shorter than the limit of a step, so that the violation can name the index.
const CLEAN_WITHIN: Duration = Duration::from_secs(55);

const INDEXES: [Index; 7] = [
    Index { name: "by_rank", prefix: PREFIX, leading: None, last: Some(Field::Rank) },
    Index { name: "by_tag", prefix: PREFIX, leading: None, last: Some(Field::Tag) },
    Index { name: "temporary_by_rank", prefix: TEMPORARY_PREFIX, leading: None, last: Some(Field::Rank) },
    Index { name: "bulk_by_tag", prefix: BULK_PREFIX, leading: None, last: Some(Field::Tag) },
    Index { name: "by_rank_and_tag", prefix: PREFIX, leading: Some("rank"), last: Some(Field::Tag) },
    Index { name: "by_label", prefix: PREFIX, leading: Some(LABELS), last: None },
    Index { name: "by_label_and_rank", prefix: PREFIX, leading: Some(LABELS), last: Some(Field::Rank) },
];

/// An index on one or two fields.
#[derive(Clone, Copy)]
struct Index {
    name: &'static str,
    prefix: &'static str,
    /// A path with numbers, which a query fixes by equality.
    leading: Option<&'static str>,
    /// The field by which a query can be ordered.
    last: Option<Field>,
}

/// Creates and drops indexes until the faults end.
pub(super) async fn work(mut client: Client) {
    if client.random().chance(0.25) {
        put_bulk_keys(&mut client).await;
    }
    while client.phase() == Phase::Faults {
        let index = client.pick(&INDEXES);
        match find(&mut client, index).await {
            Some(Some(info)) if client.random().chance(0.5) => {
                client.add("index builds", u64::from(info.ready));
                let is_dropped = change(&mut client, Change::DropIndex(index.to_wire())).await;
                client.add("index drops", u64::from(is_dropped));
                if client.random().chance(0.5) {
                    change(&mut client, Change::CreateIndex(index.to_wire())).await;
                }
            }
            Some(Some(info)) if info.ready => {
                let stale = stale_entries(&mut client, index).await;
                client.add("stale entries met", stale.unwrap_or(0));
            }
            Some(None) => {
                change(&mut client, Change::CreateIndex(index.to_wire())).await;
            }
            Some(Some(_)) | None => {}
        }
        client.pause(0, 350).await;
    }
}

/// Creates the missing indexes, waits until all are ready, and verifies them on every shard.
pub(super) async fn build_and_verify(mut client: Client) {
    for index in INDEXES {
        // An index that is first built here has no stale entries, so it does not test their removal.
        let mut is_old = index.prefix != BULK_PREFIX;
        loop {
            match find(&mut client, index).await {
                Some(Some(info)) if info.ready => break,
                Some(None) => {
                    is_old = false;
                    change(&mut client, Change::CreateIndex(index.to_wire())).await;
                }
                Some(Some(_)) | None => client.pause(100, 200).await,
            }
        }
        client.add("old indexes found clean", u64::from(is_old));
        for shard in owning_shards(&mut client.worker.lane).await {
            verify(&mut client, index, shard).await;
        }
    }
}

/// Waits until no index has a stale entry, except on those of its pages that a shard's last sweep skipped because a
/// value was corrupt.
pub(super) async fn await_clean(events: EventLog, mut client: Client) {
    let until = client.now() + CLEAN_WITHIN;
    let shards = owning_shards(&mut client.worker.lane).await;
    let declared = read_state(&mut client.worker.lane).await.indexes;
    for index in INDEXES {
        let id = declared.iter().find(|it| it.name == index.name).expect("the index is ready").id;
        loop {
            let stale = stale_entries(&mut client, index).await;
            let skipped: Vec<u64> = shards.iter().map(|it| events.unchecked_index_entries(*it, id)).collect();
            if let Some(stale) = stale.filter(|stale| *stale <= skipped.iter().sum()) {
                client.add("index entries skipped as corrupt", stale);
                break;
            }
            if client.now() >= until {
                return client.violation(format!(
                    "index {id} ({}) has {stale:?} stale entries, but the last sweeps of shards {shards:?} skipped \
                     only {skipped:?}",
                    index.name
                ));
            }
            client.pause(500, 600).await;
        }
    }
}

impl Index {
    fn to_wire(self) -> v1::MetaIndex {
        let leading = self.leading.map(|path| Path::parse(path).expect("the path is valid"));
        let fields: Vec<Path> = leading.into_iter().chain(self.last.map(Field::path)).collect();
        v1::MetaIndex {
            name: self.name.to_owned(),
            prefix: self.prefix.into(),
            ..declare_index(&fields, false)
        }
    }
}

/// Writes the bulk keys, which never change, to shard 1. If the write fails, the run continues without them.
async fn put_bulk_keys(client: &mut Client) {
    let (random, shard_count) = (client.random(), client.world.shard_count);
    let keys = (0_u32..).map(|number| Bytes::from(format!("{BULK_PREFIX}{number}")));
    let keys = keys.filter(|key| shard_of(key, shard_count) == 1).take(BULK_KEYS);
    let operations = wrap(keys.map(|key| put(&key, Document::draw(0, random).to_value(0), None, None)));
    let _ = client.write(1, Request::Batch(v1::Batch { shard: 1, operations, ..Default::default() })).await;
}

/// Returns whether the change was acknowledged.
async fn change(client: &mut Client, change: Change) -> bool {
    let is_drop = matches!(change, Change::DropIndex(_));
    match operator::send(client, change).await {
        Ok(()) => return true,
        // An earlier attempt has dropped the index.
        Err(Error::InvalidRequest(_) | Error::ConditionFailed { .. }) if is_drop => {}
        Err(error) => {
            client.classify(&error);
        }
    }
    false
}

/// Looks up an index. Returns `None` if the request failed, and `Some(None)` if the index does not exist.
async fn find(client: &mut Client, index: Index) -> Option<Option<v1::IndexInfo>> {
    let request = Request::ListIndexes(v1::ListIndexes { name: index.name.to_owned(), timeout_ms: 0 });
    match client.read(1, request).await.ok()? {
        Response::ListIndexes(mut reply) => Some(reply.indexes.pop()),
        other => panic!("unexpected response to a listing of indexes: {other:?}"),
    }
}

async fn verify(client: &mut Client, index: Index, shard: u32) {
    let mut request = v1::VerifyIndex { shard, name: index.name.to_owned(), ..v1::VerifyIndex::default() };
    loop {
        match client.read(shard, Request::VerifyIndex(request.clone())).await {
            Ok(Response::VerifyIndex(reply)) => {
                client.add("keys verified", reply.keys);
                if reply.building || reply.missing > 0 {
                    client.violation(format!("{} is ready, but shard {shard} reports {reply:?}", index.name));
                }
                if reply.next.is_empty() {
                    return;
                }
                request.start = reply.next;
            }
            Ok(other) => panic!("unexpected response to a verification: {other:?}"),
            Err(_) => client.pause(100, 200).await,
        }
    }
}

/// Returns the number of stale entries. A count that reads an index in its order examines all entries of its range, but
/// counts only those that are not stale.
async fn stale_entries(client: &mut Client, index: Index) -> Option<u64> {
    let equalities: Vec<Option<String>> = match index.leading {
        Some(path) => (0..VALUES).map(|value| Some(format!("{path} = {value}"))).collect(),
        None => vec![None],
    };
    let mut stale = 0;
    for equality in equalities {
        // Without a condition on the order's field, the query would also search the keys for documents that lack it.
        let conditions: Vec<String> = equality.into_iter().chain(index.last.map(Field::any_value)).collect();
        let filter = Filter::parse(&conditions.join(" and ")).expect("the filter is valid");
        let mut query = Query::prefix(index.prefix).use_index(index.name);
        (query.filter, query.order_by) = (Some(filter), index.last.map(Field::path));
        let mut pager = Pager::counting(query);
        read_pages(client, &mut pager).await?;
        stale += pager.explanation().examined - pager.count();
    }
    tracing::info!(index = index.name, stale, "stale entries");
    Some(stale)
}
