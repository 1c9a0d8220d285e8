//! Payments with a spread fee, while other clients read the total and move it, under faults, splits and merges.
//!
//! Each payment adds its own bit to a counter, and each move has its own account. So every total and every moved amount
//! names an exact set of payments, even after an unknown outcome, and the check finds a serial order or fails.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use kritaclient::protocol::message::Response;
use kritaclient::protocol::transaction::{Commit, Exchange, HotKeys, total_of};
use kritaclient::{Add, AddSpread, BatchOperation, Condition, Error, Operation};

use crate::contention::driver::{number_of, send_on};
use crate::scenario::client::{Client, Failure};
use crate::scenario::{Harness, Phase, Running};
use crate::sharding::Resharder;
use crate::trace::{self, EventLog};
use crate::{Counts, RECOVERS_WITHIN};

const PAYERS: usize = 5;
const TIMEOUT_MS: u64 = 3_000;

/// The clients send their bursts at multiples of this time, so that their requests overlap.
const PERIOD_MS: u64 = 500;
const BURST: usize = 3;

/// A counter takes this many payments, and as many totals and moves, so that each kind fits in a bit set.
const CALLS_MAX: usize = 60;

/// The end of a call whose outcome is unknown.
const NEVER: Duration = Duration::MAX;

type Ledger = Rc<RefCell<Vec<Counter>>>;

/// The history of one counter.
#[derive(Default, Debug)]
struct Counter {
    /// The fee of a payment is 2 to the power of its index.
    payments: Vec<Call>,
    /// The payments that also write a receipt.
    with_receipt: u64,
    totals: Vec<Call>,
}

#[derive(Clone, Copy, Debug)]
struct Call {
    began: Duration,
    ended: Duration,
    is_move: bool,
    /// The fee, the total or the moved amount. `None` if the call has certainly had no effect.
    amount: Option<u64>,
}

/// Runs one seed. `shown`: the nodes' logs go to standard error, filtered by `RUST_LOG`.
///
/// # Errors
/// The violations, as text.
pub fn run(seed: u64, shown: bool) -> Result<Counts, String> {
    let (event_log, resharder) = (EventLog::default(), Rc::new(Resharder::draw(seed)));
    let outcome = trace::listen(&event_log, shown, || {
        let mut harness = Harness::new(seed, event_log.clone()).resharded_by(resharder.clone());
        if run_phases(&mut harness, &Ledger::default()).is_continue() {
            harness.check_cluster();
        }
        harness.verdict()
    });
    let counts = outcome.map_err(|violations| format!("{violations}\nwith {resharder}"))?;
    Ok([counts, resharder.counts()].into_iter().sum())
}

fn run_phases(harness: &mut Harness, ledger: &Ledger) -> ControlFlow<()> {
    let running = Running::default();
    harness.start();
    (0..PAYERS).for_each(|_| harness.spawn(&running, |client| in_bursts(ledger.clone(), client, pay)));
    (0..2).for_each(|_| harness.spawn(&running, |client| in_bursts(ledger.clone(), client, observe)));
    harness.run_faults()?;

    harness.world.phase.set(Phase::Quiet);
    harness.await_end(&running, "a call of a client does not end")?;
    harness.run.nemesis.settle(RECOVERS_WITHIN);
    harness.require("the counters cannot be audited", audit, ledger.clone())
}

async fn in_bursts(ledger: Ledger, mut client: Client, call: impl AsyncFn(&Ledger, usize, &mut Client)) {
    while client.phase() < Phase::Quiet {
        let rest_ms = PERIOD_MS - client.now().as_millis() as u64 % PERIOD_MS;
        client.pause(rest_ms, rest_ms + 3).await;
        for _ in 0..BURST {
            let number = open_counter(&mut ledger.borrow_mut());
            call(&ledger, number, &mut client).await;
        }
    }
}

fn open_counter(ledger: &mut Vec<Counter>) -> usize {
    if ledger.last().is_none_or(|it| it.payments.len().max(it.totals.len()) == CALLS_MAX) {
        ledger.push(Counter::default());
    }
    ledger.len() - 1
}

/// Some names have a hash tag, and so only one cell.
fn name_of(counter: usize) -> Bytes {
    if counter % 5 == 4 { format!("fees/{{{counter}}}") } else { format!("fees/{counter}") }.into()
}

fn receipt_of(counter: usize, payment: usize) -> Bytes {
    format!("receipt/{{{}}}/{counter}/{payment}", payment % 11).into()
}

fn account_of(counter: usize, total: usize) -> Bytes {
    format!("payout/{counter}/{total}").into()
}

/// Adds a fee alone, with a receipt, with writes on other shards, or with a condition that cannot hold.
async fn pay(ledger: &Ledger, counter: usize, client: &mut Client) {
    let index = ledger.borrow()[counter].payments.len();
    let (fee, random) = (1_u64 << index, client.random());
    let mut operations: Vec<BatchOperation> =
        vec![AddSpread::new(name_of(counter), fee.cast_signed()).into()];
    let has_receipt = random.chance(0.8);
    if has_receipt {
        operations.push(Operation::put(receipt_of(counter, index), "paid").into());
    }
    if random.chance(0.4) {
        operations.push(Add::new(format!("merchant/{}", random.below(3)), 1).at_least(0).into());
    }
    let is_doomed = random.chance(0.1);
    if is_doomed {
        let key = format!("absent/{}", random.below(100)).into();
        operations.push(Operation::Delete { key, condition: Condition::IfVersion(7) }.into());
    }
    let (last, call) =
        (operations.len() - 1, Call { began: client.now(), ended: NEVER, is_move: false, amount: Some(fee) });
    ledger.borrow_mut()[counter].payments.push(call);
    ledger.borrow_mut()[counter].with_receipt |= if has_receipt { fee } else { 0 };

    let mut commit = Commit::new(Vec::new(), Vec::new(), operations).expect("the operations are valid");
    let result = send(client, commit.request(&HotKeys::default())).await;
    ledger.borrow_mut()[counter].payments[index] = match result.map_err(|error| client.classify(&error)) {
        Ok(_) if !is_doomed => {
            client.count("payments");
            Call { ended: client.now(), ..call }
        }
        Err(Failure::Unknown) if !is_doomed => call,
        Err(Failure::Unknown | Failure::NotApplied) => Call { amount: None, ..call },
        Err(Failure::Condition(position)) if is_doomed && position == last => {
            client.count("rejected payments");
            Call { amount: None, ..call }
        }
        other => return client.violation(format!("payment {index} to counter {counter} ends as {other:?}")),
    };
}

/// Reads the total, or moves it.
async fn observe(ledger: &Ledger, counter: usize, client: &mut Client) {
    let is_move = client.random().chance(0.25);
    take_total(ledger, counter, client, is_move).await;
}

/// Returns whether the call has succeeded.
async fn take_total(ledger: &Ledger, counter: usize, client: &mut Client, is_move: bool) -> bool {
    let (name, index) = (name_of(counter), ledger.borrow()[counter].totals.len());
    let call = Call { began: client.now(), ended: NEVER, is_move, amount: None };
    ledger.borrow_mut()[counter].totals.push(call);
    let exchange = Exchange::total(name.clone(), is_move.then(|| account_of(counter, index)));
    let total = total_of(send(client, exchange.expect("the name is valid")).await, &name);
    let (ended, amount) = match total.map_err(|error| client.classify(&error)) {
        Ok(total) => {
            client.count(if is_move { "moves" } else { "totals" });
            client.add("moves of several fees", u64::from(is_move && total.count_ones() > 1));
            (client.now(), Some(total.cast_unsigned()))
        }
        Err(Failure::Unknown) => (NEVER, None),
        Err(Failure::NotApplied) => (client.now(), None),
        Err(other) => {
            client.violation(format!("total {index} of counter {counter} ends as {other:?}"));
            (NEVER, None)
        }
    };
    ledger.borrow_mut()[counter].totals[index] = Call { ended, amount, ..call };
    amount.is_some()
}

async fn send(client: &mut Client, exchange: Exchange) -> Result<Response, Error> {
    send_on(&mut client.worker.lane, client.world.shard_count, exchange, TIMEOUT_MS).await
}

async fn audit(ledger: Ledger, mut client: Client) {
    let count = ledger.borrow().len();
    for number in 0..count {
        while !take_total(&ledger, number, &mut client, false).await {
            ledger.borrow_mut()[number].totals.pop();
        }
        let counter = std::mem::take(&mut ledger.borrow_mut()[number]);
        if let Err(violation) = check(number, counter, &mut client).await {
            return client.violation(format!("counter {number}: {violation}"));
        }
    }
}

/// Completes the history from the stored accounts, and checks it. Its last call is the final total.
async fn check(number: usize, mut counter: Counter, client: &mut Client) -> Result<(), String> {
    let mut collected = counter.totals.last().and_then(|last| last.amount).unwrap_or(0);
    for (index, call) in counter.totals.iter_mut().enumerate().filter(|(_, call)| call.is_move) {
        let stored =
            value_of(client, &account_of(number, index)).await.map(|it| number_of(&it).cast_unsigned());
        if call.ended != NEVER && call.amount != stored {
            return Err(format!("the account of {call:?} has {stored:?}"));
        }
        call.amount = stored;
        collected |= stored.unwrap_or(0);
    }
    for index in (0..counter.payments.len()).filter(|index| counter.with_receipt >> index & 1 == 1) {
        let has_receipt = value_of(client, &receipt_of(number, index)).await.is_some();
        if has_receipt != (collected >> index & 1 == 1) {
            return Err(format!("payment {index} has a receipt: {has_receipt}; collected: {collected:#x}"));
        }
    }
    counter.payments.retain(|call| call.amount.is_some());
    counter.totals.retain(|call| call.amount.is_some());
    match counter.has_order(0, 0, 0, &mut BTreeSet::new()) {
        true => Ok(()),
        false => Err(format!("no serial order explains {counter:x?}")),
    }
}

async fn value_of(client: &mut Client, key: &Bytes) -> Option<Bytes> {
    loop {
        if let Ok(reply) = client.get(key).await {
            return kritaclient::Record::of_get(reply).map(|record| record.value);
        }
    }
}

impl Counter {
    /// Whether the totals outside the set `done` can follow in some order that respects real time. Each payment goes
    /// just before the first total that includes it. `paid` are the payments so far, and `moved` those that are gone.
    fn has_order(&self, done: u64, paid: u64, moved: u64, tried: &mut BTreeSet<u64>) -> bool {
        let rest = |done: u64| self.totals.iter().enumerate().filter(move |(at, _)| done >> at & 1 == 0);
        let payments = |fees: u64| self.payments.iter().filter(move |it| it.amount.unwrap_or(0) & fees != 0);
        let follows = |index: usize| {
            let total = &self.totals[index];
            let fees = total.amount.unwrap_or(0);
            let (done, new, paid) = (done | 1 << index, fees & !paid, paid | fees);
            let at = payments(new).map(|it| it.began).fold(total.began, Duration::max);
            let mut later = rest(done).map(|(_, call)| call).chain(payments(!paid)).chain([total]);
            fees == paid & !moved
                && payments(new).count() == new.count_ones() as usize
                && later.all(|call| call.ended >= at)
                && tried.insert(done)
                && self.has_order(done, paid, if total.is_move { paid } else { moved }, tried)
        };
        rest(done).next().is_none() || rest(done).map(|(index, _)| index).any(follows)
    }
}
