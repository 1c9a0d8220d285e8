//! A workload for real nodes: threads that transfer money between accounts, whose sum stays constant.

#![allow(clippy::disallowed_methods, reason = "the tellers are real threads")]

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use kritaclient::blocking::Client;
use kritaclient::{Bytes, Error};

use crate::process::StopOnDrop;

/// The sum of all account balances.
pub const ALL_COINS: u64 = ACCOUNTS * OPENED_WITH;

const ACCOUNTS: u64 = 200;
const OPENED_WITH: u64 = 100;
const TELLERS: u64 = 8;

/// How long a transfer may take on a busy machine.
pub const WAIT_MAX: Duration = Duration::from_secs(60);

fn account(number: u64) -> String {
    format!("acct/{number:04}")
}

/// Parses a balance.
pub fn number(value: &[u8]) -> u64 {
    String::from_utf8_lossy(value).parse().expect("only numbers are written")
}

/// Sums the balances of the accounts among these keys.
pub fn coins(found: &BTreeMap<Bytes, Bytes>) -> u64 {
    found.iter().filter(|(key, _)| key.starts_with(b"acct/")).map(|(_, value)| number(value)).sum()
}

/// Opens the accounts, and transfers money between them while `body` runs. `body` receives the count of transfers.
pub fn with_tellers<T>(client: &Client, body: impl FnOnce(&AtomicU64) -> T) -> T {
    let opened = client.transact(|t| {
        (0..ACCOUNTS).for_each(|number| t.put(account(number), OPENED_WITH.to_string()));
        Ok(())
    });
    opened.expect("the accounts are opened");
    let (ended, transfers) = (AtomicBool::new(false), AtomicU64::new(0));
    thread::scope(|scope| {
        for teller in 0..TELLERS {
            let (client, ended, transfers) = (client.clone(), &ended, &transfers);
            scope.spawn(move || {
                for round in 0u64.. {
                    let (from, to) =
                        ((round * 7 + teller) % ACCOUNTS, (round * 5 + 3 * teller + 1) % ACCOUNTS);
                    if ended.load(Ordering::Relaxed) {
                        return;
                    }
                    if from == to {
                        continue;
                    }
                    let moved = client.transact(|t| {
                        let mut coins = |account: &str| {
                            let found = t.get(account.to_owned())?;
                            Ok(found.map_or(0, |text| number(&text)))
                        };
                        let (has, gets) = (coins(&account(from))?, coins(&account(to))?);
                        let amount = has.min(1 + round % 9);
                        t.put(account(from), (has - amount).to_string());
                        t.put(account(to), (gets + amount).to_string());
                        Ok(())
                    });
                    match moved {
                        Ok(()) => drop(transfers.fetch_add(1, Ordering::Relaxed)),
                        Err(
                            Error::ConditionFailed { .. }
                            | Error::Contention(_)
                            | Error::UnknownOutcome(_)
                            | Error::Unavailable(_),
                        ) => {}
                        Err(error) => panic!("{error}"),
                    }
                }
            });
        }
        let _stop = StopOnDrop(&ended);
        body(&transfers)
    })
}
