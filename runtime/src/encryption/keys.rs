//! Master keys, data keys, and the formats of the small files that they encrypt with AES-256-GCM.
//!
//! A key has its own allocation, which is wiped when the key is dropped, so moving a key leaves no copy behind.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use base64::Engine as _;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};
use twox_hash::XxHash64;
use zeroize::Zeroizing;

use super::{FileCipher, parse_name};
use crate::CollectTree as _;
use crate::{ByteReader, Runtime};

/// Stands for the data key's number if a file is not encrypted.
pub const PLAINTEXT: u32 = 0;

const KEYRING_MAGIC: &[u8] = b"KRITAKY1";
const SMALL_FILE_MAGIC: &[u8] = b"KRITAEN1";
/// What encryption adds to a small file: the magic, the key's number, the nonce and the tag.
pub(super) const SMALL_FILE_OVERHEAD_BYTES: usize = SMALL_FILE_MAGIC.len() + 4 + NONCE_LEN + 16;

/// The operator's keys: the current one, followed by earlier ones. Never empty.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MasterKeys(Vec<Secret>);

impl MasterKeys {
    /// Parses keys in hexadecimal or base64, separated by white space.
    ///
    /// # Errors
    /// There is no key, or one is malformed. The message never quotes the text.
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        let parse = |word: &str| {
            let mut key = Secret::default();
            let is_valid = hex::decode_to_slice(word, &mut key.0[..]).is_ok()
                || base64::engine::general_purpose::STANDARD.decode_slice(word, &mut key.0[..]) == Ok(32);
            is_valid.then_some(key)
        };
        // In a rotation, two files may have been concatenated, each with its byte-order mark.
        let words = text.split('\u{feff}').flat_map(str::split_whitespace);
        let keys: Option<Vec<Secret>> = words.map(parse).collect();
        keys.filter(|keys| !keys.is_empty()).map(Self).ok_or(
            "an encryption key must be a line with 32 bytes in hexadecimal or base64, as `openssl rand -hex 32` prints",
        )
    }

    /// Each key by itself, the current one first.
    pub fn each(&self) -> impl Iterator<Item = Self> {
        self.0.iter().map(|key| Self(vec![key.clone()]))
    }

    /// The current key by itself.
    #[must_use]
    pub fn current(&self) -> Self {
        Self(vec![self.0[0].clone()])
    }

    /// Identifies the current key without revealing it.
    pub fn fingerprint(&self) -> String {
        self.0[0].fingerprint()
    }
}

/// The data keys of one data directory, by number. Clones share the keys, so a removal wipes a key for all cores.
#[derive(Clone, Default, Debug)]
pub struct Keyring(Arc<Mutex<BTreeMap<u32, Secret>>>);

impl Keyring {
    /// The name of its file in a data directory.
    pub const FILE: &'static str = "keyring";

    /// The number of the key for new files; [`PLAINTEXT`] if there is no key.
    pub fn current(&self) -> u32 {
        self.keys().keys().next_back().copied().unwrap_or(PLAINTEXT)
    }

    /// The numbers of the keys, ascending.
    pub fn numbers(&self) -> std::vec::IntoIter<u32> {
        Vec::from_iter(self.keys().keys().copied()).into_iter()
    }

    /// The number and the fingerprint of each key, ascending.
    pub fn fingerprints(&self) -> Vec<(u32, String)> {
        self.keys().iter().map(|(number, key)| (*number, key.fingerprint())).collect()
    }

    /// Generates a new current key.
    pub fn rotate(&self, number: u32, random: impl Fn() -> u64) {
        assert!(number > self.current(), "the numbers of data keys only grow");
        let mut key = Secret::default();
        key.0.fill_with(|| random() as u8);
        self.keys().insert(number, key);
    }

    /// A keyring that shares nothing with this one.
    #[must_use]
    pub fn copy(&self) -> Self {
        Self(Arc::new(Mutex::new(self.keys().clone())))
    }

    /// Keeps only the current key and the keys that are in use.
    pub fn retain(&self, is_used: impl Fn(u32) -> bool) {
        let current = self.current();
        self.keys().retain(|number, _| *number == current || is_used(*number));
    }

    /// The cipher of the file with this stored name; `None` if it is plaintext, or its data key is missing.
    pub fn cipher(&self, stored_name: &str) -> Option<FileCipher> {
        let key = self.keys().get(&parse_name(stored_name).1)?.clone();
        let name = stored_name.as_bytes();
        Some(FileCipher::new(*key.derive(b"data:", name), *key.derive(b"tweak:", name)))
    }

    /// The content of the keyring's file, encrypted with the current master key.
    pub fn seal(&self, runtime: &Runtime, master: &MasterKeys) -> Vec<u8> {
        let keys = self.keys();
        // The buffer must not grow before it is encrypted in place, which would leave a copy of the keys.
        let mut body = Vec::with_capacity(keys.len() * (4 + 32) + AES_256_GCM.tag_len());
        for (number, key) in keys.iter() {
            body.extend_from_slice(&number.to_le_bytes());
            body.extend_from_slice(&key.0[..]);
        }
        let sealed = master.0[0].seal(runtime, KEYRING_MAGIC, body);
        [KEYRING_MAGIC, &XxHash64::oneshot(0, &sealed).to_le_bytes()[..], &sealed[..]].concat()
    }

    /// Encrypts a small file with the current key, which must exist.
    pub fn seal_file(&self, runtime: &Runtime, content: &[u8]) -> Vec<u8> {
        let number = self.current();
        let sealed = self.keys()[&number].seal(runtime, SMALL_FILE_MAGIC, content.to_vec());
        [SMALL_FILE_MAGIC, &number.to_le_bytes()[..], &sealed[..]].concat()
    }

    /// Returns the key's number and the content of a small file, which may be plaintext; `None` if it is corrupt.
    pub fn open_file(&self, stored: &[u8]) -> Option<(u32, Vec<u8>)> {
        let Some(rest) = stored.strip_prefix(SMALL_FILE_MAGIC) else {
            return Some((PLAINTEXT, stored.to_vec()));
        };
        let mut reader = ByteReader::new(rest);
        let number = reader.u32()?;
        Some((number, self.keys().get(&number)?.open(SMALL_FILE_MAGIC, reader.rest())?.to_vec()))
    }

    fn keys(&self) -> MutexGuard<'_, BTreeMap<u32, Secret>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// An intact keyring file. Its checksum needs no key, which is what distinguishes a wrong key from corruption.
#[derive(Debug)]
pub struct SealedKeyring(Vec<u8>);

impl SealedKeyring {
    /// Verifies the content of a file; `None` if it is corrupt.
    pub fn decode(content: &[u8]) -> Option<Self> {
        let mut reader = ByteReader::new(content.strip_prefix(KEYRING_MAGIC)?);
        let checksum = reader.u64()?;
        (checksum == XxHash64::oneshot(0, reader.rest())).then(|| Self(reader.rest().to_vec()))
    }

    /// Decrypts the keyring; `None` if all master keys are wrong.
    pub fn open(&self, master: &MasterKeys) -> Option<Keyring> {
        let body = master.0.iter().find_map(|key| key.open(KEYRING_MAGIC, &self.0))?;
        let keys = body.as_chunks::<{ 4 + 32 }>().0.iter().map(|entry| {
            let (number, bytes) = entry.split_first_chunk().expect("an entry starts with its number");
            let mut key = Secret::default();
            key.0.copy_from_slice(bytes);
            (u32::from_le_bytes(*number), key)
        });
        Some(Keyring(Arc::new(Mutex::new(keys.collect_tree()))))
    }

    /// Whether the current master key has encrypted it.
    pub fn is_current(&self, master: &MasterKeys) -> bool {
        master.0[0].open(KEYRING_MAGIC, &self.0).is_some()
    }
}

/// A master key or a data key. Ciphers use only keys that are derived from it.
#[derive(Clone, Default, PartialEq, Eq)]
struct Secret(Box<Zeroizing<[u8; 32]>>);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("hidden")
    }
}

impl Secret {
    fn fingerprint(&self) -> String {
        hex::encode(&self.derive(b"fingerprint:", b"")[..8])
    }

    fn derive(&self, purpose: &[u8], name: &[u8]) -> Zeroizing<[u8; 32]> {
        let mut key = Zeroizing::new([0; 32]);
        let extracted = Salt::new(HKDF_SHA256, b"krita").extract(&self.0[..]);
        let info = [purpose, name];
        let filled = extracted.expand(&info, HKDF_SHA256).and_then(|output| output.fill(&mut key[..]));
        filled.expect("a key is as long as a digest");
        key
    }

    fn gcm(&self, magic: &[u8]) -> LessSafeKey {
        let key = UnboundKey::new(&AES_256_GCM, &self.derive(b"gcm:", magic)[..]);
        LessSafeKey::new(key.expect("the key has 256 bits"))
    }

    /// Returns a random nonce, the ciphertext and the tag.
    fn seal(&self, runtime: &Runtime, magic: &[u8], mut body: Vec<u8>) -> Vec<u8> {
        let nonce: [u8; NONCE_LEN] = std::array::from_fn(|_| runtime.random_u64() as u8);
        self.gcm(magic)
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut body)
            .expect("a small file is within the limit of GCM");
        [&nonce[..], &body[..]].concat()
    }

    fn open(&self, magic: &[u8], sealed: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
        let (nonce, body) = sealed.split_first_chunk::<NONCE_LEN>()?;
        let mut body = Zeroizing::new(body.to_vec());
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let length = self.gcm(magic).open_in_place(nonce, Aad::empty(), &mut body).ok()?.len();
        body.truncate(length);
        Some(body)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn master_keys_are_32_bytes_in_hexadecimal_or_base64() {
        let keys =
            MasterKeys::parse(&format!("{}\r\n\u{feff}{}8=\n", "fF".repeat(32), "/".repeat(42))).unwrap();
        assert!(keys.0.iter().all(|key| **key.0 == [0xff; 32]));
        assert_eq!(format!("{keys:?}"), "MasterKeys([hidden, hidden])");
        for text in [String::new(), "f".repeat(62), "f".repeat(66), format!("{} password", "f".repeat(64))] {
            assert!(MasterKeys::parse(&text).is_err(), "{text}");
        }
    }

    #[test]
    fn removed_data_key_is_gone_from_every_clone() {
        let keyring = Keyring::default();
        (1..=2).for_each(|number| keyring.rotate(number, || number.into()));
        let (of_core, copy) = (keyring.clone(), keyring.copy());
        keyring.retain(|_| false);
        assert!(of_core.cipher("run.log.key1").is_none() && of_core.cipher("run.log.key2").is_some());
        assert_eq!(copy.fingerprints()[1..], keyring.fingerprints());
    }

    /// OpenSSL has produced these bytes from the documented format.
    #[test]
    fn stored_keyring_yields_the_documented_file_key() {
        let sealed = "000102030405060708090a0b79c5cde13bd5519c721319eb2fa6c6d80d7e810e\
                      9b33adad858c9f359351a028a1b4aba6516419eb633a5f40a0194e2bdc0dd8e2";
        let sealed = SealedKeyring(hex::decode(sealed).unwrap());
        let open = |digit: &str| sealed.open(&MasterKeys::parse(&digit.repeat(64)).unwrap());
        assert!(open("2").is_none());
        let mut sector = [1; 512];
        open("1").unwrap().cipher("segment-1.log-000.key3").unwrap().encrypt(&mut sector, 4096);
        assert_eq!(hex::encode(&sector[496..]), "e2da699cca669a219b287ce56bf02b44");
    }
}
