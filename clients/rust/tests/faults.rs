//! The async client against fake nodes: routing, failover, request ids, unknown outcomes, batches and scans.
#![allow(clippy::disallowed_methods, missing_docs, reason = "the tests use real clocks and sockets")]

mod bundles;
mod bundling;
mod fake;
mod locks;
mod overload;
mod querying;
mod scanning;
mod sharding;
mod steps;
mod tunnel;
mod waiting;
mod watching;

use std::time::{Duration, Instant};

use bytes::Bytes;
use fake::{Fake, Fault, refusal, session_refusal};
use krita_proto::v1;
use kritaclient::{
    Add, Client, Condition, Error, ErrorCode, Operation, OperationOutcome, ScanOptions, Transaction,
};

#[tokio::test]
async fn client_puts_gets_and_deletes_a_key() {
    let cluster = Fake::start(3, 4).await;
    let client = cluster.client().await;
    let written = client.put("k", "v").await.unwrap();
    let entry = client.get("k").await.unwrap().unwrap();
    assert_eq!((&entry.value[..], entry.version), (&b"v"[..], written.version));
    assert!(client.delete("k").await.unwrap().existed);
    assert!(!client.delete("k").await.unwrap().existed);
    assert_eq!(client.get("k").await.unwrap(), None);
    let world = cluster.world();
    assert!(world.requests.iter().all(|(node, _)| *node == world.leader), "straight to the leader");
}

#[tokio::test]
async fn write_outlasts_its_token_and_a_failure_of_the_callback() {
    let cluster = Fake::start(1, 1).await;
    let tokens = [Ok("expired"), Ok(fake::TOKEN), Err("the provider is down"), Ok(fake::TOKEN)];
    let tokens = std::sync::Arc::new(std::sync::Mutex::new(tokens.into_iter()));
    let source = tokens.clone();
    let next = move || std::future::ready(source.lock().unwrap().next().unwrap().map(str::to_owned));
    let client = Client::connect(cluster.options().token_callback(next)).await.unwrap();
    client.put("k", "first").await.unwrap();
    cluster.world().faults.extend([Fault::ApplyAndClose, Fault::Refuse(refusal(ErrorCode::Unauthenticated))]);
    client.put("k", "second").await.unwrap();
    assert_eq!(cluster.world().applied, 2);
    assert_eq!(tokens.lock().unwrap().len(), 0);

    let wrong = || std::future::ready(Ok::<_, Error>("wrong".to_owned()));
    let refused = Client::connect(cluster.options().token_callback(wrong)).await;
    assert!(matches!(refused, Err(Error::Denied(_))));
}

#[tokio::test]
async fn leader_hint_is_followed_and_cached() {
    let cluster = Fake::start(3, 1).await;
    let client = cluster.client().await;
    client.get("k").await.unwrap();
    cluster.world().leader = 3;
    client.put("k", "v").await.unwrap();
    client.get("k").await.unwrap();
    let nodes: Vec<_> = cluster.world().requests.iter().map(|(node, _)| *node).collect();
    assert_eq!(nodes, [1, 1, 3, 3]);
}

#[tokio::test]
async fn write_with_a_lost_response_is_applied_once() {
    let cluster = Fake::start(3, 1).await;
    let client = cluster.client().await;
    for fault in [Fault::ApplyAndClose, Fault::Close, Fault::Silence] {
        let before = cluster.world().applied;
        cluster.world().faults.push_back(fault.clone());
        let written = client.put("k", "v").await.unwrap();
        assert_eq!((written.version, cluster.world().applied), (before + 1, before + 1), "{fault:?}");
    }
}

#[tokio::test]
async fn rejected_session_is_replaced_if_nothing_was_applied() {
    let cluster = Fake::start(1, 1).await;
    let client = cluster.client().await;
    client.put("k", "1").await.unwrap();
    cluster.world().faults.push_back(Fault::Refuse(session_refusal()));
    client.put("k", "2").await.unwrap();
    let world = cluster.world();
    assert_eq!(world.applied, 2);
    let [first, second] = world.request_ids[..] else { panic!("expected two writes") };
    assert_ne!(first.session, second.session);
    assert!(second.register_until_ms > 5_000_000, "the new session uses the rejection's log time");
}

#[tokio::test]
async fn write_has_an_unknown_outcome_if_its_session_is_rejected_after_a_lost_attempt() {
    let cluster = Fake::start(1, 1).await;
    let client = cluster.client().await;
    client.put("k", "1").await.unwrap();
    cluster.world().faults.extend([Fault::ApplyAndClose, Fault::Refuse(session_refusal())]);
    let error = client.put("k", "2").await.unwrap_err();
    assert!(matches!(error, Error::UnknownOutcome(_)), "{error}");
    client.put("k", "3").await.unwrap();
    assert_eq!(cluster.world().applied, 3, "the client continues with a new session");
}

#[tokio::test]
async fn read_only_cluster_differs_from_a_missing_grant() {
    let cluster = Fake::start(1, 1).await;
    let client = cluster.client().await;
    for (message, is_read_only) in [("any wording", true), (krita_proto::error::STANDBY_MESSAGE, false)] {
        let mut denial = refusal(ErrorCode::PermissionDenied);
        (denial.message, denial.read_only) = (message.to_owned(), is_read_only);
        cluster.world().faults.push_back(Fault::Refuse(denial));
        let error = client.put("k", "v").await.unwrap_err();
        assert!(matches!(error, Error::Denied(_)), "{error}");
        assert_eq!(error.is_read_only(), is_read_only);
        assert_eq!(error.advice() == error.code().row().advice, !is_read_only);
    }
}

#[tokio::test]
async fn failed_resolve_keeps_the_outcome_unknown() {
    let cluster = Fake::start(1, 1).await;
    let client = cluster.client().await;
    let denied = || Fault::Refuse(refusal(ErrorCode::PermissionDenied));
    cluster.world().faults.extend([Fault::ApplyAndClose, denied()]);
    let mut error = client.put("k", "v").await.unwrap_err();
    for _ in 0..2 {
        cluster.world().faults.push_back(denied());
        error = client.resolve(&error).await.unwrap_err();
        assert!(matches!(error, Error::UnknownOutcome(_)), "it was applied: {error}");
        assert_eq!(error.to_string().matches("cannot settle it yet").count(), 1, "{error}");
    }
    assert_eq!(client.resolve(&error).await, Ok(Some(1)));
    let stranger = cluster.client().await.resolve(&error).await.unwrap_err();
    assert!(matches!(stranger, Error::UnknownOutcome(_)), "{stranger}");
}

#[tokio::test]
async fn rejection_after_a_lost_attempt_gives_an_unknown_outcome_only_for_writes() {
    let cluster = Fake::start(1, 1).await;
    let client = cluster.client().await;
    for code in [ErrorCode::PermissionDenied, ErrorCode::InvalidArgument] {
        cluster.world().faults.extend([Fault::ApplyAndClose, Fault::Refuse(refusal(code))]);
        assert!(matches!(client.put("k", "v").await, Err(Error::UnknownOutcome(_))), "{code}");
        cluster.world().faults.extend([Fault::Close, Fault::Refuse(refusal(code))]);
        assert_eq!(client.get("k").await.unwrap_err().code(), code);
        cluster.world().faults.push_back(Fault::Refuse(refusal(code)));
        assert_eq!(client.put("k", "v").await.unwrap_err().code(), code);
    }
}

#[tokio::test]
async fn timeout_error_code_depends_on_whether_the_nodes_responded() {
    let cluster = Fake::start(3, 1).await;
    let mut options = cluster.options();
    options.timeout = Duration::from_millis(500);
    let client = Client::connect(options).await.unwrap();
    let began = Instant::now();
    // A long backoff leaves the last attempt enough time, even on a busy machine.
    let unavailable = v1::Error { retry_after_ms: 200, ..refusal(ErrorCode::Unavailable) };
    cluster.world().always = Some(Fault::Refuse(unavailable));
    assert_eq!(client.put("k", "v").await.unwrap_err().code(), ErrorCode::Unavailable);
    assert_eq!(client.get("k").await.unwrap_err().code(), ErrorCode::Unavailable);
    cluster.world().always = Some(Fault::Silence);
    assert_eq!(client.put("k", "v").await.unwrap_err().code(), ErrorCode::UnknownOutcome);
    assert_eq!(client.get("k").await.unwrap_err().code(), ErrorCode::DeadlineExceeded);
    assert!(began.elapsed() < Duration::from_secs(4));
    assert_eq!(cluster.world().applied, 0);
}

#[tokio::test]
async fn admin_command_waits_a_limited_time_for_an_election() {
    let cluster = Fake::start(2, 1).await;
    let client = cluster.client().await;
    let electing = || Fault::Refuse(refusal(ErrorCode::Unavailable));
    cluster.world().faults.extend([electing(), electing(), electing()]);
    assert_eq!(client.revoke_token("old").await, Ok(()));
    assert_eq!(cluster.world().requests.len(), 4, "both nodes twice");
    cluster.world().always = Some(electing());
    assert_eq!(client.revoke_token("old").await.unwrap_err().code(), ErrorCode::Unavailable);
}

#[tokio::test]
async fn admin_command_has_an_unknown_outcome_if_rejected_after_a_lost_attempt() {
    let cluster = Fake::start(2, 1).await;
    let client = cluster.client().await;
    let gone = Fault::Refuse(refusal(ErrorCode::InvalidArgument));
    cluster.world().faults.extend([Fault::ApplyAndClose, gone.clone()]);
    assert_eq!(client.revoke_token("old").await.unwrap_err().code(), ErrorCode::UnknownOutcome);
    cluster.world().faults.push_back(gone);
    assert_eq!(client.revoke_token("old").await.unwrap_err().code(), ErrorCode::InvalidArgument);
}

#[tokio::test]
async fn client_fails_over_from_a_dead_leader() {
    let mut cluster = Fake::start(3, 8).await;
    let client = cluster.client().await;
    client.put("k", "v").await.unwrap();
    cluster.kill(1).await;
    cluster.world().leader = 2;
    for number in 0..20 {
        client.put(format!("k{number}"), "v").await.unwrap();
    }
    assert_eq!(cluster.world().applied, 21);
    let late = cluster.client().await;
    assert!(late.get("k").await.unwrap().is_some(), "the client skips the dead seed node");
}

#[tokio::test]
async fn wrong_token_fails_the_connect() {
    let cluster = Fake::start(1, 1).await;
    let error = Client::connect(cluster.options().token("guess")).await.unwrap_err();
    assert!(matches!(error, Error::Denied(_)), "{error}");
    assert_eq!(error.exit_code(), 4);
}

#[tokio::test]
async fn invalid_ca_is_a_configuration_error() {
    let cluster = Fake::start(1, 1).await;
    let mut options = cluster.options();
    options.security = kritaclient::Security::Tls { ca_pem: b"nonsense".to_vec() };
    assert!(matches!(Client::connect(options).await, Err(Error::Configuration(_))));
}

#[tokio::test]
async fn concurrent_writes_stay_within_the_session_window() {
    let cluster = Fake::start(1, 1).await;
    let client = cluster.client().await;
    let mut tasks = tokio::task::JoinSet::new();
    for number in 0..1000 {
        let client = client.clone();
        tasks.spawn(async move { client.put(format!("k{number}"), "v").await });
    }
    while let Some(result) = tasks.join_next().await {
        result.unwrap().unwrap();
    }
    // The fake node asserts that each request id is within the window.
    let world = cluster.world();
    assert_eq!((world.applied, world.data.len()), (1000, 1000));
}

#[tokio::test]
async fn batch_is_grouped_and_returns_a_result_per_operation() {
    let cluster = Fake::start(3, 16).await;
    let client = cluster.client().await;
    let pairs =
        (0..5000).map(|number| (Bytes::from(format!("k{number:05}")), Bytes::from(format!("v{number}"))));
    let pairs: Vec<_> = pairs.collect();
    for result in client.put_many(pairs.clone()).await {
        result.unwrap();
    }
    assert!(cluster.world().requests.len() <= 32, "{} round trips", cluster.world().requests.len());
    let keys = pairs.iter().map(|(key, _)| key.clone()).collect();
    for (got, (_, value)) in client.get_many(keys).await.into_iter().zip(&pairs) {
        assert_eq!(got.unwrap().unwrap().value, *value);
    }
    let failing = Operation::Put { key: "c".into(), value: "x".into(), condition: Condition::IfVersion(3) };
    let results = client
        .batch(vec![
            Operation::get("k00007"),
            failing,
            Operation::get("absent"),
            Operation::put("", "no key"),
        ])
        .await;
    let OperationOutcome::Got(Some(entry)) = results[0].as_ref().unwrap() else { panic!("{results:?}") };
    assert_eq!(&entry.value[..], b"v7");
    let failed = results[1].as_ref().unwrap_err();
    assert!(matches!(failed, Error::ConditionFailed { current_version: 9, operation: 1, .. }), "{failed:?}");
    assert!(matches!(results[3], Err(Error::InvalidRequest(_))));
}

#[tokio::test]
async fn scan_is_ordered_across_shards_despite_faults() {
    let cluster = Fake::start(3, 7).await;
    let client = cluster.client().await;
    let keys: Vec<_> = (0..500).map(|number| Bytes::from(format!("p{number:04}"))).collect();
    let pairs = keys.iter().map(|key| (key.clone(), key.clone())).chain([("q".into(), "q".into())]);
    for result in client.put_many(pairs.collect()).await {
        result.unwrap();
    }
    cluster.world().faults.extend([
        Fault::Close,
        Fault::Silence,
        Fault::Refuse(refusal(ErrorCode::NotReady)),
    ]);
    let mut scan = client.scan(ScanOptions { page_items: 5, ..ScanOptions::prefix("p") });
    let mut got = Vec::new();
    while let Some(item) = scan.next().await {
        let item = item.unwrap();
        assert_eq!(item.key, item.value);
        got.push(item.key);
    }
    assert_eq!(got, keys);
    let mut few = client.scan(ScanOptions::prefix("").keys_only().limit(3));
    for key in &keys[..3] {
        assert_eq!(few.next().await.unwrap().unwrap().key, key);
    }
    assert!(few.next().await.is_none());
}

#[tokio::test]
async fn token_rotation_is_not_retried() {
    let cluster = Fake::start(3, 1).await;
    let client = cluster.client().await;
    cluster.world().faults.push_back(Fault::ApplyAndClose);
    let error = client.rotate_token("till", Duration::from_secs(60)).await.unwrap_err();
    assert!(matches!(error, Error::UnknownOutcome(_)), "{error}");
    assert_eq!(cluster.world().requests.len(), 1, "the rotation is not retried");
}

#[tokio::test]
async fn scan_of_a_recreated_cluster_is_complete() {
    let cluster = Fake::start(3, 1).await;
    cluster.world().cluster_id = "lost".into();
    let client = cluster.client().await;
    for key in 0..20 {
        client.put(format!("key{key}"), "v").await.unwrap();
    }
    {
        let mut world = cluster.world();
        world.restore();
        world.shard_count = 8;
    }
    client.cluster_status().await.unwrap();
    let mut scan = client.scan(ScanOptions::default());
    let mut found = 0;
    while let Some(item) = scan.next().await {
        item.unwrap();
        found += 1;
    }
    assert_eq!(found, 20);
}

/// The nodes have restarted as a new cluster, and the client has not noticed yet.
#[tokio::test]
async fn scan_during_cluster_recreation_fails_or_is_complete() {
    let cluster = Fake::start(3, 1).await;
    cluster.world().cluster_id = "lost".into();
    let client = cluster.client().await;
    for key in 0..20 {
        client.put(format!("key{key}"), "v").await.unwrap();
    }
    {
        let mut world = cluster.world();
        world.restore();
        world.shard_count = 8;
        world.faults.push_back(Fault::Close);
    }
    let mut found = Vec::new();
    for _ in 0..2 {
        let mut scan = client.scan(ScanOptions::default());
        let (mut items, mut has_failed) = (0, false);
        while let Some(item) = scan.next().await {
            items += u32::from(item.is_ok());
            has_failed |= item.is_err();
        }
        found.push((items, has_failed));
    }
    assert!(found[0].1 || found[0].0 == 20, "{found:?}");
    assert_eq!(found[1], (20, false));
}

#[tokio::test]
async fn health_lists_an_unreachable_member() {
    let mut cluster = Fake::start(3, 1).await;
    let client = cluster.client().await;
    cluster.kill(2).await;
    let health = client.health().await.unwrap();
    let found: Vec<_> = health.iter().map(|member| (member.node_number, member.status.is_ok())).collect();
    assert_eq!(found, [(1, true), (2, false), (3, true)]);
    assert_eq!(client.cluster_status().await.unwrap().members.len(), 3);
}

#[tokio::test]
async fn health_reports_a_different_node_at_a_members_address() {
    let (cluster, other) = (Fake::start(3, 1).await, Fake::start(3, 1).await);
    cluster.world().cluster_id = "ours".into();
    other.world().cluster_id = "theirs".into();
    let (first, foreign) = (cluster.world().addresses[0].clone(), other.world().addresses[2].clone());
    cluster.world().addresses[1..].clone_from_slice(&[first.clone(), foreign.clone()]);
    let health = cluster.client().await.health().await.unwrap();
    let found: Vec<_> = health
        .into_iter()
        .map(|member| (member.node_id, member.status.map(drop).map_err(|error| error.to_string())))
        .collect();
    let refused = |who: String| Err(format!("UNAVAILABLE: a different node responds at {who}"));
    assert_eq!(
        found,
        [
            ("node1".to_owned(), Ok(())),
            ("node2".to_owned(), refused(format!("{first}: node1, number 1"))),
            (
                "node3".to_owned(),
                refused(format!("{foreign}: node3 of a different cluster with the same name"))
            ),
        ]
    );
}

#[test]
fn blocking_client_puts_and_lists_keys() {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let cluster = runtime.block_on(Fake::start(3, 4));
    let client = kritaclient::blocking::Client::connect(cluster.options()).unwrap();
    for key in ["b", "a", "c"] {
        client.put(key, "v").unwrap();
    }
    let keys: Vec<_> = client.list_keys("").map(|item| item.unwrap().key).collect();
    assert_eq!(keys, ["a", "b", "c"]);
}

#[tokio::test]
async fn silent_seed_node_does_not_delay_the_connect() {
    let cluster = Fake::start(1, 1).await;
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut options = cluster.options();
    options.nodes.insert(0, silent.local_addr().unwrap().to_string());
    options.connect_timeout = Duration::from_secs(60);
    let began = Instant::now();
    let client = Client::connect(options).await.unwrap();
    client.put("k", "v").await.unwrap();
    assert!(began.elapsed() < Duration::from_secs(30), "{:?}", began.elapsed());
    drop(silent);
}

#[tokio::test]
async fn with_timeout_does_not_affect_the_original_client() {
    let cluster = Fake::start(1, 1).await;
    let client = cluster.client().await.with_timeout(Duration::from_secs(120));
    client.put("k", "v").await.unwrap();
    cluster.world().always = Some(Fault::Silence);
    let began = Instant::now();
    let hasty = client.with_timeout(Duration::from_millis(50));
    assert_eq!(hasty.get("k").await.unwrap_err().code(), ErrorCode::DeadlineExceeded);
    let results = hasty.get_many(vec![Bytes::from("a"), Bytes::from("b")]).await;
    assert!(results.iter().all(Result::is_err));
    assert!(began.elapsed() < Duration::from_secs(60), "the original timeout has applied");
    cluster.world().always = None;
    assert!(client.get("k").await.unwrap().is_some());
}

#[tokio::test]
async fn oversized_get_many_is_split() {
    let cluster = Fake::start(1, 2).await;
    let client = cluster.client().await;
    let pairs: Vec<_> = (0..100).map(|number| format!("{number}")).map(|text| (text.clone(), text)).collect();
    client
        .put_many(pairs.iter().map(|(key, value)| (key.clone().into(), value.clone().into())).collect())
        .await;
    cluster.world().gets_max = Some(7);
    let keys: Vec<Bytes> = pairs.iter().map(|(key, _)| key.clone().into()).collect();
    for (key, got) in keys.iter().zip(client.get_many(keys.clone()).await) {
        assert_eq!(got.unwrap().unwrap().value, *key);
    }
    assert!(client.batch(keys.into_iter().map(Operation::get).collect()).await.iter().all(Result::is_ok));
}

#[tokio::test]
async fn first_call_connects_with_retries() {
    let cluster = Fake::start(3, 1).await;
    cluster.world().connections_refused = 7;
    let client = Client::new(cluster.options()).unwrap();
    client.put("k", "v").await.unwrap();
    assert_eq!(cluster.world().connections_refused, 0);
    let addresses = cluster.world().addresses.clone();
    assert_eq!(client.known_nodes(), addresses);
    let mut options = cluster.options();
    options.nodes.truncate(1);
    let client = Client::new(options).unwrap();
    assert_eq!(client.known_nodes(), addresses[..1]);
    client.get("k").await.unwrap();
    assert_eq!(client.known_nodes(), addresses, "the client has discovered the other nodes");
}

#[tokio::test]
async fn connection_attempt_continues_after_its_caller_times_out() {
    let cluster = Fake::start(1, 1).await;
    cluster.greets.send_replace(false);
    let mut options = cluster.options();
    options.connect_timeout = Duration::from_secs(60);
    let client = Client::new(options).unwrap();
    let hasty = client.with_timeout(Duration::from_millis(20));
    for _ in 0..3 {
        assert!(matches!(hasty.get("k").await, Err(Error::Unavailable(_))));
    }
    cluster.greets.send_replace(true);
    assert_eq!(client.get("k").await, Ok(None));
    assert_eq!(cluster.world().connections, 2, "one to the node, and one to the core that leads");
}

#[tokio::test]
async fn failed_add_names_its_key_and_position() {
    let cluster = Fake::start(1, 1).await;
    let client = cluster.client().await;
    // The batch fails as a whole, and then each add fails alone. The last refusal is for the commit.
    let refuse = |operation| Fault::Refuse(v1::Error { operation, ..refusal(ErrorCode::OutOfBounds) });
    cluster.world().faults.extend([1, 0, 0, 1].map(refuse));
    let add = |key: &'static str| Add::new(key, -1).at_least(0);
    let batch = client.run_batch(vec![add("m").into(), add("n").into()]).await.remove(1).unwrap_err();
    let operations = vec![Operation::put("a", "v").into(), add("n").into()];
    let commit = client.commit_batch(vec![], vec![], operations).await.unwrap_err();
    for error in [batch, commit] {
        assert!(matches!(&error, Error::AddFailed { key, operation: 1, .. } if key == "n"), "{error:?}");
    }
    assert_eq!(cluster.world().requests.len(), 4, "no request is repeated");
}

#[tokio::test]
async fn read_only_transaction_has_no_unknown_outcome_if_its_validation_is_lost() {
    let cluster = Fake::start(1, 1).await;
    let client = cluster.client().await;
    for result in [Ok(()), Err(Error::new(ErrorCode::Internal, "the function's verdict"))] {
        cluster.world().always = None;
        let hurried = client.with_timeout(Duration::from_millis(300));
        let ended = hurried.transact(async |t| {
            t.get_many(vec!["a".into(), "b".into()]).await?;
            cluster.world().always = Some(Fault::Close);
            result.clone()
        });
        assert!(matches!(ended.await, Err(Error::Unavailable(_))));
    }
}

#[tokio::test]
async fn one_timeout_covers_all_reads_of_a_transaction() {
    let cluster = Fake::start(1, 1).await;
    let client = cluster.client().await.with_timeout(Duration::from_millis(100));
    // Spawning also checks that the future is `Send`.
    let ended = tokio::spawn(async move {
        let read_on = async |t: &mut Transaction| {
            for number in 0..1_000_000 {
                t.get(number.to_string()).await?;
            }
            Ok(())
        };
        client.transact(read_on).await
    });
    assert_eq!(ended.await.unwrap().unwrap_err().code(), ErrorCode::DeadlineExceeded);
}
