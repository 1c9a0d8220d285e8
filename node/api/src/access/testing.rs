//! Tokens, requests and an in-memory audit log for unit tests.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::Bytes;
use krita_node_base::audit::{AuditLog, AuditRecord, AuditSink};
use krita_node_base::auth::TokenDigest;
use krita_node_meta::change_access::AccessChange;
use krita_node_meta::testing::{apply, formed, raise_feature};
use krita_node_meta::{Command, Grant, MetaState, Rights, TokenTerms, Version};
use krita_proto::frame::FrameMessage;
use krita_proto::sharding::ShardRing;

use crate::request::ShardRequest;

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

/// Decodes a message as a request to a cluster with one shard.
pub fn shard_request<M: FrameMessage>(message: &M) -> ShardRequest {
    ShardRequest::decode(M::KIND, &encode(message), false, &ShardRing::plain(1), Duration::from_secs(1))
        .unwrap()
        .unwrap()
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
