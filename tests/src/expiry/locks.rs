//! Checks the grants of one lock. The holders must exclude each other, both in true time and in their commits. Fencing
//! numbers must grow, and no holder may lose a lease on which it can still rely.

use std::collections::BTreeSet;
use std::time::Duration;

/// One grant of the lock, as its holder experienced it.
#[derive(Clone, Default, Debug)]
pub struct Grant {
    /// The fencing number.
    pub fence: u64,
    /// When the holder received the grant.
    pub granted: Duration,
    /// The time until which the holder may rely on the lease: when it sent the acquire or its last successful renewal,
    /// plus the TTL.
    pub valid_until: Duration,
    /// When the holder sent its release.
    pub released: Option<Duration>,
    /// When a renewal, a fenced transaction or the release reported that the lease had ended.
    pub lost: Option<Duration>,
    /// When each acknowledged fenced transaction was sent.
    pub commits: Vec<Duration>,
    /// Whether a further fenced transaction, besides those in `commits`, has an unknown outcome.
    pub has_unknown_commit: bool,
}

/// Checks the grants, and the `journal` that the lock guards. Each fenced transaction read the journal and wrote it
/// back with its fencing number appended. The fencing number was its only condition.
///
/// # Errors
/// The first rule that is violated.
pub fn check(grants: &[Grant], journal: &[u64]) -> Result<(), String> {
    let mut grants: Vec<&Grant> = grants.iter().collect();
    grants.sort_by_key(|grant| grant.fence);
    for (position, grant) in grants.iter().enumerate() {
        if grant.lost.is_some_and(|lost| lost < grant.valid_until) {
            return Err(format!("a lease ended while it was valid: {grant:?}"));
        }
        for later in &grants[position + 1..] {
            check_succession(grant, later)?;
        }
        let entries = journal.iter().filter(|fence| **fence == grant.fence).count();
        let acknowledged = grant.commits.len();
        if !(acknowledged..=acknowledged + usize::from(grant.has_unknown_commit)).contains(&entries) {
            return Err(format!("the journal has {entries} entries of {grant:?}"));
        }
    }
    let fences: BTreeSet<u64> = grants.iter().map(|grant| grant.fence).collect();
    if !journal.is_sorted() || !journal.iter().all(|fence| fences.contains(fence)) {
        return Err(format!("the journal is not in the order of the grants: {journal:?}"));
    }
    Ok(())
}

fn check_succession(earlier: &Grant, later: &Grant) -> Result<(), String> {
    let held_until = earlier.valid_until.min(earlier.released.unwrap_or(Duration::MAX));
    let problem = if earlier.fence == later.fence {
        "two grants have one fencing number"
    } else if later.granted < held_until {
        "a lock was granted before the holder with a lower fencing number had left"
    } else if earlier.commits.iter().any(|sent| *sent > later.granted) {
        "a fenced transaction committed after the next grant"
    } else {
        return Ok(());
    };
    Err(format!("{problem}: {earlier:?}, {later:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(milliseconds: u64) -> Duration {
        Duration::from_millis(milliseconds)
    }

    fn grant(fence: u64, granted_ms: u64) -> Grant {
        Grant { fence, granted: ms(granted_ms), valid_until: ms(granted_ms + 100), ..Grant::default() }
    }

    #[test]
    fn two_clients_must_not_hold_the_lock_at_the_same_time() {
        assert!(check(&[grant(1, 0), grant(2, 100)], &[]).is_ok());
        assert!(check(&[grant(1, 0), grant(2, 99)], &[]).is_err());
        assert!(check(&[Grant { released: Some(ms(50)), ..grant(1, 0) }, grant(2, 60)], &[]).is_ok());
    }

    #[test]
    fn fencing_numbers_must_grow() {
        assert!(check(&[grant(2, 0), grant(1, 200)], &[]).is_err());
        assert!(check(&[grant(1, 0), grant(1, 200)], &[]).is_err());
    }

    #[test]
    fn a_valid_lease_must_not_be_lost() {
        assert!(check(&[Grant { lost: Some(ms(100)), ..grant(1, 0) }], &[]).is_ok());
        assert!(check(&[Grant { lost: Some(ms(99)), ..grant(1, 0) }], &[]).is_err());
    }

    #[test]
    fn journal_must_list_exactly_the_committed_transactions_in_order() {
        let committing = |fence, at_ms| Grant { commits: vec![ms(at_ms + 5)], ..grant(fence, at_ms) };
        let grants = [committing(1, 0), committing(2, 200)];
        assert!(check(&grants, &[1, 2]).is_ok());
        for wrong in [&[2][..], &[2, 1], &[1, 1, 2], &[1, 2, 3]] {
            assert!(check(&grants, wrong).is_err(), "{wrong:?}");
        }
        assert!(check(&[Grant { commits: vec![ms(201)], ..grant(1, 0) }, grant(2, 200)], &[1]).is_err());
    }
}
