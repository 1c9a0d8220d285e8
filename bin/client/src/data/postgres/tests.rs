//! Imports the files that a PostgreSQL server has written for `types.sql`.

use serde_json::{Value, json};

use crate::data::source::tests::import;

const TEXT: &str = include_str!("types.tsv");
const CSV: &str = include_str!("types.csv");

#[test]
fn both_formats_keep_every_value() {
    let flags = "--key-column id --infer-types --null NaN --type id=number --type price=amount --type local=time-utc \
                 --type doc=json --type raw=json --type tags=array --type grid=number-array --type flags=boolean-array";
    let (pairs, warnings) = import(TEXT, &format!("{flags} --dialect postgres-text")).unwrap();
    assert_eq!(warnings, "");
    assert_eq!(import(CSV, &format!("{flags} --dialect postgres-csv")).unwrap().0, pairs);
    let first = concat!(
        r#"9223372036854775807={"at":"2026-01-31T13:00:00+01:00","data":"\\x00ff5c","day":"2026-01-31","#,
        r#""doc":{"a": ["x\"\n", 1.10]},"flags":[true,false],"grid":[[1,2],[3,null]],"id":9223372036854775807,"#,
        r#""local":"2026-01-31T12:00:00+00:00","memo":"\"Spring sale","paid":true,"price":-1234.50,"ratio":1e-07,"#,
        "\"raw\":{\"b\":\n\t1},",
        r#""span":"1 mon 2 days 03:04:05","tags":["a b","",null,"NULL","q\"\\,{}","ü"],"#,
        r#""total":12345678901234567890.10,"uuid":"a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11"}"#,
    );
    assert_eq!(pairs[0], first);
    let rows: Vec<Value> = pairs[1..].iter().map(|pair| serde_json::from_str(&pair[2..]).unwrap()).collect();
    let memos: Value = rows.iter().map(|row| row.get("memo").unwrap().clone()).collect();
    let escapes = "a\tb\r\n\\.\n\u{8}\u{c}\u{b},;|😀";
    assert_eq!(memos, json!(["monitor 27\"", null, "", "\\N", escapes, " C:\\new ", "\\."]));
    let second = ["at", "paid", "ratio", "tags"].map(|name| rows[0][name].clone());
    assert_eq!(json!(second), json!(["2026-07-01T09:30:00.63175+02:00", false, null, []]));
}

#[test]
fn file_that_reads_differently_as_a_spreadsheet_names_its_dialect() {
    for (file, dialect) in [
        (TEXT, "postgres-text"),
        (CSV, "postgres-csv"),
        ("id\tmemo\n1\t\"Acme\"\n", "postgres-text"),
        ("id\tmemo\n1\t\"Acme\" Ltd\n", "postgres-text"),
    ] {
        let message = import(file, "--key-column id").map_or_else(|error| error, |(_, warnings)| warnings);
        assert!(message.contains(dialect), "{file}: {message}");
    }
    for file in
        ["id\ta\tb\n1\t\"x\ny\"\tz\n", "id\ta\n1\tC:\\Users\n", "id,a\n1,\n", "id,a\n1,\n2,\"x,\"\",y\"\n"]
    {
        assert_eq!(import(file, "--key-column id").unwrap().1, "", "{file}");
    }
}

#[test]
fn nulls_become_strings_only_in_a_named_dialect() {
    let text = "id\tmemo\n1\t\\N\n";
    for (file, dialect) in
        [(text, "--dialect postgres-text"), ("id,memo\n1,\n2,\"\"\n", "--dialect postgres-csv")]
    {
        assert!(import(file, "--key-column id").unwrap_err().contains(dialect), "{file}");
        assert!(import(file, "--key-column id --dialect spreadsheet").is_ok(), "{file}");
    }
    assert_eq!(import(text, "--key-column id --null \\N").unwrap().0, [r#"1={"id":"1","memo":null}"#]);
}

#[test]
fn quotes_merge_whole_rows_only_in_a_named_dialect() {
    let file = "id\tmemo\tsum\n1\t\"sale\t10\n2\tfee\t20\n3\t27\"\t30\n";
    let error = import(file, "--key-column id").unwrap_err();
    for (dialect, rows) in [("--dialect spreadsheet", 1), ("--dialect postgres-text", 3)] {
        assert!(error.contains(dialect), "{error}");
        assert_eq!(import(file, &format!("--key-column id {dialect}")).unwrap().0.len(), rows);
    }
}

#[test]
fn cells_without_an_exact_reading_are_rejected() {
    for (file, flags, reason) in [
        (TEXT, "text --type ratio=number", "line 3: the column \"ratio\" has \"NaN\""),
        (TEXT, "text --type local=time", "time-utc"),
        (TEXT, "text --type doc=array", "must have an array"),
        (CSV, "csv --value-column memo", "line 5: the column \"memo\" is NULL"),
        ("id\ta\n\\N\tx\n", "text", "the column \"id\" is NULL"),
        ("id\ta\n1\t10", "text", "truncated"),
        ("id\ta\n1\t\\q\n", "text", "no escape"),
        ("id,a\n1,\"x\n", "csv", "truncated"),
        ("id,a\n1,\"x\"y\n", "csv", "stray quote"),
        ("id,a\n1\n", "csv", "has 1 fields"),
    ] {
        let error = import(file, &format!("--key-column id --dialect postgres-{flags}")).unwrap_err();
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn spreadsheet_keeps_its_letters_and_times() {
    let file = "id,at,sex,unit\na,2026-01-31 12:00:00+00,f,t\n";
    let (pairs, _) = import(file, "--key-column id --infer-types").unwrap();
    assert_eq!(pairs, [r#"a={"at":"2026-01-31 12:00:00+00","id":"a","sex":"f","unit":"t"}"#]);
}
