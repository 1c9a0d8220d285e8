//! The grant with which `init` and `demo` allow a node to form one cluster.
//!
//! An empty data directory is either new or has lost its volume, so the difference must be recorded elsewhere: in the
//! directory `first-start`, next to krita.yaml. `init` writes the file `granted` into it, and the node adds `used`
//! before it first serves. These are two files, so that a second copy of the output of `init` renews nothing.
//!
//! Nodes may share a grant, because none of them serves before all of them have stored the cluster record.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use krita_node::FormationGrant;
use krita_toolkit::save::flush_folder;
use rustix::fs::{Access, access};

use crate::Failure;

pub(crate) const GRANT_FOLDER: &str = "first-start";
const GRANTED_FILE: &str = "granted";
const USED_FILE: &str = "used";

const EXPLANATION: &str =
    "Unless the file `used` is next to this one, a node without data may form a new cluster.\n";

/// Durably allows the node that is configured in `folder` to form a cluster, even if it has used an earlier grant.
pub(crate) fn issue(folder: &Path) -> Result<(), Failure> {
    let grant = folder.join(GRANT_FOLDER);
    let write = || {
        fs::create_dir_all(&grant)?;
        fs::write(grant.join(GRANTED_FILE), EXPLANATION)?;
        if grant.join(USED_FILE).exists() {
            fs::remove_file(grant.join(USED_FILE))?;
        }
        flush_folder(&grant.join(GRANTED_FILE))?;
        flush_folder(&grant)
    };
    write().map_err(|error| Failure::new(format!("cannot write {}: {error}", grant.display())))
}

/// Returns the node's grant, if it is unused and the node can record its use. A krita.yaml that was written by hand may
/// be elsewhere than the output of `init`, so the second place for the grant is next to the directory of certificates.
pub(crate) fn find(config_file: &Path, certificates: Option<&Path>) -> Option<Arc<dyn FormationGrant>> {
    let mut places =
        std::iter::once(config_file).chain(certificates).map(|it| it.with_file_name(GRANT_FOLDER));
    let grant = places.find(|place| place.join(GRANTED_FILE).exists())?;
    let used = grant.join(USED_FILE);
    if !matches!(used.try_exists(), Ok(false)) {
        // The previous process may have been killed before its own flush.
        let _read_only = flush_folder(&used);
        return None;
    }
    if let Err(error) = access(&grant, Access::WRITE_OK) {
        tracing::warn!(
            directory = %grant.display(),
            %error,
            "ignoring the grant to form a cluster, because its use cannot be recorded: make the directory writable, \
             or delete it"
        );
        return None;
    }
    Some(Arc::new(GrantFile { used }))
}

#[derive(Debug)]
struct GrantFile {
    used: PathBuf,
}

impl FormationGrant for GrantFile {
    fn use_up(&self) -> io::Result<()> {
        File::create(&self.used)
            .and_then(|file| file.sync_all())
            .and_then(|()| flush_folder(&self.used))
            .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", self.used.display())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grant_is_found_until_it_is_used() {
        let folder = std::env::temp_dir().join(format!("krita-grant-{}", std::process::id()));
        let (config, elsewhere) = (folder.join("krita.yaml"), folder.join("node1/krita.yaml"));
        let certificates = folder.join("certs");
        assert!(find(&config, Some(&certificates)).is_none());
        issue(&folder).unwrap();
        assert!(find(&config, None).is_some() && find(&elsewhere, None).is_none());
        find(&elsewhere, Some(&certificates)).unwrap().use_up().unwrap();
        assert!(find(&config, None).is_none());

        // The output of `init` is copied here again.
        fs::write(folder.join(GRANT_FOLDER).join(GRANTED_FILE), EXPLANATION).unwrap();
        assert!(find(&config, None).is_none());

        // A node's own grant hides the one next to its certificates.
        issue(&folder).unwrap();
        issue(&folder.join("node1")).unwrap();
        find(&elsewhere, Some(&certificates)).unwrap().use_up().unwrap();
        assert!(find(&elsewhere, Some(&certificates)).is_none() && find(&config, None).is_some());
        fs::remove_dir_all(folder).unwrap();
    }
}
