//! An erasure removes deleted data from every disk, under load and faults.

use krita_simulation::erasure::deleted_data_leaves_every_disk;
use krita_tests::seeds;

#[test]
fn deleted_data_leaves_every_disk_despite_power_cuts() {
    seeds::sample(1..=3, 1).for_each(deleted_data_leaves_every_disk);
}
