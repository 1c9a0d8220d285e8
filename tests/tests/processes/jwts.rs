//! A real node accepts the JWTs of npm's `oidc-provider`, which `tests/oidc/provider.js` starts on loopback.

#![allow(clippy::disallowed_methods, reason = "these tests use real processes")]

use std::fs;
use std::io::{BufRead, BufReader, Lines, Write};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use krita_proto::v1;
use krita_tests::calls::Channel;
use krita_tests::npm::with_tools;
use krita_tests::process::{Cluster, TestDirectory, end, signal, wait_until};
use krita_tests::rest::Rest;
use kritaclient::blocking::Client;
use kritaclient::{Error, ErrorCode, WatchOptions};
use prost::Message as _;
use serde_json::{Value, json};

const WAIT_MAX: Duration = Duration::from_secs(60);

/// The gRPC statuses that ask for a retry.
const RESOURCE_EXHAUSTED: u32 = 8;
const UNAVAILABLE: u32 = 14;

pub(crate) struct Provider {
    process: Child,
    replies: Lines<BufReader<ChildStdout>>,
    pub(crate) issuer: String,
}

impl Drop for Provider {
    fn drop(&mut self) {
        end(&mut self.process);
    }
}

impl Provider {
    /// Starts a provider, and a node with a token for its JWTs. Returns `None` if npm is unavailable.
    fn start_with_cluster() -> Option<(Self, Cluster)> {
        Self::start_with(json!({}), &[])
    }

    /// Adds fields to the issuer's configuration, and variables to the node's.
    fn start_with(mut fields: Value, variables: &[(&str, &str)]) -> Option<(Self, Cluster)> {
        let provider = Self::start()?;
        fields["issuer"] = json!(provider.issuer);
        fields["audience"] = json!("krita");
        let issuers = json!([fields]).to_string();
        let mut variables = variables.to_vec();
        variables.push(("KRITA_JWT_ISSUERS", issuers.as_str()));
        let cluster = Cluster::start_empty_with(1, 1, 2, &variables);
        provider.create_token(&cluster);
        Some((provider, cluster))
    }

    pub(crate) fn start() -> Option<Self> {
        let mut node = Command::new("node");
        node.arg(with_tools("tests/oidc")?.join("provider.js"));
        let mut process = node.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("Node.js starts");
        let replies = BufReader::new(process.stdout.take().unwrap()).lines();
        let mut provider = Self { process, replies, issuer: String::new() };
        provider.issuer = provider.replies.next().expect("the provider starts").unwrap();
        Some(provider)
    }

    fn create_token(&self, cluster: &Cluster) {
        let issuer = &self.issuer;
        let line =
            format!("token create pay --issuer {issuer} --subject pay --admin pay/ --create l/ --read l/");
        let create =
            || Some(cluster.control(1, &Vec::from_iter(line.split(' ')))).filter(|it| it.code == Some(0));
        let created = wait_until("the cluster supports JWTs", WAIT_MAX, create).unwrap();
        assert_eq!(created.stdout, b"token pay accepts JWTs, and has no secret\n");
    }

    pub(crate) fn ask(&mut self, command: &str) -> String {
        writeln!(self.process.stdin.as_mut().unwrap(), "{command}").unwrap();
        self.replies.next().expect("the provider replies").unwrap()
    }
}

/// Writes a key over REST, gRPC and the native protocol. Expects a rejection if there is a reason.
fn put_everywhere(cluster: &Cluster, jwt: &str, reason: Option<&str>) {
    let rest = Rest::of(cluster, 1).with_token(jwt);
    let response = rest.put("/v1/kv/pay/1", &[], b"v");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    // A busy node sheds handshakes and requests, and is not ready for an unknown key while the provider is slow.
    let grpc = wait_until("gRPC has a final status", WAIT_MAX, || {
        runtime.block_on(async {
            let put = v1::Put { key: "pay/1".into(), ..Default::default() }.encode_to_vec();
            let channel = Channel::open(&rest).await.ok()?;
            let status = channel.call("/krita.v1.Krita/Put", &put).await.unwrap();
            (![RESOURCE_EXHAUSTED, UNAVAILABLE].contains(&status)).then_some(status)
        })
    });
    let grpc = grpc.unwrap();
    let native = wait_until("the native client has a final result", WAIT_MAX, || {
        let result = Client::connect(cluster.client_options().token(jwt)).and_then(|it| it.put("pay/1", "v"));
        (!matches!(result, Err(Error::Unavailable(_)))).then_some(result)
    });
    let native = native.unwrap();
    let body = String::from_utf8_lossy(&response.body);
    if let Some(reason) = reason {
        assert_eq!((response.status, grpc), (401, 16), "{reason}: {body}");
        assert!(body.contains(reason), "{reason}: {body}");
        assert!(matches!(native, Err(Error::Denied(_))), "{reason}: {native:?}");
    } else {
        assert_eq!((response.status, grpc), (200, 0), "{body}");
        native.unwrap();
    }
}

/// Expects that REST, gRPC and the native protocol neither serve nor deny a JWT, but ask for a retry.
fn expect_retry_everywhere(cluster: &Cluster, jwt: &str) {
    let rest = Rest::of(cluster, 1).with_token(jwt);
    let over_rest = || {
        let response = rest.connect().and_then(|mut it| it.call("GET", "/v1/kv/pay/1", &[], b"")).ok()?;
        (response.status != 429).then(|| response.expect(503).json()["error"]["name"].clone())
    };
    let over_grpc = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let status = runtime
            .block_on(async { Channel::open(&rest).await.ok()?.call("/krita.v1.Krita/Get", &[]).await.ok() });
        status.filter(|status| *status != RESOURCE_EXHAUSTED)
    };
    std::thread::scope(|scope| {
        scope.spawn(|| assert_eq!(wait_until("REST responds", WAIT_MAX, over_rest).unwrap(), "NOT_READY"));
        scope.spawn(|| assert_eq!(wait_until("gRPC responds", WAIT_MAX, over_grpc).unwrap(), UNAVAILABLE));
        let options = cluster.client_options().token(jwt).timeout(Duration::from_secs(2));
        let result = Client::connect(options).and_then(|client| client.get("pay/1"));
        assert!(matches!(result, Err(Error::Unavailable(_))), "{result:?}");
    });
}

fn metric(cluster: &Cluster, name: &str) -> u64 {
    let metrics = String::from_utf8(Rest::of(cluster, 1).get("/metrics").expect(200).body).unwrap();
    metrics.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).expect(name)
}

#[test]
fn invalid_jwts_are_rejected_on_every_front_end() {
    let Some((mut provider, cluster)) = Provider::start_with_cluster() else { return };
    for command in ["issue", "large"] {
        put_everywhere(&cluster, &provider.ask(command), None);
    }
    let invalid: Vec<(String, String)> = serde_json::from_str(&provider.ask("invalid")).unwrap();
    // Some rejections wait for the provider's keys.
    std::thread::scope(|scope| {
        for (reason, jwt) in &invalid {
            scope.spawn(|| put_everywhere(&cluster, jwt, Some(reason.as_str())));
        }
    });
    assert!(metric(&cluster, "krita_jwt_rejections_total") >= 3 * 15);
}

#[test]
fn keys_rotate_and_outlast_an_outage_of_the_provider() {
    let Some((mut provider, mut cluster)) = Provider::start_with_cluster() else { return };
    let old = Client::connect(cluster.client_options().token(provider.ask("issue"))).unwrap();
    old.put("pay/1", "v").unwrap();
    provider.ask("rotate ES256");
    let jwt = provider.ask("issue");
    put_everywhere(&cluster, &jwt, None);
    assert!(matches!(old.get("pay/1"), Err(Error::Denied(_))), "its key is withdrawn");

    provider.ask("fail");
    assert_eq!(cluster.stop(1, WAIT_MAX), Some(0));
    cluster.start_node(1);
    cluster.await_health(WAIT_MAX);
    let is_failing = || (metric(&cluster, "krita_jwt_issuers_failing") == 1).then_some(());
    wait_until("the node reports the outage", WAIT_MAX, is_failing).unwrap();
    put_everywhere(&cluster, &jwt, None);
}

#[test]
fn faults_of_the_provider_end_no_client() {
    let Some((mut provider, cluster)) = Provider::start_with_cluster() else { return };
    let client = Client::connect(cluster.client_options().token(provider.ask("issue"))).unwrap();
    let mut watch = client.watch(WatchOptions::prefix("pay/watched")).unwrap();
    let watching = std::thread::spawn(move || while watch.next_page().unwrap().changes.is_empty() {});
    let keys = provider.ask("keys");
    provider.ask("rotate ES256");
    let (new, expired) = (provider.ask("issue"), provider.ask("lasting -10"));

    for fault in ["fail", "publish {"] {
        provider.ask(fault);
        expect_retry_everywhere(&cluster, &new);
        client.put("pay/1", "v").unwrap();
    }
    put_everywhere(&cluster, &expired, Some("expired"));

    provider.ask(r#"publish {"keys":[]}"#);
    let is_suspended = || {
        expect_retry_everywhere(&cluster, &new);
        client.with_timeout(Duration::from_millis(500)).get("pay/1").err().filter(|error| {
            assert!(matches!(error, Error::Unavailable(_)), "{error}");
            error.code() == ErrorCode::NotReady
        })
    };
    wait_until("the empty set suspends the old key", WAIT_MAX, is_suspended).unwrap();

    provider.ask(&format!("publish {keys}"));
    wait_until("the client recovers", WAIT_MAX, || client.put("pay/watched", "v").ok()).unwrap();
    wait_until("the watch reports the put", WAIT_MAX, || watching.is_finished().then_some(())).unwrap();
    watching.join().unwrap();
    provider.ask("recover");
    put_everywhere(&cluster, &new, None);
}

#[test]
fn open_connection_follows_edits_of_its_issuer_and_its_token() {
    let Some(mut provider) = Provider::start() else { return };
    let cluster = Cluster::start_empty(1, 1, 2);
    provider.create_token(&cluster);
    let file = cluster.data_directory(1).with_file_name("krita.yaml");
    let plain = fs::read_to_string(&file).unwrap();
    let configure = |issuers: Value| {
        fs::write(&file, format!("{plain}\njwt_issuers: {issuers}\n")).unwrap();
        signal("HUP", &cluster.process_id(1).to_string());
    };
    let (jwt, issuer) = (provider.ask("issue"), &provider.issuer);
    configure(json!([{ "issuer": issuer, "audience": "krita" }]));
    let connect = || Client::connect(cluster.client_options().token(&jwt)).ok();
    let client = wait_until("the node knows the issuer", WAIT_MAX, connect).unwrap();
    let await_access = |expected: bool| {
        let has_access = || match client.get("pay/1") {
            Ok(_) => Some(true),
            Err(error) => matches!(error, Error::Denied(_)).then_some(false),
        };
        wait_until("access follows the edit", WAIT_MAX, || has_access().filter(|it| *it == expected))
            .unwrap();
    };
    await_access(true);
    for wrong in [json!([{ "issuer": issuer, "audience": "other" }]), json!([])] {
        configure(wrong);
        await_access(false);
        configure(json!([{ "issuer": issuer, "audience": "krita", "jwks_url": format!("{issuer}/jwks") }]));
        await_access(true);
    }
    Rest::of(&cluster, 1).call("DELETE", "/v1/tokens/pay", &[], b"");
    await_access(false);
    provider.create_token(&cluster);
    await_access(true);
}

#[test]
fn new_key_is_accepted_from_a_slow_provider_right_after_a_fetch() {
    let Some((mut provider, cluster)) = Provider::start_with_cluster() else { return };
    let put = |jwt: String| Rest::of(&cluster, 1).with_token(&jwt).put("/v1/kv/pay/1", &[], b"v");
    put(provider.ask("issue")).expect(200);
    for _ in 0..2 {
        provider.ask("rotate ES256");
        let jwt = provider.ask("issue");
        provider.ask("slow");
        put(jwt).expect(200);
    }
}

#[test]
fn expiry_ends_open_connections_and_watches() {
    let Some((mut provider, cluster)) = Provider::start_with_cluster() else { return };
    let client = Client::connect(cluster.client_options().token(provider.ask("lasting 10"))).unwrap();
    client.put("pay/1", "v").unwrap();
    let mut options = WatchOptions::prefix("pay/");
    options.progress_interval = Duration::from_millis(250);
    let mut watch = client.watch(options).unwrap();
    let error = wait_until("the watch ends", WAIT_MAX, || watch.next_page().err()).unwrap();
    assert!(matches!(error, Error::Denied(_)), "{error}");
    assert!(matches!(client.get("pay/1"), Err(Error::Denied(_))));
}

#[test]
fn jwts_share_the_permissions_and_idempotency_keys_of_their_token() {
    let Some((mut provider, cluster)) = Provider::start_with_cluster() else { return };
    let [rest, later] = [(); 2].map(|()| Rest::of(&cluster, 1).with_token(&provider.ask("issue")));
    let once = [("if-none-match", "*"), ("idempotency-key", "payment-1")];
    let version = rest.put("/v1/kv/l/1", &once, b"1").expect(200).version();
    assert_eq!(later.put("/v1/kv/l/1", &once, b"1").expect(200).version(), version);

    rest.put("/v1/kv/l/1", &once[..1], b"2").expect(412);
    rest.put("/v1/kv/l/2?ttl=1h", &once[..1], b"2").expect(403);
    for (method, target, body) in [
        ("PUT", "/v1/kv/l/1", r#"{"value":"2222"}"#),
        ("DELETE", "/v1/kv/l/1", ""),
        ("DELETE", "/v1/range?prefix=l/", ""),
        ("POST", "/v1/tokens/lasting", r#"{"grants":[{"prefix":"pay/","rights":["read"]}]}"#),
    ] {
        rest.call(method, target, &[("content-type", "application/json")], body.as_bytes()).expect(403);
    }
    assert_eq!(rest.get("/v1/kv/l/1").expect(200).body, b"1");
}

#[test]
fn keys_follow_their_file_and_outlast_its_corruption() {
    let directory = TestDirectory::new("jwks");
    let file = directory.path().join("keys.json");
    let Some((mut provider, cluster)) = Provider::start_with(json!({ "jwks_file": file }), &[]) else {
        return;
    };
    let write = |keys: &str, failing: u64| {
        fs::write(&file, keys).unwrap();
        let is_read = || (metric(&cluster, "krita_jwt_issuers_failing") == failing).then_some(());
        wait_until("the node reads the file", WAIT_MAX, is_read).unwrap();
    };
    write(&provider.ask("keys"), 0);
    let old = Client::connect(cluster.client_options().token(provider.ask("issue"))).unwrap();
    write("{", 1);
    old.put("pay/1", "v").unwrap();

    provider.ask("rotate ES256");
    write(&provider.ask("keys"), 0);
    put_everywhere(&cluster, &provider.ask("issue"), None);
    assert!(matches!(old.get("pay/1"), Err(Error::Denied(_))), "its key is withdrawn");
}

#[test]
fn audit_log_has_the_subject_on_every_front_end() {
    let directory = TestDirectory::new("jwt-audit");
    let file = directory.path().join("audit.log");
    let variables = [("KRITA_AUDIT_FILE", file.to_str().unwrap()), ("KRITA_AUDIT_WRITES", "true")];
    let Some((mut provider, cluster)) = Provider::start_with(json!({}), &variables) else { return };
    let jwt = provider.ask("issue");
    put_everywhere(&cluster, &jwt, None);
    Rest::of(&cluster, 1).with_token(&jwt).put("/v1/kv/other", &[], b"v").expect(403);
    let read = || {
        let text = fs::read_to_string(&file).unwrap();
        assert!(!text.contains(&jwt));
        let records = text.lines().filter_map(|line| line.parse::<Value>().ok());
        Some(Vec::from_iter(records.filter(|it| it["who"] == "token:pay"))).filter(|it| it.len() >= 4)
    };
    for record in wait_until("the writes and the denial are recorded", WAIT_MAX, read).unwrap() {
        assert_eq!(record["subject"], "pay", "{record}");
    }
}

#[test]
fn audit_log_names_a_rejected_holder_and_the_keys_that_a_query_returns() {
    let directory = TestDirectory::new("jwt-names");
    let file = directory.path().join("audit.log");
    let variables = [("KRITA_AUDIT_FILE", file.to_str().unwrap()), ("KRITA_AUDIT_READS", "pay/")];
    let Some((mut provider, cluster)) = Provider::start_with(json!({}), &variables) else { return };
    let mut holding =
        |claims: Value| Rest::of(&cluster, 1).with_token(&provider.ask(&format!("mint {claims}")));
    let ann = holding(json!({ "email": "ann@example.com" }));
    for number in 0..3 {
        ann.put(&format!("/v1/kv/pay/{number}"), &[], format!(r#"{{"pan":{number}}}"#).as_bytes())
            .expect(200);
    }
    let query = br#"{"prefix":"pay/","where":"pan = 1"}"#;
    ann.call("POST", "/v1/query", &[("content-type", "application/json")], query).expect(200);
    holding(json!({ "sub": "mallory" })).get("/v1/kv/pay/1").expect(401);
    holding(json!({ "sub": "eve", "aud": "other" })).get("/v1/kv/pay/1").expect(401);
    for wanted in [
        &[r#""name":"ann@example.com""#, r#""returned":1,"returned_keys":["pay/1"]"#][..],
        &[r#""who":"unknown","subject":"mallory""#],
        &[r#""subject":"eve""#, "another audience"],
    ] {
        let is_match = |line: &str| wanted.iter().all(|part| line.contains(part));
        let find = || fs::read_to_string(&file).unwrap().lines().any(is_match).then_some(());
        wait_until(wanted[0], WAIT_MAX, find).unwrap();
    }
}

#[test]
fn token_for_a_misspelled_issuer_gets_a_warning_with_both_spellings() {
    let Some((mut provider, cluster)) = Provider::start_with_cluster() else { return };
    let (right, wrong) = (provider.issuer.clone(), format!("{}/", provider.issuer));
    let created = cluster
        .control(1, &["token", "create", "t", "--issuer", &wrong, "--subject=s", "--read=:all:"])
        .expect(0);
    let jwt = provider.ask(&format!("mint {}", json!({ "iss": wrong })));
    let denial = Rest::of(&cluster, 1).with_token(&jwt).get("/v1/whoami").expect(401).json();
    for message in [&*created.stderr, denial["error"]["message"].as_str().unwrap()] {
        assert!([&right, &wrong].iter().all(|it| message.contains(&format!("{it:?}"))), "{message}");
    }
}

#[test]
fn requests_watches_and_locks_outlast_a_jwt_in_a_file() {
    let Some((mut provider, cluster)) = Provider::start_with_cluster() else { return };
    let directory = TestDirectory::new("jwt-file");
    let file = directory.path().join("token");
    let first = provider.ask("lasting 5");
    fs::write(&file, &first).unwrap();
    let options = cluster.client_options().token_file(&file).unwrap();
    fs::write(&file, provider.ask("issue")).unwrap();
    let client = Client::connect(options).unwrap();
    let lock = client.lock("pay/lock", WAIT_MAX).unwrap();
    let mut watch = client.watch(WatchOptions::prefix("pay/watched")).unwrap();

    let rest = Rest::of(&cluster, 1).with_token(&first);
    let has_expired = || {
        client.put("pay/1", "v").unwrap();
        (rest.get("/v1/whoami").status == 401).then_some(())
    };
    wait_until("the first JWT expires", WAIT_MAX, has_expired).unwrap();
    let has_change = || {
        client.put("pay/watched", "v").unwrap();
        watch.next_page().unwrap().changes.pop()
    };
    wait_until("the watch reports a put", WAIT_MAX, has_change).unwrap();
    assert!(lock.release().unwrap());

    for _ in 0..64 {
        rest.get("/v1/whoami").expect(401);
    }
    assert_eq!(
        metric(&cluster, r#"krita_client_limits_total{limit="wrong_tokens"}"#),
        0,
        "nothing is delayed"
    );
}
