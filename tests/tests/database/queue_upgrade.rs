//! Upgrades the queues of a real cluster of the previous release, while the clients of both releases use them. One
//! queue is busy throughout. Another keeps jobs in every state until the end.

#![allow(clippy::disallowed_methods, reason = "this test uses real processes")]

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use krita_proto::feature::{FEATURE_MAX, FEATURE_PREVIOUS};
use krita_proto::placement::KeyPlacement;
use krita_proto::queue::{PARTITIONS, Receipt, partition_prefix};
use krita_tests::process::{
    Cluster, CommandResult, StopOnDrop, TestDirectory, command_path, run, wait_until,
};
use krita_tests::release::{self, PREVIOUS};
use kritaclient::blocking::{Client, Queue};
use kritaclient::v1::QueueJobState;
use kritaclient::{Error, Job, Nack, NewJob, ReceiveOptions};

use crate::rolling_upgrade::{feature, roll};

const LIMIT: Duration = Duration::from_secs(120);
const HOUR: Duration = Duration::from_secs(3_600);

/// The exit codes of a receive that has found no job, and of one whose wait has ended during an outage.
const NO_JOB: [Option<i32>; 2] = [Some(3), Some(5)];

#[test]
#[ignore = "long suite"]
fn long_each_job_completes_once_through_an_upgrade_and_backups_restore() {
    let (Some(server), Some(clients)) = (release::server(PREVIOUS), release::clients(PREVIOUS)) else {
        return;
    };
    let mut cluster = Cluster::start_release(&server, 3, &[("KRITA_CORES", "1")]);
    let backups = [(); 2].map(|()| TestDirectory::new("queue-upgrade"));
    let [early, late] = backups.each_ref().map(|it| it.path().to_str().unwrap());
    let (client, released) =
        (connect(&cluster), Released { folder: clients, profile: cluster.profile().into() });
    wait_until("the feature version rises", LIMIT, || (feature(&client) == FEATURE_PREVIOUS).then_some(()))
        .unwrap();
    let (busy, parked) = (Busy::new(&client, &released), client.queue(low_queue("parked")));

    let mut receipts = park_with_released_client(&released, parked.name());
    let before = listing(&parked);
    assert_eq!(before.each_ref().map(Vec::len), [3, 1, 2, 2, 1], "{before:?}");
    let after = busy.run_during(|| {
        busy.await_progress();
        released.run("kritactl", &format!("backup create {early}")).expect(0);
        roll(&mut cluster, &command_path("kritad"), &|| busy.await_progress());
        wait_until("the feature version rises", LIMIT, || (feature(&client) == FEATURE_MAX).then_some(()))
            .unwrap();
        assert_eq!(listing(&parked), before);
        let has_met_local_jobs =
            || (busy.local_jobs.iter().all(|it| it.load(Ordering::Relaxed) >= 5)).then_some(());
        wait_until("both workers complete jobs of local partitions", LIMIT, has_met_local_jobs).unwrap();
        receipts.extend(park_with_current_client(&client, &parked));
        cluster.control(1, &["backup", "create", late]).expect(0);
        listing(&parked)
    });
    busy.check();

    // The restored claims stay hidden, and their receipts are not valid there.
    for (backup, expected) in [(early, &before), (late, &after)] {
        let target = cluster.start_beside(1, 5);
        target.control(1, &["backup", "restore", backup, "--timeout", "60s"]).expect(0);
        let restored = connect(&target).queue(parked.name());
        let is_listed = || restored.info().ok().filter(|it| it.counts == Some(counts_of(expected)));
        wait_until("the restored queue has its jobs", LIMIT, is_listed).unwrap();
        assert_eq!(&listing(&restored), expected);
        assert!(matches!(restored.ack(&receipts[0]), Err(Error::JobLost { .. })));
        complete_all_but_claimed(&restored, expected);
    }
    complete_all_but_claimed(&parked, &after);
    for receipt in receipts {
        released.queue(&format!("ack {} {receipt}", parked.name())).expect(0);
    }
    assert_eq!(parked.info().unwrap().counts, Some(Default::default()));
    cluster.control(1, &["verify"]).expect(0);
}

fn connect(cluster: &Cluster) -> Client {
    Client::connect(cluster.client_options().timeout(LIMIT)).expect("the cluster is available")
}

/// A queue whose fixed partitions are all in the first half of the ring, so that the last shard needs a local one.
fn low_queue(stem: &str) -> String {
    let is_low = |name: &str, it| KeyPlacement::HashTag.position(&partition_prefix(name, it)) < u64::MAX / 2;
    let mut names = (0..100_000).map(|number| format!("{stem}{number}"));
    names.find(|name| (0..PARTITIONS).all(|it| is_low(name, it))).expect("one name in 256 is such")
}

/// Sends a job in a transaction that the last shard coordinates.
fn send_from_last_shard(client: &Client, queue: &Queue, job: &NewJob) {
    let mut keys = (0..10_000).map(|number| format!("order/{number}"));
    let key = keys.find(|key| KeyPlacement::HashTag.position(key.as_bytes()) > u64::MAX / 64 * 63).unwrap();
    let sent = client.transact(|t| {
        t.put(key.clone(), "paid");
        queue.within(t).send(job.clone());
        Ok(())
    });
    sent.unwrap_or_else(|error: Error| panic!("send: {error}"));
}

fn body_of(job: &Job) -> String {
    String::from_utf8_lossy(&job.body).into_owned()
}

fn is_local(receipt: &str) -> bool {
    Receipt::parse(receipt).unwrap().partition >= PARTITIONS
}

/// The programs of the release.
struct Released {
    folder: PathBuf,
    /// It lists all nodes, so the programs work while any one is down.
    profile: PathBuf,
}

impl Released {
    fn run(&self, program: &str, line: &str) -> CommandResult {
        let mut command = Command::new(self.folder.join(program));
        run(command.env("KRITA_PROFILE", &self.profile).args(["--timeout", "2m"]).args(line.split(' ')), &[])
    }

    fn queue(&self, line: &str) -> CommandResult {
        self.run("kritaclient", &format!("queue {line}"))
    }

    /// Returns a job's receipt and body.
    fn receive(&self, queue: &str, visibility: &str) -> Option<(String, String)> {
        let received = self.queue(&format!("receive {queue} --wait 1s --visibility {visibility}"));
        let line = Some(received).filter(|it| !NO_JOB.contains(&it.code))?.expect(0).text();
        let mut columns = line.split('\t').map(str::to_owned);
        Some(columns.next().zip(columns.next()).expect("a line has a receipt and a body"))
    }
}

/// The sorted bodies of the ready, delayed, blocked, claimed and dead jobs.
type Listing = [Vec<String>; 5];

fn listing(queue: &Queue) -> Listing {
    use QueueJobState::{Blocked, Dead, Delayed, InFlight, Ready};
    [Ready, Delayed, Blocked, InFlight, Dead].map(|state| {
        let mut bodies: Vec<_> = queue.peek(state, 1_000).unwrap().iter().map(body_of).collect();
        bodies.sort();
        bodies
    })
}

fn counts_of(listing: &Listing) -> kritaclient::v1::QueueCounts {
    let [ready, delayed, blocked, in_flight, dead] = listing.each_ref().map(|it| it.len() as u64);
    kritaclient::v1::QueueCounts { ready, delayed, blocked, in_flight, dead }
}

/// Stores jobs in every state, and returns the receipts of the claimed ones.
fn park_with_released_client(released: &Released, queue: &str) -> Vec<String> {
    let send = |job: &str| released.queue(&format!("send {queue} {job}")).expect(0);
    let claim = |job| {
        send(job);
        released.receive(queue, "1h").expect("the job is ready").0
    };
    released.queue(&format!("nack {queue} {} --dead-letter", claim("dead"))).expect(0);
    let receipts = ["claimed", "grouped --group a"].map(claim);
    for job in ["ready-1", "ready-2", "delayed --delay 1h", "b1 --group b", "b2 --group b", "b3 --group b"] {
        send(job);
    }
    receipts.into()
}

/// Adds jobs in every state that a local partition can have, and returns the receipts of the claimed ones.
fn park_with_current_client(client: &Client, queue: &Queue) -> Vec<String> {
    let mut receiver = queue.receive(ReceiveOptions::default().visibility(HOUR));
    let (mut local, mut others, mut sent) = (Vec::new(), Vec::new(), 0);
    while local.len() < 3 {
        sent += 1;
        assert!(sent < 100, "no local partition opens");
        send_from_last_shard(client, queue, &NewJob::new(format!("new-{sent}")));
        for job in receiver.next_batch(100, LIMIT).unwrap() {
            if is_local(&job.receipt) && local.len() < 3 { &mut local } else { &mut others }
                .push(job.receipt);
        }
    }
    drop(receiver);
    queue.nack(&local.remove(0), Nack::dead_letter()).unwrap();
    queue.extend(&local[0], HOUR).unwrap();
    others.iter().for_each(|receipt| queue.nack(receipt, Nack::release()).unwrap());
    for job in [NewJob::new("new-ready"), NewJob::new("new-delayed").delay(HOUR)] {
        send_from_last_shard(client, queue, &job);
    }
    local
}

/// Revives the delayed and the dead jobs, and checks that the queue delivers each job once that is not in flight.
fn complete_all_but_claimed(queue: &Queue, [ready, delayed, blocked, claimed, dead]: &Listing) {
    assert_eq!(queue.redrive().unwrap(), dead.len() as u64);
    for job in queue.peek(QueueJobState::Delayed, 1_000).unwrap() {
        assert!(queue.reschedule(&job.id, Duration::ZERO).unwrap());
    }
    let mut missing: BTreeSet<_> = [ready, delayed, blocked, dead].into_iter().flatten().cloned().collect();
    let mut receiver = queue.receive(ReceiveOptions::default().visibility(HOUR));
    while !missing.is_empty() {
        let job = receiver.next_batch(1, LIMIT).unwrap().pop().unwrap_or_else(|| panic!("lost: {missing:?}"));
        assert!(missing.remove(&body_of(&job)), "{job:?} is not due");
        queue.ack(&job.receipt).unwrap();
    }
    assert_eq!(listing(queue), [vec![], vec![], vec![], claimed.clone(), vec![]]);
}

/// A producer and a worker of each release. The cluster always has a quorum, so every write must have a known outcome.
struct Busy<'a> {
    client: &'a Client,
    released: &'a Released,
    queue: Queue,
    sent: Mutex<Vec<String>>,
    /// The bodies of the jobs that the released and the current worker have acknowledged.
    completed: [Mutex<Vec<String>>; 2],
    /// How many of them were in a local partition.
    local_jobs: [AtomicU64; 2],
}

impl<'a> Busy<'a> {
    fn new(client: &'a Client, released: &'a Released) -> Self {
        let queue = client.queue(low_queue("busy"));
        released.queue(&format!("configure {} --max-attempts 0 --backoff 100ms", queue.name())).expect(0);
        let (sent, completed, local_jobs) = Default::default();
        Self { client, released, queue, sent, completed, local_jobs }
    }

    /// Runs the load during `work`, and the workers until the queue is empty.
    fn run_during<T>(&self, work: impl FnOnce() -> T) -> T {
        let (is_over, is_drained) = (AtomicBool::new(false), AtomicBool::new(false));
        let repeat = |until: &AtomicBool, step: fn(&Self, u64)| {
            (1..).take_while(|_| !until.load(Ordering::Relaxed)).for_each(|round| step(self, round));
        };
        thread::scope(|scope| {
            let (_stop_workers, stop_producers) = (StopOnDrop(&is_drained), StopOnDrop(&is_over));
            scope.spawn(|| repeat(&is_drained, Self::work_released));
            scope.spawn(|| repeat(&is_drained, Self::work_current));
            let producers = [
                scope.spawn(|| repeat(&is_over, Self::send_released)),
                scope.spawn(|| repeat(&is_over, Self::send_current)),
            ];
            let result = work();
            drop(stop_producers);
            producers.into_iter().for_each(|producer| producer.join().expect("every send succeeds"));
            let is_empty = || self.queue.info().ok().filter(|it| it.counts == Some(Default::default()));
            wait_until("the queue is empty", LIMIT, is_empty).unwrap();
            result
        })
    }

    fn counts(&self) -> [usize; 2] {
        self.completed.each_ref().map(|it| it.lock().unwrap().len())
    }

    fn await_progress(&self) {
        let before = self.counts();
        let has_advanced =
            || self.counts().iter().zip(before).all(|(now, then)| *now >= then + 3).then_some(());
        wait_until("both workers complete jobs", LIMIT, has_advanced).unwrap();
    }

    /// Waits briefly while the backlog is long, and returns whether it is short.
    fn has_space(&self) -> bool {
        let is_short = || self.sent.lock().unwrap().len() < self.counts().iter().sum::<usize>() + 100;
        wait_until("the backlog shrinks", Duration::from_secs(1), || is_short().then_some(())).is_ok()
    }

    fn send_released(&self, round: u64) {
        if self.has_space() {
            let (body, options) = (format!("released-{round}"), ["", "", " --delay 1s", " --group g"]);
            let line = format!("send {} {body}{}", self.queue.name(), options[round as usize % 4]);
            self.released.queue(&line).expect(0);
            self.sent.lock().unwrap().push(body);
        }
    }

    fn send_current(&self, round: u64) {
        if self.has_space() {
            let body = format!("current-{round}");
            let delay = Duration::from_secs(u64::from(round.is_multiple_of(5)));
            send_from_last_shard(self.client, &self.queue, &NewJob::new(body.clone()).delay(delay));
            self.sent.lock().unwrap().push(body);
        }
    }

    fn work_released(&self, round: u64) {
        let Some((receipt, body)) = self.released.receive(self.queue.name(), "5s") else { return };
        let update = |verb: &str| {
            let result = self.released.queue(&format!("{verb} {} {receipt}", self.queue.name()));
            !result.stderr.contains("JOB_LOST") && result.expect(0).code == Some(0)
        };
        let is_completed = match round % 8 {
            // The claim times out.
            0 => false,
            // A receipt ends with its nack.
            1 => {
                update("nack");
                update("ack")
            }
            2 | 3 => update("extend") && update("ack"),
            _ => update("ack"),
        };
        if is_completed {
            self.record(0, &receipt, body);
        }
    }

    fn work_current(&self, round: u64) {
        let mut receiver = self.queue.receive(ReceiveOptions::default().visibility(Duration::from_secs(5)));
        let is_valid = |result: Result<(), Error>| match result {
            Err(Error::JobLost { .. }) => false,
            result => result.map(|()| true).unwrap_or_else(|error| panic!("update: {error}")),
        };
        let jobs = match receiver.next_batch(4, Duration::from_secs(1)) {
            // The wait has ended during an outage. Any jobs that the receive has claimed time out.
            Err(Error::Unavailable(_)) => return,
            received => received.unwrap_or_else(|error| panic!("receive: {error}")),
        };
        for (turn, job) in (round..).zip(jobs) {
            match turn % 8 {
                0 => continue,
                1 => drop(is_valid(self.queue.nack(&job.receipt, Nack::retry()))),
                2 | 3 => drop(is_valid(self.queue.extend(&job.receipt, Duration::from_secs(5)))),
                _ => {}
            }
            let ack = self.client.transact(|t| {
                t.add("completed", 1);
                self.queue.within(t).ack(&job.receipt);
                Ok(())
            });
            if is_valid(ack) {
                self.record(1, &job.receipt, body_of(&job));
            }
        }
    }

    fn record(&self, worker: usize, receipt: &str, body: String) {
        self.local_jobs[worker].fetch_add(u64::from(is_local(receipt)), Ordering::Relaxed);
        self.completed[worker].lock().unwrap().push(body);
    }

    /// Checks that each job was completed once, with the writes of its transaction.
    fn check(&self) {
        let mut missing: BTreeSet<String> = self.sent.lock().unwrap().iter().cloned().collect();
        println!(
            "{} jobs; completed by release: {:?}, of which local: {:?}",
            missing.len(),
            self.counts(),
            self.local_jobs
        );
        for body in self.completed.iter().flat_map(|it| it.lock().unwrap().clone()) {
            assert!(missing.remove(&body), "{body} was completed twice");
        }
        assert!(missing.is_empty(), "lost: {missing:?}");
        assert_eq!(self.client.get("completed").unwrap().unwrap().value, self.counts()[1].to_string());
    }
}
