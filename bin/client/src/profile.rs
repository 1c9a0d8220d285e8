//! Profiles: directories that `kritad init` or the demo created, which supply the default connection options.
//!
//! The client library finds and reads them. This module converts its errors to failures.
//!
//! `--profile` takes a directory, a name in `~/.config/krita/profiles`, or `demo`. The default is the current
//! directory, or the demo's directory in it.

use std::path::{Path, PathBuf};

use kritaclient::Profile;
use kritaclient::node_file::NodeFile;
use kritaclient::profile::{folder_of, token_file_in};

use crate::failure::{Failure, Result};

/// Reads the named profile, or the one in `here`.
///
/// # Errors
/// The profile does not exist, or one of its files is unreadable.
pub fn find(name: Option<&str>, here: &Path) -> Result<Profile> {
    let folder = match name {
        None => here.to_owned(),
        Some(name) => folder_of(name, here).map_err(Failure::Usage)?,
    };
    if let Some(path) = NodeFile::find(&folder) {
        NodeFile::read(&path).map_err(Failure::Refused)?;
    }
    Profile::of_folder(&folder).map_err(Failure::of_setup)
}

/// Returns the path of the token's file in the named profile, or else in `here`.
pub(crate) fn token_file(name: Option<&str>, here: &Path) -> Option<PathBuf> {
    match name {
        None => token_file_in(here),
        Some(name) => token_file_in(&folder_of(name, here).ok()?),
    }
}

/// Returns the path of the krita.yaml in the named profile, or else in `here`. Returns `None` if there is no such file.
///
/// # Errors
/// There is no such profile.
pub fn config(name: Option<&str>, here: &Path) -> Result<Option<PathBuf>> {
    let folder = match name {
        None => here.to_owned(),
        Some(name) => folder_of(name, here).map_err(Failure::Usage)?,
    };
    Ok(NodeFile::find(&folder))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    use kritaclient::node_file::NODE_FILE;
    use kritaclient::profile::DEMO_FOLDER;

    const NODE: &str =
        "cluster_name: \"c\"\nport: 9001\npeers:\n  - address: \"a:1\"\n  - address: \"b:2\"\n";

    #[test]
    fn directories_created_by_init_and_demo_load_as_profiles() {
        let here = std::env::temp_dir().join(format!("krita-cli-profile-{}", std::process::id()));
        let demo = here.join(DEMO_FOLDER);
        fs::create_dir_all(demo.join("node1")).unwrap();
        fs::create_dir_all(demo.join("certs")).unwrap();
        fs::write(demo.join("node1").join(NODE_FILE), NODE).unwrap();
        fs::write(demo.join("admin.token"), "demo\n").unwrap();
        fs::write(demo.join("certs/ca.crt"), "").unwrap();
        let here_text = here.display().to_string();
        for name in [None, Some("demo"), Some(here_text.as_str())] {
            let found = find(name, &here).unwrap();
            assert_eq!(found.nodes, ["a:1", "b:2"], "{name:?}");
            assert_eq!(found.cluster_name.as_deref(), Some("c"));
            assert_eq!(found.token.as_deref(), Some("demo"));
        }
        let alone = here.join("alone");
        fs::create_dir_all(alone.join("own-certs")).unwrap();
        fs::write(alone.join("own-certs/ca.crt"), "").unwrap();
        let text = "cluster_name: d\npeers: []\nport: 7\ntls_cert_path: own-certs\ninsecure: true\n";
        fs::write(alone.join(NODE_FILE), text).unwrap();
        let found = find(Some("alone"), &here).unwrap();
        assert_eq!((found.nodes, found.insecure), (vec!["127.0.0.1:7".to_owned()], true));
        assert_eq!(found.certificates, Some(alone.join("own-certs")));
        assert!(matches!(find(Some("nowhere"), &here), Err(Failure::Usage(_))));
        fs::write(alone.join(NODE_FILE), ":\n - {").unwrap();
        assert!(matches!(find(Some("alone"), &here), Err(Failure::Refused(_))));
        fs::write(alone.join(NODE_FILE), b"cluster_name: M\xfcller\n").unwrap();
        let Err(Failure::Refused(reason)) = find(Some("alone"), &here) else { panic!("it is refused") };
        assert!(reason.ends_with("krita.yaml: the file is not UTF-8: save it as UTF-8"), "{reason}");
        let wide = Vec::from_iter(format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes));
        fs::write(alone.join(NODE_FILE), wide).unwrap();
        assert_eq!(find(Some("alone"), &here).unwrap().nodes, ["127.0.0.1:7"]);
        fs::write(alone.join(NODE_FILE), format!("\u{feff}{text}").replace('\n', "\r\n")).unwrap();
        assert_eq!(find(Some("alone"), &here).unwrap().nodes, ["127.0.0.1:7"]);
        fs::remove_dir_all(&here).unwrap();
    }
}
