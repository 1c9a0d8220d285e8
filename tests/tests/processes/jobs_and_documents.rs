//! A queue and documents under one prefix, through the Rust client, `kritaclient` and REST.

#![allow(clippy::disallowed_methods, reason = "this test drives real processes")]

use std::time::Duration;

use krita_tests::process::Cluster;
use krita_tests::rest::Rest;
use kritaclient::blocking::Client;
use kritaclient::{Json, NewJob, Query, RangeDelete, ScanOptions, TypedItem, is_queue_key};
use serde_json::{Value, json};

const JOBS: u64 = 1_000;
const WAIT: Duration = Duration::from_secs(60);

/// Stores documents on both sides of the queue's keys.
fn fill(client: &Client) {
    for (id, value) in [("a", r#"{"n":4}"#), ("~b", r#"{"n":"5"}"#), ("~c", "{}")] {
        client.put(format!("orders/{id}"), value).unwrap();
    }
    let jobs = (0..JOBS).map(|_| NewJob::json(&json!({ "n": 4 })).unwrap());
    client.queue("orders").send_many(jobs.collect::<Vec<_>>()).unwrap();
    // This waits until the leader has moved the new jobs.
    client.queue("orders").info().unwrap();
}

fn run(cluster: &Cluster, line: &str) -> (String, String) {
    let result = cluster.client_with_input(1, &line.split(' ').collect::<Vec<_>>(), b"");
    assert_eq!(result.code, Some(0), "{}", result.stderr);
    (result.text(), result.stderr)
}

#[test]
fn only_untyped_scans_and_exports_return_jobs() {
    let cluster = Cluster::start_automatic(1);
    let client = Client::connect(cluster.client_options().timeout(WAIT)).unwrap();
    fill(&client);
    for query in [Query::prefix("orders/"), Query::prefix("orders/").reverse()] {
        let (count, explanation) = client.count_explained(query).unwrap();
        assert!(count == 3 && explanation.examined < JOBS / 2, "{count} {explanation:?}");
    }
    assert_eq!(Rest::of(&cluster, 1).get("/v1/count?prefix=orders/").expect(200).json()["count"], 3);
    assert_eq!(run(&cluster, "query orders/ --count").0.trim(), "3");
    assert!(run(&cluster, "query orders/ --sum N").1.contains("no match has a value"));

    let orders = client.typed("orders/", Json::<Value>::new());
    let ids = |items: Vec<TypedItem<Value>>| items.into_iter().map(|item| item.key).collect::<Vec<_>>();
    let two = || ScanOptions { limit: Some(2), ..ScanOptions::default() };
    assert_eq!(ids(orders.scan(two()).map(Result::unwrap).collect()), ["a", "~b"]);
    assert_eq!(ids(client.transact(|t| orders.in_transaction(t).scan(two())).unwrap()), ["a", "~b"]);

    // A type that has ignored a member cannot replace it, even in a transaction that has not read the key.
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Outdated {}
    let outdated = client.typed("newer/", Json::<Outdated>::new());
    client.put("newer/k", r#"{"added":1}"#).unwrap();
    let read = outdated.get("k").unwrap().expect("the key exists").value;
    let put = |key| client.transact(|t| outdated.in_transaction(t).put(key, &read));
    assert!(matches!(put("k"), Err(kritaclient::Error::Codec(_))) && put("absent").is_ok());
    assert_eq!(client.get("newer/k").unwrap().expect("the key exists").value, r#"{"added":1}"#);

    // The commit validates a reverse scan against all keys, and repeats a count without the jobs.
    let seen = client.transact(|t| {
        t.put("other", "");
        Ok((t.scan_reverse(ScanOptions::prefix("orders/"))?, t.count(Query::prefix("orders/"))?))
    });
    let (items, count) = seen.unwrap();
    assert!(count == 3 && is_queue_key(&items[2].0));
    assert!(run(&cluster, "export - --prefix orders/").0.lines().count() > JOBS as usize);
}

#[test]
fn range_delete_spares_queues_and_locks_and_says_so() {
    let cluster = Cluster::start_automatic(1);
    let client = Client::connect(cluster.client_options().timeout(WAIT)).unwrap();
    let rest = Rest::of(&cluster, 1);
    fill(&client);
    let lock = client.lock("orders/import", WAIT).unwrap();
    for (line, keys, locks) in [
        ("delete --prefix ord --dry-run", "would delete 3 keys", ""),
        ("delete --prefix ord --yes", "deleted 3 keys", "spares 1 held lock"),
    ] {
        let (result, notes) = run(&cluster, line);
        assert_eq!(result, keys);
        assert!(notes.contains("spares the queue \"orders\"") && notes.contains(locks), "{notes}");
    }
    assert_eq!(run(&cluster, "delete --prefix orders/a --dry-run").1, "");
    let import = cluster.client_with_input(
        1,
        &["import", "-", "--overwrite"],
        b"{\"key\":\"orders/import\",\"value\":\"1\"}\n",
    );
    assert!(import.stderr.contains("orders/import: cannot write the key"), "{}", import.stderr);
    let target = "/v1/range?prefix=orders/&keep_queues=true";
    let first = rest.call("DELETE", target, &[], b"").expect(428).json();
    let cursor = first["cursor"].as_str().unwrap();
    assert_eq!(
        rest.call("DELETE", &format!("{target}&cursor={cursor}"), &[], b"").expect(200).json(),
        json!({ "deleted": 0, "cursor": null, "spared_queues": ["orders"], "spared_locks": 1 })
    );
    assert_eq!(client.delete_to_end(&mut RangeDelete::prefix("~queues/").delete_queues()).unwrap(), 0);
    // The first request of a purge is no success, because it deletes nothing.
    assert!(rest.call("DELETE", "/v1/queues/orders/jobs", &[], b"").expect(428).json()["cursor"].is_string());
    assert_eq!(client.queue("orders").info().unwrap().counts.unwrap().depth(), JOBS);
    let (result, notes) = run(&cluster, "delete --prefix ord --yes --delete-queues");
    assert!(
        result == format!("deleted {JOBS} keys") && notes.contains("deletes the queue"),
        "{result} {notes}"
    );
    assert_eq!(client.queue("orders").info().unwrap().counts.unwrap().depth(), 0);
    assert_eq!(client.get("orders/import").unwrap().unwrap().version, lock.fence().number());
}
