//! What makes two field values the same for a unique index.
//!
//! **This is a disk format**: a unique index stores hashes of these identities. Unlike a term, an identity is never
//! truncated, and it has no meaningful order.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use crate::document::visit_matches;
use crate::scalar::Value;
use crate::{Path, time};

/// The most distinct values that one JSON value may have in one unique index.
pub const UNIQUE_VALUES_MAX: usize = 1000;

/// The distinct identities of one field. Two scalars have the same identity if they are the same boolean, equal
/// numbers, equal strings, or times of the same instant. Null, arrays and objects have none.
pub type Identities = BTreeSet<Vec<u8>>;

/// Returns the identities of the field `path`, whose stem has this JSON text. Stops once there are more than
/// [`UNIQUE_VALUES_MAX`].
pub(crate) fn identities(path: &Path, stem: &str) -> Identities {
    let mut found = Identities::new();
    if !path.has_elements() {
        found.extend(identity(stem));
        return found;
    }
    visit_matches(stem, path, &mut |text| {
        found.extend(identity(text));
        found.len() > UNIQUE_VALUES_MAX
    });
    found
}

fn identity(text: &str) -> Option<Vec<u8>> {
    Some(match Value::of_field(text)? {
        Value::Null => return None,
        Value::Boolean(boolean) => vec![b'b', boolean.into()],
        // Such a number has lost its digits, so only its spelling can tell it from another.
        Value::Number(number) if matches!(number.exponent(), i32::MIN | i32::MAX) => {
            [&b"x"[..], text.as_bytes()].concat()
        }
        Value::Number(number) => {
            let sign = match number.sign() {
                Ordering::Less => b'-',
                Ordering::Equal => b'0',
                Ordering::Greater => b'+',
            };
            [sign].into_iter().chain(number.exponent().to_be_bytes()).chain(number.digits()).collect()
        }
        Value::String(string) => match time::canonical(&string) {
            Some(instant) => [&b"t"[..], &instant[..]].concat(),
            None => [&b"s"[..], &string[..]].concat(),
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{IndexFields, TermKind};

    fn of(fields: &[&str], value: &str) -> Vec<Identities> {
        let paths = fields.iter().map(|field| Path::parse(field).unwrap()).collect();
        IndexFields::new(TermKind::Instant, paths).unwrap().identities(value.as_bytes())
    }

    #[test]
    fn identity_ignores_the_spelling_but_no_part_of_the_value() {
        let long = "a".repeat(1000);
        let (first, second) = (format!("\"{long}1\""), format!("\"{long}2\""));
        for (one, other, is_same) in [
            ("1", "1.0", true),
            ("100", "1e2", true),
            ("0", "-0.0", true),
            (r#""A""#, r#""\u0041""#, true),
            (r#""2026-01-01T12:00:00Z""#, r#""2026-01-01T13:00:00.000+01:00""#, true),
            ("1", "-1", false),
            ("1", "10", false),
            ("1", r#""1""#, false),
            ("1e9999999999", "2e9999999999", false),
            (r#""a""#, r#""A""#, false),
            (first.as_str(), second.as_str(), false),
        ] {
            assert_eq!(identity(one) == identity(other), is_same, "{one} and {other}");
        }
    }

    #[test]
    fn identities_keep_their_stored_encoding() {
        assert_eq!(identity("true").unwrap(), b"b\x01");
        assert_eq!(identity("-12.50").unwrap(), b"-\0\0\0\x01\x01\x02\x05");
        assert_eq!(identity(r#""ab""#).unwrap(), b"sab");
        assert_eq!(identity(r#""2026-01-01T12:00:00Z""#).unwrap(), b"t2026-01-01T12:00:00+00:00");
    }

    #[test]
    fn value_has_no_identities_unless_every_field_is_a_scalar_other_than_null() {
        for value in [r#"{"a": 1}"#, r#"{"a": 1, "b": null}"#, r#"{"a": [1], "b": 2}"#, "text"] {
            assert!(of(&["a", "b"], value).is_empty(), "{value}");
        }
        let found = of(&["a", "b[]"], r#"{"a": 1, "b": [2, 2.0, null, 3]}"#);
        assert_eq!(found.iter().map(BTreeSet::len).collect::<Vec<_>>(), [1, 2]);
    }
}
