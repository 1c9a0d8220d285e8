//! Runs the `sh` blocks of the pages in `docs/operate`, in order and as written, from an operator's workstation. A word
//! after `sh` selects the test that runs a block.
//!
//! Each machine is a directory with its own loopback address (127.0.0.1 and up). `ssh`, `scp` and `systemctl` are stubs
//! that copy files and start nodes there. The test substitutes host names and ports in the text.

#![allow(clippy::disallowed_methods, reason = "this test runs real processes")]

use std::fs;
use std::process::Command;

use krita_tests::desk::{self, Workstation};
use krita_tests::manual::Manual;
use krita_tests::process::free_ports;

/// The pages whose blocks are run, in the order of a cluster's life cycle.
const PAGES: [&str; 9] = [
    "sizing",
    "deployment",
    "monitoring",
    "security",
    "upgrades",
    "troubleshooting",
    "support_bundle",
    "cluster_changes",
    "disaster_recovery",
];

/// The `ssh` stub. It takes `root@HOST` and a command line, and supports only starting and restarting `kritad`.
const SSH: &str = r#"#!/bin/bash
machine=$MACHINES/${1#*@}; shift
pid=$(cat "$machine/pid" 2>/dev/null)
case "$*" in *"systemctl restart kritad"*)
    kill "$pid"; while kill -0 "$pid" 2>/dev/null; do sleep 0.05; done ;;
esac
case "$*" in *"systemctl "*"kritad"*)
    kritad --config "$machine/etc/krita/krita.yaml" --data-directory "$machine/data" --set cores=1 --set shards=8 \
        --set memtable_bytes=16MiB >>"$machine/log" 2>&1 </dev/null &
    echo $! >"$machine/pid" ;;
*) echo "no such command here: $*" >&2; exit 127 ;;
esac
"#;

/// The `scp` stub. It takes files, or `-r` and directories, and `root@HOST:DIRECTORY`.
const SCP: &str = r#"#!/bin/bash
host=${!#}; host=${host#*@}; to=$MACHINES/${host%%:*}/${host#*:}
[ "$1" != -r ] || shift
mkdir -p "$to" && cp -r "${@:1:$#-1}" "$to"
"#;

/// A `kritad` wrapper for the single-machine examples. Without arguments, it starts a node in the background.
const KRITAD: &str = r#"#!/bin/bash
[ $# = 0 ] || exec "$KRITAD" "$@"
mkdir -p "$MACHINES/$$"
"$KRITAD" --set cores=1 --set shards=8 --set memtable_bytes=16MiB >"$MACHINES/$$/log" 2>&1 </dev/null &
echo $! >"$MACHINES/$$/pid"
"#;

/// A workstation and its machines.
struct Site {
    desk: Workstation,
    port: u16,
}

impl Site {
    fn new(name: &str) -> Self {
        let (mut desk, port) = (Workstation::new(&format!("manual-{name}")), free_ports(2));
        desk.words = vec![
            // A free port can contain the other one's digits, as in 28080 and 28081.
            ("8081".to_owned(), "SECOND_PORT".to_owned()),
            ("8080".to_owned(), port.to_string()),
            ("SECOND_PORT".to_owned(), (port + 1).to_string()),
            ("node$number.example".to_owned(), "127.0.0.$number".to_owned()),
        ];
        desk.words.extend((1..=4).map(|it| (format!("node{it}.example"), format!("127.0.0.{it}"))));
        desk.tool("ssh", SSH);
        desk.tool("scp", SCP);
        Self { desk, port }
    }

    fn type_in(&self, block: &str) -> String {
        self.desk.type_in(block)
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        for machine in fs::read_dir(self.desk.machines()).into_iter().flatten().flatten() {
            let id = fs::read_to_string(machine.path().join("pid")).unwrap_or_default();
            // The node may already have exited.
            let _ = Command::new("kill").args(["-9", id.trim()]).status();
        }
    }
}

/// Returns the manual's code blocks whose info string is `mark`.
fn blocks(manual: &Manual, mark: &str) -> Vec<String> {
    let pages = PAGES.map(|page| manual.page(&format!("docs/operate/{page}.md")));
    desk::blocks(&pages.concat(), &[mark])
}

#[test]
fn operator_manual_commands_run_as_written() {
    run_commands(&Manual::CURRENT);
}

#[test]
#[ignore = "long suite"]
fn long_operator_commands_of_the_previous_release_still_work() {
    let Some(manual) = Manual::previous() else { return };
    run_commands(&manual);
}

fn run_commands(manual: &Manual) {
    let site = Site::new("commands");
    // Blocks that only run `kritactl` come last, because some of them need a fourth node.
    let (setup_blocks, admin_blocks): (Vec<_>, Vec<_>) =
        blocks(manual, "sh").into_iter().partition(|block| !block.starts_with("kritactl"));
    assert!(setup_blocks.len() >= 4 && admin_blocks.len() >= 2, "{setup_blocks:?} {admin_blocks:?}");
    for block in &setup_blocks {
        // Retry, because a leader may be changing.
        site.type_in(&block.replace("curl --fail", "curl --fail --retry 20"));
    }
    // Add a fourth node, so that one can be decommissioned.
    let port = site.port + 1;
    site.type_in(&format!(
        "cp -r node1 node4\n\
         sed -i -e 's/^node_id:.*/node_id: node4/; s/^peers:/join:/; s/^port:.*/port: {port}/' \\\n\
             -e 's/^advertised_address:.*/advertised_address: \"127.0.0.1:{port}\"/' node4/krita.yaml\n\
         scp -r node4/. root@spare:/etc/krita/; ssh root@spare 'systemctl enable --now kritad'\n\
         until kritactl cluster status | grep -q '4 active'; do sleep 0.5; done\n\
         until kritactl node may-stop node2; do sleep 0.5; done",
    ));
    for block in &admin_blocks {
        site.type_in(block);
    }
    let printed =
        site.type_in("until ! kritactl node list | grep -q node3; do sleep 0.5; done; kritaclient get hello");
    assert!(printed.trim_end().ends_with("world"), "{printed}");
}

#[test]
fn certificates_and_ca_are_rotated_while_the_cluster_serves() {
    let site = Site::new("certificates");
    site.type_in(
        "kritad init --hosts node1.example,node2.example,node3.example --port 8080\n\
         for number in 1 2 3; do\n\
             scp -r node$number/. root@node$number.example:/etc/krita/\n\
             ssh root@node$number.example 'systemctl enable --now kritad'\n\
         done\n\
         until kritactl status; do sleep 0.2; done\n\
         kritaclient put hello world; cp certs/ca.crt old.crt",
    );
    for block in blocks(&Manual::CURRENT, "sh certificates") {
        site.type_in(&block);
    }
    // The new certificates also work after a restart, and the old CA no longer verifies a node.
    let printed = site.type_in(
        "ssh root@node2.example 'systemctl restart kritad'\n\
         until kritactl status; do sleep 0.2; done\n\
         if curl --silent --cacert old.crt https://node1.example:8080/readyz; then exit 1; fi\n\
         curl --fail --retry 20 --silent --cacert certs/ca.crt https://node1.example:8080/readyz\n\
         kritaclient get hello",
    );
    assert!(printed.trim_end().ends_with("world"), "{printed}");
}

#[test]
fn a_second_node_on_the_same_machine_joins() {
    let site = Site::new("one-machine");
    site.desk.tool("kritad", KRITAD);
    site.type_in("kritad init --port 8080; kritad; until kritactl status; do sleep 0.2; done");
    for block in blocks(&Manual::CURRENT, "sh one-machine") {
        site.type_in(&block);
    }
    site.type_in("until kritactl cluster status | grep '2 active'; do sleep 0.2; done");

    // A restart also works if the first node lists the second under `join`.
    site.type_in(
        "sed -i 's/^peers:.*/join:\\n  - address: \"127.0.0.1:8081\"/' krita.yaml\n\
         for id in $(cat $MACHINES/*/pid); do\n\
             kill $id; while kill -0 $id 2>/dev/null; do sleep 0.05; done\n\
         done\n\
         kritad; (cd node2 && kritad)\n\
         until kritactl cluster status | grep '2 active'; do sleep 0.2; done",
    );

    // The administrator's token is lost.
    let block = &blocks(&Manual::CURRENT, "sh lost-token")[0];
    let printed = site.type_in(&format!("mv admin.token lost; {block}"));
    let digest = printed.split_whitespace().next().expect("it prints the digest");
    site.type_in(&format!(
        "sed -i 's/^token_sha256:.*/token_sha256: {digest}/' krita.yaml node2/krita.yaml\n\
         until kritactl status; do sleep 0.2; done\n\
         test $(stat -c %a admin.token) = 600\n\
         mv lost admin.token; while kritactl status; do sleep 0.2; done"
    ));
}

#[test]
fn runbook_for_a_deleted_prefix_runs_as_written() {
    let mut site = Site::new("wrong-prefix");
    site.desk.tool("kritad", KRITAD);
    let printed = site.type_in(
        "kritad init --no-examples --port 8080; kritad; until kritactl status; do sleep 0.2; done\n\
         kritaclient put acct/ann 1; mkdir \"$MACHINES/archiver\"\n\
         kritactl backup continuous backups >\"$MACHINES/archiver/log\" 2>&1 </dev/null &\n\
         echo $! >\"$MACHINES/archiver/pid\"\n\
         until grep -q 'window starts' \"$MACHINES/archiver/log\"; do sleep 0.1; done\n\
         kritaclient put acct/ann 70; kritaclient put acct/bob 30\n\
         sleep 1.1; before=$(date '+%F %T.%3N%:z'); sleep 0.1\n\
         kritaclient delete --prefix acct/ --yes; kritaclient put acct/new 5; kritaclient put other kept\n\
         until kritactl backup restore backups --at \"$before\" --mix --dry-run; do sleep 0.3; done\n\
         echo \"$before\"",
    );
    let before = printed.lines().last().expect("it prints the time");
    let words = [("s3://bucket/bank", "backups"), ("2026-12-26 14:03:00+01:00", before)];
    site.desk.words.extend(words.map(|(written, meant)| (written.to_owned(), meant.to_owned())));
    let printed: String =
        blocks(&Manual::CURRENT, "sh wrong-prefix").iter().map(|block| site.type_in(block)).collect();
    assert_eq!(printed.matches("2 created, 0 overwritten, 1 deleted").count(), 2, "{printed}");
    assert_eq!(site.type_in("kritaclient list-keys"), "acct/ann\nacct/bob\nother");
    assert_eq!(site.type_in("kritaclient get acct/ann").trim_end(), "70");
}

#[test]
fn runbook_for_a_standby_runs_as_written() {
    let mut site = Site::new("standby");
    site.desk.tool("kritad", KRITAD);
    let as_service =
        " >>services.log 2>&1 </dev/null & mkdir \"$MACHINES/$!\"; echo $! >\"$MACHINES/$!/pid\"; sleep 1\n";
    site.desk
        .words
        .extend([("s3://bucket", "bucket"), (" &\n", as_service)].map(|(a, b)| (a.to_owned(), b.to_owned())));
    let replicate = |from: &str, to: &str, key: &str| {
        site.type_in(&format!(
            "kritaclient --profile {from} put {key} 1\n\
             until kritaclient --profile {to} get {key}; do sleep 0.2; done\n\
             until kritactl --profile {to} standby status | grep 'standby has'; do sleep 0.2; done"
        ))
    };
    site.type_in(
        "start() { mkdir $1; cd $1; kritad init --no-examples --port $2; kritad; cd ..; }\n\
         start east 8080; start west 8081\n\
         until kritactl --profile east status && kritactl --profile west status; do sleep 0.2; done\n\
         mkdir -p bucket/{east,west}/continuous\n\
         kritactl --profile east backup continuous s3://bucket/east &\n\
         echo $! >archiver.pid\n\
         kritactl --profile west standby follow s3://bucket/east &\n",
    );
    replicate("east", "west", "first");
    let switch = blocks(&Manual::CURRENT, "sh switch").concat() + "\njobs -p >services.pid";
    assert!(site.type_in(&switch).contains("no write is lost"));
    replicate("west", "east", "second");
    // The demoted site's archiver holds its location until it exits. A service manager would restart a successor that
    // starts before that, but this shell does not.
    site.type_in("while grep -qs kritactl /proc/$(cat archiver.pid)/cmdline; do sleep 0.2; done");
    // A lost site has no archiver, which would store the next write, or demote the site before it.
    site.type_in("kill -9 $(head -n 1 services.pid); kritaclient --profile west put lost 1");
    assert!(
        site.type_in(&blocks(&Manual::CURRENT, "sh site-lost").concat()).contains("later writes are lost")
    );
    site.type_in(&blocks(&Manual::CURRENT, "sh site-returns").concat());
    replicate("east", "west", "third");
    assert_eq!(site.type_in("kritaclient --profile west list-keys"), "first\nsecond\nthird");
}

#[test]
fn manual_bootstrap_and_majority_loss_recovery_run_as_written() {
    let site = Site::new("by-hand");
    site.type_in(
        "kritad init --hosts node1.example,node2.example,node3.example,node4.example --port 8080\n\
         for number in 1 2 3 4; do\n\
             echo 'wait_for_order: true' >>node$number/krita.yaml\n\
             scp -r node$number/. root@node$number.example:/etc/krita/\n\
             ssh root@node$number.example 'systemctl enable --now kritad'\n\
             until (: >/dev/tcp/node$number.example/8080) 2>/dev/null; do sleep 0.1; done\n\
         done",
    );
    for block in blocks(&Manual::CURRENT, "sh by-hand") {
        site.type_in(&block);
    }
    // Wait until all replicas have the key, so that the survivor has it.
    site.type_in("kritaclient put hello world; until kritactl verify; do sleep 0.2; done");
    site.type_in("for machine in 2 3; do kill -9 $(cat $MACHINES/127.0.0.$machine/pid); done");
    // An operator would start the recovery only after the last leader has stepped down.
    site.type_in("while kritactl --timeout 2s cluster settings; do sleep 0.2; done");
    for block in blocks(&Manual::CURRENT, "sh majority-lost") {
        site.type_in(&block);
    }
    let printed = site.type_in("until kritaclient get hello; do sleep 0.2; done");
    assert!(printed.trim_end().ends_with("world"), "{printed}");
}
