//! Encryption at rest, as a layer over the [`Disk`](crate::Disk) of any backend.
//!
//! The operator's master key encrypts a [`Keyring`] of numbered data keys. Each file has its own key, which HKDF
//! derives from a data key and the file's stored name. That name ends with the data key's number, and a file without
//! such a name is plaintext. So files with different keys coexist, and a file never changes its key.
//!
//! The mode is XTS, because the engine writes positions again: it reuses segments, and replaces torn writes. CTR or GCM
//! would repeat a nonce there. XTS also keeps lengths and alignment, and a torn write decrypts to the same mixture of
//! old and new sectors, so recovery works as it does without encryption. XTS does not authenticate.

mod disk;
mod keys;
mod xts;

pub use disk::{encrypted, parse_name, stored_path};
pub use keys::{Keyring, MasterKeys, PLAINTEXT, SealedKeyring};
pub use xts::FileCipher;
