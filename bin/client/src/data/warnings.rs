//! Collects what `import` must report about a file that it accepts, such as numbers that are stored as text.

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

    /// Prints the warnings to stderr.
    pub(super) fn print(&self, file: &str) {
        self.messages(file).iter().for_each(note::say);
    }

    /// Returns the warnings.
    pub(super) fn messages(&self, file: &str) -> Vec<String> {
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
        messages
    }
}

/// Formats column names for a message.
pub(super) fn listed<'n>(names: impl Iterator<Item = &'n str>) -> String {
    let names = names.map(|name| if name.is_empty() { "(unnamed)".into() } else { shown(name.as_bytes()) });
    names.collect::<Vec<_>>().join(", ")
}
