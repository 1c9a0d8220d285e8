//! Waits for the build of a unique index, for REST and gRPC.

use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_request::access::Caller;
use krita_proto::error::ErrorCode;
use krita_proto::routing::TIMEOUT_MS_MAX;
use krita_proto::v1;

use crate::gateway::Gateway;

/// The pause between two checks of a build.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Waits until a unique index holds, for `timeout_ms` or else for the maximum timeout, but no longer than `limit`.
pub async fn await_unique(
    gateway: &Gateway,
    caller: &Caller,
    name: String,
    timeout_ms: u32,
    limit: Option<Duration>,
) -> Result<(), Failure> {
    let deadline = gateway.deadline(if timeout_ms == 0 { TIMEOUT_MS_MAX } else { timeout_ms }, limit);
    let request = v1::ListIndexes { name, timeout_ms: 0 };
    let name = &request.name;
    while let Ok(left) = deadline.left(gateway.runtime()) {
        let index = gateway.execute_within(caller, &request, Some(left)).await?.indexes.pop();
        let index = index.ok_or_else(|| Failure::invalid(format!("the index {name} has been dropped")))?;
        if index.failed {
            let example =
                index.duplicates.first().map(|it| format!(", such as \"{}\"", it.key.escape_ascii()));
            let message = format!(
                "cannot build the unique index {name}: existing keys violate it{}; its listing has examples; drop \
                 it, correct the data, and create it again",
                example.unwrap_or_default()
            );
            return Err(Failure::new(ErrorCode::UniqueViolation, message));
        }
        if index.ready {
            return Ok(());
        }
        gateway.runtime().sleep(POLL_INTERVAL.min(left)).await;
    }
    let message =
        format!("the unique index {name} does not hold yet; repeat the request to wait for its build");
    Err(Failure::new(ErrorCode::DeadlineExceeded, message))
}
