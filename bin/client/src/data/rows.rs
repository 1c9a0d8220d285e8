//! Reads a CSV or TSV table as spreadsheets save it: separated by commas, semicolons, tabs or bars, with column names
//! in the first row.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, Read};
use std::rc::Rc;

use super::decode::{NOT_UTF8, Text};
use super::formula::unguarded;
use super::lines::DEADLINE;
use super::spaces::{Spaces, Trimmed};

/// The header that `export --csv` writes. Formula guards are removed only from tables with this header.
pub(super) const EXPORT_COLUMNS: [&str; 3] = ["key", "value", "version"];

/// A row's fields, each with its column name. A cell that is NULL has no field.
pub(super) type Row = Vec<(String, String)>;

/// The line on which a row begins, and the row or its error.
pub(super) type Numbered = (u64, io::Result<Row>);

/// What separates the fields of a table.
#[derive(clap::ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
#[allow(missing_docs, reason = "the help would repeat each name")]
pub enum Separator {
    #[value(alias = ",")]
    Comma = b',',
    #[value(alias = ";")]
    Semicolon = b';',
    Tab = b'\t',
    #[value(alias = "|")]
    Bar = b'|',
}

const SEPARATORS: &[u8] = b",;\t|";

/// A table whose header row has been read.
pub(super) struct Table<'r> {
    pub(super) names: Vec<String>,
    /// The line of the header row.
    pub(super) line: u64,
    pub(super) separator: u8,
    pub(super) rows: Box<dyn Iterator<Item = Numbered> + 'r>,
}

/// Opens a table. Rows without any text are skipped, even above the header, because spreadsheets write such rows for
/// cleared cells.
///
/// # Errors
/// The header row is invalid or ambiguous. The error includes its line number.
pub(super) fn rows(
    text: Text<'_>,
    spaces: Spaces,
    separator: Option<Separator>,
) -> Result<Table<'_>, (u64, io::Error)> {
    let Text { head, mut all } = text;
    let end = head.iter().position(|byte| matches!(byte, b'\r' | b'\n')).unwrap_or(head.len());
    // Excel declares the separator in a first line such as `sep=;`.
    let (declared, head, first_line) = match head[..end].strip_prefix(b"sep=") {
        Some(separator) => {
            let length = end + if head[end..].starts_with(b"\r\n") { 2 } else { 1 };
            io::copy(&mut (&mut all).take(length as u64), &mut io::sink()).map_err(|error| (1, error))?;
            (separator.first().copied(), head.get(length..).unwrap_or_default(), 2)
        }
        None => (None, &head[..], 1),
    };
    let declared = separator.map(|separator| separator as u8).or(declared);
    let separator = separator_of(head, declared, spaces).map_err(|error| (first_line, error))?;
    if spaces == Spaces::Trim {
        all = Box::new(BufReader::new(Trimmed::new(all, separator)));
    }
    let row_starts = RowStarts::default();
    let scanner = RowScanner {
        from: all,
        separator,
        state: ScanState::RowStart,
        line: first_line,
        after_return: false,
        quote: 0,
        row_starts: Rc::clone(&row_starts),
        pending_error: None,
    };
    let mut reader = csv::ReaderBuilder::new();
    let reader = reader.delimiter(separator).flexible(true).has_headers(false).from_reader(scanner);
    let mut last = first_line;
    let mut records = reader.into_records().map(move |record| {
        // A read error may belong to no row. It is then reported at the previous row's line.
        last = row_starts.borrow_mut().pop_front().unwrap_or(last);
        (last, record.map_err(of_table))
    });
    let has_no_text = |record: &csv::StringRecord| record.iter().all(|text| text.trim().is_empty());
    let header = records.find(|(_, record)| !record.as_ref().is_ok_and(has_no_text));
    let (line, header) = header.unwrap_or_else(|| (first_line, Ok(csv::StringRecord::new())));
    let names: Vec<String> =
        header.map_err(|error| (line, error))?.iter().map(|name| name.trim().to_owned()).collect();
    check_names(&names).map_err(|error| (line, error))?;
    let columns = names.clone();
    // A spreadsheet may have added columns without names.
    let is_own = names.iter().filter(|name| !name.is_empty() && *name != DEADLINE).eq(EXPORT_COLUMNS);
    let text_of: fn(&str) -> String = if is_own { unguarded } else { str::to_owned };
    let rows = records.map(move |(line, row)| (line, row.and_then(|row| named(&columns, &row, text_of))));
    let is_blank = |row: &Row| row.iter().all(|(_, text)| text.is_empty());
    let rows = Box::new(rows.filter(move |(_, row)| !row.as_ref().is_ok_and(is_blank)));
    Ok(Table { names, line, separator, rows })
}

fn named(names: &[String], row: &csv::StringRecord, text_of: fn(&str) -> String) -> io::Result<Row> {
    // DOS and Windows programs may append a Ctrl-Z after the last line.
    let is_blank = row.len() == 1 && row[0].trim_end_matches('\u{1a}').trim().is_empty();
    if row.len() != names.len() && !is_blank {
        let (fields, columns) = (row.len(), names.len());
        let advice = if fields > columns {
            "put quotes around fields that contain the separator"
        } else {
            "add a separator for each empty field, or remove the line if it is not data"
        };
        return Err(io::Error::other(format!(
            "the row has {fields} fields, but the header row has {columns}: {advice}"
        )));
    }
    let fields = names.iter().cloned().zip(row.iter().map(text_of));
    let is_nothing = |(name, text): &(String, String)| is_blank || (name.is_empty() && text.is_empty());
    Ok(fields.filter(|field| !is_nothing(field)).collect())
}

pub(super) fn check_names(names: &[String]) -> io::Result<()> {
    let twice = names.iter().enumerate().find(|(at, name)| !name.is_empty() && names[..*at].contains(name));
    match twice {
        Some((_, name)) => Err(io::Error::other(format!("two columns are named \"{name}\": rename one"))),
        None => Ok(()),
    }
}

/// Returns the declared separator, or else the only one that the header row has outside quotes.
///
/// # Errors
/// The header row has several, or a space after one. Each reading of such a table would store other values.
fn separator_of(head: &[u8], declared: Option<u8>, spaces: Spaces) -> io::Result<u8> {
    let candidates = if declared.is_some() { declared.as_slice() } else { SEPARATORS };
    let is_line_end = |byte: &u8| matches!(byte, b'\r' | b'\n');
    let is_text = |byte: &u8| !(byte.is_ascii_whitespace() || *byte == b'"' || candidates.contains(byte));
    let blank = &head[..head.iter().position(is_text).unwrap_or(0)];
    let header = &head[blank.iter().rposition(is_line_end).map_or(0, |end| end + 1)..];
    let (mut found, mut is_spaced) = (None, false);
    let (mut is_quoted, mut may_open_quote) = (false, true);
    for (at, byte) in header.iter().enumerate() {
        match byte {
            // The second quote of an escaped pair opens the field again.
            b'"' if may_open_quote => is_quoted = !is_quoted,
            _ if is_quoted => {}
            _ if is_line_end(byte) => break,
            _ if candidates.contains(byte) => {
                if let Some(other) = found.replace(*byte).filter(|other| other != byte) {
                    let [one, other] = [other, *byte].map(u8::escape_ascii);
                    return Err(io::Error::other(format!(
                        "the header row has two separators, '{one}' and '{other}': put quotes around the names that \
                         contain one, or import with --separator"
                    )));
                }
                is_spaced |= header.get(at + 1) == Some(&b' ');
                may_open_quote = true;
            }
            b' ' => {}
            _ => may_open_quote = false,
        }
    }
    if is_spaced && spaces == Spaces::Auto {
        return Err(io::Error::other(
            "the header row has a space after a separator, so spaces may or may not belong to the values: remove \
             them, or import with --spaces trim or --spaces keep",
        ));
    }
    Ok(declared.or(found).unwrap_or(b','))
}

fn of_table(error: csv::Error) -> io::Error {
    match error.into_kind() {
        csv::ErrorKind::Io(error) => error,
        csv::ErrorKind::Utf8 { .. } => io::Error::other(NOT_UTF8),
        other => io::Error::other(format!("cannot parse the table: {other:?}")),
    }
}

/// The starting lines of the rows that have been scanned but not yet returned.
type RowStarts = Rc<RefCell<VecDeque<u64>>>;

/// The scanner's position within a row.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ScanState {
    RowStart,
    FieldStart,
    Field,
    Quoted,
    /// After a quote in a quoted field: the closing one, or the first of an escaped pair.
    QuoteInQuoted,
}

/// Scans the bytes on their way to the CSV parser, and records the line on which each row begins. It also rejects two
/// errors that the parser accepts: an unclosed quote, which would swallow the rest of the file, and text after a
/// closing quote, which would alter the field.
struct RowScanner<R> {
    from: R,
    separator: u8,
    state: ScanState,
    line: u64,
    after_return: bool,
    /// The line of the most recent opening quote.
    quote: u64,
    row_starts: RowStarts,
    /// An error in the next row. It is returned once the earlier rows have been read.
    pending_error: Option<io::Error>,
}

impl<R> RowScanner<R> {
    fn take(&mut self, byte: u8) -> io::Result<()> {
        let is_end = matches!(byte, b'\r' | b'\n');
        if self.state == ScanState::RowStart && !is_end {
            self.row_starts.borrow_mut().push_back(self.line);
            self.state = ScanState::FieldStart;
        }
        self.state = match (self.state, byte) {
            (ScanState::Quoted, b'"') => ScanState::QuoteInQuoted,
            (ScanState::Quoted, _) => ScanState::Quoted,
            (ScanState::QuoteInQuoted, b'"') => ScanState::Quoted,
            (ScanState::FieldStart, b'"') => {
                self.quote = self.line;
                ScanState::Quoted
            }
            (_, _) if is_end => ScanState::RowStart,
            (_, byte) if byte == self.separator => ScanState::FieldStart,
            (ScanState::QuoteInQuoted, _) => return Err(self.text_after_quote(byte)),
            (_, _) => ScanState::Field,
        };
        // CRLF counts as one line ending.
        self.line += u64::from(is_end && !(byte == b'\n' && self.after_return));
        self.after_return = byte == b'\r';
        Ok(())
    }

    /// The error for a `byte` after a closing quote, with its likely cause.
    fn text_after_quote(&self, byte: u8) -> io::Error {
        // Spark and MySQL escape with a backslash.
        let escape = "write a quote inside a quoted field as \"\", not as \" or \\\"";
        io::Error::other(if self.quote < self.line {
            format!(
                "the quote that opens on line {} ends in the middle of a field on line {}: add the missing closing \
                 quote, or {escape}",
                self.quote, self.line
            )
        } else if byte == b' ' {
            format!("a space follows a closing quote: remove it (import: --spaces trim), or {escape}")
        } else {
            format!("text follows a closing quote: {escape}")
        })
    }
}

impl<R: BufRead> Read for RowScanner<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if let Some(error) = self.pending_error.take() {
            return Err(error);
        }
        let length = self.from.read(out)?;
        let mut row_start = 0;
        for (at, byte) in out[..length].iter().enumerate() {
            if self.state == ScanState::RowStart {
                row_start = at;
            }
            match self.take(*byte) {
                Ok(()) => {}
                Err(error) if row_start == 0 => return Err(error),
                Err(error) => {
                    self.pending_error = Some(error);
                    return Ok(row_start);
                }
            }
        }
        if length == 0 && !out.is_empty() && self.state == ScanState::Quoted {
            return Err(io::Error::other(format!(
                "the quote that opens on line {} is never closed",
                self.quote
            )));
        }
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(table: &str) -> Result<Vec<(u64, String)>, String> {
        let table = rows(Text::of_file(table.as_bytes()).unwrap(), Spaces::Auto, None);
        let rows = table.map_err(|(line, error)| format!("line {line}: {error}"))?.rows;
        let shown = |(line, row): (u64, io::Result<Row>)| {
            let row = row.map_err(|error| format!("line {line}: {error}"))?;
            let fields: Vec<String> = row.iter().map(|(name, text)| format!("{name}={text}")).collect();
            Ok((line, fields.join(" ")))
        };
        rows.map(shown).collect()
    }

    #[test]
    fn rows_have_line_numbers_and_blank_rows_are_skipped() {
        let wanted = Ok(vec![(3, "a=1 b=x\ny".to_owned()), (6, "a=2 b=".to_owned())]);
        let table = "\na,b,\n1,\"x\ny\",\n,,\n2,,\n";
        assert_eq!(read(table), wanted);
        assert_eq!(read(&table.replace("x\ny", "x¶y").replace('\n', "\r\n").replace('¶', "\n")), wanted);
        assert_eq!(read(&table.replace("x\ny", "x¶y").replace('\n', "\r").replace('¶', "\n")), wanted);
        assert_eq!(read("a,b"), Ok(Vec::new()));
    }

    #[test]
    fn separator_is_detected_or_read_from_the_sep_line() {
        for table in
            ["\"a,\";b\n1;2", "sep=;\r\n\"a,\";b\r\n1;2", "sep=\t\n\"a,\"\tb\n1\t2", "sep=;\r\"a,\";b\r1;2"]
        {
            let line = if table.starts_with("sep") { 3 } else { 2 };
            assert_eq!(read(table), Ok(vec![(line, "a,=1 b=2".to_owned())]), "{table:?}");
        }
        for (table, wanted) in [
            ("a;\"b, \"\"c\"\", d\"\n1;2,5\n", "a=1 b, \"c\", d=2,5"),
            ("sep=;\na;b, c\n1;2,5\n", "a=1 b, c=2,5"),
            ("5\" nails;b\n1;2,5\n", "5\" nails=1 b=2,5"),
            ("\r\na;b\r\n1;2\r\n", "a=1 b=2"),
            ("a|b\n1|2\n", "a=1 b=2"),
            (" \n;\na;b\n1;2\n", "a=1 b=2"),
            ("a\nx;y\n", "a=x;y"),
            ("a,b\r\n1,2\r\n\u{1a}", "a=1 b=2"),
        ] {
            let rows = read(table).unwrap_or_else(|error| panic!("{table:?}: {error}"));
            assert_eq!(rows.into_iter().map(|(_, row)| row).collect::<Vec<_>>(), [wanted], "{table:?}");
        }
    }

    #[test]
    fn malformed_tables_are_rejected() {
        for (table, reason) in [
            ("a,b\n1,2\n3,\"x\n4,5\n6,7\n", "the quote that opens on line 3 is never closed"),
            ("a,b\n \n1\n", "line 3: the row has 1 fields"),
            ("key,a;b;c\nk,1;2;3\n", "line 1: the header row has two separators, ',' and ';'"),
            ("a, b\n1, 2\n", "--spaces trim or --spaces keep"),
            ("a,a \n1,2\n", "two columns are named \"a\""),
            ("a,b\n1,2\n3,\"{\\\"sum\\\":12}\"\n", "line 3: text follows a closing quote"),
            ("a,b\n1,\"x\" \n", "line 2: a space follows a closing quote"),
            ("a,\"b\\\"c\"\n1,2\n", "line 1: text follows a closing quote"),
            (
                "a,b\n1,\"x\n2,\"y\"\n",
                "line 2: the quote that opens on line 2 ends in the middle of a field on line 3",
            ),
            ("a,b\n1,2,5\n", "line 2: the row has 3 fields, but the header row has 2: put quotes around"),
        ] {
            let error = read(table).expect_err(reason);
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn rows_before_a_malformed_row_are_returned_unchanged() {
        let long = "x".repeat(100_000);
        let table = format!("a,b\n1,2\n\"y\ny\",{long}\n3,\"{long}\"z\n4,5\n");
        let rows = rows(Text::of_file(table.as_bytes()).unwrap(), Spaces::Auto, None).unwrap().rows;
        let rows: Vec<_> = rows.take(3).map(|(line, row)| (line, row.is_ok())).collect();
        assert_eq!(rows, [(2, true), (3, true), (5, false)]);
    }

    #[test]
    fn formula_guards_are_removed_only_from_exports() {
        let only_row = |table: &str| read(table).unwrap().remove(0).1;
        assert_eq!(only_row("key,value,version\n'-a,'''',7\n"), "key=-a value=''' version=7");
        assert_eq!(only_row("key,value,version,,\n'-a,'''',7,,\n"), "key=-a value=''' version=7");
        assert_eq!(only_row("key,value,note\n'-a,'''',''\n"), "key='-a value='''' note=''");
        assert_eq!(only_row("key,value\n'-',''\n"), "key='-' value=''");
    }
}
