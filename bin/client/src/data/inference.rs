//! Infers the types of a table's columns, for `import --infer-types` and for the note that recommends it.
//!
//! A column gets a type only if all of its cells have it, so the whole table is read before any row is converted.
//! Inference never changes a digit: a column that may hold codes instead of quantities stays text.

use std::collections::BTreeMap;
use std::io::BufRead;

use kritaclient::Scalar;

use super::amount::Amount;
use super::column_types::{
    AMOUNT_TYPES, ColumnType, Declaration, amount, converted_time, excerpt, header_name,
};
use super::decode::Text;
use super::dialect::Dialect;
use super::forms::Columns;
use super::rows::{Row, Table};
use super::warnings::{Warnings, listed};
use crate::output::shown;

/// A longer integer is taken for an ID. Programs that read JSON numbers as 64-bit floats would round it.
const INTEGER_DIGITS_MAX: usize = 15;

/// Words in the names of columns that hold codes, even if no cell of this file has a leading zero.
const CODE_WORDS: [&str; 18] = [
    "zip",
    "zipcode",
    "postal",
    "postalcode",
    "postcode",
    "postleitzahl",
    "plz",
    "pincode",
    "cep",
    "phone",
    "telephone",
    "tel",
    "fax",
    "isbn",
    "ean",
    "upc",
    "gtin",
    "ssn",
];

/// Texts that stand for "no value". They do not decide a column's type, so among numbers they need `--null`.
const PLACEHOLDERS: [&str; 6] = ["n/a", "na", "#n/a", "null", "none", "-"];

/// What the rows so far say about each named column.
#[derive(Default, Debug)]
pub(super) struct Survey(BTreeMap<String, Evidence>);

#[derive(Default, Debug)]
struct Evidence {
    numbers: u64,
    booleans: u64,
    /// The number of other cells that are not empty, and how many of those look like numbers.
    others: u64,
    near_numbers: u64,
    /// How many of the other cells are formatted numbers, and how many numbers do not fit each of [`AMOUNT_TYPES`].
    amounts: u64,
    misfits: [u64; 2],
    /// How many of the other cells are `t` and `f`, which may also be codes.
    letters: u64,
    /// How many of the other cells are times that filters cannot read unless converted, and times that they can.
    converted_times: u64,
    standard_times: u64,
    /// The line and the text of the first other cell.
    first_other: Option<(u64, String)>,
    /// Whether a number has a point that may separate thousands, and whether one has a point that cannot.
    has_grouping_point: bool,
    has_decimal_point: bool,
    /// Whether a cell is a number only if its comma is a decimal one.
    has_decimal_comma: bool,
}

/// Reads a table, and returns `columns` with a declaration for each inferred type, and the notes for the user.
/// Invalid input ends the survey without an error, because the import reports it.
pub(super) fn infer(from: impl BufRead, columns: &Columns) -> (Columns, Vec<String>) {
    let mut columns = columns.clone();
    let table = Text::of_file(from).ok().filter(Text::is_table).and_then(|text| {
        columns.dialect.open(text, columns.spaces, columns.separator, &Warnings::default()).ok()
    });
    let Some(Table { names, separator, rows, .. }) = table else { return (columns, Vec::new()) };
    let mut survey = Survey::default();
    for (line, mut row) in rows.map_while(|(line, row)| Some((line, row.ok()?))) {
        row.retain(|(_, cell)| !columns.types.is_null(cell));
        survey.add(&row, line);
    }
    // Where the comma is the decimal separator, a spreadsheet usually separates fields with another character.
    let points_may_group = separator != b',' || survey.0.values().any(|it| it.has_decimal_comma);
    for name in columns.types.declared.iter().filter_map(|known| header_name(&names, &known.column)) {
        survey.0.remove(name);
    }
    let (mut inferred, mut notes) = (Vec::new(), Vec::new());
    for (column, evidence) in survey.0 {
        match evidence.column_type(&column, points_may_group, columns.dialect) {
            Ok(ColumnType::String) => {}
            Ok(column_type) => inferred.push(Declaration { column, column_type }),
            Err(reason) => notes.push(format!(
                "the column \"{}\" is stored as text, because {reason}; to change that, use {}",
                excerpt(&column),
                evidence.advice(&column)
            )),
        }
    }
    let types: Vec<String> = inferred.iter().map(ToString::to_string).collect();
    let summary = match types.as_slice() {
        [] => "no column was inferred to hold numbers or booleans".to_owned(),
        types => format!("inferred {}", listed(types.iter().map(String::as_str))),
    };
    notes.insert(0, summary);
    columns.types.declared.extend(inferred);
    (columns, notes)
}

impl Survey {
    /// Adds the row that starts at `line`.
    pub(super) fn add(&mut self, row: &Row, line: u64) {
        let is_value =
            |cell: &str| !cell.is_empty() && !PLACEHOLDERS.iter().any(|it| cell.eq_ignore_ascii_case(it));
        for (name, cell) in row.iter().filter(|(name, cell)| !name.is_empty() && is_value(cell.trim())) {
            match self.0.get_mut(name) {
                Some(evidence) => evidence.add(cell.trim(), line),
                None => self.0.entry(name.clone()).or_default().add(cell.trim(), line),
            }
        }
    }

    /// The columns that mostly hold numbers or booleans, and are not known to hold codes.
    pub(super) fn columns_with_types(&self) -> impl Iterator<Item = &str> {
        let typed = self.0.iter().filter(|(name, evidence)| {
            (evidence.is_mostly_numbers() || evidence.booleans > evidence.others) && !names_codes(name)
        });
        typed.map(|(name, _)| name.as_str())
    }
}

impl Evidence {
    fn add(&mut self, cell: &str, line: u64) {
        if is_plain_number(cell) {
            self.numbers += 1;
            self.add_misfits(cell);
            if let Some((whole, fraction)) = cell.trim_start_matches('-').split_once('.') {
                let may_group = whole.len() <= 3 && whole != "0" && fraction.len() == 3;
                self.has_grouping_point |= may_group;
                self.has_decimal_point |= !may_group;
            }
        } else if cell.eq_ignore_ascii_case("true") || cell.eq_ignore_ascii_case("false") {
            self.booleans += 1;
        } else {
            self.others += 1;
            self.has_decimal_comma |=
                cell.contains(',') && amount(cell, ',').is_some() && amount(cell, '.').is_none();
            self.letters += u64::from(cell == "t" || cell == "f");
            if cell.starts_with(|c: char| c.is_ascii_digit()) && cell.contains(':') {
                self.converted_times += u64::from(converted_time(cell).is_some());
                self.standard_times += u64::from(Scalar::time(cell).is_ok());
            }
            let mut readings = AMOUNT_TYPES.iter().filter_map(|(_, point)| Amount::parse(cell, *point));
            let is_amount = readings.any(|amount| !amount.may_be_code(cell));
            if is_amount {
                self.amounts += 1;
                self.add_misfits(cell);
            }
            let digits = cell.trim_start_matches(['+', '-']).trim_end_matches('%').trim_end();
            let is_near = digits.bytes().all(|byte| byte.is_ascii_digit() || b".,".contains(&byte));
            self.near_numbers += u64::from(is_amount || (is_near && !digits.is_empty()));
            self.first_other.get_or_insert_with(|| (line, excerpt(cell)));
        }
    }

    fn add_misfits(&mut self, cell: &str) {
        for (misfits, (_, point)) in self.misfits.iter_mut().zip(AMOUNT_TYPES) {
            *misfits += u64::from(amount(cell, point).is_none());
        }
    }

    /// The flags that would give a column of text a type.
    fn advice(&self, column: &str) -> String {
        let flag = |name: &str| {
            let declaration = format!("{}={name}", shown(column.as_bytes()));
            let is_word = column.chars().all(|c| c.is_alphanumeric() || c == '_');
            let quoted = shlex::try_quote(&declaration).ok().filter(|_| !is_word);
            format!("--type {}", quoted.as_deref().unwrap_or(&declaration))
        };
        match (self.amounts, self.misfits) {
            (1.., [0, 0]) => format!("{}, or with decimal commas {}", flag("amount"), flag("amount-comma")),
            (1.., [0, _]) => format!("{}, which reads a currency and thousands separators", flag("amount")),
            (1.., [_, 0]) => format!(
                "{}, which reads decimal commas, a currency and thousands separators",
                flag("amount-comma")
            ),
            _ if self.has_only_letters() => flag("boolean"),
            _ if self.converted_times + self.standard_times == self.cells() => flag("time"),
            _ => "--type or --null".to_owned(),
        }
    }

    fn cells(&self) -> u64 {
        self.numbers + self.booleans + self.others
    }

    fn has_only_letters(&self) -> bool {
        self.letters == self.cells()
    }

    fn is_mostly_numbers(&self) -> bool {
        2 * (self.numbers + self.near_numbers) >= self.cells()
    }

    /// Returns the column's type, or the reason why it stays text although the user may expect another type.
    fn column_type(
        &self,
        name: &str,
        points_may_group: bool,
        dialect: Dialect,
    ) -> Result<ColumnType, String> {
        match &self.first_other {
            Some(_) if self.has_only_letters() => match dialect.is_postgres() {
                true => Ok(ColumnType::Boolean),
                false => Err("t and f may be codes".to_owned()),
            },
            Some(_) if self.converted_times > 0 && !self.is_mostly_numbers() => {
                match self.converted_times + self.standard_times == self.cells() {
                    true if dialect.is_postgres() => Ok(ColumnType::Time),
                    true => Err("its times are not in RFC 3339 form".to_owned()),
                    false => Err("only some of its cells are times".to_owned()),
                }
            }
            Some((line, cell)) if self.is_mostly_numbers() || self.booleans > self.others => {
                Err(format!("line {line} has \"{cell}\""))
            }
            Some(_) => Ok(ColumnType::String),
            None if self.numbers == 0 => Ok(ColumnType::Boolean),
            None if self.booleans > 0 => Err("it has both numbers and booleans".to_owned()),
            None if names_codes(name) => Err("its name suggests codes".to_owned()),
            None if points_may_group
                && !dialect.is_postgres()
                && self.has_grouping_point
                && !self.has_decimal_point =>
            {
                Err("its points may separate thousands".to_owned())
            }
            None => Ok(ColumnType::Number),
        }
    }
}

/// Whether a cell is a JSON number that does not look like a code. JSON has no leading zeros and no plus sign.
fn is_plain_number(cell: &str) -> bool {
    let digits = cell.strip_prefix('-').unwrap_or(cell);
    let is_code = match digits.bytes().position(|byte| !byte.is_ascii_digit()) {
        None => digits.len() > INTEGER_DIGITS_MAX,
        // `12E3` is more likely a part number than 12,000.
        Some(_) => !digits.contains(['.', '+', '-']),
    };
    !is_code
        && digits.starts_with(|c: char| c.is_ascii_digit())
        && kritaclient::json::is_json(cell.as_bytes())
}

/// Whether a word of a name such as `billing_zip` or `homePhone2` is one of [`CODE_WORDS`]. Two words count as one, as
/// in `PostCode`.
fn names_codes(name: &str) -> bool {
    let name = name.as_bytes();
    let words = name.chunk_by(|a, b| {
        a.is_ascii_alphabetic()
            && b.is_ascii_alphabetic()
            && !(a.is_ascii_lowercase() && b.is_ascii_uppercase())
    });
    let words: Vec<&[u8]> = words.filter(|word| word[0].is_ascii_alphabetic()).collect();
    let mut candidates = words.windows(1).chain(words.windows(2)).map(|words| words.concat());
    candidates.any(|word| CODE_WORDS.iter().any(|code| word.eq_ignore_ascii_case(code.as_bytes())))
}

#[cfg(test)]
mod tests {
    use super::super::column_types::ColumnTypes;
    use super::super::decode::tests::forms;
    use super::super::lines::Line;
    use super::super::source::ImportReader;
    use super::*;

    fn columns(types: ColumnTypes) -> Columns {
        Columns { key_column: Some("k".to_owned()), types, ..Columns::default() }
    }

    fn inferring() -> ColumnTypes {
        ColumnTypes { infer_types: true, ..ColumnTypes::default() }
    }

    /// Returns the stored values and the notes.
    fn import(file: &[u8], types: ColumnTypes) -> Result<(Vec<String>, Vec<String>), String> {
        let (columns, notes) = infer(file, &columns(types));
        let mut reader = ImportReader::open(file, &columns, "f").map_err(|error| error.message().unwrap())?;
        let mut values = Vec::new();
        while let Some(Line::Pair(_, value, _)) = reader.next(0).map_err(|error| error.message().unwrap())? {
            values.push(String::from_utf8(value.to_vec()).unwrap());
        }
        Ok((values, notes))
    }

    #[test]
    fn a_column_has_one_type_in_every_form_of_the_file() {
        let table = "k,price,area,ok\r\na,1.10,10001,TRUE\r\nb,,00501,false\r\n,,,\r\nc,-120,7,\r\n";
        for separator in [",", ";", "\t"] {
            for (form, bytes) in forms(&table.replace(',', separator)) {
                let (values, notes) = import(&bytes, inferring()).unwrap();
                let expected = [
                    r#"{"area":"10001","k":"a","ok":true,"price":1.10}"#,
                    r#"{"area":"00501","k":"b","ok":false,"price":null}"#,
                    r#"{"area":"7","k":"c","ok":null,"price":-120}"#,
                ];
                assert_eq!(values, expected, "{form} {separator:?}");
                assert_eq!(notes[0], "inferred ok=boolean, price=number");
                assert!(
                    notes[1].contains("\"area\" is stored as text, because line 3 has \"00501\""),
                    "{notes:?}"
                );
            }
        }
    }

    #[test]
    fn codes_and_ambiguous_numbers_stay_text() {
        for (name, cell, is_number) in [
            ("n", "123456789012345", true),
            ("n", "1234567890123456", false),
            ("n", "0.12345678901234567890", true),
            ("n", "1e-05", true),
            ("n", "12E3", false),
            ("n", "+4930123", false),
            ("n", "2026-01-31", false),
            ("n", "9,5", false),
            ("n", "1.234", false),
            ("n", "0.234", true),
            ("billingZip", "10001", false),
            ("POSTAL_CODE", "10001", false),
            ("PostCode", "2000", false),
            ("post code", "2000", false),
            ("mean", "10001", true),
        ] {
            let table = format!("k;{name}\na;{cell}\n");
            let (values, _) = import(table.as_bytes(), inferring()).unwrap();
            assert_eq!(import(table.replace(';', "\t").as_bytes(), inferring()).unwrap().0, values);
            assert_eq!(values[0].contains(&format!(":{cell}")), is_number, "{values:?}");
        }
    }

    #[test]
    fn formatted_numbers_import_with_the_type_that_the_note_names() {
        for (cell, declaration) in [("1 212,50 €", "n=amount-comma"), ("$1,212.50", "n=amount")] {
            let table = format!("k;n\na;{cell}\nb;4\n");
            let (_, notes) = import(table.as_bytes(), inferring()).unwrap();
            assert!(notes[1].contains(&format!("use --type {declaration}, which")), "{notes:?}");
            let types = ColumnTypes { declared: vec![declaration.parse().unwrap()], ..inferring() };
            assert_eq!(import(table.as_bytes(), types.clone()).unwrap().0[0], r#"{"k":"a","n":1212.50}"#);
            let error = import(format!("{table}c;£1\n").as_bytes(), types).unwrap_err();
            assert!(error.contains("line 4") && error.contains("and in £"), "{error}");
        }
    }

    #[test]
    fn point_beside_decimal_commas_is_not_read_as_a_fraction() {
        let (values, _) = import(b"k,price,stock\na,\"9,50\",1.500\n", inferring()).unwrap();
        assert_eq!(values, [r#"{"k":"a","price":"9,50","stock":"1.500"}"#]);
    }

    #[test]
    fn placeholder_among_numbers_needs_a_flag() {
        let error = import(b"k,n\na,1\nb,n/a\n", inferring()).unwrap_err();
        assert!(error.contains("line 3") && error.contains("--null"), "{error}");
    }

    #[test]
    fn declarations_and_null_texts_take_precedence() {
        let declared = vec!["A=string".parse().unwrap()];
        let types = ColumnTypes { declared, null_texts: vec!["NA".to_owned()], ..inferring() };
        let (values, _) = import(b"k,a,b\nx,1,NA\ny,2,3\n", types).unwrap();
        assert_eq!(values, [r#"{"a":"1","b":null,"k":"x"}"#, r#"{"a":"2","b":3,"k":"y"}"#]);
    }

    #[test]
    fn types_that_would_have_no_effect_are_rejected() {
        let price =
            || ColumnTypes { declared: vec!["price=number".parse().unwrap()], ..ColumnTypes::default() };
        for (file, reason) in [
            (
                "k,value,price\na,1,2\n",
                "line 1: column types apply only to rows that are stored as JSON objects",
            ),
            ("{\"k\":\"a\",\"price\":\"1\"}\n", "apply only to CSV and TSV"),
            ("k,prize\na,1\n", "line 1: --type names the column \"price\""),
            ("k,price\na,1\nb,x\n", "line 3: the column \"price\" has \"x\""),
        ] {
            let error = import(file.as_bytes(), price()).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn the_survey_names_the_columns_that_could_have_types() {
        let mut survey = Survey::default();
        let row = [("name", "Ann"), ("zip", "10001"), ("price", "9,5"), ("paid", "true"), ("empty", "")];
        survey.add(&row.map(|(name, cell)| (name.to_owned(), cell.to_owned())).to_vec(), 2);
        assert_eq!(survey.columns_with_types().collect::<Vec<_>>(), ["paid", "price"]);
    }
}
