//! Reads what PostgreSQL's `COPY ... TO` writes with a header row and otherwise default options, and its spellings of
//! arrays. The source is PostgreSQL's manual: "COPY, File Formats" and "Array Input and Output Syntax".
//!
//! The `csv` crate cannot read these files, because it does not report whether an empty field had quotes.

use std::io::{self, BufRead};
use std::iter;

use super::decode::{NOT_UTF8, Text};
use super::rows::{Row, Table, check_names};

/// PostgreSQL's limit on the dimensions of an array.
const DIMENSIONS_MAX: usize = 6;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    Text,
    Csv,
}

/// The fields of a row. `None` is NULL.
type Fields = Vec<Option<String>>;

/// Opens a table. Its rows omit the cells that are NULL.
pub(super) fn open(text: Text<'_>, format: Format) -> io::Result<Table<'_>> {
    let mut reader = Reader { from: text.all, format, line: 1 };
    let header = reader.read_row()?.unwrap_or_default();
    let names: Vec<String> = header.into_iter().map(Option::unwrap_or_default).collect();
    check_names(&names)?;
    let columns = names.clone();
    let rows = iter::from_fn(move || {
        let line = reader.line;
        let fields = reader.read_row().transpose()?;
        Some((line, fields.and_then(|fields| named(&columns, fields))))
    });
    let separator = if format == Format::Text { b'\t' } else { b',' };
    Ok(Table { names, line: 1, separator, rows: Box::new(rows) })
}

/// The character that a backslash and `letter` stand for in the text format.
pub(super) fn unescaped(letter: char) -> Option<char> {
    Some(match letter {
        'b' => '\u{8}',
        'f' => '\u{c}',
        'n' => '\n',
        'r' => '\r',
        't' => '\t',
        'v' => '\u{b}',
        '\\' => '\\',
        _ => return None,
    })
}

/// Converts an array such as `{a,"b c",NULL}` to JSON. `convert` returns the JSON of an element.
pub(super) fn array(text: &str, convert: fn(&str) -> Option<String>) -> Option<String> {
    let mut json = String::new();
    let rest = append_array(text, convert, DIMENSIONS_MAX, &mut json)?;
    rest.is_empty().then_some(json)
}

/// Converts the array at the start of `text`, and returns the text after it.
fn append_array<'t>(
    text: &'t str,
    convert: fn(&str) -> Option<String>,
    dimensions: usize,
    json: &mut String,
) -> Option<&'t str> {
    let inner_dimensions = dimensions.checked_sub(1)?;
    let mut rest = text.strip_prefix('{')?;
    json.push('[');
    while !rest.starts_with('}') {
        if !json.ends_with('[') {
            rest = rest.strip_prefix(',')?;
            json.push(',');
        }
        if rest.starts_with('{') {
            rest = append_array(rest, convert, inner_dimensions, json)?;
        } else if let Some(quoted) = rest.strip_prefix('"') {
            let mut characters = quoted.chars();
            let mut element = String::new();
            loop {
                match characters.next()? {
                    '"' => break,
                    '\\' => element.push(characters.next()?),
                    other => element.push(other),
                }
            }
            json.push_str(&convert(&element)?);
            rest = characters.as_str();
        } else {
            // An element that has any of these characters is quoted.
            let (element, after) = rest.split_at(rest.find([',', '}', '{', '"', '\\', ' '])?);
            match element {
                "" => return None,
                "NULL" => json.push_str("null"),
                _ => json.push_str(&convert(element)?),
            }
            rest = after;
        }
    }
    json.push(']');
    rest.strip_prefix('}')
}

struct Reader<'r> {
    from: Box<dyn BufRead + 'r>,
    format: Format,
    /// The number of the next line.
    line: u64,
}

impl Reader<'_> {
    fn read_row(&mut self) -> io::Result<Option<Fields>> {
        let mut row = Vec::new();
        let mut is_quoted = false;
        while row.is_empty() || is_quoted {
            let start = row.len();
            self.from.read_until(b'\n', &mut row)?;
            if row.is_empty() {
                return Ok(None);
            }
            if !row[start..].ends_with(b"\n") {
                return Err(io::Error::other(
                    "the file is truncated: the row lacks its line ending or a closing quote",
                ));
            }
            self.line += 1;
            if self.format == Format::Csv {
                is_quoted =
                    row[start..].iter().fold(is_quoted, |is_quoted, byte| is_quoted ^ (*byte == b'"'));
            }
        }
        let row = std::str::from_utf8(&row).map_err(|_| io::Error::other(NOT_UTF8))?;
        let row = row.trim_end_matches(['\r', '\n']);
        let fields: io::Result<Fields> = match self.format {
            Format::Text => row.split('\t').map(text_field).collect(),
            Format::Csv => {
                let is_separator = |character: char| {
                    is_quoted ^= character == '"';
                    character == ',' && !is_quoted
                };
                row.split(is_separator).map(csv_field).collect()
            }
        };
        fields.map(Some)
    }
}

fn text_field(field: &str) -> io::Result<Option<String>> {
    if field == "\\N" {
        return Ok(None);
    }
    let unknown = || io::Error::other("a backslash starts no escape that COPY writes: check --dialect");
    let mut text = String::with_capacity(field.len());
    let mut characters = field.chars();
    while let Some(character) = characters.next() {
        text.push(match character {
            '\\' => characters.next().and_then(unescaped).ok_or_else(unknown)?,
            other => other,
        });
    }
    Ok(Some(text))
}

fn csv_field(field: &str) -> io::Result<Option<String>> {
    match field.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
        Some(inner) if inner.split("\"\"").all(|part| !part.contains('"')) => {
            Ok(Some(inner.replace("\"\"", "\"")))
        }
        None if !field.contains('"') => Ok((!field.is_empty()).then(|| field.to_owned())),
        Some(_) | None => Err(io::Error::other(
            "a field has a stray quote: export with the default DELIMITER, QUOTE and ESCAPE",
        )),
    }
}

fn named(names: &[String], fields: Fields) -> io::Result<Row> {
    if fields.len() != names.len() {
        return Err(io::Error::other(format!(
            "the row has {} fields, but the header row has {}: check --dialect",
            fields.len(),
            names.len()
        )));
    }
    Ok(names.iter().zip(fields).filter_map(|(name, field)| Some((name.clone(), field?))).collect())
}

#[cfg(test)]
mod tests;
