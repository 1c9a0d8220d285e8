//! `kritactl backup`: parses the arguments, calls [`krita_backup`], and prints its reports.

mod report;
mod restore;
pub(super) mod standby;
mod standby_verify;

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{OsStringValueParser, TypedValueParser};
use clap::{Args, Subcommand};
use krita_backup::{CreateOptions, Folder, Keys, Location, PruneOptions, Schedule, StorageError};
use krita_toolkit::unix_time;
use kritaclient::blocking::Client;

use crate::confirm::Consent;
use crate::connection::Target;
use crate::failure::Result;
use crate::output::Printer;
use report::Terminal;

/// The timeout for reading a page or writing a chunk, unless `--timeout` is given.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Create, list, verify, restore and prune backups.
#[derive(Subcommand, Debug)]
pub enum Backup {
    /// Back up a consistent snapshot of the cluster into a new subdirectory.
    #[command(after_help = "\
If the location already has a complete backup of this cluster, the new backup is incremental and depends on it. An
interrupted backup is resumed. The cluster stays writable. With the backup permission, the backup also contains
roles, token digests and cluster settings.

A bucket's credentials, region and endpoint come from the usual AWS variables, profiles and roles. With a recipient,
the backup is encrypted in the age format; it is then incremental or resumed only with --catalog-key.

Examples:
  kritactl backup create /var/backups/krita
  kritactl backup create /var/backups/krita --full
  kritactl backup create s3://bucket/krita --recipients-file recipients.txt --catalog-key catalog.key")]
    Create {
        /// Where the backups are kept: a directory, which is created if missing, or s3://BUCKET/PATH.
        #[arg(value_parser = location_parser())]
        location: Location,
        /// Make a full backup that depends on no earlier one.
        #[arg(long)]
        full: bool,
        #[command(flatten)]
        encryption: EncryptionOptions,
    },
    /// Archive every change and take periodic base backups, so that any time can be restored.
    #[command(after_help = "\
Runs until it is stopped, which is safe at any time: the next run continues without a gap. If the cluster no longer has
the changes, it prints a warning, raises an alert and starts a new window. Requires the backup permission.

Examples:
  kritactl backup continuous /var/backups/krita
  kritactl backup continuous s3://bucket/krita --recipients-file recipients.txt --base-every 6h
  kritactl backup continuous --disable")]
    Continuous {
        /// Where the backups are kept: a directory, which is created if missing, or s3://BUCKET/PATH.
        #[arg(required_unless_present = "disable", value_parser = location_parser())]
        location: Option<Location>,
        /// The interval between base backups.
        #[arg(long, value_name = "DURATION", default_value = "1d", value_parser = parse_interval)]
        base_every: Duration,
        /// How long the nodes retain changes while this command is down, disk space permitting; 1m to 365d.
        #[arg(long, value_name = "DURATION", default_value = "1d", value_parser = parse_interval)]
        max_outage: Duration,
        /// Stop retaining changes and reporting a recovery point, after you have stopped archiving permanently.
        #[arg(long, conflicts_with = "location")]
        disable: bool,
        /// Wait instead of exiting when this cluster becomes a standby. Use it in a service.
        #[arg(long, conflicts_with = "disable")]
        keep_running: bool,
        #[command(flatten)]
        encryption: EncryptionOptions,
    },
    /// Delete the backups and archived changes that are not needed to restore a recent time.
    #[command(after_help = "\
Keeps each cluster's newest intact backup and window, and all that a retained backup or window depends on. It is safe to
interrupt, and to run beside `backup continuous`. It needs no key. A scheduled job must pass --yes.

Examples:
  kritactl backup prune /var/backups/krita --keep 30d --dry-run
  kritactl backup prune s3://bucket/krita --keep 30d --yes")]
    Prune {
        /// Where the backups are kept: a directory or s3://BUCKET/PATH.
        #[arg(value_parser = location_parser())]
        location: Location,
        /// How far back every backup and time stays restorable, such as 30d.
        #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
        keep: Duration,
        #[command(flatten)]
        consent: Consent,
    },
    /// List the backups in a directory or a bucket, oldest first, and the windows of time that can be restored.
    #[command(after_help = "\
Encrypted backups are listed without a key.

Examples:
  kritactl backup list /var/backups/krita -o table
  kritactl backup list s3://bucket/krita")]
    List {
        /// Where the backups are kept: a directory or s3://BUCKET/PATH.
        #[arg(value_parser = location_parser())]
        location: Location,
    },
    /// Verify the checksums of a backup and of the backups that it depends on, or of a whole location and its archive.
    #[command(after_help = "\
Exits with 11 if a file is corrupt or missing. `sha256sum --check SHA256SUMS` in a backup's directory verifies that
directory alone, without Krita. An encrypted backup needs no key; with --identity, it is also decrypted.

Examples:
  kritactl backup verify /var/backups/krita
  kritactl backup verify /var/backups/krita/2026-12-22T02-00-00Z
  kritactl backup verify s3://bucket/krita --identity key.txt")]
    Verify {
        /// One backup, or where they are all kept: a directory or s3://BUCKET/PATH.
        #[arg(value_parser = location_parser())]
        location: Location,
        #[command(flatten)]
        decryption: DecryptionOptions,
    },
    /// Restore a backup or a point in time: all keys into a new cluster, or one prefix into a live cluster.
    #[command(after_help = "\
The files are verified first. `backup list` shows the times that can be restored.

Without --prefix, the cluster must have no keys, unless --mix or --resume is given. It can have any number of nodes and
shards. Restored keys get new versions, above all versions in the backup. With an admin token, roles, tokens, cluster
settings, feeds, indexes and quotas are restored too; existing ones are never replaced. Except with --mix, the
cluster rejects applications until all indexes are built.

With --prefix, only keys are restored, and the token needs read and write permission only on the prefix that is written.
A restore in place shows what it would change, and asks first. It leaves leases and unchanged keys alone. It is not
atomic, and is safe to interrupt and repeat.

Examples:
  kritactl backup restore /var/backups/krita/2026-12-22T02-00-00Z --dry-run
  kritactl backup restore s3://bucket/krita --identity key.txt
  kritactl backup restore s3://bucket/krita --at '2026-12-26 14:03:00+01:00'
  kritactl backup restore s3://bucket/krita --at '10m ago' --prefix acct/ --into recovered/acct/
  kritactl backup restore s3://bucket/krita --at '10m ago' --prefix acct/")]
    Restore(restore::RestoreArguments),
    /// End an interrupted restore of all keys without completing it, and admit applications again.
    #[command(after_help = "\
The keys that were written stay. Other keys, indexes and tokens may be missing. Stop the restore first if it still runs.

Examples:
  kritactl backup abandon-restore --dry-run
  kritactl backup abandon-restore")]
    AbandonRestore(Consent),
}

/// The flags of a command that writes backups.
#[derive(Args, Debug)]
pub struct EncryptionOptions {
    /// Encrypt to this age public key. Can be repeated; any one of the private keys can decrypt.
    #[arg(short, long, value_name = "KEY")]
    recipient: Vec<String>,
    /// Encrypt to the age public keys in this file, one per line. Can be repeated.
    #[arg(short = 'R', long, value_name = "FILE")]
    recipients_file: Vec<PathBuf>,
    /// Make encrypted backups incremental and resumable with this key, which decrypts the names of keys but no
    /// values; created if missing.
    #[arg(long, value_name = "FILE")]
    catalog_key: Option<PathBuf>,
}

impl EncryptionOptions {
    fn keys(&self) -> Result<Keys, StorageError> {
        Keys::for_writing(&self.recipient, &self.recipients_file, self.catalog_key.as_deref())
    }
}

/// The flags of a command that reads backups.
#[derive(Args, Debug)]
pub struct DecryptionOptions {
    /// Decrypt with the age private keys in this file. Can be repeated.
    #[arg(short, long, value_name = "FILE")]
    identity: Vec<PathBuf>,
}

impl DecryptionOptions {
    fn keys(&self) -> Result<Keys, StorageError> {
        Keys::for_reading(&self.identity)
    }
}

/// Runs a `backup` subcommand.
pub(super) fn run(command: &Backup, target: impl Fn() -> Result<Target>, print: &mut Printer<'_>) -> Result {
    let open = |location, keys| Folder::open(location, keys, Terminal);
    match command {
        Backup::Create { location, full, encryption } => {
            let (target, folder) = (target()?, open(location, encryption.keys()?)?);
            let options = CreateOptions { is_full: *full };
            Ok(report::created(&krita_backup::create(&folder, options, &client(&target)?)?, print)?)
        }
        Backup::Continuous { location: None, .. } => {
            let changed = krita_backup::disable_archiving(target()?.client()?)?;
            let state = if changed { "is now" } else { "was already" };
            print.line(
                format_args!("continuous backup {state} disabled"),
                serde_json::json!({ "continuous_backup": false, "changed": changed }),
            )
        }
        Backup::Continuous {
            location: Some(location),
            base_every,
            max_outage,
            encryption,
            keep_running,
            disable: _,
        } => {
            let (target, folder) = (target()?, open(location, encryption.keys()?)?);
            let schedule = Schedule { base_interval: *base_every, outage_max: *max_outage };
            let archive =
                if *keep_running { krita_backup::keep_archiving } else { krita_backup::archive_continuously };
            Ok(archive(&folder, schedule, client(&target)?)?)
        }
        Backup::Prune { location, keep, consent } => {
            let age = humantime::format_duration(*keep);
            consent.ask(&format!(
                "delete the backups and changes that are not needed to restore the last {age}"
            ))?;
            let folder = open(location, Keys::default())?;
            let since_ms = krita_backup::retention_start_ms(&folder, *keep, unix_time().as_millis() as u64)?;
            let options = PruneOptions { since_ms, dry_run: consent.dry_run };
            let pruned = krita_backup::prune(&folder, options)?;
            Ok(report::pruned(&pruned, options, print)?)
        }
        Backup::List { location } => report::list(&open(location, Keys::default())?, print),
        Backup::Verify { location, decryption } => {
            report::verify(&open(location, decryption.keys()?)?, print)
        }
        Backup::AbandonRestore(consent) => restore::abandon(*consent, &target()?, print),
        Backup::Restore(arguments) => restore::run(arguments, &target()?, print),
    }
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    let interval =
        humantime::parse_duration(text).ok().filter(|interval| *interval >= Duration::from_secs(1));
    interval.ok_or_else(|| "it must be a duration of at least a second, such as 30m, 6h or 1d".to_owned())
}

fn location_parser() -> impl TypedValueParser<Value = Location> {
    OsStringValueParser::new().try_map(Location::parse)
}

fn client(target: &Target) -> Result<Client> {
    Ok(target.client()?.with_timeout(target.explicit_timeout().unwrap_or(REQUEST_TIMEOUT)))
}
