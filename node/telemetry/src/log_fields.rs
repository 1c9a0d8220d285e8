//! Formats values for the fields of log lines, which operators read and therefore contain no `Debug` output.

use std::fmt::Display;

/// Joins the items with commas.
pub fn listed(items: impl IntoIterator<Item = impl Display>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}
