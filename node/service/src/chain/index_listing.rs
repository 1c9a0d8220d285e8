//! Serves `ListIndexes` for all front ends of one core: reads the definitions from shard 0, removes those that the
//! client may not see, and adds the progress that each shard's leader reports.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures_util::StreamExt as _;
use krita_json::{IndexKind, declared_fields};
use krita_node_failure::Failure;
use krita_node_metadata::Rights;
use krita_node_request::access::Caller;
use krita_proto::ordering::{CollectTree as _, SortCold as _};
use krita_proto::ring::HashRange;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;

use super::Chain;
use super::survey::Survey;
use crate::backend::Backend;

/// The maximum number of listings in progress on one core.
const LISTINGS_MAX: usize = 16;

/// The most examples of duplicates in the listing of one index.
const DUPLICATES_MAX: usize = 10;

/// Lists the secondary indexes of the cluster, for a client that waits no longer than `limit`. The result reflects
/// every index creation or drop that was acknowledged before the request.
pub(super) async fn list(
    chain: &Rc<Chain>,
    backend: &dyn Backend,
    caller: &Caller,
    request: &v1::ListIndexes,
    limit: Option<Duration>,
) -> Result<v1::ListIndexesReply, Failure> {
    let is_visible = chain.authorizer.index_visibility(caller)?;
    let permissions = chain.authorizer.permissions(caller)?;
    let is_readable = |key: &[u8]| permissions.as_ref().is_none_or(|it| it.may(Rights::READ, key));
    let deadline = chain.deadline(request.timeout_ms, limit);
    let survey = Survey::begin(chain, backend, deadline, &chain.index_listings, LISTINGS_MAX)?;
    let read = |timeout_ms| v1::ClusterRead { without_shards: true, timeout_ms, ..Default::default() };
    let mut indexes = survey.send(Duration::MAX, read).await?.state.unwrap_or_default().indexes;
    indexes
        .retain(|index| (request.name.is_empty() || index.name == request.name) && is_visible(&index.prefix));
    indexes.sort_cold_by(|first, second| first.name.cmp(&second.name));
    // Return early if there are no indexes. This also ensures that nodes of releases without indexes never receive
    // a progress request.
    if indexes.is_empty() {
        return Ok(v1::ListIndexesReply::default());
    }
    let owners = survey.ring().shards().map(|(shard, _)| shard).collect_tree();
    let progress = survey.send_to_shards(owners, indexes.len(), |shard, timeout_ms| v1::IndexProgress {
        shard: shard.0,
        timeout_ms,
    });
    let mut shards: Vec<_> = progress.collect().await;
    shards.sort_unstable_by_key(|(shard, _)| *shard);
    let ranges: BTreeMap<ShardNumber, HashRange> = survey.ring().shards().collect_tree();
    for (shard, reply) in &mut shards {
        if let (Some(reply), Some(range)) = (reply, ranges.get(&*shard)) {
            require_range(reply, *range);
        }
    }
    Ok(v1::ListIndexesReply {
        indexes: indexes.into_iter().map(|index| summarize(index, &shards, is_readable)).collect(),
    })
}

/// Marks a unique index as not ready if the shard has verified less than `range`. The rest has moved to another shard,
/// which may not have verified it yet.
fn require_range(reply: &mut v1::IndexProgressReply, range: HashRange) {
    for index in &mut reply.indexes {
        index.ready &=
            index.verified_range.is_none_or(|it| it.first <= range.first() && range.last() <= it.last);
    }
}

/// Combines the shards' progress reports for one index. Each shard has the same weight.
fn summarize(
    index: v1::MetaIndex,
    shards: &[(ShardNumber, Option<v1::IndexProgressReply>)],
    is_readable: impl Fn(&[u8]) -> bool,
) -> v1::IndexInfo {
    let replies = shards.iter().filter_map(|(_, reply)| reply.as_ref());
    let parts = replies.filter_map(|reply| {
        // A shard reports its indexes in the order of their ids.
        reply.indexes.get(reply.indexes.binary_search_by_key(&index.id, |part| part.id).ok()?)
    });
    let fields = declared_fields(&index).unwrap_or_default();
    // Released clients fail to list any index if one has a field without names.
    let names = fields.first().map(|field| field.names().to_vec()).unwrap_or_default();
    let (shards_total, shards_ready) =
        (shards.len() as u32, parts.clone().filter(|part| part.ready).count() as u32);
    let progress: u32 = parts.clone().map(|part| part.progress_per_mille.min(1_000)).sum();
    let duplicates = parts.clone().flat_map(|part| &part.duplicates);
    let is_shown = |it: &&v1::IndexDuplicate| {
        is_readable(&it.key) && (it.other_key.is_empty() || is_readable(&it.other_key))
    };
    v1::IndexInfo {
        failed: duplicates.clone().next().is_some(),
        duplicates: duplicates.filter(is_shown).take(DUPLICATES_MAX).cloned().collect(),
        ready: shards_ready == shards_total,
        shards_total,
        shards_ready,
        unreachable_shards: shards
            .iter()
            .filter(|(_, reply)| reply.is_none())
            .map(|(shard, _)| shard.0)
            .collect(),
        keys_built: parts.fold(0, |keys, part| keys.saturating_add(part.keys_built)),
        progress_per_mille: progress / shards_total.max(1),
        fields: IndexKind::of(&index).list(&fields),
        per_tag: IndexKind::of(&index).is_per_tag,
        name: index.name,
        prefix: index.prefix,
        field: Some(v1::JsonPath { names, ..Default::default() }),
        unique: index.unique,
    }
}

#[cfg(test)]
mod tests {
    use krita_proto::frame::FrameKind;

    use super::*;
    use crate::testing::{READER_TOKEN, run};

    fn metadata() -> v1::ClusterReadReply {
        let index = |id, name: &str, prefix: &'static str| v1::MetaIndex {
            id,
            name: name.into(),
            prefix: prefix.into(),
            field: vec!["f".into()],
            ..Default::default()
        };
        let indexes =
            vec![index(1, "orders", "shop/orders/"), index(2, "all", ""), index(3, "bank", "bank/")];
        v1::ClusterReadReply {
            state: Some(v1::MetaSnapshot { indexes, ..Default::default() }),
            ..Default::default()
        }
    }

    #[test]
    fn listing_shows_readable_indexes_with_the_progress_of_reachable_shards() {
        run("", async |server| {
            server.backend.respond(&metadata());
            for (ready, progress_per_mille) in [(true, 1_000), (false, 600)] {
                let indexes = vec![v1::ShardIndex {
                    id: 1,
                    ready,
                    keys_built: 10,
                    progress_per_mille,
                    ..Default::default()
                }];
                server.backend.respond(&v1::IndexProgressReply { indexes });
            }
            server.backend.respond(&v1::IndexProgressReply::default());
            let reader = server.authorizer.authenticate(READER_TOKEN).unwrap();
            let expected = v1::IndexInfo {
                name: "orders".into(),
                prefix: "shop/orders/".into(),
                field: Some(krita_json::Path::new(["f"]).unwrap().to_wire()),
                fields: vec![krita_json::Path::new(["f"]).unwrap().to_wire()],
                unique: false,
                failed: false,
                duplicates: Vec::new(),
                ready: false,
                shards_total: 4,
                shards_ready: 1,
                unreachable_shards: vec![4],
                keys_built: 20,
                progress_per_mille: 400,
                per_tag: false,
            };
            let reply = server.gateway().execute(&reader, &v1::ListIndexes::default()).await;
            assert_eq!(reply.unwrap().indexes, [expected]);
        });
    }

    #[test]
    fn failed_unique_index_lists_only_duplicates_whose_keys_the_caller_may_read() {
        let pair = |key: &'static str, other: &'static str| v1::IndexDuplicate {
            key: key.into(),
            other_key: other.into(),
        };
        let summary = |duplicates| {
            let indexes = vec![v1::ShardIndex { id: 1, duplicates, ..Default::default() }];
            let shards = [(ShardNumber(1), Some(v1::IndexProgressReply { indexes }))];
            summarize(v1::MetaIndex { id: 1, ..Default::default() }, &shards, |key| key.starts_with(b"own/"))
        };
        let info = summary(vec![pair("own/a", "other/b"), pair("own/c", "own/d"), pair("other/e", "own/f")]);
        assert_eq!((info.failed, info.ready, info.duplicates), (true, false, vec![pair("own/c", "own/d")]));
        assert!(summary(vec![pair("own/a", "other/b")]).failed && !summary(Vec::new()).failed);
    }

    #[test]
    fn index_that_the_caller_may_not_read_is_treated_as_nonexistent() {
        run("", async |server| {
            let reader = server.authorizer.authenticate(READER_TOKEN).unwrap();
            for name in ["bank", "unknown"] {
                server.backend.respond(&metadata());
                let request = v1::ListIndexes { name: name.into(), timeout_ms: 0 };
                assert_eq!(server.gateway().execute(&reader, &request).await.unwrap().indexes, []);
            }
            assert_eq!(server.backend.executed(), [FrameKind::ClusterRead; 2]);
        });
    }
}
