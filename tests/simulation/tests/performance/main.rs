//! What simulated clusters cost, and how they behave under load and at scale. These tests take long or need valgrind,
//! so they belong to the extended suite.

mod cost;
mod counts;
mod hot_keys;
mod load;
mod overload;
mod round_trips;
mod scale;
