//! What scripts rely on in the output of `kritaclient` and `kritactl`: exit codes, results on stdout and JSON field
//! names, as in release 68267a6. Messages on stderr may change. JSON objects may gain fields.

#![allow(clippy::disallowed_methods, reason = "this test runs real processes")]

use krita_tests::process::{Cluster, CommandResult, TestDirectory, run};
use serde_json::Value;

/// A command, its stdin, its exit code, and its stdout. `#` stands for a number.
const RESULTS: [(&str, &str, i32, &str); 32] = [
    ("kritaclient put a 1", "", 0, "OK version #"),
    ("kritaclient put b -", "2", 0, "OK version #"),
    ("kritaclient put a 2 --if-absent", "", 1, ""),
    ("kritaclient put c 3 --dry-run", "", 0, "would put 1 bytes under c: the key is absent now"),
    ("kritaclient put", "", 2, ""),
    ("kritaclient get a", "", 0, "1"),
    ("kritaclient get c", "", 3, ""),
    ("kritaclient get a --token wrong", "", 4, ""),
    ("kritaclient list-keys", "", 0, "a\nb"),
    ("kritaclient list-keys -o raw", "", 0, "a\0b\0"),
    ("kritaclient scan", "", 0, "a\t1\nb\t2"),
    ("kritaclient batch", r#"{"op":"put","key":"c","value":"3"}"#, 0, "put  c  OK version #"),
    ("kritaclient batch", "op,key\nget,a\nget,z\ndelete,c", 0, "get  a  1\nget  z  absent\ndelete  c  OK"),
    ("kritaclient batch --atomic", "op,key,value\nput,c,3", 0, "OK applied 1 operations at one moment"),
    ("kritaclient batch --dry-run", "op,key\nget,a", 0, "would do 0 writes and 1 gets"),
    ("kritaclient export all", "", 0, "exported 3 keys to all (# bytes)"),
    ("kritaclient export - --csv --prefix a", "", 0, "\u{feff}key,value,version\r\na,1,#\r"),
    ("kritaclient import all --dry-run", "", 0, "would import 3 keys from all"),
    ("kritaclient import all", "", 0, "imported 3 keys from all"),
    ("kritaclient import all -o raw", "", 0, "all\tfalse\t3"),
    (
        "kritaclient import - --key-column id --value-column value",
        "id,value,unit\nd,4,kg",
        0,
        "imported 1 keys from -",
    ),
    ("kritaclient get d", "", 0, "4"),
    ("kritaclient delete d", "", 0, "OK version #"),
    ("kritaclient delete d", "", 0, "OK the key was absent"),
    ("kritaclient delete --prefix c", "", 2, ""),
    ("kritaclient delete --prefix c --dry-run", "", 0, "would delete 1 keys"),
    ("kritaclient delete --prefix c --yes", "", 0, "deleted 1 keys"),
    ("kritactl job list", "", 0, "no jobs"),
    ("kritactl cluster set moves_max 8", "", 0, "set moves_max to 8: done"),
    ("kritactl cluster set moves_max 9 --dry-run", "", 0, "would set moves_max to 9; it is 8"),
    ("kritactl cluster set nothing 1", "", 1, ""),
    ("kritactl node may-stop node1 -o xml", "", 2, ""),
];

/// A command, its stdin, and the fields of the first object that it prints with `-o json`.
const FIELDS: [(&str, &str, &str); 25] = [
    ("kritaclient put a 1", "", "version"),
    ("kritaclient put a 1 --dry-run", "", "current_version dry_run would"),
    ("kritaclient get a", "", "value version"),
    ("kritaclient list-keys", "", "key version"),
    ("kritaclient scan", "", "key value version"),
    ("kritaclient delete z", "", "existed version"),
    ("kritaclient delete --prefix z --yes", "", "dry_run keys prefix"),
    ("kritaclient batch", "op,key\nget,a", "existed key op value version"),
    ("kritaclient batch --atomic", "op,key\ndelete,z", "applied checked"),
    ("kritaclient batch --dry-run", "op,key\ndelete,z", "dry_run gets writes"),
    ("kritaclient export again", "", "bytes file keys"),
    ("kritaclient export -", "", "cluster_id cluster_name krita_export prefix"),
    ("kritaclient import again", "", "dry_run file keys"),
    ("kritaclient health-check", "", "healthy members"),
    ("kritactl status", "", "healthy members"),
    (
        "kritactl node list",
        "",
        "address capacity gossip healthy node_id node_number state stored_bytes version zone",
    ),
    ("kritactl node status", "", "healthy members peers"),
    ("kritactl node call-back node1", "", "changed job"),
    ("kritactl shard list", "", "leader replicas shard"),
    (
        "kritactl shard show 1",
        "",
        "applied_index commit_index keys last_index leader node_id role state_hash term",
    ),
    ("kritactl cluster status", "", "cluster_id cluster_name epoch feature_version jobs members shards"),
    ("kritactl cluster settings", "", "default least most name value"),
    ("kritactl cluster rebalance --dry-run", "", "dry_run findings job steps"),
    ("kritactl cluster destroy --dry-run", "", "address done node_id"),
    ("kritactl config status", "", "changes node refused waiting"),
];

/// Whether `text` equals `pattern`, in which each `#` stands for a number.
fn matches(pattern: &str, text: &str) -> bool {
    let Some((before, after)) = pattern.split_once('#') else { return pattern == text };
    text.strip_prefix(before).is_some_and(|number| {
        let rest = number.trim_start_matches(|letter: char| letter.is_ascii_digit());
        rest.len() < number.len() && matches(after, rest)
    })
}

#[test]
fn cli_output_and_json_fields_stay_compatible_with_the_earlier_release() {
    let (cluster, files) = (Cluster::start_empty(1, 1, 4), TestDirectory::new("released-output"));
    let execute = |line: &str, input: &str| -> CommandResult {
        let words: Vec<&str> = line.split(' ').collect();
        let mut command = match words[0] {
            "kritactl" => cluster.control_command(1, cluster.token(), &words[1..]),
            _ => cluster.client_command(1, cluster.cluster_name(), cluster.token(), &words[1..]),
        };
        run(command.current_dir(files.path()), input.as_bytes())
    };
    for (line, input, code, stdout) in RESULTS {
        let answer = execute(line, input);
        assert!(answer.code == Some(code) && matches(stdout, &answer.text()), "{line}: {answer:?}");
    }
    for (line, input, fields) in FIELDS {
        let text = execute(&format!("{line} -o json"), input).expect(0).text();
        let object: Value = serde_json::from_str(text.lines().next().unwrap_or_default()).expect(line);
        for field in fields.split(' ') {
            assert!(object.get(field).is_some(), "{line}: no {field} in {object}");
        }
    }
}
