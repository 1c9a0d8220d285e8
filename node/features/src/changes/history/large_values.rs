//! Reads a large value from the pieces that an archived history keeps of it, on the core that serves the watch.

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_machine::history::{LargeValue, Position, is_piece};
use krita_proto::error::ErrorCode;
use krita_proto::keys::successor;
use krita_proto::ring::HashRange;
use krita_proto::routing::PAGE_BYTES_MAX;
use krita_proto::v1::{self, HistoryMode};

use crate::changes::history::interface::HistoryError;
use crate::changes::history::page::{position_from_wire, position_to_wire};
use crate::changes::history::router::{Host, Router};

/// How long a new leader may take to resolve the change's version again.
const WAIT_MS: u32 = 500;

/// Returns the value that a change omits, or `None` if the history has no copy of it.
pub(super) async fn read<H: Host>(
    router: &Router<H>,
    change: &v1::Change,
) -> Result<Option<Bytes>, HistoryError> {
    let v1::Change { ref key, version, transaction, .. } = *change;
    let ring = router.host().ring();
    let (shard, part) = (ring.shard_of(key), HashRange::at(ring.position(key)));
    let unavailable = |failure| HistoryError::Unavailable { shards: vec![shard], failure };
    let request = v1::ReadHistory {
        mode: HistoryMode::Pieces.into(),
        ranges: vec![v1::HistoryRange { start: key.clone(), end: successor(key), after: 0 }],
        resolve: version,
        wait_ms: WAIT_MS,
        page_bytes_max: PAGE_BYTES_MAX as u32,
        ..Default::default()
    };
    let start = Position { version, transaction, imported: None, ordinal: 0 };
    let (mut next, mut value) = (start, LargeValue::default());
    while next.transaction_start() == start {
        let batch =
            router.batches(vec![position_to_wire(shard, part, next)]).pop().expect("it has one shard");
        let page = match router.send(batch, request.clone()).await.pop().expect("each shard has a result").1 {
            Ok(page) => page,
            // A leader of an older release does not know the mode, and has no pieces.
            Err(failure) if matches!(failure.code, ErrorCode::InvalidArgument | ErrorCode::HistoryGone) => {
                break;
            }
            Err(failure) => return Err(unavailable(failure)),
        };
        let is_wanted =
            |it: &&v1::Change| is_piece(it) && (it.version, it.transaction) == (version, transaction);
        if let Some(value) = page.changes.iter().filter(is_wanted).find_map(|piece| value.push(&piece.value))
        {
            return Ok(Some(value));
        }
        let advanced = page.next.as_ref().and_then(position_from_wire).filter(|position| *position > next);
        next =
            advanced.ok_or_else(|| unavailable(Failure::unavailable("the version is not resolved yet")))?;
    }
    Ok(None)
}
