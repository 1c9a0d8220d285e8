//! The limits of TTLs and leases. Clients check them before they send a request, and nodes check them again.

/// The longest TTL: 30 years. A longer one is probably a point in time, or in the wrong unit.
pub const TTL_MS_MAX: u64 = 30 * 365 * DAY_MS;

/// The shortest TTL of a lease.
pub const LEASE_MS_MIN: u64 = 100;

/// The longest TTL of a lease.
pub const LEASE_MS_MAX: u64 = DAY_MS;

/// The longest value of a lease, in bytes.
pub const LEASE_VALUE_BYTES_MAX: usize = 512;

const DAY_MS: u64 = 24 * 3_600_000;

/// Why a TTL is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum TtlError {
    /// The TTL is zero.
    #[error("a TTL must be at least 1 ms; to remove a key now, delete it")]
    TooShort,
    /// The TTL is above [`TTL_MS_MAX`].
    #[error("a TTL must be at most 30 years; it is a duration, not a point in time")]
    TooLong,
    /// A lease's TTL is outside the range from [`LEASE_MS_MIN`] to [`LEASE_MS_MAX`].
    #[error("the TTL of a lease must be between 100 ms and 24 hours")]
    LeaseOutOfRange,
}

/// Returns the TTL of a key, if it is valid.
pub fn check_ttl(ttl_ms: u64) -> Result<u64, TtlError> {
    match ttl_ms {
        0 => Err(TtlError::TooShort),
        1..=TTL_MS_MAX => Ok(ttl_ms),
        _ => Err(TtlError::TooLong),
    }
}

/// Returns the TTL of a lease, if it is valid.
pub fn check_lease_ttl(ttl_ms: u64) -> Result<u32, TtlError> {
    let is_in_range = |_: &u32| (LEASE_MS_MIN..=LEASE_MS_MAX).contains(&ttl_ms);
    u32::try_from(ttl_ms).ok().filter(is_in_range).ok_or(TtlError::LeaseOutOfRange)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttl_limits_are_inclusive() {
        let checked = [0, 1, TTL_MS_MAX, TTL_MS_MAX + 1].map(check_ttl);
        assert_eq!(checked, [Err(TtlError::TooShort), Ok(1), Ok(TTL_MS_MAX), Err(TtlError::TooLong)]);
        let checked = [99, 100, LEASE_MS_MAX, LEASE_MS_MAX + 1, (1 << 32) + 100].map(check_lease_ttl);
        assert_eq!(checked.map(Result::ok), [None, Some(100), Some(86_400_000), None, None]);
    }
}
