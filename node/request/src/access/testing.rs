//! Tokens, JWTs, requests and an in-memory audit log for unit tests.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use bytes::Bytes;
use krita_node_metadata::change_access::AccessChange;
use krita_node_metadata::testing::{apply, formed, raise_feature};
use krita_node_metadata::{Command, Grant, MetaState, Rights, TokenTerms, Version};
use krita_node_security::audit::{AuditLog, AuditRecord, AuditSink};
use krita_node_security::auth::TokenDigest;
use krita_node_security::jwt::{JwtCounts, JwtError, JwtVerifier, SignedJwt};
use krita_proto::frame::FrameMessage;
use krita_proto::sharding::ShardRing;
use krita_proto::v1;

use crate::access::Authorizer;
use crate::message::Message;
use crate::validated::ShardRequest;

/// Returns the metadata of a cluster with these tokens. Each tuple has a name (also used as the secret), a key prefix,
/// and the permissions on that prefix.
pub fn state_with_tokens(tokens: &[(&str, &'static str, Rights)]) -> Arc<MetaState> {
    let mut state = formed(1, 1, 1);
    raise_feature(&mut state);
    for &(name, prefix, rights) in tokens {
        let terms = TokenTerms {
            digest: TokenDigest::of(name).to_bytes(),
            roles: Vec::new(),
            grants: vec![Grant { key_prefix: prefix.into(), rights }],
            created_ms: 1,
            expires_ms: 0,
            previous: Vec::new(),
            rate: 0,
            jwt: None,
        };
        apply(&mut state, &Command::PutToken { name: name.to_owned(), expected: Version(0), terms }).unwrap();
    }
    Arc::new(state)
}

/// Returns the metadata of a cluster whose tokens let JWTs of the issuer `i` read all keys. Each tuple has a token's
/// name, and the name and the value of its claim.
pub fn state_with_jwt_tokens(tokens: &[(&str, &str, &str)]) -> Arc<MetaState> {
    let mut state = state_with_tokens(&[]);
    tokens.iter().for_each(|token| add_jwt_token(&mut state, *token, Rights::READ, false));
    state
}

/// Adds a token with these permissions on all keys. It is newer than the others.
pub fn add_jwt_token(
    state: &mut Arc<MetaState>,
    (name, claim, value): (&str, &str, &str),
    rights: Rights,
    manage_tokens: bool,
) {
    let claims = vec![v1::JwtClaim { name: claim.into(), value: value.into() }];
    let token = v1::ClusterToken {
        name: name.into(),
        grants: vec![v1::MetaGrant { rights: rights.bits(), ..Default::default() }],
        jwt: Some(v1::JwtBinding { issuer: "i".into(), claims, manage_tokens }),
        ..Default::default()
    };
    let mut change = AccessChange::create_token(token).unwrap();
    *change.missing_digest().unwrap() = TokenDigest::of(name).to_bytes();
    let command = change.command(state, state.tokens().len() as u64).unwrap().unwrap();
    apply(Arc::make_mut(state), &command).unwrap();
}

/// Accepts `..` followed by the claims, unless it has been given an error.
#[derive(Default, Debug)]
pub struct FakeVerifier {
    error: Mutex<Option<JwtError>>,
    generation: AtomicU64,
    verifications: AtomicU64,
}

impl FakeVerifier {
    pub fn install(authorizer: &Authorizer) -> Arc<Self> {
        let verifier = Arc::new(Self::default());
        authorizer.accept_jwts(Some(verifier.clone()));
        verifier
    }

    /// Starts a generation in which every JWT gets this error.
    pub fn change(&self, error: Option<JwtError>) {
        *self.error.lock().unwrap() = error;
        self.generation.fetch_add(1, Ordering::Relaxed);
    }
}

impl JwtVerifier for FakeVerifier {
    fn verify(&self, jwt: &str, _now_ms: u64) -> Result<SignedJwt, JwtError> {
        self.verifications.fetch_add(1, Ordering::Relaxed);
        let signed = || Ok(SignedJwt { claims: jwt[2..].parse().unwrap(), ..SignedJwt::default() });
        self.error.lock().unwrap().clone().map_or_else(signed, Err)
    }

    fn generation(&self) -> u64 {
        self.generation.load(Ordering::Relaxed)
    }

    fn count_rejection(&self) {}

    fn counts(&self) -> JwtCounts {
        JwtCounts { verifications: self.verifications.load(Ordering::Relaxed), ..JwtCounts::default() }
    }
}

/// Returns the metadata with a rate for one of its tokens.
pub fn with_rate(state: &MetaState, name: &str, rate: u32) -> Arc<MetaState> {
    let (mut state, change) = (state.clone(), AccessChange::SetRate(name.to_owned(), rate));
    let command = change.command(&state, 0).unwrap().unwrap();
    apply(&mut state, &command).unwrap();
    Arc::new(state)
}

pub fn encode(message: &impl FrameMessage) -> Bytes {
    message.encode_to_vec().into()
}

/// Validates a message as a request to a cluster with one shard.
pub fn shard_request<M: Clone + Into<Message>>(message: &M) -> ShardRequest {
    ShardRequest::of_node(message.clone(), &ShardRing::plain(1), Duration::from_secs(1)).unwrap()
}

/// Returns an in-memory audit log, and a handle for reading its records.
pub fn audit_log() -> (AuditLog, Records) {
    let (sender, receiver) = mpsc::channel();
    (AuditLog::new(Sink(sender)), Records(receiver))
}

pub struct Records(mpsc::Receiver<AuditRecord>);

impl Records {
    /// Returns the records written since the last call, each formatted as "caller front-end event outcome".
    pub fn take(&self) -> Vec<String> {
        let line = |record: AuditRecord| {
            format!("{} {} {} {}", record.who, record.door, record.event.what, record.outcome)
        };
        self.0.try_iter().map(line).collect()
    }
}

struct Sink(mpsc::Sender<AuditRecord>);

impl AuditSink for Sink {
    fn take(&self, record: AuditRecord) {
        // The receiver is gone once the test has ended.
        let _ = self.0.send(record);
    }

    fn dropped(&self) -> u64 {
        0
    }
}
