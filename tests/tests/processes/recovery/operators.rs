//! The operators' drill: two operators issue random commands to two sites that run a shop, and interrupt them. Services
//! are restarted, processes are suspended, and sites and locations are lost. After each round, the drill does what
//! `standby status` says.
//!
//! `KRITA_SEED` selects the commands. `KRITA_LONG=1` makes it 200 commands instead of 10, and the default seed random.

use std::collections::{BTreeSet, VecDeque};
use std::os::unix::fs::symlink;
use std::time::Duration;
use std::{fs, thread};

use krita_proto::routing::ring_position;
use krita_tests::process::{Cluster, signal};
use krita_tests::seeds;
use kritaclient::ScanOptions;
use serde_json::Value;

use super::shop::{self, Shop};
use super::{Daemon, OK, Site, now_ms, poll};

/// Each with the mode in which it makes sense. Only every fourth round uses those that accept the loss of data.
const COMMANDS: [(&str, &str); 10] = [
    ("promote --primary PROFILE", "following"),
    ("promote --primary PROFILE", "following"),
    ("demote --yes", "primary"),
    ("demote --undo --yes", "demoted"),
    ("demote --undo --yes", "demoted"),
    ("follow LOCATION --discard-data", "demoted"),
    ("promote --accept-data-loss --yes", "following"),
    ("promote --accept-data-loss --allow-incomplete --yes", "following"),
    ("promote --accept-data-loss --offline", "following"),
    ("demote --undo --accept-data-loss --yes", "demoted"),
];
const SAFE_COMMANDS: usize = 6;
const OPERATORS: usize = 2;
const TICK: Duration = Duration::from_millis(150);
/// A command that gets this many ticks meets no fault, and so normally completes.
const UNDISTURBED: usize = 400;

/// An operator's command that has not been seen to end.
struct Issued {
    process: Daemon,
    at: usize,
    must_succeed: bool,
    /// For a planned switch: the entries that the other site had acknowledged at its start.
    promised: Option<BTreeSet<u64>>,
}

struct Drill {
    /// The archivers, and then the followers. Service n runs at site n % 2.
    services: Vec<Daemon>,
    commands: VecDeque<Issued>,
    suspended: Vec<u32>,
    sites: [Site; 2],
    random: u64,
    orders: u64,
    /// Numbered writes show what each site has. These were acknowledged, and not given up.
    ledger: BTreeSet<u64>,
    next_entry: u64,
    /// The entries that each site must keep even after a forced command.
    kept: [BTreeSet<u64>; 2],
    /// What has happened in this round.
    is_forced: bool,
    has_consent: [bool; 2],
    has_lost_a_site: bool,
    writer: usize,
    writer_changes: u64,
}

impl Drill {
    fn start(seed: u64) -> Self {
        let east = Site::of(Cluster::start_empty(1, 1, 2));
        let west = east.beside(1, 3);
        Shop::open(&east);
        assert!(Shop::at(&east).order(0));
        let mut drill = Self {
            services: Vec::new(),
            commands: VecDeque::new(),
            suspended: Vec::new(),
            sites: [east, west],
            random: seed,
            orders: 1,
            ledger: BTreeSet::new(),
            next_entry: 0,
            kept: Default::default(),
            is_forced: false,
            has_consent: [false; 2],
            has_lost_a_site: false,
            writer: 0,
            writer_changes: 0,
        };
        (0..2).for_each(|at| drill.mount(at));
        drill.services = (0..4).map(|service| drill.start_service(service)).collect();
        drill.sites[1].await_catch_up();
        drill
    }

    fn below(&mut self, limit: usize) -> usize {
        self.random = ring_position(&self.random.to_le_bytes());
        (self.random % limit as u64) as usize
    }

    /// The link through which the other site reaches a location.
    fn share(&self, at: usize) -> String {
        format!("{}.share", self.sites[at].location)
    }

    fn mount(&self, at: usize) {
        symlink(&self.sites[at].location, self.share(at)).unwrap();
    }

    fn start_service(&self, service: usize) -> Daemon {
        let site = &self.sites[service % 2];
        match service {
            0 | 1 => site.spawn(&["backup", "continuous", &site.location, "--keep-running"]),
            // The flag is left over from an earlier incident.
            _ => site.spawn(&[
                "standby",
                "follow",
                &self.share(1 - service % 2),
                "--keep-running",
                "--discard-data",
            ]),
        }
    }

    fn spawn(&self, at: usize, line: &str) -> Daemon {
        println!("site {at}: {line}");
        let location = self.share(1 - at);
        let words = line.split(' ').map(|word| match word {
            "PROFILE" => self.sites[1 - at].cluster.profile().to_str().unwrap(),
            "LOCATION" => &location,
            word => word,
        });
        let site = &self.sites[at];
        let words = Vec::from_iter(["standby"].into_iter().chain(words));
        let mut command = site.cluster.control_command(1, site.cluster.token(), &words);
        site.spawn_command(&mut command, &format!("command-{}", now_ms()))
    }

    fn status(&self, at: usize) -> Value {
        self.sites[at].control(&["-o", "json", "standby", "status"]).expect(OK).json_lines().remove(0)
    }

    /// Starts a command, and lets the shop run beside it for up to `ticks`.
    fn issue(&mut self, (line, mode): (&str, &str), ticks: usize) {
        let at = if ticks < UNDISTURBED && self.below(4) == 0 {
            self.below(2)
        } else {
            usize::from(self.status(1)["mode"] == mode)
        };
        self.is_forced |= line.contains("--accept-data-loss");
        self.has_consent[at] |= line.contains("--discard-data");
        if self.commands.len() == OPERATORS {
            self.commands.pop_front();
        }
        let process = self.spawn(at, line);
        let promised = line.contains("--primary").then(|| self.kept[1 - at].clone());
        self.commands.push_back(Issued { process, at, must_succeed: ticks == UNDISTURBED, promised });
        thread::sleep(TICK * self.below(8) as u32 / 8);
        let fault = if ticks < UNDISTURBED { self.below(16) } else { usize::MAX };
        let victim = self.below(2);
        let is_down = fault == 0;
        let is_unmounted = fault == 1;
        if is_down {
            self.has_lost_a_site = true;
            self.sites[victim].cluster.kill(1);
        }
        if is_unmounted {
            fs::remove_file(self.share(victim)).unwrap();
        }
        if let 10..12 = fault {
            let service = self.below(self.services.len());
            self.suspend(self.services[service].child.id());
        }
        for _ in 0..ticks {
            (0..2).filter(|at| !(is_down && *at == victim)).for_each(|at| self.write(at));
            thread::sleep(TICK);
            if self.commands.iter_mut().all(|it| it.process.child.try_wait().unwrap().is_some()) {
                break;
            }
        }
        match fault {
            _ if is_down => {
                let site = &mut self.sites[victim];
                site.cluster.start_node(1);
                poll("the site is back", || {
                    (site.control(&["standby", "status"]).code == Some(OK)).then_some(())
                });
            }
            _ if is_unmounted => self.mount(victim),
            2..6 => self.restart_service(fault - 2),
            _ => {}
        }
        self.check_commands();
        match (fault, self.commands.back()) {
            (6..10, _) => drop(self.commands.pop_back()),
            (12, Some(command)) => self.suspend(command.process.child.id()),
            (13..16, _) => self.resume(),
            _ => {}
        }
        self.check_sites();
    }

    fn suspend(&mut self, process_id: u32) {
        signal("STOP", &process_id.to_string());
        self.suspended.push(process_id);
    }

    fn resume(&mut self) {
        let running = self.services.iter().chain(self.commands.iter().map(|it| &it.process));
        for process_id in running.map(|it| it.child.id()).filter(|it| self.suspended.contains(it)) {
            signal("CONT", &process_id.to_string());
        }
        self.suspended.clear();
    }

    /// Each command that has ended has reported the truth, even if something was forced.
    fn check_commands(&mut self) {
        for mut command in std::mem::take(&mut self.commands) {
            let Some(status) = command.process.child.try_wait().unwrap() else {
                assert!(!command.must_succeed, "an undisturbed command hangs");
                self.commands.push_back(command);
                continue;
            };
            let output = fs::read_to_string(&command.process.log).unwrap();
            assert!(status.success() || !command.must_succeed && output.contains("kritactl: "), "{status}");
            let promised = command.promised.take().filter(|_| status.success());
            assert_eq!(output.contains("no write is lost"), promised.is_some());
            if let Some(promised) = promised.filter(|_| !(self.is_forced && self.has_consent.contains(&true)))
            {
                assert!(
                    self.entries(command.at).unwrap().is_superset(&promised),
                    "the switch has lost writes"
                );
            }
        }
    }

    fn restart_service(&mut self, service: usize) {
        self.services.remove(service);
        self.services.insert(service, self.start_service(service));
    }

    /// `None` while the site rejects reads. A standby that is loading serves only scans per key.
    fn entries(&self, at: usize) -> Option<BTreeSet<u64>> {
        let items = self.sites[at].client.scan(ScanOptions::prefix("ledger/").per_key());
        items.map(|item| str::from_utf8(&item.ok()?.value).ok()?.parse().ok()).collect()
    }

    /// A site that admits a write must have every earlier one. Of two sites that admit writes, the second would not.
    fn write(&mut self, at: usize) {
        let entry = self.next_entry;
        self.next_entry += 1;
        let client = &self.sites[at].client;
        if let Err(error) = client.put(format!("ledger/{entry}"), entry.to_string()) {
            return assert!(error.is_read_only(), "{error}");
        }
        self.ledger.insert(entry);
        self.kept[at].insert(entry);
        if !self.is_forced {
            assert_eq!(
                client.count(ScanOptions::prefix("ledger/")).unwrap(),
                self.ledger.len() as u64,
                "site {at}"
            );
            self.writer_changes += u64::from(std::mem::replace(&mut self.writer, at) != at);
            self.orders += u64::from(entry % 8 < 2 && Shop::at(&self.sites[at]).order(self.orders));
        }
    }

    /// No site has discarded data without consent, and no change of roles has ended a service.
    fn check_sites(&mut self) {
        for at in (0..2).filter(|at| !(self.is_forced && self.has_consent[*at])) {
            let entries = self.entries(at).expect("an admin can scan");
            assert!(
                entries.is_superset(&self.kept[at]),
                "site {at} has discarded {:?}",
                &self.kept[at] - &entries
            );
        }
        for service in 0..self.services.len() {
            if self.services[service].child.try_wait().unwrap().is_some() {
                assert!(self.has_lost_a_site, "service {service} has exited");
                self.restart_service(service);
            }
        }
    }

    /// Does one thing that a status advises. Returns the primary once it has a standby.
    fn take_advice(&mut self) -> Option<usize> {
        let statuses = [0, 1].map(|at| self.status(at));
        let states = statuses.each_ref().map(|status| match status["mode"].as_str().unwrap() {
            "primary" => "a primary",
            "demoted" => "demoted",
            _ => "a standby",
        });
        if states.contains(&"a standby") && states.contains(&"a primary") {
            return states.iter().position(|state| *state == "a primary");
        }
        let applicable = [(0, ","), (1, ","), (0, " and"), (1, " and")].into_iter().find_map(|(at, next)| {
            let condition = format!("if the other site is {}{next}", states[1 - at]);
            let mut lines = statuses[at]["advice"].as_array()?.iter().filter_map(Value::as_str);
            Some((at, lines.find(|line| line.starts_with(&condition))?))
        });
        let (at, advice) = applicable.unwrap_or_else(|| panic!("no advice applies: {statuses:?}"));
        let line = advice.split('`').nth(1).unwrap().strip_prefix("kritactl standby ").unwrap();
        assert!(self.is_forced || !line.contains("--accept-data-loss"), "{advice}");
        let at = if advice.ends_with(" there") || states[at] == "a primary" { 1 - at } else { at };
        if !line.starts_with("follow") {
            let mut command = self.spawn(at, &format!("{line} --yes"));
            poll("the advised command ends", || command.child.try_wait().unwrap());
        } else if self.is_forced {
            self.rejoin(at, line);
        }
        None
    }

    /// Follows with the flag that the refusal names. Unless something was forced, the service needs no such help.
    fn rejoin(&self, at: usize, line: &str) {
        self.sites[1 - at].await_window();
        let mut flags = String::new();
        for _ in 0..2 {
            let mut follower = self.spawn(at, &format!("{line}{flags}"));
            poll("the follower starts or refuses", || {
                (follower.child.try_wait().unwrap().is_some() || self.status(at)["mode"] != "demoted")
                    .then_some(())
            });
            let output = fs::read_to_string(&follower.log).unwrap();
            let Some((_, named)) = output.lines().last().and_then(|line| line.rsplit_once(" --")) else {
                return;
            };
            flags = format!(" --{named}");
        }
    }

    fn end_round(&mut self) {
        self.commands.clear();
        self.resume();
        self.check_sites();
        let primary = poll("the advice leads to a primary with a standby", || {
            let primary = self.take_advice()?;
            // A request of a killed command, or its marker, may still demote the primary.
            self.sites[1 - primary].await_catch_up();
            self.take_advice().filter(|again| *again == primary)
        });
        let entries = self.entries(primary).unwrap();
        assert!(self.is_forced || entries == self.ledger, "writes are lost: {:?}", &self.ledger - &entries);
        assert!(entries.is_superset(&(&self.kept[0] & &self.kept[1])), "writes that both sites had are lost");
        assert_eq!(self.entries(1 - primary).as_ref(), Some(&entries));
        let [east, west] = self.sites.each_ref().map(|site| shop::read(&site.client));
        assert!(shop::check(&east) >= self.orders || self.is_forced);
        assert_eq!(east, west);
        if self.is_forced {
            // The last order may be incomplete.
            self.orders += 1;
            Shop::at(&self.sites[primary]).retry_all(&self.sites[primary].client, self.orders);
        }
        self.kept = [entries.clone(), entries.clone()];
        self.ledger = entries;
        self.writer_changes += u64::from(!self.is_forced && self.writer != primary);
        self.writer = primary;
        self.is_forced = false;
        self.has_consent = [false; 2];
        self.has_lost_a_site = false;
    }
}

#[test]
fn random_commands_keep_one_primary_and_every_write() {
    let (rounds, commands, seed) = if seeds::is_long() { (20, 10, now_ms()) } else { (2, 5, 1) };
    let seed = seeds::one().unwrap_or(seed);
    println!("KRITA_SEED={seed}");
    let mut drill = Drill::start(seed);
    for round in 0..rounds {
        // Each round starts with a promotion, so that the short form has both kinds.
        let (mut command, menu) =
            if round % 4 == 1 { (SAFE_COMMANDS, COMMANDS.len()) } else { (0, SAFE_COMMANDS) };
        if round % 4 == 2 {
            // Not every primary has a follower that waits for its demotion.
            drill.suspend(drill.services[2 + drill.writer].child.id());
        }
        for number in 0..commands {
            let is_undisturbed = number == 0 && round % 8 < 3;
            let ticks = if is_undisturbed { UNDISTURBED } else { [0, 2, 6, 20][drill.below(4)] };
            drill.issue(COMMANDS[command], ticks);
            if is_undisturbed {
                (0..2).for_each(|at| drill.write(at));
            }
            command = drill.below(menu);
        }
        drill.end_round();
        println!("after round {round}, site {} is the primary", drill.writer);
    }
    println!(
        "{} orders, {} writes, {} lossless switches",
        drill.orders,
        drill.ledger.len(),
        drill.writer_changes
    );

    assert!(drill.writer_changes > rounds / 4, "too few switches have succeeded");
}
