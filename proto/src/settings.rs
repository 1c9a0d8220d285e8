//! Parses the values of cluster settings as operators type them, and warns about changes that put data or clients at
//! risk. `kritactl` and the REST API use the parser and the warnings, and `krita.yaml` uses the same syntax for sizes.

use std::time::Duration;

use crate::admin::SettingRow;
use crate::v1;

/// Parses a number of bytes with an optional unit: B, KiB, MiB, GiB or TiB.
pub fn parse_bytes(text: &str) -> Option<u64> {
    let digits = text.trim_end_matches(|letter: char| !letter.is_ascii_digit());
    let bits = match text[digits.len()..].trim_start() {
        "" | "B" => 0,
        "KiB" => 10,
        "MiB" => 20,
        "GiB" => 30,
        "TiB" => 40,
        _ => return None,
    };
    digits.parse::<u64>().ok()?.checked_mul(1 << bits)
}

/// Returns the warning for lowering the retention of the change history to `retain_ms`.
pub fn shorter_history_warning(retain_ms: u64) -> String {
    format!("changes older than {} are deleted from the history; {HISTORY_GONE}", duration(retain_ms))
}

const HISTORY_GONE: &str = "a watch that is further behind fails with HISTORY_GONE";

/// Formats a size exactly, in the largest unit that divides it.
pub fn format_bytes(bytes: u64) -> String {
    let units = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
    let unit = units.iter().find(|(shift, _)| bytes != 0 && bytes.trailing_zeros() >= *shift);
    unit.map_or_else(|| bytes.to_string(), |(shift, unit)| format!("{}{unit}", bytes >> shift))
}

/// What a setting measures.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Unit {
    Switch,
    Milliseconds,
    Bytes,
    BytesPerSecond,
    Percent,
    Count,
}

impl SettingRow {
    /// Parses a value: a whole number, or text with a unit that fits the setting, such as `16MiB`, `5m` or `on`. It
    /// does not check the bounds.
    ///
    /// # Errors
    /// A message that names the accepted forms.
    pub fn parse(&self, text: &str) -> Result<u64, String> {
        let text = text.trim();
        let (value, forms) = match self.unit() {
            Unit::Switch => (parse_switch(text), "on, off, 1 or 0"),
            Unit::Milliseconds => {
                (parse_milliseconds(text), "whole milliseconds with a unit, such as 500ms, 30s or 2h")
            }
            Unit::Bytes => (parse_bytes(text), "a size in bytes, or with the unit KiB, MiB, GiB or TiB"),
            Unit::BytesPerSecond => (
                parse_bytes(text.strip_suffix("/s").unwrap_or(text)),
                "a rate in bytes per second, or with the unit KiB, MiB, GiB or TiB",
            ),
            Unit::Percent => (
                text.strip_suffix('%').and_then(|number| number.parse().ok()),
                "a whole percentage, such as 10 or 10%",
            ),
            Unit::Count => (None, "a whole number without a unit"),
        };
        // A bare 3600 is easily meant as seconds.
        let bare = text
            .parse::<u64>()
            .ok()
            .filter(|number| *number == 0 || !matches!(self.unit(), Unit::Milliseconds));
        bare.or(value).ok_or_else(|| format!("{} must be {forms}, not {text:?}", self.name))
    }

    /// Formats a value in a form that [`Self::parse`] accepts.
    pub fn format(&self, value: u64) -> String {
        match self.unit() {
            Unit::Switch => if value == 0 { "off" } else { "on" }.to_owned(),
            Unit::Milliseconds => duration(value).to_string(),
            Unit::Bytes | Unit::BytesPerSecond => format_bytes(value),
            Unit::Percent | Unit::Count => value.to_string(),
        }
    }

    /// Returns warnings about the data that would be deleted or put at risk, or the clients that would be rejected, if
    /// the setting changed to `value`. Returns none if the change is harmless in this `state`, or if `value` is out of
    /// bounds.
    pub fn warnings(&self, value: u64, state: &v1::MetaSnapshot) -> Vec<String> {
        let current = self.value_in(state);
        if value == current || !(self.least..=self.most).contains(&value) {
            return Vec::new();
        }
        let other = |name| Self::named(name).map_or(0, |row| row.value_in(state));
        let warning = match (self.name, value < current) {
            ("replication_factor", _) => {
                return factor_warnings(current, value, other("replication_factor_min"));
            }
            ("replication_factor_min", _) => {
                return Vec::from_iter(floor_warning(current, value, other("replication_factor")));
            }
            ("meta_voters", true) => format!(
                "shard 0, which stores the cluster's metadata, goes from {current} to {value} voters; {}",
                if value == 1 {
                    "if that one node fails, all repairs and cluster changes stop"
                } else {
                    "fewer failed nodes then stop all repairs and cluster changes"
                }
            ),
            ("history_retain_ms", true) => {
                format!("unless a feed retains them, {}", shorter_history_warning(value))
            }
            ("history_disk_percent", true) => format!(
                "the oldest changes are deleted from the history once it exceeds {value}% of the free disk space, \
                 even within their retention; {HISTORY_GONE}"
            ),
            ("idempotency_retain_ms", true) => format!(
                "new idempotency keys are deleted after {}; a later retry applies its write a second time",
                duration(value)
            ),
            ("idempotency_records_max", true) => format!(
                "a shard rejects a token's new idempotency keys once that token has {value} records on it; a write \
                 takes two"
            ),
            ("balance_cores", false) => {
                "the setting cannot be turned off again; with auto_shard, shards now split, \
                                         merge and move until all cores have an equal share"
                    .to_owned()
            }
            ("hash_tags", false) => {
                "keys that contain a {tag} are placed by that tag from now on, and hash_tags \
                                     cannot be turned off again"
                    .to_owned()
            }
            ("read_fallback", false) => {
                "when no leader is reachable, reads of all clients may return stale values \
                                         instead of failing"
                    .to_owned()
            }
            ("require_encryption", true) => "nodes and backups may then store data unencrypted".to_owned(),
            ("require_audit", true) => "nodes may then serve requests without an audit log".to_owned(),
            _ => return Vec::new(),
        };
        vec![warning]
    }

    /// Derives the unit from the setting's name, so that a new setting needs no entry here. The console uses the same
    /// rule.
    fn unit(&self) -> Unit {
        match self.name {
            _ if (self.least, self.most) == (0, 1) => Unit::Switch,
            name if name.ends_with("_ms") => Unit::Milliseconds,
            name if name.contains("bytes_per_second") => Unit::BytesPerSecond,
            name if name.contains("bytes") => Unit::Bytes,
            name if name.contains("_percent") => Unit::Percent,
            _ => Unit::Count,
        }
    }
}

fn parse_switch(text: &str) -> Option<u64> {
    match text.to_ascii_lowercase().as_str() {
        "on" | "true" | "yes" => Some(1),
        "off" | "false" | "no" => Some(0),
        _ => None,
    }
}

fn parse_milliseconds(text: &str) -> Option<u64> {
    let duration = humantime::parse_duration(text).ok()?;
    u64::try_from(duration.as_millis()).ok().filter(|ms| Duration::from_millis(*ms) == duration)
}

fn duration(ms: u64) -> humantime::FormattedDuration {
    humantime::format_duration(Duration::from_millis(ms))
}

fn factor_warnings(current: u64, factor: u64, floor: u64) -> Vec<String> {
    let lowered = (factor < current).then(|| {
        format!(
            "lowering replication_factor from {current} to {factor} deletes all but {factor} of the replicas of every \
             shard; {}",
            tolerance(factor)
        )
    });
    let even = factor.is_multiple_of(2).then(|| {
        format!(
            "{factor} replicas tolerate no more failed nodes than {}, because a quorum needs {}; use an odd factor",
            factor - 1,
            factor / 2 + 1
        )
    });
    let below_floor = (factor < floor)
        .then(|| format!("replication_factor_min is {floor}, but has no effect above replication_factor"));
    [lowered, even, below_floor].into_iter().flatten().collect()
}

/// Returns the warning for changing `replication_factor_min` from `current` to `floor`. For this setting, 0 means that
/// the number of replicas never drops below the replication factor `factor`.
fn floor_warning(current: u64, floor: u64, factor: u64) -> Option<String> {
    if floor > factor {
        return Some(format!(
            "replication_factor_min has no effect above replication_factor, which is {factor}"
        ));
    }
    let before = if current == 0 { factor } else { current.min(factor) };
    (floor != 0 && floor < before).then(|| {
        format!(
            "replicas of lost or leaving nodes are removed without replacement if no other node can take them, down \
             to {floor} per shard; {}",
            tolerance(floor)
        )
    })
}

/// Describes the failures that a shard with this many replicas does not survive. A write is acknowledged once a quorum
/// has it.
fn tolerance(replicas: u64) -> String {
    let quorum = replicas / 2 + 1;
    match replicas {
        1 => "one failed disk then loses data permanently, and one stopped node makes its shards unavailable"
            .to_owned(),
        2 => "one failed node then makes its shards unavailable, and two failed disks lose data".to_owned(),
        _ => format!(
            "{} failed nodes then make a shard unavailable, and {quorum} failed disks can lose data",
            replicas - quorum + 1
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(name: &str) -> &'static SettingRow {
        SettingRow::named(name).expect("a setting")
    }

    fn warnings(name: &str, value: u64, set: &[(&str, u64)]) -> String {
        let entry = |(name, value): &(&str, u64)| v1::MetaSettingValue {
            setting: row(name).number,
            value: *value,
            version: 1,
        };
        let state = v1::MetaSnapshot { settings: set.iter().map(entry).collect(), ..Default::default() };
        row(name).warnings(value, &state).join("\n")
    }

    #[test]
    fn values_parse_with_a_matching_unit_or_no_unit() {
        for (name, text, value) in [
            ("shard_bytes_max", "16MiB", 16 << 20),
            ("shard_bytes_max", "1 TiB", 1 << 40),
            ("shard_bytes_max", "4096", 4096),
            ("move_bytes_per_second_max", "8MiB", 8 << 20),
            ("move_bytes_per_second_max", "8MiB/s", 8 << 20),
            ("replace_after_ms", "5m", 300_000),
            ("history_retain_ms", "1h 30m", 5_400_000),
            ("idempotency_retain_ms", "1500ms", 1500),
            ("history_disk_percent", "20%", 20),
            ("auto_shard", "on", 1),
            ("balance", "False", 0),
            ("read_fallback", "1", 1),
        ] {
            assert_eq!(row(name).parse(text), Ok(value), "{name} {text}");
        }
    }

    #[test]
    fn formatted_values_parse() {
        for row in &crate::admin::SETTINGS {
            for value in [row.least, row.default, row.most] {
                assert_eq!(row.parse(&row.format(value)), Ok(value), "{}", row.name);
            }
        }
    }

    #[test]
    fn unit_that_does_not_match_the_setting_is_rejected() {
        for (name, texts, forms) in [
            ("shard_bytes_max", &["5m", "on", "1GB", "1.5GiB", "8MiB/s", "99999999TiB", ""][..], "in bytes"),
            ("replace_after_ms", &["16MiB", "off", "1500us", "-5m", "1.5", "3600"], "milliseconds"),
            ("balance", &["5m", "1B"], "on, off"),
            ("replication_factor", &["on", "3B", "3ms", "3%"], "without a unit"),
        ] {
            for text in texts {
                assert!(row(name).parse(text).unwrap_err().contains(forms), "{name} {text}");
            }
        }
    }

    #[test]
    fn warning_for_a_risky_change_describes_its_consequence() {
        let five = [("replication_factor", 5)];
        for (name, value, set, part) in [
            (
                "replication_factor",
                1,
                &[][..],
                "deletes all but 1 of the replicas of every shard; one failed disk",
            ),
            ("replication_factor", 2, &[], "one failed node then makes its shards unavailable"),
            (
                "replication_factor",
                3,
                &five,
                "2 failed nodes then make a shard unavailable, and 2 failed disks",
            ),
            ("replication_factor", 4, &[], "no more failed nodes than 3"),
            ("replication_factor", 1, &[("replication_factor_min", 3)], "has no effect"),
            ("replication_factor_min", 3, &five, "down to 3 per shard"),
            ("replication_factor_min", 5, &[], "has no effect"),
            ("meta_voters", 1, &[], "if that one node fails"),
            ("history_retain_ms", 60_000, &[], "older than 1m are deleted"),
            ("history_disk_percent", 1, &[], "HISTORY_GONE"),
            ("idempotency_retain_ms", 1000, &[], "a second time"),
            ("idempotency_records_max", 10, &[], "once that token has 10 records"),
            ("balance_cores", 1, &[], "cannot be turned off"),
            ("read_fallback", 1, &[], "stale"),
            ("hash_tags", 1, &[], "cannot be turned off"),
            ("require_encryption", 0, &[("require_encryption", 1)], "unencrypted"),
            ("require_audit", 0, &[("require_audit", 1)], "without an audit log"),
        ] {
            let text = warnings(name, value, set);
            assert!(text.contains(part), "{name} {value}: {text}");
        }
    }

    #[test]
    fn harmless_and_invalid_changes_have_no_warning() {
        for (name, value) in [
            ("replication_factor", 0),
            ("replication_factor", 3),
            ("replication_factor", 5),
            ("replication_factor_min", 3),
            ("meta_voters", 5),
            ("history_retain_ms", 7_200_000),
            ("moves_max", 1),
        ] {
            assert_eq!(warnings(name, value, &[]), "", "{name} {value}");
        }
    }
}
