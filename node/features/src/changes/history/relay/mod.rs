//! Carries all `ReadHistory` requests from one core to another node in one long poll, `RelayHistory`.
//!
//! ```text
//! readers ─▶ client ═══ RelayHistory ═══▶ service ─▶ mesh ─▶ the cores that lead the shards
//! ```
//!
//! The client numbers each **read** and sends it once. The service runs it to its end, and returns its result in
//! whichever poll of the client's **session** is open then. A read thus outlives the poll that carried it: news from
//! one core ends the poll, but leaves the waiting reads of the other cores alone.
//!
//! The client keeps a poll open while it awaits a result. If a poll fails, it may have lost reads or results, so the
//! client fails all of them and starts a new session. Readers see the same results as without the relay.

mod client;
mod service;
#[cfg(test)]
mod tests;

pub use client::{RelayClient, RelayLink};
pub use service::{LocalCores, RelayService};

/// The most reads that one poll adds to its session.
const POLL_READS_MAX: usize = 256;

/// Removes messages from the front of a queue: one if there is any, and more as far as they fit into both limits.
fn take_front<M: prost::Message>(
    queue: &mut std::collections::VecDeque<M>,
    count_max: usize,
    bytes_max: usize,
) -> Vec<M> {
    let totals = queue.iter().take(count_max).scan(0, |bytes, message| {
        *bytes += message.encoded_len();
        Some(*bytes)
    });
    let count = totals.take_while(|bytes| *bytes <= bytes_max).count().max(1).min(queue.len());
    queue.drain(..count).collect()
}
