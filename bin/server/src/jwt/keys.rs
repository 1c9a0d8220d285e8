//! An issuer's public keys (RFC 7517), and the adapter through which `jsonwebtoken` verifies signatures with `ring`.
//!
//! The key determines the algorithm, never the JWT (RFC 8725, section 3.1).
//!
//! Clients treat a denial as final, and the provider may have a key that this node lacks. So a JWT that no key verifies
//! is denied only if a load that began after the JWT first missed has just returned the same keys. That also takes a
//! second load after one that drops a key, so a single incomplete response ends no client.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind, Validation, signature};
use krita_node::auth::TokenDigest;
use krita_node::jwt::JwtError;
use ring::signature::{
    self as schemes, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm,
};
use serde_json::Value;

use super::{VERIFICATIONS, lock};

/// Bounds the signature checks for a JWT that names no key.
const KEYS_MAX: usize = 100;

/// The misses are forgotten when there are this many. That only delays their denials.
const MISSES_MAX: usize = 4096;

/// How long a load can deny a JWT after it has ended. It must not exceed the front end's `NEW_KEY_WAIT_MAX`, or a load
/// that ended before a request arrived would deny that request.
const CURRENT_FOR: Duration = Duration::from_millis(1400);

/// The keys that an issuer lists. A set is replaced only by one with other keys.
#[derive(Default)]
pub(super) struct KeySet {
    /// Sorted by identity.
    keys: Vec<Key>,
    /// When each JWT that these keys do not verify was first seen, by its digest.
    misses: Mutex<BTreeMap<[u8; 32], Instant>>,
}

/// A key that signs JWTs.
struct Key {
    id: Option<String>,
    /// The members of its entry that affect a verification. Others, such as a certificate, may change freely.
    identity: String,
    algorithm: Algorithm,
    /// `None` if the entry's numbers are missing or malformed.
    public: Option<DecodingKey>,
}

impl KeySet {
    /// Parses a key set, and skips the keys that are not for supported signatures.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let set: Value = text.parse().map_err(|error| format!("the key set is not JSON: {error}"))?;
        let listed = set["keys"].as_array().filter(|keys| keys.len() <= KEYS_MAX);
        let listed =
            listed.ok_or_else(|| format!("the key set must have an array of at most {KEYS_MAX} keys"))?;
        let mut keys: Vec<Key> = listed.iter().filter_map(Key::new).collect();
        keys.sort_by(|a, b| a.identity.cmp(&b.identity));
        Ok(Self { keys, ..Self::default() })
    }

    pub(super) fn has_same_keys(&self, other: &Self) -> bool {
        self.keys.iter().map(|key| &key.identity).eq(other.keys.iter().map(|key| &key.identity))
    }

    /// Whether no key is usable. A working provider has one, so such a set denies no JWT for good.
    pub(super) fn is_empty(&self) -> bool {
        self.keys.iter().all(|key| key.public.is_none())
    }

    /// Returns the claims of a JWT whose header has the key ID `id`. `load` is the last load that returned these keys.
    pub(super) fn verify(
        &self,
        jwt: &str,
        id: Option<&str>,
        load: Option<&Range<Instant>>,
        now: Instant,
    ) -> Result<Value, JwtError> {
        let candidates = || self.keys.iter().filter(|key| key.has_id(id));
        let digest = TokenDigest::of(jwt).to_bytes();
        let known_miss = lock(&self.misses).get(&digest).copied();
        let missed_at = match known_miss {
            Some(missed_at) => missed_at,
            None => match candidates().find_map(|key| key.verify(jwt)) {
                Some(result) => return result,
                None => self.record_miss(digest, now),
            },
        };
        let is_current = load.is_some_and(|load| load.start > missed_at && now < load.end + CURRENT_FOR);
        Err(if !is_current || self.is_empty() || candidates().any(|key| key.public.is_none()) {
            JwtError::KeysNotCurrent
        } else if candidates().next().is_none() {
            JwtError::NoKey("is not signed with a known key of its issuer")
        } else {
            JwtError::NoKey("has a signature or an algorithm that does not fit its key")
        })
    }

    fn record_miss(&self, digest: [u8; 32], now: Instant) -> Instant {
        let mut misses = lock(&self.misses);
        if misses.len() == MISSES_MAX {
            misses.clear();
        }
        *misses.entry(digest).or_insert(now)
    }
}

pub(super) fn is_supported(algorithm: Algorithm) -> bool {
    scheme(algorithm).is_some()
}

/// Must precede the first verification.
pub(super) fn install_provider() {
    static PROVIDER: CryptoProvider = CryptoProvider {
        signer_factory: |_, _| Err(ErrorKind::UnsupportedAlgorithm.into()),
        verifier_factory: |algorithm, key| Ok(Box::new(Ring(*algorithm, key.clone()))),
        key_utils: KeyUtils::new_unimplemented(),
    };
    // This fails only if the provider is already installed.
    let _ = PROVIDER.install_default();
}

impl Key {
    fn new(jwk: &Value) -> Option<Self> {
        let text = |name: &str| jwk[name].as_str();
        let rsa = || DecodingKey::from_rsa_components(text("n")?, text("e")?).ok();
        let point = || DecodingKey::from_ec_components(text("x")?, text("y")?).ok();
        let edwards = || DecodingKey::from_ed_components(text("x")?).ok();
        // RFC 7517, section 4.3. Some providers publish the operations of the private key.
        let is_for_signatures = |operation: &Value| matches!(operation.as_str(), Some("verify" | "sign"));
        if jwk["key_ops"].as_array().is_some_and(|operations| !operations.iter().any(is_for_signatures)) {
            return None;
        }
        let (usual, public) = match (text("use").unwrap_or("sig"), text("kty")?, text("crv")) {
            ("sig", "RSA", _) => (Algorithm::RS256, rsa()),
            ("sig", "EC", Some("P-256")) => (Algorithm::ES256, point()),
            ("sig", "EC", Some("P-384")) => (Algorithm::ES384, point()),
            ("sig", "OKP", Some("Ed25519")) => (Algorithm::EdDSA, edwards()),
            _ => return None,
        };
        let algorithm = text("alg").map_or(Some(usual), |name| name.parse().ok())?;
        let identity = format!("{algorithm:?} {:?}", ["kid", "n", "e", "x", "y"].map(text));
        let id = text("kid").map(str::to_owned);
        (algorithm.family() == usual.family()).then_some(Self { id, identity, algorithm, public })
    }

    /// Whether a JWT with this key ID may be signed with this key. The ID is optional on both sides.
    fn has_id(&self, id: Option<&str>) -> bool {
        id.zip(self.id.as_deref()).is_none_or(|(named, own)| named == own)
    }

    /// `None` if this key has not signed the JWT.
    fn verify(&self, jwt: &str) -> Option<Result<Value, JwtError>> {
        let public = self.public.as_ref()?;
        VERIFICATIONS.fetch_add(1, Ordering::Relaxed);
        let mut validation = Validation::new(self.algorithm);
        validation.set_required_spec_claims(&["iss", "aud", "exp"]);
        // The claim `iss` has selected this key. The caller checks the audience, and keeps the claims if that is wrong.
        validation.validate_aud = false;
        // The library would use this machine's clock. The authorizer checks the times by log time.
        validation.validate_exp = false;
        match jsonwebtoken::decode::<Value>(jwt, public, &validation).map_err(|it| it.into_kind()) {
            Ok(data) => Some(Ok(data.claims)),
            Err(ErrorKind::InvalidSignature | ErrorKind::InvalidAlgorithm) => None,
            Err(_) => Some(Err(JwtError::Invalid("is malformed, or lacks the claim aud or exp"))),
        }
    }
}

enum Scheme {
    Rsa(&'static RsaParameters),
    Curve(&'static dyn VerificationAlgorithm),
}

fn scheme(algorithm: Algorithm) -> Option<Scheme> {
    Some(match algorithm {
        Algorithm::RS256 => Scheme::Rsa(&schemes::RSA_PKCS1_2048_8192_SHA256),
        Algorithm::RS384 => Scheme::Rsa(&schemes::RSA_PKCS1_2048_8192_SHA384),
        Algorithm::RS512 => Scheme::Rsa(&schemes::RSA_PKCS1_2048_8192_SHA512),
        Algorithm::PS256 => Scheme::Rsa(&schemes::RSA_PSS_2048_8192_SHA256),
        Algorithm::PS384 => Scheme::Rsa(&schemes::RSA_PSS_2048_8192_SHA384),
        Algorithm::PS512 => Scheme::Rsa(&schemes::RSA_PSS_2048_8192_SHA512),
        Algorithm::ES256 => Scheme::Curve(&schemes::ECDSA_P256_SHA256_FIXED),
        Algorithm::ES384 => Scheme::Curve(&schemes::ECDSA_P384_SHA384_FIXED),
        Algorithm::EdDSA => Scheme::Curve(&schemes::ED25519),
        _ => return None,
    })
}

struct Ring(Algorithm, DecodingKey);

impl JwtVerifier for Ring {
    fn algorithm(&self) -> Algorithm {
        self.0
    }
}

impl signature::Verifier<Vec<u8>> for Ring {
    fn verify(&self, message: &[u8], signed: &Vec<u8>) -> Result<(), signature::Error> {
        let result = match (scheme(self.0), self.1.kind()) {
            (Some(Scheme::Rsa(parameters)), DecodingKeyKind::RsaModulusExponent { n, e }) => {
                // Some providers prefix the modulus with a sign byte, which ring rejects.
                let n = n.strip_prefix(&[0u8]).unwrap_or(n.as_slice());
                let key = RsaPublicKeyComponents { n, e: e.as_slice() };
                key.verify(parameters, message, signed)
            }
            (Some(Scheme::Curve(curve)), DecodingKeyKind::SecretOrDer(point)) => {
                UnparsedPublicKey::new(curve, point).verify(message, signed)
            }
            _ => Err(ring::error::Unspecified),
        };
        result.map_err(|_| signature::Error::new())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Has the header `{"alg":"EdDSA"}`, no claims, and a signature of no key.
    const JWT: &str = "eyJhbGciOiJFZERTQSJ9.e30.AAAA";

    const MILLISECOND: Duration = Duration::from_millis(1);

    fn key(id: &str) -> Value {
        json!({ "kty": "OKP", "crv": "Ed25519", "kid": id, "x": "B".repeat(42) + "A" })
    }

    fn with(mut key: Value, name: &str, value: &str) -> Value {
        key[name] = json!(value);
        key
    }

    fn set(keys: &[Value]) -> KeySet {
        install_provider();
        KeySet::parse(&json!({ "keys": keys }).to_string()).unwrap()
    }

    /// Whether a JWT with the key ID `a` is denied for good.
    fn denies(keys: &KeySet, jwt: &str, load: Option<Range<Instant>>, now: Instant) -> bool {
        match keys.verify(jwt, Some("a"), load.as_ref(), now) {
            Err(JwtError::NoKey(_)) => true,
            Err(JwtError::KeysNotCurrent) => false,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn only_a_recent_load_that_began_after_the_miss_denies_a_jwt() {
        let start = Instant::now();
        let at = |milliseconds: u32| start + milliseconds * MILLISECOND;
        // The provider may add a key, or replace the one with this ID.
        for keys in [set(&[key("b")]), set(&[key("a")])] {
            assert!(!denies(&keys, JWT, Some(at(0)..at(5)), at(10)));
            assert!(!denies(&keys, JWT, None, at(20)));
            assert!(!denies(&keys, JWT, Some(at(9)..at(15)), at(20)), "its response may predate the key");
            assert!(denies(&keys, JWT, Some(at(11)..at(4000)), at(4001)), "the provider may be slow");
            assert!(!denies(&keys, JWT, Some(at(11)..at(4000)), at(4000) + CURRENT_FOR));
        }
    }

    #[test]
    fn set_without_keys_or_with_a_malformed_entry_for_the_jwt_denies_nothing() {
        let (start, broken) = (Instant::now(), |id| with(key(id), "x", "?"));
        let later = start + MILLISECOND;
        for (entries, expected) in [
            (vec![], false),
            (vec![with(key("b"), "use", "enc")], false),
            (vec![broken("b")], false),
            (vec![broken("a"), key("b")], false),
            (vec![broken("c"), key("b")], true),
            (vec![with(key("a"), "use", "enc"), key("b")], true),
        ] {
            let keys = set(&entries);
            assert!(!denies(&keys, JWT, None, start));
            assert_eq!(denies(&keys, JWT, Some(later..later), later), expected, "{entries:?}");
        }
    }

    #[test]
    fn order_and_descriptions_of_keys_do_not_change_a_set() {
        let keys = set(&[key("a"), key("b")]);
        assert!(keys.has_same_keys(&set(&[with(key("b"), "x5t", "new"), with(key("a"), "alg", "EdDSA")])));
        for other in [key("c"), with(key("b"), "x", &"A".repeat(43)), with(key("b"), "use", "enc")] {
            assert!(!keys.has_same_keys(&set(&[key("a"), other])));
        }
    }

    #[test]
    fn key_whose_operations_exclude_signatures_is_skipped() {
        for (operations, is_skipped) in
            [(json!(["encrypt"]), true), (json!([]), true), (json!(["verify"]), false)]
        {
            let mut key = key("a");
            key["key_ops"] = operations;
            assert_eq!(set(&[key]).is_empty(), is_skipped);
        }
    }

    #[test]
    fn forged_jwts_use_bounded_memory() {
        let (keys, now) = (set(&[key("b")]), Instant::now());
        for number in 0..=MISSES_MAX {
            assert!(!denies(&keys, &format!("{JWT}{number}"), None, now));
        }
        assert!(lock(&keys.misses).len() <= MISSES_MAX);
    }
}
