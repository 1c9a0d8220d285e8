//! A client uses one cluster, and moves only to its successor. The nodes of three clusters with the same name,
//! certificates and token take turns behind one address. `identity_rules.json` has the cases with more addresses.

use std::fs;
use std::path::Path;
use std::process::{Child, Stdio};

use krita_tests::process::{Cluster, end, wait_until};
use krita_tests::proxy::{Messages, Proxy};
use krita_tests::rest::Rest;
use kritaclient::blocking::Client;
use serde_json::{Value, json};

use super::driver::{Driver, Pending, Program, REPLY_MAX};

/// Each cluster has its own value for this key.
const SITE: &str = "site";

/// The programs must take their settings from profiles.
pub(super) fn check(programs: &mut [Program]) {
    let (original, proxy) = Cluster::start_proxied(1);
    let (restored, standby) = (twin_of(&original), twin_of(&original));
    let drivers: Vec<_> =
        programs.iter_mut().map(|program| program.start(&original, proxy.port(1))).collect();
    let clients = Clients { drivers: &drivers, session: "running" };
    let location = original.profile().join("backups").display().to_string();
    proxy.lead_to(&[original.port(1)]);
    name_site(&original, "backup");
    control(&original, &["backup", "create", &location]);
    name_site(&original, "original");
    clients.connect(&original, &[proxy.port(1)]);
    clients.expect_site("original");
    clients.call(|_| json!({"op": "watch", "prefix": "quiet/"}));

    lose_a_write(&clients, &proxy);
    // The other cluster is still empty.
    proxy.lead_to(&[restored.port(1)]);
    for op in ["get", "put"] {
        let started = clients.start(|key| json!({"op": op, "key": key, "value": "stray", "timeout": 2}));
        started.into_iter().for_each(|call| drop(call.fails(&["UnavailableError", "DeadlineExceeded"])));
    }

    // Now it has a test restore, which would fail after a stray write, and gets every third connection.
    proxy.lead_to(&[restored.port(1), original.port(1), original.port(1)]);
    control(&restored, &["backup", "restore", &location]);
    for round in 0..3 {
        proxy.lead_to(&[restored.port(1), original.port(1), original.port(1)]);
        clients.expect_site("original");
        clients.expect_writes_in(&original, &format!("mixed {round}"));
    }

    // A new client does not take the first node that responds.
    let newcomers = Clients { session: "new", ..clients };
    proxy.lead_to(&[original.port(1)]);
    newcomers.connect(&original, &[restored.port(1), proxy.port(1)]);
    newcomers.expect_site("original");
    newcomers.call(|_| json!({"op": "close"}));

    proxy.lead_to(&[restored.port(1)]);
    clients.await_site("backup");
    clients.expect_writes_in(&restored, "restored");
    // Neither the lost write nor the watch continues in the successor.
    for call in clients.start(|_| json!({"op": "resolve", "timeout": 2})) {
        call.outcome().expect_err("only the original cluster knows the outcome");
    }
    for call in clients.start(|_| json!({"op": "next_change"})) {
        let error = call.outcome().expect_err("a cursor belongs to its cluster");
        assert!(error.to_string().contains("the cursor is from another cluster"), "{error}");
    }

    name_site(&restored, "restored");
    switch(&restored, &standby);
    proxy.lead_to(&[standby.port(1)]);
    // The demoted cluster still responds at its own address.
    clients.repeat_until(|key| json!({"op": "put", "key": key, "value": "early"}), &Value::Null);
    clients.expect_writes_in(&standby, "promoted");
    name_site(&standby, "promoted");
    clients.expect_site("promoted");
}

/// Leaves each client with a write whose outcome is unknown.
fn lose_a_write(clients: &Clients<'_>, proxy: &Proxy) {
    let add = |key: &str| json!({"op": "add", "key": format!("{key}/counter"), "delta": 1});
    clients.call(add);
    proxy.lose(Messages::Replies);
    let started = clients.start(|key| {
        let mut limited = add(key);
        limited["timeout"] = json!(3);
        limited
    });
    started.into_iter().for_each(|call| drop(call.fails(&["OutcomeUnknown"])));
    proxy.heal();
}

/// One session of each driver. Its key is the driver's name.
struct Clients<'a> {
    drivers: &'a [Driver],
    session: &'static str,
}

impl Clients<'_> {
    fn start_one(&self, driver: &Driver, mut command: Value) -> Pending {
        command["session"] = json!(format!("{}/{}", driver.name, self.session));
        driver.start(command)
    }

    fn start(&self, command: impl Fn(&str) -> Value) -> Vec<Pending> {
        self.drivers.iter().map(|driver| self.start_one(driver, command(driver.name))).collect()
    }

    #[track_caller]
    fn call(&self, command: impl Fn(&str) -> Value) -> Vec<Value> {
        self.start(command).into_iter().map(Pending::result).collect()
    }

    fn connect(&self, cluster: &Cluster, ports: &[u16]) {
        let profile = cluster.profile().join("client");
        let peers: Vec<String> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        fs::create_dir_all(profile.join("certs")).unwrap();
        let settings = format!("cluster_name: {}\npeers: {peers:?}\n", cluster.cluster_name());
        fs::write(profile.join("krita.yaml"), settings).unwrap();
        copy(cluster.profile(), &profile, &["admin.token", "certs/ca.crt"]);
        self.call(|_| json!({"op": "connect", "timeout": 30, "profile": profile}));
    }

    #[track_caller]
    fn expect_site(&self, site: &str) {
        for (driver, found) in self.drivers.iter().zip(self.call(|_| json!({"op": "get", "key": SITE}))) {
            assert_eq!(found, site, "{}", driver.name);
        }
    }

    fn await_site(&self, site: &str) {
        self.repeat_until(|_| json!({"op": "get", "key": SITE}), &json!(site));
    }

    /// A call that is running during a move may fail.
    fn repeat_until(&self, command: impl Fn(&str) -> Value, expected: &Value) {
        for driver in self.drivers {
            let has_moved = || self.start_one(driver, command(driver.name)).outcome().ok();
            let what = format!("{} has moved", driver.name);
            assert_eq!(wait_until(&what, REPLY_MAX, has_moved).unwrap(), *expected, "{}", driver.name);
        }
    }

    #[track_caller]
    fn expect_writes_in(&self, cluster: &Cluster, value: &str) {
        self.call(|key| json!({"op": "put", "key": key, "value": value}));
        let rest = Rest::of(cluster, 1).with_token(&token_of(cluster));
        for driver in self.drivers {
            assert_eq!(
                rest.get(&format!("/v1/kv/{}", driver.name)).body,
                value.as_bytes(),
                "{}",
                driver.name
            );
        }
    }
}

/// Starts an empty cluster with the certificates and the token of `original`, as for a restore.
fn twin_of(original: &Cluster) -> Cluster {
    let mut twin = original.start_beside(1, 1);
    twin.kill(1);
    copy(
        original.profile(),
        twin.profile(),
        &["admin.token", "certs/ca.crt", "certs/node.crt", "certs/node.key"],
    );
    let settings = fs::read_to_string(original.profile().join("node1/krita.yaml")).unwrap();
    let digest = settings.lines().find_map(|line| line.strip_prefix("token_sha256:")).unwrap();
    twin.set("KRITA_TOKEN_SHA256", digest.trim().trim_matches('"'));
    twin.start_node(1);
    let serves = || client_of(&twin).and_then(|client| client.get(SITE)).ok();
    wait_until("the twin serves", REPLY_MAX, serves).unwrap();
    twin
}

fn copy(from: &Path, to: &Path, files: &[&str]) {
    for file in files {
        fs::copy(from.join(file), to.join(file)).unwrap();
    }
}

/// Unlike [`Cluster::token`], it is right for a twin too.
fn token_of(cluster: &Cluster) -> String {
    fs::read_to_string(cluster.profile().join("admin.token")).unwrap().trim().to_owned()
}

fn client_of(cluster: &Cluster) -> kritaclient::Result<Client> {
    Client::connect(cluster.client_options().token(token_of(cluster)).timeout(REPLY_MAX))
}

fn name_site(cluster: &Cluster, site: &'static str) {
    client_of(cluster).unwrap().put(SITE, site).unwrap();
}

#[track_caller]
fn control(cluster: &Cluster, arguments: &[&str]) {
    let output = cluster.control_command(1, &token_of(cluster), arguments).output().unwrap();
    assert!(output.status.success(), "{arguments:?}: {output:?}");
}

/// Makes `standby` follow `primary`, and then promotes it in a planned switch.
fn switch(primary: &Cluster, standby: &Cluster) {
    struct Service(Child);
    impl Drop for Service {
        fn drop(&mut self) {
            end(&mut self.0);
        }
    }
    let location = primary.profile().join("archive").display().to_string();
    fs::create_dir(&location).unwrap();
    let _services =
        [(primary, ["backup", "continuous"]), (standby, ["standby", "follow"])].map(|(site, words)| {
            let mut command = site.control_command(1, &token_of(site), &words);
            Service(command.arg(&location).arg("--keep-running").stdout(Stdio::null()).spawn().unwrap())
        });
    let promote = ["standby", "promote", "--primary", primary.profile().to_str().unwrap()];
    // The command changes nothing until the standby has caught up.
    let is_promoted = || {
        standby
            .control_command(1, &token_of(standby), &promote)
            .output()
            .unwrap()
            .status
            .success()
            .then_some(())
    };
    wait_until("the standby is promoted", 2 * REPLY_MAX, is_promoted).unwrap();
}
