//! Backups in a real S3 server: faults, errors, concurrent and killed commands, credentials and encryption.

#![allow(clippy::disallowed_methods, reason = "these tests use real processes")]

mod credentials;
mod encryption;
mod policies;

use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use krita_tests::process::{Cluster, CommandResult, TestDirectory, command_path, end, run, wait_until};
use krita_tests::run_scenarios;
use krita_tests::s3::{BUCKET, Fault, Proxy, S3Server, isolate};
use kritaclient::blocking::Client;
use kritaclient::{Bytes, Operation, ScanOptions};
use serde_json::Value;

const OK: i32 = 0;
const FAILED: i32 = 1;
const DENIED: i32 = 4;
const UNAVAILABLE: i32 = 5;
const CORRUPT: i32 = 11;

/// A cluster with some keys, and a server that commands reach through a proxy.
struct World {
    client: Client,
    cluster: Cluster,
    server: S3Server,
    proxy: Proxy,
    directory: TestDirectory,
}

impl World {
    fn start(server: S3Server) -> Self {
        let cluster = Cluster::start_empty(1, 1, 2);
        let client = Client::connect(cluster.client_options()).expect("the cluster is available");
        let pairs =
            (0..200).map(|number| (format!("private/{number}").into(), "confidential ".repeat(8).into()));
        client.put_many(pairs.collect()).into_iter().for_each(|put| assert!(put.is_ok(), "{put:?}"));
        Self { client, cluster, proxy: server.proxy(), server, directory: TestDirectory::new("buckets") }
    }

    /// Starts a scenario: turns the faults off, and returns the URL of `prefix`.
    fn location(&self, prefix: &str) -> String {
        self.proxy.set_rule(|_| Fault::None);
        format!("s3://{BUCKET}/{prefix}")
    }

    /// Builds `kritactl backup ARGUMENTS`.
    fn command(&self, arguments: &[&str]) -> Command {
        let mut command =
            self.cluster.control_command(1, self.cluster.token(), &[&["backup"], arguments].concat());
        self.server.configure(&mut command).env("AWS_ENDPOINT_URL", self.proxy.endpoint());
        command.current_dir(self.directory.path());
        command
    }

    fn backup(&self, arguments: &[&str]) -> CommandResult {
        run(&mut self.command(arguments), &[])
    }

    #[track_caller]
    fn create(&self, location: &str, flags: &[&str]) -> Value {
        self.backup(&[&["create", location, "-o", "json"], flags].concat()).expect(OK).json()
    }

    fn states(&self, location: &str) -> Vec<Value> {
        let rows = self.backup(&["list", location, "-o", "json"]).expect(OK).json_lines();
        rows.into_iter().map(|row| row["state"].clone()).collect()
    }

    fn contents(&self) -> BTreeMap<Bytes, Bytes> {
        let items = self.client.scan(ScanOptions::default());
        items.map(|item| item.map(|item| (item.key, item.value)).expect("the cluster is available")).collect()
    }

    /// Deletes all keys, and asserts that a restore brings exactly them back.
    #[track_caller]
    fn assert_restores(&self, arguments: &[&str]) {
        let before = self.contents();
        self.client.batch(before.keys().cloned().map(Operation::delete).collect());
        self.backup(&[&["restore"], arguments].concat()).expect(OK);
        assert!(self.contents() == before, "{arguments:?} restores other keys");
    }

    fn change_a_key(&self) {
        self.client.add("private/counter", 1).expect("the cluster is available");
    }
}

#[track_caller]
fn assert_says(result: &CommandResult, text: &str) {
    assert!(result.stderr.contains(text), "{text:?} is not in {:?}", result.stderr);
}

fn needs(created: &Value) -> usize {
    created["needs"].as_array().expect("a list").len()
}

#[test]
fn backups_work_in_a_bucket_and_with_encryption() {
    let Some(world) = S3Server::start().map(World::start) else { return };
    run_scenarios! {
        survives_server_errors_cut_connections_and_long_listings(&world);
        failures_are_explained_and_leave_earlier_backups_intact(&world);
        running_backup_excludes_another_and_is_resumed_after_a_kill(&world);
        server_without_conditional_writes_is_usable(&world);
        server_that_ignores_conditions_is_detected(&world);
        response_of_a_proxy_is_no_proof_of_absence(&world);
        full_disk_leaves_earlier_backups_intact(&world);
        policies::checksums_are_sent_only_if_the_server_needs_them(&world);
        policies::etags_lose_their_quotes_if_the_server_needs_that(&world);
        policies::uploads_request_server_side_encryption(&world);
        credentials::come_from_profiles_and_roles(&world);
        credentials::are_fetched_again_when_they_expire(&world);
        credentials::missing_ones_are_reported_at_once(&world);
        credentials::region_is_followed_and_tls_is_verified(&world);
        encryption::hides_everything_and_needs_no_private_key_to_back_up(&world);
        encryption::wrong_key_or_changed_byte_restores_nothing(&world);
    }
}

#[test]
#[ignore = "long suite"]
fn long_backups_work_in_seaweedfs() {
    let Some(world) = S3Server::start_seaweedfs().map(World::start) else { return };
    run_scenarios! {
        survives_server_errors_cut_connections_and_long_listings(&world);
        failures_are_explained_and_leave_earlier_backups_intact(&world);
        running_backup_excludes_another_and_is_resumed_after_a_kill(&world);
        policies::checksums_are_sent_only_if_the_server_needs_them(&world);
        policies::etags_lose_their_quotes_if_the_server_needs_that(&world);
        archive_is_pruned_and_restored(&world, "plain");
    }
    world.server.lock_objects();
    archive_is_pruned_and_restored(&world, "locked");
}

fn archive_is_pruned_and_restored(world: &World, prefix: &str) {
    let location = world.location(prefix);
    world.create(&location, &[]);
    world.create(&location, &["--full"]);
    let mut archiver = world.command(&["continuous", &location]).stdin(Stdio::null()).spawn().unwrap();
    // The second write follows the base, so only a chunk has it.
    let archived = ["base", "chunk"].map(|value| {
        let version = world.client.put("archived", value).expect("the cluster is available").version;
        wait_until("a window includes the write", Duration::from_secs(60), || {
            let rows = world.backup(&["list", &location, "-o", "json"]).json_lines();
            rows.iter().any(|row| row["to_version"].as_u64() >= Some(version)).then_some(())
        })
    });
    end(&mut archiver);
    archived.into_iter().for_each(Result::unwrap);
    world.backup(&["prune", &location, "--keep", "0s", "--yes"]).expect(OK);
    assert_eq!(world.states(&location), ["complete", "complete", "window"]);
    world.backup(&["verify", &location]).expect(OK);
    world.assert_restores(&[&location]);
}

fn survives_server_errors_cut_connections_and_long_listings(world: &World) {
    let location = world.location("faults/a+b");
    world.client.put("large", vec![7; 3 << 20]).expect("the cluster is available");
    // Every second attempt of each request fails, in a way that depends on how many have failed before.
    let (attempts, failed) = (Mutex::new(BTreeMap::new()), AtomicUsize::new(0));
    world.proxy.set_rule(move |request| {
        let name = format!("{} {} {}", request.method, request.target, request.header("range"));
        let must_fail =
            *attempts.lock().unwrap().entry(name).and_modify(|it: &mut bool| *it ^= true).or_insert(true);
        match must_fail.then(|| failed.fetch_add(1, Ordering::Relaxed) % 5) {
            None => Fault::LongListing,
            // A conditional write then conflicts with its own first attempt.
            Some(_) if request.header("if-none-match") == "*" => Fault::CutResponse,
            Some(0) => Fault::Error(500, "InternalError"),
            Some(1) => Fault::Error(503, "SlowDown"),
            Some(2) => Fault::CutRequest,
            Some(3) => Fault::CutResponse,
            Some(_) => Fault::CutBody,
        }
    });
    let full = world.create(&location, &[]);
    assert!(full["backup"].as_str().is_some_and(|url| url.starts_with(&format!("{location}/2"))), "{full}");
    world.change_a_key();
    world.client.delete("private/0").expect("the cluster is available");
    world.proxy.take_requests();
    let second = world.create(&location, &[]);
    assert!(needs(&second) == 1 && second["bytes"].as_u64().is_some_and(|bytes| bytes < 1_000), "{second}");
    let requests = world.proxy.take_requests();
    assert!(requests.iter().any(|it| it.contains("continuation-token")), "{requests:?}");
    assert!(
        !requests.iter().any(|it| it.starts_with("GET") && it.contains("/shard-")),
        "values are not downloaded"
    );
    world.assert_restores(&[&location]);
    world.client.delete("large").expect("the cluster is available");
    assert!(!world.directory.path().join("s3:").exists());
}

fn failures_are_explained_and_leave_earlier_backups_intact(world: &World) {
    let location = world.location("failures");
    world.create(&location, &[]);
    world.change_a_key();
    let earlier = world.server.keys("failures");
    assert_says(&world.backup(&["create", "s3://absent/x"]).expect(FAILED), "has no bucket absent");
    let wrong = run(world.command(&["create", &location]).env("AWS_SECRET_ACCESS_KEY", "wrong"), &[]);
    assert_says(&wrong.expect(DENIED), "rejects the credentials from AWS_ACCESS_KEY_ID");
    for (status, code, exit_code, text) in [
        (403, "AccessDenied", DENIED, "access is denied"),
        (400, "ExpiredToken", DENIED, "have expired"),
        (503, "SlowDown", UNAVAILABLE, "throttling"),
        (507, "XMinioStorageFull", UNAVAILABLE, "is full"),
    ] {
        let concerns_data = |target: &str| target.contains("/shard-");
        world.proxy.set_rule(move |it| {
            if concerns_data(&it.target) { Fault::Error(status, code) } else { Fault::None }
        });
        // `verify` must not report corruption if it cannot read.
        for (command, more) in [("create", "to resume it"), ("verify", code)] {
            let failed =
                run(world.command(&[command, &location]).env("AWS_MAX_ATTEMPTS", "2"), &[]).expect(exit_code);
            [text, more].into_iter().for_each(|text| assert_says(&failed, text));
        }
    }
    // A backup that cannot be read for the moment is neither discarded nor passed over.
    world
        .proxy
        .set_rule(|it| if it.is("GET", "manifest.json") { Fault::Error(500, "Down") } else { Fault::None });
    run(world.command(&["create", &location]).env("AWS_MAX_ATTEMPTS", "1"), &[]).expect(UNAVAILABLE);

    world.proxy.set_rule(|_| Fault::None);
    assert_eq!(world.states(&location), ["complete", "unfinished"]);
    world.backup(&["verify", &location]).expect(OK);
    assert_eq!(needs(&world.create(&location, &[])), 1);
    assert_eq!(world.states(&location), ["complete", "complete"]);

    let part = earlier.iter().find(|key| key.contains("/shard-")).expect("a backup has parts");
    world.server.put(part, b"");
    assert!(world.backup(&["verify", &location]).expect(CORRUPT).text().contains(part));
    world.server.delete(part);
    assert_says(
        &world.backup(&["restore", &location, "--mix", "--yes"]).expect(FAILED),
        "nothing was restored",
    );
    assert_eq!(needs(&world.create(&location, &[])), 0);
}

fn running_backup_excludes_another_and_is_resumed_after_a_kill(world: &World) {
    let location = world.location("killed");
    let (is_held, (release, released)) = (Arc::new(AtomicBool::new(false)), mpsc::channel::<()>());
    let (holding, released) = (is_held.clone(), Mutex::new(released));
    world.proxy.set_rule(move |request| {
        if !request.is("PUT", "manifest.json") {
            return Fault::None;
        }
        holding.store(true, Ordering::Relaxed);
        released.lock().unwrap().recv().expect_err("the sender is only dropped");
        Fault::CutRequest
    });
    let mut first =
        world.command(&["create", &location]).stdin(Stdio::null()).spawn().expect("kritactl starts");
    let waited =
        wait_until("it commits", Duration::from_secs(60), || is_held.load(Ordering::Relaxed).then_some(()));
    let second = waited.map(|()| world.backup(&["create", &location]));
    end(&mut first);
    drop(release);
    assert_says(&second.unwrap().expect(FAILED), "another backup is in progress");

    world.proxy.set_rule(|_| Fault::None);
    assert_eq!(world.states(&location), ["unfinished"]);
    assert_says(
        &world.backup(&["restore", &location, "--mix", "--yes"]).expect(FAILED),
        "no complete backup",
    );
    assert!(!world.server.has_open_uploads());
    world.change_a_key();
    world.proxy.take_requests();
    assert_says(&world.backup(&["create", &location]).expect(OK), "resuming");
    let uploads =
        world.proxy.take_requests().into_iter().filter(|it| it.starts_with("PUT") && it.contains("/shard-"));
    assert_eq!(uploads.count(), 1, "only the changed key is uploaded");
    assert_eq!(world.states(&location), ["complete"]);
    world.assert_restores(&[&location]);
}

fn server_without_conditional_writes_is_usable(world: &World) {
    let location = world.location("unconditional");
    world.proxy.set_rule(|request| match (request.header("if-match"), request.header("if-none-match")) {
        ("", "") => Fault::None,
        _ => Fault::Error(501, "NotImplemented"),
    });
    assert_eq!([(); 2].map(|()| needs(&world.create(&location, &[]))), [0, 1]);
}

fn server_that_ignores_conditions_is_detected(world: &World) {
    let location = world.location("ignored");
    let create = || world.backup(&["create", &location]).expect(OK);
    assert!(!create().stderr.contains("conditional writes"));
    world.proxy.set_rule(|it| match it.is("PUT", ".lock") && it.header("if-none-match") == "*" {
        true => Fault::Acknowledge,
        false => Fault::None,
    });
    assert_says(&create(), "has no conditional writes");
}

fn response_of_a_proxy_is_no_proof_of_absence(world: &World) {
    let location = world.location("proxied");
    world.create(&location, &[]);
    let responses = [
        Fault::Respond(404, "404 page not found".to_owned()),
        Fault::Respond(200, "<html></html>".to_owned()),
    ];
    for response in responses {
        for (method, target, command) in
            [("GET", "delimiter=", "list"), ("GET", "manifest.json", "verify"), ("PUT", ".lock", "create")]
        {
            let response = response.clone();
            world
                .proxy
                .set_rule(move |it| if it.is(method, target) { response.clone() } else { Fault::None });
            let failed = run(world.command(&[command, &location]).env("AWS_MAX_ATTEMPTS", "1"), &[]);
            assert_says(&failed.expect(UNAVAILABLE), "does not respond as S3 does");
        }
    }
}

fn full_disk_leaves_earlier_backups_intact(world: &World) {
    // The small file system exists only in the script's own mount namespace.
    const SCRIPT: &str = r#"mkdir small && mount -t tmpfs -o size=256k tmpfs small || exit 77
        "$@" create small/all || exit 1
        head -c 1M /dev/zero >small/ballast 2>/dev/null; truncate --size=-12k small/ballast
        "$@" create small/all --full && exit 2
        "$@" verify small/all && rm small/ballast && "$@" create small/all"#;
    let control = world.command(&[]);
    let mut shell = Command::new("unshare");
    shell.args(["--map-root-user", "--mount", "sh", "-c", SCRIPT, "sh"]).arg(command_path("kritactl"));
    shell.args(control.get_args()).env("KRITA_TLS_CERT_PATH", world.cluster.certificates());
    let ended = run(isolate(&mut shell).current_dir(world.directory.path()), &[]);
    if ended.code == Some(77) || ended.stderr.starts_with("unshare:") {
        return println!("SKIP: no file system can be mounted: {}", ended.stderr);
    }
    assert_says(&ended.expect(OK), "No space left on device");
}
