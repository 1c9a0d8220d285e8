//! Validates and authorizes a `DeleteRange` on the core that receives it.

use std::time::Duration;

use krita_engine::Direction;
use krita_node_failure::Failure;
use krita_node_limits::tenant::Tenant;
use krita_node_machine::command::step::KeyRange;
use krita_node_security::cursor_key::CursorKey;
use krita_proto::queue::START_CURSOR;
use krita_proto::range_delete::{KEEP_QUEUES, WITH_QUEUES, covers_queue};
use krita_proto::v1;
use prost::Message as _;

use crate::access::{Authorizer, Caller};
use crate::operation::{KeyAccess, OperationKind};
use crate::range::position::CursorCodec;
use crate::range::query::key_range;
use crate::validated::timeout_of;

/// A cursor is this letter, the bound in decimal, a hyphen, a tag that says what becomes of queues, and the cursor of
/// the query that lists the keys. The last is empty at the start of the range, so that a first page can be repeated.
const BOUND_TAG: &str = "b";

/// The tag of a delete that a node of 0.4.0 has begun without `keep_queues`. It continues with the default.
const RELEASED_TAG: &str = "d";

/// Which versions a request may delete.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VersionBound {
    /// None: the request only gets a cursor with a bound.
    Wanted,
    /// Those up to this one.
    AtMost(u64),
}

/// What becomes of the queues in the range.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Queues {
    Spare,
    Delete,
}

/// An authorized request to delete one page of a range.
pub struct RangeDelete {
    /// The range to delete, which may be empty.
    pub range: KeyRange,
    /// The cursor of the query that lists the keys to delete.
    pub position: String,
    /// The key that seals such cursors.
    pub cursor_key: Option<CursorKey>,
    pub bound: VersionBound,
    pub queues: Queues,
    pub tenant: Tenant,
    /// The caller's name, for the cluster's events.
    pub caller: String,
    pub timeout: Duration,
}

impl RangeDelete {
    /// Validates and authorizes a `DeleteRange`.
    pub fn authorize(
        authorizer: &Authorizer,
        caller: &Caller,
        request: &v1::DeleteRange,
        timeout_default: Duration,
    ) -> Result<Self, Failure> {
        let v1::DeleteRange { ref start, ref end, ref prefix, all, keep_queues, delete_queues, .. } =
            *request;
        if start.is_empty() && end.is_empty() && prefix.is_empty() && !all {
            return Err(Failure::invalid(
                "a range delete must have a prefix, a start or an end; set `all` to delete every key",
            ));
        }
        let range = key_range(start, end, prefix)?;
        // Also require the permission for a query, because the count and the cursor reveal keys.
        for kind in [OperationKind::DeleteRange, OperationKind::Query] {
            authorizer.authorize_access(caller, KeyAccess::range(kind, &range.start, &range.end))?;
        }
        let (bound, rest) = split_bound(if request.cursor == START_CURSOR { "" } else { &request.cursor });
        let tags =
            [(WITH_QUEUES, Queues::Delete), (KEEP_QUEUES, Queues::Spare), (RELEASED_TAG, Queues::Spare)];
        let (position, queues) = match rest {
            "" => Some(("", if delete_queues { Queues::Delete } else { Queues::Spare })),
            rest => tags.into_iter().find_map(|(tag, queues)| Some((rest.strip_prefix(tag)?, queues))),
        }
        .ok_or_else(|| {
            Failure::invalid("the cursor must be empty, or from the previous reply for the same range")
        })?;
        if (keep_queues && queues == Queues::Delete) || (delete_queues && queues == Queues::Spare) {
            return Err(Failure::invalid(
                "all requests of a range delete must either keep queues or delete them: check keep_queues, \
                 delete_queues and the cursor",
            ));
        }
        Ok(Self {
            range,
            position: position.to_owned(),
            cursor_key: authorizer.cursor_key()?,
            bound,
            queues,
            tenant: caller.tenant(),
            caller: authorizer.name_of(caller),
            timeout: timeout_of(request.timeout_ms, timeout_default),
        })
    }

    /// The cursor with which the delete continues at a query's cursor.
    pub fn cursor_at(&self, position: &str, bound: VersionBound) -> String {
        let tag = match self.queues {
            Queues::Spare => KEEP_QUEUES,
            Queues::Delete => WITH_QUEUES,
        };
        match bound {
            VersionBound::AtMost(version) => format!("{BOUND_TAG}{version}-{tag}{position}"),
            VersionBound::Wanted => format!("{tag}{position}"),
        }
    }

    /// Whether this queue is deleted. One that may have keys outside the range is spared as a whole.
    pub fn deletes_queue(&self, queue: &str) -> bool {
        self.queues == Queues::Delete && covers_queue(&self.range.start, &self.range.end, queue)
    }
}

/// The codec for the cursors of the query that lists a range's keys.
pub fn listing_cursors(KeyRange { start, end }: &KeyRange) -> CursorCodec {
    let identity = v1::Query { start: start.clone(), end: end.clone(), ..Default::default() };
    CursorCodec::new(Direction::Forward, &identity.encode_to_vec())
}

/// Returns the bound of a cursor, and the rest.
pub fn split_bound(cursor: &str) -> (VersionBound, &str) {
    let split = || {
        let (digits, rest) = cursor.strip_prefix(BOUND_TAG)?.split_once('-')?;
        (!rest.is_empty()).then_some((VersionBound::AtMost(digits.parse().ok()?), rest))
    };
    split().unwrap_or((VersionBound::Wanted, cursor))
}

#[cfg(test)]
mod tests {
    use krita_node_metadata::Rights;
    use krita_node_security::auth::TokenDigest;
    use krita_proto::error::ErrorCode;

    use super::*;
    use crate::access::testing::{shard_request, state_with_tokens};
    use crate::range::position::Position;
    use crate::range::query::ClientQuery;

    fn authorize(token: &str, request: v1::DeleteRange) -> Result<KeyRange, ErrorCode> {
        let authorizer = Authorizer::new(Some(TokenDigest::of("admin")), || 0);
        authorizer.follow(&state_with_tokens(&[
            ("reader", "shop/", Rights::READ),
            ("writer", "shop/", Rights::WRITE),
            ("owner", "shop/", Rights::ADMINISTER),
        ]));
        let caller = authorizer.authenticate(token).unwrap();
        let request = RangeDelete::authorize(&authorizer, &caller, &request, Duration::ZERO);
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

    fn decode(request: &v1::DeleteRange) -> Option<RangeDelete> {
        RangeDelete::authorize(&Authorizer::new(None, || 0), &Caller::Node, request, Duration::ZERO).ok()
    }

    #[test]
    fn queues_are_spared_unless_the_field_or_the_cursor_includes_them() {
        for (keep_queues, delete_queues, cursor, expected) in [
            (false, false, "", Some(Queues::Spare)),
            (true, false, "", Some(Queues::Spare)),
            (true, false, KEEP_QUEUES, Some(Queues::Spare)),
            (false, false, "b7-d", Some(Queues::Spare)),
            (false, true, START_CURSOR, Some(Queues::Delete)),
            (false, false, WITH_QUEUES, Some(Queues::Delete)),
            (true, true, "", None),
            (true, false, "b7-with-queues", None),
            (false, true, "b7-keep-queues", None),
        ] {
            let request =
                v1::DeleteRange { keep_queues, delete_queues, cursor: cursor.into(), ..prefix("a") };
            assert_eq!(decode(&request).map(|it| it.queues), expected, "{request:?}");
        }
    }

    #[test]
    fn request_whose_cursor_has_no_bound_wants_one() {
        for cursor in ["", START_CURSOR, KEEP_QUEUES, WITH_QUEUES, "dAA"] {
            let request = v1::DeleteRange { cursor: cursor.into(), ..prefix("a") };
            assert_eq!(decode(&request).unwrap().bound, VersionBound::Wanted, "{cursor:?}");
        }
    }

    #[test]
    fn cursor_carries_the_bound_the_position_and_the_option_for_queues() {
        for (delete_queues, position) in [(false, ""), (true, ""), (false, "b1-d"), (true, "AA-_")] {
            let first = decode(&v1::DeleteRange { delete_queues, ..prefix("a") }).unwrap();
            let cursor = first.cursor_at(position, VersionBound::AtMost(42));
            let next = decode(&v1::DeleteRange { cursor, ..prefix("a") }).unwrap();
            assert_eq!(
                (next.bound, &*next.position, next.queues),
                (VersionBound::AtMost(42), position, first.queues)
            );
        }
    }

    #[test]
    fn query_accepts_the_cursors_of_a_listing() {
        let range = decode(&prefix("a")).unwrap().range;
        let position = Position::Ascending("ab".into());
        let cursor = listing_cursors(&range).encode(&position);
        let wire = v1::Query { start: range.start, end: range.end, cursor, ..Default::default() };
        let query =
            ClientQuery::authorize(&Authorizer::new(None, || 0), &Caller::Node, &wire, Duration::ZERO);
        assert_eq!(query.unwrap().start, position);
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
