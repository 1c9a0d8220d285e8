//! Entry points for `tests/fuzz`, which runs the file parsers on arbitrary bytes.

use crate::data::batch;
use crate::data::forms::Columns;
use crate::data::source::ImportReader;

#[cfg(feature = "control")]
pub use krita_backup::{reads_manifest, reads_part};

/// Whether `import` would accept this file.
pub fn reads_import(file: &[u8]) -> bool {
    let columns = Columns::default();
    let (key_column, value_column) = (Some("id".to_owned()), Some("name".to_owned()));
    let named = Columns { key_column, value_column, last_wins: true, ..Columns::default() };
    let check = |columns| ImportReader::open(file, columns, "a file")?.check(|_| ());
    [&columns, &named].into_iter().any(|columns| check(columns).is_ok())
}

/// Whether `batch` would accept this file.
pub fn reads_batch(file: &[u8]) -> bool {
    batch::read(file, "a file").is_ok()
}
