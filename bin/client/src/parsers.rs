//! The readers of files that people and other programs write, callable on any bytes: `tests/fuzz` tries them.

use crate::data::batch;
use crate::data::forms::Columns;
use crate::data::source::Source;

#[cfg(feature = "control")]
pub use crate::control::backup::{reads_manifest, reads_part};

/// Whether `import` would take this file.
pub fn reads_import(file: &[u8]) -> bool {
    let columns = Columns::default();
    let (key_column, value_column) = (Some("id".to_owned()), Some("name".to_owned()));
    let named = Columns { key_column, value_column, last_wins: true, ..Columns::default() };
    let check = |columns| Source::open(file, columns, "a file")?.check(|_| ());
    [&columns, &named].into_iter().any(|columns| check(columns).is_ok())
}

/// Whether `batch` would take this file.
pub fn reads_batch(file: &[u8]) -> bool {
    batch::read(file, "a file").is_ok()
}
