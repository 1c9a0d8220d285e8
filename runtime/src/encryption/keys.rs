//! Master keys, data keys, and the formats of the small files that they encrypt with AES-256-GCM.

use std::collections::BTreeMap;
use std::fmt;

use base64::Engine as _;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};
use twox_hash::XxHash64;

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
#[derive(Clone, Debug)]
pub struct MasterKeys(Vec<Secret>);

impl MasterKeys {
    /// Parses keys in hexadecimal or base64, separated by white space.
    ///
    /// # Errors
    /// There is no key, or one is malformed. The message never quotes the text.
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        let parse = |word: &str| {
            let from_base64 = || base64::engine::general_purpose::STANDARD.decode(word).ok();
            let bytes = hex::decode(word).ok().or_else(from_base64)?;
            <[u8; 32]>::try_from(bytes).ok().map(Secret)
        };
        let keys: Option<Vec<Secret>> = text.split_whitespace().map(parse).collect();
        keys.filter(|keys| !keys.is_empty()).map(Self).ok_or(
            "an encryption key must be a line with 32 bytes in hexadecimal or base64, as `openssl rand -hex 32` prints",
        )
    }
}

/// The data keys of one data directory, by number.
#[derive(Clone, Default, Debug)]
pub struct Keyring(BTreeMap<u32, Secret>);

impl Keyring {
    /// The name of its file in a data directory.
    pub const FILE: &'static str = "keyring";

    /// The number of the key for new files; [`PLAINTEXT`] if there is no key.
    pub fn current(&self) -> u32 {
        self.numbers().next_back().unwrap_or(PLAINTEXT)
    }

    /// The numbers of the keys, ascending.
    pub fn numbers(&self) -> impl DoubleEndedIterator<Item = u32> {
        self.0.keys().copied()
    }

    /// Generates a new current key.
    pub fn rotate(&mut self, number: u32, random: impl Fn() -> u64) {
        assert!(number > self.current(), "the numbers of data keys only grow");
        self.0.insert(number, Secret(random_bytes(random)));
    }

    /// Keeps only the current key and the keys that are in use.
    pub fn retain(&mut self, is_used: impl Fn(u32) -> bool) {
        let current = self.current();
        self.0.retain(|number, _| *number == current || is_used(*number));
    }

    /// The cipher of the file with this stored name; `None` if it is plaintext, or its data key is missing.
    pub fn cipher(&self, stored_name: &str) -> Option<FileCipher> {
        let key = self.0.get(&parse_name(stored_name).1)?;
        let name = stored_name.as_bytes();
        Some(FileCipher::new(key.derive(b"data:", name), key.derive(b"tweak:", name)))
    }

    /// The content of the keyring's file, encrypted with the current master key.
    pub fn seal(&self, runtime: &Runtime, master: &MasterKeys) -> Vec<u8> {
        let mut body = Vec::new();
        for (number, key) in &self.0 {
            body.extend_from_slice(&number.to_le_bytes());
            body.extend_from_slice(&key.0);
        }
        let sealed = master.0[0].seal(runtime, KEYRING_MAGIC, body);
        [KEYRING_MAGIC, &XxHash64::oneshot(0, &sealed).to_le_bytes()[..], &sealed[..]].concat()
    }

    /// Encrypts a small file with the current key, which must exist.
    pub fn seal_file(&self, runtime: &Runtime, content: &[u8]) -> Vec<u8> {
        let number = self.current();
        let sealed = self.0[&number].seal(runtime, SMALL_FILE_MAGIC, content.to_vec());
        [SMALL_FILE_MAGIC, &number.to_le_bytes()[..], &sealed[..]].concat()
    }

    /// Returns the key's number and the content of a small file, which may be plaintext; `None` if it is corrupt.
    pub fn open_file(&self, stored: &[u8]) -> Option<(u32, Vec<u8>)> {
        let Some(rest) = stored.strip_prefix(SMALL_FILE_MAGIC) else {
            return Some((PLAINTEXT, stored.to_vec()));
        };
        let mut reader = ByteReader::new(rest);
        let number = reader.u32()?;
        Some((number, self.0.get(&number)?.open(SMALL_FILE_MAGIC, reader.rest())?))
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
        let mut reader = ByteReader::new(&body);
        Some(Keyring(std::iter::from_fn(|| Some((reader.u32()?, Secret(reader.array()?)))).collect_tree()))
    }

    /// Whether the current master key has encrypted it.
    pub fn is_current(&self, master: &MasterKeys) -> bool {
        master.0[0].open(KEYRING_MAGIC, &self.0).is_some()
    }
}

/// A master key or a data key. Ciphers use only keys that are derived from it.
#[derive(Clone)]
struct Secret([u8; 32]);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("hidden")
    }
}

impl Secret {
    fn derive(&self, purpose: &[u8], name: &[u8]) -> [u8; 32] {
        let mut key = [0; 32];
        let extracted = Salt::new(HKDF_SHA256, b"krita").extract(&self.0);
        let info = [purpose, name];
        let filled = extracted.expand(&info, HKDF_SHA256).and_then(|output| output.fill(&mut key));
        filled.expect("a key is as long as a digest");
        key
    }

    fn gcm(&self, magic: &[u8]) -> LessSafeKey {
        let key = UnboundKey::new(&AES_256_GCM, &self.derive(b"gcm:", magic));
        LessSafeKey::new(key.expect("the key has 256 bits"))
    }

    /// Returns a random nonce, the ciphertext and the tag.
    fn seal(&self, runtime: &Runtime, magic: &[u8], mut body: Vec<u8>) -> Vec<u8> {
        let nonce: [u8; NONCE_LEN] = random_bytes(|| runtime.random_u64());
        self.gcm(magic)
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut body)
            .expect("a small file is within the limit of GCM");
        [&nonce[..], &body[..]].concat()
    }

    fn open(&self, magic: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, body) = sealed.split_first_chunk::<NONCE_LEN>()?;
        let mut body = body.to_vec();
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let length = self.gcm(magic).open_in_place(nonce, Aad::empty(), &mut body).ok()?.len();
        body.truncate(length);
        Some(body)
    }
}

fn random_bytes<const LENGTH: usize>(random: impl Fn() -> u64) -> [u8; LENGTH] {
    std::array::from_fn(|_| random() as u8)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn master_keys_are_32_bytes_in_hexadecimal_or_base64() {
        let keys = MasterKeys::parse(&format!("{}\r\n{}8=\n", "fF".repeat(32), "/".repeat(42))).unwrap();
        assert!(keys.0.iter().all(|key| key.0 == [0xff; 32]));
        assert_eq!(format!("{keys:?}"), "MasterKeys([hidden, hidden])");
        for text in [String::new(), "f".repeat(62), "f".repeat(66), format!("{} password", "f".repeat(64))] {
            assert!(MasterKeys::parse(&text).is_err(), "{text}");
        }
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
