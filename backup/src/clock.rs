//! Keeps a wrong clock from selecting the wrong data.
//!
//! Stored times are the cluster's. The local clock and the order of versions only serve to detect errors: where they
//! contradict a time, an operation is refused, or takes the choice that loses nothing.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use krita_proto::ordering::SortCold as _;
use krita_toolkit::unix_time;
use kritaclient::blocking::Client;

use crate::steps::cluster_status;
use crate::storage::{Error, ErrorKind};
use crate::{BackupError, Observer};

/// Clocks agree if they differ by at most this much, which includes the latency of reading one.
pub(super) const SKEW_MS_MAX: u64 = 5_000;

/// The last time that RFC 3339 can express.
const TIME_MS_MAX: u64 = 253_402_300_799_999;

/// Formats milliseconds since 1970 as in RFC 3339, in UTC.
pub fn format_time(time_ms: u64) -> String {
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(time_ms.min(TIME_MS_MAX))).to_string()
}

/// The local clock, in milliseconds since 1970.
pub(super) fn local_ms() -> u64 {
    unix_time().as_millis() as u64
}

/// Describes the difference between the two clocks, unless they agree.
pub(super) fn skew(cluster_ms: u64, local_ms: u64) -> Option<String> {
    let (skew_ms, side) =
        (cluster_ms.abs_diff(local_ms), if local_ms > cluster_ms { "ahead of" } else { "behind" });
    (skew_ms > SKEW_MS_MAX)
        .then(|| format!("this machine's clock is {} s {side} the cluster's", skew_ms / 1_000))
}

/// The cluster's clock, continued by the monotonic one.
#[derive(Clone, Copy)]
pub(super) struct ClusterClock(SystemTime, Instant);

impl ClusterClock {
    /// Warns if the local clock disagrees.
    pub(super) fn read(client: &Client, observer: &dyn Observer) -> Result<Self, BackupError> {
        let now_ms = cluster_status(client)?.log_time_ms;
        if let Some(skew) = skew(now_ms, local_ms()) {
            observer.warn(&format!("{skew}; using the cluster's time"));
        }
        Ok(Self(UNIX_EPOCH + Duration::from_millis(now_ms), Instant::now()))
    }

    pub(super) fn now(self) -> SystemTime {
        self.0 + self.1.elapsed()
    }
}

/// The cluster's time in milliseconds since 1970, from which an age is counted. Fails if the local clock disagrees.
pub fn confirmed_time_ms(client: &Client) -> Result<u64, BackupError> {
    let now_ms = cluster_status(client)?.log_time_ms;
    skew(now_ms, local_ms()).map_or(Ok(now_ms), |skew| {
        Err(BackupError::Refused(format!(
            "cannot tell the time: {skew}; correct it, or pass an exact time to --at"
        )))
    })
}

/// A restorable state of one cluster.
pub(super) struct Dated<T> {
    pub(super) time_ms: u64,
    pub(super) version: u64,
    pub(super) state: T,
}

/// Returns the newest state. The highest version decides among the times within `slack_ms` of the latest.
///
/// Otherwise, times and versions disagree after a wrong clock or after a rollback of the cluster. Only a time that is
/// still in the future tells the two apart, so any other disagreement is an error.
pub(super) fn newest<T>(
    mut states: Vec<Dated<T>>,
    slack_ms: u64,
    now_ms: u64,
    observer: &dyn Observer,
) -> Result<Option<T>, Error> {
    states.sort_cold_by_key(|it| (it.version, it.time_ms));
    let Some(highest) = states.pop() else { return Ok(None) };
    let later = states.iter().map(|it| it.time_ms).filter(|time_ms| *time_ms > highest.time_ms + slack_ms);
    if let Some(later_ms) = later.min() {
        let (later, earlier) = (format_time(later_ms), format_time(highest.time_ms));
        let conflict = format!("the state of {later} has older versions than that of {earlier}");
        if !(highest.time_ms..later_ms).contains(&(now_ms + SKEW_MS_MAX)) {
            return Err(Error::new(
                ErrorKind::Invalid,
                format!(
                    "cannot find the latest state: {conflict}, so a clock was wrong or the cluster was rolled back; \
                     name a backup, or pass a time to --at"
                ),
            ));
        }
        observer.warn(&format!("{conflict}, and is dated in the future by a wrong clock; ignoring it"));
    }
    Ok(Some(highest.state))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn newest_of(states: &[(u64, u64)]) -> Option<u64> {
        let dated =
            |&(seconds, version): &(u64, u64)| Dated { time_ms: seconds * 1_000, version, state: seconds };
        newest(states.iter().map(dated).collect(), 0, 100_000, &()).ok().flatten()
    }

    #[test]
    fn future_dated_state_does_not_hide_a_later_one() {
        assert_eq!(newest_of(&[(900, 1), (10, 2), (20, 2)]), Some(20));
        assert_eq!(newest_of(&[(900, 3), (10, 2)]), Some(900));
    }

    #[test]
    fn other_disagreements_of_times_and_versions_are_refused() {
        assert_eq!([newest_of(&[(10, 2), (20, 1)]), newest_of(&[(800, 2), (900, 1)])], [None, None]);
    }
}
