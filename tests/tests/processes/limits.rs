//! Per-client limits on a real node: too many connections, handshakes or wrong tokens are rejected or delayed, while
//! other clients are served. Also starts a node under a low limit of locked memory.

#![allow(clippy::disallowed_methods, reason = "these tests use real processes")]

use std::process::Command;
use std::thread;
use std::time::Duration;

use krita_tests::process::{Cluster, Stopwatch, TestDirectory, command_path, free_ports, run, wait_until};
use krita_tests::rest::{Connection, Response, Rest};

const CONNECTIONS_MAX: usize = 12;
const SETTLED_WITHIN: Duration = Duration::from_secs(20);

/// How many times clients reached a limit.
fn reached(rest: &Rest, limit: &str) -> u64 {
    limit_count(rest.get("/metrics"), limit)
}

fn limit_count(metrics: Response, limit: &str) -> u64 {
    let metrics = String::from_utf8(metrics.expect(200).body).expect("metrics are text");
    let line = format!("krita_client_limits_total{{limit=\"{limit}\"}} ");
    let count = metrics.lines().find_map(|each| each.strip_prefix(&line)?.parse().ok());
    count.unwrap_or_else(|| panic!("{line}: {metrics}"))
}

#[test]
fn connection_handshake_and_token_guess_limits_are_enforced() {
    let most = CONNECTIONS_MAX.to_string();
    let settings = [("KRITA_CONNECTIONS_PER_ADDRESS_MAX", most.as_str())];
    let mut cluster = Cluster::start_in(TestDirectory::new("limits"), 1, &settings);
    too_many_connections_are_refused(&cluster);
    wrong_tokens_are_delayed(&cluster);
    cluster.kill(1);
    cluster.unset("KRITA_CONNECTIONS_PER_ADDRESS_MAX");
    cluster.set("KRITA_HANDSHAKES_PER_ADDRESS_MAX", "10");
    cluster.start_node(1);
    cluster.await_health(SETTLED_WITHIN);
    too_many_handshakes_are_refused(&cluster);
}

fn too_many_connections_are_refused(cluster: &Cluster) {
    let rest = Rest::of(cluster, 1);
    rest.put("/v1/kv/calm", &[], b"v").expect(200);
    let request =
        |connection: &mut Connection, path| connection.call("GET", path, &[], b"").expect("the node answers");
    let mut held: Vec<Connection> = Vec::new();
    let refused = loop {
        let mut connection = rest.connect().expect("the node listens");
        let answer = request(&mut connection, "/v1/kv/calm");
        if answer.status != 200 {
            assert_eq!(request(&mut connection, "/livez").status, 200, "probes are still served");
            break answer;
        }
        held.push(connection);
        assert!(held.len() <= CONNECTIONS_MAX, "there is no limit");
    };
    let text = String::from_utf8_lossy(&refused.body).into_owned();
    assert!(refused.status == 429 && text.contains("connections_per_address_max"), "{text}");
    // Allow some slack, because the node may still have counted a connection that had just closed.
    assert!(held.len() + 3 > CONNECTIONS_MAX, "{}", held.len());
    for connection in &mut held {
        assert_eq!(request(connection, "/v1/kv/calm").status, 200, "existing connections are still served");
    }
    // Rejected connections do not count towards the limit.
    let others: Vec<Connection> = (0..CONNECTIONS_MAX)
        .map(|_| {
            let mut connection = rest.connect().expect("the node listens");
            assert_eq!(request(&mut connection, "/v1/kv/calm").status, 429);
            connection
        })
        .collect();
    held.truncate(CONNECTIONS_MAX / 2);
    cluster.client(1, &["get", "calm"]).expect(0);
    drop((held, others));
    let served = wait_until("connections are accepted again", SETTLED_WITHIN, || {
        (rest.get("/v1/kv/calm").status == 200).then_some(())
    });
    served.unwrap_or_else(|error| panic!("{error}"));
    assert!(reached(&rest, "connections_per_address") > 0);
}

fn wrong_tokens_are_delayed(cluster: &Cluster) {
    let rest = Rest::of(cluster, 1);
    let wrong = rest.with_token("krita_wrong");
    let first = Stopwatch::start();
    wrong.get("/v1/kv/calm").expect(401);
    assert!(first.elapsed() < Duration::from_secs(5));
    // Send wrong tokens much faster than the node's count of failed attempts decays.
    let held_back = wait_until("refusals take longer", SETTLED_WITHIN, || {
        (0..20).for_each(|_| drop(wrong.get("/v1/kv/calm").expect(401)));
        (reached(&rest, "wrong_tokens") > 0).then_some(())
    });
    held_back.unwrap_or_else(|error| panic!("{error}"));
    let guess = Stopwatch::start();
    wrong.get("/v1/kv/calm").expect(401);
    assert!(guess.elapsed() >= Duration::from_millis(50), "{:?}", guess.elapsed());
    rest.get("/v1/kv/calm").expect(200);
}

fn too_many_handshakes_are_refused(cluster: &Cluster) {
    let rest = Rest::of(cluster, 1);
    let request = |path| rest.connect().and_then(|mut connection| connection.call("GET", path, &[], b""));
    let refused = || (0..50).filter(|_| request("/livez").is_err()).count();
    let refused: usize = thread::scope(|scope| {
        let clients = [(); 4].map(|()| scope.spawn(refused));
        clients.into_iter().map(|client| client.join().expect("it does not panic")).sum()
    });
    assert!(refused > 0, "all were let in");
    let counted = wait_until("handshakes are accepted again", SETTLED_WITHIN, || {
        request("/metrics").ok().map(|metrics| limit_count(metrics, "handshakes_per_address"))
    });
    assert!(counted.unwrap_or_else(|error| panic!("{error}")) > 0);
}

/// Linux's default limit of locked memory, and the number of cores that must fit in it.
const LOCKED_KIB: u32 = 8192;
const CORES: u32 = 13;

#[test]
fn many_cores_start_under_the_default_memlock_limit() {
    let directory = TestDirectory::new("locked-memory");
    let port = free_ports(1);
    // Root is subject to the limit only if it lacks `CAP_IPC_LOCK`.
    let script = format!(
        "ulimit -l {LOCKED_KIB} && [ \"$(id -u)\" = 0 ] && \
         set -- setpriv --bounding-set=-ipc_lock --inh-caps=-ipc_lock \"$@\"; exec \"$@\""
    );
    let mut command = Command::new("sh");
    command.args(["-c", &script, "sh"]).arg(command_path("kritad")).current_dir(directory.path());
    command.args(["--cluster-name=locked", "--node-id=one", "--data-directory=data", "--insecure"]);
    command.args([format!("--port={port}"), format!("--set=peers=localhost:{port}")]);
    command.args([format!("--set=cores={CORES}"), "--set=segment_bytes=4MiB".to_owned()]);
    // Stdin is empty, so the node starts and then shuts down cleanly.
    run(command.arg("--stop-when-stdin-closes"), &[]).expect(0);
}
