//! Follows the end of a timeline, at a cost that depends on what is new and not on the age of the archive.

use std::time::Duration;

use super::Archive;
use super::chunk::names_in;
use super::recovery::Recovery;
use super::timeline::{self, FOLDER};
use crate::metadata::Metadata;
use crate::storage::{Error, Folder, StoredFile};

/// One poll in this many also looks for a newer timeline.
const POLLS_PER_SEARCH: u32 = 6;

pub(crate) struct Tail {
    location: Folder,
    recovery: Recovery,
    /// The newest timeline that had a window when the archive was opened. It may be that of another cluster.
    newest: String,
    polls: u32,
    is_superseded: bool,
    metadata: Option<(StoredFile, Metadata)>,
}

impl Tail {
    /// The pause between polls. Each takes two requests.
    pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(500);

    /// Starts at the latest state of a cluster; `None` if the archive has no window of it.
    pub(crate) fn new(location: &Folder, archive: Archive, cluster_id: &str) -> Result<Option<Self>, Error> {
        let newest = archive.windows().pop().map(|window| window.timeline).unwrap_or_default();
        let Some(mut recovery) = archive.of_cluster(cluster_id).latest()? else { return Ok(None) };
        // The archive has listed the metadata before the end, so it may lack the last copy.
        recovery.extend()?;
        Ok(Some(Self {
            location: location.clone(),
            recovery,
            newest,
            polls: 0,
            is_superseded: false,
            metadata: None,
        }))
    }

    /// The state at the last poll. Its base may have been pruned since the archive was opened.
    pub(crate) fn recovery(&self) -> &Recovery {
        &self.recovery
    }

    /// Whether the archive must be opened again, because it has a newer window or has lost this timeline.
    pub(crate) fn is_superseded(&self) -> bool {
        self.is_superseded
    }

    /// Returns whether the timeline has grown, or is superseded.
    pub(crate) fn poll(&mut self) -> Result<bool, Error> {
        self.polls = (self.polls + 1) % POLLS_PER_SEARCH;
        if self.polls == 0 {
            let names = timeline::names(&self.location)?;
            self.is_superseded |= names.iter().all(|(_, name)| *name != self.recovery.timeline_name());
            for (_, name) in names.iter().filter(|(_, name)| *name > self.newest) {
                let files = names_in(&self.location.child(FOLDER).child(name))?;
                self.is_superseded |= files.iter().any(|file| timeline::is_base(file));
            }
        }
        Ok(self.is_superseded || self.recovery.extend()?)
    }

    /// Like [`Recovery::metadata`], but downloads each copy only once.
    pub(crate) fn metadata(&mut self) -> Result<Option<Metadata>, Error> {
        let file = self.recovery.metadata_file()?;
        if file != self.metadata.as_ref().map(|(file, _)| file) {
            self.metadata = file.cloned().zip(self.recovery.metadata()?);
        }
        Ok(self.metadata.as_ref().map(|(_, metadata)| metadata.clone()))
    }
}
