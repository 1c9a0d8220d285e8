//! The text form of `leader_zones`, the only cluster setting that is not a number.

use crate::v1;

/// The name of the setting.
pub const LEADER_ZONES: &str = "leader_zones";

/// Parses names that are separated by commas. Empty text is no preference. The cluster validates the names.
pub fn parse(text: &str) -> v1::LeaderZones {
    if text.trim().is_empty() {
        return v1::LeaderZones::default();
    }
    v1::LeaderZones { zones: text.split(',').map(|zone| zone.trim().to_owned()).collect() }
}

/// Formats the setting for a message.
pub fn format(zones: &[String]) -> String {
    if zones.is_empty() { "(none)".to_owned() } else { zones.join(",") }
}
