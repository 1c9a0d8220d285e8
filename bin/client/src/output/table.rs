//! Formats the JSON values of results as tables or raw lines.
//!
//! A list may have millions of rows, so the first rows determine the column widths, and a wider cell shifts the rest of
//! its line. A later row with a new field starts a new heading. No table library is used, because they need all rows in
//! memory and wrap or truncate wide cells.

use std::io::{self, Write};

use krita_proto::ordering::SortCold as _;
use serde_json::{Map, Value};
use unicode_width::UnicodeWidthStr;

use super::{Style, shown};

/// How many rows are buffered to determine the column widths.
const BUFFERED_ROWS_MAX: usize = 1_000;

/// The maximum padded width of a column, so that one long value does not push the other columns off the screen.
const WIDTH_MAX: usize = 48;

/// Names of columns that come first, in this order; others follow by name.
const FIRST: [&str; 20] = [
    "check",
    "verdict",
    "op",
    "key",
    "key_base64",
    "value",
    "value_base64",
    "node_id",
    "node_number",
    "address",
    "shard",
    "version",
    "healthy",
    "state",
    "file",
    "path",
    "severity",
    "leader",
    "role",
    "name",
];

/// A table that is printed incrementally.
#[derive(Default)]
pub(super) struct Table {
    /// The columns that come before all others.
    order: Vec<String>,
    columns: Vec<(String, usize)>,
    buffered: Vec<Map<String, Value>>,
    has_begun: bool,
}

impl Table {
    /// A table whose columns are in this order.
    pub(super) fn with_order(order: Vec<String>) -> Self {
        Self { order, ..Self::default() }
    }

    /// Adds a row.
    pub(super) fn add(&mut self, out: &mut dyn Write, row: &Value, style: Style) -> io::Result<()> {
        let row = match row {
            Value::Object(object) => object.clone(),
            other => Map::from_iter([("value".to_owned(), other.clone())]),
        };
        if self.has_begun {
            let is_known = |(name, value): (&String, &Value)| {
                value.is_null() || is_nested(value) || self.columns.iter().any(|(known, _)| known == name)
            };
            if row.iter().all(is_known) {
                return self.line(out, &row);
            }
            // The row has a new column, so it needs a new heading.
            self.has_begun = false;
            writeln!(out)?;
        }
        self.buffered.push(row);
        if self.buffered.len() >= BUFFERED_ROWS_MAX { self.begin(out, style) } else { Ok(()) }
    }

    /// Prints the buffered rows.
    pub(super) fn end(mut self, out: &mut dyn Write, style: Style) -> io::Result<()> {
        if self.has_begun || self.buffered.is_empty() { Ok(()) } else { self.begin(out, style) }
    }

    fn begin(&mut self, out: &mut dyn Write, style: Style) -> io::Result<()> {
        let rows = std::mem::take(&mut self.buffered);
        let new = columns(&rows);
        self.columns.retain(|(name, _)| new.iter().all(|(other, _)| other != name));
        self.columns.extend(new);
        sort(&mut self.columns);
        let rank = |name: &String| self.order.iter().position(|first| first == name).unwrap_or(usize::MAX);
        self.columns.sort_cold_by_key(|(name, _)| rank(name));
        self.has_begun = true;
        let titles: Vec<String> = self.columns.iter().map(|(name, _)| name.to_uppercase()).collect();
        let line = padded(titles.iter().map(String::as_str).zip(self.columns.iter().map(|column| column.1)));
        writeln!(out, "{}", style.strong(&line))?;
        rows.iter().try_for_each(|row| self.line(out, row))
    }

    fn line(&self, out: &mut dyn Write, row: &Map<String, Value>) -> io::Result<()> {
        let cells: Vec<(String, usize)> =
            self.columns.iter().map(|(name, width)| (cell(row.get(name)), *width)).collect();
        writeln!(out, "{}", padded(cells.iter().map(|(text, width)| (text.as_str(), *width))))
    }
}

/// The columns of these rows, with their widths. Nested values are omitted.
fn columns(rows: &[Map<String, Value>]) -> Vec<(String, usize)> {
    let mut widths = std::collections::BTreeMap::new();
    for row in rows {
        for (name, value) in row.iter().filter(|(_, value)| !is_nested(value)) {
            let width = widths.entry(name.clone()).or_insert(name.width());
            *width = (*width).max(cell(Some(value)).width().min(WIDTH_MAX));
        }
    }
    let mut columns: Vec<(String, usize)> = widths.into_iter().collect();
    sort(&mut columns);
    columns
}

fn sort(columns: &mut [(String, usize)]) {
    let rank = |name: &str| FIRST.iter().position(|first| *first == name).unwrap_or(FIRST.len());
    columns.sort_cold_by(|a, b| (rank(&a.0), &a.0).cmp(&(rank(&b.0), &b.0)));
}

/// Whether a value is an object, or a list that contains objects or lists.
fn is_nested(value: &Value) -> bool {
    match value {
        Value::Object(_) => true,
        Value::Array(values) => values.iter().any(|value| value.is_object() || value.is_array()),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => false,
    }
}

fn cell(value: Option<&Value>) -> String {
    match value {
        None | Some(Value::Null) => String::new(),
        Some(Value::String(text)) => shown(text.as_bytes()).into_owned(),
        Some(Value::Array(values)) if values.iter().all(Value::is_string) => {
            let texts: Vec<String> = values.iter().map(|value| cell(Some(value))).collect();
            texts.join("; ")
        }
        Some(other) => other.to_string(),
    }
}

/// Pads and joins cells, without trailing spaces.
fn padded<'c>(cells: impl Iterator<Item = (&'c str, usize)>) -> String {
    let mut line = String::new();
    for (text, width) in cells {
        line.push_str(text);
        let missing = width.saturating_sub(text.width());
        line.extend(std::iter::repeat_n(' ', missing + 4));
    }
    line.truncate(line.trim_end_matches(' ').len());
    line
}

/// Prints one result: its scalar fields as one row, and each nested list or object as its own table.
pub(super) fn whole(out: &mut dyn Write, value: &Value, style: Style) -> io::Result<()> {
    let Value::Object(object) = value else {
        return table_of(out, value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice), style);
    };
    let mut is_first = true;
    if object.values().any(|value| !is_nested(value)) {
        table_of(out, std::slice::from_ref(value), style)?;
        is_first = false;
    }
    for (name, rows) in object {
        let rows = match rows {
            Value::Array(rows) if is_nested(value) && rows.iter().any(Value::is_object) => rows.clone(),
            Value::Object(_) => vec![rows.clone()],
            _other => continue,
        };
        if !is_first {
            writeln!(out)?;
        }
        is_first = false;
        writeln!(out, "{name}")?;
        table_of(out, &rows, style)?;
    }
    Ok(())
}

fn table_of(out: &mut dyn Write, rows: &[Value], style: Style) -> io::Result<()> {
    let mut table = Table::default();
    rows.iter().try_for_each(|row| table.add(out, row, style))?;
    table.end(out, style)
}

/// Prints a result's fields separated by tabs. If it contains lists of rows, prints a line for each row instead.
pub(super) fn raw(out: &mut dyn Write, value: &Value) -> io::Result<()> {
    let Value::Object(object) = value else { return writeln!(out, "{}", cell(Some(value))) };
    let lists: Vec<&Vec<Value>> =
        object.values().filter(|value| is_nested(value)).filter_map(Value::as_array).collect();
    if !lists.is_empty() {
        return lists.into_iter().flatten().try_for_each(|row| raw(out, row));
    }
    let cells: Vec<String> =
        columns(std::slice::from_ref(object)).iter().map(|(name, _)| cell(object.get(name))).collect();
    writeln!(out, "{}", cells.join("\t"))
}
