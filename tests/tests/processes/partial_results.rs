//! A command reports when it does nothing, or only part of its work. A dry run fails if the real command would.

#![allow(clippy::disallowed_methods, reason = "this test runs real processes")]

use std::fs;

use krita_tests::process::{Cluster, TestDirectory};

#[test]
fn commands_report_skipped_or_incomplete_work() {
    let cluster = Cluster::start_empty(1, 1, 4);
    import_names_ignored_columns(&cluster);
    csv_export_guards_inner_formulas_and_imports_unchanged(&cluster);
    client_reports_empty_and_invalid_requests(&cluster);
    control_reports_what_does_not_exist(&cluster);
}

fn import_names_ignored_columns(cluster: &Cluster) {
    let (files, table) = (TestDirectory::new("ignored-columns"), "id,payer,value\np1,ann,12.50\n");
    let file = files.path().join("payments.csv").display().to_string();
    fs::write(&file, table).expect("the directory is writable");
    for source in [&[file.as_str()][..], &[&file, "--dry-run"], &["-"], &["-", "--dry-run"]] {
        let import = [&["import", "--key-column", "id"], source].concat();
        let answer = cluster.client_with_input(1, &import, table.as_bytes()).expect(1);
        assert_eq!(answer.stderr.matches("would be dropped: payer;").count(), 1, "{source:?}: {answer:?}");
    }
    let import = ["import", &file, "--key-column", "id", "--whole-row", "--key-prefix", "payment/"];
    let note = cluster.client(1, &import).expect(0).stderr;
    assert!(note.contains("booleans: value; to change that, use --infer-types"), "{note}");
    let stored = cluster.client(1, &["get", "payment/p1"]).expect(0).text();
    assert_eq!(stored, r#"{"id":"p1","payer":"ann","value":"12.50"}"#);
    for (source, prefix) in [(file.as_str(), "file/"), ("-", "stdin/")] {
        let import =
            ["import", source, "--key-column", "id", "--whole-row", "--infer-types", "--key-prefix", prefix];
        cluster.client_with_input(1, &import, table.as_bytes()).expect(0);
        let stored = cluster.client(1, &["get", &format!("{prefix}p1")]).expect(0).text();
        assert_eq!(stored, r#"{"id":"p1","payer":"ann","value":12.50}"#);
    }
}

fn csv_export_guards_inner_formulas_and_imports_unchanged(cluster: &Cluster) {
    cluster.client(1, &["put", "csv;@a", "x;=1+1;"]).expect(0);
    let table = cluster.client(1, &["export", "-", "--csv", "--prefix", "csv"]).expect(0);
    assert!(!table.text().contains(";=") && !table.text().contains(";@"), "{}", table.text());
    let import = cluster.client_with_input(1, &["import", "-", "--key-prefix", "copy/"], &table.stdout);
    assert_eq!(import.expect(0).stderr, "");
    assert_eq!(cluster.client(1, &["get", "copy/csv;@a"]).expect(0).text(), "x;=1+1;");
}

fn client_reports_empty_and_invalid_requests(cluster: &Cluster) {
    for (arguments, input, code, message) in [
        (&["batch"][..], "", 0, "no operations"),
        (&["batch"], "op,key\nget, a\n", 1, "starts or ends with whitespace"),
        (&["batch", "--dry-run"], "op,key,if_version\ncheck,a,1\n", 1, "requires --atomic"),
        (&["scan", "user/", "--start", "x"], "", 0, "the range is empty"),
    ] {
        let answer = cluster.client_with_input(1, arguments, input.as_bytes()).expect(code);
        assert!(answer.stderr.contains(message), "{arguments:?}: {answer:?}");
    }
}

fn control_reports_what_does_not_exist(cluster: &Cluster) {
    for (arguments, message) in [
        (&["shard", "recover", "5", "--lost", "9"][..], "shard 5 does not exist"),
        (&["cluster", "destroy", "--dry-run", "--name", "other"], "not other"),
    ] {
        let answer = cluster.control(1, arguments).expect(1);
        assert!(answer.stderr.contains(message), "{arguments:?}: {answer:?}");
    }
    let log = fs::read_dir(cluster.data_directory(1).join("log-000")).expect("the node has a log");
    let paths = log.map(|entry| entry.expect("the log can be listed").path().display().to_string());
    let segment = paths.filter(|path| path.contains("/segment-")).min().expect("the log has a segment");
    let answer = cluster.control(1, &["debug", "segment", &segment, "--force", "--batch", "999999"]);
    assert!(answer.stderr.contains("no intact batch 999999"), "{answer:?}");
}
