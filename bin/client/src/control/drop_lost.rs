//! `kritactl shard drop-lost`: lists the ranges with keys that no replica of a shard can repair, and drops those keys.

use std::io::Write as _;

use clap::Args;
use krita_proto::lost_range::{describe, space_name};
use serde_json::{Value, json};

use crate::connection::Target;
use crate::failure::{Failure, Result};
use crate::output::{Output, Printer, with_bytes};

/// A drop is deliberately not a gap in the history: a reload would delete the keys from a standby too.
const NOT_PROPAGATED: &str = "watches, the archive and a standby do not see a drop: make watchers read these ranges \
                              again, and restore the keys before you prune older backups or the standby reloads";

/// The arguments of `shard drop-lost`.
#[derive(Args, Debug)]
#[command(after_help = "\
Without --accept-data-loss, this command only lists the ranges. Readable keys in them are kept. The shard's other \
replicas are then copied from its leader.

Examples:
  kritactl shard drop-lost 5
  kritactl shard drop-lost 5 --accept-data-loss")]
pub struct Arguments {
    /// The shard number.
    shard: u32,
    /// Delete the unreadable keys.
    #[arg(long)]
    accept_data_loss: bool,
    /// Also accept the side effects in the listing that printed this code.
    #[arg(long, value_name = "CODE", requires = "accept_data_loss")]
    accept_side_effects: Option<u64>,
}

pub(super) fn run(target: &Target, arguments: &Arguments, print: &mut Printer<'_>) -> Result {
    let Arguments { shard, accept_data_loss, accept_side_effects } = *arguments;
    let client = target.client()?;
    let listed = client.drop_lost(shard, 0)?;
    let code = listed.lost_digest;
    let side_effects: Vec<&str> = listed.reason.lines().collect();
    let wants_drop = code != 0 && accept_data_loss;
    let may_drop = wants_drop && accept_side_effects.map_or(side_effects.is_empty(), |it| it == code);
    // The shard forgets the ranges with the keys, so they are printed first, in case the reply is lost.
    let lines = listed.lost_ranges.iter().map(describe).chain(listed.reason.lines().map(str::to_owned));
    let note = (code != 0).then(|| NOT_PROPAGATED.to_owned());
    let listing: String = lines.chain(note).map(|line| line + "\n").collect();
    if matches!(print.output(), Output::Text) {
        print.bytes(listing.as_bytes())?;
        print.flush()?;
    } else if may_drop {
        std::io::stderr().write_all(listing.as_bytes())?;
    }
    let is_dropped = may_drop && client.drop_lost(shard, code)?.lost_digest != 0;
    let summary = if code == 0 {
        format!("shard {shard} has found no lost keys; `kritactl scrub --all` looks for them")
    } else if is_dropped {
        format!("dropped the unreadable keys of shard {shard}")
    } else if may_drop {
        "nothing is left to drop: the keys were repaired, or an earlier attempt dropped them; check them"
            .to_owned()
    } else if side_effects.is_empty() && accept_side_effects.is_none() {
        "nothing was changed; --accept-data-loss drops the unreadable keys".to_owned()
    } else {
        format!(
            "nothing was changed; to accept all this, use --accept-data-loss --accept-side-effects {code}"
        )
    };
    let to_json = |range: &krita_proto::v1::SpaceRange| {
        let value = with_bytes(json!({ "space": space_name(range.space) }), "start", &range.start);
        with_bytes(value, "end", &range.end)
    };
    let ranges: Vec<Value> = listed.lost_ranges.iter().map(to_json).collect();
    let value = json!({
        "shard": shard, "ranges": ranges, "side_effects": side_effects, "code": code, "dropped": is_dropped,
    });
    print.line(summary, value)?;
    if wants_drop && !may_drop {
        print.flush()?;
        return Err(Failure::Damaged);
    }
    Ok(())
}
