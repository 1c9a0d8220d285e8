//! Tests of entire stores in the simulator, with crashes, torn writes and corruption.

mod bulk;
mod common;
mod compaction;
mod computed;
mod corruption;
mod deadlines;
mod deletes;
mod derived;
mod disks;
mod documents;
mod foreign;
mod full;
mod images;
mod inspect;
mod io_faults;
mod model;
mod pages;
mod pinned;
mod points;
mod range_repair;
mod repair;
mod retention;
mod sizes;
mod slices;
mod spaces;
mod tables;
