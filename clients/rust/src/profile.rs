//! Loads connection settings from the environment and from the directory where `init` or the demo was run. The
//! command-line tools and the Python package use the same rules.
//!
//! A [`Profile`] is a partial set of settings; `a.or(b)` fills the gaps in `a` from `b`. The usual precedence is:
//! explicit settings, `KRITA_*` variables, the directory named by `KRITA_PROFILE` (or the current directory), defaults.
//! Use [`Options::find`] if you have no explicit settings.
//!
//! ```no_run
//! # #[cfg(feature = "tokio")]
//! # fn example() -> kritaclient::Result<()> {
//! let options = kritaclient::Profile { port: Some(8081), ..Default::default() }.resolve(None, None)?;
//! let client = kritaclient::blocking::Client::connect(options)?;
//! # Ok(())
//! # }
//! ```

use std::path::{Path, PathBuf};
use std::time::Duration;

use krita_proto::error::ErrorCode;
use krita_proto::paths::check_local;

use crate::error::{Error, Result};
use crate::node_file::{NODE_FILE, NodeFile, read_token};
use crate::options::{Options, node_address};

/// The subdirectory in which the demo stores its token and certificates.
pub const DEMO_FOLDER: &str = ".krita-demo";

/// The name of the admin token file that `init` and the demo write.
pub const TOKEN_FILE: &str = "admin.token";

/// The name of the certificate directory that `init` and the demo write.
pub const CERTIFICATES_FOLDER: &str = "certs";

/// The default host.
pub const DEFAULT_HOST: &str = "localhost";

/// The default port.
pub const DEFAULT_PORT: u16 = 8080;

/// The default cluster name.
pub const DEFAULT_CLUSTER_NAME: &str = "mycluster";

/// A partial set of connection settings.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Profile {
    /// Seed nodes as `host:port`. If empty, `host` and `port` are used.
    pub nodes: Vec<String>,
    /// A node's host name or IP address.
    pub host: Option<String>,
    /// That node's port.
    pub port: Option<u16>,
    /// The cluster's name.
    pub cluster_name: Option<String>,
    /// The access token. `Some("")` means explicitly no token.
    pub token: Option<String>,
    /// A directory that contains `ca.crt`, or the CA file itself.
    pub certificates: Option<PathBuf>,
    /// Whether to disable TLS.
    pub insecure: bool,
    /// The default timeout of a call, including retries.
    pub timeout: Option<Duration>,
}

impl Profile {
    /// Reads the `KRITA_*` environment variables.
    ///
    /// # Errors
    /// A variable has an invalid value.
    pub fn environment() -> Result<Self> {
        Self::of_variables(|name| std::env::var(name).ok())
    }

    /// Like [`Profile::environment`], with a custom lookup function. Values are cleaned up by [`meant`].
    ///
    /// # Errors
    /// A variable has an invalid value.
    pub fn of_variables(variable: impl Fn(&str) -> Option<String>) -> Result<Self> {
        check_variables(&variable)?;
        let variable =
            |name: &str| variable(name).as_deref().and_then(|text| meant(name, text)).map(str::to_owned);
        let port = match variable("KRITA_PORT") {
            None => None,
            Some(text) => {
                let invalid =
                    || Error::invalid(format!("KRITA_PORT must be a number up to 65535, not {text:?}"));
                Some(text.parse().map_err(|_| invalid())?)
            }
        };
        Ok(Self {
            host: variable("KRITA_HOST"),
            port,
            cluster_name: variable("KRITA_CLUSTER_NAME"),
            token: variable("KRITA_TOKEN"),
            certificates: variable("KRITA_TLS_CERT_PATH").map(PathBuf::from),
            ..Self::default()
        })
    }

    /// Reads the files that `init` or the demo wrote in `folder`: the token, the certificates, and a node's
    /// `krita.yaml` for the cluster name and node addresses. Files in `folder` take precedence over those in the demo's
    /// subdirectory.
    ///
    /// # Errors
    /// One of these files exists but cannot be read.
    pub fn of_folder(folder: &Path) -> Result<Self> {
        check_profile(folder).map_err(configuration)?;
        let places = [folder.to_owned(), folder.join(DEMO_FOLDER)];
        let token = match token_file_in(folder) {
            None => None,
            Some(file) => Some(read_token(&file).map_err(configuration)?),
        };
        let certificates = places.iter().map(|place| place.join(CERTIFICATES_FOLDER));
        let certificates = certificates.into_iter().find(|place| place.join("ca.crt").is_file());
        let Some(path) = NodeFile::find(folder) else {
            return Ok(Self { token, certificates, ..Self::default() });
        };
        let node = NodeFile::read(&path).map_err(configuration)?;
        Ok(Self {
            nodes: node.nodes(),
            // This port also applies to an explicit host that has no port.
            port: node.text("port").and_then(|port| port.parse().ok()),
            cluster_name: node.text("cluster_name"),
            token,
            insecure: node.is_insecure(),
            // Without a `certs` directory, use the path from `krita.yaml`.
            certificates: certificates.or_else(|| node.certificates()),
            ..Self::default()
        })
    }

    /// Reads the profile called `name`. [`folder_of`] describes the lookup.
    ///
    /// # Errors
    /// The profile does not exist, or one of its files cannot be read.
    pub fn named(name: &str) -> Result<Self> {
        Self::of_folder(&folder_of(name, Path::new("")).map_err(configuration)?)
    }

    /// Fills missing settings from `below`. A profile that disables TLS inherits no certificates, and one that sets a
    /// host or port inherits no node list.
    #[must_use]
    pub fn or(self, below: Self) -> Self {
        let names_nodes = !self.nodes.is_empty() || self.host.is_some() || self.port.is_some();
        let insecure = self.insecure || (below.insecure && self.certificates.is_none());
        Self {
            nodes: if names_nodes { self.nodes } else { below.nodes },
            host: self.host.or(below.host),
            port: self.port.or(below.port),
            cluster_name: self.cluster_name.or(below.cluster_name),
            token: self.token.or(below.token),
            certificates: if self.insecure { None } else { self.certificates.or(below.certificates) },
            insecure,
            timeout: self.timeout.or(below.timeout),
        }
    }

    /// Fills missing settings from the environment, then from the profile named by `KRITA_PROFILE`, or else from the
    /// current directory. The current directory is skipped if the token and the CA are already known; the remaining
    /// settings then take their defaults.
    ///
    /// # Errors
    /// A variable has an invalid value, the profile does not exist, or one of its files cannot be read.
    pub fn completed(self) -> Result<Self> {
        self.completed_by(environment_variable("KRITA_PROFILE").as_deref())
    }

    /// Like [`Profile::completed`] and then [`Profile::options`], but the client follows its token's file: see
    /// [`Options::token_file`]. `profile` overrides `KRITA_PROFILE`. The token is the first of: `token_file`, this
    /// profile's token, `KRITA_TOKEN`, `KRITA_TOKEN_FILE`, and the directory's `admin.token`.
    ///
    /// # Errors
    /// Those of the three methods.
    pub fn resolve(mut self, profile: Option<&str>, token_file: Option<PathBuf>) -> Result<Options> {
        let profile = profile.map(str::to_owned).or_else(|| environment_variable("KRITA_PROFILE"));
        let has_token = self.token.is_some() || environment_variable("KRITA_TOKEN").is_some();
        let named = environment_variable("KRITA_TOKEN_FILE").filter(|_| !has_token);
        let mut file = token_file.or(named.map(PathBuf::from));
        if let Some(file) = &file {
            self.token = Some(read_token(file).map_err(configuration)?);
        } else if !has_token {
            let folder = profile.as_deref().map(|name| folder_of(name, Path::new("")));
            file = token_file_in(&folder.transpose().map_err(configuration)?.unwrap_or_default());
        }
        let completed = self.completed_by(profile.as_deref())?;
        // The directory's token may belong to another cluster, and a pipe can be read only once.
        let file = file.filter(|file| completed.token.is_some() && file.is_file());
        let options = completed.options()?;
        match file {
            Some(file) => options.token_file(file),
            None => Ok(options),
        }
    }

    /// Like [`Profile::completed`], with an explicit profile name (see [`Profile::named`]). `None` means the current
    /// directory.
    ///
    /// # Errors
    /// The same as for [`Profile::completed`].
    pub fn completed_by(self, profile: Option<&str>) -> Result<Self> {
        self.or(Self::environment()?).filled_by(profile, Path::new("."))
    }

    fn filled_by(self, profile: Option<&str>, here: &Path) -> Result<Self> {
        let has_credentials = self.token.is_some() && (self.insecure || self.certificates.is_some());
        let found = match profile {
            Some(name) => Self::named(name)?,
            // A caller with its own token and CA may mean a different cluster than the one in this directory.
            None if has_credentials => return Ok(self),
            None => Self::of_folder(here)?,
        };
        Ok(self.or_folder(found))
    }

    /// Like [`Profile::or`], for the settings of a directory. Its `insecure` applies only to its own nodes. Its token
    /// goes only to those, or to a node that its own CA has certified.
    #[must_use]
    pub fn or_folder(self, mut found: Self) -> Self {
        found.insecure &= self.nodes.is_empty() && self.host.is_none() && self.port.is_none();
        let pem = |ca: &Path| std::fs::read(ca.join("ca.crt")).or_else(|_| std::fs::read(ca)).ok();
        let is_own = match (self.insecure, &self.certificates) {
            (true, _) => found.insecure,
            (false, Some(ca)) => found.certificates.as_deref().is_some_and(|own| pem(own) == pem(ca)),
            (false, None) => true,
        };
        found.token = found.token.filter(|_| is_own);
        self.or(found)
    }

    /// Returns `host:port`, with brackets around an IPv6 address. A port that is part of `host` takes precedence.
    pub fn address(&self) -> String {
        let host = self.host.as_deref().unwrap_or(DEFAULT_HOST);
        let port = self.port.unwrap_or(DEFAULT_PORT);
        // A malformed address is rejected later, when it is converted into options.
        node_address(host, port).unwrap_or_else(|_| host.to_owned())
    }

    /// Converts the profile into client options, with defaults for missing settings.
    ///
    /// # Errors
    /// TLS is enabled but the CA is missing or unreadable, or a node address is malformed.
    pub fn options(self) -> Result<Options> {
        let nodes = if self.nodes.is_empty() { vec![self.address()] } else { self.nodes };
        let port = self.port.unwrap_or(DEFAULT_PORT);
        let nodes = nodes.iter().map(|node| node_address(node, port)).collect::<Result<Vec<_>>>()?;
        let cluster_name = self.cluster_name.unwrap_or_else(|| DEFAULT_CLUSTER_NAME.to_owned());
        let mut options = Options::new(cluster_name, nodes).token(self.token.unwrap_or_default());
        if let Some(timeout) = self.timeout {
            options.connect_timeout = options.connect_timeout.min(timeout);
            options.timeout = timeout;
        }
        match (self.insecure, self.certificates) {
            (true, _) => Ok(options.insecure()),
            (false, Some(certificates)) => options.certificates(certificates),
            (false, None) => Err(configuration(format!(
                "no certificates found in {}: run this in the directory where `init` or the demo was run, set \
                 KRITA_PROFILE to that directory, set KRITA_TLS_CERT_PATH to the directory that contains ca.crt, or \
                 disable TLS with the insecure option",
                std::env::current_dir().unwrap_or_default().display()
            ))),
        }
    }
}

/// The name of the profile that the demo creates in the current directory.
const DEMO: &str = "demo";

/// Finds the directory of a profile. `name` is a path relative to `here`, a name under `~/.config/krita/profiles/`, or
/// `demo` for the demo that was run in `here`. The `--profile` flag takes the same values.
///
/// # Errors
/// A message that lists the places searched, if the profile does not exist.
pub fn folder_of(name: &str, here: &Path) -> std::result::Result<PathBuf, String> {
    if name.is_empty() {
        return Err("a profile must not be empty: name one, or omit it".to_owned());
    }
    check_profile(Path::new(name))?;
    let mut places = vec![here.join(name)];
    if name == DEMO {
        places.insert(0, here.join(DEMO_FOLDER));
    }
    places.extend(profiles_folder().map(|folder| folder.join(name)));
    places.iter().find(|place| is_profile(place)).cloned().ok_or_else(|| {
        let searched: Vec<String> = places.iter().map(|place| place.display().to_string()).collect();
        format!(
            "cannot find profile \"{name}\": specify a directory that contains {NODE_FILE}, {TOKEN_FILE} and \
                 {CERTIFICATES_FOLDER}/ (searched {})",
            searched.join(" and ")
        )
    })
}

/// The token's file in a profile's directory, if it has one.
pub fn token_file_in(folder: &Path) -> Option<PathBuf> {
    [folder.join(TOKEN_FILE), folder.join(DEMO_FOLDER).join(TOKEN_FILE)]
        .into_iter()
        .find(|file| file.is_file())
}

/// Fails if a connection variable is empty. The profile would fill the gap, with its admin token or its cluster.
///
/// # Errors
/// The error names the variable.
pub fn check_variables(variable: impl Fn(&str) -> Option<String>) -> Result<()> {
    let names = ["HOST", "PORT", "CLUSTER_NAME", "TOKEN", "TOKEN_FILE", "TLS_CERT_PATH", "PROFILE"];
    for name in names.map(|name| format!("KRITA_{name}")) {
        if variable(&name).is_some_and(|text| text.trim().is_empty()) {
            return Err(configuration(format!("{name} is empty: give it a value, or unset it")));
        }
    }
    Ok(())
}

fn environment_variable(name: &str) -> Option<String> {
    std::env::var(name).ok().and_then(|text| meant(name, &text).map(str::to_owned))
}

fn check_profile(path: &Path) -> std::result::Result<(), String> {
    check_local(path)
        .map_err(|expected| format!("cannot read the profile {}: it must be {expected}", path.display()))
}

fn is_profile(place: &Path) -> bool {
    place.join(TOKEN_FILE).is_file()
        || place.join(CERTIFICATES_FOLDER).is_dir()
        || place.join(DEMO_FOLDER).is_dir()
        || NodeFile::find(place).is_some()
}

/// Returns the directory of named profiles.
fn profiles_folder() -> Option<PathBuf> {
    let set = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let config =
        set("XDG_CONFIG_HOME").or_else(|| set("HOME").map(|user_directory| user_directory.join(".config")));
    config.map(|config| config.join("krita/profiles"))
}

/// Returns the value of a `KRITA_*` variable without surrounding whitespace. Returns `None` for values that tools set
/// implicitly: Compose files and systemd units pass empty variables, and Docker and Kubernetes set
/// `KRITA_PORT=tcp://...` when a service is called `krita`.
pub fn meant<'a>(name: &str, text: &'a str) -> Option<&'a str> {
    let text = text.trim();
    let is_service_link = name == "KRITA_PORT" && text.contains("://");
    (!text.is_empty() && !is_service_link).then_some(text)
}

fn configuration(message: impl Into<String>) -> Error {
    Error::new(ErrorCode::WrongCluster, message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::Security;

    fn variables(set: &'static [(&'static str, &'static str)]) -> Result<Profile> {
        Profile::of_variables(|name| {
            let found = set.iter().find(|(known, _)| *known == name);
            found.map(|(_, value)| (*value).to_owned())
        })
    }

    #[test]
    fn empty_variable_is_an_error() {
        let read = variables(&[("KRITA_HOST", "h"), ("KRITA_PORT", "9")]).unwrap();
        assert_eq!((read.address(), read.token), ("h:9".to_owned(), None));
        let read = variables(&[("KRITA_PORT", "tcp://10.0.0.7:8080"), ("KRITA_TOKEN", " t\r\n")]).unwrap();
        assert_eq!((read.port, read.token.as_deref()), (None, Some("t")));
        assert!(variables(&[("KRITA_TOKEN", " ")]).unwrap_err().to_string().contains("KRITA_TOKEN is empty"));
        let error = variables(&[("KRITA_PORT", "many")]).unwrap_err();
        assert!(matches!(error, Error::InvalidRequest(_)), "{error}");
    }

    #[test]
    fn explicit_settings_take_precedence() {
        let explicit = Profile { host: Some("explicit".into()), ..Profile::default() };
        let below = Profile {
            nodes: vec!["found:1".into()],
            port: Some(9),
            token: Some("t".into()),
            certificates: Some("c".into()),
            ..Profile::default()
        };
        let both = explicit.or(below.clone());
        assert_eq!((both.address(), both.nodes.len()), ("explicit:9".to_owned(), 0));
        assert_eq!((both.token.as_deref(), both.certificates), (Some("t"), Some("c".into())));
        let plain = Profile { insecure: true, ..Profile::default() }.or(below.clone());
        assert_eq!((plain.insecure, plain.certificates), (true, None));
        let found_plain = below.or(Profile { insecure: true, ..Profile::default() });
        assert!(!found_plain.insecure, "an explicit CA overrides an inherited insecure setting");
    }

    #[test]
    fn profile_and_certificate_paths_must_not_be_urls() {
        let url = "https://example.org/certs";
        let certificates =
            Profile { certificates: Some(url.into()), ..Profile::default() }.options().map(drop);
        for result in
            [certificates, Profile::named(url).map(drop), Profile::of_folder(Path::new(url)).map(drop)]
        {
            let error = result.unwrap_err();
            assert!(
                matches!(error, Error::Configuration(_)) && error.to_string().contains("not a URL"),
                "{error}"
            );
        }
    }

    #[test]
    fn addresses_may_be_ipv6() {
        for (host, address) in
            [("::1", "[::1]:8080"), ("[::1]", "[::1]:8080"), ("node1", "node1:8080"), ("node1:9", "node1:9")]
        {
            assert_eq!(Profile { host: Some(host.into()), ..Profile::default() }.address(), address);
        }
        assert_eq!(Profile::default().address(), "localhost:8080");
    }

    #[test]
    fn profile_is_found_by_its_path() {
        let here = std::env::temp_dir().join(format!("krita-client-named-{}", std::process::id()));
        std::fs::create_dir_all(here.join(CERTIFICATES_FOLDER)).unwrap();
        let name = here.to_str().unwrap();
        std::fs::write(here.join(NODE_FILE), "cluster_name: c\ninsecure: true\nport: 5\n").unwrap();
        let found = Profile::default().completed_by(Some(name)).unwrap();
        assert_eq!((found.cluster_name.as_deref(), found.insecure), (Some("c"), true));
        let elsewhere = Profile { host: Some("h".into()), ..Profile::default() };
        let found = elsewhere.completed_by(Some(name)).unwrap();
        assert_eq!(
            (found.address(), found.insecure),
            ("h:5".to_owned(), false),
            "the insecure setting does not apply to another host"
        );
        std::fs::remove_dir_all(&here).unwrap();
        let error = Profile::named(name).unwrap_err();
        assert!(matches!(error, Error::Configuration(_)) && error.to_string().contains(name), "{error}");
    }

    #[test]
    fn current_directory_is_skipped_if_token_and_ca_are_set() {
        let here = std::env::temp_dir().join(format!("krita-client-complete-{}", std::process::id()));
        std::fs::create_dir_all(&here).unwrap();
        std::fs::write(here.join(NODE_FILE), "cluster_name: c\nport: 5\n").unwrap();
        let known = Profile { token: Some("t".into()), ..Profile::default() };
        let complete = Profile { certificates: Some("ca.crt".into()), ..known.clone() };
        assert_eq!(complete.clone().filled_by(None, &here).unwrap(), complete);
        assert_eq!(known.filled_by(None, &here).unwrap().cluster_name.as_deref(), Some("c"));
        let named = complete.filled_by(here.to_str(), Path::new("/")).unwrap();
        assert_eq!(
            (named.cluster_name.as_deref(), named.port),
            (Some("c"), Some(5)),
            "a named profile is always read"
        );
        std::fs::remove_dir_all(&here).unwrap();
    }

    #[test]
    fn files_in_the_directory_take_precedence_over_the_demo_subdirectory() {
        let here = std::env::temp_dir().join(format!("krita-client-profile-{}", std::process::id()));
        let demo = here.join(DEMO_FOLDER);
        std::fs::create_dir_all(demo.join(CERTIFICATES_FOLDER)).unwrap();
        assert_eq!(Profile::of_folder(&here).unwrap(), Profile::default());
        let no_ca = Profile::of_folder(&here).unwrap().options().unwrap_err();
        assert!(matches!(no_ca, Error::Configuration(_)), "{no_ca}");
        std::fs::write(demo.join(TOKEN_FILE), "demo\n").unwrap();
        let ca = "-----BEGIN CERTIFICATE-----\n";
        std::fs::write(demo.join("certs/ca.crt"), ca).unwrap();
        let found = Profile::of_folder(&here).unwrap();
        assert_eq!((found.token.as_deref(), found.certificates), (Some("demo"), Some(demo.join("certs"))));
        std::fs::create_dir_all(here.join(CERTIFICATES_FOLDER)).unwrap();
        std::fs::write(here.join(TOKEN_FILE), "own").unwrap();
        std::fs::write(here.join("certs/ca.crt"), ca).unwrap();
        let found = Profile::of_folder(&here).unwrap();
        assert_eq!((found.token.as_deref(), &found.certificates), (Some("own"), &Some(here.join("certs"))));
        std::fs::write(here.join("other.crt"), "other").unwrap();
        let token = |insecure, ca: Option<&str>| {
            let certificates = ca.map(|ca| here.join(ca));
            Profile { insecure, certificates, ..Profile::default() }.or_folder(found.clone()).token
        };
        assert_eq!(token(false, Some("certs/ca.crt")).as_deref(), Some("own"));
        assert_eq!([token(false, Some("other.crt")), token(true, None)], [None, None]);
        for certificates in [here.join("certs"), here.join("certs/ca.crt")] {
            let profile = Profile { certificates: Some(certificates), ..Profile::default() };
            let options = profile.options().unwrap();
            assert_eq!(options.security, Security::Tls { ca_pem: ca.into() });
        }
        std::fs::remove_dir_all(&here).unwrap();
    }
}
