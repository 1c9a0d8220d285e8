//! Manages the keyring of encryption at rest, on core 0. [`krita_runtime::encryption`] encrypts the files.
//!
//! A start takes these steps, each durable before the next, so a crash never leaves a file without its key:
//!
//! 1. Check, without writing, that the keys open every file. Recovery would take an unreadable file for corruption.
//! 2. Store the keyring and its copy, if the master key or the data key is new.
//! 3. Mark the identity, after which neither an older release nor a node without a key opens the directory.
//! 4. Use the current data key for new files.
//!
//! `kritactl compact --erase` replaces the older files. A data key is destroyed once its last file is durably gone.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use krita_node_base::encryption::NodeEncryption;
use krita_node_base::failure::NodeFailure;
use krita_node_base::twin_files::{self, Twins};
use krita_node_meta::identity::{self, FormatMark, Identity, IdentityError};
use krita_proto::encryption_status::EncryptionStatus;
use krita_runtime::encryption::{
    Keyring, MasterKeys, PLAINTEXT, SealedKeyring, encrypted, parse_name, stored_path,
};
use krita_runtime::{OpenOptions, Runtime};

use crate::cluster::member_cache;

/// Bounds the attempts to open a file, and the size of the keyring.
const DATA_KEYS_MAX: usize = 64;
const KEYRING_BYTES_MAX: usize = 4096;
/// How often the remaining files are listed, while there are any.
const SURVEY_INTERVAL: Duration = Duration::from_secs(2);

/// Returns the runtime that a core must use. Of the small files, only the copy of the metadata has key prefixes.
pub(super) fn wrap(runtime: Runtime, shared: &NodeEncryption) -> Runtime {
    encrypted(runtime, shared.keyring(), &[member_cache::FILE])
}

/// Owns the keyring file of a locked data directory.
pub(super) struct KeyManager<'a> {
    /// The runtime without encryption, which shows the stored names.
    runtime: &'a Runtime,
    directory: &'a Path,
    shared: &'a NodeEncryption,
}

/// The log directories, and the data key of each of their files.
#[derive(Default)]
struct Listing {
    logs: Vec<PathBuf>,
    files: Vec<(PathBuf, u32)>,
}

impl<'a> KeyManager<'a> {
    pub(super) fn new(runtime: &'a Runtime, directory: &'a Path, shared: &'a NodeEncryption) -> Self {
        Self { runtime, directory, shared }
    }

    /// Loads or creates the identity and, with a master key, a keyring whose current key is at least `data_key`.
    pub(super) async fn open(
        &self,
        node_id: &str,
        logs: &[&Path],
        data_key: u32,
    ) -> Result<Identity, NodeFailure> {
        let Self { runtime, directory, shared } = *self;
        let invalid = |error: IdentityError| NodeFailure(error.to_string());
        let refused = |what: String| NodeFailure(format!("data directory {}: {what}", directory.display()));
        let failed = |error: io::Error| refused(format!("cannot set up encryption: {error}"));
        let found = identity::find_identity(runtime, directory, logs, node_id).await.map_err(invalid)?;
        let is_marked = found.as_ref().is_some_and(identity::is_encrypted);
        let Some(master) = shared.master_keys() else {
            if is_marked {
                let advice = "set encryption_key_file or encryption_key_command";
                return Err(refused(format!("it is encrypted, but there is no encryption key; {advice}")));
            }
            return identity::repair_or_create(runtime, directory, found, node_id).await.map_err(invalid);
        };

        let listing = self.list().await.map_err(failed)?;
        // Otherwise, a keyring is left from an interrupted start and has encrypted nothing.
        let is_encrypted = is_marked || listing.files.iter().any(|(_, number)| *number != PLAINTEXT);
        let (stored, mut keyring) = if is_encrypted {
            let (stored, keyring) = self.unlock(master, &listing).await.map_err(refused)?;
            (Some(stored), keyring)
        } else {
            (None, Keyring::default())
        };
        let rotates = data_key > keyring.current();
        if rotates {
            if keyring.numbers().count() >= DATA_KEYS_MAX {
                let advice = "lower encryption_data_key again, and run `kritactl compact --erase` first";
                return Err(refused(format!(
                    "cannot use more than {DATA_KEYS_MAX} data keys at once; {advice}"
                )));
            }
            keyring.rotate(data_key, || runtime.random_u64());
        }

        let identity =
            identity::repair_or_create(runtime, directory, found, node_id).await.map_err(invalid)?;
        // After a kill, what was read above may not be durable yet.
        runtime.sync_directory(directory).await.map_err(failed)?;
        if let Some(stored) = stored {
            // Repair it even before a rotation, which must not overwrite the only intact copy.
            let sealed = stored.repair(runtime).await.map_err(failed)?;
            if rotates || !sealed.is_current(master) {
                self.store(&keyring, master).await.map_err(failed)?;
            }
        } else {
            self.store(&keyring, master).await.map_err(failed)?;
        }
        let marked =
            identity::exclude_older_releases(runtime, directory, &identity, FormatMark::Encrypted).await;
        marked.map_err(invalid)?;
        self.convert_other_files(&keyring, &listing).await.map_err(failed)?;
        self.survey(keyring.current(), &mut BTreeMap::new()).await.map_err(failed)?;
        tracing::info!(number = keyring.current(), "encrypting new files with this data key");
        shared.set_keyring(keyring);
        Ok(identity)
    }

    /// Reports the remaining bytes and destroys unused data keys, until every file has the current key.
    pub(super) async fn retire_old_keys(&self) {
        let Some(master) = self.shared.master_keys() else { return };
        let mut keyring = self.shared.keyring();
        let mut lengths = BTreeMap::new();
        let mut previous = None;
        let mut has_warned = false;
        loop {
            self.runtime.sleep(SURVEY_INTERVAL).await;
            let step = async {
                let used = self.survey(keyring.current(), &mut lengths).await?;
                // One listing can miss the files of a corrupt log while they move to another directory.
                if previous.replace(used.clone()).as_ref() != Some(&used) {
                    return io::Result::Ok(false);
                }
                self.destroy_unused(&mut keyring, master, &used).await?;
                Ok(used.is_empty())
            };
            match step.await {
                Ok(true) => return,
                Err(error) if !has_warned => {
                    has_warned = true;
                    tracing::warn!(%error, "cannot check for unused data keys; retrying");
                }
                Ok(false) | Err(_) => {}
            }
        }
    }

    /// Reads the keyring, and checks that it has the key of every file that the node will open. Writes nothing.
    async fn unlock(
        &self,
        master: &MasterKeys,
        listing: &Listing,
    ) -> Result<(Twins<SealedKeyring>, Keyring), String> {
        const ADVICE: &str = "restore the file `keyring`, or replace the node with an empty one";
        let decode = |path: &Path, content: io::Result<&[u8]>| match content {
            Ok(content) => SealedKeyring::decode(content)
                .ok_or_else(|| format!("{} is corrupt; {ADVICE}", path.display())),
            Err(error) => Err(format!("cannot read {}: {error}", path.display())),
        };
        let path = self.directory.join(Keyring::FILE);
        let stored = twin_files::read(self.runtime, &path, KEYRING_BYTES_MAX, decode).await?;
        let stored =
            stored.ok_or_else(|| format!("it is encrypted, but its data keys are missing; {ADVICE}"))?;
        let keyring = stored.value.open(master).ok_or(
            "wrong encryption key; supply the key with which the node last ran. To rotate it, put the new key on the \
             first line and the previous key on the second",
        )?;
        for (path, number) in &listing.files {
            let is_set_aside = path.parent().and_then(Path::extension).is_some();
            if *number != PLAINTEXT && !is_set_aside && !keyring.numbers().any(|known| known == *number) {
                return Err(format!("the data key of {} is missing; {ADVICE}", path.display()));
            }
        }
        Ok((stored, keyring))
    }

    async fn store(&self, keyring: &Keyring, master: &MasterKeys) -> io::Result<()> {
        let path = self.directory.join(Keyring::FILE);
        twin_files::replace(self.runtime, &path, &keyring.seal(self.runtime, master)).await
    }

    /// Gives the current key to the files that compaction does not replace.
    async fn convert_other_files(&self, keyring: &Keyring, listing: &Listing) -> io::Result<()> {
        for (path, number) in listing.files.iter().filter(|(_, number)| *number != keyring.current()) {
            // It holds only zeros, which are the same under every key.
            let ballast = path.with_file_name(krita_engine::BALLAST);
            if *path == stored_path(&ballast, *number) {
                self.runtime.rename(path, &stored_path(&ballast, keyring.current())).await?;
            }
        }
        let path = self.directory.join(member_cache::FILE);
        // A crash may have left the temporary file of a replacement.
        let _usually_absent = self.runtime.remove_file(&path.with_extension("new")).await;
        // The node starts without this file if it is unreadable, and then writes it again.
        let stored = self.runtime.read_small_file(&path, 2 * krita_node_meta::META_BYTES_MAX).await;
        match stored.ok().and_then(|stored| keyring.open_file(&stored)) {
            Some((number, content)) if number != keyring.current() => {
                self.runtime.replace_small_file(&path, &keyring.seal_file(self.runtime, &content)).await
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Publishes the size of the files without the current key, and returns their keys. `lengths` is a cache.
    async fn survey(&self, current: u32, lengths: &mut BTreeMap<PathBuf, u64>) -> io::Result<BTreeSet<u32>> {
        let mut status = EncryptionStatus { data_key: current.into(), ..EncryptionStatus::default() };
        let mut used = BTreeSet::new();
        for (path, number) in self.list().await?.files.into_iter().filter(|(_, number)| *number != current) {
            if !lengths.contains_key(&path)
                && let Ok(file) = self.runtime.open(&path, OpenOptions::default()).await
                && let Ok(length) = file.length().await
            {
                lengths.insert(path.clone(), length);
            }
            // A total of 0 must mean that no file remains, not even an empty or unreadable one.
            let length = lengths.get(&path).map_or(1, |length| u64::max(*length, 1));
            let total =
                if number == PLAINTEXT { &mut status.plaintext_bytes } else { &mut status.old_key_bytes };
            *total += length;
            used.insert(number);
        }
        self.shared.set_status(status);
        Ok(used)
    }

    async fn destroy_unused(
        &self,
        keyring: &mut Keyring,
        master: &MasterKeys,
        used: &BTreeSet<u32>,
    ) -> io::Result<()> {
        let mut kept = keyring.clone();
        kept.retain(|number| used.contains(&number));
        if kept.numbers().eq(keyring.numbers()) {
            return Ok(());
        }
        // A power cut must not bring back a file whose key is gone.
        for log in self.list().await?.logs {
            self.runtime.sync_directory(&log).await?;
        }
        self.store(&kept, master).await?;
        tracing::info!(remaining = kept.numbers().count(), "destroyed the data keys that no file uses");
        *keyring = kept;
        Ok(())
    }

    async fn list(&self) -> io::Result<Listing> {
        let mut listing = Listing::default();
        for name in self.runtime.list_directory(self.directory).await? {
            if !name.to_str().is_some_and(is_log_directory) {
                continue;
            }
            let log = self.directory.join(name);
            for name in self.runtime.list_directory(&log).await? {
                listing.files.push((log.join(&name), parse_name(&name.to_string_lossy()).1));
            }
            listing.logs.push(log);
        }
        Ok(listing)
    }
}

/// Whether a name is like `log-000` or `log-000.damaged-1`.
fn is_log_directory(name: &str) -> bool {
    name.strip_prefix("log-")
        .is_some_and(|rest| rest.split(".damaged-").all(|part| part.parse::<u32>().is_ok()))
}

#[cfg(test)]
mod tests;
