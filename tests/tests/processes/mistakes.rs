//! Makes the mistakes in `mistakes.yaml` through every client and front end. Each must fail with a helpful message and
//! change nothing.

#![allow(clippy::disallowed_methods, reason = "this test drives real processes")]

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use krita_tests::npm::typescript_program;
use krita_tests::process::{Cluster, run};
use krita_tests::python::{with_cluster, with_package};
use krita_tests::rest::Rest;
use krita_tests::source::root;

/// For each mistake and front end: the calls, each with a part of its error message.
type Table = BTreeMap<String, BTreeMap<String, BTreeMap<String, String>>>;

const FRONT_ENDS: [&str; 5] = ["asyncio", "cli", "python", "rest", "typescript"];

/// Runs one front end's calls on a new node. `errors_of` returns the error message of each call.
fn check(front_end: &str, errors_of: impl FnOnce(&Cluster, &[&str]) -> Vec<String>) {
    let text = fs::read_to_string(root().join("tests/tests/processes/mistakes.yaml")).unwrap();
    let table: Table = serde_saphyr::from_str(&text).unwrap();
    for (mistake, row) in &table {
        assert!(row.keys().eq(FRONT_ENDS), "\"{mistake}\" must list every front end");
    }
    let cases: Vec<_> = table.values().flat_map(|row| &row[front_end]).collect();
    let calls: Vec<&str> = cases.iter().map(|(call, _)| call.as_str()).collect();

    let cluster = Cluster::start_automatic(1);
    let node = Rest::of(&cluster, 1);
    node.put("/v1/kv/count", &[], b"5").expect(200);
    node.put("/v1/kv/doc/1", &[], br#"{"n":1}"#).expect(200);
    let stored = || node.get("/v1/scan").expect(200).json()["items"].clone();
    let before = stored();

    let errors = errors_of(&cluster, &calls);
    assert_eq!(errors.len(), cases.len());
    let wrong: Vec<_> =
        cases.iter().zip(errors).filter(|((_, part), error)| !error.contains(*part)).collect();
    assert!(wrong.is_empty(), "unexpected results: {wrong:#?}");
    assert_eq!(stored(), before);
}

/// A driver takes the calls as arguments, and prints their error messages as a JSON array.
fn check_driver(front_end: &str, driver: &mut Command) {
    check(front_end, |cluster, calls| {
        let result = run(with_cluster(driver, cluster).args(calls), &[]);
        assert_eq!(result.code, Some(0), "{}", result.stderr);
        serde_json::from_str(&result.text()).unwrap()
    });
}

#[test]
fn python_rejects_mistakes() {
    let Some(python) = with_package() else { return };
    let driver = root().join("clients/python/tests/mistakes_driver.py");
    for api in ["python", "asyncio"] {
        check_driver(api, Command::new(&python).arg(&driver).arg(api));
    }
}

#[test]
fn typescript_rejects_mistakes() {
    let Some(mut driver) = typescript_program("clients/typescript/tests/mistakes-driver.ts") else { return };
    check_driver("typescript", &mut driver);
}

#[test]
fn cli_rejects_mistakes() {
    check("cli", |cluster, calls| {
        let error_of = |call: &&str| {
            let (line, input) = call.split_once(" < ").unwrap_or((call, ""));
            let result = cluster.client_with_input(1, &line.split(' ').collect::<Vec<_>>(), input.as_bytes());
            assert_ne!(result.code, Some(0), "{call}");
            result.stderr
        };
        calls.iter().map(error_of).collect()
    });
}

#[test]
fn rest_rejects_mistakes() {
    check("rest", |cluster, calls| {
        let node = Rest::of(cluster, 1);
        let error_of = |call: &&str| {
            let (head, body) = call.split_once(" < ").unwrap_or((call, ""));
            let words: Vec<&str> = head.split(' ').collect();
            let mut headers = vec![("Content-Type", "application/json")];
            headers.extend(words[2..].iter().map(|header| header.split_once(':').unwrap()));
            node.call(words[0], words[1], &headers, body.as_bytes()).expect(400).json()["error"].to_string()
        };
        calls.iter().map(error_of).collect()
    });
}
