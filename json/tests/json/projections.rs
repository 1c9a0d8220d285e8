//! Projections.

use krita_json::{Path, Projection, SELECT_FIELDS_MAX};

use crate::path;

const VALUE: &str =
    r#"{"id": 0, "amount": 1.10, "payer": {"name": "Ann", "city": "Z\u00fcrich"}, "id": null}"#;

fn project(fields: &str, value: &str) -> Option<String> {
    let projection = Projection::new(Path::parse_list(fields).unwrap()).unwrap();
    projection.apply(value.as_bytes()).map(|output| String::from_utf8(output).unwrap())
}

#[test]
fn projection_preserves_field_text_nesting_and_selection_order() {
    let expected = r#"{"payer":{"city":"Z\u00fcrich","name":"Ann"},"id":null,"amount":1.10}"#;
    assert_eq!(project("payer.city, id, payer.name, amount, id", VALUE).unwrap(), expected);
}

#[test]
fn selecting_a_field_and_its_child_returns_the_whole_field() {
    let expected = r#"{"payer":{"name": "Ann", "city": "Z\u00fcrich"}}"#;
    assert_eq!(project("payer, payer.name", VALUE).unwrap(), expected);
    assert_eq!(project("payer.name, payer", VALUE).unwrap(), expected);
}

#[test]
fn projection_omits_missing_fields_and_their_empty_parents() {
    assert_eq!(project("missing, payer.age, amount.cents", VALUE).unwrap(), "{}");
    assert_eq!(project("a", "[1]").unwrap(), "{}");
    assert_eq!(project("a", r#"{"a": 1"#), None);
}

#[test]
fn the_number_of_fields_is_limited() {
    assert!(Projection::from_wire(&vec![path("a").to_wire(); SELECT_FIELDS_MAX]).is_ok());
    assert!(Projection::from_wire(&vec![path("a").to_wire(); SELECT_FIELDS_MAX + 1]).is_err());
}
