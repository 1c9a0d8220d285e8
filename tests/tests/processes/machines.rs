//! Follows the manual's deployment of three machines, as written. Each machine has its own network address, file
//! system, users and processes, and can resolve the others by name.
//!
//! `ssh` and `scp` are stubs that enter a machine without a login. The `systemctl` stub runs the unit's command as the
//! unit's user. Namespaces require root.

#![allow(clippy::disallowed_methods, reason = "this test runs real processes")]

use std::fs::{self, File};
use std::process::{Child, Stdio};
use std::time::Duration;

use krita_tests::desk::{Workstation, blocks, document};
use krita_tests::network::{Network, TEST_HOST};
use krita_tests::process::{end, wait_until};
use krita_tests::source::root;

const MACHINES: u16 = 3;

/// How long a machine may take to start.
const START_MAX: Duration = Duration::from_secs(30);

/// Starts a machine on a private overlay of the host's file system. `$0` is the machine's directory.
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

/// The `ssh` stub. It takes `root@HOST` and a command line.
const SSH: &str = r#"#!/bin/bash
holder=$(cat "$MACHINES/${1#*@}/holder") || exit 255
shift
exec nsenter --target "$(pgrep -P "$holder")" --mount --net --pid --root --wd \
    env -i HOME=/root PATH=/usr/sbin:/usr/bin:/sbin:/bin bash -c "$*"
"#;

/// The `scp` stub. It takes files, or `-r` and directories, and `root@HOST:DIRECTORY`, which must exist.
const SCP: &str = r#"#!/bin/bash
set -eo pipefail
[ "$1" != -r ] || shift
to=${!#}
for from in "${@:1:$#-1}"; do
    folder=$(dirname "$from") name=$(basename "$from")
    tar --dereference -C "$folder" -c "$name" | ssh "${to%%:*}" "tar --no-same-owner -x -C '${to#*:}'"
done
"#;

/// The `systemctl` stub, for one unit. Small settings limit the load on the host.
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

/// The machines. Dropping this kills all their processes.
struct Machines {
    holders: Vec<Child>,
    network: Network,
}

impl Machines {
    /// Starts empty machines named node1.example and so on, which the workstation can reach.
    fn new(desk: &mut Workstation) -> Result<Self, String> {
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
        // The workstation resolves the machines' names too.
        let script = "mount --bind \"$MACHINES/hosts\" /etc/hosts; exec \"$@\"";
        let mut machines = Self { holders: Vec::new(), network };
        for (number, name) in (1..).zip(&names) {
            machines.start(desk, number, name);
        }
        desk.command_prefix =
            ["unshare", "--mount", "bash", "-ec", script, "desk"].map(str::to_owned).to_vec();
        Ok(machines)
    }

    fn start(&mut self, desk: &Workstation, number: u16, name: &str) {
        let folder = desk.machines().join(name);
        fs::create_dir_all(&folder).unwrap();
        let printed = folder.join("printed");
        let file = File::create(&printed).unwrap();
        let space = self.network.namespace(number);
        let mut holder =
            desk.command(&["ip", "netns", "exec", &space, "unshare", "--mount", "--pid", "--fork"]);
        holder.args(["--kill-child", "bash", "-ec", MACHINE]).arg(&folder).stdin(Stdio::null());
        let holder = holder.stderr(file.try_clone().unwrap()).stdout(file).spawn().unwrap();
        fs::write(folder.join("holder"), holder.id().to_string()).unwrap();
        self.holders.push(holder);
        let read = || fs::read_to_string(&printed).unwrap_or_default();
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
fn deployment_guide_creates_a_cluster_on_three_machines() {
    let mut desk = Workstation::new("machines");
    let _machines = match Machines::new(&mut desk) {
        Ok(machines) => machines,
        Err(reason) => return println!("SKIP: {reason}"),
    };
    let unit = root().join("deploy/kritad.service");
    fs::copy(unit, desk.folder.path().join("desk/kritad.service")).unwrap();
    let manual = document("docs/operate/deployment.md");
    let section = manual.split("\n## ").find(|section| section.starts_with("Three machines\n"));
    for block in blocks(section.expect("the manual has this section"), &["sh", "sh empty-machines"]) {
        desk.type_in(&block);
    }
    let printed =
        desk.type_in("for number in 1 2 3; do ssh root@node$number.example 'ps -o user= -C kritad'; done");
    assert_eq!(printed.split_whitespace().collect::<Vec<_>>(), ["krita"; 3], "no node runs as root");
}
