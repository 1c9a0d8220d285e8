//! The installed programs report their version, and the Debian package preserves a node's data.
//!
//! The package is installed on an overlay of this machine's file system, in a private namespace.

#![allow(clippy::disallowed_methods, reason = "this test runs real processes")]

use std::process::Command;

use krita_tests::process::{Cluster, TestDirectory, command_path, run};
use krita_tests::source::root;

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// A script that runs `$LIFE` in the overlay. Its arguments are the package and an empty directory. All its processes
/// end when it exits.
const MACHINE: &str = r#"
mkdir "$2/changes" "$2/work" "$2/machine"
mount -t overlay overlay -o "lowerdir=/,upperdir=$2/changes,workdir=$2/work" "$2/machine"
mount --rbind /dev "$2/machine/dev"
mount -t proc proc "$2/machine/proc"
mount -t tmpfs tmpfs "$2/machine/run"
cp "$1" "$2/machine/run/kritad.deb"
exec env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin DEBIAN_FRONTEND=noninteractive chroot "$2/machine" sh -euxc "$LIFE"
"#;

/// A script that installs, upgrades, removes and purges the package. Its last part uses a systemd stub. `--no-triggers`
/// skips the slow update of the man page index.
const LIFE: &str = r#"
install() { dpkg --no-triggers --install /run/kritad.deb; }
krita() { setpriv --reuid krita --regid krita --clear-groups env -C /etc/krita "$@"; }

install 2>&1 | grep 'no /etc/krita/krita.yaml yet'
test -L /etc/systemd/system/multi-user.target.wants/kritad.service
krita kritad init --no-examples
krita mkdir /var/lib/krita/data
krita cp krita.yaml /var/lib/krita/data/something
echo '# mine' >>/etc/default/kritad
state() { find /etc/krita /var/lib/krita -printf '%p %u %m %T@\n' | sort; }
before=$(state)

install
test "$(state)" = "$before"
grep '# mine' /etc/default/kritad
dpkg --no-triggers --remove kritad
test "$(state)" = "$before"
dpkg --no-triggers --purge kritad
test "$(state)" = "$before"
test ! -e /usr/bin/kritad -a ! -e /etc/default/kritad
test ! -L /etc/systemd/system/multi-user.target.wants/kritad.service

install
test "$(state)" = "$before"
echo 'kritad kritad/purge-data boolean true' | debconf-set-selections
dpkg --no-triggers --purge kritad
test ! -e /etc/krita -a ! -e /var/lib/krita

# A systemd stub. It records whether the node is running, and whether it was restarted.
mkdir -p /run/systemd/system
rm -f /usr/sbin/policy-rc.d
cat >/usr/bin/systemctl <<'END'
#!/bin/sh
case "$*" in
*is-enabled*) echo enabled ;;
*is-active*) test -e /run/node ;;
*restart*krita-backup* | *restart*krita-standby*) ;;
*restart*) echo started >/run/node ;;
*stop*) rm -f /run/node ;;
esac
END
install
test -e /run/node
echo old >/run/node
install
grep started /run/node
systemctl stop kritad
install
test ! -e /run/node
dpkg --no-triggers --remove kritad
install
test -e /run/node
"#;

#[test]
fn programs_print_their_version_and_commit() {
    for name in ["kritad", "kritaclient", "kritactl", "krita-bench", "init"] {
        let text = run(Command::new(command_path(name)).arg("--version"), b"").expect(0).text();
        let version = text.strip_prefix(&format!("{name} {VERSION}"));
        let commit = version.unwrap_or_else(|| panic!("{text}")).trim();
        if root().join(".git").exists() {
            let hash = commit.strip_prefix('(').and_then(|commit| commit.split(' ').next());
            let known = format!("{}^{{commit}}", hash.unwrap_or_else(|| panic!("no commit: {text}")));
            run(Command::new("git").args(["cat-file", "-e", &known]).current_dir(root()), b"").expect(0);
        }
    }
}

#[test]
fn a_node_reports_the_release_and_commit_of_its_program() {
    let text = run(Command::new(command_path("kritad")).arg("--version"), b"").expect(0).text();
    let commit = text.split_once('(').and_then(|(_, rest)| rest.split(' ').next());
    let expected = commit.map_or_else(|| VERSION.to_owned(), |commit| format!("{VERSION}+{commit}"));
    let listed = Cluster::start_empty(1, 1, 1).control(1, &["node", "list", "-o", "json"]).expect(0).text();
    let node: serde_json::Value = serde_json::from_str(&listed).expect("it is JSON");
    assert_eq!(node["version"], expected);
}

#[test]
fn upgrading_or_removing_the_debian_package_preserves_the_data() {
    let folder = TestDirectory::new("package");
    let may_mount =
        run(Command::new("unshare").args(["--mount", "--pid", "--fork", "true"]), b"").code == Some(0);
    if !may_mount
        || !["/usr/bin/dpkg-shlibdeps", "/usr/bin/debconf", "/usr/bin/python3"]
            .iter()
            .all(|tool| root().join(tool).exists())
    {
        return println!("SKIP: this needs root, and Debian's dpkg-dev, debconf and python3");
    }
    let programs = command_path("kritad").with_file_name("");
    let mut package = Command::new(command_path("xtask"));
    package.args(["package", "--programs"]).arg(programs).env("CARGO_TARGET_DIR", folder.path());
    // The default suite must not need the tools for the notices and the SBOM, or download them.
    package.env("KRITA_NOTICES", "false");
    let made = run(package.env("DPKG_DEB_COMPRESSOR_TYPE", "none"), b"").expect(0).text();
    let deb = made.lines().find_map(|line| line.strip_prefix("made ").filter(|path| path.ends_with(".deb")));
    let release = folder.path().join(format!("package/krita-{VERSION}-linux-{}", std::env::consts::ARCH));
    let readme = std::fs::read_to_string(release.join("README.md")).expect("the archive has its front page");
    for link in readme.split("](").skip(1).filter_map(|rest| rest.split([')', '#']).next()) {
        assert!(link.contains("://") || release.join(link).exists(), "the archive lacks {link}");
    }

    let mut machine = Command::new("unshare");
    machine.args(["--mount", "--pid", "--fork", "--propagation", "private", "sh", "-euc", MACHINE, "sh"]);
    machine.arg(deb.expect("there is a Debian package")).arg(folder.path()).env("LIFE", LIFE);
    run(&mut machine, b"").expect(0);
}

#[test]
#[ignore = "long suite"]
fn archive_has_the_notices_of_its_dependencies() {
    let folder = TestDirectory::new("notices");
    let programs = command_path("kritad").with_file_name("");
    let mut package = Command::new(command_path("xtask"));
    package.args(["package", "--programs"]).arg(programs).env("CARGO_TARGET_DIR", folder.path());
    // It may compile cargo-bundle-licenses, which takes longer than `run` allows.
    assert!(package.env("DPKG_DEB_COMPRESSOR_TYPE", "none").status().expect("xtask starts").success());
    let release = folder.path().join(format!("package/krita-{VERSION}-linux-{}", std::env::consts::ARCH));
    let notices = std::fs::read_to_string(release.join("share/doc/kritad/THIRD-PARTY-NOTICES.txt"));
    let notices = notices.expect("the archive has notices");
    // An ordinary crate, a crate without a license file, an embedded C library, and a NOTICE file.
    for expected in ["\nrustls ", "\nage ", "Daan Leijen", "Apache Arrow"] {
        assert!(notices.contains(expected), "the notices lack {expected:?}");
    }
    assert!(!notices.contains("NOT FOUND"));
}
