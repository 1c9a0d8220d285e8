//! `kritactl feed`: prefixes whose changes are recorded without a watcher, and retained longer.

use std::time::Duration;

use clap::{Args, Subcommand};
use krita_proto::settings::shorter_history_warning;
use kritaclient::v1::cluster_change::Change;
use kritaclient::{Error, v1};
use serde_json::{Value, json};

use super::access::end_list;
use super::changes::{submit_change, submit_removal};
use crate::confirm::{Consent, parse_prefix};
use crate::connection::Target;
use crate::failure::Result;
use crate::note;
use crate::output::{Printer, shown, with_bytes};

/// Manage feeds.
#[derive(Subcommand, Debug)]
pub enum Feed {
    /// Create a feed. Recording starts within seconds. Requires admin permission on the prefix.
    #[command(after_help = "Examples:\n  kritactl feed create pay/ --retain 24h")]
    Create(FeedArguments),
    /// Change the retention of a feed. A shorter one needs confirmation.
    Update {
        /// The feed.
        #[command(flatten)]
        feed: FeedArguments,
        /// The confirmation flags.
        #[command(flatten)]
        consent: Consent,
    },
    /// List the feeds.
    List,
    /// Delete a feed. Its history then has the default retention, and is recorded only while it is watched.
    Delete {
        /// The feed's prefix.
        #[arg(value_parser = parse_prefix)]
        prefix: String,
        /// The confirmation flags.
        #[command(flatten)]
        consent: Consent,
    },
}

/// A prefix and its retention.
#[derive(Args, Debug)]
pub struct FeedArguments {
    /// The key prefix; :all: means all keys.
    #[arg(value_parser = parse_prefix)]
    pub prefix: String,
    /// How long changes are retained if disk space allows, such as 24h or 7d.
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub retain: Duration,
}

impl FeedArguments {
    fn to_wire(&self) -> v1::MetaFeed {
        let retain_ms = u64::try_from(self.retain.as_millis()).unwrap_or(u64::MAX);
        v1::MetaFeed { prefix: self.prefix.clone().into(), retain_ms }
    }
}

/// Runs a `kritactl feed` command.
pub(super) fn run(target: &Target, command: &Feed, print: &mut Printer<'_>) -> Result {
    let client = target.client()?;
    let action = |verb: &str, prefix: &str| format!("{verb} feed {}", label(prefix.as_bytes()));
    match command {
        Feed::Create(feed) => {
            submit_change(client, Change::CreateFeed(feed.to_wire()), &action("create", &feed.prefix), print)
        }
        Feed::Update { feed, consent } => {
            let wanted = feed.to_wire();
            let feeds = match client.read_cluster(true) {
                // The change is denied too, and the audit log must record that.
                Err(Error::Denied(_)) => Vec::new(),
                state => state?.feeds,
            };
            let is_shorter =
                feeds.iter().any(|it| it.prefix == wanted.prefix && it.retain_ms > wanted.retain_ms);
            let what = action("update", &feed.prefix);
            if is_shorter {
                note::say(format_args!("warning: {}", shorter_history_warning(wanted.retain_ms)));
            }
            let consent = Consent { yes: consent.yes || !is_shorter, ..*consent };
            submit_removal(client, Change::UpdateFeed(wanted), &what, consent, print)
        }
        Feed::List => {
            let feeds = client.read_cluster(true)?.feeds;
            for feed in &feeds {
                let retention = humantime::format_duration(Duration::from_millis(feed.retain_ms));
                print.item(|out| writeln!(out, "{}  {retention}", label(&feed.prefix)), || to_json(feed))?;
            }
            end_list(feeds.is_empty(), "no feeds", print)
        }
        Feed::Delete { prefix, consent } => {
            let change = Change::DeleteFeed(prefix.clone().into());
            submit_removal(client, change, &action("delete", prefix), *consent, print)
        }
    }
}

/// Formats a prefix for text output.
pub(super) fn label(prefix: &[u8]) -> String {
    if prefix.is_empty() { "(all keys)".to_owned() } else { shown(prefix).into_owned() }
}

fn to_json(feed: &v1::MetaFeed) -> Value {
    with_bytes(json!({ "retain_ms": feed.retain_ms }), "prefix", &feed.prefix)
}
