//! Times: their instant terms, and comparisons with time constants.

use std::time::{Duration, UNIX_EPOCH};

use krita_json::{Field, Scalar, order_term, term_of};
use proptest::prelude::*;

use crate::generate::{config, time};
use crate::{filter, golden, path};

fn document(text: &str) -> Vec<u8> {
    format!(r#"{{"a":"{text}"}}"#).into_bytes()
}

#[test]
fn instant_terms_match_golden_file() {
    golden::check("instant_terms.txt", |text| {
        let term = order_term(&document(text), &path("a")).unwrap();
        if Some(&term) == term_of(&document(text), &path("a")).as_ref() {
            return "the text term".to_owned();
        }
        let [7, spelling @ .., 0] = term.as_bytes() else { panic!("not a string term") };
        spelling.iter().map(|byte| char::from(byte - 1)).collect()
    });
}

#[test]
fn only_time_constants_compare_by_instant() {
    for (text, stored, matches) in [
        (r#"a >= time "2026-01-01T12:30:00+01:00""#, "2026-01-01T12:00:00Z", true),
        (r#"a >= "2026-01-01T12:30:00+01:00""#, "2026-01-01T12:00:00Z", false),
        (r#"a = "2026-01-01T12:00:00+00:00""#, "2026-01-01T12:00:00Z", false),
        (r#"a in ("x", time "2026-01-01 13:00:00.0+01:00")"#, "2026-01-01T12:00:00Z", true),
        (r#"a in ("2026-01-01T12:00:00+00:00", time "2000-01-01T00:00:00Z")"#, "2026-01-01T12:00:00Z", false),
        (
            r#"a > time "2016-12-31T23:59:59.9Z" and a < time "2017-01-01T00:00:00Z""#,
            "2016-12-31T23:59:60Z",
            true,
        ),
        (r#"a > time "2000-01-01T00:00:00Z""#, "2026-01-01T12:00:00", false),
        (r#"a != time "2000-01-01T00:00:00Z""#, "soon", true),
    ] {
        assert_eq!(filter(text).matches(&document(stored)), matches, "{text}");
    }
}

#[test]
fn system_times_become_time_constants() {
    let text = |time| Scalar::from(time).to_string();
    assert_eq!(
        text(UNIX_EPOCH + Duration::new(1_709_251_199, 500)),
        r#"time "2024-02-29T23:59:59.000000500Z""#
    );
    assert_eq!(text(UNIX_EPOCH - Duration::from_millis(1)), r#"time "1969-12-31T23:59:59.999000000Z""#);
    let year_10000 = UNIX_EPOCH + Duration::from_secs(253_402_300_800);
    assert!(Field::new("a").at_most(year_10000).validate().is_err());
    assert!(Field::new("a").at_most(year_10000 - Duration::from_secs(1)).validate().is_ok());
}

proptest! {
    #![proptest_config(config(2000))]

    #[test]
    fn times_sort_and_compare_by_instant((a, a_text) in time(), (b, b_text) in time()) {
        let term = |text| order_term(&document(text), &path("a"));
        prop_assert_eq!(term(&a_text).cmp(&term(&b_text)), a.cmp(&b));
        prop_assert_eq!(Field::new("a").less_than(Scalar::time(&b_text)?).matches(&document(&a_text)), a < b);
    }
}
