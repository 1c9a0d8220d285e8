//! Every data operation exists in the native protocol, gRPC, REST, the Rust and Python clients, and the CLI.
//!
//! The operations are the rows of `node/request/src/operation.rs` and the kinds of a batch operation. A new one fails this test
//! until [`OPERATIONS`] names it in every column, or [`NOT_DATA`] lists it.

#![allow(clippy::disallowed_methods, reason = "this test looks at the real source tree")]

use krita_tests::source::{assert_none, files, names};

/// For each column, the path of the sources that define its names, and the text before and after a name.
const COLUMNS: [(&str, &str, &str); 6] = [
    ("proto/proto/krita/v1/", "message ", " {"),
    ("node/protocols/src/grpc/mod.rs", "\"/krita.v1.Krita/", "\" =>"),
    ("node/protocols/src/rest/", "id: \"", "\""),
    ("clients/rust/src/", "pub fn ", ""),
    ("clients/python/python/kritaclient/", "def ", ""),
    ("docs/reference/cli.md", "### `", ""),
];

/// Marks an operation that the CLI lacks. The CLI runs one command per process, and a read for update lasts only as
/// long as its transaction.
const NOT_IN_CLI: &str = "none";

#[rustfmt::skip]
const OPERATIONS: &[(&str, [&str; 6])] = &[
    // operation    native                  gRPC             REST             Rust              Python           CLI
    ("Put",         ["Put",                  "Put",           "putKey",        "put",            "put",           "kritaclient put"]),
    ("PutExpiring", ["OperationPutExpiring", "PutExpiring",   "putKey",        "put_expiring",   "put",           "kritaclient put"]),
    ("Get",         ["Get",                  "Get",           "getKey",        "get",            "get",           "kritaclient get"]),
    ("Delete",      ["Delete",               "Delete",        "deleteKey",     "delete",         "delete",        "kritaclient delete"]),
    ("Add",         ["OperationAdd",         "Add",           "addToKey",      "add",            "add",           "kritaclient add"]),
    ("AddSpread",   ["OperationAddSpread",   "AddSpread",     "addSpread",     "add_spread",     "add_spread",    "kritaclient add-spread"]),
    ("GetTotal",    ["CounterTotal",         "GetTotal",      "getTotal",      "get_total",      "get_total",     "kritaclient get-total"]),
    ("MoveTotal",   ["CounterTotal",         "MoveTotal",     "moveTotal",     "move_total",     "move_total",    "kritaclient move-total"]),
    ("Touch",       ["OperationTouch",       "Touch",         "touchKey",      "touch",          "touch",         "kritaclient touch"]),
    ("Patch",       ["OperationPatch",       "Patch",         "patchKey",      "patch",          "patch",         "kritaclient patch"]),
    ("PatchExtended", ["OperationPatchExtended", "PatchExtended", "patchKey",  "apply_patch",    "patch",         "kritaclient patch"]),
    ("Batch",       ["Batch",                "Batch",         "batch",         "batch",          "batch",         "kritaclient batch"]),
    ("Transact",    ["Transact",             "Batch",         "batch",         "transact",       "transact",      "kritaclient batch"]),
    ("Check",       ["OperationCheck",       "Batch",         "batch",         "commit",         "transact",      "kritaclient batch"]),
    ("CheckRange",  ["OperationCheckRange",  "Batch",         "batch",         "commit_scanned", "transact",      "kritaclient batch"]),
    ("Lock",        ["LockRequest",          "Batch",         "readForUpdate", "get_for_update", "transact",      NOT_IN_CLI]),
    ("ListLocks",   ["ListLocks",            "ListLocks",     "listLocks",     "list_locks",     "list_locks",    "kritactl locks"]),
    // The CLI settles its writes by itself.
    ("Settle",      ["Settle",               "Settle",        "settle",        "resolve",        "resolve",       "kritaclient put"]),
    ("Scan",        ["Scan",                 "Scan",          "scan",          "scan",           "scan",          "kritaclient scan"]),
    ("Query",       ["Query",                "Query",         "query",         "query",          "query",         "kritaclient query"]),
    ("Count",       ["Query",                "Query",         "count",         "count",          "count",         "kritaclient query"]),
    ("Aggregate",   ["Aggregation",          "Aggregate",     "aggregate",     "aggregate",      "aggregate",     "kritaclient query"]),
    ("DeleteRange", ["DeleteRange",          "DeleteRange",   "deleteRange",   "delete_range",   "delete_range",  "kritaclient delete"]),
    ("Acquire",     ["Acquire",              "Acquire",       "acquireLease",  "lock",           "lock",          "kritaclient lock"]),
    // The clients renew their locks by themselves.
    ("Renew",       ["OperationRenew",       "Renew",         "renewLease",    "lock",           "lock",          "kritaclient lock"]),
    ("Wait",        ["Wait",                 "Wait",          "waitForKey",    "wait",           "wait",          "kritaclient wait"]),
    ("Watch",       ["Watch",                "Watch",         "watch",         "watch",          "watch",         "kritaclient watch"]),
    ("Snapshot",    ["Moment",               "OpenSnapshot",  "openSnapshot",  "snapshot",       "snapshot",      "kritaclient export"]),
    ("ListIndexes", ["ListIndexes",          "ListIndexes",   "getIndexes",    "list_indexes",   "list_indexes",  "kritactl index list"]),
    ("CreateIndex", ["ClusterChange",        "CreateIndex",   "createIndex",   "create_index",   "create_index",  "kritactl index create"]),
    ("DropIndex",   ["ClusterChange",        "DropIndex",     "dropIndex",     "drop_index",     "drop_index",    "kritactl index drop"]),
    ("Send",        ["OperationSend",        "SendJobs",      "sendJobs",      "send_many",      "send_many",     "kritaclient queue send"]),
    ("ReceiveJobs", ["ReceiveJobs",          "ReceiveJobs",   "receiveJobs",   "receive",        "receive",       "kritaclient queue receive"]),
    ("Ack",         ["OperationAck",         "UpdateJobs",    "ackJobs",       "ack",            "ack",           "kritaclient queue ack"]),
    ("Nack",        ["OperationNack",        "UpdateJobs",    "nackJobs",      "nack",           "nack",          "kritaclient queue nack"]),
    ("Extend",      ["OperationExtend",      "UpdateJobs",    "extendJobs",    "extend",         "extend",        "kritaclient queue extend"]),
    ("ListQueues",  ["ListQueues",           "ListQueues",    "listQueues",    "list_queues",    "list_queues",   "kritaclient queue list"]),
    ("PeekJobs",    ["PeekJobs",             "PeekJobs",      "peekJobs",      "peek",           "peek",          "kritaclient queue peek"]),
    ("GetJob",      ["GetJob",               "GetJob",        "getQueueJob",   "get_job",        "get",           "kritaclient queue get"]),
    ("ChangeQueue", ["ChangeQueue",          "ChangeQueue",   "redriveJobs",   "redrive",        "redrive",       "kritaclient queue redrive"]),
];

/// The operations that inspect or administer the cluster, or only carry others.
const NOT_DATA: &[&str] = &[
    "BackupStep",
    "Bundle",
    "ClusterChange",
    "ClusterRead",
    "ClusterStatus",
    "NodeOrder",
    "NodeStatus",
    "Scrub",
    "ShardOrder",
    "Verify",
    "VerifyIndex",
];

/// The text of all source files whose path starts with `path`.
fn text_under(path: &str) -> String {
    let all = files(&[".rs", ".proto", ".py", ".md"]);
    all.into_iter().filter(|file| file.path.starts_with(path)).map(|file| file.text).collect()
}

/// The lines after `opening`, up to the next closing brace.
fn block<'a>(text: &'a str, opening: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    let rest = text.split_once(opening).unwrap_or_else(|| panic!("cannot find {opening:?}")).1;
    rest.lines().map(str::trim).take_while(|line| *line != "}").filter(|line| !line.starts_with("//"))
}

#[test]
fn every_api_operation_is_classified_as_data_or_non_data() {
    let (table, proto) =
        (text_under("node/request/src/operation"), text_under("proto/proto/krita/v1/data.proto"));
    let rows = block(&table, "\noperations! {\n").filter_map(|line| Some(line.split_once(':')?.0));
    let kinds = block(&proto, "message Operation {\n  oneof operation {\n");
    let kinds = kinds.filter_map(|line| Some(line.split_once(' ')?.0.trim_start_matches("Operation")));
    let operations: Vec<&str> = rows.chain(kinds).collect();
    assert!(operations.contains(&"Scrub") && operations.contains(&"CheckRange"), "{operations:?}");
    let is_listed = |name: &str| NOT_DATA.contains(&name) || OPERATIONS.iter().any(|row| row.0 == name);
    let missing = operations.into_iter().filter(|name| !is_listed(name));
    let findings: Vec<String> = missing
        .map(|name| format!("{name}: add it to every front end and client, and to OPERATIONS"))
        .collect();
    assert_none(&findings);
}

#[test]
fn every_data_operation_exists_in_every_protocol_and_client() {
    let mut findings = Vec::new();
    for (column, (path, before, after)) in COLUMNS.into_iter().enumerate() {
        let text = text_under(path);
        for (operation, row) in OPERATIONS.iter().filter(|(_, row)| row[column] != NOT_IN_CLI) {
            let (name, definition) = (row[column], format!("{before}{}{after}", row[column]));
            if !text.lines().any(|line| line.contains(&definition) && names(line, name)) {
                findings.push(format!("{operation}: {path} has no {definition:?}: add the operation there"));
            }
        }
    }
    assert_none(&findings);
}
