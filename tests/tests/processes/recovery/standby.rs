//! What a standby serves and refuses, and what keeps its commands from destroying data.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use bytes::Bytes;
use krita_tests::process::{Cluster, StopOnDrop};
use krita_tests::rest::Rest;
use kritaclient::{ScanOptions, WatchFrom, WatchOptions};

use super::shop::{self, Shop};
use super::{FAILED, OK, Site};

const USAGE: i32 = 2;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn contents(site: &Site, prefix: &'static str) -> Vec<(Bytes, Bytes)> {
    site.client
        .scan(ScanOptions::prefix(prefix))
        .map(|item| item.map(|it| (it.key, it.value)).unwrap())
        .collect()
}

fn assert_read_only(site: &Site) {
    for line in [
        "put a 1",
        "delete shop/payer",
        "add a 1",
        "delete --prefix shop/ --yes",
        "queue send ship job",
        "queue receive ship",
        "queue purge ship --yes",
    ] {
        let refused = site.cluster.client(1, &words(line));
        assert!(refused.code != Some(OK) && refused.stderr.contains("read-only"), "{line}: {refused:?}");
    }
    let rest = Rest::of(&site.cluster, 1);
    let body = rest.put("/v1/kv/a", &[("Idempotency-Key", "new")], b"1").expect(403).json();
    assert_eq!(body["error"]["read_only"], true);
    assert!(site.client.put("a", "1").unwrap_err().is_read_only());
    rest.call("POST", "/v1/leases/a?ttl=10", &[], b"").expect(403);
}

#[test]
fn standby_serves_whole_transactions_and_mirrors_the_metadata() {
    let primary = Site::of(Cluster::start_empty(1, 1, 1));
    Shop::open(&primary);
    let run = |site: &Site, line: &str| site.control(&words(line)).expect(OK).text().to_owned();
    for line in ["role create clerk --read shop/", "token create old --role clerk", "quota set large/ 1GiB"] {
        run(&primary, line);
    }
    let (_archiver, standby) = (primary.archive(), primary.beside(1, 4));
    run(&standby, "token create standby-monitor --monitor");
    let _follower = standby.follow(&primary, &[]);
    let (start, has_ended) = (primary.client.put("start", "").unwrap().version, AtomicBool::new(false));
    thread::scope(|scope| {
        let _stop = StopOnDrop(&has_ended);
        scope.spawn(|| {
            let mut seen = 0;
            while !has_ended.load(Ordering::Relaxed) {
                let paid = shop::check(&shop::read(&standby.client));
                assert!(paid >= std::mem::replace(&mut seen, paid), "the standby went back");
            }
        });
        Shop::at(&primary).run(0, |await_orders| {
            await_orders();
            standby.await_catch_up();
        });
    });
    // The history has idempotency records, which only the archiver may see.
    let mut options = WatchOptions::prefix("");
    options.from = WatchFrom::AfterVersion(start);
    assert!(primary.client.watch(options).unwrap().take(20).all(|change| !change.unwrap().key.is_empty()));

    // The primary's only shard commits these at once, which no transaction of the standby can.
    let large = (0..6).map(|it| (Bytes::from(format!("large/{it}")), Bytes::from(vec![it; 700_000])));
    assert!(primary.client.put_many(large.collect()).iter().all(Result::is_ok));
    for line in [
        "token revoke old --yes",
        "token create new --role clerk",
        "role grant clerk --write shop/",
        "index drop refs --yes",
    ] {
        run(&primary, line);
    }
    primary.cluster.client(1, &words("queue configure ship --max-attempts 7")).expect(OK);
    primary.client.put("shop/doc/duplicate", r#"{"ref":"seat"}"#).unwrap();
    standby.await_catch_up();
    assert!(
        ["shop/", "large/"]
            .into_iter()
            .all(|prefix| contents(&standby, prefix) == contents(&primary, prefix))
    );
    let [wanted, found] = [&primary, &standby].map(|site| site.client.read_cluster(true).unwrap());
    assert_eq!(Vec::from_iter(found.tokens.iter().map(|it| &*it.name)), ["new", "standby-monitor"]);
    assert_eq!(
        (&found.roles[0].grants, found.indexes.len(), found.quotas.len()),
        (&wanted.roles[0].grants, 0, 1)
    );

    assert_read_only(&standby);
    let depth = |site: &Site| {
        Rest::of(&site.cluster, 1).get("/v1/queues/ship").expect(200).json()["counts"]["ready"]
            .as_u64()
            .unwrap()
    };
    assert_eq!(depth(&standby), depth(&primary));
    let queue = Rest::of(&standby.cluster, 1).get("/v1/queues/ship").expect(200).json();
    assert_eq!(queue["settings"]["max_attempts"], 7);
    assert!(run(&standby, "status").contains("read-only standby with a lag of"));
    let acquire = |site: &Site| {
        Rest::of(&site.cluster, 1).call(
            "POST",
            "/v1/leases/job?ttl=600",
            &[("Idempotency-Key", "lease")],
            b"",
        )
    };
    acquire(&primary).expect(200);
    let third = primary.beside(1, 1);
    drop(third.follow(&primary, &[]));
    standby.promote_instead_of(&primary).expect(OK);
    assert!(third.promote_instead_of(&primary).expect(FAILED).stderr.contains("demoted for another"));
    // The copy of the lease has another version, so the record of its grant must not confirm it.
    acquire(&standby).expect(400);
    assert_read_only(&primary);
    assert!(run(&standby, "events --kind standby_changed").contains("promoted"));
}

#[test]
fn commands_refuse_to_destroy_the_only_copy_of_a_write() {
    let primary = Site::of(Cluster::start_empty(1, 1, 2));
    let standby = primary.beside(1, 2);
    let follow = ["standby", "follow", &primary.location];
    let refuses = |site: &Site, arguments: &[&str], code: i32, reason: &str| {
        let refused = site.control(arguments).expect(code);
        assert!(refused.stderr.contains(reason), "{refused:?}");
    };
    refuses(&standby, &follow, FAILED, "backups");
    refuses(&standby, &words("standby promote --accept-data-loss"), FAILED, "not a standby");
    primary.client.put("a", "1").unwrap();
    let archiver = primary.archive();
    refuses(&primary, &[&follow[..], &["--discard-data"]].concat(), FAILED, "is a primary");
    refuses(&primary, &words("standby demote"), USAGE, "--yes");
    primary.control(&words("standby demote --yes")).expect(OK);
    refuses(&primary, &follow, FAILED, "own archive");
    primary.control(&words("standby demote --undo --yes")).expect(OK);

    let follower = standby.follow(&primary, &[]);
    refuses(&standby, &words("standby promote"), USAGE, "--accept-data-loss");
    assert!(standby.promote_instead_of(&standby).expect(FAILED).stderr.contains("another cluster"));
    refuses(&standby, &["backup", "create", &standby.location], FAILED, "standby");

    // The primary's history forks, so the standby must load a new timeline.
    primary.control(&["backup", "restore", &primary.location, "--mix", "--yes"]).expect(OK);
    primary.client.delete("a").unwrap();
    primary.client.put("b", "2").unwrap();
    standby.await_catch_up();
    assert_eq!(contents(&standby, ""), contents(&primary, ""));

    drop((archiver, follower));
    let moved = format!("{}.moved", primary.location);
    std::fs::rename(&primary.location, &moved).unwrap();
    refuses(&standby, &words("standby promote --accept-data-loss"), FAILED, "--offline");
    standby.control(&words("standby promote --accept-data-loss --offline")).expect(OK);
    standby.client.put("b", "3").unwrap();
    // A service manager starts the follower again.
    refuses(&standby, &["standby", "follow", &moved, "--discard-data"], OK, "was promoted");
    assert_eq!(contents(&standby, ""), [("b".into(), "3".into())]);
}
