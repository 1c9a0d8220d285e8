//! Converts the supported input formats to the JSON lines that `import` and `batch` read: CSV and TSV tables, JSON
//! arrays, and objects with other field names.
//!
//! One column of a table is the key. The value is another column, or the whole row as a JSON object.

use std::collections::BTreeMap;
use std::io::{self, BufRead};
use std::iter;
use std::rc::Rc;

use krita_proto::ordering::CollectTree as _;
use serde_json::Value;

use super::column_types::{ColumnTypes, header_name};
use super::converted::{ConvertedLine, as_text};
use super::decode::{NOT_UTF8, Text};
use super::dialect::Dialect;
use super::elements::{Elements, fields};
use super::extended_json::ExtendedJson;
use super::key_template;
use super::lines::{
    DEADLINE, Element, Lines, batch_only_error, checked_deadline, is_batch_only, line_with_deadline,
    pair_line,
};
use super::rows::{EXPORT_COLUMNS, Row, Separator, Table};
use super::spaces::Spaces;
use super::warnings::{NAMES_MAX, Warnings, listed};
use crate::output::base64_decoded;

/// How the rows of a file become keys and values.
#[derive(clap::Args, Clone, Default, PartialEq, Eq, Debug)]
pub struct Columns {
    /// Take the key from this column or JSON field [default: key or key_base64].
    #[arg(long, value_name = "NAME", group = "key_source")]
    pub key_column: Option<String>,
    /// Build the key from text, columns and the row number, such as `order/<Name>/<#>`. Braces make a hash tag.
    #[arg(long, value_name = "TEMPLATE", group = "key_source", value_parser = key_template::parse)]
    pub key_template: Option<String>,
    /// Store only this column or JSON field [default: value or value_base64, else the whole row].
    #[arg(long, value_name = "NAME")]
    pub value_column: Option<String>,
    /// Store each row as a JSON object with all its columns, even if one of them is named "value".
    #[arg(long, conflicts_with = "value_column")]
    pub whole_row: bool,
    /// Prepend this text to every key.
    #[arg(long, value_name = "PREFIX", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub key_prefix: Option<String>,
    /// Keep the last row when rows have the same key, instead of rejecting the input.
    #[arg(long)]
    pub last_wins: bool,
    /// Import a row that is labelled "Total" or similar, instead of rejecting the table.
    #[arg(long)]
    pub keep_totals: bool,
    /// Leave out the keys of queues, which only a restore can copy, instead of rejecting the input.
    #[arg(long)]
    pub skip_queues: bool,
    /// Choose how to read the quotes, escapes and nulls of a table.
    #[arg(long, value_enum, default_value_t = Dialect::Auto)]
    pub dialect: Dialect,
    /// Split the rows of a table at this character [default: the only one in the header row].
    #[arg(long, value_enum)]
    pub separator: Option<Separator>,
    /// Choose what to do with unquoted spaces around the fields of a table.
    #[arg(long, value_enum, default_value_t = Spaces::Auto)]
    pub spaces: Spaces,
    /// Choose what to do with MongoDB's Extended JSON, such as $oid and $date.
    #[arg(long, value_enum, value_name = "MODE", default_value_t = ExtendedJson::Auto, requires = "key_source")]
    pub extended_json: ExtendedJson,
    #[command(flatten)]
    pub types: ColumnTypes,
}

/// The kind of input that a row was read from.
#[derive(Clone, Copy)]
enum Shape {
    Table,
    Object,
}

impl Shape {
    /// The error for a column that is not in `row`.
    fn missing(self, row: &Row, wanted: &str, advice: &str) -> String {
        let names = listed(row.iter().map(|(name, _)| name.as_str()).filter(|name| !name.is_empty()));
        let found = if names.is_empty() { String::new() } else { format!(", only {names}") };
        match self {
            Self::Table => {
                format!("the header row has no column \"{wanted}\"{found}: {advice}; {HEADER_FIRST}")
            }
            Self::Object => format!("the object has no field \"{wanted}\"{found}: {advice}"),
        }
    }
}

/// The labels that spreadsheets give to a row of totals.
const TOTAL_LABELS: [&str; 7] = ["total", "totals", "grand total", "subtotal", "sum", "summe", "gesamt"];

const HEADER_FIRST: &str = "the first row must hold the column names, with no title or comment above it";

impl Columns {
    fn are_named(&self) -> bool {
        self.key_column.is_some()
            || self.key_template.is_some()
            || self.value_column.is_some()
            || self.whole_row
    }

    /// The key's column, or the first column of its template.
    fn key_name(&self) -> &str {
        match &self.key_template {
            Some(template) => key_template::columns(template).next().unwrap_or("#"),
            None => self.key_column.as_deref().unwrap_or("key"),
        }
    }

    fn is_in_template(&self, name: &str) -> bool {
        let mut columns = self.key_template.iter().flat_map(|template| key_template::columns(template));
        columns.any(|column| column.eq_ignore_ascii_case(name))
    }

    /// Converts the row `number` to a JSON line; the header row is number 0. `whole` returns the entire row as JSON.
    fn line(
        &self,
        row: &Row,
        shape: Shape,
        number: u64,
        whole: impl FnOnce() -> Result<String, String>,
    ) -> Result<String, String> {
        let taken = |name: &str| match name {
            "key" | "value" => bytes_of(row, name),
            _ => Ok(find(row, name).map(|text| text.as_bytes().to_vec())),
        };
        let (key_name, value_name) = (self.key_name(), self.value_column.as_deref().unwrap_or("value"));
        let cell = |name: &str| match find(row, name) {
            Some("") if number > 0 => Err(format!("\"{name}\" is empty, but --key-template needs it")),
            cell => cell.ok_or_else(|| shape.missing(row, name, "correct --key-template")),
        };
        let key = match &self.key_template {
            Some(template) => key_template::key(template, number, cell)?.into_bytes(),
            None => taken(key_name)?.ok_or_else(|| {
                shape.missing(row, key_name, "select the key with --key-column or --key-template")
            })?,
        };
        let value = if self.whole_row { None } else { taken(value_name)? };
        match value {
            Some(_) if self.types.are_given() => {
                Err("column types apply only to rows that are stored as JSON objects: use --whole-row"
                    .to_owned())
            }
            Some(value) => {
                if self.value_column.is_none() {
                    let others = ignored_columns(row, [key_name, value_name]);
                    reject_dropped(others.filter(|name| !self.is_in_template(name)))?;
                }
                let deadline = find(row, DEADLINE).filter(|text| !["", "null"].contains(text));
                let deadline_ms = deadline.map(|text| checked_deadline(text.parse().ok())).transpose()?;
                Ok(line_with_deadline(&key, &value, 0, deadline_ms))
            }
            None if self.value_column.is_some() => {
                let advice = "select the value with --value-column, or use --whole-row instead";
                Err(shape.missing(row, value_name, advice))
            }
            None => Ok(pair_line(&key, whole()?.as_bytes(), 0)),
        }
    }

    /// Fails if the key or the value is NULL, which no bytes can stand for.
    fn check_nulls(&self, header: &[String], row: &Row) -> Result<(), String> {
        let value_name = (!self.whole_row).then(|| self.value_column.as_deref().unwrap_or("value"));
        for wanted in iter::once(self.key_name()).chain(value_name) {
            if let Some(name) =
                header_name(header, wanted).or_else(|| header_name(header, &format!("{wanted}_base64")))
                && row.iter().all(|(known, _)| known != name)
            {
                return Err(format!(
                    "the column \"{name}\" is NULL, which cannot be a key or a value: omit the row from the export, or \
                     select other columns with --key-column or --whole-row"
                ));
            }
        }
        Ok(())
    }

    fn line_of_row(
        &self,
        header: &[String],
        row: &Row,
        line: u64,
        number: u64,
        warnings: &Warnings,
    ) -> Result<String, String> {
        if self.dialect.is_postgres() {
            self.check_nulls(header, row)?;
        } else if self.spaces == Spaces::Auto && !header.iter().take(3).eq(EXPORT_COLUMNS) {
            // The keys of an export are exact, as are PostgreSQL's.
            let mut keys = key_template::columns(self.key_template.as_deref().unwrap_or_default())
                .chain([self.key_name()]);
            keys.try_for_each(|name| {
                reject_padded(find(row, name), "import with --spaces trim or --spaces keep")
            })?;
        }
        let mut present =
            row.iter().filter(|(_, text)| !text.is_empty() && !text.eq_ignore_ascii_case("false"));
        if let Some((name, _)) =
            present.find(|(name, text)| !self.are_named() && is_batch_only(name, Some(text)))
        {
            return Err(batch_only_error(name));
        }
        self.line(row, Shape::Table, number, || {
            if !self.types.are_given() {
                warnings.store_as_text(row, line, self.key_name());
            }
            // A template's row number makes a key for any row, so the label can also be in the first cell.
            let first = row.first().filter(|_| self.key_template.is_some()).map(|(_, text)| text.as_str());
            let is_total = |text: &str| {
                TOTAL_LABELS.iter().any(|it| text.trim_matches([' ', ':']).eq_ignore_ascii_case(it))
            };
            if !self.keep_totals && find(row, self.key_name()).into_iter().chain(first).any(is_total) {
                return Err(
                    "this looks like a row of totals: remove it, or import it with --keep-totals".to_owned()
                );
            }
            for (column, cell) in row {
                if let Some(currency) = self.types.currency_of(column, cell) {
                    warnings.drop_currency(column, currency)?;
                }
            }
            as_object(header, row, &self.types)
        })
    }

    /// Converts an object to a line. Strings are unquoted; other values keep their JSON text.
    fn line_of_object(&self, object: &str, number: u64, warnings: &Warnings) -> Result<String, String> {
        let decoded = |value: &str| kritaclient::json::deserialize::<String>(value.as_bytes()).ok();
        let text = |value: &str| decoded(value).unwrap_or_else(|| value.to_owned());
        let named = |name: &str| {
            [&self.key_column, &self.value_column].into_iter().flatten().any(|known| known == name)
        };
        let plain = warnings.extended_json().apply(
            self.extended_json,
            object,
            self.key_name(),
            self.value_column.as_deref(),
        )?;
        let object = plain.as_deref().unwrap_or(object);
        let fields = fields(object)?;
        // Only the key and the value are decoded. Other fields are stored as JSON or dropped, so their escapes are not
        // checked.
        let is_unquoted = |name: &str| {
            let value_name = self.value_column.as_deref().unwrap_or("value");
            name.eq_ignore_ascii_case(self.key_name())
                || self.is_in_template(name)
                || (!self.whole_row && name.eq_ignore_ascii_case(value_name))
        };
        let is_malformed = |value: &str| value.starts_with('"') && decoded(value).is_none();
        if let Some((name, _)) = fields.iter().find(|(name, value)| is_unquoted(name) && is_malformed(value))
        {
            return Err(format!("the field \"{name}\" has an unpaired surrogate, which UTF-8 cannot store"));
        }
        let is_text = |wanted: &str| {
            fields.iter().any(|(name, value)| name.eq_ignore_ascii_case(wanted) && value.starts_with('"'))
        };
        // Treat a null key as missing, so that it does not become the key "null".
        let is_key = |name: &str| name.eq_ignore_ascii_case(self.key_name()) || self.is_in_template(name);
        // A base64 field counts only if it is a string. A null `key` or `value` is ignored if its base64 field is set.
        let is_present = |(name, value): &&(String, &str)| match name.to_ascii_lowercase().as_str() {
            "key_base64" | "value_base64" => named(name) || value.starts_with('"'),
            _ if *value == "null" && is_key(name) => false,
            plain @ ("key" | "value") => *value != "null" || !is_text(&format!("{plain}_base64")),
            _ => true,
        };
        let present = fields.iter().filter(is_present);
        let row: Row = present.map(|(name, value)| (name.clone(), text(value))).collect();
        let is_null = fields.iter().any(|(name, value)| is_key(name) && *value == "null");
        if is_null && positions(&row, self.key_name()).next().is_none() {
            return Err(format!("the key field \"{}\" is null", self.key_name()));
        }
        self.line(&row, Shape::Object, number, || Ok(object.trim().to_owned()))
    }
}

/// Fails if a row has these columns beside its key and its value.
pub(super) fn reject_dropped<'n>(names: impl Iterator<Item = &'n str>) -> Result<(), String> {
    match listed(names.take(NAMES_MAX)).as_str() {
        "" => Ok(()),
        names => Err(format!(
            "these columns would be dropped: {names}; store all columns as a JSON object with --whole-row, or only \
             one with --value-column"
        )),
    }
}

/// Fails if a cell that makes a key starts or ends with whitespace, which is easily overlooked.
fn reject_padded(cell: Option<&str>, advice: &str) -> Result<(), String> {
    match cell.filter(|cell| cell.trim() != *cell) {
        Some(cell) => Err(format!("the key {cell:?} starts or ends with whitespace: {advice}")),
        None => Ok(()),
    }
}

/// The position of a column. An exact match is preferred to one that differs in case.
fn position(row: &Row, wanted: &str) -> Option<usize> {
    let exact = row.iter().rposition(|(name, _)| name == wanted);
    exact.or_else(|| row.iter().position(|(name, _)| name.eq_ignore_ascii_case(wanted)))
}

fn find<'r>(row: &'r Row, wanted: &str) -> Option<&'r str> {
    position(row, wanted).map(|at| row[at].1.as_str())
}

/// Returns the positions of the column `name` and, for `key` and `value`, of its `_base64` variant.
fn positions(row: &Row, name: &str) -> impl Iterator<Item = usize> + use<> {
    let encoded = match name {
        "key" => position(row, "key_base64"),
        "value" => position(row, "value_base64"),
        _ => None,
    };
    position(row, name).into_iter().chain(encoded)
}

/// Returns the non-empty columns that are not imported. The version column that `export` and `scan` add is not listed.
fn ignored_columns<'r>(row: &'r Row, names: [&str; 2]) -> impl Iterator<Item = &'r str> + use<'r> {
    let is_export = names == ["key", "value"];
    let used: Vec<usize> =
        names.into_iter().chain([DEADLINE]).flat_map(|name| positions(row, name)).collect();
    let ignored = row.iter().enumerate().filter(move |(at, (name, text))| {
        let is_version = is_export && name == "version" && text.parse::<u64>().is_ok();
        !used.contains(at) && !text.is_empty() && !is_version
    });
    ignored.map(|(_, (name, _))| name.as_str())
}

/// The bytes in the column `name`, or decoded from `name_base64`. If both are set, they must be equal.
fn bytes_of(row: &Row, name: &str) -> Result<Option<Vec<u8>>, String> {
    let encoded_name = format!("{name}_base64");
    let (text, encoded) = (find(row, name), find(row, &encoded_name));
    let Some(encoded) = encoded.filter(|encoded| !encoded.is_empty()) else {
        return Ok(text.or(encoded).map(|text| text.as_bytes().to_vec()));
    };
    let bytes = base64_decoded(encoded).map_err(|reason| format!("\"{encoded_name}\" is {reason}"))?;
    match text.filter(|text| !text.is_empty()) {
        Some(text) if text.as_bytes() != bytes => {
            Err(format!("\"{name}\" and \"{encoded_name}\" are both set but differ: clear one of them"))
        }
        Some(_) | None => Ok(Some(bytes)),
    }
}

/// Converts a row to a JSON object. Fails if more than one unnamed column has data.
fn as_object(header: &[String], row: &Row, types: &ColumnTypes) -> Result<String, String> {
    if row.iter().filter(|(name, text)| name.is_empty() && !text.is_empty()).count() > 1 {
        let reason = "several unnamed columns contain data: name them in the header row, or select the value \
                      with --value-column";
        return Err(reason.to_owned());
    }
    let mut cells: BTreeMap<&str, Option<&str>> =
        header.iter().filter(|name| !name.is_empty()).map(|name| (name.as_str(), None)).collect_tree();
    cells.extend(row.iter().map(|(name, text)| (name.as_str(), Some(text.as_str()))));
    let mut members = Vec::with_capacity(cells.len());
    for (name, text) in cells {
        let json = text.map(|text| types.json_of(name, text)).transpose()?;
        members.push(format!("{}:{}", Value::from(name), json.as_deref().unwrap_or("null")));
    }
    Ok(format!("{{{}}}", members.join(",")))
}

/// What the input contains.
#[derive(Clone, Debug)]
pub(super) enum InputKind {
    /// Keys and values.
    Pairs(Columns),
    /// The operations of a batch.
    Operations,
}

impl InputKind {
    fn takes_objects_as_they_are(&self) -> bool {
        match self {
            Self::Pairs(columns) => !columns.are_named(),
            Self::Operations => true,
        }
    }

    fn dialect(&self) -> Dialect {
        match self {
            Self::Pairs(columns) => columns.dialect,
            Self::Operations => Dialect::Spreadsheet,
        }
    }

    fn spaces(&self) -> Spaces {
        match self {
            Self::Pairs(columns) => columns.spaces,
            Self::Operations => Spaces::Auto,
        }
    }

    fn separator(&self) -> Option<Separator> {
        match self {
            Self::Pairs(columns) => columns.separator,
            Self::Operations => None,
        }
    }

    fn line_of_object(&self, object: Vec<u8>, number: u64, warnings: &Warnings) -> io::Result<String> {
        let object = String::from_utf8(object).map_err(|_| io::Error::other(NOT_UTF8))?;
        match self {
            Self::Pairs(columns) if columns.are_named() => {
                columns.line_of_object(&object, number, warnings).map_err(io::Error::other)
            }
            Self::Pairs(_) | Self::Operations => Ok(object),
        }
    }

    /// Checks the header row, and finds the columns that have a declared type.
    fn take_header(&mut self, names: &[String]) -> io::Result<()> {
        let row: Row = names.iter().map(|name| (name.clone(), String::new())).collect();
        let is_there = |wanted: &str| row.iter().any(|(name, _)| name == wanted);
        match self {
            Self::Pairs(columns) => {
                columns.line_of_row(names, &row, 0, 0, &Warnings::default()).map_err(io::Error::other)?;
                columns.types.resolve(names).map_err(io::Error::other)
            }
            Self::Operations if is_there("op") => Ok(()),
            Self::Operations => {
                let advice = "name the columns op, key and value, in lower case";
                Err(io::Error::other(Shape::Table.missing(&row, "op", advice)))
            }
        }
    }

    fn line_of_row(
        &self,
        header: &[String],
        row: &Row,
        line: u64,
        number: u64,
        warnings: &Warnings,
    ) -> io::Result<String> {
        match self {
            Self::Pairs(columns) => {
                columns.line_of_row(header, row, line, number, warnings).map_err(io::Error::other)
            }
            Self::Operations => reject_padded(find(row, "key"), "remove it, or use key_base64")
                .map(|()| operation(row))
                .map_err(io::Error::other),
        }
    }
}

/// Converts a row to a batch operation. Empty fields are omitted, except the value of a put.
fn operation(row: &Row) -> String {
    let has = |name: &str, wanted: &str| row.iter().any(|(known, text)| known == name && text == wanted);
    let may_be_empty =
        has("op", "put") && !row.iter().any(|(name, text)| name == "value_base64" && !text.is_empty());
    let present = row.iter().filter(|(name, text)| !text.is_empty() || (may_be_empty && name == "value"));
    let fields = present.map(|(name, text)| {
        let value = match name.as_str() {
            "delta" | "at_least" | "at_most" => {
                text.parse::<i64>().map_or_else(|_| text.as_str().into(), Value::from)
            }
            "if_version" => text.parse::<u64>().map_or_else(|_| text.as_str().into(), Value::from),
            "if_absent" | "return_value" | "keep_ttl" | "persist" => {
                text.to_lowercase().parse::<bool>().map_or_else(|_| text.as_str().into(), Value::from)
            }
            _ => text.as_str().into(),
        };
        (name.clone(), value)
    });
    Value::Object(fields.collect()).to_string()
}

/// An input file, converted to one JSON object per line.
pub(super) struct JsonLines<'r> {
    pub(super) lines: Lines<Box<dyn BufRead + 'r>>,
    /// True if the file is a table.
    pub(super) is_table: bool,
    /// The warnings about the file. They are complete only after all lines have been read.
    pub(super) warnings: Warnings,
}

/// Detects the format of the input, and converts it to one JSON object per line. JSON Lines with the default field
/// names pass through unchanged.
///
/// # Errors
/// The input is unreadable, or is not text.
pub(super) fn as_lines<'r>(from: impl BufRead + 'r, wanted: InputKind) -> io::Result<JsonLines<'r>> {
    let text = Text::of_file(from)?;
    let (warnings, is_table) = (Warnings::default(), text.is_table());
    let lines = match text.first_byte() {
        // Even an export of no keys has a header, so the program that wrote this has probably failed.
        None if matches!(wanted, InputKind::Pairs(_)) => return Err(io::Error::other("the input is empty")),
        None => Lines::new(text.all, 0),
        Some(_)
            if wanted.dialect().is_postgres()
                && (wanted.spaces() == Spaces::Trim || wanted.separator().is_some()) =>
        {
            return Err(io::Error::other(
                "--spaces trim and --separator do not apply to PostgreSQL's dialects",
            ));
        }
        Some(_) if is_table => Lines::new(of_rows(text, wanted, warnings.clone()), 0),
        Some(_) if matches!(&wanted, InputKind::Pairs(columns) if columns.types.are_given()) => {
            return Err(io::Error::other(
                "--type, --infer-types and --null apply only to CSV and TSV tables",
            ));
        }
        Some(_) if wanted.dialect().is_postgres() => {
            return Err(io::Error::other("--dialect applies only to tables with a header row"));
        }
        Some(b'[') => of_elements(text, wanted, warnings.clone()),
        Some(_) => Lines::new(of_objects(text.into_lines()?, wanted, warnings.clone()), 0),
    };
    Ok(JsonLines { lines, is_table, warnings })
}

fn of_elements<'r>(text: Text<'r>, wanted: InputKind, warnings: Warnings) -> Lines<Box<dyn BufRead + 'r>> {
    let last = Element::default();
    let current = Rc::clone(&last);
    // `as_text` converts one element per read, so `current` is never ahead of the line that is being parsed.
    let made = (1..).zip(Elements::new(text.all)).map(move |(number, (line, element))| {
        current.set(Some((line, number)));
        ConvertedLine {
            line,
            text: element.and_then(|element| wanted.line_of_object(element, number, &warnings)),
        }
    });
    Lines::of_elements(as_text(made), last)
}

fn of_objects<'r>(
    text: Box<dyn BufRead + 'r>,
    wanted: InputKind,
    warnings: Warnings,
) -> Box<dyn BufRead + 'r> {
    if wanted.takes_objects_as_they_are() {
        return text;
    }
    let lines = (1..).zip(text.split(b'\n'));
    let is_blank =
        |line: &io::Result<Vec<u8>>| line.as_ref().is_ok_and(|line| line.iter().all(u8::is_ascii_whitespace));
    let objects = (1..).zip(lines.filter(move |(_, line)| !is_blank(line)));
    as_text(objects.map(move |(number, (line, object))| ConvertedLine {
        line,
        text: object.and_then(|object| wanted.line_of_object(object, number, &warnings)),
    }))
}

fn of_rows<'r>(text: Text<'r>, mut wanted: InputKind, warnings: Warnings) -> Box<dyn BufRead + 'r> {
    let failed = |line, error| as_text(iter::once(ConvertedLine { line, text: Err(error) }));
    let Table { names, line, separator, rows } =
        match wanted.dialect().open(text, wanted.spaces(), wanted.separator(), &warnings) {
            Ok(table) => table,
            Err((line, error)) => return failed(line, error),
        };
    if let Err(error) = wanted.take_header(&names) {
        return failed(line, error);
    }
    let may_be_postgres = separator == b'\t' && wanted.dialect() == Dialect::Auto;
    let advise = move |error: io::Error| match may_be_postgres {
        true => {
            io::Error::other(format!("{error}; if PostgreSQL wrote the file, use --dialect postgres-text"))
        }
        false => error,
    };
    as_text((1..).zip(rows).map(move |(number, (line, row))| ConvertedLine {
        line,
        text: row.map_err(advise).and_then(|row| wanted.line_of_row(&names, &row, line, number, &warnings)),
    }))
}

#[cfg(test)]
mod tests {
    use super::super::decode::tests::forms;
    use super::super::lines::{Line, parse};
    use super::*;

    fn pairs(file: &[u8], key: &str, value: &str) -> Result<Vec<(String, String)>, String> {
        let named = |name: &str| (!name.is_empty()).then(|| name.to_owned());
        let columns = Columns { key_column: named(key), value_column: named(value), ..Columns::default() };
        let formed = as_lines(file, InputKind::Pairs(columns)).map_err(|error| error.to_string())?;
        let mut lines = formed.lines;
        let mut pairs = Vec::new();
        loop {
            let line = match lines.next() {
                Ok(None) => return Ok(pairs),
                Ok(Some(line)) => parse(line),
                Err(error) => Err(error.to_string()),
            };
            match line.map_err(|error| format!("{}: {error}", lines.position()))? {
                Line::Pair(key, value, _) => {
                    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
                    pairs.push((text(&key), text(&value)));
                }
                other => return Err(format!("{other:?}")),
            }
        }
    }

    fn expected(pairs: &[(&str, &str)]) -> Result<Vec<(String, String)>, String> {
        Ok(pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect())
    }

    #[test]
    fn all_formats_yield_the_same_pairs() {
        let wanted = expected(&[("a", "1"), ("ü", "x;y\n\"z\"")]);
        let table = "key,value\na,1\nü,\"x;y¶\"\"z\"\"\"";
        let lines = "{\"key\":\"a\",\"value\":\"1\"}\n{\"key\":\"ü\",\"value\":\"x;y\\n\\\"z\\\"\"}";
        let list =
            "[\n {\"key\": \"a\",\n  \"value\": \"1\"},\n{\"key\":\"ü\",\"value\":\"x;y\\n\\\"z\\\"\"}\n]";
        let texts = [
            table.to_owned(),
            table.replace("key,value", "Key;Value").replace("a,1", "a;1").replace("ü,", "ü;"),
            table.replace("key,value", "key\tvalue").replace("a,1", "a\t1").replace("ü,", "ü\t"),
            format!("sep=,\n{table}"),
            lines.to_owned(),
            list.to_owned(),
        ];
        for text in &texts {
            for end in ["\n", "\r\n"] {
                for last in ["", end] {
                    // A spreadsheet writes a line break inside quotes as a line feed, whichever line ending it uses for
                    // rows.
                    let text = (text.replace('\n', end) + last).replace('¶', "\n");
                    for (form, bytes) in forms(&text) {
                        assert_eq!(pairs(&bytes, "", ""), wanted, "{form}: {text:?}");
                    }
                }
            }
        }
        assert_eq!(pairs(b"key,value\n", "", ""), expected(&[]));
        assert_eq!(pairs(b"", "", ""), Err("the input is empty".to_owned()));
    }

    #[test]
    fn named_columns_and_whole_rows_are_imported() {
        let table = b"id,name,age\n7,Ann,30\n";
        assert_eq!(pairs(table, "id", "name"), expected(&[("7", "Ann")]));
        let row = r#"{"age":"30","id":"7","name":"Ann"}"#;
        assert_eq!(pairs(table, "id", ""), expected(&[("7", row)]));
        let list = br#"[{"id":7,"tags":["a","]"]}]"#;
        assert_eq!(pairs(list, "id", "tags"), expected(&[("7", r#"["a","]"]"#)]));
        assert_eq!(pairs(b"{\"id\":\"7\",\"n\":1}\n\n", "id", "n"), expected(&[("7", "1")]));
    }

    #[test]
    fn row_with_a_key_is_not_an_operation_on_a_job() {
        assert_eq!(pairs(b"key,value,op\na,1,send\n", "", "value"), expected(&[("a", "1")]));
        assert!(pairs(b"key,value,op\na,1,delete\n", "", "").is_err());
        assert!(pairs(br#"{"op":"send","queue":"q","value":"1"}"#, "", "").is_err());
    }

    #[test]
    fn base64_columns_are_decoded() {
        let both = b"key,value,key_base64,value_base64\na,1,,\nb,,,Mg==\n,3,Yw==,\nd,,,\n";
        assert_eq!(pairs(both, "", ""), expected(&[("a", "1"), ("b", "2"), ("c", "3"), ("d", "")]));
        assert_eq!(pairs(b"key_base64,value_base64\nYQ==,\n", "", ""), expected(&[("a", "")]));
        assert_eq!(pairs(b"id,value_base64\na,MQ==\n", "id", ""), expected(&[("a", "1")]));
        assert_eq!(pairs(b"id,value_base64\na,MQ==\n", "id", "value_base64"), expected(&[("a", "MQ==")]));
        let null = br#"{"id":"a","value_base64":null}"#;
        assert_eq!(pairs(null, "id", ""), expected(&[("a", r#"{"id":"a","value_base64":null}"#)]));
        let item = br#"{"key":"a","key_base64":"YQ==","value":"1","value_base64":"MQ=="}"#;
        assert_eq!(pairs(item, "", "value"), expected(&[("a", "1")]));
        let bytes = br#"{"key":null,"key_base64":"YQ==","value":null,"value_base64":"MQ=="}"#;
        for (key, value) in [("key", ""), ("", "value"), ("key", "value")] {
            assert_eq!(pairs(bytes, key, value), expected(&[("a", "1")]), "{key} {value}");
        }
        assert_eq!(pairs(br#"{"id":"a","value":null}"#, "id", "value"), expected(&[("a", "null")]));
        let error = pairs(br#"[{"id":null,"name":"A"}]"#, "id", "").unwrap_err();
        assert!(error.contains("\"id\" is null"), "{error}");
        for (row, reason) in [("a,1,Mg==", "both set but differ"), ("a,,x", "not base64")] {
            let error = pairs(format!("key,value,value_base64\n{row}\n").as_bytes(), "", "").unwrap_err();
            assert!(error.starts_with("line 2: ") && error.contains(reason), "{error}");
        }
    }

    #[test]
    fn whole_row_with_several_unnamed_columns_is_rejected() {
        assert_eq!(pairs(b"id,,\n7,x,\n", "id", ""), expected(&[("7", r#"{"":"x","id":"7"}"#)]));
        let notes = b"id,,\n6,,y\n7,x,y\n";
        let error = pairs(notes, "id", "").expect_err("one of two texts would be lost");
        assert!(error.starts_with("line 3: several unnamed columns"), "{error}");
        assert_eq!(
            pairs(notes, "id", "id"),
            expected(&[("6", "6"), ("7", "7")]),
            "the unnamed columns are not selected"
        );
    }

    #[test]
    fn white_space_between_json_tokens_is_not_imported() {
        let list = "[\n  {\n\t\"id\" : \"a\",  \n    \"n\": [\n      1.50,\n      1e999\n    ],\n    \
                    \"\\ud83d\": \" x  \\\" \\ud83d\"\n  }\n]\n";
        let whole = r#"{"id":"a","n":[1.50,1e999],"\ud83d":" x  \" \ud83d"}"#;
        for end in ["\n", "\r\n", "\r"] {
            for (form, bytes) in forms(&list.replace('\n', end)) {
                assert_eq!(pairs(&bytes, "id", ""), expected(&[("a", whole)]), "{form}");
                assert_eq!(pairs(&bytes, "id", "n"), expected(&[("a", "[1.50,1e999]")]), "{form}");
            }
        }
        assert!(pairs(b"[{\"id\": 1\n 000}]", "id", "").unwrap_err().contains("invalid JSON"));
        assert!(pairs(br#"[{"id": "\ud83d"}]"#, "id", "").unwrap_err().contains("unpaired surrogate"));
    }

    #[test]
    fn imported_numbers_keep_all_their_digits() {
        let object = r#"{"id":12345678901234567890123,"sum":12.50}"#;
        assert_eq!(pairs(object.as_bytes(), "id", "sum"), expected(&[("12345678901234567890123", "12.50")]));
        assert_eq!(pairs(object.as_bytes(), "sum", ""), expected(&[("12.50", object)]));
    }

    #[test]
    fn invalid_input_is_rejected_with_its_cause() {
        let list = b"[{\"key\":\"a\",\"value\":\"b\"},\n{\"key\":\"M\xfcller\",\"value\":\"\"}]";
        for (file, reason) in [
            (
                &b"id,name\n1,x\n"[..],
                "line 1: the header row has no column \"key\", only id, name: select the key with --key-column",
            ),
            (b"key,value\n\n1\n", "line 3: the row has 1 fields"),
            (b"acct:9,5\n", "no column \"key\", only acct:9, 5"),
            (b"op,key,value\ndelete,a,\n", "line 2: import does not support \"op\""),
            (b"key,value,if_version\na,1,7\n", "use `kritaclient batch`"),
            (b"key,value\nM\xfcller,x\n", "line 2: invalid UTF-8, probably Windows-1252"),
            (list, "line 2: invalid UTF-8, probably Windows-1252"),
            (b"{\"key\":\"M\xfcller\"}", "line 1: invalid UTF-8, probably Windows-1252"),
            (b"[{\"key\":\"a\",\"value\":\"b\"}", "truncated"),
            (b"\x1f\x8b\x08", "zcat"),
            (b"PK\x03\x04", "save the sheet as CSV"),
        ] {
            let error = pairs(file, "", "").expect_err("refused");
            assert!(error.contains(reason), "{error}");
        }
        let error = pairs(b"id,name\n1,x\n", "id", "nmae").expect_err("refused");
        assert!(
            error.contains("select the value with --value-column") && !error.contains("--key-column"),
            "{error}"
        );
    }

    #[test]
    fn table_rows_are_converted_to_batch_operations() {
        let table = "op,key,value,if_version,if_absent\nput,a,,,TRUE\nput,b,1,7,\ndelete,c,,,\n";
        let mut lines = as_lines(table.as_bytes(), InputKind::Operations).unwrap().lines;
        let wanted = [
            r#"{"if_absent":true,"key":"a","op":"put","value":""}"#,
            r#"{"if_version":7,"key":"b","op":"put","value":"1"}"#,
            r#"{"key":"c","op":"delete"}"#,
        ];
        for line in wanted {
            assert_eq!(lines.next().unwrap(), Some(format!("{line}\n").as_bytes()));
        }
        assert_eq!(lines.next().unwrap(), None);
    }
}
