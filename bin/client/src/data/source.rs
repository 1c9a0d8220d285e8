//! The input of `import`: a file in any supported format, read as keys and values. Errors name the file and the line.

use std::io::BufRead;

use bytes::Bytes;
use krita_toolkit::counters::Counters;
use krita_toolkit::queues;

use super::forms::{Columns, InputKind, JsonLines, as_lines, reject_dropped};
use super::lines::{Line, ignored_fields, object, parse_object, prefixed};
use super::sequence::SequenceCheck;
use crate::failure::{Failure, Result, refused};

/// A file that is being read.
pub(crate) struct ImportReader<'r> {
    formed: JsonLines<'r>,
    columns: Columns,
    name: String,
    /// The prefix by which an export has selected its keys, after `--key-prefix`. Empty until a header is read.
    exported_prefix: Bytes,
}

impl<'r> ImportReader<'r> {
    /// Detects the format. `name` identifies the file in messages.
    ///
    /// # Errors
    /// The file cannot be read or is not text.
    pub(crate) fn open(from: impl BufRead + 'r, columns: &Columns, name: &str) -> Result<Self> {
        let formed = as_lines(from, InputKind::Pairs(columns.clone()))
            .map_err(|error| refused!("{name}: {error}; nothing was imported"))?;
        Ok(Self { formed, columns: columns.clone(), name: name.to_owned(), exported_prefix: Bytes::new() })
    }

    /// Reads and validates the whole file, and passes each offset to `progress`.
    ///
    /// # Errors
    /// The first problem in the file.
    pub(crate) fn check(&mut self, progress: impl Fn(u64)) -> Result<SequenceCheck> {
        let mut order = self.order();
        let mut counters = Counters::default();
        while let Some(line) = self.next(0)? {
            self.check_order(&mut order, &line, 0)?;
            self.hold_back(&mut counters, &line, 0)?;
            progress(self.offset());
        }
        let name = &self.name;
        let refused = |reason: String| refused!("{name}: {reason}; nothing was imported");
        order.end().map_err(refused)?;
        counters.check_selected_by(&self.exported_prefix).map_err(refused)?;
        Ok(order)
    }

    /// Adds the line that was read last to `counters` if it is a cell. Returns true if it is a cell, or is skipped.
    pub(super) fn hold_back(&self, counters: &mut Counters, line: &Line, imported: u64) -> Result<bool> {
        let Line::Pair(key, value, deadline_ms) = line else { return Ok(false) };
        let is_held = self
            .is_skipped(line)
            .and_then(|is_skipped| Ok(is_skipped || counters.take(key, value, *deadline_ms)?));
        is_held.map_err(|reason| self.invalid(&reason, imported))
    }

    fn is_skipped(&self, line: &Line) -> Result<bool, String> {
        let Line::Pair(key, ..) = line else { return Ok(false) };
        let original = &key[self.columns.key_prefix.as_ref().map_or(0, String::len)..];
        queues::is_skipped(&[original, &key[..]], self.columns.skip_queues)
    }

    /// The prefix of all keys of an export, as they are imported. Empty for other input.
    pub(super) fn exported_prefix(&self) -> &[u8] {
        &self.exported_prefix
    }

    /// Returns a new check for the order of the lines in this file.
    pub(super) fn order(&self) -> SequenceCheck {
        SequenceCheck::of_unknown(!self.columns.last_wins)
    }

    /// Returns the next line, or `None` at the end. `imported` is the number of keys already written, for error
    /// messages.
    pub(super) fn next(&mut self, imported: u64) -> Result<Option<Line>> {
        self.parse_next().map_err(|reason| self.invalid(&reason, imported))
    }

    /// Checks that the line that was read last may appear here.
    pub(super) fn check_order(&self, order: &mut SequenceCheck, line: &Line, imported: u64) -> Result {
        order.skipped += u64::from(self.is_skipped(line) == Ok(true));
        order.take(line, self.formed.lines.number).map_err(|reason| self.invalid(&reason, imported))
    }

    /// The number of bytes read, after conversion to JSON Lines.
    pub(super) fn offset(&self) -> u64 {
        self.formed.lines.offset
    }

    /// The line that was read last, after conversion to JSON Lines.
    pub(super) fn last(&self) -> &[u8] {
        self.formed.lines.last()
    }

    /// Prints the warnings for the lines read so far.
    pub(super) fn print_warnings(&self) {
        self.formed.warnings.print(&self.name);
    }

    fn parse_next(&mut self) -> Result<Option<Line>, String> {
        let JsonLines { lines, warnings, .. } = &mut self.formed;
        let Some(text) = lines.next().map_err(|error| error.to_string())? else { return Ok(None) };
        warnings.dialect_signs().check_nulls(&self.columns.types.null_texts)?;
        let object = object(text)?;
        let key_prefix = self.columns.key_prefix.as_deref().unwrap_or_default();
        let (key, value, deadline_ms) = match parse_object(&object)? {
            Line::Pair(key, value, deadline_ms) => (key, value, deadline_ms),
            Line::Header(header) => {
                self.exported_prefix = [key_prefix.as_bytes(), &header.prefix[..]].concat().into();
                return Ok(Some(Line::Header(header)));
            }
            line @ Line::End(_) => return Ok(Some(line)),
        };
        reject_dropped(ignored_fields(&object))?;
        Ok(Some(Line::Pair(prefixed(key_prefix, key)?, value, deadline_ms)))
    }

    fn invalid(&self, reason: &str, imported: u64) -> Failure {
        let done = match imported {
            0 => "nothing was imported".to_owned(),
            keys => format!("{keys} keys from earlier lines were imported"),
        };
        refused!("{}, {}: {reason}; {done}", self.name, self.formed.lines.position())
    }
}

#[cfg(test)]
pub(super) mod tests {
    use clap::Parser;

    use super::*;
    use crate::data::inference::infer;
    use crate::data::{Arguments, Command};

    const PAYMENTS: [&str; 3] = [
        "id,payer,payee,value,currency\np1,ann,bob,12.50,EUR\n",
        r#"{"id":"p1","payer":"ann","payee":"bob","value":12.50,"currency":"EUR"}"#,
        r#"[{"id":"p1","payer":"ann","payee":"bob","value":12.50,"currency":"EUR"}]"#,
    ];

    /// Parses a file with these flags. Returns its pairs as `key=value`, and the warnings.
    pub(in crate::data) fn import(file: &str, flags: &str) -> Result<(Vec<String>, String), String> {
        let words = ["kritaclient", "import", "f"].into_iter().chain(flags.split_whitespace());
        let Command::Import { columns, .. } = Arguments::parse_from(words).command else { panic!("{flags}") };
        let inferred = columns.types.infer_types.then(|| infer(file.as_bytes(), &columns).0);
        let mut source =
            ImportReader::open(file.as_bytes(), inferred.as_ref().unwrap_or(&columns), "f").unwrap();
        let mut pairs = Vec::new();
        while let Some(line) = source.next(0).map_err(|failure| failure.message().unwrap())? {
            if let Line::Pair(key, value, _) = line {
                pairs.push(String::from_utf8([&key[..], b"=", &value].concat()).unwrap());
            }
        }
        Ok((pairs, source.formed.warnings.messages("f").join("\n")))
    }

    #[test]
    fn columns_are_dropped_only_if_the_value_column_is_named() {
        for file in PAYMENTS {
            let error = import(file, "--key-column id").unwrap_err();
            assert!(error.contains(": payer, payee, currency;") && error.contains("--whole-row"), "{error}");
            assert_eq!(import(file, "--key-column id --value-column value").unwrap().0, ["p1=12.50"]);
        }
    }

    #[test]
    fn row_of_totals_needs_a_flag() {
        let table = "id,n\ntotally,1\nGrand Total:,1\n";
        for key in ["--key-column id", "--key-template <#>"] {
            assert!(import(table, key).unwrap_err().contains("line 3: this looks like"));
            assert_eq!(import(table, &format!("{key} --keep-totals")).unwrap().0.len(), 2);
        }
    }

    #[test]
    fn refusal_names_every_column_that_would_be_dropped() {
        for (file, flags, ignored) in [
            ("key,value,ttl\na,1,\nb,2,60\n", "", "ttl"),
            ("key,value,\na,1,x\n", "", "(unnamed)"),
            ("key,Value,value\na,1,2\n", "", "Value"),
            ("id,value,version\na,1,2\n", "--key-column id", "version"),
            ("id,key,value\na,b,1\n", "--key-template <id>", "key"),
            (r#"{"key":"a","value":"1","ttl":60}"#, "", "ttl"),
            (r#"[{"key":"a","value":"1"},{"key":"b","value":"1","version":"2.1"}]"#, "", "version"),
        ] {
            let error = import(file, flags).unwrap_err();
            assert!(error.contains(&format!("would be dropped: {ignored};")), "{file}: {error}");
        }
    }

    #[test]
    fn import_that_ignores_no_data_has_no_warnings() {
        for (file, flags) in [
            ("key,value,version\na,1,7\n", ""),
            ("key,value,note\na,1,\n", ""),
            ("key,value,value_base64\na,1,MQ==\n", ""),
            ("id,name\na,Ann\n", "--key-column id"),
            (r#"{"key":" a","value":"1","version":7}"#, ""),
        ] {
            assert_eq!(import(file, flags).unwrap().1, "", "{file}");
        }
    }

    #[test]
    fn whole_row_flag_imports_every_column() {
        let table = r#"{"currency":"EUR","id":"p1","payee":"bob","payer":"ann","value":"12.50"}"#;
        for (file, value) in PAYMENTS.into_iter().zip([table, PAYMENTS[1], PAYMENTS[1]]) {
            let (imported, note) = import(file, "--key-column id --whole-row").unwrap();
            assert_eq!(imported, [format!("p1={value}")]);
            // Only a table stores its numbers as text.
            assert!(if value == table { note.contains("--infer-types") } else { note.is_empty() }, "{note}");
        }
        let object = r#"{"key":"a","value":"1","n":2}"#;
        assert_eq!(import(object, "--whole-row").unwrap().0, [format!("a={object}")]);
    }

    #[test]
    fn key_prefix_applies_to_every_format() {
        let export =
            "{\"krita_export\":1}\n{\"key\":\"a\",\"value\":\"1\"}\n{\"krita_export_end\":true,\"keys\":1}";
        for file in [export, "key,value\na,1", r#"[{"key_base64":"YQ==","value":"1"}]"#] {
            assert_eq!(import(file, "--key-prefix p/").unwrap().0, ["p/a=1"], "{file}");
        }
    }

    #[test]
    fn keys_are_validated_with_and_without_their_prefix() {
        let long = import(&format!("key,value\n{},1", "k".repeat(4_095)), "--key-prefix p/").unwrap_err();
        assert!(long.contains("line 2: the key with --key-prefix has 4097 bytes"), "{long}");
        assert!(import("key,value\n,1", "--key-prefix p/").unwrap_err().contains("the key is empty"));
    }

    #[test]
    fn flags_settle_an_ambiguous_header() {
        let (pairs, _) = import("key,value,a;b\nk,1;2,3\n", "--separator , --value-column value").unwrap();
        assert_eq!(pairs, ["k=1;2"]);
        let (pairs, _) = import("value, key\n1, a\n2, \" b, c\"\n", "--spaces trim").unwrap();
        assert_eq!(pairs, ["a=1", " b, c=2"]);
        let kept = import("value, key\n1, a\n", "--spaces keep");
        assert_eq!(kept, Ok((vec![" a=1".to_owned()], String::new())));
    }

    #[test]
    fn spaces_around_keys_need_a_flag_except_in_an_export() {
        let table = "value,key\n1,a\n2, b\n";
        for flags in ["", "--key-template <#>/<key>"] {
            let error = import(table, flags).unwrap_err();
            assert!(error.contains("line 3: the key \" b\"") && error.contains("--spaces trim"), "{error}");
        }
        assert_eq!(import(table, "--spaces keep").unwrap().0, ["a=1", " b=2"]);
        assert_eq!(import("key,value,version\n b,2,7\n", "").unwrap().0, [" b=2"]);
        assert_eq!(
            import(table, "--spaces trim"),
            Ok((vec!["a=1".to_owned(), "b=2".to_owned()], String::new()))
        );
    }

    #[test]
    fn errors_name_the_line_and_the_cause() {
        let pair = r#"{"key":"a","value":"1"}"#;
        for (file, expected) in [
            (
                "Report\n\nkey;value\na;1\n".to_owned(),
                "line 1: the header row has no column \"key\", only Report",
            ),
            ("\n\nid,name\n1,x\n".to_owned(), "line 3: the header row has no column \"key\""),
            ("sep=;\nkey;key\n".to_owned(), "line 2: two columns"),
            (format!("[{pair},{pair},{{}}]"), "line 1, element 3: "),
            (format!("[\r\n{pair},\r\n{{}}]"), "line 3: "),
            (format!("[{pair}]\n\nx"), "line 3: "),
            (
                format!("{pair}\n{pair}\n{{x}}"),
                "line 3: invalid JSON: unexpected `x` at byte 2 of the object;",
            ),
            (format!("{pair}\n{{\"key\":"), "line 2: invalid JSON: the object does not end on this line"),
            (r#"{"key_base64":1,"value":""}"#.to_owned(), "line 1: \"key_base64\" must be a string"),
        ] {
            let error = import(&file, "").unwrap_err();
            assert!(error.starts_with(&format!("f, {expected}")), "{file:?}: {error}");
        }
    }
}
