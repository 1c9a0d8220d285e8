//! The token that names the owner of locks.

use krita_proto::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::rest::error::RestError;

/// An opaque string that identifies the holder of for-update locks.
// The owner's `began_ms` and `id`, big-endian, in hexadecimal.
#[derive(Serialize, Deserialize, JsonSchema, Debug)]
#[serde(transparent)]
#[schemars(inline)]
pub(crate) struct LockToken(#[schemars(pattern("^[0-9a-f]{32}$"))] String);

impl LockToken {
    pub(crate) fn from_wire(owner: v1::LockOwner) -> Self {
        Self(hex::encode([owner.began_ms.to_be_bytes(), owner.id.to_be_bytes()].as_flattened()))
    }

    pub(super) fn into_wire(self) -> Result<v1::LockOwner, RestError> {
        let mut parts = [[0; 8]; 2];
        let decoded = hex::decode_to_slice(&self.0, parts.as_flattened_mut());
        let [began_ms, id] = parts.map(u64::from_be_bytes);
        match decoded.is_ok() && began_ms != 0 && id != 0 {
            true => Ok(v1::LockOwner { began_ms, id }),
            false => {
                Err(RestError::invalid("invalid lock token: pass it exactly as POST /v1/locks returned it"))
            }
        }
    }
}
