//! Prints results as text, tables, JSON, YAML or raw bytes.
//!
//! A command gives the [`Printer`] each result in two forms, text and a JSON value. Tables, YAML and raw lines are
//! derived from the value, so every command supports every format.

mod bytes;
mod document;
mod style;
mod table;

use std::fmt::Display;
use std::io::{self, Write};

use clap::ValueEnum;
use serde_json::{Map, Value, json};

pub use bytes::{base64_decoded, insert_bytes, with_bytes};
pub use document::Document;
pub use krita_toolkit::shown;
pub use style::Style;
use table::Table;

use crate::failure::Failure;

/// How results are printed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Output {
    /// Human-readable text, one line per result.
    Text,
    /// Aligned columns with headings.
    Table,
    /// One JSON value per line; data that is not UTF-8 is base64-encoded in a field ending in _base64.
    Json,
    /// A YAML value or list, with the same fields as JSON.
    Yaml,
    /// No formatting: values as raw bytes, listed keys NUL-terminated, other fields tab-separated.
    Raw,
}

impl Output {
    /// All formats.
    pub const ALL: [Self; 5] = [Self::Text, Self::Table, Self::Json, Self::Yaml, Self::Raw];
}

/// Prints the results of one command, in bounded memory: it buffers only the rows that determine a table's widths.
pub struct Printer<'w> {
    out: &'w mut dyn Write,
    output: Output,
    style: Style,
    table: Table,
    items: u64,
}

impl<'w> Printer<'w> {
    /// Creates a printer that writes to `out`. `style` says whether `out` is a terminal.
    pub fn new(out: &'w mut dyn Write, output: Output, style: Style) -> Self {
        Self { out, output, style, table: Table::default(), items: 0 }
    }

    /// The output format.
    pub fn output(&self) -> Output {
        self.output
    }

    /// Whether the output is a terminal, and may be coloured.
    pub fn style(&self) -> Style {
        self.style
    }

    /// Changes the output format.
    pub fn set_output(&mut self, output: Output) {
        self.output = output;
    }

    /// Prints the only result of a command.
    ///
    /// # Errors
    /// The output cannot be written.
    pub fn result(
        &mut self,
        text: impl FnOnce(&mut dyn Write) -> io::Result<()>,
        value: impl FnOnce() -> Value,
    ) -> io::Result<()> {
        match self.output {
            Output::Text => text(self.out),
            Output::Json => writeln!(self.out, "{}", value()),
            Output::Yaml => write!(self.out, "{}", yaml(&value())?),
            Output::Table => table::whole(self.out, &value(), self.style),
            Output::Raw => table::raw(self.out, &value()),
        }
    }

    /// Prints a command's result whose text is one line.
    pub(crate) fn line(&mut self, text: impl Display, value: Value) -> Result<(), Failure> {
        Ok(self.result(|out| writeln!(out, "{text}"), || value)?)
    }

    /// Prints the result of a dry run.
    pub(crate) fn would(&mut self, what: &str) -> Result<(), Failure> {
        self.line(format_args!("would {what}"), json!({ "dry_run": true, "would": what }))
    }

    /// Prints each field as raw bytes, followed by a NUL.
    pub(crate) fn raw_fields<'f>(&mut self, fields: impl IntoIterator<Item = &'f [u8]>) -> io::Result<()> {
        fields.into_iter().try_for_each(|field| self.bytes(field).and_then(|()| self.bytes(b"\0")))
    }

    /// Prints one item of a list. Call [`Printer::end_list`] after the last item.
    ///
    /// # Errors
    /// The output cannot be written.
    pub fn item(
        &mut self,
        text: impl FnOnce(&mut dyn Write) -> io::Result<()>,
        value: impl FnOnce() -> Value,
    ) -> io::Result<()> {
        self.items += 1;
        match self.output {
            Output::Text => text(self.out),
            Output::Json => writeln!(self.out, "{}", value()),
            // Concatenated one-item lists form one YAML list.
            Output::Yaml => write!(self.out, "{}", yaml(&Value::Array(vec![value()]))?),
            Output::Table => self.table.add(self.out, &value(), self.style),
            Output::Raw => table::raw(self.out, &value()),
        }
    }

    /// Like [`Printer::result`] for JSON and YAML, but appends `document` as a last field named `json`.
    ///
    /// # Errors
    /// The output cannot be written.
    pub fn result_with_document(
        &mut self,
        fields: Map<String, Value>,
        document: Document<'_>,
    ) -> io::Result<()> {
        match self.output {
            Output::Yaml => writeln!(self.out, "{}json: {}", yaml(&fields.into())?, document.flow()),
            Output::Json | Output::Text | Output::Table | Output::Raw => {
                let fields =
                    fields.into_iter().map(|(name, value)| format!("{}:{value},", Value::from(name)));
                writeln!(self.out, "{{{}\"json\":{}}}", fields.collect::<String>(), document.compact())
            }
        }
    }

    /// Like [`Printer::result_with_document`], but for one item of a list.
    ///
    /// # Errors
    /// The output cannot be written.
    pub fn item_with_document(
        &mut self,
        fields: Map<String, Value>,
        document: Document<'_>,
    ) -> io::Result<()> {
        self.items += 1;
        match self.output {
            Output::Yaml => {
                writeln!(self.out, "{}  json: {}", yaml(&Value::Array(vec![fields.into()]))?, document.flow())
            }
            Output::Json | Output::Text | Output::Table | Output::Raw => {
                self.result_with_document(fields, document)
            }
        }
    }

    /// Prints a document as one item of a JSON or YAML list, with its exact numbers.
    ///
    /// # Errors
    /// The output cannot be written.
    pub fn document_item(&mut self, document: Document<'_>) -> io::Result<()> {
        self.items += 1;
        match self.output {
            Output::Yaml => writeln!(self.out, "- {}", document.flow()),
            Output::Json | Output::Text | Output::Table | Output::Raw => {
                writeln!(self.out, "{}", document.compact())
            }
        }
    }

    /// Sets the order of the next table's columns.
    pub fn order_columns(&mut self, names: Vec<String>) {
        self.table = Table::with_order(names);
    }

    /// Ends a list of items, which may be empty.
    ///
    /// # Errors
    /// The output cannot be written.
    pub fn end_list(&mut self) -> io::Result<()> {
        std::mem::take(&mut self.table).end(self.out, self.style)?;
        if std::mem::take(&mut self.items) == 0 && self.output == Output::Yaml {
            writeln!(self.out, "[]")?;
        }
        Ok(())
    }

    /// Prints bytes unchanged, regardless of the output format.
    ///
    /// # Errors
    /// The output cannot be written.
    pub fn bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.out.write_all(bytes)
    }

    /// Writes all buffered output.
    ///
    /// # Errors
    /// The output cannot be written.
    pub fn flush(&mut self) -> io::Result<()> {
        self.end_table()?;
        self.out.flush()
    }

    /// Writes all buffered output in the middle of a list. A table continues under a new heading.
    pub(crate) fn flush_items(&mut self) -> io::Result<()> {
        let items = self.items;
        self.flush()?;
        self.items = items;
        Ok(())
    }

    /// Prints the buffered rows of a list that was interrupted.
    fn end_table(&mut self) -> io::Result<()> {
        self.items = 0;
        std::mem::take(&mut self.table).end(self.out, self.style)
    }
}

/// Serializes a value. Quotes strings that YAML 1.1 parsers, which are still common, would misread: `NO` as false, or
/// `12:30` as 750.
fn yaml(value: &Value) -> io::Result<String> {
    let options = serde_saphyr::ser_options! { prefer_block_scalars: false };
    serde_saphyr::to_string_with_options(value, options).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// The output for a list of these values.
    fn printed(output: Output, values: &[Value]) -> String {
        let mut out = Vec::new();
        let mut printer = Printer::new(&mut out, output, Style::PLAIN);
        for value in values {
            printer.item(|out| writeln!(out, "text"), || value.clone()).unwrap();
        }
        printer.end_list().unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn list_round_trips_in_every_format() {
        let values = [json!({"key": "a", "version": 1}), json!({"key": "b\n\u{1b}", "version": 20})];
        let json: Vec<Value> =
            printed(Output::Json, &values).lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        assert_eq!(json, values);
        let yaml: Vec<Value> = serde_saphyr::from_str(&printed(Output::Yaml, &values)).unwrap();
        assert_eq!(yaml, values);
        assert_eq!(printed(Output::Text, &values), "text\ntext\n");
        assert_eq!(printed(Output::Table, &values), "KEY        VERSION\na          1\nb\\n\\x1b    20\n");
        assert_eq!(printed(Output::Raw, &values[..1]), "a\t1\n");
    }

    #[test]
    fn yaml_quotes_ambiguous_strings() {
        for text in
            ["NO", "y", "12:30", "1_000", "2026-01-05", "0x1F", "~", "", "00042", "1e3", "a: b", "'", " a"]
        {
            let printed = printed(Output::Yaml, &[json!({ "value": text })]);
            let value = printed.trim_end().strip_prefix("- value: ").unwrap();
            assert!(value.starts_with(['"', '\'']), "{printed}");
        }
    }

    #[test]
    fn row_with_a_new_column_starts_a_new_table_heading() {
        let mut values = vec![json!({ "key": "a", "value": "1" }); 1_000];
        values.extend([json!({ "key": "b", "value_base64": "AP8=" }), json!({ "key": "c", "value": "3" })]);
        let table = printed(Output::Table, &values);
        let end: Vec<&str> = table.lines().skip(1_001).collect();
        assert_eq!(end, ["", "KEY    VALUE    VALUE_BASE64", "b               AP8=", "c      3"]);
    }

    #[test]
    fn empty_list_prints_brackets_only_in_yaml() {
        assert_eq!(printed(Output::Yaml, &[]), "[]\n");
        for output in [Output::Text, Output::Table, Output::Json, Output::Raw] {
            assert_eq!(printed(output, &[]), "");
        }
    }

    #[test]
    fn nested_rows_are_printed_as_a_table() {
        let value = json!({"healthy": true, "members": [{"node_id": "n1", "problems": ["a", "b"]}]});
        let mut out = Vec::new();
        Printer::new(&mut out, Output::Table, Style::PLAIN).result(|_| Ok(()), || value).unwrap();
        assert_eq!(
            String::from_utf8(out).unwrap(),
            "HEALTHY\ntrue\n\nmembers\nNODE_ID    PROBLEMS\nn1         a; b\n"
        );
    }
}
