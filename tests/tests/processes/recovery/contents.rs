//! What survives on a standby and through its promotion, and how a difference is found and repaired.

use std::time::Duration;

use bytes::Bytes;
use krita_proto::v1::{self, backup_step::Step, operation::Operation};
use krita_tests::process::Cluster;
use kritaclient::{Error, WatchOptions};
use serde_json::json;

use super::{OK, Site, WAIT_MAX, poll};

const DENIED: i32 = 4;
const UNHEALTHY: i32 = 10;
const DIFFERS: i32 = 11;

fn run(site: &Site, line: &str, code: i32) {
    site.control(&Vec::from_iter(line.split(' '))).expect(code);
}

fn record_of(site: &Site) -> v1::MetaStandby {
    site.client.backup_step(Step::ReadState(true), 0).unwrap().state.unwrap().standby.unwrap()
}

#[test]
fn forced_promotion_keeps_locks_and_accepts_the_indexes_of_the_primary() {
    const LONG: Duration = Duration::from_secs(600);
    let primary = Site::of(Cluster::start_empty(1, 1, 1));
    let standby = primary.beside(1, 2);
    for key in ["tenant/a", "tenant/b"] {
        primary.client.put(key, r#"{"n":1}"#).unwrap();
    }
    primary.control(&["index", "create", "failed", "--prefix", "tenant/", "--field", "n", "--unique"]);
    for command in ["status", "doctor"] {
        assert!(primary.control(&[command]).expect(UNHEALTHY).text().contains("kritactl index show failed"));
    }
    let create = "index create codes --prefix lot/ --field codes[] --unique";
    run(&primary, create, OK);
    run(&primary, "token create shop --read=:all:", OK);
    // These take two pages to list, and a transaction across shards to copy.
    let early = Vec::from_iter((0..260).map(|it| primary.client.lock(format!("early/{it}"), LONG).unwrap()));
    let released = primary.client.lock("released", LONG).unwrap();
    let _archiver = primary.archive();
    drop(standby.follow(&primary, &[]));
    run(&standby, "token revoke shop --yes", DENIED);

    assert!(released.release().unwrap());
    let _late = primary.client.lock("late", LONG).unwrap();
    run(&primary, "index drop codes --yes", OK);
    let large = json!({ "codes": Vec::from_iter(0..1_500) }).to_string();
    poll("the shard has dropped the index", || primary.client.put("lot/large", large.clone()).ok());
    let next_batch = (0..2_100).map(|it| (Bytes::from(format!("other/{it}")), Bytes::new()));
    assert!(primary.client.put_many(next_batch.collect()).iter().all(Result::is_ok));
    primary.client.delete("lot/large").unwrap();
    run(&primary, create, OK);
    primary.await_window();

    run(&standby, "standby promote --accept-data-loss --yes", OK);
    for key in early.iter().map(|lock| lock.fence().key()).chain(["late".into()]) {
        assert!(standby.client.get_record(key).unwrap().unwrap().deadline.unwrap().is_lease);
    }
    let is_free = |key: &'static str| standby.client.try_lock(key, LONG).unwrap().is_some();
    assert_eq!(["late", "released"].map(is_free), [false, true]);
    let indexes = ["codes", "failed"].map(|name| standby.client.index(name).unwrap().unwrap());
    assert!(indexes[0].is_ready && indexes[1].has_failed);
}

#[test]
fn verify_names_a_difference_and_only_writes_in_parts_end_watches() {
    let primary = Site::of(Cluster::start_empty(1, 1, 1));
    let standby = primary.beside(1, 4);
    for key in ["a/1", "a/2", "a/3"] {
        primary.client.put(key, "right").unwrap();
    }
    // The standby reads keys to check this index, also while it rejects the reads of clients.
    run(&primary, "index create ids --prefix large/ --field id --unique", OK);
    let document = |id: u8| json!({ "id": id, "text": "x".repeat(100_000) }).to_string();
    primary.client.put("large/0", document(1)).unwrap();
    let _daemons = (primary.archive(), standby.follow(&primary, &[]));
    let profile = primary.cluster.profile();
    let verify = |code: i32| {
        [&["--primary", profile.to_str().unwrap()][..], &[]].map(|flags| {
            // A change that the standby lacks so far is no difference.
            primary.client.put("busy", super::now_ms().to_string()).unwrap();
            let result = standby.control(&[&["-o", "json", "standby", "verify"], flags].concat());
            result.expect(code).json_lines().remove(0)["ranges"].take()
        })
    };
    let watch = |prefix: &'static str| {
        let mut options = WatchOptions::prefix(prefix);
        options.timeout = Some(WAIT_MAX);
        standby.client.watch(options).unwrap()
    };

    // A load without differences leaves the standby serving.
    let mut unbroken = watch("busy");
    run(&standby, "standby repair", OK);
    run(&standby, "standby verify", OK);
    let epoch = record_of(&standby).epoch;
    let put = |key: &'static str| Operation::Put(v1::OperationPut { key: key.into(), ..Default::default() });
    let delete = Operation::Delete(v1::OperationDelete { key: "a/3".into(), condition: None });
    let damage = [put("a/2"), delete, put("b/1")].map(|it| v1::Operation { operation: Some(it) });
    standby.client.write_to_standby(damage.into(), epoch).unwrap();
    let expected = json!([
        { "first": "a/2", "last": "a/3", "missing": 1, "extra": 0, "changed": 1 },
        { "first": "b/1", "last": "b/1", "missing": 0, "extra": 1, "changed": 0 },
    ]);
    assert_eq!(verify(DIFFERS), [expected.clone(), expected]);
    assert_eq!(unbroken.next().unwrap().unwrap().key, "busy");
    run(&standby, "standby repair", OK);
    assert_eq!(verify(OK), [json!([]), json!([])]);
    assert!(unbroken.take(2).all(|change| change.is_ok()), "a small repair is one transaction");

    standby.client.wait_for_index("ids", WAIT_MAX).unwrap();
    let mut torn = watch("large/");
    let large = (0..20).map(|it| kritaclient::Operation::put(format!("large/{it}"), document(it)).into());
    primary.client.commit_batch(Vec::new(), Vec::new(), large.collect()).unwrap();
    assert!(matches!(torn.next(), Some(Err(Error::HistoryGone(_)))));
    standby.await_catch_up();
    assert_eq!(standby.client.get("large/19").unwrap().unwrap().value, document(19));
}

#[test]
fn lock_survives_an_upgrade_a_split_and_an_archive_that_lacks_it() {
    const TTL: Duration = Duration::from_secs(600);
    let primary = Site::of(Cluster::start_empty(1, 1, 1));
    let standby = primary.beside(1, 1);
    let _locks = ["a", "b", "c", "d", "lock"].map(|key| primary.client.lock(key, TTL).unwrap());
    let archiver = primary.archive();
    drop(standby.follow(&primary, &[]));
    let lose_lock = || {
        let delete = Operation::Delete(v1::OperationDelete { key: "lock".into(), condition: None });
        let operations = vec![v1::Operation { operation: Some(delete) }];
        standby.client.write_to_standby(operations, record_of(&standby).epoch).unwrap();
    };

    // This is what the follower of an earlier release leaves behind. A restarted archiver stores all leases again.
    lose_lock();
    drop(archiver);
    let _archiver = primary.archive();
    let _follower = standby.follow(&primary, &[]);
    poll("the follower copies the lock", || standby.client.get("lock").unwrap());

    // A lease with a shorter TTL would count as a difference.
    run(&standby, "cluster set balance_cores on --yes", OK);
    run(&standby, "shard split 1", OK);
    lose_lock();
    let profile = primary.cluster.profile().to_str().unwrap();
    let result = standby.control(&["-o", "json", "standby", "verify", "--primary", profile]).expect(DIFFERS);
    assert_eq!(result.json_lines()[0]["metadata"], json!(["lease lock"]));
    standby.promote_instead_of(&primary).expect(OK);
    assert!(standby.client.try_lock("lock", TTL).unwrap().is_none());
}

#[test]
fn promotion_does_not_waive_an_index_that_has_failed_only_on_the_standby() {
    let primary = Site::of(Cluster::start_empty(1, 1, 1));
    let standby = primary.beside(1, 1);
    let _archiver = primary.archive();
    drop(standby.follow(&primary, &[]));
    let duplicates = ["a/1", "a/2"].map(|key| {
        let put = v1::OperationPut { key: key.into(), value: r#"{"n":1}"#.into(), condition: None };
        v1::Operation { operation: Some(Operation::Put(put)) }
    });
    standby.client.write_to_standby(duplicates.into(), record_of(&standby).epoch).unwrap();
    run(&primary, "index create numbers --prefix a/ --field n --unique", OK);
    primary.client.wait_for_index("numbers", WAIT_MAX).unwrap();
    primary.await_window();
    run(&standby, "standby promote --accept-data-loss --yes", super::FAILED);
    run(&standby, "standby repair", OK);
    run(&standby, "standby promote --accept-data-loss --yes", OK);
    assert!(standby.client.index("numbers").unwrap().unwrap().is_ready);
}
