//! `kritactl cert` over the folders that `init` lays out: what it makes, shows, renews and refuses. That a running
//! cluster takes it up is shown under load in reload.rs, and by the manual's own commands in manual.rs.

#![allow(clippy::disallowed_methods, reason = "these tests read what real commands have written")]

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use krita_tests::process::{Answer, TestDirectory, command_path, free_ports, run};
use serde_json::Value;

use crate::formats::{FORMATS, is_in_format};

const OK: i32 = 0;
const FAILED: i32 = 1;
const USAGE: i32 = 2;
const UNHEALTHY: i32 = 10;

/// Each command in a way that changes nothing, by the name of its man page.
pub(crate) const COMMANDS: [(&str, &str); 5] = [
    ("cert-authority", "authority --add --dry-run"),
    ("cert-node", "node new --host c.example --dry-run"),
    ("cert-client", "client till-7 --dry-run"),
    ("cert-show", "show"),
    ("cert-renew", "renew --dry-run"),
];

/// A folder in which `kritad init` was run.
struct Desk(TestDirectory);

impl Desk {
    /// For two machines.
    fn new(name: &str) -> Self {
        Self::of(name, "--hosts a.example,10.0.0.2")
    }

    fn of(name: &str, arguments: &str) -> Self {
        let desk = Self(TestDirectory::new(name));
        desk.run("kritad", &format!("init {arguments}")).expect(OK);
        desk
    }

    fn run(&self, program: &str, line: &str) -> Answer {
        let mut command = Command::new(command_path(program));
        for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("KRITA_")) {
            command.env_remove(name);
        }
        run(command.args(line.split(' ')).current_dir(self.0.path()), &[])
    }

    fn cert(&self, line: &str) -> Answer {
        self.run("kritactl", &format!("cert {line}"))
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.0.path().join(file)).unwrap_or_else(|error| panic!("{file}: {error}"))
    }

    /// What `cert show` says of a file, of which it is the last certificate.
    fn shown(&self, file: &str) -> Value {
        let answer = self.cert(&format!("show {file} -o json"));
        let text = answer.text();
        serde_json::from_str(text.lines().last().unwrap_or_default()).expect("JSON")
    }

    /// All that is there, with what may be done with it.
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

/// Keys are for their owner alone.
fn keys_are_secret(desk: &Desk) {
    let keys: Vec<_> = desk.files().into_iter().filter(|(name, ..)| name.contains(".key")).collect();
    assert!(!keys.is_empty());
    for (name, mode, _) in keys {
        assert_eq!(mode, 0o600, "{name}");
    }
}

#[test]
fn certificates_are_made_for_further_nodes_and_for_clients() {
    let desk = Desk::new("certificates-made");
    desk.cert("node node3/certs --host c.example 10.0.0.3 --expires 90d12h").expect(OK);
    let node = desk.shown("node3/certs/node.crt");
    assert_eq!(
        (&node["role"], &node["trusted"], &node["state"]),
        (&"node".into(), &true.into(), &"valid".into())
    );
    assert_eq!(node["days_left"], 90);
    for name in ["c.example", "10.0.0.3", "localhost", "*.node.krita.internal"] {
        assert!(node["names"].as_array().unwrap().contains(&name.into()), "{node}");
    }
    assert_eq!(desk.read("node3/certs/ca.crt"), desk.read("certs/ca.crt"));
    assert!(!desk.0.path().join("node3/certs/ca.key").exists());

    desk.cert("client till-7").expect(OK);
    let client = desk.shown("certs/till-7.crt");
    assert_eq!((&client["role"], &client["subject"]), (&"client".into(), &"O=Krita, CN=till-7".into()));
    assert_eq!(client["names"], Value::Array(Vec::new()), "a client passes for no node");

    desk.cert("authority other").expect(OK);
    assert_eq!(desk.shown("other/ca.crt")["role"], "authority");
    desk.cert("node elsewhere --host d.example --authority other").expect(OK);
    assert_eq!(desk.shown("elsewhere/node.crt")["trusted"], true);
    keys_are_secret(&desk);
}

#[test]
fn nothing_that_is_there_is_replaced_unasked() {
    let desk = Desk::new("certificates-kept");
    desk.cert("authority other").expect(OK);
    let before = desk.files();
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
        let answer = desk.cert(line).expect(code);
        assert!(answer.stdout.is_empty() && answer.stderr.contains(word), "{line}: {answer:?}");
        assert_eq!(answer.stderr.lines().count(), 1, "{line}: {answer:?}");
    }
    for (name, line) in COMMANDS {
        for format in FORMATS {
            is_in_format(name, format, &desk.cert(&format!("{line} -o {format}")).expect(OK));
        }
    }
    for line in ["authority new --dry-run", "authority --add --dry-run", "renew --new-key --dry-run"] {
        let answer = desk.cert(line).expect(OK).text();
        assert!(
            answer.lines().all(|line| line.starts_with("would ")) && !answer.is_empty(),
            "{line}: {answer}"
        );
    }
    assert_eq!(desk.files(), before);
}

#[test]
fn renewal_reaches_all_copies_and_keeps_keys_unless_told() {
    let desk = Desk::new("certificates-renewed");
    // Of other origin, and nobody's business.
    for name in ["web.crt", "web.key"] {
        fs::write(desk.0.path().join("certs").join(name), "not in PEM form").unwrap();
    }
    desk.cert("node node3/certs --host c.example").expect(OK);
    let (key, certificate) = (desk.read("certs/node.key"), desk.read("certs/node.crt"));
    desk.cert("renew --yes --expires 20d12h --add-host d.example").expect(OK);
    let renewed = desk.read("certs/node.crt");
    assert_ne!(renewed, certificate);
    assert_eq!(
        (desk.read("node1/certs/node.crt"), desk.read("node2/certs/node.crt")),
        (renewed.clone(), renewed)
    );
    assert_eq!(desk.read("certs/node.key"), key);
    let names = |file: &str| desk.shown(file)["names"].to_string();
    assert!(["a.example", "10.0.0.2", "d.example"].iter().all(|name| names("certs/node.crt").contains(name)));
    assert!(names("node3/certs/node.crt").contains("c.example"), "a node of its own names keeps them");
    assert!(!names("node3/certs/node.crt").contains("a.example"));
    // As long again: not for a hundred years, since somebody wants it short.
    desk.cert("renew --yes --new-key").expect(OK);
    assert_eq!(desk.shown("certs/node.crt")["days_left"], 20);
    assert_ne!(desk.read("certs/node.key"), key);
    assert_eq!(desk.read("certs/node.key"), desk.read("node1/certs/node.key"));
    assert_eq!(desk.read("certs/web.crt"), "not in PEM form");
    fs::remove_file(desk.0.path().join("certs/web.key")).unwrap();
    keys_are_secret(&desk);
}

#[test]
fn an_end_that_is_near_is_an_exit_code_and_the_doctors_advice_mends_it() {
    let desk = Desk::of("certificates-end", &format!("--no-examples --port {}", free_ports(1)));
    desk.cert("show").expect(OK);
    for (expires, word) in [("20d12h", "expires in 20 days"), ("0s", "expired on")] {
        desk.cert(&format!("renew --yes --expires {expires}")).expect(OK);
        desk.cert("show").expect(UNHEALTHY);
        let said = desk.run("kritactl", "doctor").text();
        let line = said.lines().find(|line| line.contains("certs/node.crt") && line.contains(word));
        let line = line.unwrap_or_else(|| panic!("{word}: {said}"));
        let (_, advice) = line.split_once("; kritactl ").expect("it advises a command");
        // Somebody at a terminal would be asked.
        desk.run("kritactl", &format!("{advice} --yes --expires 60d")).expect(OK);
        desk.cert("show").expect(OK);
        desk.cert("show --within 90d").expect(UNHEALTHY);
    }
}

#[test]
fn an_authority_is_replaced_in_steps_that_cannot_be_mixed_up() {
    let desk = Desk::new("certificates-authority");
    let (old, old_key) = (desk.read("certs/ca.crt"), desk.read("certs/ca.key"));
    let early = desk.cert("authority --drop-old --yes").expect(OK);
    assert!(early.stderr.contains("nothing to do"), "{early:?}");

    desk.cert("authority --add --yes").expect(OK);
    let both = desk.read("node2/certs/ca.crt");
    assert!(both.starts_with(&old) && both == desk.read("certs/ca.crt"), "{both}");
    assert_eq!(desk.read("certs/ca.key.old"), old_key);
    assert!(desk.cert("authority --add --yes").expect(FAILED).stderr.contains("already contains 2 CAs"));
    let refused = desk.cert("authority --drop-old --yes").expect(FAILED);
    assert!(refused.stderr.contains("cannot drop the old CA"), "{refused:?}");
    desk.cert("show").expect(OK);

    desk.cert("renew --yes").expect(OK);
    assert_eq!(desk.shown("node1/certs/node.crt")["authority"], "Krita certificate authority 2");
    // Where somebody went on too early, it is said.
    fs::copy(desk.0.path().join("certs/node.crt"), desk.0.path().join("moved.crt")).unwrap();
    fs::write(desk.0.path().join("ca.crt"), &old).unwrap();
    assert!(desk.cert("show moved.crt").expect(UNHEALTHY).text().contains("WHICH IS NOT IN ca.crt"));

    desk.cert("authority --drop-old --yes").expect(OK);
    let new = desk.read("certs/ca.crt");
    assert!(both.ends_with(&new) && new == desk.read("node2/certs/ca.crt"), "{new}");
    assert!(!desk.0.path().join("certs/ca.key.old").exists());
    desk.cert("show").expect(OK);
    keys_are_secret(&desk);

    // With its key lost, an authority can still be replaced.
    fs::remove_file(desk.0.path().join("certs/ca.key")).unwrap();
    assert!(desk.cert("renew --yes").expect(FAILED).stderr.contains("authority --add"));
    for line in ["authority --add --yes", "renew --yes", "authority --drop-old --yes", "show"] {
        desk.cert(line).expect(OK);
    }
    assert!(Path::new(&desk.0.path().join("certs/ca.key")).exists());

    // Broken off before its key was kept, a new one is made anew.
    let in_the_way = desk.0.path().join("node2/certs/ca.crt.new");
    fs::create_dir(&in_the_way).unwrap();
    let old = desk.read("certs/ca.crt");
    desk.cert("authority --add --yes").expect(FAILED);
    assert_ne!(desk.read("certs/ca.crt"), old);
    fs::remove_dir(&in_the_way).unwrap();
    for line in ["authority --add --yes", "renew --yes", "authority --drop-old --yes", "show"] {
        desk.cert(line).expect(OK);
    }
    assert!(!desk.read("certs/ca.crt").contains(&old));

    // And with its key lost in the middle.
    desk.cert("authority --add --yes").expect(OK);
    fs::remove_file(desk.0.path().join("certs/ca.key")).unwrap();
    for line in ["authority --add --yes", "renew --yes", "authority --drop-old --yes", "show"] {
        desk.cert(line).expect(OK);
    }
}
