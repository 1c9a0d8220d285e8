//! The recovery drill: the shop runs under leader changes, splits, merges, clock errors and outages of the archiver. It
//! is then restored to random times, or its standby is promoted, and all its orders are sent again.
//!
//! `KRITA_SEED` selects the faults, the times and the numbers of shards. `KRITA_LONG=1` makes it 100 restores and 20
//! promotions, damages every file, and adds the clock errors, which need Debian's `faketime`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use krita_proto::routing::ring_position;
use krita_tests::process::{Cluster, CommandResult, run};
use krita_tests::s3::has_tool;
use krita_tests::seeds;

use super::shop::{self, Shop, Times};
use super::{Daemon, FAILED, OK, Site, WAIT_MAX, now_ms, poll};

/// How far from its printed time a state may be.
const TOLERANCE_MS: u64 = 1_000;

#[derive(Clone, Copy, Debug)]
enum Fault {
    Restart,
    Split,
    ArchiverOutage,
    Merge,
    WrongClock,
}

struct Drill {
    random: u64,
    is_long: bool,
}

impl Drill {
    fn new() -> Self {
        Self { random: seeds::one().unwrap_or(1), is_long: seeds::environment("KRITA_LONG").is_some() }
    }

    fn below(&mut self, limit: u64) -> u64 {
        self.random = ring_position(&self.random.to_le_bytes());
        self.random % limit
    }

    /// The faults of a cluster with three nodes, in a random rotation.
    fn faults(&mut self) -> Vec<Fault> {
        let mut faults = vec![Fault::Restart, Fault::Split, Fault::ArchiverOutage, Fault::Merge];
        faults.extend((self.is_long && has_tool("faketime")).then_some(Fault::WrongClock));
        let first = self.below(faults.len() as u64);
        faults.rotate_left(first as usize);
        faults
    }

    fn inject(
        &mut self,
        fault: Fault,
        site: &mut Site,
        archiver: &mut Option<Daemon>,
        await_orders: &dyn Fn(),
    ) {
        println!("{}: {fault:?}", now_ms());
        // The shop is connected to the first node.
        let node = 2 + self.below(2) as u16;
        let mut restart = |launcher: Vec<String>| {
            site.cluster.kill(node);
            await_orders();
            site.cluster.set_launcher(launcher);
            site.cluster.start_node(node);
            await_orders();
        };
        match fault {
            Fault::Restart => restart(Vec::new()),
            Fault::WrongClock => {
                restart(with_clock(["+1h", "-1h"][self.below(2) as usize]));
                (0..4).for_each(|_| await_orders());
                restart(Vec::new());
            }
            Fault::Split => self.reshard(site, "split"),
            Fault::Merge if site.client.shards().unwrap().len() > 1 => self.reshard(site, "merge"),
            Fault::Merge => {}
            Fault::ArchiverOutage => {
                *archiver = None;
                await_orders();
                self.reshard(site, "split");
                *archiver = Some(site.spawn(&["backup", "continuous", &site.location]));
            }
        }
        site.cluster.await_health(WAIT_MAX);
        await_orders();
    }

    fn reshard(&mut self, site: &Site, verb: &str) {
        poll(verb, || {
            let shards = site.client.shards().ok()?;
            let shard = shards[self.below(shards.len() as u64) as usize].number.to_string();
            (site.control(&["shard", verb, &shard]).code == Some(OK)).then_some(())
        });
    }
}

fn with_clock(offset: &str) -> Vec<String> {
    let library =
        run(Command::new("faketime").args(["-m", "-f", "+0", "printenv", "LD_PRELOAD"]), &[]).expect(OK);
    let line = format!(
        "env LD_PRELOAD={} FAKETIME={offset} FAKETIME_DONT_FAKE_MONOTONIC=1 NO_FAKE_STAT=1",
        library.text()
    );
    line.split_whitespace().map(str::to_owned).collect()
}

fn restore(target: &Site, source: &Site, time_ms: u64) -> CommandResult {
    let time = humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(time_ms)).to_string();
    target.control(&["backup", "restore", &source.location, "--at", &time])
}

/// Checks that exactly the first `paid` of these payments belong to the state at a time.
fn check_time(payments: &[Times], paid: u64, time_ms: u64) {
    let (present, missing) = payments.split_at(paid as usize);
    assert!(present.last().is_none_or(|it| it.0 <= time_ms + TOLERANCE_MS), "at {time_ms}: {present:?}");
    assert!(missing.first().is_none_or(|it| it.1 + TOLERANCE_MS >= time_ms), "at {time_ms}: {missing:?}");
}

fn files_in(path: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(path) else { return vec![path.to_owned()] };
    entries.flat_map(|entry| files_in(&entry.unwrap().path())).collect()
}

#[test]
#[ignore = "long suite"]
fn restore_to_any_time_applies_each_retried_order_once() {
    let (mut drill, mut site) = (Drill::new(), Site::of(Cluster::start_empty(3, 3, 3)));
    let (rounds, restores) = if drill.is_long { (2, 100) } else { (1, 2) };
    Shop::open(&site);
    let mut archiver = None;
    let payments = Shop::at(&site).run(0, |await_orders| {
        await_orders();
        archiver = Some(site.archive());
        for fault in drill.faults().repeat(rounds) {
            drill.inject(fault, &mut site, &mut archiver, await_orders);
        }
    });
    let (end_ms, from_ms) = (now_ms(), site.await_window()["from_ms"].as_u64().unwrap());
    assert!(from_ms < payments[payments.len() / 2].0, "the archive has a gap");
    drop(archiver);
    site.cluster.await_equal_replicas(&site.client, WAIT_MAX);
    for shards in [7, 2, 3, 1, 16].into_iter().cycle().take(restores) {
        let (target, time_ms) = (site.beside(1, shards), from_ms + drill.below(end_ms - from_ms));
        restore(&target, &site, time_ms).expect(OK);
        check_time(&payments, shop::check(&shop::read(&target.client)), time_ms);
        Shop::at(&target).retry_all(&target.client, payments.len() as u64);
    }
}

#[test]
fn restore_with_any_damaged_file_is_right_or_fails() {
    let (mut drill, site) = (Drill::new(), Site::of(Cluster::start_empty(1, 1, 2)));
    Shop::open(&site);
    let (mut archiver, mut time_ms) = (None, 0);
    let orders = Shop::at(&site).run(0, |await_orders| {
        await_orders();
        archiver = Some(site.archive());
        await_orders();
        time_ms = now_ms();
        site.await_window();
    });
    drop(archiver);
    // Each restore after the first also finds the records of later orders in its cluster, and must drop them.
    let (target, mut expected) = (site.beside(1, 3), None);
    let mut attempt = |what: &str| {
        let restored = restore(&target, &site, time_ms);
        let state = shop::read(&target.client);
        if restored.code != Some(OK) {
            return assert!(state.is_empty() && what != "intact", "{what}: {restored:?}");
        }
        assert_eq!(*expected.get_or_insert_with(|| state.clone()), state, "{what}");
        Shop::at(&target).retry_all(&target.client, orders.len() as u64);
        target.cluster.client(1, &["queue", "delete", "ship", "--yes"]).expect(OK);
        target.cluster.client(1, &["delete", "--prefix", ":all:", "--yes"]).expect(OK);
    };
    attempt("intact");
    for file in files_in(Path::new(&site.location)) {
        let intact = fs::read(&file).unwrap();
        if !drill.is_long && drill.below(4) != 0 {
            continue;
        }
        fs::remove_file(&file).unwrap();
        attempt(&format!("without {}", file.display()));
        if !intact.is_empty() {
            let mut corrupt = intact.clone();
            corrupt[drill.below(intact.len() as u64) as usize] ^= 1;
            fs::write(&file, corrupt).unwrap();
            attempt(&format!("with a corrupt {}", file.display()));
        }
        fs::write(&file, intact).unwrap();
    }
    attempt("intact");
}

#[test]
fn sites_switch_back_and_forth_and_apply_each_retried_order_once() {
    let mut drill = Drill::new();
    let (nodes, promotions) = if drill.is_long { (3, 20) } else { (1, 2) };
    let mut primary = Site::of(Cluster::start_empty(nodes, nodes, 3));
    let (mut standby, mut orders, mut has_diverged) = (primary.beside(nodes, 5), 0, false);
    Shop::open(&primary);
    for round in 0..promotions {
        let mut archiver = Some(primary.archive());
        if has_diverged {
            standby.control(&["standby", "demote", "--yes"]).expect(OK);
            let refused = standby.control(&["standby", "follow", &primary.location]).expect(FAILED);
            assert!(refused.stderr.contains("--discard-data"), "{refused:?}");
        }
        let mut follower =
            Some(standby.follow(&primary, if has_diverged { &["--discard-data"] } else { &[] }));
        has_diverged = round == 0 || round > 1 && drill.below(2) == 0;
        let mut fencing_number = primary.client.put("fence", "").unwrap().version;
        let payments = Shop::at(&primary).run(orders, |await_orders| {
            await_orders();
            if drill.is_long {
                let fault = drill.faults()[0];
                drill.inject(fault, &mut primary, &mut archiver, await_orders);
                let fault = [Fault::Restart, Fault::Split, Fault::Merge][drill.below(3) as usize];
                drill.inject(fault, &mut standby, &mut None, await_orders);
            }
            drop(follower.take());
            shop::check(&shop::read(&standby.client));
            follower = Some(standby.follow(&primary, &[]));
            if has_diverged {
                archiver = None;
                await_orders();
                fencing_number = primary.client.put("fence", "").unwrap().version;
            } else {
                standby.promote_instead_of(&primary).expect(OK);
            }
        });
        if has_diverged {
            let promoted = standby
                .control(&["-o", "json", "standby", "promote", "--accept-data-loss", "--yes"])
                .expect(OK);
            let time = humantime::parse_rfc3339(promoted.json_lines()[0]["as_of"].as_str().unwrap()).unwrap();
            let paid = shop::check(&shop::read(&standby.client)) - orders;
            check_time(&payments, paid, time.duration_since(UNIX_EPOCH).unwrap().as_millis() as u64);
        } else {
            assert_eq!(shop::read(&standby.client), shop::read(&primary.client));
        }
        assert!(standby.client.put("fence", "").unwrap().version > fencing_number);
        orders += payments.len() as u64;
        Shop::at(&standby).retry_all(&standby.client, orders);
        assert!(poll("the follower ends", || follower.as_mut()?.child.try_wait().unwrap()).success());
        std::mem::swap(&mut primary, &mut standby);
    }
}
