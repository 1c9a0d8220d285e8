//! The `kritaclient`, `kritactl` and Python package of earlier releases, against a real cluster whose shards split and
//! merge. Half of the keys have hash tags. The clients return correct results or a clear refusal, never a wrong answer.

#![allow(clippy::disallowed_methods, reason = "this test runs real processes")]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use krita_tests::process::{Cluster, CommandResult, StopOnDrop, TestDirectory, run, wait_until};
use krita_tests::source::root;
use krita_tests::{python, release};
use kritaclient::HashRange;
use kritaclient::admin::{is_active, job_state, member_name};
use kritaclient::blocking::Client;
use serde_json::{Value, json};

use crate::python::with_cluster;

/// The last release whose clients know only slices.
const RELEASE: &str = "68267a6";
/// The last release whose clients do not know hash tags.
const RELEASE_WITHOUT_TAGS: &str = "e307288";
const SLICES: u32 = 64;

/// The keys that `kritaclient` writes.
const KEYS: usize = 200;

/// The sum of the accounts in `released_client.py`.
const TOTAL_BALANCE: i64 = 2_000;

const MAY_STOP: &str = "kritactl node may-stop node2";
const UNHEALTHY: i32 = 10;

const LIMIT: Duration = Duration::from_secs(120);
const PYTHON_MAX: Duration = Duration::from_secs(600);

/// The released programs, and the cluster that they use.
struct Released<'a> {
    folder: &'a Path,
    cluster: &'a Cluster,
    /// The working directory of the programs.
    files: &'a Path,
}

#[test]
#[ignore = "long suite"]
fn long_released_clients_work_while_shards_split_and_merge() {
    let Some(folder) = release::clients(RELEASE) else { return };
    let (files, cluster) = (TestDirectory::new("released-clients"), start_cluster());
    let released = Released { folder: &folder, cluster: &cluster, files: files.path() };
    // Two splits and a merge.
    released.work_during_transfers(3);
    released.check_unique_index();
    released.check_quota();
    released.check_rejection();
}

#[test]
#[ignore = "long suite"]
fn long_released_clients_work_on_shards_that_end_inside_slices() {
    let Some(folder) = release::clients(RELEASE) else { return };
    let (files, cluster) = (TestDirectory::new("released-clients"), start_cluster());
    let client = Client::connect(cluster.client_options()).expect("the cluster is available");
    for shard in client.shards().expect("the cluster is available") {
        let inside = shard.hash_range.first() + u64::MAX / u64::from(SLICES) * 21 / 2;
        let job = wait_until("a split starts", LIMIT, || client.split_shard(shard.number, Some(inside)).ok());
        await_transfer(&client, job.unwrap());
    }
    let released = Released { folder: &folder, cluster: &cluster, files: files.path() };
    released.restore(&released.use_all_clients(|| true, || released.administer()));
}

#[test]
#[ignore = "long suite"]
fn long_released_clients_that_route_by_hash_range_work_with_hash_tags() {
    let Some(folder) = release::clients(RELEASE_WITHOUT_TAGS) else { return };
    let (files, cluster) = (TestDirectory::new("released-clients"), start_cluster());
    let released = Released { folder: &folder, cluster: &cluster, files: files.path() };
    released.during_transfers(3, |has_enough| {
        let back_up = || drop(released.run("kritactl backup create backups").expect(0));
        released.restore(&released.use_all_clients(has_enough, back_up));
    });
}

#[test]
#[ignore = "long suite"]
fn long_released_clients_work_through_transfers_and_node_failures() {
    let Some(folder) = release::clients(RELEASE) else { return };
    let (files, mut cluster) = (TestDirectory::new("released-clients"), start_cluster());
    let released = Released { folder: &folder, cluster: &cluster, files: files.path() };
    let expected = released.work_during_transfers(8);
    released.eventually(MAY_STOP, |answer| answer.code == Some(0));

    cluster.kill(3);
    let released = Released { folder: &folder, cluster: &cluster, files: files.path() };
    released.eventually(MAY_STOP, |answer| answer.code == Some(UNHEALTHY));
    cluster.kill(2);
    let released = Released { folder: &folder, cluster: &cluster, files: files.path() };
    released.recover();
    released.eventually("kritaclient scan cli/", |answer| answer.text() == expected);
    released.check_rejection();
}

fn start_cluster() -> Cluster {
    // A merged shard remains until its snapshots end. Until then, the released `may-stop` refuses to stop the nodes of
    // its voters.
    let settings = [("KRITA_CORES", "1"), ("KRITA_SNAPSHOT_TTL_MS", "30000")];
    let cluster = Cluster::start_waiting(3, 3, &settings);
    cluster.await_health(LIMIT);
    cluster.control(1, &["cluster", "set", "auto_shard", "0"]).expect(0);
    cluster
}

/// Splits until there are five shards, and then alternates between merging and splitting.
fn reshard(client: &Client, transfers: &AtomicUsize, is_over: &AtomicBool) {
    while !is_over.load(Ordering::Relaxed) {
        let done = transfers.load(Ordering::Relaxed);
        // A shard cannot take part in a transfer while one of its replicas moves.
        let start = || {
            let shards = client.shards().ok()?;
            let widest = shards.iter().max_by_key(|shard| shard.hash_range.width())?;
            match shards.len() < 5 {
                true => client.split_shard(widest.number, None).ok(),
                false => client.merge_shard(shards[done % shards.len()].number, None).ok(),
            }
        };
        await_transfer(client, wait_until("a transfer starts", LIMIT, start).unwrap());
        transfers.fetch_add(1, Ordering::Relaxed);
    }
}

fn await_transfer(client: &Client, number: u64) {
    let ended =
        || client.read_cluster(true).ok()?.jobs.into_iter().find(|job| job.job == number && !is_active(job));
    let job = wait_until("the transfer ends", LIMIT, ended).unwrap();
    assert_eq!(job_state(&job), "done", "{job:?}");
}

/// Creates a file when it is dropped.
struct StopFile(PathBuf);

impl Drop for StopFile {
    fn drop(&mut self) {
        fs::write(&self.0, "").expect("the test's directory is writable");
    }
}

impl Released<'_> {
    /// Runs the released clients until `transfers_min` splits and merges have happened. Returns the final listing of
    /// `cli/`.
    fn work_during_transfers(&self, transfers_min: usize) -> String {
        let expected = self.during_transfers(transfers_min, |has_enough| {
            let expected = self.use_all_clients(has_enough, || self.administer());
            self.restore(&expected);
            expected
        });
        self.check_shard_list(
            &Client::connect(self.cluster.client_options()).expect("the cluster is available"),
        );
        expected
    }

    /// Splits and merges shards during `work`, whose argument says whether `transfers_min` of them have happened.
    fn during_transfers<T>(&self, transfers_min: usize, work: impl FnOnce(&dyn Fn() -> bool) -> T) -> T {
        let client = Client::connect(self.cluster.client_options()).expect("the cluster is available");
        let (transfers, is_over) = (AtomicUsize::new(0), AtomicBool::new(false));
        let result = thread::scope(|scope| {
            let _stop = StopOnDrop(&is_over);
            let resharder = scope.spawn(|| reshard(&client, &transfers, &is_over));
            let has_enough = || transfers.load(Ordering::Relaxed) >= transfers_min || resharder.is_finished();
            work(&has_enough)
        });
        println!("{} splits and merges", transfers.into_inner());
        result
    }

    /// A duplicate is a final error that names the index.
    fn check_unique_index(&self) {
        let create = ["index", "create", "by_id", "--prefix", "member/", "--field", "id", "--unique"];
        self.cluster.control(1, &create).expect(0);
        self.run(r#"kritaclient put member/ann {"id":1}"#).expect(0);
        let duplicate = self.run(r#"kritaclient put member/bob {"id":1}"#).expect(1);
        assert!(duplicate.stderr.contains("by_id"), "{duplicate:?}");
        self.run(r#"kritaclient put member/bob {"id":2}"#).expect(0);
    }

    /// An exceeded quota is an error that the released client knows.
    fn check_quota(&self) {
        self.cluster.control(1, &["quota", "set", "limited/", "0"]).expect(0);
        self.eventually("kritaclient put limited/a 1", |answer| answer.stderr.contains("RESOURCE_EXHAUSTED"));
    }

    fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        with_cluster(&mut command, self.cluster).current_dir(self.files);
        command
    }

    fn run_with(&self, line: &str, input: &str) -> CommandResult {
        let (program, arguments) = line.split_once(' ').expect("a command has arguments");
        run(self.command(&self.folder.join(program)).args(arguments.split(' ')), input.as_bytes())
    }

    fn run(&self, line: &str) -> CommandResult {
        self.run_with(line, "")
    }

    /// Repeats a command until its answer is as wanted.
    fn eventually(&self, line: &str, is_wanted: impl Fn(&CommandResult) -> bool) -> CommandResult {
        let mut last = None;
        let wanted = wait_until(line, LIMIT, || {
            last = Some(self.run(line));
            last.take_if(|answer| is_wanted(answer))
        });
        wanted.unwrap_or_else(|error| panic!("{error}: {last:?}"))
    }

    fn python(&self) -> Command {
        let mut command = self.command(Path::new("python3"));
        command.env("PYTHONPATH", self.folder.join("python")).env("PYTHONDONTWRITEBYTECODE", "1");
        command
    }

    /// Runs the commands concurrently with the Python program. Returns the listing of `cli/` that the last backup
    /// holds.
    fn use_all_clients(&self, has_enough: impl Fn() -> bool, administer: impl Fn()) -> String {
        let mut program = self.python();
        let (stop_file, log) = (self.files.join("stop"), self.files.join("python.log"));
        program.arg(root().join("tests/python/released_client.py")).arg(&stop_file);
        thread::scope(|scope| {
            let stop = StopFile(stop_file);
            let python = scope.spawn(|| python::run(&mut program, &log, PYTHON_MAX));
            let mut round = 0;
            let listing = loop {
                round += 1;
                let listing = self.write_and_read(round);
                administer();
                // The second backup is incremental.
                if (round >= 2 && has_enough()) || python.is_finished() {
                    break listing;
                }
            };
            drop(stop);
            let printed = python.join().expect("it does not panic").unwrap_or_else(|error| panic!("{error}"));
            println!("{round} rounds of commands; Python: {printed}");
            listing
        })
    }

    /// Overwrites all keys under `cli/`, and returns their listing.
    fn write_and_read(&self, round: usize) -> String {
        let key =
            |number: usize| format!("cli/{number:03}{}", format!("{{{}}}", number % 5).repeat(number % 2));
        let puts = |numbers: std::ops::Range<usize>| -> String {
            let put = |number| json!({ "op": "put", "key": key(number), "value": round.to_string() });
            numbers.map(|number| format!("{}\n", put(number))).collect()
        };
        self.run(&format!("kritaclient put {} {round}", key(0))).expect(0);
        self.run_with("kritaclient batch --atomic", &puts(1..20)).expect(0);
        self.run_with("kritaclient batch", &puts(20..KEYS)).expect(0);
        assert_eq!(
            self.run(&format!("kritaclient get {}", key(KEYS - 1))).expect(0).text(),
            round.to_string()
        );
        let lines: Vec<String> = (0..KEYS).map(|number| format!("{}\t{round}", key(number))).collect();
        assert_eq!(self.run("kritaclient scan cli/").expect(0).text(), lines.join("\n"));
        // An export has a header and a trailer.
        let exported = self.run("kritaclient export - --prefix cli/").expect(0).text();
        assert_eq!(exported.lines().count(), KEYS + 2, "{exported}");
        lines.join("\n")
    }

    fn administer(&self) {
        self.run("kritactl backup create backups").expect(0);
        self.run("kritactl verify").expect(0);
        // Retry, because these commands fail, correctly, while a new shard lacks replicas or a leader is changing.
        for line in ["kritactl status", "kritactl shard list"] {
            self.eventually(line, |answer| answer.code == Some(0));
        }
        // `may-stop` refuses while a shard has no hash range, which is nearly always the case here.
        let may_stop = self.run(MAY_STOP);
        assert!(matches!(may_stop.code, Some(0 | UNHEALTHY)), "{may_stop:?}");
        let refused = self.run("kritactl shard move 2 --from node3").expect(1);
        assert!(refused.stderr.contains("upgrade kritactl"), "{refused:?}");
    }

    /// Restores the last backup, which was taken while the Python program made payments.
    fn restore(&self, expected: &str) {
        for prefix in ["cli/", "account/"] {
            self.run(&format!("kritaclient delete --prefix {prefix} --yes")).expect(0);
            assert_eq!(self.run(&format!("kritaclient scan {prefix}")).expect(0).text(), "");
        }
        let backups = fs::read_dir(self.files.join("backups")).expect("backups exist").flatten();
        let names = backups.map(|backup| backup.file_name().to_string_lossy().into_owned());
        let last = names.filter(|name| !name.starts_with('.')).max().expect("backups exist");
        self.run(&format!("kritactl backup restore backups/{last} --mix")).expect(0);
        assert_eq!(self.run("kritaclient scan cli/").expect(0).text(), expected);
        let accounts = self.run("kritaclient scan account/").expect(0).text();
        let balance = |line: &str| line.split_once('\t')?.1.parse::<i64>().ok();
        assert_eq!(accounts.lines().map(balance).sum::<Option<i64>>(), Some(TOTAL_BALANCE), "{accounts}");
    }

    /// Each slice is listed with the leader of the shard that owns it.
    fn check_shard_list(&self, client: &Client) {
        let state = client.read_cluster(true).expect("the cluster is available");
        self.eventually("kritactl shard list -o json", |answer| {
            let shards = client.shards().unwrap_or_default();
            let expected = (1..=SLICES).map(|slice| {
                let owner = shards.iter().find(|it| it.hash_range.covers(HashRange::of_slice(slice, SLICES)));
                json!([slice, owner.and_then(|owner| owner.leader).map(|node| member_name(&state, node))])
            });
            let text = answer.text();
            let rows = text.lines().map(|line| serde_json::from_str::<Value>(line).expect(line));
            rows.filter(|row| row["shard"] != 0).map(|row| json!([row["shard"], row["leader"]])).eq(expected)
        });
    }

    /// Checks that the released `kritactl` refuses to recover a data shard by its slice number, and that the current
    /// `kritactl` recovers the shard.
    fn recover(&self) {
        let line = "shard recover --lost node2 --lost node3 --accept-data-loss";
        let is_refused = |answer: &CommandResult| {
            answer.code == Some(1)
                && format!("{}{}", answer.text(), answer.stderr).contains("upgrade kritactl")
        };
        self.eventually(&format!("kritactl {line}"), is_refused);
        self.cluster.control(1, &line.split(' ').collect::<Vec<_>>()).expect(0);
    }

    fn check_rejection(&self) {
        self.cluster.control(1, &["cluster", "set", "client_level_min", "2"]).expect(0);
        let is_rejected = |answer: &CommandResult| {
            answer.code == Some(1) && answer.stdout.is_empty() && answer.stderr.contains("client_level_min")
        };
        self.eventually("kritaclient get cli/000", is_rejected);
        let python =
            run(self.python().args(["-c", "import kritaclient; kritaclient.KritaClient().get('a')"]), &[]);
        for answer in [self.run("kritaclient scan cli/"), self.run("kritactl status"), python] {
            assert!(is_rejected(&answer), "{answer:?}");
        }
    }
}
