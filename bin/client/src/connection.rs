//! The connection flags that all commands share, and their defaults from the environment and the profile.

use std::cell::OnceCell;
use std::ffi::OsStr;
use std::net::Ipv6Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::builder::TypedValueParser;
use clap::parser::ValueSource;
use clap::{Arg, Args, Command, ValueHint};
use krita_proto::trace_context::{InvalidTraceparent, TraceContext};
use krita_toolkit::chunks::OnTimeout;
use kritaclient::blocking::Client;
use kritaclient::node_file::read_token;
use kritaclient::{Error, Options, Profile};

use crate::failure::{Failure, Result};
use crate::note;
use crate::profile;

/// Explains where connection options come from. Appended to a command's help.
pub const PROFILE_HELP: &str = "\
Connection options come from flags, then from KRITA_* environment variables, then from a profile. A profile is a \
directory with admin.token, certs/ca.crt and krita.yaml, which gives the cluster name and the nodes. The default \
profile is the current directory if `kritad init` was run there, else the demo's directory in it (.krita-demo). \
In either place, no connection options are needed.";

/// How to reach the cluster. Allowed before and after the command.
#[derive(Args, Debug, Clone)]
#[command(next_help_heading = "Connection")]
pub struct ConnectionArguments {
    /// Use this profile: a directory that `kritad init` or the demo created, a name in ~/.config/krita/profiles, or
    /// `demo`.
    #[arg(long, global = true, env = "KRITA_PROFILE", value_name = "DIR|NAME", value_hint = ValueHint::DirPath)]
    pub profile: Option<String>,
    /// Connect to this node: a host name or IP address, optionally with :PORT [default: the profile's nodes, else
    /// localhost].
    #[arg(long, global = true, env = "KRITA_HOST", value_parser = trimmed)]
    pub host: Option<String>,
    /// Connect to this port [default: from the profile, else 8080].
    #[arg(long, global = true, env = "KRITA_PORT", value_parser = PortParser)]
    pub port: Option<u16>,
    /// Fail unless the cluster has this name [default: from the profile, else mycluster].
    #[arg(long, global = true, env = "KRITA_CLUSTER_NAME", value_name = "NAME", value_parser = trimmed)]
    pub cluster_name: Option<String>,
    /// Authenticate with this token. Prefer KRITA_TOKEN or a profile: other users can see command lines.
    #[arg(long, global = true, env = "KRITA_TOKEN", hide_env_values = true, value_parser = trimmed)]
    pub token: Option<String>,
    /// Trust the CA certificate (ca.crt) in this directory.
    #[arg(long, global = true, env = "KRITA_TLS_CERT_PATH", value_name = "DIR")]
    pub tls_cert_path: Option<PathBuf>,
    /// Connect without TLS. Anyone on the network path can read and modify the traffic, including the token.
    #[arg(long, global = true, conflicts_with = "tls_cert_path")]
    pub insecure: bool,
    /// Limit the time per request, including retries: seconds, or a duration such as 500ms, 10s or 2m [default: 10s].
    #[arg(long, global = true, value_parser = parse_timeout)]
    pub timeout: Option<Duration>,
    /// Print a per-node latency breakdown of each put, get and delete to stderr.
    #[arg(long, global = true)]
    pub trace: bool,
    /// Add the nodes' spans to this W3C trace context [default: the variable TRACEPARENT].
    #[arg(long, global = true, value_name = "CONTEXT", value_parser = parse_traceparent)]
    pub traceparent: Option<String>,
}

fn parse_traceparent(text: &str) -> Result<String, InvalidTraceparent> {
    TraceContext::parse(text).map(|_| text.to_owned())
}

/// Trims a value: secret stores and editors often append white space.
#[allow(clippy::unnecessary_wraps, reason = "clap wants a result")]
fn trimmed(text: &str) -> Result<String, String> {
    Ok(text.trim().to_owned())
}

/// The placeholder for an invalid `KRITA_PORT`. clap would reject the variable at once, but an invalid variable is an
/// error only if no flag gives the port.
const INVALID_PORT: u16 = 0;

#[derive(Clone)]
struct PortParser;

impl TypedValueParser for PortParser {
    type Value = u16;

    fn parse_ref(&self, command: &Command, argument: Option<&Arg>, text: &OsStr) -> Result<u16, clap::Error> {
        let wanted = |text: &str| match text.trim().parse() {
            Ok(port @ 1..) => Ok(port),
            Ok(0) | Err(_) => Err("the port must be a number from 1 to 65535"),
        };
        wanted.parse_ref(command, argument, text)
    }

    fn parse_ref_(
        &self,
        command: &Command,
        argument: Option<&Arg>,
        text: &OsStr,
        source: ValueSource,
    ) -> Result<u16, clap::Error> {
        match self.parse_ref(command, argument, text) {
            Err(_) if source == ValueSource::EnvVariable => Ok(INVALID_PORT),
            parsed => parsed,
        }
    }
}

/// Parses `HOST` or `HOST:PORT`.
fn host_and_port(text: &str) -> Result<(String, Option<u16>)> {
    let is_name = |host: &str| {
        !host.is_empty() && !host.contains([':', '/', '@']) && !host.contains(char::is_whitespace)
    };
    // An IPv6 address may end in `%ZONE`, which names the network interface.
    let is_ipv6 = |host: &str| {
        let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
        bare.split('%').next().is_some_and(|address| address.parse::<Ipv6Addr>().is_ok())
    };
    if is_name(text) || is_ipv6(text) {
        return Ok((text.to_owned(), None));
    }
    let found = text.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse::<u16>().ok()?)));
    match found {
        Some((host, port @ 1..)) if is_name(host) || (host.starts_with('[') && is_ipv6(host)) => {
            Ok((host.to_owned(), Some(port)))
        }
        Some(_) | None => Err(Failure::Usage(format!(
            "invalid host \"{text}\": it must be a name or IP address with an optional port, such as localhost:8080"
        ))),
    }
}

fn parse_timeout(text: &str) -> Result<Duration, String> {
    let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let number: u64 = number.parse().map_err(|_| "the timeout must be a duration such as 10s".to_owned())?;
    let milliseconds = match unit {
        "ms" => Some(number),
        "" | "s" => number.checked_mul(1_000),
        "m" => number.checked_mul(60_000),
        other => return Err(format!("unknown unit {other:?}: use ms, s or m")),
    };
    match milliseconds {
        Some(milliseconds @ 1..=600_000) => Ok(Duration::from_millis(milliseconds)),
        Some(_) | None => Err("the timeout must be between 1ms and 10m".to_owned()),
    }
}

fn token_file_variable() -> Option<PathBuf> {
    let text = std::env::var("KRITA_TOKEN_FILE").ok()?;
    Some(text.trim()).filter(|path| !path.is_empty()).map(PathBuf::from)
}

impl ConnectionArguments {
    /// Resolves the connection options. Flags and environment variables take precedence over the profile, which is the
    /// named one or else the one in the directory `here`.
    ///
    /// # Errors
    /// The named profile does not exist, or one of its files is unreadable.
    pub fn known(&self, here: &Path) -> Result<Profile> {
        let variable = |name: &str| std::env::var(name).ok();
        kritaclient::profile::check_variables(variable).map_err(|error| Failure::Usage(error.to_string()))?;
        let (host, port) = self.host_and_port(variable)?;
        let token = match token_file_variable().filter(|_| self.token.is_none()) {
            Some(file) => Some(read_token(&file).map_err(Failure::Refused)?),
            None => self.token.clone(),
        };
        let typed = Profile {
            nodes: Vec::new(),
            host,
            port,
            cluster_name: self.cluster_name.clone(),
            token,
            certificates: self.tls_cert_path.clone(),
            insecure: self.insecure,
            timeout: self.timeout,
        };
        let names_a_node = typed.host.is_some() || typed.port.is_some();
        let found = match profile::find(self.profile.as_deref(), here) {
            Ok(found) => found,
            // Ignore a broken default profile if the node and the token were given explicitly.
            Err(_) if self.profile.is_none() && typed.token.is_some() && names_a_node => Profile::default(),
            Err(failure) => return Err(failure),
        };
        Ok(typed.or_folder(found))
    }

    /// The file from which [`Self::known`] takes the token, unless it is a pipe, which can be read only once.
    fn token_file(&self, here: &Path) -> Option<PathBuf> {
        let file = token_file_variable().or_else(|| profile::token_file(self.profile.as_deref(), here));
        file.filter(|file| self.token.is_none() && file.is_file())
    }

    /// Returns the host and the port. A port from a flag overrides a port from an environment variable, even if a port
    /// is given as part of `HOST:PORT`.
    fn host_and_port(
        &self,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<(Option<String>, Option<u16>)> {
        let is_from = |name: &str, text: &str| variable(name).is_some_and(|value| value.trim() == text);
        let (host, port_of_host) = match &self.host {
            Some(host) => host_and_port(host).map(|(host, port)| (Some(host), port))?,
            None => (None, None),
        };
        match (port_of_host, self.port) {
            (Some(port), Some(INVALID_PORT)) => Ok((host, Some(port))),
            (None, Some(INVALID_PORT)) => Err(Failure::Usage(format!(
                "KRITA_PORT is \"{}\": it must be a number from 1 to 65535",
                variable("KRITA_PORT").unwrap_or_default().escape_debug()
            ))),
            (None, port) | (port, None) => Ok((host, port)),
            (Some(of_host), Some(port)) if of_host == port => Ok((host, Some(port))),
            (Some(_), Some(port)) if is_from("KRITA_HOST", self.host.as_deref().unwrap_or_default()) => {
                Ok((host, Some(port)))
            }
            (Some(of_host), Some(port)) if is_from("KRITA_PORT", &port.to_string()) => {
                Ok((host, Some(of_host)))
            }
            (Some(of_host), Some(port)) => Err(Failure::Usage(format!(
                "--host has port {of_host}, but --port is {port}: specify only one"
            ))),
        }
    }

    /// The cluster that these options describe. Does not connect yet.
    ///
    /// # Errors
    /// The named profile does not exist, or one of its files is unreadable.
    pub fn target(&self) -> Result<Target> {
        if let Ok(link) = std::env::var("KRITA_PORT")
            && link.contains("://")
            && self.port.is_none()
        {
            note::say(format_args!(
                "note: ignoring KRITA_PORT={link}, which comes from Kubernetes or Docker for a service named krita; \
                 use --port, or set enableServiceLinks: false in the pod"
            ));
        }
        // Other programs set this variable too, so an invalid value is ignored.
        let traceparent = self.traceparent.clone().or_else(|| std::env::var("TRACEPARENT").ok());
        let known = self.known(Path::new(""))?;
        Ok(Target {
            token_file: self.token_file(Path::new("")).filter(|_| known.token.is_some()),
            known,
            is_traced: self.trace,
            is_unguarded: false,
            traceparent,
            // The variable belongs to the trace in TRACEPARENT.
            tracestate: std::env::var("TRACESTATE").ok().filter(|_| self.traceparent.is_none()),
            client: OnceCell::new(),
        })
    }
}

/// A cluster, with a connection that is opened on first use.
pub struct Target {
    known: Profile,
    token_file: Option<PathBuf>,
    is_traced: bool,
    is_unguarded: bool,
    traceparent: Option<String>,
    tracestate: Option<String>,
    client: OnceCell<Client>,
}

impl Target {
    /// A second cluster of a command. Flags and environment variables describe the first, so they do not apply.
    ///
    /// # Errors
    /// The profile does not exist, or one of its files is unreadable.
    pub fn of_profile(name: &str) -> Result<Self> {
        let known = profile::find(Some(name), Path::new(""))?;
        let token_file = profile::token_file(Some(name), Path::new(""));
        Ok(Self {
            known,
            token_file,
            is_traced: false,
            is_unguarded: true,
            traceparent: None,
            tracestate: None,
            client: OnceCell::new(),
        })
    }

    /// See [`Options::unguarded`].
    #[must_use]
    pub fn unguarded(self) -> Self {
        Self { is_unguarded: true, ..self }
    }

    /// The address of the node that the user named, or else of the profile's first node.
    pub fn address(&self) -> String {
        self.known.nodes.first().cloned().unwrap_or_else(|| self.known.address())
    }

    /// The addresses from the flags or the profile.
    pub fn addresses(&self) -> Vec<String> {
        if self.known.nodes.is_empty() { vec![self.known.address()] } else { self.known.nodes.clone() }
    }

    /// The options for the client library.
    ///
    /// # Errors
    /// The CA certificate is missing or unreadable.
    pub fn options(&self) -> Result<Options> {
        if !self.known.insecure && self.known.certificates.is_none() {
            return Err(Failure::Refused(
                "no TLS certificates found: run this command where `kritad init` or the demo was run, or pass that \
                 directory with --profile, or the directory of ca.crt with --tls-cert-path (KRITA_TLS_CERT_PATH); \
                 for a node without TLS, use --insecure"
                    .to_owned(),
            ));
        }
        let mut options = self.known.clone().options().map_err(Failure::of_setup)?;
        // The file may be missing or empty while it is being rewritten.
        if let Some(file) = &self.token_file
            && let Ok(following) = options.clone().token_file(file)
            && !following.token.is_empty()
        {
            options = following;
        }
        options.client_name = concat!("kritaclient-commands ", env!("CARGO_PKG_VERSION")).to_owned();
        options.unguarded = self.is_unguarded;
        if self.is_traced {
            options = options.trace(note::say);
        }
        if let Some(traceparent) = self.traceparent.clone() {
            let tracestate = self.tracestate.clone();
            options =
                options.traceparent(move || Some(traceparent.clone())).tracestate(move || tracestate.clone());
        }
        Ok(options)
    }

    /// Returns the client. The first call connects.
    ///
    /// # Errors
    /// No node is reachable, or the options do not match the cluster.
    pub fn client(&self) -> Result<&Client> {
        if let Some(client) = self.client.get() {
            return Ok(client);
        }
        let client = Client::connect(self.options()?)?;
        Ok(self.client.get_or_init(|| client))
    }

    /// Returns the client for a long-waiting command, without connecting first. An outage therefore counts against the
    /// command's own time limit, if it has one. If no node is reachable, a note is printed, because the address may be
    /// wrong.
    pub(crate) fn waiting_client(&self) -> Result<&Client> {
        if let Some(client) = self.client.get() {
            return Ok(client);
        }
        let client = Client::new(self.options()?)?;
        let greeter = client.clone();
        let _no_note = std::thread::Builder::new().spawn(move || {
            if let Err(Error::Unavailable(detail)) = greeter.greet() {
                note::say(format_args!("note: {}; retrying", detail.message));
            }
        });
        Ok(self.client.get_or_init(|| client))
    }

    /// The file that has the token, and its successor after a rotation.
    pub(crate) fn token_file(&self) -> Option<PathBuf> {
        self.token_file.clone()
    }

    /// The value of `--timeout`, if it was given.
    pub(crate) fn explicit_timeout(&self) -> Option<Duration> {
        self.known.timeout
    }

    /// Whether the command may continue after a request has timed out.
    pub(crate) fn on_timeout(&self) -> OnTimeout {
        if self.known.timeout.is_some() { OnTimeout::Fail } else { OnTimeout::Retry }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Bare {
        #[command(flatten)]
        connection: ConnectionArguments,
    }

    fn parse(line: &str) -> ConnectionArguments {
        let words = std::iter::once("test").chain(line.split_whitespace());
        let mut connection = Bare::try_parse_from(words).unwrap_or_else(|error| panic!("{error}")).connection;
        // Ignore the environment in which the test runs.
        if !line.contains("--tls") {
            connection.tls_cert_path = None;
        }
        connection
    }

    #[test]
    fn timeout_is_parsed_with_or_without_a_unit() {
        for (text, milliseconds) in [("10", 10_000), ("10s", 10_000), ("500ms", 500), ("2m", 120_000)] {
            assert_eq!(parse_timeout(text), Ok(Duration::from_millis(milliseconds)), "{text}");
        }
    }

    #[test]
    fn white_space_is_trimmed_from_connection_flags() {
        let words = ["test", "--port", " 9\n", "--token", "t\r\n", "--host", "h "];
        let read = Bare::try_parse_from(words).unwrap_or_else(|error| panic!("{error}")).connection;
        assert_eq!((read.port, read.token.as_deref(), read.host.as_deref()), (Some(9), Some("t"), Some("h")));
        assert!(Bare::try_parse_from(["test", "--port", "65536"]).is_err());
        assert!(Bare::try_parse_from(["test", "--port", "0"]).is_err());
    }

    #[test]
    fn host_may_include_port() {
        let read = |line: &str, variables: &[(&str, &str)]| {
            let variable = |name: &str| {
                let found = variables.iter().find(|(known, _)| *known == name);
                found.map(|(_, value)| (*value).to_owned())
            };
            let found = parse(line).host_and_port(variable).map_err(|error| error.message().unwrap())?;
            Ok::<_, String>((found.0.unwrap_or_default(), found.1))
        };
        for (line, host, port) in [
            ("--host localhost:9", "localhost", Some(9)),
            ("--host localhost:9 --port 9", "localhost", Some(9)),
            ("--host node1 --port 9", "node1", Some(9)),
            ("--host ::1", "::1", None),
            ("--host [::1]", "[::1]", None),
            ("--host [::1]:9", "[::1]", Some(9)),
            ("--host fe80::1%2", "fe80::1%2", None),
            ("--host [fe80::1%eth0]:9", "[fe80::1%eth0]", Some(9)),
            ("--port 9", "", Some(9)),
        ] {
            assert_eq!(read(line, &[]), Ok((host.to_owned(), port)), "{line}");
        }
        for line in
            ["--host https://localhost:9", "--host a:b", "--host a:0", "--host a:9 --port 8", "--host :9"]
        {
            assert!(read(line, &[]).is_err(), "{line}");
        }
        let both = "--host a:9 --port 8";
        assert_eq!(read(both, &[("KRITA_PORT", "8")]), Ok(("a".to_owned(), Some(9))), "the host was typed");
        assert_eq!(read(both, &[("KRITA_HOST", "a:9")]), Ok(("a".to_owned(), Some(8))), "the port was typed");
    }

    #[test]
    fn invalid_port_variable_is_an_error_only_if_no_flag_gives_the_port() {
        let words = |port: Option<u16>| ConnectionArguments { port, ..parse("") };
        let variable = |_: &str| Some("many".to_owned());
        let error = words(Some(INVALID_PORT)).host_and_port(variable).unwrap_err().message().unwrap();
        assert_eq!(error, "KRITA_PORT is \"many\": it must be a number from 1 to 65535");
        let argument = Arg::new("port");
        let parse = |text: &str, source| {
            PortParser.parse_ref_(&Command::new("test"), Some(&argument), OsStr::new(text), source)
        };
        assert_eq!(parse("many", ValueSource::EnvVariable).unwrap(), INVALID_PORT);
        assert_eq!(parse(" 9\n", ValueSource::EnvVariable).unwrap(), 9);
        assert!(parse("many", ValueSource::CommandLine).is_err());
    }

    #[test]
    fn only_the_token_of_a_profile_follows_its_file() {
        let here = std::env::temp_dir().join(format!("krita-cli-rotation-{}", std::process::id()));
        std::fs::create_dir_all(&here).unwrap();
        std::fs::write(here.join("admin.token"), "old").unwrap();
        std::fs::write(here.join("krita.yaml"), "cluster_name: c\ninsecure: true\n").unwrap();
        let name = here.to_str().unwrap();
        let target = |line: &str| {
            ConnectionArguments { profile: Some(name.to_owned()), ..parse(line) }.target().unwrap()
        };
        let targets = [target(""), Target::of_profile(name).unwrap(), target("--token old")];
        std::fs::write(here.join("admin.token"), "new").unwrap();
        assert_eq!(targets.map(|target| target.options().unwrap().token), ["new", "new", "old"]);
        std::fs::remove_dir_all(&here).unwrap();
    }

    #[test]
    fn flags_override_profile() {
        let here = std::env::temp_dir().join(format!("krita-cli-connection-{}", std::process::id()));
        std::fs::create_dir_all(here.join("certs")).unwrap();
        std::fs::write(here.join("admin.token"), "own").unwrap();
        std::fs::write(here.join("certs/ca.crt"), "").unwrap();
        std::fs::write(here.join("krita.yaml"), "cluster_name: c\npeers: [{address: \"a:1\"}]\n").unwrap();
        let found = parse("").known(&here).unwrap();
        assert_eq!((found.nodes.clone(), found.cluster_name.as_deref()), (vec!["a:1".into()], Some("c")));
        assert_eq!((found.token.as_deref(), found.certificates), (Some("own"), Some(here.join("certs"))));
        let explicit = parse("--port 9 --cluster-name d --token T --tls-cert-path F").known(&here).unwrap();
        assert_eq!((explicit.nodes.len(), explicit.address()), (0, "localhost:9".to_owned()));
        assert_eq!((explicit.cluster_name.as_deref(), explicit.token.as_deref()), (Some("d"), Some("T")));
        assert_eq!(explicit.certificates, Some("F".into()));
        std::fs::write(here.join("krita.yaml"), "cluster_name: c\ninsecure: true\nport: 5\n").unwrap();
        assert!(parse("").known(&here).unwrap().insecure);
        assert!(!parse("--host h").known(&here).unwrap().insecure, "plain text goes to no other node");
        std::fs::remove_dir_all(&here).unwrap();
    }
}
