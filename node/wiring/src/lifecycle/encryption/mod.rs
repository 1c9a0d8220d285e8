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
//!
//! While the node runs, the program offers it the keys that the next start would get. A new master key replaces the one
//! in use only if it comes with that one, and if its source has returned it twice. An overwritten key file thus changes
//! nothing on disk, and is reported while the operator can still restore it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use krita_node_cluster::member_cache;
use krita_node_failure::NodeFailure;
use krita_node_metadata::identity::{self, FormatMark, Identity, IdentityError};
use krita_node_metadata::twin_files::{self, Twins};
use krita_node_security::audit::{AuditEvent, AuditLog, AuditRecord};
use krita_node_security::cursor_key::CursorKey;
use krita_node_security::encryption::{NodeEncryption, SecondRead, SuppliedKeys};
use krita_proto::encryption_status::{EncryptionStatus, KeyStatus};
use krita_runtime::encryption::{
    Keyring, MasterKeys, PLAINTEXT, SealedKeyring, encrypted, parse_name, stored_path,
};
use krita_runtime::{OpenOptions, Runtime};

/// Bounds the attempts to open a file, and the size of the keyring.
const DATA_KEYS_MAX: usize = 64;
const KEYRING_BYTES_MAX: usize = 4096;
/// How often offers are taken, and the remaining files are listed while there are any.
const INTERVAL: Duration = Duration::from_millis(500);
const ROUNDS_PER_SURVEY: u64 = 4;

/// The file with a line for each key: its fingerprint, and when the node first used it.
const DATES_FILE: &str = "key-dates";

/// The reason why a set of master keys does not open a keyring.
pub const WRONG_KEY: &str = "wrong encryption key; supply the key with which the node last ran. To rotate it, put the \
                             new key on the first line and the previous key on the second";

const KEYRING_ADVICE: &str = "restore the file `keyring`, or replace the node with an empty one";

/// The small files that are encrypted. The copy of the metadata has key prefixes, and a cursor can hold any key.
const SECRET_FILES: &[&str] = &[member_cache::FILE, CursorKey::FILE];

/// Returns the runtime that a core must use.
pub(super) fn wrap(runtime: Runtime, shared: &NodeEncryption) -> Runtime {
    encrypted(runtime, shared.keyring(), SECRET_FILES)
}

/// Owns the keyring file of a locked data directory.
pub(super) struct KeyManager<'a> {
    /// The runtime without encryption, which shows the stored names.
    runtime: &'a Runtime,
    directory: &'a Path,
    shared: &'a NodeEncryption,
}

/// The master key in use, and the offer that must still be acted on.
#[derive(Debug)]
pub(super) struct MasterState {
    key: MasterKeys,
    pending: Option<Result<SuppliedKeys, String>>,
}

/// The search for data keys that no file uses.
#[derive(Default)]
struct Retirement {
    lengths: BTreeMap<PathBuf, u64>,
    /// The keys of the previous listing.
    used: Option<BTreeSet<u32>>,
    has_warned: bool,
    is_complete: bool,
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
    ) -> Result<(Identity, Option<MasterState>), NodeFailure> {
        let Self { runtime, directory, shared } = *self;
        let invalid = |error: IdentityError| NodeFailure(error.to_string());
        let refused = |what: String| NodeFailure(format!("data directory {}: {what}", directory.display()));
        let failed = |error: io::Error| refused(format!("cannot set up encryption: {error}"));
        let found = identity::find_identity(runtime, directory, logs, node_id).await.map_err(invalid)?;
        let is_marked = found.as_ref().is_some_and(identity::is_encrypted);
        let Some(supplied) = shared.take_offer().transpose().map_err(refused)? else {
            if is_marked {
                let advice = "set encryption_key_file or encryption_key_command";
                return Err(refused(format!("it is encrypted, but there is no encryption key; {advice}")));
            }
            let identity = identity::repair_or_create(runtime, directory, found, node_id).await;
            return Ok((identity.map_err(invalid)?, None));
        };

        let listing = self.list().await.map_err(failed)?;
        // Otherwise, a keyring is left from an interrupted start and has encrypted nothing.
        let is_encrypted = is_marked || listing.files.iter().any(|(_, number)| *number != PLAINTEXT);
        let (stored, keyring, master) = if is_encrypted {
            let (stored, keyring) = self.unlock(&supplied.keys, &listing).await.map_err(refused)?;
            let in_use = supplied.keys.each().find(|key| stored.value.is_current(key));
            (Some(stored), keyring, in_use.expect("one of the keys has opened the keyring"))
        } else if let SecondRead::Failed(reason) = supplied.second_read {
            return Err(refused(reason));
        } else {
            (None, Keyring::default(), supplied.keys.current())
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
        let is_stored = match stored {
            // Repair it even before a rotation, which must not overwrite the only intact copy.
            Some(stored) => stored.repair(runtime).await.map(|_| !rotates).map_err(failed)?,
            None => false,
        };
        if !is_stored {
            self.store(&keyring, &master).await.map_err(failed)?;
        }
        let marked =
            identity::exclude_older_releases(runtime, directory, &identity, FormatMark::Encrypted).await;
        marked.map_err(invalid)?;
        self.convert_other_files(&keyring, &listing).await.map_err(failed)?;
        self.survey(keyring.current(), &mut BTreeMap::new()).await.map_err(failed)?;
        tracing::info!(number = keyring.current(), "encrypting new files with this data key");
        shared.set_keyring(keyring);
        Ok((identity, Some(MasterState { key: master, pending: Some(Ok(supplied)) })))
    }

    /// Follows the offered master keys, and destroys unused data keys. One task does both, because both write the
    /// keyring. The caller has already acted on the first offer.
    pub(super) async fn run(&self, mut master: MasterState, audit: &AuditLog) {
        let mut retirement = Retirement::default();
        for round in 1..u64::MAX {
            self.runtime.sleep(INTERVAL).await;
            self.follow_offer(&mut master, audit).await;
            if !retirement.is_complete && round.is_multiple_of(ROUNDS_PER_SURVEY) {
                self.retire_old_keys(&mut retirement, &master.key).await;
            }
        }
    }

    /// Acts on the latest offer, and publishes whether the next start would open the keyring.
    pub(super) async fn follow_offer(&self, master: &mut MasterState, audit: &AuditLog) {
        let Some(offer) = self.shared.take_offer().or(master.pending.take()) else { return };
        let mut problem = None;
        match offer.clone().and_then(|supplied| next_key(&master.key, supplied)) {
            Err(reason) => problem = Some(reason),
            Ok(next) => match self.rewrap(&next).await {
                Ok(()) if next == master.key => {}
                Ok(()) => {
                    let (from, to) = (master.key.fingerprint(), next.fingerprint());
                    tracing::info!(from, to, "encrypted the data keys with a new master key");
                    let event = AuditEvent::new("master key", format!("from {from} to {to}"));
                    audit.take(AuditRecord::internal(self.runtime.wall_clock(), "node", event));
                    master.key = next;
                }
                Err(error) => {
                    problem = Some(format!("cannot write the file `keyring`: {error}"));
                    master.pending = Some(offer);
                }
            },
        }
        if let Some(reason) = problem.as_ref().filter(|_| problem != self.shared.keys().problem) {
            tracing::error!(reason, "do not stop this node: its master key might not open its data again");
        }
        self.publish_keys(&master.key).await;
        self.shared.update_keys(|report| report.problem = problem);
    }

    /// Makes both files of the keyring open with this key. After a failed write, each may need another.
    async fn rewrap(&self, master: &MasterKeys) -> io::Result<()> {
        match self.read_keyring().await {
            Ok(stored) if stored.value.is_current(master) => stored.repair(self.runtime).await.map(drop),
            Ok(_) | Err(_) => self.store(&self.shared.keyring(), master).await,
        }
    }

    /// Publishes the fingerprints and the dates of the keys. A key without a stored date gets the current time.
    async fn publish_keys(&self, master: &MasterKeys) {
        let path = self.directory.join(DATES_FILE);
        let stored = self.runtime.read_small_file(&path, KEYRING_BYTES_MAX).await.unwrap_or_default();
        let stored = String::from_utf8_lossy(&stored);
        let data_keys = self.shared.keyring().fingerprints().into_iter();
        let named = data_keys.map(|(number, fingerprint)| (format!("data key {number}"), fingerprint));
        let keys = std::iter::once(("master key".to_owned(), master.fingerprint())).chain(named);
        let keys = Vec::from_iter(keys.map(|(name, fingerprint)| {
            let date = stored.lines().find_map(|line| line.strip_prefix(&fingerprint)?.trim().parse().ok());
            KeyStatus { name, fingerprint, since_ms: date.unwrap_or(self.runtime.wall_clock().0) }
        }));
        let text =
            String::from_iter(keys.iter().map(|key| format!("{} {}\n", key.fingerprint, key.since_ms)));
        if text != stored
            && let Err(error) = self.runtime.replace_small_file(&path, text.as_bytes()).await
        {
            tracing::warn!(%error, "cannot save the dates of the encryption keys");
        }
        self.shared.update_keys(|report| report.keys = keys);
    }

    /// Reports the remaining bytes, and destroys the data keys that two listings in a row have found unused.
    async fn retire_old_keys(&self, retirement: &mut Retirement, master: &MasterKeys) {
        let step = async {
            let used = self.survey(self.shared.keyring().current(), &mut retirement.lengths).await?;
            // One listing can miss the files of a corrupt log while they move to another directory.
            if retirement.used.replace(used.clone()).as_ref() == Some(&used) {
                self.destroy_unused(master, &used).await?;
                retirement.is_complete = used.is_empty();
            }
            io::Result::Ok(())
        };
        if let Err(error) = step.await
            && !std::mem::replace(&mut retirement.has_warned, true)
        {
            tracing::warn!(%error, "cannot check for unused data keys; retrying");
        }
    }

    async fn read_keyring(&self) -> Result<Twins<SealedKeyring>, String> {
        let decode = |path: &Path, content: io::Result<&[u8]>| match content {
            Ok(content) => SealedKeyring::decode(content)
                .ok_or_else(|| format!("{} is corrupt; {KEYRING_ADVICE}", path.display())),
            Err(error) => Err(format!("cannot read {}: {error}", path.display())),
        };
        let path = self.directory.join(Keyring::FILE);
        let stored = twin_files::read(self.runtime, &path, KEYRING_BYTES_MAX, decode).await?;
        stored.ok_or_else(|| format!("it is encrypted, but its data keys are missing; {KEYRING_ADVICE}"))
    }

    /// Reads the keyring, and checks that it has the key of every file that the node will open. Writes nothing.
    async fn unlock(
        &self,
        master: &MasterKeys,
        listing: &Listing,
    ) -> Result<(Twins<SealedKeyring>, Keyring), String> {
        let stored = self.read_keyring().await?;
        let keyring = stored.value.open(master).ok_or(WRONG_KEY)?;
        for (path, number) in &listing.files {
            let is_set_aside = path.parent().and_then(Path::extension).is_some();
            if *number != PLAINTEXT && !is_set_aside && !keyring.numbers().any(|known| known == *number) {
                return Err(format!("the data key of {} is missing; {KEYRING_ADVICE}", path.display()));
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
        for path in SECRET_FILES.iter().map(|name| self.directory.join(name)) {
            // A crash may have left the temporary file of a replacement.
            let _usually_absent = self.runtime.remove_file(&path.with_extension("new")).await;
            // The node starts without this file if it is unreadable, and then writes it again.
            let stored = self.runtime.read_small_file(&path, 2 * krita_node_metadata::META_BYTES_MAX).await;
            if let Some((number, content)) = stored.ok().and_then(|stored| keyring.open_file(&stored))
                && number != keyring.current()
            {
                self.runtime.replace_small_file(&path, &keyring.seal_file(self.runtime, &content)).await?;
            }
        }
        Ok(())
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

    async fn destroy_unused(&self, master: &MasterKeys, used: &BTreeSet<u32>) -> io::Result<()> {
        let keyring = self.shared.keyring();
        let kept = keyring.copy();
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
        keyring.retain(|number| used.contains(&number));
        self.publish_keys(master).await;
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

/// The key that must encrypt the keyring, or why the supplied keys would not reliably open it.
fn next_key(
    in_use: &MasterKeys,
    SuppliedKeys { keys, second_read }: SuppliedKeys,
) -> Result<MasterKeys, String> {
    let (next, fingerprint) = (keys.current(), in_use.fingerprint());
    match second_read {
        _ if !keys.each().any(|key| key == *in_use) => Err(format!(
            "the configured master key {} does not open the data; restore the key {fingerprint}, on any line",
            next.fingerprint()
        )),
        SecondRead::Failed(reason) => Err(reason),
        SecondRead::Skipped if next != *in_use => Err(format!(
            "cannot replace the master key {fingerprint}: the new key can be read only once; use a file or a command"
        )),
        SecondRead::Same | SecondRead::Skipped => Ok(next),
    }
}

/// Whether a name is like `log-000` or `log-000.damaged-1`.
fn is_log_directory(name: &str) -> bool {
    name.strip_prefix("log-")
        .is_some_and(|rest| rest.split(".damaged-").all(|part| part.parse::<u32>().is_ok()))
}

#[cfg(test)]
mod tests;
