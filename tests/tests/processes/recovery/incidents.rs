//! A pair of sites keeps its data when commands are undone or repeated, flags are left over, and nodes are lost.

use std::fs;

use krita_tests::process::Cluster;
use kritaclient::ScanOptions;

use super::{Daemon, FAILED, OK, Site, poll};

const ACCOUNTS: usize = 200;
const UNDO: &[&str] = &["standby", "demote", "--undo", "--yes"];
const FORCED_PROMOTION: &[&str] = &["standby", "promote", "--accept-data-loss", "--yes"];

fn set_balances(site: &Site, balance: &'static str) {
    let accounts = (0..ACCOUNTS).map(|number| (format!("acct/{number}").into(), balance.into()));
    assert!(site.client.put_many(accounts.collect()).iter().all(Result::is_ok));
}

fn count_balances(site: &Site, balance: &str) -> usize {
    site.client.scan(ScanOptions::prefix("acct/")).filter(|it| it.as_ref().unwrap().value == balance).count()
}

fn mode(site: &Site) -> String {
    let status = site.control(&["-o", "json", "standby", "status"]).expect(OK).json_lines().remove(0);
    status["mode"].as_str().unwrap().to_owned()
}

/// Waits until a follower has rejected a timeline, and returns the code that it prints for the operator.
fn await_code(follower: &Daemon) -> String {
    poll("the follower prints a code", || {
        let output = fs::read_to_string(&follower.log).unwrap();
        Some(output.split_once("--replace-data ")?.1.split_once('\n')?.0.to_owned())
    })
}

#[test]
fn undo_and_planned_switch_never_both_succeed() {
    let east = Site::of(Cluster::start_empty(1, 1, 2));
    let west = east.beside(1, 2);
    let archiver = east.archive();
    let _follower = west.follow(&east, &[]);
    drop(archiver);
    set_balances(&east, "1");
    let mut switch =
        west.spawn(&["standby", "promote", "--primary", east.cluster.profile().to_str().unwrap()]);
    poll("the switch demotes the primary", || (mode(&east) == "demoted").then_some(()));
    // The undo fails if the demotion changes the record at the same time.
    poll("the undo succeeds", || (east.control(UNDO).code == Some(OK)).then_some(()));
    let _archiver = east.archive();
    set_balances(&east, "2");
    assert!(!poll("the switch ends", || switch.child.try_wait().unwrap()).success());
    assert_eq!([mode(&east), mode(&west)], ["primary", "following"]);

    west.await_catch_up();
    west.promote_instead_of(&east).expect(OK);
    assert_eq!(count_balances(&west, "2"), ACCOUNTS);
    east.control(&["standby", "demote", "--yes"]).expect(OK);
    east.control(UNDO).expect(FAILED);
    assert_eq!([mode(&east), mode(&west)], ["demoted", "primary"]);

    drop(west);
    east.control(&[UNDO, &["--accept-data-loss"]].concat()).expect(OK);
    set_balances(&east, "3");
}

#[test]
fn promotion_repairs_a_standby_that_was_recovered_without_a_follower() {
    let east = Site::of(Cluster::start_empty(1, 1, 2));
    let mut west = east.beside(5, 8);
    set_balances(&east, "1");
    let _archiver = east.archive();
    let follower = west.follow(&east, &[]);
    // The first node stays up, so shard 0 keeps the position that the recovered shard loses.
    let status = west.client.cluster_status().unwrap();
    let node_of = |number: &u32| {
        let member = status.members.iter().find(|it| it.node_number == *number).unwrap();
        member.node_id.strip_prefix("node").unwrap().parse::<u16>().unwrap()
    };
    let mut groups = status.places().map(|place| Vec::from_iter(place.nodes.iter().map(node_of)));
    let group = groups.find(|nodes| !nodes.contains(&1)).expect("the replicas are balanced");
    let [survivor, first, second] = group[..] else { panic!("a shard has three replicas: {group:?}") };
    west.cluster.kill(survivor);
    set_balances(&east, "2");
    west.await_catch_up();
    drop(follower);
    west.cluster.kill(first);
    west.cluster.kill(second);
    west.cluster.start_node(survivor);
    let recover = format!("shard recover --lost node{first} --lost node{second} --accept-data-loss");
    poll("the recovery", || {
        (west.control(&Vec::from_iter(recover.split(' '))).code == Some(OK)).then_some(())
    });
    assert!(count_balances(&west, "1") > 0, "the recovery has lost nothing");

    let offline = west.control(&[FORCED_PROMOTION, &["--offline"]].concat()).expect(FAILED);
    assert!(offline.stderr.contains("forced recovery"), "{offline:?}");
    west.control(FORCED_PROMOTION).expect(OK);
    assert_eq!(count_balances(&west, "2"), ACCOUNTS);
}

#[test]
fn only_a_code_lets_an_empty_primary_replace_the_data() {
    let east = Site::of(Cluster::start_empty(1, 1, 2));
    let west = east.beside(1, 2);
    set_balances(&east, "1");
    let archiver = east.archive();
    drop(west.follow(&east, &["--discard-data"]));
    set_balances(&east, "2");
    east.await_window();
    drop(archiver);
    let empty = Site { location: east.location.clone(), ..east.beside(1, 2) };
    let _archiver = empty.archive();
    let follow = ["standby", "follow", &east.location, "--discard-data"];
    let outdated_code = await_code(&west.spawn(&follow));
    west.control(FORCED_PROMOTION).expect(OK);
    assert_eq!(count_balances(&west, "2"), ACCOUNTS);

    west.control(&["standby", "demote", "--yes"]).expect(OK);
    west.control(&[&follow[..], &["--replace-data", &outdated_code]].concat()).expect(FAILED);
    let refusal = west.control(&follow).expect(FAILED).stderr;
    assert_eq!(count_balances(&west, "2"), ACCOUNTS);
    let _follower = west.follow(&empty, &["--replace-data", refusal.split_whitespace().last().unwrap()]);
    assert_eq!(count_balances(&west, "2"), 0);
}

#[test]
fn old_primary_loads_the_archive_of_a_successor_that_has_started_empty() {
    let east = Site::of(Cluster::start_empty(1, 1, 1));
    let west = east.beside(1, 1);
    set_balances(&east, "1");
    let services = (east.archive(), west.follow(&east, &[]));
    let unasked = west.control(&["standby", "promote", "--accept-data-loss"]);
    assert!(unasked.code == Some(2) && unasked.stderr.contains("RUNNING primary"), "{unasked:?}");
    west.promote_instead_of(&east).expect(OK);
    drop(services);
    set_balances(&west, "2");
    drop(west.archive());
    let empty = Site { location: west.location.clone(), ..east.beside(1, 1) };
    let _archiver = empty.archive();
    let _follower = east.spawn(&["standby", "follow", &west.location]);
    poll("the old primary follows", || (mode(&east) == "following").then_some(()));
    east.control(FORCED_PROMOTION).expect(OK);
    assert_eq!(count_balances(&east, "2"), ACCOUNTS);
}

#[test]
fn planned_switch_is_refused_after_a_third_site_was_forced() {
    let east = Site::of(Cluster::start_empty(1, 1, 1));
    let [west, north] = [(); 2].map(|()| east.beside(1, 1));
    let _services = (east.archive(), west.follow(&east, &[]), north.follow(&east, &[]));
    north.control(FORCED_PROMOTION).expect(OK);
    poll("the archiver demotes the primary", || (mode(&east) == "demoted").then_some(()));
    let refused = west.promote_instead_of(&east).expect(FAILED);
    assert!(refused.stderr.contains("another one was promoted"), "{refused:?}");

    north.control(&["standby", "demote", "--yes"]).expect(OK);
    east.control(&[UNDO, &["--accept-data-loss"]].concat()).expect(OK);
    west.await_catch_up();
    west.promote_instead_of(&east).expect(OK);
}

#[test]
fn archiver_with_a_backup_token_demotes_a_primary_that_returns() {
    let mut east = Site::of(Cluster::start_empty(1, 1, 1));
    let west = east.beside(1, 1);
    east.client.put("a", "1").unwrap();
    let token =
        east.control(&["token", "create", "standby-archiver", "--backup"]).expect(OK).text().to_owned();
    let archive = ["backup", "continuous", &east.location];
    let _archiver = east.spawn_command(&mut east.cluster.control_command(1, &token, &archive), "continuous");
    east.await_window();
    drop(west.follow(&east, &[]));
    east.cluster.kill(1);
    west.control(FORCED_PROMOTION).expect(OK);
    east.cluster.start_node(1);
    poll("the old primary is read-only", || east.client.put("a", "2").err().filter(|it| it.is_read_only()));
    east.control(UNDO).expect(FAILED);

    // A flag that has stayed in a service must not delete the writes before an operator has seen them.
    let _archiver = west.archive();
    let refused = east.control(&["standby", "follow", &west.location, "--discard-data"]).expect(FAILED);
    assert!(refused.stderr.contains("standby demote"), "{refused:?}");
    east.control(&["standby", "demote", "--yes"]).expect(OK);
    drop(east.follow(&west, &["--discard-data"]));

    let without_location = [FORCED_PROMOTION, &["no-such-location"]].concat();
    assert!(east.control(&without_location).expect(FAILED).stderr.contains("--offline"));
    east.control(&[&without_location[..], &["--allow-incomplete"]].concat()).expect(FAILED);
    east.control(&[FORCED_PROMOTION, &["--offline", "--allow-incomplete"]].concat()).expect(OK);
    east.client.put("a", "3").unwrap();
}

#[test]
fn standby_that_follows_again_retracts_its_promotion() {
    let east = Site::of(Cluster::start_empty(1, 1, 1));
    let west = east.beside(1, 1);
    east.client.put("a", "1").unwrap();
    drop((east.archive(), west.follow(&east, &[])));
    let has_marker = || {
        let mut files = fs::read_dir(format!("{}/continuous", east.location)).unwrap();
        files.any(|file| file.unwrap().file_name().to_string_lossy().starts_with("replaced-"))
    };
    poll("status reports the dead follower", || {
        west.control(&["standby", "status"]).stderr.contains("no follower is running").then_some(())
    });
    west.control(FORCED_PROMOTION).expect(OK);
    assert!(has_marker());
    west.control(&["standby", "demote", "--yes"]).expect(OK);
    let follow = ["standby", "follow", &east.location];
    let code = await_code(&west.spawn(&follow));
    let _follower = west.spawn(&[&follow[..], &["--replace-data", &code]].concat());
    poll("the marker is gone", || (!has_marker()).then_some(()));
}

#[test]
fn services_of_two_new_sites_follow_the_first_key_and_switch_without_alarm() {
    let east = Site::of(Cluster::start_empty(1, 1, 1));
    let west = east.beside(1, 1);
    let pairs = [(&east, &west), (&west, &east)];
    let archivers =
        pairs.map(|(site, _)| site.spawn(&["backup", "continuous", &site.location, "--keep-running"]));
    east.await_window();
    west.await_window();
    let followers =
        pairs.map(|(site, other)| site.spawn(&["standby", "follow", &other.location, "--keep-running"]));
    let log = |service: &Daemon| fs::read_to_string(&service.log).unwrap();
    poll("both wait", || followers.iter().all(|it| log(it).contains("to get a key")).then_some(()));
    east.client.put("a", "1").unwrap();
    west.await_catch_up();
    for (primary, standby) in pairs {
        standby.promote_instead_of(primary).expect(OK);
        primary.await_catch_up();
    }
    for output in archivers.iter().chain(&followers).map(log) {
        assert!(!output.contains("--replace-data") && !output.contains("has a gap"), "{output}");
    }
}
