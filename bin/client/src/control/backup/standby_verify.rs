//! `kritactl standby verify` and `kritactl standby repair`: their arguments and their output.

use std::io::{self, Write};

use clap::{Args, ValueHint};
use krita_backup::standby::{self, DifferingRange, Reference, Verification};
use krita_backup::{Folder, Location};
use kritaclient::blocking::Client;
use serde_json::{Value, json};

use super::{DecryptionOptions, Terminal, client, location_parser};
use crate::connection::Target;
use crate::failure::{Failure, Result};
use crate::note;
use crate::output::{Printer, shown, with_bytes};

/// The arguments of `standby verify`.
#[derive(Args, Debug)]
pub struct Arguments {
    /// Where the primary's archiver writes [default: the location of `standby follow`].
    #[arg(value_parser = location_parser())]
    location: Option<Location>,
    /// Compare with the primary that this profile describes, instead of its archive.
    #[arg(long, value_name = "DIR|NAME", value_hint = ValueHint::DirPath, conflicts_with = "location")]
    primary: Option<String>,
    #[command(flatten)]
    decryption: DecryptionOptions,
}

pub(super) fn verify(given: &Arguments, standby: &Client, print: &mut Printer<'_>) -> Result {
    let Some(source) = standby::status(standby)?.source else {
        let reason = "cannot verify the cluster: it is not a standby; see `kritactl standby status`";
        return Err(Failure::Refused(reason.to_owned()));
    };
    let (reference, result) = match &given.primary {
        Some(profile) => {
            let primary = client(&Target::of_profile(profile)?)?;
            ("primary", standby::verify(standby, Reference::Primary(&primary), &Terminal)?)
        }
        None => {
            let location = given.location.clone().map_or_else(|| Location::parse(source.location.into()), Ok);
            let folder =
                Folder::open(&location.map_err(Failure::Usage)?, given.decryption.keys()?, Terminal)?;
            ("archive", standby::verify(standby, Reference::Archive(&folder), &Terminal)?)
        }
    };
    print.result(|out| write_text(out, reference, &result), || to_json(reference, &result))?;
    print.flush()?;
    if result.is_equal() {
        note::say(match given.primary {
            Some(_) => "note: idempotency keys are not compared",
            None => "note: idempotency keys are not compared, and leases only with --primary",
        });
        return Ok(());
    }
    note::say("note: check that the follower is running, run `kritactl standby repair`, and verify again");
    if given.primary.is_some() {
        note::say(
            "note: if the standby differs only with --primary, the archive is wrong; archive to a new location",
        );
    }
    Err(Failure::Damaged)
}

pub(super) fn repair(standby: &Client, print: &mut Printer<'_>) -> Result {
    standby::repair(standby)?;
    let text = "the follower will repair the standby from the archive; check the result with `kritactl standby verify`";
    print.line(text, json!({ "repair": "requested" }))
}

fn write_text(out: &mut dyn Write, reference: &str, result: &Verification) -> io::Result<()> {
    let verdict = if result.is_equal() { "equals" } else { "differs from" };
    writeln!(
        out,
        "the standby {verdict} the {reference} at version {}; keys compared: {}",
        result.version, result.keys
    )?;
    for DifferingRange { first, last, missing, extra, changed, .. } in &result.ranges {
        writeln!(
            out,
            "keys {} to {}: {missing} missing, {extra} extra, {changed} changed",
            shown(first),
            shown(last)
        )?;
    }
    if result.is_truncated {
        writeln!(out, "later keys may differ too")?;
    }
    result.metadata.iter().try_for_each(|subject| writeln!(out, "metadata: {subject}"))
}

fn to_json(reference: &str, result: &Verification) -> Value {
    let range = |range: &DifferingRange| {
        let counts = json!({ "missing": range.missing, "extra": range.extra, "changed": range.changed });
        with_bytes(with_bytes(counts, "first", &range.first), "last", &range.last)
    };
    json!({
        "equal": result.is_equal(),
        "compared_with": reference,
        "version": result.version,
        "keys": result.keys,
        "differing_keys": result.differing_keys(),
        "ranges": Vec::from_iter(result.ranges.iter().map(range)),
        "truncated": result.is_truncated,
        "metadata": result.metadata,
    })
}
