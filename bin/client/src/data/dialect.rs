//! The conventions by which a table is read. The same bytes can be valid in two dialects and mean different rows, so
//! `import` never guesses: it reads a spreadsheet's table, and warns if the file may be PostgreSQL's. It fails if
//! the file has PostgreSQL's NULLs, or if the two readings would not even have the same rows.

use std::io::{self, BufReader, Read};

use super::decode::Text;
use super::postgres::{self, Format, unescaped};
use super::rows::{Row, Separator, Table, rows};
use super::spaces::Spaces;
use super::warnings::Warnings;

const AMBIGUOUS: &str = "a quote would merge several lines into one row, although each is a complete row: if they are \
                         one row, use --dialect spreadsheet";

/// The program that wrote a table.
#[derive(clap::ValueEnum, Clone, Copy, Default, PartialEq, Eq, Debug)]
pub enum Dialect {
    /// Like spreadsheet, but reject a table with PostgreSQL's NULLs.
    #[default]
    Auto,
    /// CSV or TSV with quoted fields.
    Spreadsheet,
    /// The text format of COPY: tabs, backslash escapes, and no quoting.
    PostgresText,
    /// The CSV format of COPY: an empty field without quotes is null.
    PostgresCsv,
}

impl Dialect {
    pub(super) fn is_postgres(self) -> bool {
        matches!(self, Self::PostgresText | Self::PostgresCsv)
    }

    /// Opens a table, or returns the line and the error of its header row.
    pub(super) fn open<'r>(
        self,
        text: Text<'r>,
        spaces: Spaces,
        separator: Option<Separator>,
        warnings: &Warnings,
    ) -> Result<Table<'r>, (u64, io::Error)> {
        match self {
            Self::Auto => {
                let all = Box::new(BufReader::new(Watched { from: text.all, warnings: warnings.clone() }));
                let table = rows(Text { head: text.head, all }, spaces, separator)?;
                if table.separator != b'\t' {
                    return Ok(table);
                }
                let warnings = warnings.clone();
                let checked = table.rows.map(move |(line, row)| {
                    let is_ambiguous =
                        row.as_ref().is_ok_and(may_be_several) && !warnings.dialect_signs().is_ruled_out;
                    (line, if is_ambiguous { Err(io::Error::other(AMBIGUOUS)) } else { row })
                });
                Ok(Table { rows: Box::new(checked), ..table })
            }
            Self::Spreadsheet => rows(text, spaces, separator),
            Self::PostgresText => postgres::open(text, Format::Text).map_err(|error| (1, error)),
            Self::PostgresCsv => postgres::open(text, Format::Csv).map_err(|error| (1, error)),
        }
    }
}

/// Whether a tab-separated row spans several lines, each of which would be a whole row if quotes had no meaning.
fn may_be_several(row: &Row) -> bool {
    if !row.iter().any(|(_, text)| text.contains('\n')) {
        return false;
    }
    let fields: Vec<&str> = row.iter().map(|(_, text)| text.as_str()).collect();
    fields.join("\t").split('\n').all(|line| line.split('\t').count() == row.len())
}

/// The evidence that PostgreSQL has written a table, and means other cells than a spreadsheet would.
#[derive(Default, Debug)]
pub(super) struct Signs {
    /// The number of tabs in the header row once it has ended, and in the current line.
    header_tabs: Option<usize>,
    tabs: usize,
    /// The last three bytes, oldest first.
    recent: [u8; 3],
    is_in_escape: bool,
    is_ruled_out: bool,
    is_in_quotes: bool,
    has_quote_or_escape: bool,
    has_null_escape: bool,
    has_bare_empty: bool,
    has_quoted_empty: bool,
}

impl Signs {
    pub(super) fn warning(&self) -> Option<&'static str> {
        (self.has_quote_or_escape && !self.is_ruled_out).then_some(
            "quotes and backslashes are read as a spreadsheet writes them, which alters or merges the rows of \
             PostgreSQL's text format; choose --dialect postgres-text or --dialect spreadsheet",
        )
    }

    /// Fails if NULL would become a string. `null_texts` are the cells that the user has declared to be null.
    pub(super) fn check_nulls(&self, null_texts: &[String]) -> Result<(), String> {
        let (sign, dialect) = if self.has_null_escape && !null_texts.iter().any(|text| text == "\\N") {
            ("the cell \\N", "postgres-text")
        } else if self.has_bare_empty && self.has_quoted_empty && !self.is_ruled_out {
            ("empty cells both with and without quotes", "postgres-csv")
        } else {
            return Ok(());
        };
        Err(format!(
            "the table has {sign}, as PostgreSQL writes NULL: use --dialect {dialect} or --dialect spreadsheet"
        ))
    }

    fn take(&mut self, byte: u8) {
        let [third, second, last] = self.recent;
        self.recent = [second, last, byte];
        match self.header_tabs {
            None => self.is_ruled_out |= byte == b'"',
            Some(0) if self.is_in_quotes || byte == b'"' => self.is_in_quotes ^= byte == b'"',
            Some(0) => {
                let ends_field = matches!(byte, b',' | b'\r' | b'\n');
                self.has_bare_empty |= (ends_field && last == b',') || (last == b'\n' && byte == b',');
                self.has_quoted_empty |=
                    ends_field && matches!([third, second, last], [b',' | b'\n', b'"', b'"']);
            }
            Some(tabs) => {
                self.is_ruled_out |= byte == b'\n' && self.tabs != 0 && self.tabs != tabs;
                self.has_quote_or_escape |= (byte == b'"' && matches!(last, b'\t' | b'\n'))
                    || (self.is_in_escape && unescaped(char::from(byte)).is_some());
                self.has_null_escape |= matches!(
                    [third, second, last, byte],
                    [b'\t' | b'\n', b'\\', b'N', b'\t' | b'\r' | b'\n']
                );
                self.is_in_escape = byte == b'\\' && !self.is_in_escape;
            }
        }
        self.tabs += usize::from(byte == b'\t');
        if byte == b'\n' {
            self.header_tabs.get_or_insert(self.tabs);
            self.tabs = 0;
        }
    }
}

/// Collects the signs in the bytes that are read.
struct Watched<R> {
    from: R,
    warnings: Warnings,
}

impl<R: Read> Read for Watched<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let length = self.from.read(out)?;
        let mut signs = self.warnings.dialect_signs();
        out[..length].iter().for_each(|byte| signs.take(*byte));
        Ok(length)
    }
}
