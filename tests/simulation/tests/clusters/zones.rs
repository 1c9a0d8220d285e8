//! Where leaders are in a cluster that spans zones.

use krita_simulation::zones;

#[test]
fn far_node_leads_only_once_it_is_near() {
    zones::far_node_leads_only_once_it_is_near(1);
}

#[test]
fn leader_zones_hold_through_failovers_restarts_and_splits() {
    zones::leader_zones_hold(1);
}
