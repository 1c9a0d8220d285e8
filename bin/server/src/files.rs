//! What a node finds on disk before it starts: its configuration, certificates and token.

use std::fs;
use std::io;
use std::net::UdpSocket;
use std::path::{Path, PathBuf};

use krita_cli::save;
pub(crate) use krita_cli::save::Secrecy;
use krita_net::tls::Defect;
use krita_node::config::{self, Loaded, Sources};

use crate::Failure;
use crate::arguments::NodeArguments;
use crate::certificates::{self, LoadError, VerifiedSet};
use crate::say::say;

/// The configuration file where none is named.
pub const CONFIG_FILE: &str = "krita.yaml";

/// The admin token's file, beside the configuration.
pub const TOKEN_FILE: &str = "admin.token";

/// Removes what a node has written to its data directory, for ever; anything else stays. Its identity goes first:
/// should the rest not, nobody starts with it.
///
/// # Errors
/// What cannot be removed.
pub(crate) fn erase_data(directory: &Path) -> Result<(), Failure> {
    let failed =
        |path: &Path, error: &io::Error| Failure::new(format!("cannot erase {}: {error}", path.display()));
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).map_err(|error| failed(directory, &error))? {
        let path = entry.map_err(|error| failed(directory, &error))?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if let Some(order) = order_of_erasing(&name) {
            found.push((order, path));
        }
    }
    found.sort();
    for (_, path) in found {
        let is_folder = path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir());
        let removed = if is_folder { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
        removed.map_err(|error| failed(&path, &error))?;
    }
    Ok(())
}

/// When a node's own file or folder goes; `None`: it is none.
fn order_of_erasing(name: &str) -> Option<u8> {
    let bare = name.strip_suffix(".new").unwrap_or(name);
    let bare = bare.strip_suffix(".copy").unwrap_or(bare);
    let is_numbered = |prefix: &str| {
        bare.strip_prefix(prefix).is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit()))
    };
    match bare {
        "identity" => Some(0),
        "cluster" | "ownership" | "meta.created" | "founded-ms" | "members" | "promised-ms" | "removed" => {
            Some(1)
        }
        "lock" => Some(2),
        _ => (is_numbered("log-") || is_numbered("peer-logs-")).then_some(1),
    }
}

/// Why there is no configuration.
enum Refused {
    /// A file is not there, or cannot be read.
    Unreadable(Failure),
    /// What is wrong with it, each with its place and what to do.
    Wrong(Vec<String>),
}

impl From<Failure> for Refused {
    fn from(failure: Failure) -> Self {
        Self::Unreadable(failure)
    }
}

impl From<Refused> for Failure {
    fn from(refused: Refused) -> Self {
        match refused {
            Refused::Unreadable(failure) => failure,
            Refused::Wrong(mistakes) => Self::new(format!("invalid configuration:\n{}", mistakes.join("\n"))),
        }
    }
}

/// Loads the configuration from the file, the environment and the flags.
///
/// # Errors
/// What is wrong and what to do, one line each.
pub fn load_config(arguments: &NodeArguments) -> Result<Loaded, Failure> {
    judged(arguments).map_err(Failure::from)
}

/// Prints everything that is wrong with the configuration and its certificates.
///
/// # Errors
/// The configuration is invalid, or clients or peers would reject the certificates.
pub(crate) fn check(arguments: &NodeArguments) -> Result<(), Failure> {
    match judged(arguments).and_then(check_certificates) {
        Ok(loaded) => {
            say("the configuration is valid");
            loaded.warnings.iter().for_each(|warning| say(format_args!("warning: {warning}")));
            Ok(())
        }
        Err(Refused::Unreadable(failure)) => Err(failure),
        Err(Refused::Wrong(mistakes)) => {
            mistakes.iter().for_each(say);
            Err(Failure::new("invalid configuration"))
        }
    }
}

fn check_certificates(mut loaded: Loaded) -> Result<Loaded, Refused> {
    let mut errors = Vec::new();
    match VerifiedSet::load(&loaded.config, certificates::now()) {
        Ok(set) => {
            for (defect, message) in set.iter().flat_map(VerifiedSet::defects) {
                let is_harmless = *defect == Defect::NoClientAuth && !certificates::has_peers(&loaded.config);
                if is_harmless { &mut loaded.warnings } else { &mut errors }.push(message);
            }
            loaded.warnings.extend(set.iter().flat_map(VerifiedSet::warnings));
        }
        // The file may be meant for another machine, or the key for another user.
        Err(LoadError::Unreadable(reason)) => {
            loaded.warnings.push(format!("the certificates were not checked: {reason}"));
        }
        Err(LoadError::Invalid(reason)) => errors.push(reason),
    }
    if errors.is_empty() { Ok(loaded) } else { Err(Refused::Wrong(errors)) }
}

fn judged(arguments: &NodeArguments) -> Result<Loaded, Refused> {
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
            memory_bytes: crate::memory::machine_bytes(),
            cores: crate::node::available_cores(),
            is_here: Some(is_here),
        })
    };
    let names_a_node =
        environment.iter().any(|(name, value)| name == "KRITA_NODE_ID" && !value.trim().is_empty())
            || flags.iter().any(|(key, _)| key == "node_id");
    let mut loaded = load(&[]);
    let mut unreadable = Vec::new();
    // The token that lies beside the file counts only where nothing else names one; else nobody asks whether it can be
    // read.
    if !loaded.as_ref().is_ok_and(|loaded| loaded.config.token_digest.is_some()) {
        match read_text(&path.with_file_name(TOKEN_FILE)) {
            Ok(None) => {}
            Ok(Some(token)) => loaded = load(&[("token".to_owned(), token.trim().to_owned())]),
            Err(refused) if loaded.is_ok() => return Err(refused),
            Err(Refused::Unreadable(failure)) => unreadable.push(failure.0),
            Err(Refused::Wrong(mistakes)) => unreadable = mistakes,
        }
    }
    match loaded {
        Ok(loaded) => Ok(loaded),
        // Where the environment and the flags say everything, no file is needed.
        Err(_) if text.is_none() && !names_a_node => Err(Refused::Unreadable(Failure::new(format!(
            "{} does not exist. Create it with `kritad init`, specify another file with --config, or start a local \
             cluster with `kritad demo`",
            path.display()
        )))),
        Err(errors) => Err(Refused::Wrong(errors.0.into_iter().chain(unreadable).collect())),
    }
}

/// Whether a host is this machine: nothing else can be bound here.
fn is_here(host: &str) -> bool {
    UdpSocket::bind((host, 0)).is_ok()
}

/// The text of a file, however it was saved; `None` if it is not there.
fn read_text(path: &Path) -> Result<Option<String>, Refused> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(Failure::new(format!("cannot read {}: {error}", path.display())).into()),
    };
    let text = config::text_of(&bytes);
    text.map(Some).map_err(|reason| Refused::Wrong(vec![format!("{}:{reason}", path.display())]))
}

/// The text of a krita.yaml, as a node reads it; empty if it is not there.
///
/// # Errors
/// It cannot be read.
pub(crate) fn config_text(path: &Path) -> Result<String, Failure> {
    Ok(read_text(path)?.unwrap_or_default())
}

/// The variables of this process. One of ours that is no text would otherwise be as if it were not set.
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

/// Writes a file that must not exist yet; `secret` ones only their owner can read.
pub(crate) fn write_new(path: &Path, text: &str, secrecy: Secrecy) -> Result<(), Failure> {
    save::create(path, text, secrecy)
        .map_err(|error| Failure::new(format!("cannot write {}: {error}", path.display())))
}

/// Makes a folder and its parents.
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
    fn a_configuration_is_read_as_editors_of_windows_save_it() {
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
    fn a_token_file_matters_only_where_nothing_else_names_a_token() {
        let text = "cluster_name: c\nnode_id: n\ndata_directory: d\n";
        let digest = krita_node::auth::TokenDigest::of("t").to_hex();
        let with_digest = format!("{text}token_sha256: \"{digest}\"\n");
        let (folder, arguments) = folder("token", with_digest.as_bytes());
        // Root reads whatever its mode; nobody reads a file that leads to itself.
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
