//! An issuer's public keys (RFC 7517), and the adapter through which `jsonwebtoken` verifies signatures with `ring`.
//!
//! The key determines the algorithm, never the JWT (RFC 8725, section 3.1).

use std::sync::Arc;

use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind, Validation, signature};
use krita_node::base::jwt::{JwtError, VerifiedJwt};
use krita_node::config::JwtIssuer;
use ring::signature::{
    self as schemes, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm,
};
use serde_json::Value;

/// Bounds the signature checks for a JWT that names no key.
const KEYS_MAX: usize = 100;

/// A key that signs JWTs.
#[derive(Clone)]
pub(super) struct Key {
    jwk: Value,
    algorithm: Algorithm,
    public: DecodingKey,
    /// See [`VerifiedJwt::trust`].
    trust: Arc<()>,
}

/// Parses a key set, and skips the keys that are not for supported signatures. Those in `known` stay trusted.
pub(super) fn parse(text: &str, known: &[Key]) -> Result<Arc<[Key]>, String> {
    let set: Value = text.parse().map_err(|error| format!("the key set is not JSON: {error}"))?;
    let listed = set["keys"].as_array().filter(|keys| keys.len() <= KEYS_MAX);
    let listed =
        listed.ok_or_else(|| format!("the key set must have an array of at most {KEYS_MAX} keys"))?;
    let key = |jwk: &Value| known.iter().find(|key| key.jwk == *jwk).cloned().or_else(|| Key::new(jwk));
    Ok(listed.iter().filter_map(key).collect())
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
        let (usual, public) = match (text("use").unwrap_or("sig"), text("kty")?, text("crv")) {
            ("sig", "RSA", _) => ("RS256", DecodingKey::from_rsa_components(text("n")?, text("e")?)),
            ("sig", "EC", Some("P-256")) => {
                ("ES256", DecodingKey::from_ec_components(text("x")?, text("y")?))
            }
            ("sig", "EC", Some("P-384")) => {
                ("ES384", DecodingKey::from_ec_components(text("x")?, text("y")?))
            }
            ("sig", "OKP", Some("Ed25519")) => ("EdDSA", DecodingKey::from_ed_components(text("x")?)),
            _ => return None,
        };
        let algorithm: Algorithm = text("alg").unwrap_or(usual).parse().ok()?;
        let public = public.ok().filter(|public| public.family() == algorithm.family())?;
        Some(Self { jwk: jwk.clone(), algorithm, public, trust: Arc::new(()) })
    }

    /// Whether a JWT with this key ID may be signed with this key. The ID is optional on both sides.
    pub(super) fn has_id(&self, id: Option<&str>) -> bool {
        id.zip(self.jwk["kid"].as_str()).is_none_or(|(named, own)| named == own)
    }

    /// `None` if this key has not signed the JWT.
    pub(super) fn verify(&self, jwt: &str, issuer: &JwtIssuer) -> Option<Result<VerifiedJwt, JwtError>> {
        let mut validation = Validation::new(self.algorithm);
        validation.set_required_spec_claims(&["iss", "aud", "exp"]);
        validation.set_issuer(&[&issuer.issuer]);
        validation.set_audience(&[&issuer.audience]);
        // The library would use this machine's clock. The authorizer checks the times by log time.
        validation.validate_exp = false;
        match jsonwebtoken::decode::<Value>(jwt, &self.public, &validation).map_err(|it| it.into_kind()) {
            Ok(data) => Some(Ok(VerifiedJwt { claims: data.claims, trust: Arc::downgrade(&self.trust) })),
            Err(ErrorKind::InvalidSignature | ErrorKind::InvalidAlgorithm) => None,
            Err(ErrorKind::InvalidAudience) => Some(Err(JwtError::Invalid("is for another audience"))),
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
