//! Compares the spread counters of a prefix with those of the cluster. Unlike other keys, the cells of a counter are
//! all kept or all [replaced](krita_toolkit::counters).

use bytes::Bytes;
use krita_toolkit::counters::{Counter, Counters};

use super::reconcile::{Counts, Policy};

/// Returns the counters to replace, each with its new cells, and counts the cells of all counters.
pub(super) fn differences<'a>(
    wanted: &'a Counters,
    live: &'a Counters,
    policy: Policy,
    counts: &mut Counts,
) -> Vec<(&'a Bytes, &'a Counter)> {
    let only_live = live.iter().filter(|(prefix, _)| wanted.get(prefix).is_empty());
    let mut replaced = Vec::new();
    for (prefix, _) in wanted.iter().chain(only_live) {
        let (wanted, live) = (wanted.get(prefix), live.get(prefix));
        let may_change = match policy {
            Policy::Replace | Policy::Mirror => true,
            Policy::Merge => !wanted.is_empty(),
            Policy::Keep => live.is_empty(),
        };
        if wanted != live && !may_change {
            counts.kept += live.len() as u64;
            continue;
        }
        for (key, cell) in wanted {
            match live.get(key) {
                None => counts.created += 1,
                Some(found) if found == cell => counts.unchanged += 1,
                Some(_) => counts.overwritten += 1,
            }
        }
        counts.deleted += live.keys().filter(|key| !wanted.contains_key(*key)).count() as u64;
        replaced.extend((wanted != live).then_some((prefix, wanted)));
    }
    replaced
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counters(keys: &[&str]) -> Counters {
        let mut counters = Counters::default();
        keys.iter().for_each(|key| assert!(counters.take(key.as_bytes(), b"1", 0).unwrap()));
        counters
    }

    #[test]
    fn counter_is_replaced_or_kept_as_a_whole() {
        let wanted = counters(&["grown{~0}", "lost{~0}", "same{~0}"]);
        let live = counters(&["grown{~0}", "grown{~1}", "new{~0}", "same{~0}"]);
        for (policy, expected, deleted, kept) in [
            (Policy::Replace, &["grown{~", "lost{~", "new{~"][..], 2, 0),
            (Policy::Merge, &["grown{~", "lost{~"], 1, 1),
            (Policy::Keep, &["lost{~"], 0, 3),
        ] {
            let mut counts = Counts::default();
            let replaced = differences(&wanted, &live, policy, &mut counts);
            assert_eq!(replaced.into_iter().map(|(prefix, _)| prefix.clone()).collect::<Vec<_>>(), expected);
            assert_eq!((counts.created, counts.deleted, counts.kept), (1, deleted, kept), "{policy:?}");
        }
    }
}
