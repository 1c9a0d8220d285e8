//! Encrypted backups, with keys from `age-keygen` and with the standard `age` tool as the independent reader.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use krita_tests::process::run;
use krita_tests::s3::{Fault, has_tool};
use serde_json::Value;

use super::{CORRUPT, DENIED, FAILED, OK, World, assert_says, needs};

/// Creates the identity file `name`, and returns its public key.
fn generate_key(world: &World, name: &str) -> String {
    let keygen =
        |flag| run(Command::new("age-keygen").args([flag, name]).current_dir(world.directory.path()), &[]);
    keygen("-o").expect(OK);
    keygen("-y").expect(OK).text()
}

fn decrypt(world: &World, identity: &str, encrypted: &[u8]) -> Option<Vec<u8>> {
    let ended =
        run(Command::new("age").args(["-d", "-i", identity]).current_dir(world.directory.path()), encrypted);
    (ended.code == Some(OK)).then_some(ended.stdout)
}

fn files_below(folder: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(folder).expect("it exists").map(|entry| entry.expect("it exists").path());
    paths.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

/// Whether a key, a value, a prefix or a name of the test is there, as it is or in base64.
fn reveals_data(bytes: &[u8]) -> bool {
    let text = String::from_utf8_lossy(bytes);
    ["private/", "confidential", "auditors", "cHJpdmF0ZS"].iter().any(|secret| text.contains(secret))
}

pub(super) fn hides_everything_and_needs_no_private_key_to_back_up(world: &World) {
    if !has_tool("age") {
        return;
    }
    let (location, folder) = (world.location("encrypted"), world.directory.path());
    world.cluster.control(1, &["role", "create", "auditors", "--read", "private/"]).expect(OK);
    let index = ["index", "create", "for_auditors", "--prefix", "private/", "--field", "x", "--no-wait"];
    world.cluster.control(1, &index).expect(OK);
    let (ann, bob) = (generate_key(world, "ann.key"), generate_key(world, "bob.key"));
    fs::write(folder.join("recipients.txt"), format!("# Bob\n{bob}\n")).expect("it is writable");
    let flags = ["--recipient", &ann, "--recipients-file", "recipients.txt", "--catalog-key", "job.key"];

    // Nothing that is ever sent reveals data, not even the draft of a backup that fails just before its commit.
    let inspect = |must_fail: bool| {
        world.proxy.set_rule(move |request| {
            let is_leak = reveals_data(&request.body) || reveals_data(request.target.as_bytes());
            match (is_leak, must_fail && request.is("PUT", "manifest.json")) {
                (true, _) => Fault::Error(400, "Leak"),
                (false, true) => Fault::Error(403, "AccessDenied"),
                (false, false) => Fault::None,
            }
        });
    };
    let create = [&["create", &location], &flags[..]].concat();
    inspect(true);
    world.backup(&create).expect(DENIED);
    inspect(false);
    assert_says(&world.backup(&create).expect(OK), "resuming");
    world.client.delete("private/1").expect("the cluster is available");
    world.change_a_key();
    assert_eq!(needs(&world.create(&location, &flags)), 1);
    assert_says(&world.backup(&["create", &location]).expect(FAILED), "is encrypted");

    let listed = world.backup(&["list", &location, "-o", "json"]).expect(OK).json_lines();
    assert!(listed.len() == 2 && listed.iter().all(|it| it["encrypted"] == true && it["metadata"] == true));
    world.backup(&["verify", &location]).expect(OK);
    world.backup(&["verify", &location, "--identity", "ann.key"]).expect(OK);
    world.assert_restores(&[&location, "--identity", "bob.key"]);
    assert_says(
        &world.backup(&["restore", &location, "--mix", "--yes", "-i", "job.key"]).expect(FAILED),
        "wrong key",
    );

    let copy = folder.join("copy");
    world.server.download("encrypted", &copy);
    assert_eq!(needs(&world.create("copy", &flags)), 2, "a copy stays incremental");
    world.assert_restores(&["copy", "--identity", "ann.key"]);
    for path in files_below(&copy) {
        let (name, bytes) = (path.file_name().unwrap().to_string_lossy(), fs::read(&path).unwrap());
        assert!(!reveals_data(&bytes), "{name}");
        let encrypted = match &*name {
            ".lock" | "SHA256SUMS" => continue,
            "manifest.json" => {
                let manifest: Value = serde_json::from_slice(&bytes).unwrap();
                BASE64_STANDARD.decode(manifest["encryption"]["manifest"].as_str().unwrap()).unwrap()
            }
            _ => bytes,
        };
        assert!(reveals_data(&decrypt(world, "bob.key", &encrypted).expect("age decrypts it")), "{name}");
        let for_job =
            decrypt(world, "job.key", &encrypted).map(|plain| String::from_utf8_lossy(&plain).into_owned());
        assert_eq!(for_job.is_none(), name.starts_with("shard-"), "{name}");
        assert!(!for_job.unwrap_or_default().contains("confidential"), "{name}");
    }
}

pub(super) fn wrong_key_or_changed_byte_restores_nothing(world: &World) {
    if !has_tool("age") {
        return;
    }
    let (owner, _) = (generate_key(world, "owner.key"), generate_key(world, "other.key"));
    world.create("local", &["-r", &owner]);
    assert_says(&world.backup(&["create", "local", "-r", &owner]).expect(OK), "--catalog-key");
    let created = world.create("local", &["-r", &owner, "--catalog-key", "local.key"]);
    let backup = created["backup"].as_str().expect("a path");
    world.client.put("private/2", "newer").expect("the cluster is available");
    let before = world.contents();

    let restore = |flags: &[&str]| world.backup(&[&["restore", backup, "--mix", "--yes"], flags].concat());
    assert_says(&restore(&[]).expect(FAILED), "pass a private key with --identity");
    assert_says(&restore(&["-i", "other.key"]).expect(FAILED), "wrong key");
    assert_says(&world.backup(&["verify", backup, "-i", "other.key"]).expect(FAILED), "wrong key");
    let files = files_below(&world.directory.path().join(backup));
    for path in &files {
        let good = fs::read(path).unwrap();
        let mut bad = good.clone();
        bad[good.len() - 2] ^= 1;
        fs::write(path, bad).unwrap();
        assert_says(&restore(&["-i", "owner.key"]).expect(FAILED), "nothing was restored");
        world.backup(&["verify", backup]).expect(CORRUPT);
        fs::write(path, good).unwrap();
    }
    assert!(world.contents() == before);

    let catalog =
        files.iter().find(|path| path.to_string_lossy().contains("/catalog-")).expect("it has catalogs");
    fs::remove_file(catalog).unwrap();
    restore(&["-i", "other.key", "-i", "owner.key"]).expect(OK);
    assert!(world.contents() != before, "a restore needs no catalog");
}
