//! Schema transforms for the rules that span several fields of a request, which a Rust type cannot express. `encoding`
//! and `condition` enforce these rules. A field that is null counts as omitted.
//!
//! The rules use the keyword `not`, which code generators ignore. They would misread `allOf` as inheritance.

use krita_proto::routing::KEY_BYTES_MAX;
use schemars::Schema;
use serde_json::{Value, json};

/// Exactly one of `key` and `key_base64` is set, and the key has a valid length.
pub(super) fn key(schema: &mut Schema) {
    exactly_one(schema, "key");
    // Schema lengths count characters, not bytes. So a key with multi-byte characters can pass this limit and still be
    // too long.
    for (name, min, max) in [("key", 1, KEY_BYTES_MAX), ("key_base64", 4, KEY_BYTES_MAX.div_ceil(3) * 4)] {
        let field = &mut schema.ensure_object()["properties"][name];
        field["minLength"] = min.into();
        field["maxLength"] = max.into();
    }
}

/// Exactly one of `to` and `to_base64` is set.
pub(super) fn destination(schema: &mut Schema) {
    exactly_one(schema, "to");
}

/// Exactly one of `value` and `value_base64` is set.
pub(super) fn value(schema: &mut Schema) {
    exactly_one(schema, "value");
}

/// Exactly one of `value`, `value_base64` and `json` is set. Without a value, a `json` of null is the value.
pub(super) fn value_or_json(schema: &mut Schema) {
    let has_value = json!({ "anyOf": [is_set("value"), is_set("value_base64")] });
    not_both(schema, is_set("value"), is_set("value_base64"));
    not_both(schema, has_value.clone(), is_not_null("json"));
    forbid(schema, json!({ "not": { "anyOf": [has_value, { "required": ["json"] }] } }));
}

/// A patch has `json` or `increment`, and `if_exists` is its only condition.
pub(super) fn patch(schema: &mut Schema) {
    forbid(schema, json!({ "not": { "anyOf": [{ "required": ["json"] }, is_not_null("increment")] } }));
    let conditions =
        [is_true("if_absent"), is_set("if_version"), is_set("if_value"), is_set("if_value_base64")];
    not_both(schema, is_true("if_exists"), json!({ "anyOf": conditions }));
}

/// At most one condition is set. `if_absent: false` is not a condition.
pub(super) fn condition(schema: &mut Schema) {
    let names = ["if_version", "if_value", "if_value_base64"];
    for [first, second] in [[0, 1], [0, 2], [1, 2]] {
        not_both(schema, is_set(names[first]), is_set(names[second]));
    }
    if schema.pointer("/properties/if_absent").is_some() {
        not_both(schema, is_true("if_absent"), json!({ "anyOf": names.map(is_set) }));
    }
}

/// Each bound of a range is set as text, as base64 or not at all.
pub(super) fn bounds(schema: &mut Schema) {
    not_both(schema, is_set("start"), is_set("start_base64"));
    not_both(schema, is_set("end"), is_set("end_base64"));
}

/// The prefix is set as text, as base64 or not at all.
pub(super) fn prefix(schema: &mut Schema) {
    not_both(schema, is_set("prefix"), is_set("prefix_base64"));
}

/// Exactly one of `prefix` and `prefix_base64` is set.
pub(super) fn required_prefix(schema: &mut Schema) {
    exactly_one(schema, "prefix");
}

/// An index has exactly one of `field` and `fields`.
pub(super) fn index_fields(schema: &mut Schema) {
    let is_set =
        |name: &str| json!({ "required": [name], "properties": { name: { "type": ["string", "array"] } } });
    forbid(schema, json!({ "not": { "oneOf": [is_set("field"), is_set("fields")] } }));
}

/// The coordinator's key is set as text, as base64 or not at all.
pub(super) fn coordinator_key(schema: &mut Schema) {
    not_both(schema, is_set("coordinator_key"), is_set("coordinator_key_base64"));
    not_both(schema, is_set("anchor_key"), is_set("anchor_key_base64"));
}

/// A put has at most one of `ttl` and `keep_ttl`.
pub(super) fn expiry(schema: &mut Schema) {
    not_both(schema, has_ttl(), is_true("keep_ttl"));
}

/// A touch has exactly one of `ttl` and `persist`.
pub(super) fn touch(schema: &mut Schema) {
    forbid(schema, json!({ "not": { "oneOf": [has_ttl(), is_true("persist")] } }));
}

/// A send has at most one of `delay` and `at_ms`.
pub(super) fn schedule(schema: &mut Schema) {
    not_both(schema, is_set("delay"), is_set("at_ms"));
}

/// A reschedule has exactly one of `delay` and `at_ms`.
pub(super) fn reschedule(schema: &mut Schema) {
    forbid(schema, json!({ "not": { "oneOf": [is_set("delay"), is_set("at_ms")] } }));
}

fn has_ttl() -> Value {
    json!({ "required": ["ttl"], "properties": { "ttl": { "type": ["string", "number"] } } })
}

fn is_not_null(name: &str) -> Value {
    json!({ "required": [name], "properties": { name: { "not": { "type": "null" } } } })
}

fn is_true(name: &str) -> Value {
    json!({ "required": [name], "properties": { name: { "const": true } } })
}

fn exactly_one(schema: &mut Schema, name: &str) {
    forbid(schema, json!({ "not": { "oneOf": [is_set(name), is_set(&format!("{name}_base64"))] } }));
}

fn not_both(schema: &mut Schema, first: Value, second: Value) {
    forbid(schema, json!({ "allOf": [first, second] }));
}

fn is_set(name: &str) -> Value {
    json!({ "required": [name], "properties": { name: { "type": ["string", "number"] } } })
}

fn forbid(schema: &mut Schema, violation: Value) {
    let not = schema.ensure_object().entry("not").or_insert_with(|| json!({ "anyOf": [] }));
    not["anyOf"].as_array_mut().expect("anyOf is an array").push(violation);
}
