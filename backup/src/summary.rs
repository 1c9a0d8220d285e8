//! What the operations report about a backup or a timeline.

use crate::archive::point::Window;
use crate::manifest::Manifest;
use crate::storage::{Error, Folder};

/// One backup.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Summary {
    /// Its name in its location.
    pub name: String,
    /// Its path or URL.
    pub path: String,
    /// The cluster from which it was taken.
    pub cluster_name: String,
    /// The time of its snapshot, as in RFC 3339; empty while it is unfinished.
    pub taken_at: String,
    /// The number of keys that it restores.
    pub keys: u64,
    /// The size of its own files.
    pub bytes: u64,
    /// The earlier backups on which it depends, oldest first.
    pub needs: Vec<String>,
    /// Whether it has roles, tokens and settings.
    pub has_metadata: bool,
    /// Whether a restore needs a private key.
    pub is_encrypted: bool,
}

impl Summary {
    pub(super) fn of(backup: &Folder, manifest: &Manifest) -> Self {
        Self {
            name: backup.name(),
            path: backup.to_string(),
            cluster_name: manifest.cluster_name.clone(),
            taken_at: manifest.taken_at.clone(),
            keys: manifest.keys,
            bytes: manifest.own_files().map(|file| file.bytes).sum(),
            needs: manifest.builds_on().into_iter().map(str::to_owned).collect(),
            has_metadata: manifest.has_metadata(),
            is_encrypted: manifest.is_encrypted(),
        }
    }
}

/// An item of [`list`](crate::list).
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Listed {
    /// A backup whose manifest is intact, and whose files exist. Only [`verify`](crate::verify) checks their contents.
    Complete(Summary),
    /// A backup that is running, or was interrupted.
    Unfinished(Summary),
    /// The name of a backup whose manifest cannot be read, or that lacks a file.
    Unreadable(String, Error),
    /// The times that a timeline can restore.
    Window(Window),
    /// The names of the newest timeline and of its cluster, if that timeline has no base backup yet.
    Starting(String, String),
    /// The name of a timeline that cannot be read.
    UnreadableTimeline(String, Error),
}
