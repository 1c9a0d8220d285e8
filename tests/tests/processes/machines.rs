//! The manual's way from three empty machines to a cluster, as written. Each machine is a host of its own on a network
//! between them, with a system of its own: its files, users and processes are not the desk's. All know their names.
//!
//! `ssh` and `scp` are stand-ins that go there without a login. `systemctl` is one that starts what the unit says, as
//! the user that the unit names. Needs root, for namespaces.

#![allow(clippy::disallowed_methods, reason = "this test runs real processes")]

use std::fs::{self, File};
use std::process::{Child, Stdio};
use std::time::Duration;

use krita_tests::network::{Network, TEST_HOST};
use krita_tests::process::{end, wait_until};
use krita_tests::source::root;

use crate::desk::{Desk, blocks, document};

const MACHINES: u16 = 3;

/// How long an empty machine takes to be there.
const START_MAX: Duration = Duration::from_secs(30);

/// A machine: what this system has, and whatever is changed is the machine's own. `$0`: its folder.
const MACHINE: &str = r#"
mkdir -p "$0"/{upper,work,root}; root=$0/root
mount -t overlay overlay -o "lowerdir=/,upperdir=$0/upper,workdir=$0/work" "$root"
mount -t proc proc "$root/proc"
mount --rbind /sys "$root/sys"
for folder in dev run tmp; do mount -t tmpfs tmpfs "$root/$folder"; done
mknod -m 666 "$root/dev/null" c 1 3
mknod -m 666 "$root/dev/random" c 1 8
mknod -m 666 "$root/dev/urandom" c 1 9
cp "$MACHINES/hosts" "$root/etc/hosts"
install "$MACHINES/systemctl" "$root/usr/bin/systemctl"
echo up
exec chroot "$root" sleep infinity
"#;

/// Takes `root@HOST` and a command line.
const SSH: &str = r#"#!/bin/bash
holder=$(cat "$MACHINES/${1#*@}/holder") || exit 255
shift
exec nsenter --target "$(pgrep -P "$holder")" --mount --net --pid --root --wd \
    env -i HOME=/root PATH=/usr/sbin:/usr/bin:/sbin:/bin bash -c "$*"
"#;

/// Takes files, or `-r` and folders, and `root@HOST:FOLDER`, which must be there.
const SCP: &str = r#"#!/bin/bash
set -eo pipefail
[ "$1" != -r ] || shift
to=${!#}
for from in "${@:1:$#-1}"; do
    folder=$(dirname "$from") name=$(basename "$from")
    tar --dereference -C "$folder" -c "$name" | ssh "${to%%:*}" "tar --no-same-owner -x -C '${to#*:}'"
done
"#;

/// Knows one unit. A small log and few shards spare the machine that all of this runs on.
const SYSTEMCTL: &str = r#"#!/bin/bash
set -e
unit=/etc/systemd/system/kritad.service
of() { sed -n "s/^$1=//p" "$unit"; }
case "$*" in
"daemon-reload") ;;
"enable --now kritad")
    install -d -o "$(of User)" -g "$(of Group)" "/var/lib/$(of StateDirectory)"
    # The unit asks for more than a container may give.
    ulimit -l unlimited 2>/dev/null || true
    setsid runuser -u "$(of User)" -- $(of ExecStart) --set cores=1 --set shards=8 --set memtable_bytes=16MiB \
        >>/var/log/kritad.log 2>&1 </dev/null & ;;
*) echo "no such command here: systemctl $*" >&2; exit 1 ;;
esac
"#;

/// Machines that end when this is dropped, with all that runs on them.
struct Machines {
    holders: Vec<Child>,
    network: Network,
}

impl Machines {
    /// Empty ones, called node1.example and so on, which the desk reaches.
    fn new(desk: &mut Desk) -> Result<Self, String> {
        let network = Network::new(MACHINES)?;
        let folder = desk.machines();
        fs::create_dir_all(&folder).unwrap();
        let names: Vec<String> = (1..=MACHINES).map(|number| format!("node{number}.example")).collect();
        let lines = (1..).zip(&names).map(|(number, name)| format!("{} {name}\n", network.address(number)));
        let own = format!("127.0.0.1 localhost\n{} desk.example\n", network.address(TEST_HOST));
        fs::write(folder.join("hosts"), own + &lines.collect::<String>()).unwrap();
        fs::write(folder.join("systemctl"), SYSTEMCTL).unwrap();
        desk.tool("ssh", SSH);
        desk.tool("scp", SCP);
        // The desk knows the machines by name, too.
        let script = "mount --bind \"$MACHINES/hosts\" /etc/hosts; exec \"$@\"";
        let mut machines = Self { holders: Vec::new(), network };
        for (number, name) in (1..).zip(&names) {
            machines.start(desk, number, name);
        }
        desk.way_in = ["unshare", "--mount", "bash", "-ec", script, "desk"].map(str::to_owned).to_vec();
        Ok(machines)
    }

    fn start(&mut self, desk: &Desk, number: u16, name: &str) {
        let folder = desk.machines().join(name);
        fs::create_dir_all(&folder).unwrap();
        let said = folder.join("said");
        let file = File::create(&said).unwrap();
        let space = self.network.namespace(number);
        let mut holder =
            desk.command(&["ip", "netns", "exec", &space, "unshare", "--mount", "--pid", "--fork"]);
        holder.args(["--kill-child", "bash", "-ec", MACHINE]).arg(&folder).stdin(Stdio::null());
        let holder = holder.stderr(file.try_clone().unwrap()).stdout(file).spawn().unwrap();
        fs::write(folder.join("holder"), holder.id().to_string()).unwrap();
        self.holders.push(holder);
        let read = || fs::read_to_string(&said).unwrap_or_default();
        let is_up = wait_until("the machine is up", START_MAX, || read().ends_with("up\n").then_some(()));
        is_up.unwrap_or_else(|error| panic!("{error}: {}", read()));
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        self.holders.iter_mut().for_each(end);
    }
}

#[test]
fn three_empty_machines_become_a_cluster() {
    let mut desk = Desk::new("machines");
    let _machines = match Machines::new(&mut desk) {
        Ok(machines) => machines,
        Err(reason) => return println!("SKIP: {reason}"),
    };
    let unit = root().join("deploy/kritad.service");
    fs::copy(unit, desk.folder.path().join("desk/kritad.service")).unwrap();
    let manual = document("docs/operate/deployment.md");
    let section = manual.split("\n## ").find(|section| section.starts_with("Three machines\n"));
    for block in blocks(section.expect("the manual tells of three machines"), &["sh", "sh empty-machines"]) {
        desk.type_in(&block);
    }
    let said =
        desk.type_in("for number in 1 2 3; do ssh root@node$number.example 'ps -o user= -C kritad'; done");
    assert_eq!(said.split_whitespace().collect::<Vec<_>>(), ["krita"; 3], "no node runs as root");
}
