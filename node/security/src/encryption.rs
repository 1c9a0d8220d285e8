//! The keys and the progress of encryption at rest. The program offers master keys, core 0 publishes the keys in use,
//! and all cores read them.

use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use krita_proto::encryption_status::{EncryptionStatus, KeyReport};
use krita_runtime::encryption::{Keyring, MasterKeys};

/// The master keys that the configured source has returned.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SuppliedKeys {
    /// The result of the first read.
    pub keys: MasterKeys,
    /// The result of the second.
    pub second_read: SecondRead,
}

/// Whether a source has shown that it would return the same master key at the next start.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SecondRead {
    /// It has returned the same current key.
    Same,
    /// The source is a pipe, or a command whose key the node already uses.
    Skipped,
    /// It has failed, or returned another key. The text says which.
    Failed(String),
}

/// A node's encryption at rest. The default is off.
#[derive(Default, Debug)]
pub struct NodeEncryption {
    is_on: bool,
    keyring: OnceLock<Keyring>,
    offer: Mutex<Option<Result<SuppliedKeys, String>>>,
    report: Mutex<(EncryptionStatus, KeyReport)>,
}

impl NodeEncryption {
    /// Takes the master keys with which the node starts, if it has any.
    pub fn new(keys: Option<SuppliedKeys>) -> Self {
        Self { is_on: keys.is_some(), offer: Mutex::new(keys.map(Ok)), ..Self::default() }
    }

    /// Takes the text of master keys that need no second read.
    ///
    /// # Errors
    /// The text is malformed.
    pub fn from_text(text: Option<&str>) -> Result<Self, &'static str> {
        let keys = text.map(MasterKeys::parse).transpose()?;
        Ok(Self::new(keys.map(|keys| SuppliedKeys { keys, second_read: SecondRead::Same })))
    }

    /// Passes the latest result of reading the key source to core 0.
    pub fn offer(&self, keys: Result<SuppliedKeys, String>) {
        *lock(&self.offer) = Some(keys);
    }

    /// Takes the latest offer, if there has been one since the last call.
    pub fn take_offer(&self) -> Option<Result<SuppliedKeys, String>> {
        lock(&self.offer).take()
    }

    /// The data keys; empty if encryption is off.
    pub fn keyring(&self) -> Keyring {
        assert_eq!(self.keyring.get().is_some(), self.is_on, "core 0 opens the keyring first");
        self.keyring.get().cloned().unwrap_or_default()
    }

    /// Publishes the data keys, which must be durable.
    pub fn set_keyring(&self, keyring: Keyring) {
        self.keyring.set(keyring).expect("a node opens its keyring once");
    }

    /// The latest progress; `None` if encryption is off.
    pub fn status(&self) -> Option<EncryptionStatus> {
        self.is_on.then(|| lock(&self.report).0)
    }

    /// Publishes the progress.
    pub fn set_status(&self, status: EncryptionStatus) {
        lock(&self.report).0 = status;
    }

    /// The keys in use; empty if encryption is off.
    pub fn keys(&self) -> KeyReport {
        lock(&self.report).1.clone()
    }

    /// Changes what [`Self::keys`] returns.
    pub fn update_keys(&self, update: impl FnOnce(&mut KeyReport)) {
        update(&mut lock(&self.report).1);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
