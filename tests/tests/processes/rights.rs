//! Authorization on every front end of a real cluster: tokens with permissions on some keys, created by `kritactl` and
//! over REST, and callers without a valid token.

#![allow(clippy::disallowed_methods, reason = "these tests use real processes")]

use std::process::Command;
use std::thread;
use std::time::Duration;

use krita_proto::v1;
use krita_tests::calls::status_of;
use krita_tests::process::{Cluster, CommandResult, run, wait_until};
use krita_tests::rest::{Rest, await_token};
use kritaclient::blocking::Client;
use kritaclient::{ErrorCode, ScanOptions};
use serde_json::{Value, json};

const DONE: i32 = 0;
const DENIED: i32 = 4;

/// How long a permission change may take to reach every node.
const PROPAGATION_MAX: Duration = Duration::from_secs(30);

/// The operations to try on each front end, with the permission that each needs.
const OPERATIONS: [(Operation, &str); 9] = [
    (Operation::Get("shop/a"), "read shop/"),
    (Operation::Get("till/a"), "read till/"),
    (Operation::Put("shop/b"), "write shop/"),
    (Operation::Put("till/b"), "write till/"),
    (Operation::Delete("shop/c"), "write shop/"),
    (Operation::List("shop/"), "read shop/"),
    (Operation::List(""), "read"),
    (Operation::Nodes, "monitor"),
    (Operation::Roles, "state"),
];

#[derive(Clone, Copy, Debug)]
enum Operation {
    Get(&'static str),
    Put(&'static str),
    Delete(&'static str),
    List(&'static str),
    Nodes,
    Roles,
}

/// A token's name, definition and expected permissions.
struct Holder {
    name: &'static str,
    /// The arguments of `kritactl token create`.
    arguments: &'static [&'static str],
    permitted: &'static [&'static str],
}

const HOLDERS: [Holder; 5] = [
    Holder { name: "reader", arguments: &["--read", "shop/"], permitted: &["read shop/"] },
    Holder { name: "writer", arguments: &["--role", "shop-writer"], permitted: &["write shop/"] },
    Holder { name: "dashboard", arguments: &["--monitor"], permitted: &["monitor", "state"] },
    Holder {
        name: "shopkeeper",
        arguments: &["--admin", "shop/"],
        permitted: &["read shop/", "write shop/", "state"],
    },
    Holder {
        name: "chief",
        arguments: &["--admin=:all:"],
        permitted: &["read shop/", "write shop/", "read till/", "write till/", "read", "monitor", "state"],
    },
];

struct World {
    cluster: Cluster,
}

impl World {
    fn control(&self, arguments: &[&str]) -> CommandResult {
        self.cluster.control(1, arguments)
    }

    fn make_token(&self, name: &str, arguments: &[&str]) -> String {
        let made = self.control(&[&["token", "create", name], arguments].concat()).expect(DONE);
        let secret = made.text().trim().to_owned();
        assert!(secret.starts_with("krita_") && secret.len() == 49, "{secret}");
        assert!(made.stderr.contains("not shown again"), "{}", made.stderr);
        // A short-lived token may expire before all nodes know it.
        if !arguments.contains(&"--expires") {
            await_token(&self.cluster, &secret);
        }
        secret
    }

    /// Runs an operation over the native protocol, through node 2, and returns the exit code.
    fn native(&self, token: &str, operation: Operation) -> Option<i32> {
        let arguments: &[&str] = match operation {
            Operation::Get(key) => &["get", key],
            Operation::Put(key) => &["put", key, "v"],
            Operation::Delete(key) => &["delete", key],
            Operation::List("") => &["list-keys", ":all:"],
            Operation::List(prefix) => &["list-keys", prefix],
            Operation::Nodes | Operation::Roles => return self.native_control(token, operation),
        };
        run(&mut self.cluster.client_command(2, self.cluster.cluster_name(), token, arguments), &[]).code
    }

    fn native_control(&self, token: &str, operation: Operation) -> Option<i32> {
        let arguments: &[&str] = match operation {
            Operation::Nodes => &["node", "status"],
            _ => &["role", "list"],
        };
        let mut command: Command = self.cluster.control_command(2, token, arguments);
        run(&mut command, &[]).code
    }

    /// Runs an operation over REST, and returns the status.
    fn rest(&self, token: &str, operation: Operation) -> u16 {
        let rest = Rest::of(&self.cluster, 3).with_token(token);
        let answer = match operation {
            Operation::Get(key) => rest.get(&format!("/v1/kv/{key}")),
            Operation::Put(key) => rest.put(&format!("/v1/kv/{key}"), &[], b"v"),
            Operation::Delete(key) => rest.call("DELETE", &format!("/v1/kv/{key}"), &[], b""),
            Operation::List(prefix) => rest.get(&format!("/v1/scan?prefix={prefix}")),
            Operation::Nodes => rest.get("/v1/nodes"),
            Operation::Roles => rest.get("/v1/roles"),
        };
        answer.status
    }
}

impl World {
    /// Runs an operation over gRPC, and returns the status. gRPC has no method that lists roles.
    fn grpc(&self, token: &str, operation: Operation) -> Option<u32> {
        let to = Rest::of(&self.cluster, 1).with_token(token);
        let call =
            |method: &str, message: &dyn Fn(&str) -> u32| Some(message(&format!("/krita.v1.Krita/{method}")));
        match operation {
            Operation::Get(key) => {
                let get = v1::Get { key: key.into(), ..Default::default() };
                call("Get", &|method| status_of(&to, method, &get))
            }
            Operation::Put(key) => {
                let put = v1::Put { key: key.into(), value: "v".into(), ..Default::default() };
                call("Put", &|method| status_of(&to, method, &put))
            }
            Operation::Delete(key) => {
                let delete = v1::Delete { key: key.into(), ..Default::default() };
                call("Delete", &|method| status_of(&to, method, &delete))
            }
            Operation::List(prefix) => {
                let scan = v1::KeyScan { prefix: prefix.into(), keys_only: true, ..Default::default() };
                call("Scan", &|method| status_of(&to, method, &scan))
            }
            Operation::Nodes => {
                call("NodeStatus", &|method| status_of(&to, method, &v1::NodeStatus::default()))
            }
            Operation::Roles => None,
        }
    }

    /// Runs every operation on every front end. The operations run concurrently, because the node delays each repeated
    /// denial for longer. `wanted` returns the expected exit code, HTTP status and gRPC status.
    fn check(&self, name: &str, token: &str, wanted: impl Fn(&str) -> (i32, u16, u32)) {
        thread::scope(|scope| {
            for (operation, needed) in OPERATIONS {
                let (code, status, grpc) = wanted(needed);
                scope.spawn(move || {
                    let answered = (
                        self.native(token, operation),
                        self.rest(token, operation),
                        self.grpc(token, operation),
                    );
                    let has_grpc = !matches!(operation, Operation::Roles);
                    assert_eq!(
                        answered,
                        (Some(code), status, has_grpc.then_some(grpc)),
                        "{name}: {operation:?}"
                    );
                });
            }
        });
    }
}

#[test]
fn every_front_end_enforces_permissions() {
    let world = World { cluster: Cluster::start_automatic(3) };
    for key in ["shop/a", "shop/c", "till/a"] {
        world.cluster.client(1, &["put", key, "v"]).expect(DONE);
    }
    world.control(&["role", "create", "shop-writer", "--write", "shop/"]).expect(DONE);
    for Holder { name, arguments, permitted } in HOLDERS {
        let token = world.make_token(name, arguments);
        world.check(name, &token, |needed| {
            if permitted.contains(&needed) { (DONE, 200, 0) } else { (DENIED, 403, 7) }
        });
    }
    let revoked = world.make_token("former", &["--admin=:all:"]);
    let expired = world.make_token("brief", &["--admin=:all:", "--expires", "1s"]);
    world.control(&["token", "revoke", "former", "--yes"]).expect(DONE);
    let are_gone = wait_until("both tokens are rejected", PROPAGATION_MAX, || {
        let status =
            |node: u16, token: &str| Rest::of(&world.cluster, node).with_token(token).get("/v1/roles").status;
        let mut answers =
            world.cluster.numbers().flat_map(|node| [status(node, &revoked), status(node, &expired)]);
        answers.all(|status| status == 401).then_some(())
    });
    are_gone.unwrap_or_else(|error| panic!("{error}"));
    // The delays for these invalid tokens must not hold up the other scenarios.
    thread::scope(|scope| {
        let world = &world;
        for (name, token) in
            [("none", ""), ("wrong", "krita_wrong"), ("revoked", &*revoked), ("expired", &expired)]
        {
            scope.spawn(move || world.check(name, token, |_| (DENIED, 401, 16)));
        }
        batch_with_one_denied_key_is_rejected_entirely(world);
        value_condition_requires_read_permission(world);
        prefix_admin_cannot_exceed_its_own_permissions(world);
        snapshot_requires_read_permission(world);
    });
    permission_changes_reach_every_node(&world);
    token_secrets_rotate_and_expire(&world);
}

fn batch_with_one_denied_key_is_rejected_entirely(world: &World) {
    let token = world.make_token("batcher", &["--write", "shop/"]);
    let rest = Rest::of(&world.cluster, 1).with_token(&token);
    let body = json!({ "operations": [
        { "put": { "key": "shop/batched", "value": "1" } }, { "put": { "key": "till/batched", "value": "1" } },
    ] });
    let mut atomic = body.clone();
    atomic["atomic"] = json!(true);
    let json = [("Content-Type", "application/json")];
    for body in [body, atomic] {
        let refused = rest.call("POST", "/v1/batch", &json, body.to_string().as_bytes()).expect(403).json();
        assert!(refused.to_string().contains("may write keys that begin with \\\"shop/"), "{refused}");
    }
    // A `check` operation would reveal a key's state, so write permission is not enough for it.
    for line in [
        r#"{"op":"put","key":"till/batched","value":"1"}"#,
        r#"{"op":"check","key":"shop/a","if_absent":true}"#,
    ] {
        let lines = format!("{}\n{line}\n", r#"{"op":"put","key":"shop/batched","value":"1"}"#);
        let mut command =
            world.cluster.client_command(2, world.cluster.cluster_name(), &token, &["batch", "--atomic"]);
        run(&mut command, lines.as_bytes()).expect(DENIED);
    }
    world.cluster.client(1, &["get", "shop/batched"]).expect(3);
}

fn value_condition_requires_read_permission(world: &World) {
    let token = world.make_token("guesser", &["--write", "till/"]);
    let guess = |arguments: &[&str]| {
        let name = world.cluster.cluster_name();
        run(&mut world.cluster.client_command(1, name, &token, arguments), &[]).code
    };
    assert_eq!(guess(&["put", "till/a", "x", "--if-value", "v"]), Some(DENIED));
    assert_eq!(guess(&["put", "till/new", "x", "--if-absent"]), Some(DONE));
}

/// A snapshot briefly blocks all writers, even if its range is empty.
fn snapshot_requires_read_permission(world: &World) {
    let snapshot = |name, arguments: &[&str]| {
        let options = world.cluster.client_options().token(world.make_token(name, arguments));
        let client = Client::connect(options).unwrap_or_else(|error| panic!("{error}"));
        let range = ScanOptions { start: "shop/a".into(), end: "shop/a".into(), ..ScanOptions::default() };
        client.snapshot_of(range).map(drop).map_err(|error| error.code())
    };
    assert_eq!(snapshot("watcher", &["--monitor"]), Err(ErrorCode::PermissionDenied));
    assert_eq!(snapshot("reporter", &["--read", "shop/"]), Ok(()));
}

fn prefix_admin_cannot_exceed_its_own_permissions(world: &World) {
    let keeper = world.make_token("keeper", &["--admin", "shop/"]);
    let control = |arguments: &[&str]| run(&mut world.cluster.control_command(2, &keeper, arguments), &[]);
    control(&["token", "create", "apprentice", "--read", "shop/fruit/"]).expect(DONE);
    for beyond in [
        &["token", "create", "thief", "--read", "till/"][..],
        &["token", "create", "thief", "--read=:all:"],
        &["token", "create", "thief", "--monitor"],
        &["role", "grant", "shop-writer", "--write", "till/"],
        &["token", "rotate", "chief"],
        &["token", "revoke", "chief", "--yes"],
        &["cluster", "set", "moves_max", "7"],
        &["node", "drain", "node3", "--yes"],
    ] {
        control(beyond).expect(DENIED);
    }
    let listed = control(&["token", "list"]).expect(DONE).text();
    assert!(listed.contains("apprentice") && !listed.contains("chief"), "{listed}");
    assert!(!world.control(&["token", "list", "-o", "json"]).expect(DONE).text().contains("digest"));
}

fn permission_changes_reach_every_node(world: &World) {
    let token = world.make_token("temporary", &["--role", "shop-writer"]);
    let nodes: Vec<Rest> =
        world.cluster.numbers().map(|node| Rest::of(&world.cluster, node).with_token(&token)).collect();
    let all_answer = |status: u16| {
        let answers = || nodes.iter().map(|node| node.get("/v1/kv/shop/a").status);
        let counted = wait_until("the change takes effect", PROPAGATION_MAX, || {
            answers().all(|answer| answer == status).then_some(())
        });
        counted.unwrap_or_else(|error| panic!("{status}: {error}"));
    };
    all_answer(403);
    world.control(&["role", "grant", "shop-writer", "--read", "shop/"]).expect(DONE);
    all_answer(200);
    world.control(&["role", "revoke", "shop-writer", "--read", "shop/"]).expect(DONE);
    all_answer(403);
    world.control(&["role", "delete", "shop-writer", "--yes"]).expect(1);
    world.control(&["token", "revoke", "temporary", "--yes"]).expect(DONE);
    all_answer(401);
}

fn token_secrets_rotate_and_expire(world: &World) {
    let first = world.make_token("till", &["--read", "till/"]);
    let admin = Rest::of(&world.cluster, 2);
    let json = [("Content-Type", "application/json")];
    let rotate = |keep_ms: u64| -> String {
        let body = json!({ "keep_ms": keep_ms }).to_string();
        let answer: Value =
            admin.call("POST", "/v1/tokens/till/rotate", &json, body.as_bytes()).expect(200).json();
        answer["secret"].as_str().expect("a secret").to_owned()
    };
    let status = |secret: &str| admin.with_token(secret).get("/v1/kv/till/a").status;
    let becomes = |secret: &str, wanted: u16| {
        let seen = wait_until("the change takes effect", PROPAGATION_MAX, || {
            (status(secret) == wanted).then_some(())
        });
        seen.unwrap_or_else(|error| panic!("{wanted}: {error}"));
    };
    let second = rotate(600_000);
    becomes(&second, 200);
    assert_eq!(status(&first), 200, "both are good for a while");
    let third = rotate(0);
    becomes(&third, 200);
    becomes(&second, 401);
    assert_eq!(status(&first), 401);
    // A rotation that ends every other secret must not lose the new one if stdout is full.
    let mut full = std::process::Command::new("sh");
    let command = world.cluster.control_command(2, world.cluster.token(), &["token", "rotate", "till"]);
    full.args(["-c", r#""$@" >/dev/full"#, "sh"]).arg(command.get_program()).args(command.get_args());
    full.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let failed = run(&mut full, &[]).expect(1);
    becomes(failed.stderr.split_whitespace().find(|word| word.starts_with("krita_")).expect("a secret"), 200);
    let body = json!({ "grants": [{ "prefix": "till/", "rights": ["read"] }], "lifetime_ms": 1 }).to_string();
    let short = admin.call("POST", "/v1/tokens/short", &json, body.as_bytes()).expect(200).json();
    becomes(short["secret"].as_str().expect("a secret"), 401);
}
