//! Versions grow across transactions and restores, and snapshots work between distant nodes.

use krita_simulation::{distant_nodes, versions};

#[test]
fn a_transaction_commits_at_one_version() {
    versions::a_transaction_commits_at_one_version(1);
}

#[test]
fn advanced_versions_survive_a_restart() {
    versions::advanced_versions_survive_a_restart(1);
}

#[test]
fn a_page_separates_earlier_from_later_versions() {
    versions::a_page_separates_earlier_from_later_versions(1);
}

#[test]
fn snapshot_succeeds_with_a_400_ms_round_trip_time_between_nodes() {
    distant_nodes::a_snapshot_succeeds(1);
}
