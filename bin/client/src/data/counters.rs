//! `add-spread`, `get-total` and `move-total`: the commands for spread counters.

use std::time::Duration;

use clap::Args;
use kritaclient::{AddSpread, Error};
use serde_json::json;

use super::arguments::key_bytes;
use super::expiry::parse_ttl;
use super::idempotency::{self, IdempotencyArguments};
use super::write::settled;
use crate::connection::Target;
use crate::failure::Result;
use crate::note;
use crate::output::Printer;

pub(super) const SPREAD_HELP: &str = "\
A spread counter has a cell on each shard, and its total is their sum. The cells are the ordinary keys NAME{~NUMBER}.

Examples:
  kritaclient add-spread fees 2
  kritaclient get-total fees
  kritaclient move-total fees balance/platform";

/// What to add to which spread counter.
#[derive(Args, Debug)]
#[command(allow_negative_numbers = true)]
pub struct AddSpreadArguments {
    /// The counter.
    #[command(flatten)]
    pub counter: CounterArguments,
    /// The amount to add; it can be negative.
    pub delta: i64,
    /// Expire the counter after this long if this add creates it: seconds, or a duration such as 1m.
    #[arg(long, value_name = "DURATION", allow_hyphen_values = true, value_parser = parse_ttl)]
    pub ttl: Option<Duration>,
    /// The idempotency key.
    #[command(flatten)]
    pub idempotency: IdempotencyArguments,
    /// Show what would be done; change nothing.
    #[arg(long)]
    pub dry_run: bool,
}

/// A spread counter.
#[derive(Args, Debug)]
pub struct CounterArguments {
    /// The counter's name.
    pub key: String,
    /// Decode the keys from base64 (RFC 4648).
    #[arg(long)]
    pub base64: bool,
}

/// Which total to move where.
#[derive(Args, Debug)]
pub struct MoveTotalArguments {
    /// The counter.
    #[command(flatten)]
    pub counter: CounterArguments,
    /// The key that gets the total.
    pub to: String,
    /// Show what would be done; change nothing.
    #[arg(long)]
    pub dry_run: bool,
}

/// Adds to a spread counter.
pub(super) fn add(arguments: &AddSpreadArguments, target: &Target, print: &mut Printer<'_>) -> Result {
    let AddSpreadArguments { counter, delta, .. } = arguments;
    let mut add = AddSpread::new(key_bytes(&counter.key, counter.base64)?, *delta);
    add.ttl = arguments.ttl;
    if arguments.dry_run {
        return print.would(&format!("add {delta} to counter {}", counter.key));
    }
    if let Some(once) = arguments.idempotency.key() {
        return idempotency::write(once, add.into(), target, print);
    }
    let client = target.client()?;
    match client.add_spread_with(add) {
        Err(error @ Error::UnknownOutcome(_)) => drop(settled(client, error)?),
        ended => ended?,
    }
    print.line("OK", json!({ "added": delta }))
}

/// Prints a counter's total.
pub(super) fn get_total(counter: &CounterArguments, target: &Target, print: &mut Printer<'_>) -> Result {
    let key = key_bytes(&counter.key, counter.base64)?;
    let total = target.client()?.get_total(key)?;
    print.line(total, json!({ "total": total }))
}

/// Moves a counter's total, and prints the amount.
pub(super) fn move_total(arguments: &MoveTotalArguments, target: &Target, print: &mut Printer<'_>) -> Result {
    let MoveTotalArguments { counter, to, dry_run } = arguments;
    let (key, account) = (key_bytes(&counter.key, counter.base64)?, key_bytes(to, counter.base64)?);
    let client = target.client()?;
    if *dry_run {
        return print.would(&format!("move {} to {to}", client.get_total(key)?));
    }
    let moved = match client.move_total(key, account) {
        Err(error @ Error::UnknownOutcome(_)) => {
            settled(client, error)?;
            note::say("note: the total was moved, but the response with its amount was lost");
            None
        }
        ended => Some(ended?),
    };
    let text = moved.map_or_else(|| "OK".to_owned(), |moved| moved.to_string());
    print.line(text, json!({ "moved": moved }))
}
