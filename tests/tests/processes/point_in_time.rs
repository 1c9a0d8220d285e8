//! A bank runs through node kills, archiver kills, splits and merges, with an encrypted continuous backup in a bucket.
//! It is then restored to random times.
//!
//! The ordinary suite has one round of faults and four times; `KRITA_LONG=1` makes it five rounds and fifty times.

#![allow(clippy::disallowed_methods, reason = "these tests use real processes")]

use std::collections::BTreeMap;
use std::fs::File;
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use krita_proto::routing::ring_position;
use krita_tests::process::{Cluster, CommandResult, StopOnDrop, TestDirectory, end, run, wait_until};
use krita_tests::s3::{BUCKET, S3Server, has_tool};
use krita_tests::seeds;
use kritaclient::blocking::Client;
use kritaclient::{Error, ScanOptions};
use serde_json::{Value, json};

const OK: i32 = 0;
const FAILED: i32 = 1;

const ACCOUNTS: u64 = 16;
const OPENED_WITH: i64 = 100;
const TELLERS: u64 = 3;

/// The pause between a teller's transfers, which keeps the bank small enough to restore many times.
const PACE: Duration = Duration::from_millis(40);

/// How far from the requested time a restored state may be.
const TOLERANCE_MS: u64 = 1_000;

const WAIT_MAX: Duration = Duration::from_secs(120);

/// The bank's keys without their prefix. `acct/N` has a balance and the account's last transfer. `transfer/N` has, for
/// both accounts, the name, the change of the balance and the previous transfer.
type Bank = BTreeMap<String, Value>;

/// An acknowledged transfer.
struct Transfer {
    name: String,
    began_ms: u64,
    acknowledged_ms: u64,
}

/// The bucket, and the directory with the keys and the archiver's log.
struct Site {
    server: S3Server,
    directory: TestDirectory,
    recipient: String,
}

/// A running `backup continuous`. Dropping it kills it.
struct Archiver(Child);

impl Drop for Archiver {
    fn drop(&mut self) {
        end(&mut self.0);
    }
}

impl Site {
    fn start() -> Option<Self> {
        let (server, directory) =
            (has_tool("age-keygen").then(S3Server::start)??, TestDirectory::new("point-in-time"));
        let keygen =
            |words: [&str; 2]| run(Command::new("age-keygen").args(words).current_dir(directory.path()), &[]);
        keygen(["-o", "key.txt"]).expect(OK);
        keygen(["-o", "other.txt"]).expect(OK);
        let recipient = keygen(["-y", "key.txt"]).expect(OK).text().trim().to_owned();
        Some(Self { server, directory, recipient })
    }

    fn command(&self, cluster: &Cluster, verb: &str, flags: &[&str]) -> Command {
        let location = format!("s3://{BUCKET}/bank");
        let mut command =
            cluster.control_command(1, cluster.token(), &[&["backup", verb, &location], flags].concat());
        self.server.configure(&mut command).current_dir(self.directory.path());
        command
    }

    fn archive(&self, cluster: &Cluster) -> Archiver {
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.directory.path().join("archiver.log"))
            .unwrap();
        let mut command = self.command(cluster, "continuous", &["-r", &self.recipient]);
        Archiver(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn().unwrap())
    }

    /// Waits until the present can be restored, and returns the window, which must be the only one.
    fn await_window(&self, cluster: &Cluster) -> Value {
        let wanted_ms = now_ms();
        let covered = wait_until("the archive covers the present", WAIT_MAX, || {
            // Each check starts a process and lists the bucket, so poll slowly.
            thread::sleep(Duration::from_millis(300));
            let mut windows =
                run(&mut self.command(cluster, "list", &["-o", "json"]), &[]).expect(OK).json_lines();
            windows.retain(|item| item["state"] == "window");
            assert!(windows.len() <= 1, "the archive has a gap: {windows:?}");
            windows.pop().filter(|window| window["to_ms"].as_u64() >= Some(wanted_ms))
        });
        let log = || std::fs::read_to_string(self.directory.path().join("archiver.log")).unwrap();
        covered.unwrap_or_else(|error| panic!("{error}\n{}", log()))
    }

    fn restore(&self, cluster: &Cluster, time_ms: u64, flags: &[&str]) -> CommandResult {
        let time = humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(time_ms)).to_string();
        run(&mut self.command(cluster, "restore", &[&["--at", &time, "-i", "key.txt"], flags].concat()), &[])
    }
}

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64
}

fn connect(cluster: &Cluster) -> Client {
    Client::connect(cluster.client_options().timeout(WAIT_MAX)).expect("the cluster is available")
}

fn transfer(client: &Client, number: u64) -> Option<Transfer> {
    let (name, began_ms) = (format!("transfer/{number}"), now_ms());
    let (from, amount) = (ring_position(name.as_bytes()) % ACCOUNTS, 1 + number as i64 % 9);
    let to = (from + 1 + number % (ACCOUNTS - 1)) % ACCOUNTS;
    let moved = client.transact(|t| {
        let mut legs = Vec::new();
        for (account, change) in [(format!("acct/{from}"), -amount), (format!("acct/{to}"), amount)] {
            let old: Value = serde_json::from_slice(&t.get(format!("bank/{account}"))?.unwrap()).unwrap();
            let new = json!({ "balance": old["balance"].as_i64().unwrap() + change, "last": name });
            t.put(format!("bank/{account}"), new.to_string());
            legs.push(json!({ "account": account, "change": change, "previous": old["last"] }));
        }
        t.put(format!("bank/{name}"), json!(legs).to_string());
        Ok(())
    });
    match moved {
        Ok(()) => Some(Transfer { name, began_ms, acknowledged_ms: now_ms() }),
        Err(Error::Contention(_) | Error::UnknownOutcome(_) | Error::Unavailable(_)) => None,
        Err(error) => panic!("{error}"),
    }
}

fn read_bank(client: &Client, prefix: &str) -> Bank {
    let items = client.scan(ScanOptions::prefix(prefix.to_owned())).map(Result::unwrap);
    let name = |key: &[u8]| String::from_utf8_lossy(&key[prefix.len()..]).into_owned();
    items.map(|item| (name(&item.key), serde_json::from_slice(&item.value).unwrap())).collect()
}

fn check(bank: &Bank, time_ms: u64, transfers: &[Transfer]) {
    let mut balances: BTreeMap<String, i64> =
        (0..ACCOUNTS).map(|it| (format!("acct/{it}"), OPENED_WITH)).collect();
    let is_present = |name: &Value| name.as_str().is_none_or(|name| bank.contains_key(name));
    for leg in bank.values().filter_map(Value::as_array).flatten() {
        *balances.get_mut(leg["account"].as_str().unwrap()).unwrap() += leg["change"].as_i64().unwrap();
        assert!(is_present(&leg["previous"]), "at {time_ms}, a transfer lacks the one that it read: {leg}");
    }
    let balance = |account: &String| bank[account]["balance"].as_i64().unwrap();
    assert_eq!(
        balances.keys().map(balance).sum::<i64>(),
        ACCOUNTS as i64 * OPENED_WITH,
        "the total at {time_ms}"
    );
    for (account, expected) in &balances {
        assert!(
            balance(account) == *expected && is_present(&bank[account]["last"]),
            "{account} at {time_ms}"
        );
    }
    for Transfer { name, began_ms, acknowledged_ms } in transfers {
        match bank.contains_key(name) {
            true => {
                assert!(*began_ms <= time_ms + TOLERANCE_MS, "{name} began at {began_ms}, after {time_ms}")
            }
            false => assert!(
                acknowledged_ms + TOLERANCE_MS >= time_ms,
                "{name} is missing at {time_ms}, but was acknowledged at {acknowledged_ms}"
            ),
        }
    }
}

/// Runs `kritactl shard split` or `merge` on one of the shards, and waits for the job.
fn reshard(cluster: &Cluster, client: &Client, verb: &str) {
    let (before, mut attempt) = (client.shards().unwrap().len(), 0);
    let done = wait_until(verb, WAIT_MAX, || {
        attempt += 1;
        let shards = client.shards().ok()?;
        let shard = shards[attempt % shards.len()].number.to_string();
        (shards.len() != before || cluster.control(1, &["shard", verb, &shard]).code == Some(OK))
            .then_some(())
    });
    done.unwrap();
    wait_until("the shards have changed", WAIT_MAX, || (client.shards().ok()?.len() != before).then_some(()))
        .unwrap();
}

/// Runs the bank through the faults, and returns its transfers.
fn run_bank(site: &Site, cluster: &mut Cluster, archiver: &mut Archiver, rounds: u16) -> Vec<Transfer> {
    let (client, has_ended, transfers) = (connect(cluster), AtomicBool::new(false), Mutex::new(Vec::new()));
    let await_transfers = || {
        let count = || transfers.lock().unwrap().len();
        let wanted = count() + 15;
        wait_until("money moves", WAIT_MAX, || (count() >= wanted).then_some(())).unwrap();
    };
    thread::scope(|scope| {
        let _stop = StopOnDrop(&has_ended);
        for teller in 0..TELLERS {
            let (client, has_ended, transfers) = (&client, &has_ended, &transfers);
            scope.spawn(move || {
                for round in (0..).take_while(|_| !has_ended.load(Ordering::Relaxed)) {
                    let moved = transfer(client, round * TELLERS + teller);
                    transfers.lock().unwrap().extend(moved);
                    thread::sleep(PACE);
                }
            });
        }
        for round in 0..rounds {
            await_transfers();
            cluster.kill(round % 3 + 1);
            await_transfers();
            cluster.start_node(round % 3 + 1);
            cluster.await_health(WAIT_MAX);
            // The archiver misses one change of the shards, and sees the other.
            for (position, verb) in (0..).zip(["merge", "split"]) {
                let is_killed = position == round % 2;
                if is_killed {
                    end(&mut archiver.0);
                }
                reshard(cluster, &client, verb);
                await_transfers();
                if is_killed {
                    *archiver = site.archive(cluster);
                }
            }
        }
    });
    transfers.into_inner().unwrap()
}

#[test]
fn bank_is_consistent_at_random_times_despite_kills_splits_and_merges() {
    let Some(site) = Site::start() else { return };
    let (rounds, restores) = if seeds::environment("KRITA_LONG").is_some() { (5, 50) } else { (1, 4) };
    let mut cluster = Cluster::start_empty(3, 3, 3);
    let client = connect(&cluster);
    for account in 0..ACCOUNTS {
        client.put(format!("bank/acct/{account}"), json!({ "balance": OPENED_WITH }).to_string()).unwrap();
    }
    let mut archiver = site.archive(&cluster);
    site.await_window(&cluster);
    cluster.control(1, &["role", "create", "teller", "--write", "bank/"]).expect(OK);
    let transfers = run_bank(&site, &mut cluster, &mut archiver, rounds);
    let (end_ms, window) = (now_ms(), site.await_window(&cluster));
    drop(archiver);

    let from_ms = window["from_ms"].as_u64().unwrap();
    let refused = site.restore(&cluster, 1_000, &["--prefix", "bank/", "--yes"]).expect(FAILED);
    assert!(refused.stderr.contains("the earliest possible time is"), "{refused:?}");
    let wrong_key = run(&mut site.command(&cluster, "restore", &["-i", "other.txt", "--mix"]), &[]);
    assert!(wrong_key.code != Some(OK) && wrong_key.stderr.contains("nothing was restored"), "{wrong_key:?}");

    let last = read_bank(&client, "bank/");
    let random_time =
        |number: u64| from_ms + ring_position(&(end_ms + number).to_le_bytes()) % (end_ms - from_ms);
    for number in 0..restores {
        // Every second restore is in place, and so starts from the state of another random time.
        let (time_ms, copy) = (random_time(number), format!("copy/{number}/"));
        let (flags, prefix) =
            if number % 2 == 0 { (vec!["--into", &*copy], &*copy) } else { (vec!["--yes"], "bank/") };
        site.restore(&cluster, time_ms, &[vec!["--prefix", "bank/"], flags].concat()).expect(OK);
        check(&read_bank(&client, prefix), time_ms, &transfers);
    }
    drop((client, cluster));

    let (cluster, time_ms) = (Cluster::start_empty(1, 1, 2), random_time(restores));
    let client = connect(&cluster);
    let keys = |flags: &[&str]| {
        site.restore(&cluster, time_ms, &[&["-o", "json"], flags].concat()).expect(OK).json_lines()[0]["keys"]
            .clone()
    };
    let counted = keys(&["--dry-run"]);
    assert!(read_bank(&client, "").is_empty(), "a dry run changes nothing");
    assert_eq!([keys(&[]), keys(&["--resume"])], [counted.clone(), counted.clone()]);
    let bank = read_bank(&client, "bank/");
    assert_eq!(counted, bank.len());
    check(&bank, time_ms, &transfers);

    cluster.client(1, &["delete", "--prefix", ":all:", "--yes"]).expect(OK);
    run(&mut site.command(&cluster, "restore", &["-i", "key.txt", "--at", "latest"]), &[]).expect(OK);
    assert!(read_bank(&client, "bank/") == last, "the latest state is the final one");
    assert!(client.read_cluster(true).unwrap().roles.iter().any(|role| role.name == "teller"));
}
