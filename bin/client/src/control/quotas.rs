//! `kritactl quota`: limits on the bytes that are stored under a prefix.

use clap::Subcommand;
use krita_proto::settings::parse_bytes;
use kritaclient::v1;
use kritaclient::v1::cluster_change::Change;
use serde_json::{Value, json};

use super::access::end_list;
use super::changes::{submit_change, submit_removal};
use super::feeds::label;
use crate::confirm::{Consent, parse_prefix};
use crate::connection::Target;
use crate::failure::Result;
use crate::output::{Printer, with_bytes};

/// Manage storage quotas.
#[derive(Subcommand, Debug)]
pub enum Quota {
    /// Create a quota, or change its limit. Requires admin permission on all keys.
    #[command(after_help = "Examples:\n  kritactl quota set acme/ 10GiB")]
    Set {
        /// The key prefix; :all: means all keys.
        #[arg(value_parser = parse_prefix)]
        prefix: String,
        /// The most bytes of keys and values, such as 500MiB or 10GiB. 0 rejects every put.
        #[arg(value_name = "SIZE", value_parser = parse_limit)]
        limit: u64,
    },
    /// List the quotas and their usage. A tenant's token sees those of its prefixes.
    List,
    /// Delete a quota. No key is deleted.
    Delete {
        /// The quota's prefix.
        #[arg(value_parser = parse_prefix)]
        prefix: String,
        /// The confirmation flags.
        #[command(flatten)]
        consent: Consent,
    },
}

/// Runs a `kritactl quota` command.
pub(super) fn run(target: &Target, command: &Quota, print: &mut Printer<'_>) -> Result {
    let client = target.client()?;
    let action = |verb: &str, prefix: &str| format!("{verb} the quota of {}", label(prefix.as_bytes()));
    match command {
        Quota::Set { prefix, limit } => {
            let quota = v1::MetaSetQuota { prefix: prefix.clone().into(), limit_bytes: *limit };
            submit_change(client, Change::SetQuota(quota), &action("set", prefix), print)
        }
        Quota::List => {
            let quotas = client.storage_quotas()?;
            let width = quotas.iter().map(|quota| label(&quota.prefix).chars().count()).max().unwrap_or(0);
            for quota in &quotas {
                let line = || format!("{:width$}  {}", label(&quota.prefix), usage(quota));
                print.item(|out| writeln!(out, "{}", line()), || to_json(quota))?;
            }
            end_list(quotas.is_empty(), "no quotas", print)
        }
        Quota::Delete { prefix, consent } => {
            let change = Change::DeleteQuota(prefix.clone().into());
            submit_removal(client, change, &action("delete", prefix), *consent, print)
        }
    }
}

fn parse_limit(text: &str) -> Result<u64, &'static str> {
    parse_bytes(text).ok_or("a size must be an integer with an optional unit: KiB, MiB, GiB or TiB")
}

fn usage(quota: &v1::MetaQuota) -> String {
    let percent = (u128::from(quota.used_bytes) * 100).checked_div(quota.limit_bytes.into());
    format!(
        "{} of {}{}{}{}",
        size(quota.used_bytes),
        size(quota.limit_bytes),
        percent.map(|percent| format!(" ({percent}%)")).unwrap_or_default(),
        if quota.measured { "" } else { ", still measuring" },
        if quota.is_exceeded() { ", exceeded: puts are rejected" } else { "" },
    )
}

fn size(bytes: u64) -> String {
    let units = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
    match units.into_iter().find(|(bits, _)| bytes >> bits > 0) {
        Some((bits, unit)) => format!("{:.1} {unit}", bytes as f64 / (1_u64 << bits) as f64),
        None => format!("{bytes} B"),
    }
}

fn to_json(quota: &v1::MetaQuota) -> Value {
    let value = json!({
        "limit_bytes": quota.limit_bytes, "used_bytes": quota.used_bytes,
        "exceeded": quota.is_exceeded(), "measured": quota.measured,
    });
    with_bytes(value, "prefix", &quota.prefix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_shows_units_and_state() {
        let quota = v1::MetaQuota {
            limit_bytes: 2 << 30,
            used_bytes: 512 << 20,
            measured: true,
            ..Default::default()
        };
        assert_eq!(usage(&quota), "512.0 MiB of 2.0 GiB (25%)");
        assert_eq!(
            usage(&v1::MetaQuota::default()),
            "0 B of 0 B, still measuring, exceeded: puts are rejected"
        );
    }
}
