//! Checks that the leader lease fits the measured round trip to a majority.

use kritaclient::MemberHealth;
use kritaclient::blocking::Client;

use super::Check;
use crate::control::zones;

/// The lease that fits the default election timeout.
const FULL_LEASE_MS: u32 = 600;

/// Returns a warning if leases lapse between their renewals.
pub(super) fn check(client: Option<&Client>, members: &[MemberHealth]) -> Option<Check> {
    let report = zones::report(members, || client.cloned())?;
    evaluate(report.quorum_round_trip_us / 1_000, report.lease_ms)
}

fn evaluate(round_trip_ms: u32, lease_ms: u32) -> Option<Check> {
    // A lease is a round trip old when it is granted, and its renewal takes another. A quarter is left as a margin.
    if lease_ms == 0 || round_trip_ms * 8 / 3 <= lease_ms {
        return None;
    }
    let wanted_ms = (3 * round_trip_ms).next_multiple_of(100).max(FULL_LEASE_MS);
    let election_ms = wanted_ms * 5 / 4;
    Some(Check::warning(
        "lease",
        format!(
            "a leader is {round_trip_ms} ms from a majority, so its lease of {lease_ms} ms lapses and reads wait"
        ),
        format!(
            "on all nodes, set `leader_lease_ms: {wanted_ms}`, and election_timeout_ms to at least {election_ms}"
        ),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advised_lease_ends_the_warning() {
        assert!(evaluate(75, 200).is_none() && evaluate(400, 0).is_none());
        for (round_trip_ms, lease_ms) in [(76, 600), (400, 1_200)] {
            let advice = evaluate(round_trip_ms, 200).unwrap().advice;
            assert!(advice.contains(&format!("leader_lease_ms: {lease_ms}`")), "{advice}");
            assert!(evaluate(round_trip_ms, lease_ms).is_none());
        }
    }
}
