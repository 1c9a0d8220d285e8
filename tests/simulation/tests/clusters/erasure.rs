//! An erasure removes deleted data from every disk, under load and faults.

use krita_simulation::erasure::deleted_data_leaves_every_disk;

#[test]
fn deleted_data_leaves_every_disk_despite_power_cuts() {
    (1..=3).for_each(deleted_data_leaves_every_disk);
}
