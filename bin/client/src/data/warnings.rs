//! Collects what `import` and `batch` must report about a file that they accept: spaces that were left
//! in keys, numbers that are stored as text, and patches that replace a whole value.

use std::cell::{RefCell, RefMut};
use std::collections::BTreeMap;
use std::rc::Rc;

use super::dialect::Signs;
use super::extended_json::Findings;
use super::inference::Survey;
use super::rows::Row;
use crate::note;
use crate::output::shown;

/// The most columns that a message names. JSON objects can have any number of different fields.
pub(super) const NAMES_MAX: usize = 20;

/// The warnings for one file. Clones share them, so that each stage of the reader can add its own.
#[derive(Clone, Default, Debug)]
pub(super) struct Warnings(Rc<RefCell<Collected>>);

#[derive(Default, Debug)]
struct Collected {
    /// The rows whose cells are all stored as strings, and the name of their key column.
    untyped: Survey,
    key_column: Option<String>,
    extended_json: Findings,
    dialect_signs: Signs,
    /// The currency of each column of amounts.
    currencies: BTreeMap<String, String>,
    padded_keys: u64,
    /// The line and the text of the first key that starts or ends with whitespace.
    first_padded: Option<(u64, String)>,
}

impl Warnings {
    /// Records a row that is stored as an object of strings, because the user gave no column types.
    pub(super) fn store_as_text(&self, row: &Row, line: u64, key_column: &str) {
        let mut collected = self.0.borrow_mut();
        collected.untyped.add(row, line);
        collected.key_column.get_or_insert_with(|| key_column.to_owned());
    }

    pub(super) fn extended_json(&self) -> RefMut<'_, Findings> {
        RefMut::map(self.0.borrow_mut(), |collected| &mut collected.extended_json)
    }

    pub(super) fn dialect_signs(&self) -> RefMut<'_, Signs> {
        RefMut::map(self.0.borrow_mut(), |collected| &mut collected.dialect_signs)
    }

    /// Records the currency of an amount. It is not stored, so a column must not have two.
    pub(super) fn drop_currency(&self, column: &str, currency: &str) -> Result<(), String> {
        let mut collected = self.0.borrow_mut();
        let first = collected.currencies.entry(column.to_owned()).or_insert_with(|| currency.to_owned());
        if first != currency {
            return Err(format!(
                "the column \"{column}\" has amounts in {first} and in {currency}: move the currency to its own column"
            ));
        }
        Ok(())
    }

    /// Records a key from a table if it starts or ends with whitespace.
    pub(super) fn check_key(&self, key: &[u8], line: u64) {
        if std::str::from_utf8(key).is_ok_and(|key| key.trim() != key) {
            let mut collected = self.0.borrow_mut();
            collected.padded_keys += 1;
            collected.first_padded.get_or_insert_with(|| (line, shown(key).into_owned()));
        }
    }

    /// Prints the warnings to stderr.
    pub(super) fn print(&self, file: &str, advice: &str) {
        self.messages(file, advice).iter().for_each(note::say);
    }

    /// Returns the warnings. `advice` says how to remove the spaces around a key.
    pub(super) fn messages(&self, file: &str, advice: &str) -> Vec<String> {
        let collected = self.0.borrow();
        let mut messages: Vec<String> = collected.extended_json.messages(file).collect();
        messages.extend(collected.dialect_signs.warning().map(|text| format!("warning: {file}: {text}")));
        let is_key =
            |name: &str| collected.key_column.as_ref().is_some_and(|key| key.eq_ignore_ascii_case(name));
        let untyped: Vec<&str> =
            collected.untyped.columns_with_types().filter(|name| !is_key(name)).collect();
        if !untyped.is_empty() {
            let more = if untyped.len() > NAMES_MAX { " and more" } else { "" };
            messages.push(format!(
                "note: {file}: these columns are stored as text, so filters cannot compare them as numbers or \
                 booleans: {}{more}; to change that, use --infer-types or --type NAME=TYPE",
                listed(untyped.into_iter().take(NAMES_MAX))
            ));
        }
        if let Some((line, key)) = &collected.first_padded {
            messages.push(format!(
                "warning: {file}, line {line}: the key \"{key}\" starts or ends with whitespace ({} in total); if \
                 that is not intended, {advice}",
                collected.padded_keys
            ));
        }
        messages
    }
}

/// Formats column names for a message.
pub(super) fn listed<'n>(names: impl Iterator<Item = &'n str>) -> String {
    let names = names.map(|name| if name.is_empty() { "(unnamed)".into() } else { shown(name.as_bytes()) });
    names.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_counts_keys_with_surrounding_spaces_and_shows_the_first() {
        let warnings = Warnings::default();
        for (line, key) in (2..).zip(["a b", " b", "c\t", "\u{a0}d"]) {
            warnings.check_key(key.as_bytes(), line);
        }
        let message = &warnings.messages("f", "trim")[0];
        assert!(message.contains("line 3: the key \" b\"") && message.contains("(3 in total)"), "{message}");
    }
}
