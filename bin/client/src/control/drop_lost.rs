//! `kritactl shard drop-lost`: lists the ranges with keys that no replica of a shard can read, and drops those keys.

use clap::Args;
use krita_proto::lost_range::{describe, space_name};
use serde_json::{Map, Value, json};

use crate::connection::Target;
use crate::failure::Result;
use crate::output::{Printer, insert_bytes};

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
}

pub(super) fn run(target: &Target, arguments: &Arguments, print: &mut Printer<'_>) -> Result {
    let Arguments { shard, accept_data_loss } = *arguments;
    let client = target.client()?;
    let listed = client.drop_lost(shard, 0)?;
    let has_lost = listed.lost_digest != 0;
    if has_lost && accept_data_loss {
        client.drop_lost(shard, listed.lost_digest)?;
    }
    let to_json = |range: &krita_proto::v1::SpaceRange| {
        let mut object = Map::from_iter([("space".to_owned(), space_name(range.space).into())]);
        insert_bytes(&mut object, "start", &range.start);
        insert_bytes(&mut object, "end", &range.end);
        Value::Object(object)
    };
    Ok(print.result(
        |out| {
            listed.lost_ranges.iter().try_for_each(|range| writeln!(out, "{}", describe(range)))?;
            match (has_lost, accept_data_loss) {
                (false, _) => writeln!(
                    out,
                    "shard {shard} has found no lost keys; `kritactl scrub --all` looks for them"
                ),
                (true, false) => {
                    writeln!(out, "nothing was changed; --accept-data-loss drops the unreadable keys")
                }
                (true, true) => writeln!(out, "dropped the unreadable keys of shard {shard}"),
            }
        },
        || {
            let ranges: Vec<_> = listed.lost_ranges.iter().map(to_json).collect();
            json!({ "shard": shard, "ranges": ranges, "dropped": has_lost && accept_data_loss })
        },
    )?)
}
