//! The cluster's key for cursors, which can hold a key or a value that their receiver was not shown. Plain data.
//!
//! A sealed text is a 12-byte nonce, and then the output of ChaCha20-Poly1305. The nonce is an HMAC of the plaintext,
//! so sealing needs no randomness, and all nodes return the same cursor for a position.

use std::fmt;

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;

/// Random bytes: the cipher's key, and then the key for nonces. `Debug` does not show them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct CursorKey(pub [u8; 64]);

impl CursorKey {
    /// How many bytes sealing adds: the nonce and the tag.
    pub const OVERHEAD_BYTES: usize = NONCE_LEN + 16;

    /// The file in the data directory with a copy. A restarted node serves stale reads before it has the metadata.
    pub const FILE: &str = "cursor-key";

    /// Encrypts and authenticates the bytes.
    pub fn seal(&self, mut plain: Vec<u8>) -> Vec<u8> {
        let digest = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.0[32..]), &plain);
        let nonce: [u8; NONCE_LEN] = *digest.as_ref().first_chunk().expect("a digest has 32 bytes");
        self.cipher()
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut plain)
            .expect("a cursor is short");
        [&nonce[..], &plain[..]].concat()
    }

    /// Decrypts the bytes; `None` unless this key has sealed them.
    pub fn open(&self, sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, rest) = sealed.split_first_chunk::<NONCE_LEN>()?;
        let mut bytes = rest.to_vec();
        let plain =
            self.cipher().open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::empty(), &mut bytes);
        Some(plain.ok()?.to_vec())
    }

    fn cipher(&self) -> LessSafeKey {
        LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, &self.0[..32]).expect("its key has 32 bytes"))
    }
}

impl fmt::Debug for CursorKey {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("CursorKey")
    }
}
