//! Loads and checks a node's configuration and token, and writes new files.

use std::fs;
use std::io;
use std::net::UdpSocket;
use std::path::{Path, PathBuf};

use krita_net::tls::Defect;
use krita_node::config::{self, Loaded, Sources};
use krita_node::safeguards::{REQUIREMENT_FILE, Requirement};
use krita_toolkit::save;
pub(crate) use krita_toolkit::save::Secrecy;

use crate::Failure;
use crate::arguments::NodeArguments;
use crate::certificates::{self, LoadError, VerifiedSet};
use crate::master_key::{self, Verdict};
use crate::say::say;

/// The default configuration file.
pub const CONFIG_FILE: &str = "krita.yaml";

/// The admin token's file, next to the configuration.
pub const TOKEN_FILE: &str = "admin.token";

/// Why the configuration cannot be loaded.
enum ConfigError {
    /// A file is missing or unreadable.
    Unreadable(Failure),
    /// The configuration is invalid. Each message has the position and the remedy.
    Invalid(Vec<String>),
}

impl From<Failure> for ConfigError {
    fn from(failure: Failure) -> Self {
        Self::Unreadable(failure)
    }
}

impl From<ConfigError> for Failure {
    fn from(error: ConfigError) -> Self {
        match error {
            ConfigError::Unreadable(failure) => failure,
            ConfigError::Invalid(problems) => {
                Self::new(format!("invalid configuration:\n{}", problems.join("\n")))
            }
        }
    }
}

/// Loads the configuration from the file, the environment and the flags.
///
/// # Errors
/// The configuration is unreadable or invalid. The message has one line for each problem.
pub fn load_config(arguments: &NodeArguments) -> Result<Loaded, Failure> {
    load_and_validate(arguments).map_err(Failure::from)
}

/// Prints all errors and warnings about the configuration and its certificates.
///
/// # Errors
/// The configuration is invalid, or clients or peers would reject the certificates.
pub(crate) fn check(arguments: &NodeArguments) -> Result<(), Failure> {
    match load_and_validate(arguments).and_then(check_certificates).and_then(check_data_directory) {
        Ok(loaded) => {
            say("the configuration is valid");
            loaded.warnings.iter().for_each(|warning| say(format_args!("warning: {warning}")));
            Ok(())
        }
        Err(ConfigError::Unreadable(failure)) => Err(failure),
        Err(ConfigError::Invalid(problems)) => {
            problems.iter().for_each(say);
            Err(Failure::new("invalid configuration"))
        }
    }
}

/// Checks what the data directory demands: its master key, and the safeguards that its cluster requires.
fn check_data_directory(mut loaded: Loaded) -> Result<Loaded, ConfigError> {
    let (config, mut errors) = (&loaded.config, Vec::new());
    let requirement =
        Requirement::decode(&fs::read(config.data_directory.join(REQUIREMENT_FILE)).unwrap_or_default());
    let key = master_key::check(&config.encryption, &config.data_directory);
    let unmet = requirement.check("this configuration", config.missing_safeguards()).err();
    // The node may get these settings through variables, as with systemd's credentials.
    let lacks_environment = std::env::var_os(krita_toolkit::CHECKS_FILE_ONLY).is_some();
    match key {
        Verdict::Good => {}
        Verdict::Unknown(reason) => loaded.warnings.push(reason),
        Verdict::Unset(reason) if lacks_environment => loaded.warnings.push(reason),
        Verdict::Unset(reason) | Verdict::Bad(reason) => errors.push(reason),
    }
    if lacks_environment { &mut loaded.warnings } else { &mut errors }.extend(unmet);
    if errors.is_empty() { Ok(loaded) } else { Err(ConfigError::Invalid(errors)) }
}

fn check_certificates(mut loaded: Loaded) -> Result<Loaded, ConfigError> {
    let mut errors = Vec::new();
    match VerifiedSet::load(&loaded.config, certificates::now()) {
        Ok(set) => {
            for (defect, message) in set.iter().flat_map(VerifiedSet::defects) {
                let is_harmless = *defect == Defect::NoClientAuth && !certificates::has_peers(&loaded.config);
                if is_harmless { &mut loaded.warnings } else { &mut errors }.push(message);
            }
            loaded.warnings.extend(set.iter().flat_map(VerifiedSet::warnings));
        }
        // An unreadable file is only a warning: the configuration may be meant for another machine, or the key may
        // belong to another user.
        Err(LoadError::Unreadable(reason)) => {
            loaded.warnings.push(format!("the certificates were not checked: {reason}"));
        }
        Err(LoadError::Invalid(reason)) => errors.push(reason),
    }
    if errors.is_empty() { Ok(loaded) } else { Err(ConfigError::Invalid(errors)) }
}

fn load_and_validate(arguments: &NodeArguments) -> Result<Loaded, ConfigError> {
    let path = arguments.config.clone().unwrap_or_else(|| PathBuf::from(CONFIG_FILE));
    let text = read_text(&path)?;
    let flags = arguments.keys().map_err(Failure)?;
    let environment = environment()?;
    let load = |fallbacks: &[(String, String)]| {
        let file = text.as_deref().map(|text| (path.as_path(), text));
        config::load(Sources {
            fallbacks,
            file,
            environment: &environment,
            flags: &flags,
            memory_bytes: krita_toolkit::memory::machine_bytes(),
            cores: crate::node::available_cores(),
            is_here: Some(is_here),
            may_be_virtual: krita_runtime::host::may_be_virtual(),
        })
    };
    let names_a_node =
        environment.iter().any(|(name, value)| name == "KRITA_NODE_ID" && !value.trim().is_empty())
            || flags.iter().any(|(key, _)| key == "node_id");
    let mut loaded = load(&[]);
    let mut unreadable = Vec::new();
    // The token file is only a fallback. If another source gives the token, the file is not read, so it need not be
    // readable.
    if !loaded.as_ref().is_ok_and(|loaded| loaded.config.token_digest.is_some()) {
        match read_text(&path.with_file_name(TOKEN_FILE)) {
            Ok(None) => {}
            Ok(Some(token)) => loaded = load(&[("token".to_owned(), token.trim().to_owned())]),
            Err(error) if loaded.is_ok() => return Err(error),
            Err(ConfigError::Unreadable(failure)) => unreadable.push(failure.0),
            Err(ConfigError::Invalid(problems)) => unreadable = problems,
        }
    }
    match loaded {
        Ok(loaded) => Ok(loaded),
        // The file is optional if the environment or the flags configure the node.
        Err(_) if text.is_none() && !names_a_node => Err(ConfigError::Unreadable(Failure::new(format!(
            "{} does not exist. Create it with `kritad init`, specify another file with --config, or start a local \
             cluster with `kritad demo`",
            path.display()
        )))),
        Err(errors) => Err(ConfigError::Invalid(errors.0.into_iter().chain(unreadable).collect())),
    }
}

/// Whether a host is this machine. The test is to bind its address, which succeeds only for a local address.
fn is_here(host: &str) -> bool {
    UdpSocket::bind((host, 0)).is_ok()
}

/// Reads a UTF-8 or UTF-16 file. Returns `None` if it does not exist.
fn read_text(path: &Path) -> Result<Option<String>, ConfigError> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(Failure::new(format!("cannot read {}: {error}", path.display())).into()),
    };
    let text = config::text_of(&bytes);
    text.map(Some).map_err(|reason| ConfigError::Invalid(vec![format!("{}:{reason}", path.display())]))
}

/// Reads a krita.yaml as a node does. Returns an empty text if it does not exist.
///
/// # Errors
/// It cannot be read.
pub(crate) fn config_text(path: &Path) -> Result<String, Failure> {
    Ok(read_text(path)?.unwrap_or_default())
}

/// The environment variables. A `KRITA_*` variable that is not UTF-8 is an error, so that it is not silently ignored.
fn environment() -> Result<Vec<(String, String)>, Failure> {
    let mut variables = Vec::new();
    for (name, value) in std::env::vars_os() {
        match (name.into_string(), value.into_string()) {
            (Ok(name), Ok(value)) => variables.push((name, value)),
            (Ok(name), Err(_)) if name.starts_with("KRITA_") => {
                return Err(Failure::new(format!("{name} must be valid UTF-8")));
            }
            (_, _) => {}
        }
    }
    Ok(variables)
}

/// Writes a file that must not exist yet.
pub(crate) fn write_new(path: &Path, text: &str, secrecy: Secrecy) -> Result<(), Failure> {
    save::create(path, text, secrecy)
        .map_err(|error| Failure::new(format!("cannot write {}: {error}", path.display())))
}

/// Creates a directory and its parents.
pub(crate) fn make_folder(path: &Path) -> Result<(), Failure> {
    fs::create_dir_all(path)
        .map_err(|error| Failure::new(format!("cannot create the directory {}: {error}", path.display())))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    /// A folder with a krita.yaml of these bytes.
    fn folder(name: &str, config: &[u8]) -> (PathBuf, NodeArguments) {
        let folder = std::env::temp_dir().join(format!("krita-files-{name}-{}", std::process::id()));
        fs::create_dir_all(&folder).unwrap();
        fs::write(folder.join(CONFIG_FILE), config).unwrap();
        let config = Some(folder.join(CONFIG_FILE));
        (folder, NodeArguments { config, ..NodeArguments::default() })
    }

    #[test]
    fn config_in_windows_encodings_is_read() {
        let text = "\u{feff}cluster_name: c\r\nnode_id: n\r\ndata_directory: d\r\ntoken: t\r\n";
        let wide: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [text.as_bytes(), &wide] {
            let (folder, arguments) = folder("windows", bytes);
            assert_eq!(load_config(&arguments).unwrap().config.node_id, "n");
            fs::remove_dir_all(folder).unwrap();
        }
        let (folder, arguments) = folder("old", b"cluster_name: M\xfcller\n");
        let error = load_config(&arguments).unwrap_err().0;
        assert!(
            error.contains("krita.yaml:1:16: the file is not UTF-8") && error.contains("Windows-1252"),
            "{error}"
        );
        fs::remove_dir_all(folder).unwrap();
    }

    #[test]
    fn token_file_is_read_only_if_no_other_source_gives_the_token() {
        let text = "cluster_name: c\nnode_id: n\ndata_directory: d\n";
        let digest = krita_node::auth::TokenDigest::of("t").to_hex();
        let with_digest = format!("{text}token_sha256: \"{digest}\"\n");
        let (folder, arguments) = folder("token", with_digest.as_bytes());
        // Make the file unreadable with a symbolic link that points to itself, because root can read a file with any
        // mode.
        symlink(TOKEN_FILE, folder.join(TOKEN_FILE)).unwrap();
        assert!(load_config(&arguments).unwrap().config.token_digest.is_some());
        fs::write(folder.join(CONFIG_FILE), text).unwrap();
        let error = load_config(&arguments).unwrap_err().0;
        assert!(error.contains("no token") && error.contains("admin.token: "), "{error}");
        fs::remove_file(folder.join(TOKEN_FILE)).unwrap();
        fs::write(folder.join(TOKEN_FILE), "t\r\n").unwrap();
        let expected = krita_node::auth::TokenDigest::of("t");
        assert_eq!(load_config(&arguments).unwrap().config.token_digest, Some(expected));
        fs::remove_dir_all(folder).unwrap();
    }
}
