//! `kritactl cert`: creates, shows and renews certificates. It only reads and writes files; nodes reload changed files
//! automatically.
//!
//! Directories have the layout that `kritad init` creates ([`folder`]). A command plans all its changes first
//! ([`steps`]), so that they can be shown or declined before anything is written.

mod authority;
mod folder;
mod make;
mod renew;
mod show;
mod steps;

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use clap::{Args, Subcommand};

use crate::confirm::Consent;
use crate::connection::ConnectionArguments;
use crate::failure::Result;
use crate::output::Printer;
use folder::folder_of;

/// `doctor` warns about a certificate that expires in fewer than this many days.
pub(super) const DAYS_MIN: u64 = 30;

/// Seconds per day.
pub(super) const DAY_S: u64 = 24 * 60 * 60;

/// The subcommands of `kritactl cert`.
#[derive(Subcommand, Debug)]
pub enum Cert {
    /// Create or replace a certificate authority (CA): ca.crt and ca.key.
    #[command(after_help = "\
Replace a CA in three steps. Each step must reach all nodes and clients before you start the next:
  kritactl cert authority --add       # then copy ca.crt to them: they trust both
  kritactl cert renew                 # then copy the nodes' node.crt to them
  kritactl cert authority --drop-old  # then copy ca.crt to them

Examples:
  kritactl cert authority
  kritactl cert authority --add --dry-run")]
    #[command(visible_alias = "ca")]
    Authority(AuthorityArguments),
    /// Create a node certificate and key: node.crt and node.key, with a copy of ca.crt.
    #[command(after_help = "\
Nodes authenticate each other with this certificate. It always includes localhost, 127.0.0.1 and ::1.

Examples:
  kritactl cert node node4/certs --host node4.example")]
    Node(NodeArguments),
    /// Create a client certificate and key: NAME.crt and NAME.key.
    #[command(after_help = "\
Krita does not require client certificates: a client's token determines its permissions. Use this command for proxies
and tools that must present one. A client certificate is never accepted as a node certificate.

Examples:
  kritactl cert client till-7")]
    Client(ClientArguments),
    /// Show and verify certificates: subject, host names, issuer and expiry date.
    #[command(after_help = "\
Exits with 10 if a certificate has expired or expires soon, or if nodes or clients that trust the ca.crt in the same
directory would reject it.

Examples:
  kritactl cert show
  kritactl cert show /etc/krita/certs/node.crt -o json
  kritactl cert show --within 60d")]
    Show {
        /// Certificate files or directories [default: certs, or the profile's certificate directory].
        #[arg(value_name = "PATH")]
        paths: Vec<PathBuf>,
        /// Report certificates that expire within this time.
        #[arg(long, value_name = "TIME", default_value = "30d", value_parser = humantime::parse_duration)]
        within: Duration,
    },
    /// Renew the certificates in a directory with its ca.key, keeping their names, lifetime and keys.
    #[command(after_help = "\
Also renews the copies that `kritad init --hosts` created next to the directory (node1/certs and so on). A running node
reloads node.crt within seconds, without closing connections.

Examples:
  kritactl cert renew --dry-run
  kritactl cert renew --yes
  kritactl cert renew --add-host node4.example")]
    Renew(RenewArguments),
}

/// The arguments of `cert authority`.
#[derive(Args, Debug)]
pub struct AuthorityArguments {
    /// The directory with ca.crt and ca.key [default: certs, or the profile's certificate directory].
    pub folder: Option<PathBuf>,
    /// Add a second CA, which signs all new certificates. Both CAs are trusted.
    #[arg(long)]
    pub add: bool,
    /// Stop trusting all CAs except the current signing CA.
    #[arg(long, conflicts_with = "add")]
    pub drop_old: bool,
    /// Validity period, such as 3650d or 10y [default: until 2124].
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration, conflicts_with = "drop_old")]
    pub expires: Option<Duration>,
    /// The confirmation flags.
    #[command(flatten)]
    pub asked: Consent,
}

/// The arguments of `cert node`.
#[derive(Args, Debug)]
pub struct NodeArguments {
    /// The output directory [default: certs, or the profile's certificate directory].
    pub folder: Option<PathBuf>,
    /// The host names and IP addresses that clients and other nodes use to reach the node.
    // Shadows the global `--host`, which this command does not need: it connects to no node.
    #[arg(id = "host", long, value_name = "NAME", required = true, num_args = 1.., value_delimiter = ',')]
    pub hosts: Vec<String>,
    /// The signing CA and the validity period.
    #[command(flatten)]
    pub signed: SigningArguments,
}

/// The arguments of `cert client`.
#[derive(Args, Debug)]
pub struct ClientArguments {
    /// The client's name: letters, digits, ".", "_" and "-".
    pub name: String,
    /// The output directory [default: certs, or the profile's certificate directory].
    pub folder: Option<PathBuf>,
    /// The signing CA and the validity period.
    #[command(flatten)]
    pub signed: SigningArguments,
}

/// The signing CA and the validity period of a new certificate.
#[derive(Args, Debug)]
pub struct SigningArguments {
    /// The directory with ca.crt and ca.key [default: certs, or the profile's certificate directory].
    #[arg(long, value_name = "FOLDER")]
    pub authority: Option<PathBuf>,
    /// Validity period, such as 90d or 1y [default: until the CA expires].
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub expires: Option<Duration>,
    /// List the files that would be created; change nothing.
    #[arg(long)]
    pub dry_run: bool,
}

/// The arguments of `cert renew`.
#[derive(Args, Debug)]
pub struct RenewArguments {
    /// The directory with ca.key and the certificates [default: certs, or the profile's certificate directory].
    pub folder: Option<PathBuf>,
    /// Add a host name or IP address to the node certificates. Can be repeated.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub add_host: Vec<String>,
    /// Also generate new private keys.
    #[arg(long)]
    pub new_key: bool,
    /// Validity period, such as 90d or 1y [default: the previous period, or until the CA expires if none was set].
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub expires: Option<Duration>,
    /// The confirmation flags.
    #[command(flatten)]
    pub asked: Consent,
}

/// Runs a `kritactl cert` command.
pub(super) fn run(command: &Cert, connection: &ConnectionArguments, print: &mut Printer<'_>) -> Result {
    let folder = |typed: &Option<PathBuf>| folder_of(typed.as_deref(), connection);
    match command {
        Cert::Authority(arguments) if arguments.add => {
            authority::add(&folder(&arguments.folder)?, arguments, print)
        }
        Cert::Authority(arguments) if arguments.drop_old => {
            authority::drop_old(&folder(&arguments.folder)?, arguments.asked, print)
        }
        Cert::Authority(arguments) => authority::make(&folder(&arguments.folder)?, arguments, print),
        Cert::Node(arguments) => {
            make::node(&folder(&arguments.folder)?, &folder(&arguments.signed.authority)?, arguments, print)
        }
        Cert::Client(arguments) => {
            make::client(&folder(&arguments.folder)?, &folder(&arguments.signed.authority)?, arguments, print)
        }
        Cert::Show { paths, within } => {
            let paths = if paths.is_empty() { vec![folder(&None)?] } else { paths.clone() };
            show::show(&paths, *within, print)
        }
        Cert::Renew(arguments) => renew::renew(&folder(&arguments.folder)?, arguments, print),
    }
}

/// The current time, in seconds since 1970.
pub(super) fn now() -> u64 {
    krita_toolkit::unix_time().as_secs()
}

/// Formats seconds since 1970 as a date: YYYY-MM-DD.
pub(super) fn day(seconds: u64) -> String {
    timestamp(seconds).chars().take("2000-01-01".len()).collect()
}

/// Formats seconds since 1970 as RFC 3339.
pub(super) fn timestamp(seconds: u64) -> String {
    // RFC 3339 cannot represent years beyond 9999.
    let timestamp = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds.min(253_402_300_799));
    humantime::format_rfc3339_seconds(timestamp).to_string()
}
