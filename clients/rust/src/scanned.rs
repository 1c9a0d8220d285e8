//! Scans within a transaction: what they have seen, and what the transaction's own changes make of it.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use krita_proto::routing::TRANSACTION_RANGE_KEYS_MAX;

use crate::client::Client;
use crate::error::{Error, Result};
use crate::types::{ScanItem, ScanOptions, ScannedRange};

/// What a transaction will change; `None` = the key is removed.
pub(crate) type Changes = BTreeMap<Bytes, Option<Bytes>>;

/// One scan of a transaction.
#[derive(Clone, Debug)]
pub(crate) struct Seen {
    pub(crate) range: ScannedRange,
    /// As they were there, in order.
    items: Vec<ScanItem>,
    has_values: bool,
}

impl Seen {
    /// What the scan says of a key; the outer `None`: nothing.
    pub(crate) fn known(&self, key: &Bytes) -> Option<Option<Bytes>> {
        let ScannedRange { start, end, .. } = &self.range;
        if key < start || !end.is_empty() && key >= end {
            return None;
        }
        match self.items.binary_search_by(|item| item.key.cmp(key)) {
            Ok(place) if self.has_values => Some(Some(self.items[place].value.clone())),
            Ok(_) => None,
            Err(_) => Some(None),
        }
    }
}

/// The transaction's own changes of keys within the range.
fn changes_within<'a>(
    changes: &'a Changes,
    options: &'a ScanOptions,
) -> impl Iterator<Item = (&'a Bytes, &'a Option<Bytes>)> {
    let from = changes.range::<[u8], _>((Bound::Included(&options.start[..]), Bound::Unbounded));
    from.take_while(|(key, _)| options.end.is_empty() || **key < options.end)
}

/// Reads what a transaction wants to scan: a little more than that where it has removed keys.
pub(crate) async fn fetch(
    client: &Client,
    options: &ScanOptions,
    changes: &Changes,
) -> Result<Vec<ScanItem>> {
    let removed = changes_within(changes, options).filter(|(_, value)| value.is_none()).count() as u64;
    let limit = options.limit.map(|limit| limit.saturating_add(removed));
    let mut scan = client.scan(ScanOptions { limit, ..options.clone() });
    let mut items = Vec::new();
    while let Some(item) = scan.next().await {
        if items.len() == TRANSACTION_RANGE_KEYS_MAX {
            return Err(Error::invalid(format!(
                "a transaction can scan at most {TRANSACTION_RANGE_KEYS_MAX} keys: use a snapshot instead"
            )));
        }
        items.push(item?);
    }
    Ok(items)
}

/// The keys and values that the transaction sees, and what must still be so when it is applied.
pub(crate) fn merge(
    options: &ScanOptions,
    mut found: Vec<ScanItem>,
    changes: &Changes,
) -> (Vec<(Bytes, Bytes)>, Seen) {
    let mut merged: BTreeMap<Bytes, Bytes> =
        found.iter().map(|item| (item.key.clone(), item.value.clone())).collect();
    for (key, value) in changes_within(changes, options) {
        match value {
            Some(_) if options.keys_only => drop(merged.insert(key.clone(), Bytes::new())),
            Some(value) => drop(merged.insert(key.clone(), value.clone())),
            None => drop(merged.remove(key)),
        }
    }
    let limit = options.limit.map_or(usize::MAX, |limit| usize::try_from(limit).unwrap_or(usize::MAX));
    let result: Vec<_> = merged.into_iter().take(limit).collect();
    let end = match result.last() {
        // What lies behind was not looked at.
        Some((last, _)) if result.len() == limit => Bytes::from([&last[..], b"\0"].concat()),
        _ => options.end.clone(),
    };
    if !end.is_empty() {
        found.retain(|item| item.key < end);
    }
    let mut range = ScannedRange { start: options.start.clone(), end, ..ScannedRange::default() };
    found.iter().for_each(|item| range.add(&item.key, item.version));
    (result, Seen { range, items: found, has_values: !options.keys_only })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(key: &'static str, version: u64) -> ScanItem {
        ScanItem { key: key.into(), value: "old".into(), version }
    }

    fn keys(items: &[(Bytes, Bytes)]) -> Vec<&[u8]> {
        items.iter().map(|(key, _)| &key[..]).collect()
    }

    #[test]
    fn a_scan_sees_the_transactions_own_changes_and_checks_what_was_there() {
        let changes: Changes = [("a", Some("new")), ("b", None), ("c", Some("new")), ("z", None)]
            .map(|(key, value)| (key.into(), value.map(Bytes::from)))
            .into();
        let options = ScanOptions { end: "y".into(), ..ScanOptions::default() };
        let found = vec![item("a", 1), item("b", 2), item("d", 3)];
        let (result, seen) = merge(&options, found.clone(), &changes);
        assert_eq!(keys(&result), [b"a", b"c", b"d"]);
        assert_eq!(result[0].1, "new");
        assert_eq!((seen.range.keys, &seen.range.end[..]), (3, &b"y"[..]));
        assert_eq!(seen.known(&"d".into()), Some(Some("old".into())));
        assert_eq!(seen.known(&"e".into()), Some(None), "it was not there");
        assert_eq!(seen.known(&"y".into()), None, "it was not looked at");
        // A limit ends what is checked behind the last key that was returned.
        let (result, seen) = merge(&options.limit(2), found, &changes);
        assert_eq!(keys(&result), [b"a", b"c"]);
        assert_eq!((seen.range.keys, &seen.range.end[..]), (2, &b"c\0"[..]));
        assert_eq!(seen.known(&"d".into()), None);
    }

    #[test]
    fn a_scan_of_nothing_checks_that_there_is_nothing() {
        let (result, seen) = merge(&ScanOptions::prefix("a"), Vec::new(), &Changes::new());
        assert!(result.is_empty());
        assert_eq!((seen.range.keys, &seen.range.end[..]), (0, &b"b"[..]));
    }
}
