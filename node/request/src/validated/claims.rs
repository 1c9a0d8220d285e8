//! Validates the requests between nodes that enforce unique indexes.

use krita_node_failure::Failure;
use krita_node_machine::command::unique::STEP_CLAIMS_MAX;
use krita_node_machine::unique::Claim;
use krita_node_machine::versions::CLOCK_MAX;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1::{self, ClaimAction};

use crate::validated::{Decoded, Route, ShardOperation, ShardRequest};

/// A request to a shard's leader about 1 to [`STEP_CLAIMS_MAX`] claims on unique values.
#[derive(Clone, Debug)]
pub enum UniqueClaimRequest {
    /// Store the claims, and return the earlier ones on their values.
    Register(Vec<Claim>),
    /// Report whether each claim's key has the value, and fence the key if not.
    Challenge(Vec<Claim>),
    /// Remove the claims, at a version above this one.
    Release(Vec<Claim>, u64),
}

pub(super) fn check(message: &v1::ClaimStep) -> Decoded {
    let route = Route::to_shard(ShardNumber(message.shard))?;
    let claims: Option<Vec<Claim>> = message.claims.iter().map(Claim::decode).collect();
    let claims = claims.filter(|claims| (1..=STEP_CLAIMS_MAX).contains(&claims.len()));
    let claims = claims.ok_or_else(|| {
        Failure::invalid(format!("the request must have 1 to {STEP_CLAIMS_MAX} valid claims"))
    })?;
    let request = match message.action() {
        ClaimAction::Register => UniqueClaimRequest::Register(claims),
        ClaimAction::Challenge => UniqueClaimRequest::Challenge(claims),
        ClaimAction::Release => UniqueClaimRequest::Release(claims, message.above_version.min(CLOCK_MAX)),
        ClaimAction::Unspecified => return Err(Failure::invalid("the action is not supported by this node")),
    };
    Ok(ShardRequest::new(route, ShardOperation::UniqueClaims(Box::new(request)), message.timeout_ms))
}
