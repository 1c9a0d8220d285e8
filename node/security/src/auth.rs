//! The tokens with which clients authenticate. A token is opaque and random. It is shown once, and only its SHA-256
//! digest is stored.
//!
//! A token has 256 random bits, so it needs no slow password hash. Digests are compared in constant time. The cluster's
//! metadata stores each token's permissions.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::digest;

/// The prefix of every token, so that people and secret scanners can recognise a token.
pub const TOKEN_PREFIX: &str = "krita_";

/// The longest token that is accepted, in bytes. A JWT that lists many groups has several thousand.
pub const TOKEN_BYTES_MAX: usize = 16 * 1024;

/// The number of random bytes in a token.
pub const TOKEN_RANDOM_BYTES: usize = 32;

/// A token's text. `Debug` does not show it.
#[derive(Clone, PartialEq, Eq)]
pub struct Token(String);

impl Token {
    /// A new token from random bytes, which must be unguessable.
    pub fn generate(random: &[u8; TOKEN_RANDOM_BYTES]) -> Self {
        let mut text = String::with_capacity(TOKEN_PREFIX.len() + TOKEN_RANDOM_BYTES.div_ceil(3) * 4);
        text.push_str(TOKEN_PREFIX);
        URL_SAFE_NO_PAD.encode_string(random, &mut text);
        Self(text)
    }

    /// Whether `text` has the prefix and the length of a generated token.
    pub fn has_form(text: &str) -> bool {
        let length = TOKEN_PREFIX.len() + (TOKEN_RANDOM_BYTES * 4).div_ceil(3);
        text.starts_with(TOKEN_PREFIX) && text.len() == length
    }

    /// The secret text, to be shown to the user once.
    pub fn reveal(&self) -> &str {
        &self.0
    }

    /// The digest, which is safe to store.
    pub fn digest(&self) -> TokenDigest {
        TokenDigest::of(&self.0)
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(hidden)")
    }
}

/// The SHA-256 digest of a token. It is compared in constant time.
#[derive(Clone, Copy)]
pub struct TokenDigest([u8; 32]);

impl TokenDigest {
    /// The digest of a token's text.
    pub fn of(token: &str) -> Self {
        let digest = digest::digest(&digest::SHA256, token.as_bytes());
        let mut bytes = [0; 32];
        bytes.copy_from_slice(digest.as_ref());
        Self(bytes)
    }

    /// Restores a digest from [`Self::to_bytes`].
    pub fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// The bytes of the digest, for storage.
    pub fn to_bytes(self) -> [u8; 32] {
        self.0
    }

    /// The first eight bytes, as a lookup key.
    pub fn first_bytes(&self) -> [u8; 8] {
        let mut first = [0; 8];
        first.copy_from_slice(&self.0[..8]);
        first
    }

    /// Reads 64 hexadecimal digits.
    ///
    /// # Errors
    /// The text is not 64 hexadecimal digits.
    pub fn from_hex(text: &str) -> Result<Self, InvalidDigest> {
        let mut bytes = [0; 32];
        hex::decode_to_slice(text, &mut bytes).map_err(|_| InvalidDigest)?;
        Ok(Self(bytes))
    }

    /// 64 lower-case hexadecimal digits.
    pub fn to_hex(self) -> String {
        hex::encode(self.0)
    }
}

impl PartialEq for TokenDigest {
    fn eq(&self, other: &Self) -> bool {
        let difference = self.0.iter().zip(&other.0).fold(0u8, |sum, (a, b)| sum | (a ^ b));
        // The compiler must not turn the fold into an early exit.
        std::hint::black_box(difference) == 0
    }
}

impl Eq for TokenDigest {}

impl fmt::Debug for TokenDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenDigest(hidden)")
    }
}

/// The text is not 64 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("a token digest must be 64 hexadecimal digits")]
pub struct InvalidDigest;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_token_consists_of_the_prefix_and_base64url_bytes() {
        let token = Token::generate(&[0xfb; 32]);
        assert_eq!(token.reveal(), "krita_-_v7-_v7-_v7-_v7-_v7-_v7-_v7-_v7-_v7-_v7-_s");
        assert_eq!(token.reveal().len(), TOKEN_PREFIX.len() + 43);
        assert!(Token::has_form(token.reveal()) && !Token::has_form("krita_short"));
        assert_ne!(Token::generate(&[1; 32]), Token::generate(&[2; 32]));
    }

    #[test]
    fn digests_are_sha_256_and_round_trip_as_hex() {
        let digest = TokenDigest::of("abc");
        let hex = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        assert_eq!(digest.to_hex(), hex);
        assert_eq!(TokenDigest::from_hex(hex), Ok(digest));
        assert_eq!(TokenDigest::from_hex(&hex.to_uppercase()), Ok(digest));
        let accented = "é".repeat(32);
        for wrong in ["", "ab", &hex[1..], &format!("{hex}0"), &hex.replace('b', "g"), accented.as_str()] {
            assert_eq!(TokenDigest::from_hex(wrong), Err(InvalidDigest), "{wrong:?}");
        }
    }

    #[test]
    fn secrets_do_not_show_in_debug_output() {
        let token = Token::generate(&[7; 32]);
        let shown = format!("{token:?} {:?}", token.digest());
        assert!(!shown.contains(token.reveal()) && !shown.contains(&token.digest().to_hex()));
    }
}
