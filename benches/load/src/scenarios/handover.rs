//! The `lock-handover` scenario: clients take turns with one lock, and then one dies while it holds it.

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::try_join_all;

use super::{Database, Latencies, Results, fresh_prefix};
use crate::Failure;

/// How long a client holds the lock. This is long enough for the previous holder to queue again.
const HOLD: Duration = Duration::from_millis(5);

/// The TTL of the holder that dies. etcd grants no shorter lease by default.
const DEAD_HOLDER_TTL: Duration = Duration::from_secs(2);

#[derive(clap::Args, Debug)]
#[group(id = "handover")]
pub(super) struct Options {
    /// Let this many clients compete for the lock.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(2..=1_000))]
    clients: u32,
    /// Measure for this many seconds.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    seconds: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Unused,
    Held,
    /// The holder began to release the lock at this time.
    Released(Instant),
}

pub(super) async fn run(database: &impl Database, options: &Options) -> Result<Results, Failure> {
    let key = Bytes::from(fresh_prefix("lock")?);
    let duration = Duration::from_secs(options.seconds);
    // The TTL exceeds the length of the run, because this driver does not renew etcd's leases.
    let ttl = duration + Duration::from_secs(60);
    let (state, handovers) = (Cell::new(State::Unused), RefCell::new(Latencies::default()));
    let end = Instant::now() + duration;
    let take_turns = async |client| {
        let session = database.session(client, ttl).await?;
        while Instant::now() < end {
            let lock = database.lock(&session, key.clone()).await?;
            match state.replace(State::Held) {
                State::Unused => {}
                State::Held => return Err(Failure::new("two clients held the lock at once")),
                State::Released(at) => handovers.borrow_mut().record(at.elapsed()),
            }
            tokio::time::sleep(HOLD).await;
            state.set(State::Released(Instant::now()));
            database.unlock(&session, lock).await?;
        }
        Ok(())
    };
    try_join_all((0..options.clients).map(&take_turns)).await?;

    let session = database.session(0, ttl).await?;
    database.lock_and_die(key.clone(), DEAD_HOLDER_TTL).await?;
    let died = Instant::now();
    let lock = database.lock(&session, key).await?;
    let beyond_ttl_ms = (died.elapsed().as_secs_f64() - DEAD_HOLDER_TTL.as_secs_f64()) * 1_000.0;
    database.unlock(&session, lock).await?;

    let handovers = handovers.into_inner();
    Ok(vec![
        ("handovers", handovers.count()),
        ("handover_p50_ms", handovers.quantile_ms(0.5)),
        ("handover_p99_ms", handovers.quantile_ms(0.99)),
        ("dead_holder_beyond_ttl_ms", beyond_ttl_ms),
    ])
}
