//! The ordinary operation that an `OperationOnce` becomes. Clients and front ends route by it, and shards apply it.

use bytes::Bytes;

use crate::v1;
use crate::v1::operation::Operation as Kind;

const TTL_MS_DEFAULT: u64 = 24 * 3_600_000;

impl v1::OperationOnce {
    /// Returns the put that creates the marker with `value`, or with `check_only` the check that it is absent.
    pub fn to_operation(&self, value: Bytes) -> v1::Operation {
        let key = self.key.clone();
        let condition = Some(v1::Condition { condition: Some(v1::condition::Condition::IfVersion(0)) });
        let expiry = Some(v1::expiry::Expiry::TtlMs(self.ttl_ms.unwrap_or(TTL_MS_DEFAULT)));
        let expiry = Some(v1::Expiry { expiry });
        let kind = match self.check_only {
            true => Kind::Check(v1::OperationCheck { key, condition }),
            false => Kind::PutExpiring(v1::OperationPutExpiring { key, value, condition, expiry }),
        };
        v1::Operation { operation: Some(kind) }
    }

    /// Returns the empty operation in whose place this one stands.
    ///
    /// # Errors
    /// There is none at its position.
    pub fn place_in<'a>(
        &self,
        operations: &'a mut [v1::Operation],
    ) -> Result<&'a mut v1::Operation, &'static str> {
        let place = operations.get_mut(self.position as usize).filter(|it| it.operation.is_none());
        place.ok_or("a request with once must have an empty operation at its position")
    }
}
