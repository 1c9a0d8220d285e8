//! Tests of the simulator: hosts, disks and networks with their faults, and deterministic replay.

mod cluster;
mod cpu;
mod disk;
mod faults;
mod network;
mod tap;
