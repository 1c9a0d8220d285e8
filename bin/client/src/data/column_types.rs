//! The types of a table's columns, for rows that `import` stores as JSON objects: the flags that declare them, and the
//! conversion of a cell. A number keeps its digits, so `1.10` stays `1.10`. [`super::inference`] finds types in a file.

use std::fmt;
use std::str::FromStr;

use clap::ValueEnum;
use krita_proto::ordering::SortCold as _;
use kritaclient::Scalar;
use serde_json::Value;

use super::amount::Amount;
use super::postgres;
use super::warnings::listed;
use crate::output::shown;

/// The most characters of a cell that a message repeats.
const EXCERPT_CHARACTERS_MAX: usize = 40;

/// The types of amounts, with their decimal separators.
pub(super) const AMOUNT_TYPES: [(ColumnType, char); 2] =
    [(ColumnType::Amount, '.'), (ColumnType::AmountComma, ',')];

/// The flags that give columns a type. Without them, every cell is a string.
#[derive(clap::Args, Clone, Default, PartialEq, Eq, Debug)]
pub struct ColumnTypes {
    /// Store a table's column as string, number, number-comma (such as 9,5), amount (such as $1,234.50), amount-comma,
    /// boolean, time, time-utc (without an offset), json, or PostgreSQL's array, number-array or boolean-array. Can be
    /// repeated.
    #[arg(long = "type", value_name = "NAME=TYPE")]
    pub declared: Vec<Declaration>,
    /// Store a table's column as numbers, booleans or times if all of its cells are. --type takes precedence.
    #[arg(long)]
    pub infer_types: bool,
    /// Store cells with this text, such as NA, as null. Can be repeated.
    #[arg(long = "null", value_name = "TEXT", allow_hyphen_values = true)]
    pub null_texts: Vec<String>,
}

/// A column and its type: `NAME=TYPE`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Declaration {
    pub(super) column: String,
    pub(super) column_type: ColumnType,
}

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ColumnType {
    String,
    Number,
    /// A number with a decimal comma.
    NumberComma,
    /// A number that may have a currency and grouped digits.
    Amount,
    AmountComma,
    Boolean,
    /// A time with an offset, which is stored in RFC 3339 form.
    Time,
    /// A time in UTC that has no offset.
    TimeUtc,
    Json,
    /// An array of strings in PostgreSQL's syntax.
    Array,
    NumberArray,
    BooleanArray,
}

impl ColumnTypes {
    /// Whether the user gave any of the flags.
    pub(super) fn are_given(&self) -> bool {
        *self != Self::default()
    }

    /// Replaces each declared name with the name in the header row, which may differ in case, and sorts the
    /// declarations for [`Self::json_of`].
    pub(super) fn resolve(&mut self, header: &[String]) -> Result<(), String> {
        for Declaration { column, .. } in &mut self.declared {
            let Some(name) = header_name(header, column) else {
                let names = listed(header.iter().map(String::as_str).filter(|name| !name.is_empty()));
                return Err(format!(
                    "--type names the column \"{column}\", but the header row has only {names}"
                ));
            };
            name.clone_into(column);
        }
        self.declared.sort_cold_by(|a, b| a.column.cmp(&b.column));
        self.declared.dedup();
        match self.declared.windows(2).find(|pair| pair[0].column == pair[1].column) {
            Some(pair) => {
                Err(format!("--type gives the column \"{}\" two types: remove one", pair[0].column))
            }
            None => Ok(()),
        }
    }

    /// Whether `--null` names this cell.
    pub(super) fn is_null(&self, cell: &str) -> bool {
        self.null_texts.iter().any(|text| text == cell.trim())
    }

    fn type_of(&self, column: &str) -> ColumnType {
        let position = self.declared.binary_search_by(|known| known.column.as_str().cmp(column));
        position.map_or(ColumnType::String, |at| self.declared[at].column_type)
    }

    /// The currency that [`Self::json_of`] drops from a cell.
    pub(super) fn currency_of<'c>(&self, column: &str, cell: &'c str) -> Option<&'c str> {
        let (_, point) = AMOUNT_TYPES.into_iter().find(|(amount, _)| *amount == self.type_of(column))?;
        Some(Amount::parse(cell, point)?.currency)
            .filter(|currency| !currency.is_empty() && !self.is_null(cell))
    }

    /// Converts a cell to JSON text. An empty cell is null, unless its column holds strings.
    pub(super) fn json_of(&self, column: &str, cell: &str) -> Result<String, String> {
        let column_type = self.type_of(column);
        let text = cell.trim();
        if self.is_null(cell) || (text.is_empty() && column_type != ColumnType::String) {
            return Ok("null".to_owned());
        }
        let (json, expected) = match column_type {
            ColumnType::String => return Ok(Value::from(cell).to_string()),
            ColumnType::Number => (
                number(text, '.'),
                "a number such as 1234.5; for decimal commas, use the type number-comma, and for a currency or \
                 thousands separators, amount or amount-comma",
            ),
            ColumnType::NumberComma => (
                number(text, ','),
                "a number such as 1234,5; for a currency or thousands separators, use the type amount-comma",
            ),
            ColumnType::Amount => (
                amount(text, '.'),
                "an amount such as $1,234.50; for decimal commas, use the type amount-comma",
            ),
            ColumnType::AmountComma => (amount(text, ','), "an amount such as 1.234,50 €"),
            ColumnType::Boolean => (boolean(text), "true, false, t, f, yes, no, 1 or 0"),
            ColumnType::Time => (
                time(text),
                "a time with an offset, such as 2026-01-31T12:00:00Z; for UTC without an offset, use \
                 the type time-utc",
            ),
            ColumnType::TimeUtc => {
                (time(&format!("{text}+00")), "a time without an offset, such as 2026-01-31 12:00:00")
            }
            ColumnType::Array => {
                (postgres::array(text, |it| Some(Value::from(it).to_string())), "an array such as {a,b}")
            }
            ColumnType::NumberArray => {
                (postgres::array(text, |it| number(it, '.')), "an array such as {1,2.5}")
            }
            ColumnType::BooleanArray => (postgres::array(text, boolean), "an array such as {t,f}"),
            ColumnType::Json => {
                (kritaclient::json::is_json(text.as_bytes()).then(|| text.to_owned()), "JSON")
            }
        };
        json.ok_or_else(|| {
            format!(
                "the column \"{column}\" has \"{}\", but must have {expected}; if the cell means \"no value\", name \
                 its text with --null",
                excerpt(text)
            )
        })
    }
}

impl FromStr for Declaration {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parsed = text.rsplit_once('=').and_then(|(column, name)| {
            let column_type = ColumnType::from_str(name.trim(), true).ok()?;
            Some(Self { column: column.trim().to_owned(), column_type })
        });
        parsed.filter(|parsed| !parsed.column.is_empty()).ok_or_else(|| {
            "write NAME=TYPE, such as price=number; the types are string, number, number-comma, amount, \
             amount-comma, boolean, time, time-utc, json, array, number-array and boolean-array"
                .to_owned()
        })
    }
}

impl fmt::Display for Declaration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.column_type.to_possible_value().expect("no type is hidden");
        write!(f, "{}={}", self.column, name.get_name())
    }
}

/// Finds a column in the header row. An exact match is preferred to one that differs in case.
pub(super) fn header_name<'h>(header: &'h [String], wanted: &str) -> Option<&'h String> {
    let exact = header.iter().find(|name| *name == wanted);
    exact.or_else(|| header.iter().find(|name| name.eq_ignore_ascii_case(wanted)))
}

/// The start of a cell, for a message.
pub(super) fn excerpt(cell: &str) -> String {
    let start: String = cell.chars().take(EXCERPT_CHARACTERS_MAX).collect();
    let more = if start.len() < cell.len() { "..." } else { "" };
    format!("{}{more}", shown(start.as_bytes()))
}

/// Converts a number to JSON syntax. It drops only what JSON forbids: a plus sign, leading zeros and a final `point`.
fn number(text: &str, point: char) -> Option<String> {
    let (sign, text) = match text.strip_prefix(['-', '\u{2212}']) {
        Some(rest) => ("-", rest),
        None => ("", text.strip_prefix('+').unwrap_or(text)),
    };
    let (mantissa, exponent) = text.split_at(text.find(['e', 'E']).unwrap_or(text.len()));
    let (whole, fraction) = mantissa.split_once(point).unwrap_or((mantissa, ""));
    let digits = [whole, fraction].concat();
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let whole = Some(whole.trim_start_matches('0')).filter(|rest| !rest.is_empty()).unwrap_or("0");
    let point = if fraction.is_empty() { "" } else { "." };
    let json = format!("{sign}{whole}{point}{fraction}{exponent}");
    kritaclient::json::is_json(json.as_bytes()).then_some(json)
}

/// Converts a number that may have a currency and grouped digits.
pub(super) fn amount(text: &str, point: char) -> Option<String> {
    number(text, point).or_else(|| number(&Amount::parse(text, point)?.plain, '.'))
}

fn time(text: &str) -> Option<String> {
    let time = converted_time(text).or_else(|| Scalar::time(text).ok().map(|_| text.to_owned()))?;
    Some(Value::from(time).to_string())
}

/// Converts a time that is not in RFC 3339 form, but has an offset such as `+01`, `-0400`, `UTC`, `GMT+1` or
/// `-0400 EDT`. Other names of zones are ambiguous.
pub(super) fn converted_time(text: &str) -> Option<String> {
    const UP_TO_MINUTES: usize = "2026-01-31 12:00".len();
    let rest = text.get(UP_TO_MINUTES..).filter(|_| Scalar::time(text).is_err())?;
    let length = rest.find(|c: char| !c.is_ascii_digit() && c != ':' && c != '.')?;
    let (seconds, zone) = (if length == 0 { ":00" } else { &rest[..length] }, rest[length..].trim_start());
    let offset = ["UTC", "GMT", "Z"].into_iter().find_map(|name| zone.strip_prefix(name)).unwrap_or(zone);
    let offset = if offset.is_empty() { "+00" } else { offset.trim_start() };
    let is_name = |name: &str| name.chars().all(|c| c.is_ascii_alphabetic() || "() ".contains(c));
    let offset =
        offset.split_once(' ').filter(|(_, name)| is_name(name)).map_or(offset, |(offset, _)| offset);
    let (sign, digits) = offset.split_at_checked(1)?;
    let (hours, minutes) = match digits.len() {
        1 | 2 => (digits, "00"),
        _ => digits.split_once(':').or_else(|| digits.split_at_checked(2))?,
    };
    let time = format!("{}{seconds}{sign}{hours:0>2}:{minutes}", text[..UP_TO_MINUTES].replacen(' ', "T", 1));
    (["+", "-"].contains(&sign) && !hours.is_empty() && Scalar::time(&time).is_ok()).then_some(time)
}

fn boolean(text: &str) -> Option<String> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "t" | "yes" | "1" => Some("true".to_owned()),
        "false" | "f" | "no" | "0" => Some("false".to_owned()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn declared(declarations: &[&str]) -> Result<ColumnTypes, String> {
        let declared = declarations.iter().map(|text| text.parse()).collect::<Result<_, String>>()?;
        let mut types = ColumnTypes { declared, infer_types: false, null_texts: vec!["NA".to_owned()] };
        types.resolve(&["b".to_owned(), "A".to_owned(), "x=y".to_owned()])?;
        Ok(types)
    }

    #[test]
    fn cells_are_converted_without_losing_digits() {
        for (column_type, cell, json) in [
            ("number", "1.10", "1.10"),
            ("number", " +007 ", "7"),
            ("number", "-.5", "-0.5"),
            ("number", "5.", "5"),
            ("number", "1.5E-07", "1.5E-07"),
            ("number", "12345678901234567890123", "12345678901234567890123"),
            ("number", " ", "null"),
            ("number", "NA", "null"),
            ("number-comma", "\u{2212}9,50", "-9.50"),
            ("boolean", "TRUE", "true"),
            ("boolean", "0", "false"),
            ("time", "2026-01-31 12:00:00+01:00", "\"2026-01-31 12:00:00+01:00\""),
            ("time", "2026-11-01 01:30:00 -0400", "\"2026-11-01T01:30:00-04:00\""),
            ("time", "2026-11-01 01:30:00.5+0530", "\"2026-11-01T01:30:00.5+05:30\""),
            ("time", "2026-11-01 01:30:00 UTC", "\"2026-11-01T01:30:00+00:00\""),
            ("time", "2026-11-01 01:30 GMT+1", "\"2026-11-01T01:30:00+01:00\""),
            ("time", "2026-11-01 01:30:00 -04:00 EDT", "\"2026-11-01T01:30:00-04:00\""),
            ("json", "[\"gift\", 1.0]", "[\"gift\", 1.0]"),
            ("string", " 00501", "\" 00501\""),
            ("string", "", "\"\""),
        ] {
            let types = declared(&["b=json", &format!("a={column_type}")]).unwrap();
            assert_eq!(types.json_of("A", cell).as_deref(), Ok(json), "{column_type} {cell}");
        }
    }

    #[test]
    fn cells_of_another_type_are_rejected() {
        for (column_type, cells) in [
            ("number", &["9,5", "1,234.5", "1 000", "$5", "5%", "NaN", "-", ".", "1e", "--1", "1.2.3"][..]),
            ("number-comma", &["1.234", "1.234,5"]),
            ("boolean", &["2"]),
            (
                "time",
                &["2026-01-31", "2026-01-31T12:00:00", "2026-01-31 12:00:00 CST", "2026-01-31 12:00:00+130"],
            ),
            ("json", &["gift"]),
        ] {
            let types = declared(&[&format!("b={column_type}")]).unwrap();
            for cell in cells {
                let error = types.json_of("b", cell).unwrap_err();
                assert!(error.starts_with(&format!("the column \"b\" has \"{cell}\"")), "{error}");
            }
        }
    }

    #[test]
    fn mistakes_in_declarations_are_rejected() {
        assert_eq!(declared(&["x=y=Number-Comma"]).unwrap().declared[0].to_string(), "x=y=number-comma");
        for (declarations, reason) in [
            (&["c=number"][..], "the header row has only b, A, x=y"),
            (&["a=number", "A=string"], "two types"),
            (&["a=float"], "the types are"),
            (&["a"], "NAME=TYPE"),
        ] {
            let error = declared(declarations).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }
}
