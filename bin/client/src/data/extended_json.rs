//! Converts MongoDB's Extended JSON, in its relaxed and canonical forms, to plain JSON.
//!
//! `mongoexport` wraps IDs, times and some numbers in objects such as `{"$oid": ...}`, which filters, indexes and sums
//! cannot use. The conversion works on text, so numbers keep their digits and fields keep their order.

use clap::ValueEnum;
use krita_proto::events::format_time_ms;
use kritaclient::json::{RawJson, deserialize};
use serde_json::Value;

use super::elements::fields;
use crate::output::base64_decoded;

/// MongoDB stores no deeper documents.
const DEPTH_MAX: usize = 200;

const WRAPPERS: [&str; 17] = [
    "$oid",
    "$date",
    "$numberInt",
    "$numberLong",
    "$numberDouble",
    "$numberDecimal",
    "$uuid",
    "$binary",
    "$symbol",
    "$undefined",
    "$timestamp",
    "$regularExpression",
    "$regex",
    "$code",
    "$dbPointer",
    "$minKey",
    "$maxKey",
];

/// What `import` does with the wrappers.
#[derive(ValueEnum, Clone, Copy, Default, PartialEq, Eq, Debug)]
pub enum ExtendedJson {
    /// Convert an object whose key field is wrapped, and reject the wrappers of others.
    #[default]
    Auto,
    /// Convert every object.
    Convert,
    /// Store the wrappers as they are.
    Keep,
}

/// What has happened to the wrappers of a file. Each field has the name of the first such wrapper.
#[derive(Default, Debug)]
pub(super) struct Findings {
    converted: Option<&'static str>,
    /// It has no plain form.
    unsupported: Option<&'static str>,
}

impl Findings {
    /// Returns the text to import instead of `object`, if that differs. `key_name` is the field with its key, and
    /// `value_name` the only one that is stored.
    pub(super) fn apply(
        &mut self,
        mode: ExtendedJson,
        object: &str,
        key_name: &str,
        value_name: Option<&str>,
    ) -> Result<Option<String>, String> {
        if mode == ExtendedJson::Keep || !object.contains("\"$") {
            return Ok(None);
        }
        let members = fields(object)?;
        let wrapper_in = |wanted: Option<&str>| {
            let mut trial = Self::default();
            for (_, value) in
                members.iter().filter(|it| wanted.is_none_or(|name| name.eq_ignore_ascii_case(&it.0)))
            {
                trial.convert(value, 0);
            }
            trial.converted
        };
        if mode == ExtendedJson::Convert || wrapper_in(Some(key_name)).is_some() {
            return Ok(self.convert(object.trim(), 0));
        }
        let Some(name) = wrapper_in(value_name) else { return Ok(None) };
        Err(format!(
            "the object has MongoDB Extended JSON, such as {name}, which filters and sums cannot use: import with \
             --extended-json convert or --extended-json keep"
        ))
    }

    pub(super) fn messages(&self, file: &str) -> impl Iterator<Item = String> {
        let converted = self.converted.map(|name| {
            format!(
                "note: {file}: MongoDB Extended JSON, such as {name}, is converted to plain strings and numbers; to \
                 store it unchanged, use --extended-json keep"
            )
        });
        let unsupported = self.unsupported.map(|name| {
            format!("warning: {file}: some Extended JSON has no plain form and is stored unchanged, such as a {name}")
        });
        [converted, unsupported].into_iter().flatten()
    }

    /// Returns `None` if nothing changes.
    fn convert(&mut self, json: &str, depth: usize) -> Option<String> {
        if depth > DEPTH_MAX || !json.starts_with(['{', '[']) || !json.contains("\"$") {
            return None;
        }
        let children: Vec<&str> = if json.starts_with('[') {
            RawJson::parse(json.as_bytes()).ok()?.elements()?.into_iter().map(RawJson::as_str).collect()
        } else {
            let members = fields(json).ok()?;
            if let Some(name) =
                WRAPPERS.into_iter().find(|name| members.first().is_some_and(|it| it.0 == *name))
            {
                let plain = unwrapped(name, members[0].1).filter(|_| members.len() == 1);
                let finding = if plain.is_some() { &mut self.converted } else { &mut self.unsupported };
                finding.get_or_insert(name);
                return plain;
            }
            members.into_iter().map(|(_, value)| value).collect()
        };
        let (mut text, mut copied) = (String::new(), 0);
        for child in children {
            let Some(plain) = self.convert(child, depth + 1) else { continue };
            // Each child is a slice of `json`.
            let start = child.as_ptr().addr() - json.as_ptr().addr();
            text.extend([&json[copied..start], &plain]);
            copied = start + child.len();
        }
        (copied > 0).then(|| text + &json[copied..])
    }
}

/// The plain JSON for the content of a wrapper.
fn unwrapped(name: &str, json: &str) -> Option<String> {
    match (name, deserialize::<Value>(json.as_bytes()).ok()?) {
        ("$oid" | "$uuid" | "$symbol" | "$date", Value::String(_)) => Some(json.to_owned()),
        ("$numberInt" | "$numberLong" | "$numberDouble" | "$numberDecimal", Value::String(text)) => {
            let is_number =
                text.ends_with(|c: char| c.is_ascii_digit()) && kritaclient::json::is_json(text.as_bytes());
            is_number.then_some(text)
        }
        ("$date", date) => time(date.as_i64().or_else(|| date["$numberLong"].as_str()?.parse().ok())?),
        ("$binary", binary) if matches!(binary["subType"].as_str(), Some("04" | "4")) => {
            let bytes: [u8; 16] = base64_decoded(binary["base64"].as_str()?).ok()?.try_into().ok()?;
            let groups = [0..4, 4..6, 6..8, 8..10, 10..16].map(|range| hex::encode(&bytes[range]));
            Some(format!("\"{}\"", groups.join("-")))
        }
        ("$binary", binary) => binary.get("base64").filter(|text| text.is_string()).map(Value::to_string),
        ("$undefined", Value::Bool(true)) => Some("null".to_owned()),
        _ => None,
    }
}

/// Formats milliseconds since 1970 as a JSON string in RFC 3339 form, which has the years 0 to 9999.
fn time(ms: i64) -> Option<String> {
    // The formatter starts at 1970, but the calendar repeats every 400 years.
    const CYCLE_MS: i64 = 146_097 * 86_400_000;
    let text = format_time_ms(ms.rem_euclid(CYCLE_MS).unsigned_abs()).to_string().replace(".000Z", "Z");
    let (year, rest) = text.split_once('-')?;
    let year = year.parse::<i64>().ok()? + 400 * ms.div_euclid(CYCLE_MS);
    (0..=9999).contains(&year).then(|| format!("\"{year:04}-{rest}\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn import(mode: ExtendedJson, object: &str) -> (Option<String>, String) {
        let mut findings = Findings::default();
        (findings.apply(mode, object, "_id", None).unwrap(), findings.messages("f").collect())
    }

    #[test]
    fn wrappers_become_plain_values_and_other_text_stays() {
        for (wrapper, plain) in [
            (r#"{ "$date" : "2026-01-05T09:00:00Z" }"#, r#""2026-01-05T09:00:00Z""#),
            (r#"{"$date":{"$numberLong":"-1"}}"#, r#""1969-12-31T23:59:59.999Z""#),
            (r#"{"$date":951782400000}"#, r#""2000-02-29T00:00:00Z""#),
            (r#"{"$numberLong":"9007199254740993"}"#, "9007199254740993"),
            (r#"{"$numberDecimal":"12.50"}"#, "12.50"),
            (r#"{"$binary":{"base64":"AP8=","subType":"00"}}"#, r#""AP8=""#),
            (
                r#"{"$binary":{"base64":"c//SZESzTGmQ6OfR38A11A==","subType":"04"}}"#,
                r#""73ffd264-44b3-4c69-90e8-e7d1dfc035d4""#,
            ),
        ] {
            let object = |id, value| format!(r#"{{"z":1.10, "_id":{id},"a":["$5", {{"$ref":{value}}}]}}"#);
            let (text, _) = import(ExtendedJson::Auto, &object(r#"{"$oid":"65a1"}"#, wrapper));
            assert_eq!(text, Some(object(r#""65a1""#, plain)));
        }
    }

    #[test]
    fn wrappers_without_a_plain_form_are_reported() {
        for wrapper in [
            r#"{"$numberDouble":"NaN"}"#,
            r#"{"$minKey":1}"#,
            r#"{"$oid":"a","b":1}"#,
            r#"{"$date":9223372036854775807}"#,
        ] {
            let (text, messages) = import(ExtendedJson::Convert, &format!(r#"{{"a":{wrapper}}}"#));
            assert!(text.is_none() && messages.contains("no plain form"), "{wrapper}");
        }
    }

    #[test]
    fn an_object_with_a_plain_key_is_converted_only_on_request() {
        let object = r#"{"_id":1,"n":{"$numberInt":"2"}}"#;
        let auto = |value_name| Findings::default().apply(ExtendedJson::Auto, object, "_id", value_name);
        for value_name in [None, Some("n")] {
            assert!(auto(value_name).unwrap_err().contains("--extended-json convert"));
        }
        assert_eq!(auto(Some("_id")), Ok(None));
        assert_eq!(import(ExtendedJson::Keep, object), (None, String::new()));
        assert_eq!(import(ExtendedJson::Convert, object).0.unwrap(), r#"{"_id":1,"n":2}"#);
    }
}
