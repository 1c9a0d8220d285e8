//! `kritactl rate`: the request rates of tokens, and their usage.

use clap::Subcommand;
use clap::builder::RangedI64ValueParser;
use kritaclient::v1;
use kritaclient::v1::cluster_change::Change;
use serde_json::json;

use super::access::end_list;
use super::changes::submit_change;
use crate::connection::Target;
use crate::failure::Result;
use crate::output::{Printer, shown};

const SET_HELP: &str = "\
A small get or put costs one request unit. A request costs one more for each further key, for each 4 KiB that it sends
or returns, for each shard that it queries, and for each 16 keys or changes that it examines.

Examples:
  kritactl rate set shop 2000";

/// Manage rates.
#[derive(Subcommand, Debug)]
pub enum Rate {
    /// Set a token's rate for the whole cluster. Requires admin permission on all keys.
    #[command(after_help = SET_HELP)]
    Set {
        /// The token's name.
        name: String,
        /// Request units per second.
        #[arg(value_parser = parser())]
        units: u32,
    },
    /// List the tokens that have a rate, with their average usage in the last five seconds.
    List,
    /// Delete a token's rate, so that the token is not limited.
    Delete {
        /// The token's name.
        name: String,
    },
}

/// Runs a `kritactl rate` command.
pub(super) fn run(target: &Target, command: &Rate, print: &mut Printer<'_>) -> Result {
    let client = target.client()?;
    let set = |token: &str, rate| Change::SetTokenRate(v1::ClusterTokenRate { name: token.to_owned(), rate });
    match command {
        Rate::Set { name: token, units } => {
            submit_change(client, set(token, *units), &format!("set the rate of token {token}"), print)
        }
        Rate::Delete { name: token } => {
            submit_change(client, set(token, 0), &format!("delete the rate of token {token}"), print)
        }
        Rate::List => {
            let rates = client.token_rates()?;
            for v1::RateUsage { token, rate, used_per_second, rejected_per_second } in &rates {
                let percent = used_per_second.saturating_mul(100) / u64::from(*rate).max(1);
                let line = format!(
                    "{}  {used_per_second} of {rate} units/s ({percent}%)  {rejected_per_second} requests/s rejected",
                    shown(token.as_bytes())
                );
                let value = || {
                    json!({
                        "token": token,
                        "rate": rate,
                        "used_per_second": used_per_second,
                        "rejected_per_second": rejected_per_second,
                    })
                };
                print.item(|out| writeln!(out, "{line}"), value)?;
            }
            end_list(rates.is_empty(), "no token has a rate", print)
        }
    }
}

/// Parses a rate.
pub(super) fn parser() -> RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(1..=1_000_000_000)
}
