//! Decodes and validates the parts of requests that set deadlines.

use krita_node_failure::Failure;
use krita_node_machine::command::Expiry;
use krita_proto::expiry::{TtlError, check_lease_ttl, check_ttl};
use krita_proto::v1;

use crate::validated::{Action, Condition, KeyOperation};

/// The latest allowed expiry time: 1 January 2200. A later one is probably in the wrong unit.
const AT_MS_MAX: u64 = 7_258_118_400_000;

pub(crate) fn ttl(ttl_ms: u64) -> Result<u64, Failure> {
    check_ttl(ttl_ms).map_err(invalid)
}

pub(crate) fn expiry(wire: Option<v1::Expiry>) -> Result<Expiry, Failure> {
    use v1::expiry::Expiry as Kind;
    match wire.and_then(|wire| wire.expiry) {
        Some(Kind::TtlMs(ttl_ms)) => Ok(Expiry::After { ttl_ms: ttl(ttl_ms)? }),
        Some(Kind::AtMs(at_ms @ 1..=AT_MS_MAX)) => Ok(Expiry::At { at_ms }),
        Some(Kind::AtMs(_)) => {
            Err(Failure::invalid("a deadline must be in milliseconds since 1970, and before the year 2200"))
        }
        Some(Kind::KeepTtl(true)) => Ok(Expiry::Keep),
        Some(Kind::KeepTtl(false)) | None => {
            Err(Failure::invalid("an expiring put must set ttl_ms, keep_ttl or at_ms"))
        }
    }
}

pub(crate) fn touch(wire: &v1::OperationTouch) -> Result<Action, Failure> {
    match wire.ttl_ms.is_some() == wire.persist {
        true => Err(Failure::invalid("a touch must set either ttl_ms or persist")),
        false => Ok(Action::Touch { ttl_ms: wire.ttl_ms.map(ttl).transpose()? }),
    }
}

pub(crate) fn renewal(wire: v1::OperationRenew) -> Result<KeyOperation, Failure> {
    let action = Action::Renew { ttl_ms: check_lease_ttl(wire.ttl_ms).map_err(invalid)? };
    Ok(KeyOperation { key: wire.key, action, condition: Some(Condition::Version(wire.version)) })
}

fn invalid(error: TtlError) -> Failure {
    Failure::invalid(error.to_string())
}
