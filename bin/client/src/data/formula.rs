//! Keeps spreadsheets from evaluating exported text as a formula (CSV injection), in a way that `import` can reverse.
//!
//! A field that starts like a formula gets a leading apostrophe. That is not enough for a spreadsheet that splits on
//! semicolons or tabs: it does not honour the quotes of a comma-separated file, so a cell also starts after each `;`,
//! tab or line break inside a field. A formula at such a place gets an apostrophe too, and the field is prefixed with
//! [`MARKER`]. Without the marker, `import` could not tell these apostrophes from data in older exports.

/// Characters that start a formula.
const FORMULA: [char; 4] = ['=', '+', '-', '@'];

/// Characters after which a spreadsheet may start a new cell.
const CELL_BREAKS: [char; 4] = [';', '\t', '\r', '\n'];

/// The prefix of a field that has guard apostrophes inside it. Any other text that starts with this prefix gets a third
/// apostrophe, so the prefix is unambiguous.
const MARKER: &str = "'' ";

/// Adds apostrophes so that a key is not evaluated as a formula. A negative number is guarded too, because it may share
/// a cell with the value that follows it.
pub(super) fn guarded_key(text: &str) -> String {
    let mut cells = text.split_inclusive(CELL_BREAKS);
    let first = cells.next().unwrap_or_default();
    if !cells.clone().any(is_formula) {
        return if needs_leading_guard(text) || unguarded(text) != text {
            format!("'{text}")
        } else {
            text.to_owned()
        };
    }
    let mut guarded = format!("{MARKER}{first}");
    for cell in cells {
        if is_formula(cell) || cell.starts_with('\'') {
            guarded.push('\'');
        }
        guarded.push_str(cell);
    }
    guarded
}

/// Adds apostrophes so that a value is not evaluated as a formula. A negative number is left unchanged.
pub(super) fn guarded_value(text: &str) -> String {
    let digits =
        text.strip_prefix('-').filter(|rest| rest.starts_with(|letter: char| letter.is_ascii_digit()));
    let is_number = digits.is_some_and(|digits| digits.parse::<f64>().is_ok_and(f64::is_finite));
    if is_number { text.to_owned() } else { guarded_key(text) }
}

/// Removes the guard apostrophes from a field.
pub(super) fn unguarded(text: &str) -> String {
    if let Some(marked) = text.strip_prefix(MARKER) {
        let mut cells = marked.split_inclusive(CELL_BREAKS);
        let first = cells.next();
        return first.into_iter().chain(cells.map(|cell| cell.strip_prefix('\'').unwrap_or(cell))).collect();
    }
    match text.strip_prefix('\'') {
        Some(rest) if needs_leading_guard(rest) || rest.starts_with('\'') => rest.to_owned(),
        Some(_) | None => text.to_owned(),
    }
}

fn needs_leading_guard(text: &str) -> bool {
    text.starts_with(FORMULA) || text.starts_with(['\t', '\r'])
}

/// Whether a cell starts like a formula. Leading quotes are skipped, because a spreadsheet strips them.
fn is_formula(cell: &str) -> bool {
    cell.trim_start_matches('"').starts_with(FORMULA)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::decode::Text;
    use super::super::rows::{EXPORT_COLUMNS, rows};
    use super::super::spaces::Spaces;
    use super::*;

    const FIELD: &str = "[-=+@;,'\" \t\r\na1]{1,8}";

    fn exported(key: &str, value: &str) -> Vec<u8> {
        let mut table = csv::WriterBuilder::new().terminator(csv::Terminator::CRLF).from_writer(Vec::new());
        table.write_record(EXPORT_COLUMNS).unwrap();
        table.write_record([guarded_key(key), guarded_value(value), "7".to_owned()]).unwrap();
        table.into_inner().unwrap()
    }

    #[test]
    fn formulas_are_guarded_and_other_text_is_unchanged() {
        for (text, written) in [
            ("=1+1", "'=1+1"),
            ("-5", "-5"),
            ("-5.25", "-5.25"),
            ("-5a", "'-5a"),
            ("--5", "'--5"),
            ("-inf", "'-inf"),
            ("+49123", "'+49123"),
            ("@x", "'@x"),
            ("'=x", "''=x"),
            ("'tis", "'tis"),
            ("''", "'''"),
            ("'' a", "''' a"),
            ("plain; text\r\n\r\n\tmore", "plain; text\r\n\r\n\tmore"),
            ("x;=1+1;", "'' x;'=1+1;"),
            ("x\t@a;'b\n\"-c", "'' x\t'@a;''b\n'\"-c"),
        ] {
            assert_eq!(guarded_value(text), written);
            assert_eq!(unguarded(written), text);
        }
    }

    #[test]
    fn apostrophes_inside_fields_of_older_exports_are_preserved() {
        for (written, text) in [("x;'=1", "x;'=1"), ("a\n'''b", "a\n'''b"), ("'=a;'-b", "=a;'-b")] {
            assert_eq!(unguarded(written), text);
        }
    }

    proptest! {
        #[test]
        fn removing_formula_guards_restores_the_original_text(key in FIELD, value in FIELD) {
            let file = exported(&key, &value);
            let table = rows(Text::of_file(&file[..]).unwrap(), Spaces::Auto, None).unwrap();
            let fields: Vec<String> = table.rows.flat_map(|(_, row)| row.unwrap()).map(|field| field.1).collect();
            prop_assert_eq!(fields, [key, value, "7".to_owned()]);
        }

        #[test]
        fn guarded_text_has_no_formula_cell_with_any_separator(key in FIELD, value in FIELD) {
            let file = exported(&key, &value);
            for separator in *b",;\t" {
                let mut reader = csv::ReaderBuilder::new();
                for row in reader.delimiter(separator).flexible(true).from_reader(&file[..]).records() {
                    for cell in &row.unwrap() {
                        prop_assert!(!cell.starts_with(FORMULA) || cell.parse::<f64>().is_ok(), "{cell:?}");
                    }
                }
            }
        }
    }
}
