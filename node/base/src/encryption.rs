//! The keys and the progress of encryption at rest. Core 0 publishes them, and all cores read them.

use std::sync::{Mutex, OnceLock, PoisonError};

use krita_proto::encryption_status::EncryptionStatus;
use krita_runtime::encryption::{Keyring, MasterKeys};

/// A node's encryption at rest. The default is off.
#[derive(Default, Debug)]
pub struct NodeEncryption {
    master_keys: Option<MasterKeys>,
    keyring: OnceLock<Keyring>,
    status: Mutex<Option<EncryptionStatus>>,
}

impl NodeEncryption {
    /// Takes the text of the master keys, if the node has any.
    ///
    /// # Errors
    /// The text is malformed.
    pub fn new(master_keys: Option<&str>) -> Result<Self, &'static str> {
        Ok(Self { master_keys: master_keys.map(MasterKeys::parse).transpose()?, ..Self::default() })
    }

    /// The master keys; `None` if encryption is off.
    pub fn master_keys(&self) -> Option<&MasterKeys> {
        self.master_keys.as_ref()
    }

    /// The data keys with which the node started; empty if encryption is off.
    pub fn keyring(&self) -> Keyring {
        assert_eq!(
            self.keyring.get().is_some(),
            self.master_keys.is_some(),
            "core 0 opens the keyring first"
        );
        self.keyring.get().cloned().unwrap_or_default()
    }

    /// Publishes the data keys, which must be durable.
    pub fn set_keyring(&self, keyring: Keyring) {
        self.keyring.set(keyring).expect("a node opens its keyring once");
    }

    /// The latest progress; `None` if encryption is off.
    pub fn status(&self) -> Option<EncryptionStatus> {
        *self.status.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Publishes the progress.
    pub fn set_status(&self, status: EncryptionStatus) {
        *self.status.lock().unwrap_or_else(PoisonError::into_inner) = Some(status);
    }
}
