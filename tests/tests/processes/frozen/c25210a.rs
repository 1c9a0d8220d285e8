//! A program for the Rust client of release c25210a. Do not edit it. It needs an empty cluster of three nodes.
//!
//! It spells out many types, because cargo-semver-checks does not compare them.

use std::time::Duration;

use kritaclient::blocking::Client;
use kritaclient::core::message::Request;
use kritaclient::{
    Add, Aggregation, Bytes, ChangeKind, Condition, Deleted, Entry, Error, ErrorCode, Field, IndexDefinition,
    Json, NewJob, Operation, Options, Patch, Query, ReceiveOptions, Result, ScanItem, ScanOptions,
    TokenPermissions, WatchOptions, WriteOptions, Written, admin, events, keys, parse_filter, parse_path, v1,
};

const MINUTE: Duration = Duration::from_secs(60);

const _: [admin::SettingRow; 20] = admin::SETTINGS;
const _: [(&str, u32); 4] = admin::RIGHTS;

pub(crate) fn run(options: Options) -> Result<()> {
    let client = Client::connect(options.clone())?.with_timeout(MINUTE);
    for part in [single_keys, ranges, transactions, documents, watches, queues, administration] {
        part(&client)?;
    }
    client.close();
    assert!(client.is_closed());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    // Spawning requires the client's futures to be `Send`.
    runtime.block_on(runtime.spawn(asynchronous(options))).unwrap()
}

fn single_keys(client: &Client) -> Result<()> {
    let Written { version } = client.put("city", "Lima")?;
    assert_eq!(client.get("city")?, Some(Entry { value: "Lima".into(), version }));
    let if_missing = WriteOptions { condition: Condition::IfVersion(0), timeout: None };
    let error = client.put_with("city", "Rome", if_missing).unwrap_err();
    assert!(matches!(error, Error::ConditionFailed { current_version, .. } if current_version == version));
    assert_eq!((error.code().name(), error.code().row().http), ("CONDITION_FAILED", 412_u16));
    let Deleted { existed, version: deleted_at } = client.delete("city")?;
    assert!(existed && deleted_at > version);

    client.put_expiring("session", "ann", 10 * MINUTE)?;
    assert!(client.get_record("session")?.unwrap().expires_in() > Some(MINUTE));
    assert!(client.persist("session")? && !client.touch("city", MINUTE)?);
    assert_eq!(client.get_record("session")?.unwrap().expires_in(), None);
    Ok(())
}

fn ranges(client: &Client) -> Result<()> {
    for outcome in client.batch(vec![Operation::put("fruit/fig", "3"), Operation::put("fruit/pear", "4")]) {
        outcome?;
    }
    let snapshot = client.snapshot_of(ScanOptions::prefix("fruit/"))?;
    assert_eq!(client.scan_reverse(ScanOptions::prefix("fruit/")).next().unwrap()?.key, "fruit/pear");
    assert_eq!(client.delete_range("fruit/", keys::prefix_end(b"fruit/"))?, 2_u64);
    assert_eq!(client.get_many(vec!["fruit/fig".into()]), [Ok(None)]);
    let items: Vec<ScanItem> = snapshot.scan(ScanOptions::prefix("fruit/")).collect::<Result<_>>()?;
    assert_eq!(items.into_iter().map(|item| item.value).collect::<Vec<Bytes>>(), ["3", "4"]);
    Ok(())
}

fn transactions(client: &Client) -> Result<()> {
    assert_eq!(client.add("ann", 7)?, 7_i64);
    let lock = client.lock("billing", MINUTE)?;
    assert!(client.try_lock("billing", MINUTE)?.is_none());
    let pay = || {
        client.transact_fenced(lock.fence(), |t| {
            let before: Option<Bytes> = t.get_for_update("bob")?;
            t.add_with(Add::new("ann", -5).at_least(0));
            t.add("bob", 5);
            Ok(before)
        })
    };
    assert_eq!(pay()?, None);
    assert_eq!(pay().unwrap_err().code(), ErrorCode::OutOfBounds);
    assert!(lock.release()?);
    let balances = client.get_together(vec!["ann".into(), "bob".into()])?;
    assert_eq!(balances.into_iter().flatten().map(|entry| entry.value).collect::<Vec<_>>(), ["2", "5"]);
    Ok(())
}

#[derive(PartialEq, Debug, serde::Serialize, serde::Deserialize)]
struct Sale {
    number: u32,
    cents: u64,
}

fn documents(client: &Client) -> Result<()> {
    client.create_index_with("by_number", IndexDefinition::new("sale/", [parse_path("number")?]).unique())?;
    assert!(client.wait_for_index("by_number", MINUTE)?.is_ready);
    let sales = client.typed("sale/", Json::<Sale>::new());
    sales.put("a", &Sale { number: 1, cents: 10 })?;
    client.transact(|t| sales.in_transaction(t).put("b", &Sale { number: 2, cents: 20 }))?;
    let duplicate = client.put_json("sale/c", &Sale { number: 1, cents: 0 });
    assert!(matches!(duplicate, Err(Error::UniqueViolation { index, .. }) if index == "by_number"));
    client.apply_patch(Patch::new("sale/b", r#"{"cents": 25}"#).if_exists())?;

    let query =
        Query::prefix("sale/").filter(Field::new("cents").at_least(10)).order_by(parse_path("number")?);
    let last: Vec<Sale> =
        client.query(query.reverse().limit(1)).map(|item| item?.json()).collect::<Result<_>>()?;
    assert_eq!(last, [Sale { number: 2, cents: 25 }]);
    assert_eq!(sales.count(Query::default().filter(parse_filter("cents < 20")?))?, 1_u64);
    let total = sales.aggregate(Query::default(), &Aggregation::default().sum(parse_path("cents")?))?;
    assert_eq!(total.groups[0].values[0].json, "35");
    client.drop_index("by_number")
}

fn watches(client: &Client) -> Result<()> {
    let mut watch = client.watch(WatchOptions::prefix("flag/").with_previous())?;
    let version: u64 = client.put("flag/dark", "on")?.version;
    assert_eq!(client.wait("flag/dark", 0, MINUTE)?.unwrap().version, version);
    client.delete("flag/dark")?;
    let (put, delete) = (watch.next().unwrap()?, watch.next().unwrap()?);
    assert_eq!((put.kind, put.version, delete.kind), (ChangeKind::Put, version, ChangeKind::Delete));
    assert_eq!(delete.previous()?, Some(&Bytes::from("on")));
    Ok(())
}

fn queues(client: &Client) -> Result<()> {
    let emails = client.queue("emails");
    let id: String = client.transact(|t| Ok(emails.within(t).send(NewJob::json(&7)?.group("ann"))))?;
    let job = emails.receive(ReceiveOptions::default().visibility(MINUTE)).next().unwrap()?;
    assert_eq!((&job.id, job.json::<u8>()?, job.attempts), (&id, 7, 1_u32));
    emails.ack(&job.receipt)?;
    assert!(matches!(emails.extend(&job.receipt, MINUTE), Err(Error::JobLost { .. })));
    Ok(())
}

fn administration(client: &Client) -> Result<()> {
    let status: v1::ClusterStatusReply = client.cluster_status()?;
    let members: &[v1::Member] = &status.members;
    let node: v1::NodeStatusReply = client.member_status(&members[0], &client.cluster_id()?)?;
    assert_eq!((members.len(), node.node.unwrap().node_number), (3, members[0].node_number));
    let state: v1::MetaSnapshot = client.read_cluster(true)?;
    assert_eq!(admin::SettingRow::named("replication_factor").unwrap().value_in(&state), 3_u64);
    let filter = events::EventFilter { kinds: vec!["index_created".to_owned()], ..Default::default() };
    assert!(client.events(0)?.list.events.iter().any(|event: &v1::ClusterEvent| filter.matches(event)));
    let permissions = TokenPermissions { read: vec!["sale/".into()], ..Default::default() };
    assert!(!client.create_token("reader", permissions)?.is_empty());
    assert_eq!(Request::Scrub(v1::Scrub {}).kind().name(), "Scrub");
    client.revoke_token("reader")
}

async fn asynchronous(options: Options) -> Result<()> {
    let client = kritaclient::Client::connect(options).await?.with_timeout(MINUTE);
    client.put("draft/1", "text").await?;
    let publish = async |t: &mut kritaclient::Transaction| {
        let drafts: Vec<(Bytes, Bytes)> = t.scan(ScanOptions::prefix("draft/")).await?;
        t.put("published/1", drafts[0].1.clone());
        t.delete("draft/1");
        Ok(())
    };
    client.transact(publish).await?;
    assert_eq!(client.get("draft/1").await?, None);
    assert_eq!(client.scan(ScanOptions::prefix("published/")).next().await.unwrap()?.value, "text");
    assert_eq!(client.snapshot().await?.count(Query::prefix("sale/")).await?, 2);
    assert!(client.lock("billing", MINUTE).await?.release().await?);
    Ok(())
}
