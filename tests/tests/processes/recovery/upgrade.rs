//! A pair of sites that the previous release has set up is upgraded, and switches there and back.

use std::path::Path;
use std::process::Command;

use krita_tests::process::{Cluster, command_path};
use krita_tests::release::{self, PREVIOUS};

use super::shop::{self, Shop};
use super::{Daemon, OK, Site, now_ms};

const LAG_MS_MAX: u64 = 5_000;
const PAUSE_MS_MAX: u64 = 10_000;

fn restart_with(cluster: &mut Cluster, server: &Path) {
    cluster.kill(1);
    cluster.set_server(server);
    cluster.start_node(1);
}

fn site_of_release(mut cluster: Cluster, server: &Path) -> Site {
    cluster.set_data_directory(1, cluster.profile().join("released"));
    restart_with(&mut cluster, server);
    cluster.await_health(super::WAIT_MAX);
    Site::of(cluster)
}

fn services(site: &Site, other: &Site) -> [Daemon; 2] {
    [["backup", "continuous", &site.location], ["standby", "follow", &other.location]]
        .map(|words| site.spawn(&[&words[..], &["--keep-running"]].concat()))
}

#[test]
#[ignore = "long suite"]
fn long_pair_of_the_previous_release_upgrades_and_switches() {
    let (Some(server), Some(clients)) = (release::server(PREVIOUS), release::clients(PREVIOUS)) else {
        return;
    };
    let mut east = site_of_release(Cluster::start_empty(1, 1, 2), &server);
    let mut west = site_of_release(east.cluster.start_beside(1, 3), &server);
    let spawn_released = |site: &Site, words: [&str; 3]| {
        let mut command = Command::new(clients.join("kritactl"));
        site.spawn_command(command.arg("--profile").arg(site.cluster.profile()).args(words), words[1])
    };
    Shop::open(&east);
    let archiver = spawn_released(&east, ["backup", "continuous", &east.location]);
    east.await_window();
    let follower = spawn_released(&west, ["standby", "follow", &east.location]);
    let mut orders = Shop::at(&east).run(0, |_| west.await_catch_up()).len() as u64;

    // The earlier services keep working with the upgraded servers.
    restart_with(&mut west.cluster, &command_path("kritad"));
    restart_with(&mut east.cluster, &command_path("kritad"));
    west.await_catch_up();
    drop((archiver, follower));
    let _services = [services(&east, &west), services(&west, &east)];

    let times = [(&east, &west), (&west, &east)].map(|(primary, standby)| {
        standby.await_catch_up();
        let mut lag_ms = 0;
        let payments = Shop::at(primary).run(orders, |await_orders| {
            for _ in 0..8 {
                await_orders();
                let status = standby.control(&["-o", "json", "standby", "status"]).expect(OK).json_lines();
                lag_ms = status[0]["lag_ms"].as_u64().unwrap().max(lag_ms);
            }
            standby.promote_instead_of(primary).expect(OK);
        });
        standby.client.put("first", "").unwrap();
        let pause_ms = now_ms() - payments.last().unwrap().1;
        println!("the lag was at most {lag_ms} ms, and writes paused for {pause_ms} ms");
        orders += payments.len() as u64;
        assert_eq!(shop::check(&shop::read(&standby.client)), orders);
        Shop::at(standby).retry_all(&standby.client, orders);
        (lag_ms, pause_ms)
    });
    assert!(
        times.iter().all(|&(lag_ms, pause_ms)| lag_ms <= LAG_MS_MAX && pause_ms <= PAUSE_MS_MAX),
        "{times:?}"
    );
}
