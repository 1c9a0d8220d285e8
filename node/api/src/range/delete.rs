//! Validates and authorizes a `DeleteRange` on the core that receives it.

use std::time::Duration;

use bytes::Bytes;
use krita_node_base::failure::Failure;
use krita_node_base::tenant::Tenant;
use krita_node_machine::command::step::KeyRange;
use krita_proto::queue::START_CURSOR;
use krita_proto::range_delete::{KEEP_QUEUES, without_report};
use krita_proto::routing::TIMEOUT_MS_MAX;
use krita_proto::v1;
use prost::Message as _;

use crate::access::{Authorizer, Caller};
use crate::operation::{KeyAccess, OperationKind};
use crate::range::query::key_range;
use crate::request::malformed;

/// A range delete's cursor is this prefix followed by the cursor of its query. The prefix alone means the start of the
/// range. So even after a partly deleted first page, the reply can report the count and make the client repeat that
/// page.
const CURSOR_TAG: &str = "d";

/// Precedes the bound in a cursor. The bound, in decimal, and a hyphen come before the rest.
const BOUND_TAG: &str = "b";

/// Which versions a request may delete.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VersionBound {
    /// All that exist when the node reads the request.
    None,
    /// The request only asks for a cursor with a bound.
    Wanted,
    /// Those up to this one.
    AtMost(u64),
}

/// When a delete fixes its bound.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bounding {
    /// For native clients, all releases of which follow cursors.
    Always,
    /// For REST and gRPC, whose callers may expect their first request to delete a small range.
    OnRequest,
}

/// An authorized request to delete one page of a range.
pub struct RangeDelete {
    /// The range to delete, which may be empty.
    pub range: KeyRange,
    /// The cursor of the query that lists the keys to delete.
    pub position: String,
    pub bound: VersionBound,
    /// Whether the keys of queues are spared.
    pub keeps_queues: bool,
    /// Whether the caller expects the deleted queues in the reply's cursor.
    pub reports_in_cursor: bool,
    /// Whether the previous page was the last, and had a cursor only for its report.
    pub is_finished: bool,
    pub tenant: Tenant,
    /// The caller's name, for the cluster's events.
    pub caller: String,
    pub timeout: Duration,
}

impl RangeDelete {
    /// Decodes, validates and authorizes an encoded `DeleteRange`.
    pub fn authorize(
        authorizer: &Authorizer,
        caller: &Caller,
        body: &Bytes,
        timeout_default: Duration,
        bounding: Bounding,
    ) -> Result<Self, Failure> {
        let request = v1::DeleteRange::decode(body.clone()).map_err(malformed)?;
        let v1::DeleteRange { start, end, prefix, all, timeout_ms, keep_queues, reads_queues, .. } = request;
        if start.is_empty() && end.is_empty() && prefix.is_empty() && !all {
            return Err(Failure::invalid(
                "a range delete must have a prefix, a start or an end; set `all` to delete every key",
            ));
        }
        let range = key_range(&start, &end, &prefix)?;
        // Also require the permission for a query, because the count and the cursor reveal keys.
        for kind in [OperationKind::DeleteRange, OperationKind::Query] {
            authorizer.authorize_access(caller, KeyAccess::range(kind, &range.start, &range.end))?;
        }
        let asks_for_bound = request.cursor == START_CURSOR;
        let cursor = if asks_for_bound { "" } else { &request.cursor };
        let wants_bound = asks_for_bound || request.cursor_first || bounding == Bounding::Always;
        let (bound, rest) = match split_bound(without_report(cursor)) {
            (Some(version), rest) => (VersionBound::AtMost(version), rest),
            (None, rest @ ("" | KEEP_QUEUES)) if wants_bound => (VersionBound::Wanted, rest),
            (None, rest) => (VersionBound::None, rest),
        };
        let keeping = rest.strip_prefix(KEEP_QUEUES);
        if keep_queues && keeping.is_none() && !rest.is_empty() {
            return Err(Failure::invalid("the cursor is from a delete without keep_queues: omit it"));
        }
        let position = if rest.is_empty() { Some("") } else { keeping.or(rest.strip_prefix(CURSOR_TAG)) };
        let position = position.ok_or_else(|| {
            Failure::invalid("the cursor must be empty, or from the previous reply for the same range")
        })?;
        let timeout = match timeout_ms {
            0 => timeout_default,
            milliseconds => Duration::from_millis(milliseconds.min(TIMEOUT_MS_MAX).into()),
        };
        Ok(Self {
            range,
            position: position.to_owned(),
            bound,
            keeps_queues: keep_queues || keeping.is_some(),
            reports_in_cursor: !reads_queues,
            is_finished: rest.is_empty() && !cursor.is_empty(),
            tenant: caller.tenant(),
            caller: authorizer.name_of(caller),
            timeout,
        })
    }

    /// The request's own timeout, or the default if it has none.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// The cursor with which the delete continues at a query's cursor.
    pub fn cursor_at(&self, position: &str, bound: VersionBound) -> String {
        let tag = if self.keeps_queues { KEEP_QUEUES } else { CURSOR_TAG };
        match bound {
            VersionBound::AtMost(version) => format!("{BOUND_TAG}{version}-{tag}{position}"),
            VersionBound::None | VersionBound::Wanted => format!("{tag}{position}"),
        }
    }
}

/// Returns the bound of a cursor, if it has one, and the rest.
fn split_bound(cursor: &str) -> (Option<u64>, &str) {
    let split = || {
        let (digits, rest) = cursor.strip_prefix(BOUND_TAG)?.split_once('-')?;
        (!rest.is_empty()).then_some((Some(digits.parse().ok()?), rest))
    };
    split().unwrap_or((None, cursor))
}

#[cfg(test)]
mod tests {
    use krita_node_base::auth::TokenDigest;
    use krita_node_meta::Rights;
    use krita_proto::error::ErrorCode;

    use super::*;
    use crate::access::testing::{encode, shard_request, state_with_tokens};

    fn authorize(token: &str, request: v1::DeleteRange) -> Result<KeyRange, ErrorCode> {
        let authorizer = Authorizer::new(Some(TokenDigest::of("admin")), || 0);
        authorizer.follow(&state_with_tokens(&[
            ("reader", "shop/", Rights::READ),
            ("writer", "shop/", Rights::WRITE),
            ("owner", "shop/", Rights::ADMINISTER),
        ]));
        let caller = authorizer.authenticate(token).unwrap();
        let request =
            RangeDelete::authorize(&authorizer, &caller, &encode(&request), Duration::ZERO, Bounding::Always);
        request.map(|request| request.range).map_err(|failure| failure.code)
    }

    fn prefix(prefix: &'static str) -> v1::DeleteRange {
        v1::DeleteRange { prefix: prefix.into(), ..Default::default() }
    }

    #[test]
    fn range_delete_requires_read_and_write_permission_on_the_whole_range() {
        let narrowed = v1::DeleteRange { start: "shop/5".into(), ..prefix("shop/") };
        assert_eq!(
            authorize("owner", narrowed),
            Ok(KeyRange { start: "shop/5".into(), end: "shop0".into() })
        );
        let open_ended = v1::DeleteRange { start: "shop/".into(), ..Default::default() };
        for (token, request) in [
            ("reader", prefix("shop/")),
            ("writer", prefix("shop/")),
            ("owner", prefix("shop")),
            ("owner", open_ended),
        ] {
            assert_eq!(authorize(token, request), Err(ErrorCode::PermissionDenied), "{token}");
        }
    }

    #[test]
    fn queues_are_spared_by_the_field_or_by_the_released_cursor() {
        let authorizer = Authorizer::new(None, || 0);
        for (keep_queues, cursor, expected) in [
            (false, "", Some(false)),
            (true, "", Some(true)),
            (false, "keep-queues", Some(true)),
            (true, "keep-queues", Some(true)),
            (true, CURSOR_TAG, None),
        ] {
            let body = encode(&v1::DeleteRange { keep_queues, cursor: cursor.into(), ..prefix("a") });
            let request =
                RangeDelete::authorize(&authorizer, &Caller::Node, &body, Duration::ZERO, Bounding::Always);
            assert_eq!(request.ok().map(|it| it.keeps_queues), expected, "{keep_queues}, {cursor:?}");
        }
    }

    fn decode(request: &v1::DeleteRange, bounding: Bounding) -> RangeDelete {
        let authorizer = Authorizer::new(None, || 0);
        RangeDelete::authorize(&authorizer, &Caller::Node, &encode(request), Duration::ZERO, bounding)
            .unwrap()
    }

    #[test]
    fn first_request_wants_a_bound_if_it_is_native_or_asks_for_one() {
        for (bounding, cursor_first, cursor, expected) in [
            (Bounding::Always, false, "", VersionBound::Wanted),
            (Bounding::Always, false, KEEP_QUEUES, VersionBound::Wanted),
            (Bounding::Always, false, "dAA", VersionBound::None),
            (Bounding::OnRequest, false, "", VersionBound::None),
            (Bounding::OnRequest, false, START_CURSOR, VersionBound::Wanted),
            (Bounding::OnRequest, true, "", VersionBound::Wanted),
            (Bounding::OnRequest, true, "q61-b7-d", VersionBound::AtMost(7)),
        ] {
            let request = v1::DeleteRange { cursor_first, cursor: cursor.into(), ..prefix("a") };
            let decoded = decode(&request, bounding);
            assert_eq!((decoded.bound, decoded.is_finished), (expected, false), "{bounding:?}, {request:?}");
        }
    }

    #[test]
    fn cursor_carries_the_bound_the_position_and_the_option_for_queues() {
        for (keep_queues, position) in [(false, ""), (true, ""), (false, "b1-d"), (true, "AA-_")] {
            let first = decode(&v1::DeleteRange { keep_queues, ..prefix("a") }, Bounding::Always);
            let cursor = first.cursor_at(position, VersionBound::AtMost(42));
            let next = decode(&v1::DeleteRange { cursor, ..prefix("a") }, Bounding::Always);
            assert_eq!(
                (next.bound, &*next.position, next.keeps_queues),
                (VersionBound::AtMost(42), position, keep_queues)
            );
        }
    }

    #[test]
    fn only_nodes_may_report_a_range_delete() {
        let change = v1::cluster_change::Change::RangeDeleted(v1::MetaRangeDeletion::default());
        let report = v1::ClusterChange { change: Some(change), timeout_ms: 0, id: None };
        assert!(shard_request(&report).is_between_nodes());
    }

    #[test]
    fn deleting_the_whole_key_space_requires_confirmation() {
        assert_eq!(authorize("admin", prefix("")), Err(ErrorCode::InvalidArgument));
        assert_eq!(authorize("admin", v1::DeleteRange { all: true, ..prefix("") }), Ok(KeyRange::default()));
    }

    #[test]
    fn cursor_that_is_not_from_a_range_delete_is_rejected() {
        for cursor in ["abc", "b7-", "b-d", "bx-d", "b7-start", "b99999999999999999999-d"] {
            let request = v1::DeleteRange { cursor: cursor.to_owned(), ..prefix("shop/") };
            assert_eq!(authorize("admin", request), Err(ErrorCode::InvalidArgument), "{cursor}");
        }
    }
}
