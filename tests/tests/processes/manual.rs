//! Runs the `sh` blocks of the pages in `docs/operate`, in order and as written, from an operator's workstation. A word
//! after `sh` selects the test that runs a block.
//!
//! The machines are folders here, on addresses of their own (127.0.0.1 and the next ones); `ssh`, `scp` and `systemctl`
//! are stand-ins that copy there and start nodes there. Names of machines and ports are put into the text.

#![allow(clippy::disallowed_methods, reason = "this test runs real processes")]

use std::fs;
use std::process::Command;

use krita_tests::process::free_ports;

use crate::desk::{self, Desk};

/// The pages whose blocks are run, in the order in which a cluster's life needs them.
const PAGES: [&str; 8] = [
    "sizing",
    "deployment",
    "monitoring",
    "security",
    "upgrades",
    "troubleshooting",
    "cluster_changes",
    "disaster_recovery",
];

/// Takes `root@HOST` and a command line, and carries out there what concerns `kritad`.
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

/// Takes files, or `-r` and folders, and `root@HOST:FOLDER`.
const SCP: &str = r#"#!/bin/bash
host=${!#}; host=${host#*@}; to=$MACHINES/${host%%:*}/${host#*:}
[ "$1" != -r ] || shift
mkdir -p "$to" && cp -r "${@:1:$#-1}" "$to"
"#;

/// `kritad` where the desk is the only machine: without arguments it starts a node, and leaves it running.
const KRITAD: &str = r#"#!/bin/bash
[ $# = 0 ] || exec "$KRITAD" "$@"
mkdir -p "$MACHINES/$$"
"$KRITAD" --set cores=1 --set shards=8 --set memtable_bytes=16MiB >"$MACHINES/$$/log" 2>&1 </dev/null &
echo $! >"$MACHINES/$$/pid"
"#;

/// The desk, and the machines below it.
struct Office {
    desk: Desk,
    port: u16,
}

impl Office {
    fn new(name: &str) -> Self {
        let (mut desk, port) = (Desk::new(&format!("manual-{name}")), free_ports(2));
        desk.words = vec![
            ("8080".to_owned(), port.to_string()),
            ("8081".to_owned(), (port + 1).to_string()),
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

impl Drop for Office {
    fn drop(&mut self) {
        for machine in fs::read_dir(self.desk.machines()).into_iter().flatten().flatten() {
            let id = fs::read_to_string(machine.path().join("pid")).unwrap_or_default();
            // It may have ended by itself.
            let _ = Command::new("kill").args(["-9", id.trim()]).status();
        }
    }
}

/// The blocks of the manual that are marked so.
fn blocks(mark: &str) -> Vec<String> {
    let pages = PAGES.map(|page| desk::document(&format!("docs/operate/{page}.md")));
    desk::blocks(&pages.concat(), &[mark])
}

#[test]
fn the_commands_of_the_manual_do_what_it_says() {
    let office = Office::new("commands");
    // Blocks that only run `kritactl` come last, because some of them need a fourth node.
    let (making, looking): (Vec<_>, Vec<_>) =
        blocks("sh").into_iter().partition(|block| !block.starts_with("kritactl"));
    assert!(making.len() >= 4 && looking.len() >= 2, "{making:?} {looking:?}");
    for block in &making {
        // A shard may just be led by another node.
        office.type_in(&block.replace("curl --fail", "curl --fail --retry 20"));
    }
    // A fourth node, so that one may go.
    let port = office.port + 1;
    office.type_in(&format!(
        "cp -r node1 node4\n\
         sed -i -e 's/^node_id:.*/node_id: node4/; s/^peers:/join:/; s/^port:.*/port: {port}/' \\\n\
             -e 's/^advertised_address:.*/advertised_address: \"127.0.0.1:{port}\"/' node4/krita.yaml\n\
         scp -r node4/. root@spare:/etc/krita/; ssh root@spare 'systemctl enable --now kritad'\n\
         until kritactl cluster status | grep -q '4 active'; do sleep 0.5; done\n\
         until kritactl node may-stop node2; do sleep 0.5; done",
    ));
    for block in &looking {
        office.type_in(block);
    }
    let said = office
        .type_in("until ! kritactl node list | grep -q node3; do sleep 0.5; done; kritaclient get hello");
    assert!(said.trim_end().ends_with("world"), "{said}");
}

#[test]
fn certificates_and_their_authority_are_replaced_while_the_cluster_serves() {
    let office = Office::new("certificates");
    office.type_in(
        "kritad init --hosts node1.example,node2.example,node3.example --port 8080\n\
         for number in 1 2 3; do\n\
             scp -r node$number/. root@node$number.example:/etc/krita/\n\
             ssh root@node$number.example 'systemctl enable --now kritad'\n\
         done\n\
         until kritactl status; do sleep 0.2; done\n\
         kritaclient put hello world; cp certs/ca.crt old.crt",
    );
    for block in blocks("sh certificates") {
        office.type_in(&block);
    }
    // They are good at a start, too, and nobody goes by the old authority any more.
    let said = office.type_in(
        "ssh root@node2.example 'systemctl restart kritad'\n\
         until kritactl status; do sleep 0.2; done\n\
         if curl --silent --cacert old.crt https://node1.example:8080/readyz; then exit 1; fi\n\
         curl --fail --retry 20 --silent --cacert certs/ca.crt https://node1.example:8080/readyz\n\
         kritaclient get hello",
    );
    assert!(said.trim_end().ends_with("world"), "{said}");
}

#[test]
fn a_second_node_on_the_same_machine_joins() {
    let office = Office::new("one-machine");
    office.desk.tool("kritad", KRITAD);
    office.type_in("kritad init --port 8080; kritad; until kritactl status; do sleep 0.2; done");
    for block in blocks("sh one-machine") {
        office.type_in(&block);
    }
    office.type_in("until kritactl cluster status | grep '2 active'; do sleep 0.2; done");

    // The first node may name the second, which it knows anyway.
    office.type_in(
        "sed -i 's/^peers:.*/join:\\n  - address: \"127.0.0.1:8081\"/' krita.yaml\n\
         for id in $(cat $MACHINES/*/pid); do\n\
             kill $id; while kill -0 $id 2>/dev/null; do sleep 0.05; done\n\
         done\n\
         kritad; (cd node2 && kritad)\n\
         until kritactl cluster status | grep '2 active'; do sleep 0.2; done",
    );

    // The administrator's token is lost.
    let block = &blocks("sh lost-token")[0];
    let said = office.type_in(&format!("mv admin.token lost; {block}"));
    let digest = said.split_whitespace().next().expect("it prints the digest");
    office.type_in(&format!(
        "sed -i 's/^token_sha256:.*/token_sha256: {digest}/' krita.yaml node2/krita.yaml\n\
         until kritactl status; do sleep 0.2; done\n\
         test $(stat -c %a admin.token) = 600\n\
         mv lost admin.token; while kritactl status; do sleep 0.2; done"
    ));
}

#[test]
fn a_cluster_is_formed_by_hand_and_goes_on_when_its_majority_is_lost() {
    let office = Office::new("by-hand");
    office.type_in(
        "kritad init --hosts node1.example,node2.example,node3.example,node4.example --port 8080\n\
         for number in 1 2 3 4; do\n\
             echo 'wait_for_order: true' >>node$number/krita.yaml\n\
             scp -r node$number/. root@node$number.example:/etc/krita/\n\
             ssh root@node$number.example 'systemctl enable --now kritad'\n\
             until (: >/dev/tcp/node$number.example/8080) 2>/dev/null; do sleep 0.1; done\n\
         done",
    );
    for block in blocks("sh by-hand") {
        office.type_in(&block);
    }
    // All replicas have it, so that whoever is left does.
    office.type_in("kritaclient put hello world; until kritactl verify; do sleep 0.2; done");
    office.type_in("for machine in 2 3; do kill -9 $(cat $MACHINES/127.0.0.$machine/pid); done");
    // An operator comes later, when nobody leads any more.
    office.type_in("while kritactl --timeout 2s cluster settings; do sleep 0.2; done");
    for block in blocks("sh majority-lost") {
        office.type_in(&block);
    }
    let said = office.type_in("until kritaclient get hello; do sleep 0.2; done");
    assert!(said.trim_end().ends_with("world"), "{said}");
}
