//! What the work of a real node costs.
//!
//! # The model
//!
//! A fit to 130 runs of 59a6f54 gives the CPU time of all nodes, in µs, with a median error of 9%. The
//! runs had three, six and nine nodes with TLS, each with one core and 15% of a CPU, and their data in memory.
//!
//! ```text
//! base + 28 per prepare or finish + 25 per send + 13 per round + 71 per flush
//! ```
//!
//! The base is 10 for a put, 33 for two adds and 180 for a checkout, whose steps cost 32 more each. The last two terms
//! are uncertain by a factor of two. A send includes its receive.
//!
//! # The prices
//!
//! Sends, rounds and flushes have the prices of the fit. Requests and steps have none, because a change that removes
//! their tasks, entries or keys must gain by itself. Their time is divided among what the simulator counts for them:
//!
//! | Price | Measured on real nodes | Counted in the simulator |
//! |---|---|---|
//! | Log byte | Crossing shards adds 55 µs to a transfer. If 16 share a transaction, 26 remain. | 930 bytes |
//! | Poll | Half of the other 29 µs. The runs cannot separate polls from entries. | 5 polls |
//! | Entry | The other half | 2 entries on 3 replicas |
//! | Key | The 72 µs of a checkout's 269 that the prices above leave | 38 keys |
//!
//! # The error
//!
//! Each cell has the simulated value and then the measured one. The first is the rate with a whole CPU for each node,
//! or its ratio to that of three nodes. Entries and sends per transaction follow. Both sides had feature version 22,
//! and so two shards per node on six and nine nodes. Real runs often differed by 30%.
//!
//! | Workload | 3 nodes | 6 nodes | 9 nodes |
//! |---|---|---|---|
//! | Transfer | 28,600 / 25,300 | 1.37 / 1.6 | 1.79 / 1.8 |
//! | | 2.4 / 2.4, 0.5 / 0.6 | 2.9 / 3.0, 1.4 / 1.7 | 2.9 / 3.1, 2.0 / 2.7 |
//! | Checkout, fee in the user's tag | 9,000 / 7,100 | 1.39 / 1.3 | 1.78 / 2.1 |
//! | | 2.5 / 2.6, 1.6 / 1.5 | 3.7 / 4.1, 3.8 / 5.0 | 4.5 / 4.6, 5.9 / 6.2 |
//! | Checkout, one fee key | 7,500 / 6,900 | 1.30 / 1.3 | 1.53 / 1.5 |
//! | | 3.4 / 3.5, 1.6 / 2.0 | 5.4 / 6.2, 4.6 / 5.8 | 5.9 / 6.9, 7.3 / 8.0 |
//!
//! The prices do not fit puts, whose simulated rate is 45% of the real one: a put reads nothing, and here its bytes pay
//! for the lookups of other writes. Reads have no price beyond their polls and sends.
//!
//! To calibrate again, run `cargo xtask bench scaling` at several `--clients`, and fit its CPU time per operation to
//! its other columns. Then compare its table with that of `scale::throughput`.

use std::time::Duration;

use krita_runtime::sim::CpuCosts;

/// The prices of a real node.
pub(super) fn real_node() -> CpuCosts {
    CpuCosts {
        send: Duration::from_micros(25),
        round: Duration::from_micros(13),
        flush: Duration::from_micros(71),
        disk_byte: Duration::from_nanos(28),
        poll: Duration::from_nanos(2_900),
        entry: Duration::from_nanos(2_400),
        key: Duration::from_nanos(1_900),
        ..CpuCosts::default()
    }
}
