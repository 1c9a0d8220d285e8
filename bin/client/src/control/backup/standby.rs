//! `kritactl standby`: its arguments, its confirmations and its output.

use clap::{Args, Subcommand, ValueHint};
use krita_backup::standby::{
    self, ClusterMode, ConsentCode, Followed, OnDivergence, Promotion, Switch, while_waiting,
};
use krita_backup::{Folder, Location, Observer, format_time};
use serde_json::json;

use super::{DecryptionOptions, Terminal, client, location_parser, standby_verify};
use crate::confirm::Consent;
use crate::connection::Target;
use crate::failure::{Failure, Result};
use crate::note;
use crate::output::{Printer, shown};

/// Keep a read-only copy of a cluster at another site, and switch to it.
#[derive(Subcommand, Debug)]
pub enum Standby {
    /// Make this cluster a read-only standby, and apply the continuous backup of its primary as it grows.
    #[command(after_help = "\
The cluster must be new, demoted or a standby. Runs until the cluster is promoted, and is safe to stop at any time.
Roles and tokens are replaced by the primary's, unless their names start with standby-. Requires admin permission.

Examples:
  kritactl standby follow s3://bucket/east --identity key.txt
  kritactl standby follow /mnt/backups/west --discard-data")]
    Follow {
        /// Where the primary's archiver writes: a directory or s3://BUCKET/PATH.
        #[arg(value_parser = location_parser())]
        location: Location,
        /// Delete the writes of this cluster that the forced promotion of the primary has left behind.
        #[arg(long)]
        discard_data: bool,
        /// Replace all data with that of an unrelated or outdated archive. Omit the flag to get the code.
        #[arg(long, value_name = "CODE")]
        replace_data: Option<ConsentCode>,
        /// Wait instead of exiting while this cluster is a primary or cannot follow. Use it in a service.
        #[arg(long)]
        keep_running: bool,
        #[command(flatten)]
        decryption: DecryptionOptions,
    },
    /// Show whether this cluster is a primary or a standby, and its lag.
    #[command(after_help = "Examples:\n  kritactl standby status\n  kritactl standby status -o json")]
    Status,
    /// Make this standby the primary.
    #[command(after_help = "\
With --primary, the old primary becomes read-only first, and nothing is lost. With --accept-data-loss, it is not
contacted: keep applications away from it. Its archiver demotes it once both are back, except after --offline. The
command therefore asks if the archive still grows, which takes up to 10 s to tell. After a failure, run it again.

Examples:
  kritactl standby promote --primary east
  kritactl standby promote --accept-data-loss --identity key.txt")]
    Promote(PromoteArguments),
    /// Make this primary read-only, so that it can become a standby.
    #[command(after_help = "Examples:\n  kritactl standby demote\n  kritactl standby demote --undo")]
    Demote {
        /// Admit writes again, and cancel a planned switch. Use it only if no standby was promoted by force.
        #[arg(long)]
        undo: bool,
        /// Undo the demotion even after a promotion, because the new primary is lost.
        #[arg(long, requires = "undo")]
        accept_data_loss: bool,
        /// The confirmation flags.
        #[command(flatten)]
        consent: Consent,
    },
    /// Check that this standby equals its primary at one version, while both serve.
    #[command(after_help = "\
Compares all keys and the mirrored metadata with the archive, or with the primary itself. Exits with 11 if they differ.
Requires backup permission.

Examples:
  kritactl standby verify --primary east
  kritactl standby verify --identity key.txt")]
    Verify(standby_verify::Arguments),
    /// Make the follower compare this standby with the archive, and rewrite what differs.
    #[command(after_help = "\
The standby rejects reads while the follower writes the differences. Requires admin permission.

Examples:
  kritactl standby repair")]
    Repair,
}

/// The arguments of `standby promote`.
#[derive(Args, Debug)]
pub struct PromoteArguments {
    /// Where the primary's archiver writes [default: the location of `standby follow`].
    #[arg(value_parser = location_parser())]
    location: Option<Location>,
    /// Demote the primary that this profile describes, and wait for its last writes.
    #[arg(long, value_name = "DIR|NAME", value_hint = ValueHint::DirPath, conflicts_with = "accept_data_loss")]
    primary: Option<String>,
    /// Promote without the primary, and lose the writes that it has not archived.
    #[arg(long)]
    accept_data_loss: bool,
    /// Do not use the location, because it is lost or damaged, or because this is a rehearsal.
    #[arg(long, requires = "accept_data_loss", conflicts_with_all = ["location", "primary"])]
    offline: bool,
    /// Promote although some changes or indexes may be missing.
    #[arg(long)]
    allow_incomplete: bool,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    decryption: DecryptionOptions,
}

/// Runs a `standby` subcommand.
pub(crate) fn run(command: &Standby, target: &Target, print: &mut Printer<'_>) -> Result {
    let client = client(target)?;
    match command {
        Standby::Follow { location, discard_data, replace_data, keep_running, decryption } => {
            let on_divergence = match replace_data {
                Some(code) => OnDivergence::Replace(*code),
                None if *discard_data => OnDivergence::Discard,
                None => OnDivergence::Refuse,
            };
            let keys = decryption.keys()?;
            let folder = while_waiting(&Terminal, "the location", || Folder::open(location, keys, Terminal))?;
            let follow = if *keep_running { standby::keep_following } else { standby::follow };
            follow(&folder, on_divergence, &client)?;
            note::say(
                "note: this cluster was promoted, so it follows nothing until `kritactl standby demote`",
            );
        }
        Standby::Status => {}
        Standby::Verify(arguments) => return standby_verify::verify(arguments, &client, print),
        Standby::Repair => return standby_verify::repair(&client, print),
        Standby::Promote(arguments) => return promote(arguments, target, print),
        &Standby::Demote { undo, accept_data_loss, consent } => {
            let what = match undo {
                true => "admit writes again, which gives two primaries if a standby was promoted",
                false => "reject EVERY write to this cluster",
            };
            consent.ask(what)?;
            if consent.dry_run {
                note::say(format_args!("would {what}"));
                return print_status(&standby::status(&client)?, &standby::advice(&client)?, print);
            }
            while_waiting(&Terminal, "every shard of this cluster; see `kritactl status`", || {
                match (undo, accept_data_loss) {
                    (true, true) => standby::force_undo_demotion(&client),
                    (true, false) => standby::undo_demotion(&client),
                    (false, _) => standby::demote(&client).map(drop),
                }
            })?;
        }
    }
    print_status(&standby::status(&client)?, &standby::advice(&client)?, print)
}

fn promote(given: &PromoteArguments, target: &Target, print: &mut Printer<'_>) -> Result {
    let standby = client(target)?;
    let Some(source) = standby::status(&standby)?.source else {
        let reason = "cannot promote the cluster: it is not a standby; see `kritactl standby status`";
        return Err(Failure::Refused(reason.to_owned()));
    };
    if given.primary.is_none() && !given.accept_data_loss {
        return Err(Failure::Usage(format!(
            "the standby has the data up to {}; pass --primary with the primary's profile to lose nothing, or \
             --accept-data-loss if the primary is lost",
            format_time(source.as_of_ms)
        )));
    }
    let location = given.location.clone().map_or_else(|| Location::parse(source.location.into()), Ok);
    let location = location.map_err(Failure::Usage)?;
    let folder = if given.offline { None } else { Some(open_for_promotion(&location, given)?) };
    let primary_target = given.primary.as_deref().map(Target::of_profile).transpose()?;
    let primary = primary_target.as_ref().map(client).transpose()?;
    let switch = match (&folder, &primary) {
        (Some(folder), Some(primary)) => Switch::Planned(folder, primary),
        (Some(folder), None) => Switch::Forced(folder),
        (None, _) => Switch::Offline,
    };
    let mut what = "promote this standby";
    if let Switch::Forced(folder) = switch
        && !given.consent.yes
        && while_waiting(&Terminal, "the primary's archive to end; --yes skips this check", || {
            standby::primary_is_running(&standby, folder)
        })?
    {
        what =
            "demote the RUNNING primary and lose its last writes (--primary loses none; --offline rehearses)";
        given.consent.ask(what)?;
    }
    if given.consent.dry_run {
        return print.would(what);
    }
    let promotion = Promotion { switch, allow_incomplete: given.allow_incomplete, observer: &Terminal };
    let (time, is_lossless) = (format_time(standby::promote(&standby, promotion)?), primary.is_some());
    let outcome = match is_lossless {
        true => "no write is lost, and the old primary is read-only",
        false => "later writes are lost; keep applications away from the old primary",
    };
    print.line(
        format_args!("promoted with the data up to {time}; {outcome}"),
        json!({ "mode": "primary", "as_of": time, "lossless": is_lossless }),
    )
}

fn open_for_promotion(location: &Location, given: &PromoteArguments) -> Result<Folder> {
    const ADVICE: &str = "if the location is lost, promote with --accept-data-loss --offline";
    let keys = given.decryption.keys()?;
    let opened = while_waiting(&Terminal, &format!("the location; {ADVICE}"), || {
        Folder::open(location, keys, Terminal)
    });
    Ok(opened.inspect_err(|_| Terminal.note(ADVICE))?)
}

fn print_status(status: &standby::Status, advice: &[String], print: &mut Printer<'_>) -> Result {
    let (mode, mut text) = match status.mode {
        ClusterMode::Primary => ("primary", "this cluster is a primary".to_owned()),
        ClusterMode::Demoted => ("demoted", "this cluster is demoted, and read-only".to_owned()),
        ClusterMode::Loading => ("loading", "this standby is loading".to_owned()),
        ClusterMode::Following => ("following", "this standby has".to_owned()),
    };
    let mut object = json!({ "mode": mode });
    if let Some(Followed { location, as_of_ms, lag_ms }) = &status.source {
        let (time, lag) = (format_time(*as_of_ms), *lag_ms as f64 / 1e3);
        text += &format!(" the data up to {time} from {}; its lag is {lag:.1} s", shown(location.as_bytes()));
        object = json!({ "mode": mode, "location": location, "as_of": time, "as_of_ms": as_of_ms, "lag_ms": lag_ms });
    }
    if !advice.is_empty() {
        object["advice"] = json!(advice);
    }
    let write = |out: &mut dyn std::io::Write| {
        writeln!(out, "{text}")?;
        out.flush()?;
        // Scripts read the one line of the standard output.
        advice.iter().for_each(|line| Terminal.note(line));
        Ok(())
    };
    Ok(print.result(write, || object)?)
}
