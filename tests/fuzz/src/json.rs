//! Fuzzes filters, index terms, projections, aggregates and patches with arbitrary text and values.

use krita_json::{
    Aggregation, Aggregator, Filter, Groups, Increments, IndexFields, PatchError, Path, Projection, Term,
    TermKind, is_json, merge_patch, term_of,
};
use krita_proto::v1;
use prost::Message as _;

/// The fields that the examples use.
const FIELDS: &str = "a, b, b.c, t";

/// The fields of indexes with instant terms.
const INDEXES: [&str; 4] = ["t", "a, t", "b.d[]", "b.d[].e, t"];

/// Runs an input that consists of a filter, a patch, increments or fields, a zero byte, and a value.
pub fn json(input: &[u8]) {
    let mut parts = input.splitn(2, |byte| *byte == 0);
    let (request, value) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
    let paths = Path::parse_list(FIELDS).expect("valid paths");
    if let Ok(text) = str::from_utf8(request) {
        match Filter::parse(text) {
            Ok(filter) => check_filter(&filter, &paths, value),
            Err(error) => {
                assert!(error.column().is_none_or(|column| column <= text.chars().count() + 1));
                error.annotate(text);
            }
        }
        if let Ok(path) = Path::parse(text) {
            assert_eq!(Path::parse(&path.to_string()), Ok(path));
        }
        if let Ok(Ok(result)) = Increments::parse(text).map(|increments| increments.apply(value.to_vec())) {
            assert!(is_json(&result));
        }
        if let Ok(fields) = Path::parse_list(text) {
            check_aggregate(&fields, value);
        }
    }
    if let Ok(Ok(filter)) = v1::Filter::decode(request).map(|wire| Filter::from_wire(&wire)) {
        check_filter(&filter, &paths, value);
    }
    match merge_patch(Some(value), request) {
        Ok(result) => assert!(is_json(value) && is_json(request) && is_json(&result)),
        Err(PatchError::NotJson) => assert!(!is_json(value)),
        Err(PatchError::InvalidPatch(_)) => {}
    }
    let projection = Projection::new(paths).expect("few fields");
    let projected = projection.apply(value);
    // Only an object that is long enough, and starts with its brace, is scanned with vector instructions.
    let (scalar, vector) = ([b" ", value].concat(), [value, &[b' '; 256]].concat());
    assert!(!value.starts_with(b"{") || projection.apply(&scalar) == projection.apply(&vector));
    assert_eq!(projected.is_some_and(|projected| is_json(&projected)), is_json(value));
}

/// Example inputs: filters in both forms and other requests, each with a value.
pub fn json_examples() -> Vec<Vec<u8>> {
    let value = r#"{"t": "2026-02-28T23:30:00.50-01:00",
        "a": 1, "b": {"c": "\u00e9\ud800x", "d": [null, {"e": true}]}, "\u0061": -12.50e+1}"#;
    let filter = concat!(
        r#"(a >= -125 and a < 1e3 or a in (null, "x", true)) "#,
        r#"and not exists b."c.d" and b.c starts_with "\u00e9""#
    );
    let wire = Filter::parse("not a = 1 or b.c != true").expect("a valid filter").to_wire().encode_to_vec();
    let requests = [
        filter.as_bytes(),
        br#"b.c > "a" and a not in (0.5)"#,
        br#"{"a": null, "b": {"c": {"x": 1.0}}}"#,
        br#"b.d contains null and b.d[].e = true and t >= time "2026-03-01 00:00:00Z""#,
        br#"a = -125 and t starts_with "2026-02""#,
        &wire,
        b"a=0.5,at_least=-1e3,b.n=1",
        b"a, t, b.c",
        b"b.d[], b.d[].e, a",
    ];
    requests.map(|request| [request, b"\0", value.as_bytes()].concat()).to_vec()
}

/// Groups by the first field and measures all. A partial result must survive its merge.
fn check_aggregate(fields: &[Path], value: &[u8]) {
    let measure = |all: Aggregation, it: &Path| all.average(it.clone()).min(it.clone()).max(it.clone());
    let aggregation = fields.iter().fold(Aggregation::default().group_by(fields[0].clone()), measure);
    if aggregation.validate().is_err() {
        return;
    }
    let (mut aggregator, mut merged) = (Aggregator::new(&aggregation, None), Groups::new(&aggregation));
    if aggregator.add(value).and_then(|_| aggregator.add(value)).is_ok() {
        merged.merge(&aggregator.groups().to_partial()).expect("a partial result is within the limits");
        assert_eq!(merged.finish(), aggregator.groups().clone().finish());
    }
}

fn check_filter(filter: &Filter, paths: &[Path], value: &[u8]) {
    assert_eq!(Filter::parse(&filter.to_string()).as_ref(), Ok(filter));
    assert_eq!(Filter::from_wire(&filter.to_wire()).as_ref(), Ok(filter));
    let matches = filter.matches(value);
    assert_eq!(matches || (!filter.clone()).matches(value), is_json(value));
    assert!(!matches || filter.type_mismatches(value).is_empty());
    for fields in INDEXES {
        let paths = Path::parse_list(fields).expect("valid paths");
        let index = IndexFields::new(TermKind::Instant, paths).expect("valid fields");
        let terms = index.terms(value);
        assert!(terms.iter().all(|term| index.split(term).is_some_and(|(_, rest)| rest.is_empty())));
        if let Some(access) = index.access(Some(filter), None).filter(|_| matches) {
            assert!(access.first_term(&terms).is_some(), "an index on {fields} misses a match");
        }
    }
    for path in paths {
        let term = term_of(value, path).map(Term::into_bytes);
        assert!(term.as_ref().is_none_or(|term| Term::split(term) == Some((term, &[]))));
        if let Some(ranges) = filter.term_ranges(path).filter(|_| matches) {
            assert!(
                term.is_some_and(|term| ranges.iter().any(|range| range.contains(&term))),
                "an index misses a match"
            );
        }
    }
}
