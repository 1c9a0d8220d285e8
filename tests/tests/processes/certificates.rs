//! `kritactl cert` on directories created by `kritad init`: issuing, showing, renewing and rejecting certificates.
//! `reload.rs` and `manual.rs` test that a running cluster reloads them.

#![allow(clippy::disallowed_methods, reason = "these tests read what real commands have written")]

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use krita_tests::process::{CommandResult, TestDirectory, command_path, free_ports, run};
use serde_json::Value;

use crate::formats::{FORMATS, assert_format};

const OK: i32 = 0;
const FAILED: i32 = 1;
const USAGE: i32 = 2;
const UNHEALTHY: i32 = 10;

/// A read-only invocation of each command, with the name of its man page.
pub(crate) const COMMANDS: [(&str, &str); 5] = [
    ("cert-authority", "authority --add --dry-run"),
    ("cert-node", "node new --host c.example --dry-run"),
    ("cert-client", "client till-7 --dry-run"),
    ("cert-show", "show"),
    ("cert-renew", "renew --dry-run"),
];

/// A folder in which `kritad init` was run.
struct InitDirectory(TestDirectory);

impl InitDirectory {
    /// Initializes a cluster of two hosts.
    fn new(name: &str) -> Self {
        Self::of(name, "--hosts a.example,10.0.0.2")
    }

    fn of(name: &str, arguments: &str) -> Self {
        let setup = Self(TestDirectory::new(name));
        setup.run("kritad", &format!("init {arguments}")).expect(OK);
        setup
    }

    fn run(&self, program: &str, line: &str) -> CommandResult {
        let mut command = Command::new(command_path(program));
        for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("KRITA_")) {
            command.env_remove(name);
        }
        run(command.args(line.split(' ')).current_dir(self.0.path()), &[])
    }

    fn cert(&self, line: &str) -> CommandResult {
        self.run("kritactl", &format!("cert {line}"))
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.0.path().join(file)).unwrap_or_else(|error| panic!("{file}: {error}"))
    }

    /// The output of `cert show` for the last certificate in a file.
    fn shown(&self, file: &str) -> Value {
        let answer = self.cert(&format!("show {file} -o json"));
        let text = answer.text();
        serde_json::from_str(text.lines().last().unwrap_or_default()).expect("JSON")
    }

    /// The path, mode and contents of every file.
    fn files(&self) -> Vec<(String, u32, Vec<u8>)> {
        let mut found = Vec::new();
        let mut folders = vec![self.0.path().to_owned()];
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(folder).unwrap() {
                let path = entry.unwrap().path();
                if path.is_dir() {
                    folders.push(path);
                    continue;
                }
                let mode = fs::metadata(&path).unwrap().permissions().mode() & 0o777;
                found.push((path.display().to_string(), mode, fs::read(&path).unwrap()));
            }
        }
        found.sort();
        found
    }
}

/// Asserts that only the owner can access the private keys.
fn assert_keys_are_private(setup: &InitDirectory) {
    let keys: Vec<_> = setup.files().into_iter().filter(|(name, ..)| name.contains(".key")).collect();
    assert!(!keys.is_empty());
    for (name, mode, _) in keys {
        assert_eq!(mode, 0o600, "{name}");
    }
}

#[test]
fn node_client_and_ca_certificates_are_issued() {
    let setup = InitDirectory::new("certificates-made");
    setup.cert("node node3/certs --host c.example 10.0.0.3 --expires 90d12h").expect(OK);
    let node = setup.shown("node3/certs/node.crt");
    assert_eq!(
        (&node["role"], &node["trusted"], &node["state"]),
        (&"node".into(), &true.into(), &"valid".into())
    );
    assert_eq!(node["days_left"], 90);
    for name in ["c.example", "10.0.0.3", "localhost", "*.node.krita.internal"] {
        assert!(node["names"].as_array().unwrap().contains(&name.into()), "{node}");
    }
    assert_eq!(setup.read("node3/certs/ca.crt"), setup.read("certs/ca.crt"));
    assert!(!setup.0.path().join("node3/certs/ca.key").exists());

    setup.cert("client till-7").expect(OK);
    let client = setup.shown("certs/till-7.crt");
    assert_eq!((&client["role"], &client["subject"]), (&"client".into(), &"O=Krita, CN=till-7".into()));
    assert_eq!(client["names"], Value::Array(Vec::new()), "a client cannot impersonate a node");

    setup.cert("authority other").expect(OK);
    assert_eq!(setup.shown("other/ca.crt")["role"], "authority");
    setup.cert("node elsewhere --host d.example --authority other").expect(OK);
    assert_eq!(setup.shown("elsewhere/node.crt")["trusted"], true);
    assert_keys_are_private(&setup);
}

#[test]
fn rejected_commands_and_dry_runs_change_no_file() {
    let setup = InitDirectory::new("certificates-kept");
    setup.cert("authority other").expect(OK);
    let before = setup.files();
    for (line, code, word) in [
        ("authority", FAILED, "begin with --add"),
        ("node --host c.example", FAILED, "already exists"),
        ("node other --host c.example", FAILED, "does not contain the signing CA"),
        ("node new --host c.example:8080", USAGE, "without a port"),
        ("node new --host zürich.example", USAGE, "xn--"),
        ("node new --host c.example --authority node1/certs", FAILED, "ca.key does not exist"),
        ("node new --host c.example --authority nowhere", FAILED, "nowhere/ca.crt does not exist"),
        ("client ca", USAGE, "ca and node are reserved"),
        ("client ../x", USAGE, "invalid client name"),
        ("renew", USAGE, "--yes"),
        ("renew other", FAILED, "no certificate with its key"),
        ("authority --add", USAGE, "--yes"),
        ("show certs/node.key", FAILED, "contains no certificate"),
        ("show node1", FAILED, "no .crt files"),
    ] {
        let answer = setup.cert(line).expect(code);
        assert!(answer.stdout.is_empty() && answer.stderr.contains(word), "{line}: {answer:?}");
        assert_eq!(answer.stderr.lines().count(), 1, "{line}: {answer:?}");
    }
    for (name, line) in COMMANDS {
        for format in FORMATS {
            assert_format(name, format, &setup.cert(&format!("{line} -o {format}")).expect(OK));
        }
    }
    for line in ["authority new --dry-run", "authority --add --dry-run", "renew --new-key --dry-run"] {
        let answer = setup.cert(line).expect(OK).text();
        assert!(
            answer.lines().all(|line| line.starts_with("would ")) && !answer.is_empty(),
            "{line}: {answer}"
        );
    }
    assert_eq!(setup.files(), before);
}

#[test]
fn renewal_updates_every_copy_of_a_certificate_and_keeps_its_key_by_default() {
    let setup = InitDirectory::new("certificates-renewed");
    // Unrelated files, which the command must leave alone.
    for name in ["web.crt", "web.key"] {
        fs::write(setup.0.path().join("certs").join(name), "not in PEM form").unwrap();
    }
    setup.cert("node node3/certs --host c.example").expect(OK);
    let (key, certificate) = (setup.read("certs/node.key"), setup.read("certs/node.crt"));
    setup.cert("renew --yes --expires 20d12h --add-host d.example").expect(OK);
    let renewed = setup.read("certs/node.crt");
    assert_ne!(renewed, certificate);
    assert_eq!(
        (setup.read("node1/certs/node.crt"), setup.read("node2/certs/node.crt")),
        (renewed.clone(), renewed)
    );
    assert_eq!(setup.read("certs/node.key"), key);
    let names = |file: &str| setup.shown(file)["names"].to_string();
    assert!(["a.example", "10.0.0.2", "d.example"].iter().all(|name| names("certs/node.crt").contains(name)));
    assert!(names("node3/certs/node.crt").contains("c.example"), "a node keeps its own host names");
    assert!(!names("node3/certs/node.crt").contains("a.example"));
    // A renewal keeps the short validity that the operator chose, and does not use the default of 100 years.
    setup.cert("renew --yes --new-key").expect(OK);
    assert_eq!(setup.shown("certs/node.crt")["days_left"], 20);
    assert_ne!(setup.read("certs/node.key"), key);
    assert_eq!(setup.read("certs/node.key"), setup.read("node1/certs/node.key"));
    assert_eq!(setup.read("certs/web.crt"), "not in PEM form");
    fs::remove_file(setup.0.path().join("certs/web.key")).unwrap();
    assert_keys_are_private(&setup);
}

#[test]
fn cert_show_fails_and_doctor_suggests_renewal_if_a_certificate_expires_soon() {
    let setup = InitDirectory::of("certificates-end", &format!("--no-examples --port {}", free_ports(1)));
    setup.cert("show").expect(OK);
    for (expires, word) in [("20d12h", "expires in 20 days"), ("0s", "expired on")] {
        setup.cert(&format!("renew --yes --expires {expires}")).expect(OK);
        setup.cert("show").expect(UNHEALTHY);
        let printed = setup.run("kritactl", "doctor").text();
        let line = printed.lines().find(|line| line.contains("certs/node.crt") && line.contains(word));
        let line = line.unwrap_or_else(|| panic!("{word}: {printed}"));
        let (_, advice) = line.split_once("; kritactl ").expect("it advises a command");
        // Without `--yes`, the command would prompt for confirmation.
        setup.run("kritactl", &format!("{advice} --yes --expires 60d")).expect(OK);
        setup.cert("show").expect(OK);
        setup.cert("show --within 90d").expect(UNHEALTHY);
    }
}

#[test]
fn ca_rotation_enforces_the_order_of_its_steps() {
    let setup = InitDirectory::new("certificates-authority");
    let (old, old_key) = (setup.read("certs/ca.crt"), setup.read("certs/ca.key"));
    let early = setup.cert("authority --drop-old --yes").expect(OK);
    assert!(early.stderr.contains("nothing to do"), "{early:?}");

    setup.cert("authority --add --yes").expect(OK);
    let both = setup.read("node2/certs/ca.crt");
    assert!(both.starts_with(&old) && both == setup.read("certs/ca.crt"), "{both}");
    assert_eq!(setup.read("certs/ca.key.old"), old_key);
    assert!(setup.cert("authority --add --yes").expect(FAILED).stderr.contains("already contains 2 CAs"));
    let refused = setup.cert("authority --drop-old --yes").expect(FAILED);
    assert!(refused.stderr.contains("cannot drop the old CA"), "{refused:?}");
    setup.cert("show").expect(OK);

    setup.cert("renew --yes").expect(OK);
    assert_eq!(setup.shown("node1/certs/node.crt")["authority"], "Krita certificate authority 2");
    // `cert show` reports the problem if a node has a renewed certificate but does not trust the new CA yet.
    fs::copy(setup.0.path().join("certs/node.crt"), setup.0.path().join("moved.crt")).unwrap();
    fs::write(setup.0.path().join("ca.crt"), &old).unwrap();
    let shown = setup.cert("show moved.crt -o json").expect(UNHEALTHY).json_lines();
    assert!(shown.iter().any(|row| row["role"] == "node" && row["trusted"] == false), "{shown:?}");

    setup.cert("authority --drop-old --yes").expect(OK);
    let new = setup.read("certs/ca.crt");
    assert!(both.ends_with(&new) && new == setup.read("node2/certs/ca.crt"), "{new}");
    assert!(!setup.0.path().join("certs/ca.key.old").exists());
    setup.cert("show").expect(OK);
    assert_keys_are_private(&setup);

    // A CA can be replaced even if its key is lost.
    fs::remove_file(setup.0.path().join("certs/ca.key")).unwrap();
    assert!(setup.cert("renew --yes").expect(FAILED).stderr.contains("authority --add"));
    for line in ["authority --add --yes", "renew --yes", "authority --drop-old --yes", "show"] {
        setup.cert(line).expect(OK);
    }
    assert!(Path::new(&setup.0.path().join("certs/ca.key")).exists());

    // If `--add` is interrupted before it saves the new key, the next `--add` creates another CA.
    let in_the_way = setup.0.path().join("node2/certs/ca.crt.new");
    fs::create_dir(&in_the_way).unwrap();
    let old = setup.read("certs/ca.crt");
    setup.cert("authority --add --yes").expect(FAILED);
    assert_ne!(setup.read("certs/ca.crt"), old);
    fs::remove_dir(&in_the_way).unwrap();
    for line in ["authority --add --yes", "renew --yes", "authority --drop-old --yes", "show"] {
        setup.cert(line).expect(OK);
    }
    assert!(!setup.read("certs/ca.crt").contains(&old));

    // The rotation can also restart if the new key is lost halfway through.
    setup.cert("authority --add --yes").expect(OK);
    fs::remove_file(setup.0.path().join("certs/ca.key")).unwrap();
    for line in ["authority --add --yes", "renew --yes", "authority --drop-old --yes", "show"] {
        setup.cert(line).expect(OK);
    }
}
