//! `kritactl backup restore`: its arguments, its confirmation and its output.

use clap::Args;
use krita_backup::{
    At, BackupError, Folder, KeyCounts, Location, Mode, OnDoubt, PrefixPlan, Prefixes, RestoreOptions,
    Restored, Risk,
};
use serde_json::{Value, json};

use super::{DecryptionOptions, Terminal, client, location_parser};
use crate::confirm::{Consent, parse_prefix};
use crate::connection::Target;
use crate::data::arguments::key_bytes;
use crate::failure::{Failure, Result};
use crate::note;
use crate::output::{Printer, shown, with_bytes};

/// The arguments of `backup restore`.
#[derive(Args, Debug)]
pub struct RestoreArguments {
    /// One backup, or where they are all kept: a directory or s3://BUCKET/PATH.
    #[arg(value_parser = location_parser())]
    location: Location,
    /// Restore the state at this time: RFC 3339 with an offset, an age such as '10m ago', or 'latest'.
    #[arg(long, value_name = "TIME", default_value = "latest")]
    at: At,
    /// Go by the cluster's clock even for a time at which the archiver has found a clock to be wrong.
    #[arg(long)]
    trust_clock: bool,
    /// Restore only the keys with this prefix, into a cluster that is in use. Without --into or --mix, also delete the
    /// prefix's newer keys. :all: means all keys.
    #[arg(long, value_parser = parse_prefix)]
    prefix: Option<String>,
    /// Restore the keys of --prefix under this prefix instead, which must have no keys.
    #[arg(long, value_name = "PREFIX", requires = "prefix", value_parser = parse_prefix)]
    into: Option<String>,
    /// Decode --prefix and --into as base64.
    #[arg(long, requires = "prefix")]
    base64: bool,
    /// Merge the backup's keys into existing data, overwriting keys of the same name. Restores keys only.
    #[arg(long)]
    #[arg(visible_alias = "merge")]
    mix: bool,
    /// Continue an interrupted restore of the same state, into a cluster or the prefix of --into.
    #[arg(long, conflicts_with = "mix")]
    resume: bool,
    /// Finish although some metadata cannot be restored, or a unique index has duplicates.
    #[arg(long, conflicts_with_all = ["mix", "prefix"])]
    allow_incomplete: bool,
    /// With --mix or --into, leave out the keys of queues, instead of failing.
    #[arg(long)]
    skip_queues: bool,
    /// The confirmation flags.
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    decryption: DecryptionOptions,
}

pub(super) fn run(given: &RestoreArguments, target: &Target, print: &mut Printer<'_>) -> Result {
    let RestoreArguments { at, base64, mix, resume, consent, allow_incomplete, skip_queues, .. } = *given;
    let dry_run = consent.dry_run;
    if resume && matches!(at, At::Ago(_)) {
        let reason = "--resume needs the exact time in --at; the interrupted restore has printed it";
        return Err(Failure::Usage(reason.to_owned()));
    }
    if skip_queues && !mix && given.into.is_none() {
        return Err(Failure::Usage("--skip-queues needs --mix or --into".to_owned()));
    }
    let time_ms = match at {
        At::Latest => None,
        At::Time(time_ms) => Some(time_ms),
        At::Ago(_) => at.time_ms(krita_backup::confirmed_time_ms(target.client()?)?),
    };
    let on_doubt = if given.trust_clock { OnDoubt::TrustCluster } else { OnDoubt::Refuse };
    let mode = match (mix, resume) {
        (true, _) => Mode::Mix,
        (false, true) => Mode::Resume,
        (false, false) => Mode::IntoEmpty,
    };
    let options =
        RestoreOptions { mode, dry_run, allow_incomplete, skip_queues, on_timeout: target.on_timeout() };
    let decode = |text: &Option<String>| text.as_ref().map(|text| key_bytes(text, base64)).transpose();
    let (from, into) = (decode(&given.prefix)?, decode(&given.into)?);
    let prefixes = from.clone().map(|from| Prefixes::new(from, into.clone())).transpose()?;
    let folder = Folder::open(&given.location, given.decryption.keys()?, Terminal)?;
    let (choice, client) = (krita_backup::choose(&folder, time_ms, on_doubt)?, client(target)?);
    let verb = if dry_run { "would restore" } else { "restored" };

    let Some((prefixes, from)) = prefixes.zip(from) else {
        let done = krita_backup::restore_all(choice, options, &client, |risk| accept(risk, consent))?;
        return print.line(
            format_args!("{verb} {} keys as of {}", done.keys, done.taken_at),
            to_json(&done, options, "metadata", json!(done.counts)),
        );
    };
    let keys = if from.is_empty() { "EVERY key".to_owned() } else { format!("prefix \"{}\"", shown(&from)) };
    let place = into.as_ref().map_or("in place".to_owned(), |into| format!("into \"{}\"", shown(into)));
    let plan = PrefixPlan::new(choice, prefixes, options, &client)?;
    if plan.is_destructive() && consent.is_missing() {
        note::say(format_args!("would restore {keys} {place} {}", changes(plan.report())));
        consent.ask(&format!("restore {keys} {place}"))?;
    }
    let done = plan.apply()?;
    let object = with_bytes(to_json(&done, options, "changes", json!(done.counts)), "prefix", &from);
    let object = with_bytes(object, "into", &into.unwrap_or(from));
    print.line(format_args!("{verb} {keys} {place} {}", changes(&done)), object)
}

fn accept(risk: Risk<'_>, consent: Consent) -> Result<(), BackupError> {
    let what = match risk {
        Risk::OverwritesKeys => "overwrite EVERY key of this cluster that the backup also has".to_owned(),
        Risk::RevivesTokens(names) => {
            format!("add tokens that may have been revoked since an earlier restore ({})", names.join(", "))
        }
    };
    consent.ask(&what).map_err(|failure| match failure {
        Failure::Usage(reason) => BackupError::Invalid(reason),
        _declined => BackupError::Refused("cancelled; nothing was changed".to_owned()),
    })
}

pub(super) fn abandon(given: Consent, target: &Target, print: &mut Printer<'_>) -> Result {
    let client = target.client()?;
    let state = krita_backup::unfinished_restore(client)?;
    let text = match &state {
        None => "no restore is unfinished".to_owned(),
        Some(state) if given.dry_run => format!("would abandon the restore of {state}"),
        Some(state) => {
            given.ask(&format!("abandon the restore of {state}, and serve incomplete data"))?;
            krita_backup::abandon_restore(client)?;
            format!("abandoned the restore of {state}")
        }
    };
    print.line(text, json!({ "restore": state, "dry_run": given.dry_run }))
}

fn to_json<C>(done: &Restored<C>, options: RestoreOptions, counted: &str, counts: Value) -> Value {
    let Restored { backup, taken_at, keys, .. } = done;
    json!({ "backup": backup, "taken_at": taken_at, "keys": keys, "dry_run": options.dry_run, counted: counts })
}

fn changes(Restored { taken_at, counts, .. }: &Restored<KeyCounts>) -> String {
    let KeyCounts { created, overwritten, deleted, unchanged, kept, leases, conflicts } = *counts;
    let others = [(kept + conflicts, "other keys"), (leases, "leases")].into_iter().filter(|it| it.0 > 0);
    let others: String = others.map(|(count, what)| format!(", {count} {what} left alone")).collect();
    let written = format!("{created} created, {overwritten} overwritten, {deleted} deleted");
    format!("as of {taken_at}: {written}, {unchanged} unchanged{others}")
}
