//! Compares the manual's tables of frame kinds, errors, limits and cluster settings, and its example frames, with the
//! code. `KRITA_BLESS=1` rewrites the tables of errors, and the retry rules in the clients' tests.

#![allow(clippy::disallowed_methods, reason = "this test reads and writes a page in the source tree")]

use std::collections::BTreeMap;
use std::path::Path;

use krita_proto::admin::SETTINGS;
use krita_proto::error::{ERRORS, ErrorCode, RetryRule};
use krita_proto::frame::{self, FrameKind, FrameReader, KindRole};
use krita_proto::routing;
use krita_proto::v1;

const PROTOCOL: &str = include_str!("../../../docs/internals/wire_protocol.md");
const LIMITS: &str = include_str!("../../../docs/reference/limits.md");
const CLUSTER_SETTINGS: &str = include_str!("../../../docs/reference/cluster_settings.md");
const ERRORS_PATH: &str = "docs/reference/error_codes.md";

/// The lines of the table below a heading, without its header.
fn rows<'a>(page: &'a str, heading: &str) -> Vec<&'a str> {
    let (_, section) = page.split_once(&format!("\n## {heading}\n")).expect("the heading is there");
    let section = section.split("\n## ").next().unwrap();
    section.lines().filter(|line| line.starts_with('|')).skip(2).collect()
}

/// Returns the rows of the table below a heading, split into trimmed cells.
fn table(page: &str, heading: &str) -> Vec<Vec<String>> {
    let cells = |row: &str| row.trim_matches('|').split('|').map(|cell| cell.trim().to_owned()).collect();
    rows(page, heading).into_iter().map(cells).collect()
}

#[test]
fn documented_frame_kinds_match_the_code() {
    let label = |kind: FrameKind| format!("{} {}", kind as u8, kind.name());
    let sender = |kind: FrameKind| if kind.is_between_nodes() { "nodes" } else { "all" };
    let mut expected = Vec::new();
    for &kind in FrameKind::ALL.iter() {
        let reply = match kind.role() {
            KindRole::Request => label(kind.reply().unwrap()),
            KindRole::OneWay => "none".to_owned(),
            KindRole::Reply if kind == FrameKind::Error => continue,
            // A reply is listed in the row of its request.
            KindRole::Reply => {
                let request = FrameKind::ALL.iter().find(|request| request.reply() == Some(kind));
                assert_eq!(request.copied().map(sender), Some(sender(kind)), "{kind}");
                continue;
            }
        };
        expected.push(vec![label(kind), reply, sender(kind).to_owned()]);
    }
    let documented: Vec<_> = table(PROTOCOL, "Kinds").into_iter().map(|row| row[..3].to_vec()).collect();
    assert_eq!(documented, expected);
    assert!(PROTOCOL.contains(&format!("kind {}, `Error`", FrameKind::Error as u8)));
}

#[test]
fn documented_errors_match_the_code() {
    let expected: Vec<String> = ERRORS
        .iter()
        .map(|row| {
            let (code, retryable) = (row.code as u32, if row.retryable { "yes" } else { "no" });
            let statuses = format!("{} | {} | {}", row.grpc, row.http, row.exit);
            format!("| {code} | {} | {statuses} | {retryable} | {} |", row.name, row.advice)
        })
        .collect();
    check_generated(ERRORS_PATH, |page| rows(page, "Errors"), &expected.join("\n"));

    // The same test checks both tables, because two tests would race to rewrite the page.
    let mut groups: BTreeMap<(bool, &str), Vec<String>> = BTreeMap::new();
    for (code, field, _, rule) in retry_rules() {
        let name = if field.is_empty() { code.to_string() } else { format!("{code} with `{field}`") };
        groups.entry((rule.retry, rule.outcome_name())).or_default().push(name);
    }
    let expected: Vec<String> = groups
        .iter()
        .map(|((retry, outcome), names)| format!("| {retry} | `{outcome}` | {} |", names.join(", ")))
        .collect();
    check_generated(ERRORS_PATH, |page| rows(page, "Retry rules"), &expected.join("\n"));
}

#[test]
fn retry_rules_in_the_tests_of_the_clients_match_the_code() {
    fn indented(text: &str) -> Vec<&str> {
        text.lines().filter(|line| line.starts_with("  ")).collect()
    }
    let mut cases = Vec::new();
    for (code, field, value, rule) in retry_rules() {
        let (retry, outcome) = (rule.retry, rule.outcome_name());
        let detail = if field.is_empty() { String::new() } else { format!(r#","{field}":{value}"#) };
        let error = format!(r#"{{"code":{},"name":"{code}"{detail}}}"#, code as u32);
        cases.push(format!(r#"  {{"error":{error},"retry":{retry},"outcome":"{outcome}"}}"#));
    }
    check_generated("clients/typescript/tests/shared/error_rules.json", indented, &cases.join(",\n"));
}

/// The rule of each code, after its exceptions. An exception names a field of the error, and a JSON value for it.
fn retry_rules() -> Vec<(ErrorCode, &'static str, &'static str, RetryRule)> {
    let mut rules = Vec::new();
    for row in &ERRORS {
        let plain = || v1::Error { code: row.code as u32, ..Default::default() };
        let rule = RetryRule::of_code(row.code);
        for (field, value, error) in [
            ("idempotency_key_reused", "true", v1::Error { idempotency_key_reused: true, ..plain() }),
            ("retry_after_ms", "1", v1::Error { retry_after_ms: 1, ..plain() }),
            ("log_time_ms", "1", v1::Error { log_time_ms: 1, ..plain() }),
        ] {
            if error.retry_rule() != rule {
                rules.push((row.code, field, value, error.retry_rule()));
            }
        }
        rules.push((row.code, "", "", rule));
    }
    rules
}

/// Compares the generated lines of a file, which `select` finds, with `expected`.
fn check_generated(path: &str, select: fn(&str) -> Vec<&str>, expected: &str) {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path);
    let mut text = std::fs::read_to_string(&file).expect("the file is there");
    if std::env::var_os("KRITA_BLESS").is_some() {
        text = text.replace(&select(&text).join("\n"), expected);
        std::fs::write(&file, &text).expect("the file is writable");
    }
    assert_eq!(select(&text).join("\n"), expected, "KRITA_BLESS=1 rewrites {path}");
}

#[test]
fn documented_settings_match_the_code() {
    let expected: Vec<String> = SETTINGS
        .iter()
        .map(|row| format!("`{}` {} {} {} {}", row.name, row.number, row.default, row.least, row.most))
        .collect();
    let documented: Vec<String> =
        table(CLUSTER_SETTINGS, "Settings").iter().map(|row| row[..5].join(" ").replace(',', "")).collect();
    assert_eq!(documented, expected);
}

#[test]
fn documented_limits_match_the_code() {
    let expected = [
        ("KEY_BYTES_MAX", routing::KEY_BYTES_MAX),
        ("VALUE_BYTES_MAX", routing::VALUE_BYTES_MAX),
        ("ENTRY_BYTES_MAX", routing::ENTRY_BYTES_MAX),
        ("BATCH_OPERATIONS_MAX", routing::BATCH_OPERATIONS_MAX),
        ("BATCH_PARTS_MAX", routing::BATCH_PARTS_MAX),
        ("TRANSACTION_BYTES_MAX", routing::TRANSACTION_BYTES_MAX),
        ("TRANSACTION_RANGES_MAX", routing::TRANSACTION_RANGES_MAX),
        ("TRANSACTION_RANGE_KEYS_MAX", routing::TRANSACTION_RANGE_KEYS_MAX),
        ("SCAN_ITEMS_MAX", routing::SCAN_ITEMS_MAX),
        ("SCAN_ITEMS_DEFAULT", routing::SCAN_ITEMS_DEFAULT),
        ("PAGE_BYTES_MAX", routing::PAGE_BYTES_MAX),
        ("SHARDS_MAX", routing::SHARDS_MAX as usize),
        ("NAME_BYTES_MAX", routing::NAME_BYTES_MAX),
        ("TIMEOUT_MS_MAX", routing::TIMEOUT_MS_MAX as usize),
        ("BODY_BYTES_MAX", frame::BODY_BYTES_MAX),
        ("HELLO_BODY_BYTES_MAX", frame::HELLO_BODY_BYTES_MAX),
    ];
    let documented: Vec<_> =
        table(LIMITS, "Requests").into_iter().map(|row| (row[0].clone(), row[1].replace(',', ""))).collect();
    let expected: Vec<_> =
        expected.into_iter().map(|(name, value)| (name.to_owned(), value.to_string())).collect();
    assert_eq!(documented, expected);
}

/// The hex blocks of the document, in order.
fn golden_frames() -> Vec<Vec<u8>> {
    let blocks = PROTOCOL.split("```hex\n").skip(1).map(|block| block.split("```").next().unwrap());
    blocks
        .map(|block| {
            let words = block.lines().flat_map(|line| line.split('#').next().unwrap().split_whitespace());
            words.map(|byte| u8::from_str_radix(byte, 16).unwrap()).collect()
        })
        .collect()
}

fn check<M: frame::FrameMessage + PartialEq + std::fmt::Debug>(bytes: &[u8], correlation: u64, expected: &M) {
    let mut reader = FrameReader::new(frame::BODY_BYTES_MAX);
    reader.feed(bytes);
    let frame = reader.next_frame().unwrap().expect("the frame is complete");
    assert_eq!(reader.pending_bytes(), 0);
    assert_eq!((frame.correlation, &frame.decode::<M>().unwrap()), (correlation, expected));
    let mut encoded = bytes::BytesMut::new();
    frame::encode(&mut encoded, frame.flags, correlation, expected).unwrap();
    assert_eq!(encoded, bytes);
}

#[test]
fn documented_example_frames_round_trip() {
    let frames = golden_frames();
    assert_eq!(frames.len(), 4);
    let hello = v1::Hello {
        protocol_version: 1,
        cluster_name: "mycluster".into(),
        token: "secret".into(),
        wanted_core_plus_one: 2,
        client_level: 3,
        ..Default::default()
    };
    check(&frames[0], 1, &hello);
    let request_id = v1::RequestId {
        session: 0x1122_3344_5566_7788,
        sequence: 1,
        lowest_unacknowledged: 1,
        ..Default::default()
    };
    let put = v1::Put {
        key: "colour".into(),
        value: "blue".into(),
        request_id: Some(request_id),
        ..Default::default()
    };
    check(&frames[1], 2, &put);
    let served_by = v1::ServedBy { shard: 17, node_number: 2, core: 1, epoch: 1, shard_number: 0 };
    check(
        &frames[2],
        2,
        &v1::WriteReply { version: 300, existed: false, served_by: Some(served_by), trace: Vec::new() },
    );
    let error = v1::Error { code: 6, message: "node 3 leads shard 17".into(), ..Default::default() };
    check(&frames[3], 3, &error);
}
