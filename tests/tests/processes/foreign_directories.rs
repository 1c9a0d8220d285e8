//! `kritad` refuses a data directory that is not its own, explains why, and leaves it unchanged.

#![allow(clippy::disallowed_methods, reason = "these tests look at real files")]

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use krita_tests::process::{Cluster, TestDirectory, command_path, free_ports, run, wait_until};

/// The time limit for a node to refuse to start. It exceeds the time that a starting node waits for the directory lock.
const REFUSED_MAX: Duration = Duration::from_secs(60);

/// Everything below a directory, with the content of files.
fn content(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    let mut directories = vec![directory.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(&directory).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                found.insert(path.clone(), Vec::new());
                directories.push(path);
            } else {
                found.insert(path.clone(), fs::read(&path).unwrap());
            }
        }
    }
    found
}

/// Starts node 1 on `directory`, asserts that it fails without changing anything, and returns its output.
fn refused(cluster: &mut Cluster, directory: &Path) -> String {
    let own = cluster.data_directory(1).to_owned();
    let log = own.parent().expect("it is in the node's folder").join("test.log");
    let printed_before = fs::read_to_string(&log).unwrap().len();
    let before = content(directory);
    cluster.set_data_directory(1, directory.to_owned());
    cluster.start_node(1);
    let code = wait_until("the node exits", REFUSED_MAX, || cluster.ended(1)).unwrap();
    cluster.set_data_directory(1, own);
    let printed = fs::read_to_string(&log).unwrap().split_off(printed_before);
    assert!(code.is_some_and(|code| code != 0), "it ends with an error: {code:?}: {printed}");
    assert!(content(directory) == before, "{} is as it was", directory.display());
    printed
}

#[test]
fn node_refuses_a_foreign_newer_or_corrupt_directory_without_changing_it() {
    let mut cluster = Cluster::start(1);
    cluster.client(1, &["put", "key", "value"]).expect(0);
    assert_eq!(cluster.stop(1, Duration::from_secs(20)), Some(0));
    let own = cluster.data_directory(1).to_owned();

    let letters = own.with_file_name("letters");
    fs::create_dir(&letters).unwrap();
    fs::write(letters.join("mother.txt"), "dear mother").unwrap();
    let printed = refused(&mut cluster, &letters);
    assert!(printed.contains("mother.txt") && printed.contains("letters"), "{printed}");

    let newer = own.with_file_name("newer");
    fs::create_dir(&newer).unwrap();
    let mut identity = fs::read(own.join("identity")).unwrap();
    identity[8] = 99;
    fs::write(newer.join("identity"), &identity).unwrap();
    let printed = refused(&mut cluster, &newer);
    assert!(printed.contains("format 99"), "{printed}");

    let garbled = own.with_file_name("garbled");
    fs::create_dir(&garbled).unwrap();
    identity[8] = 1;
    identity[25] ^= 1;
    fs::write(garbled.join("identity"), &identity).unwrap();
    let printed = refused(&mut cluster, &garbled);
    assert!(printed.contains("identity is corrupt"), "{printed}");

    // The node still starts on its own directory.
    cluster.start_node(1);
    cluster.await_health(Duration::from_secs(30));
    assert_eq!(cluster.client(1, &["get", "key"]).expect(0).text(), "value");
}

#[test]
fn a_directory_in_use_is_refused() {
    let mut cluster = Cluster::start(1);
    assert_eq!(cluster.stop(1, Duration::from_secs(20)), Some(0));
    let directory = cluster.data_directory(1).to_owned();
    let lock = fs::File::open(directory.join("lock")).unwrap();
    lock.lock().unwrap();
    let printed = refused(&mut cluster, &directory);
    assert!(printed.contains("another kritad is using it"), "{printed}");
    lock.unlock().unwrap();
    cluster.start_node(1);
    cluster.await_health(Duration::from_secs(30));
}

#[test]
fn refused_start_does_not_overwrite_the_pid_file() {
    let folder = TestDirectory::new("pid-file");
    let here = folder.path();
    let command = |name: &str| {
        let mut command = Command::new(command_path(name));
        command.current_dir(here).env_remove("KRITA_PORT");
        command
    };
    let port = free_ports(1).to_string();
    run(command("init").args(["--no-examples", "--port", &port]), b"").expect(0);
    fs::create_dir(here.join("krita-data")).unwrap();
    let lock = fs::File::create(here.join("krita-data/lock")).unwrap();
    lock.lock().unwrap();
    fs::write(here.join("pid"), "4711\n").unwrap();
    let refused = run(command("kritad").args(["--pid-file", "pid"]), b"").expect(1);
    assert!(refused.stderr.contains("another kritad is using it"), "{}", refused.stderr);
    assert_eq!(fs::read_to_string(here.join("pid")).unwrap(), "4711\n");
}
