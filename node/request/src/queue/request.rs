//! Validates the requests for queues that are not part of a transaction, on the core that receives them.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_metadata::Rights;
use krita_node_metadata::permissions::Permissions;
use krita_proto::queue::{
    JOBS_MAX, PARTITIONS, START_CURSOR, check_id, check_name, check_partition, check_visibility,
    partition_prefix, queue_prefix,
};
use krita_proto::sharding::ShardRing;
use krita_proto::v1;
use krita_proto::v1::change_queue::Change;
use krita_proto::v1::queue_partition::Action;

use crate::access::{Authorizer, Caller};
use crate::message::Message;
use crate::operation::{KeyAccess, OperationKind};
use crate::queue::{invalid, require_hash_tags};
use crate::validated::{Decoded, Route, ShardOperation, ShardRequest, timeout_of};

/// The number of queues or jobs in a page whose request sets no limit.
const PAGE_DEFAULT: usize = 100;

/// An authorized request that lists, inspects or changes queues.
pub struct QueueRequest {
    pub command: QueueCommand,
    pub timeout: Duration,
}

/// What a [`QueueRequest`] does. Every name is valid.
pub enum QueueCommand {
    /// Lists the queues after the one named `after`, if that is not empty.
    List {
        after: String,
        queues_max: usize,
        visibility: Visibility,
    },
    Inspect {
        queue: String,
    },
    Peek {
        queue: String,
        state: v1::QueueJobState,
        jobs_max: usize,
        cursor: String,
    },
    Change {
        queue: String,
        change: Change,
        cursor: String,
    },
    Get {
        queue: String,
        id: String,
    },
    Withdraw {
        queue: String,
        receive_id: u64,
    },
}

/// Which queues a caller may see.
pub struct Visibility(Option<Rc<Permissions>>);

impl Visibility {
    pub fn includes(&self, queue: &str) -> bool {
        self.0.as_ref().is_none_or(|permissions| permissions.may(Rights::READ, &queue_prefix(queue)))
    }
}

impl QueueRequest {
    /// Validates and authorizes a `ListQueues`, `PeekJobs`, `GetJob` or `ChangeQueue`.
    pub fn authorize(
        authorizer: &Authorizer,
        caller: &Caller,
        message: &Message,
        timeout_default: Duration,
    ) -> Result<Self, Failure> {
        let authorized = |kind, name: &[u8]| -> Result<String, Failure> {
            let queue = check_name(name).map_err(invalid)?;
            let prefix = queue_prefix(queue);
            authorizer.authorize_access(
                caller,
                KeyAccess { reveals_value: true, ..KeyAccess::key(kind, &prefix) },
            )?;
            Ok(queue.to_owned())
        };
        let (command, timeout_ms) = match message {
            Message::ListQueues(list) => {
                let command = match list.queue.is_empty() {
                    true => QueueCommand::List {
                        after: list.cursor.clone(),
                        queues_max: page_size(list.queues_max),
                        visibility: Visibility(authorizer.permissions(caller)?),
                    },
                    false => {
                        QueueCommand::Inspect { queue: authorized(OperationKind::ListQueues, &list.queue)? }
                    }
                };
                (command, list.timeout_ms)
            }
            Message::PeekJobs(peek) => {
                let state = v1::QueueJobState::try_from(peek.state).map_err(|_| unsupported("state"))?;
                let (queue, jobs_max) =
                    (authorized(OperationKind::PeekJobs, &peek.queue)?, page_size(peek.jobs_max));
                (QueueCommand::Peek { queue, state, jobs_max, cursor: peek.cursor.clone() }, peek.timeout_ms)
            }
            Message::GetJob(get) => {
                check_id(&get.id).map_err(invalid)?;
                let queue = authorized(OperationKind::GetJob, &get.queue)?;
                (QueueCommand::Get { queue, id: get.id.clone() }, get.timeout_ms)
            }
            Message::ChangeQueue(request) => {
                check_change(request)?;
                let queue = authorized(OperationKind::ChangeQueue, &request.queue)?;
                let command = match request.change.clone() {
                    Some(change) if request.cursor_first && request.cursor.is_empty() => {
                        QueueCommand::Change { queue, change, cursor: START_CURSOR.to_owned() }
                    }
                    // Without a cursor, a late attempt would include later jobs.
                    Some(Change::Purge(_) | Change::Redrive(_)) if request.cursor.is_empty() => {
                        return Err(Failure::invalid(
                            "a purge, a redrive or a queue's deletion must have a cursor or set cursor_first; \
                             upgrade the client",
                        ));
                    }
                    Some(change) => QueueCommand::Change { queue, change, cursor: request.cursor.clone() },
                    None => QueueCommand::Withdraw { queue, receive_id: request.withdraw },
                };
                (command, request.timeout_ms)
            }
            other => return Err(Failure::invalid(format!("{} is not a request for a queue", other.kind()))),
        };
        Ok(Self { command, timeout: timeout_of(timeout_ms, timeout_default) })
    }

    /// Whether a lost response leaves the outcome unknown.
    pub fn changes_data(&self) -> bool {
        matches!(self.command, QueueCommand::Change { .. } | QueueCommand::Withdraw { .. })
    }
}

/// Validates a `ReceiveJobs`, and fills in its defaults. Also returns the prefix on which it needs permission.
pub(crate) fn check_receive(mut receive: v1::ReceiveJobs) -> Result<(v1::ReceiveJobs, Bytes), Failure> {
    receive.visibility_ms = check_visibility(receive.visibility_ms).map_err(invalid)?;
    receive.jobs_max = receive.jobs_max.clamp(1, JOBS_MAX as u32);
    receive.prefetch = receive.prefetch.min(receive.jobs_max - 1);
    let prefix = queue_prefix(check_name(&receive.queue).map_err(invalid)?);
    Ok((receive, prefix))
}

/// Validates a node's `QueuePartition`, and routes it to the owner of its partition.
pub(crate) fn check_for_partition(mut request: Box<v1::QueuePartition>, ring: &ShardRing) -> Decoded {
    check_name(request.queue.as_bytes()).map_err(invalid)?;
    // Only a node that has seen hash tags turned on sends this, so this node's map is about to follow.
    require_hash_tags(ring.placement()).map_err(|failure| Failure::not_ready(failure.message))?;
    check_partition(&request.queue, request.partition).map_err(invalid)?;
    match &mut request.action {
        Some(Action::Claim(claim)) => {
            claim.visibility_ms = check_visibility(claim.visibility_ms).map_err(invalid)?
        }
        Some(Action::Redrive(redrive)) => check_redrive(redrive)?,
        Some(Action::Purge(purge)) => check_purge(purge)?,
        Some(Action::Find(id)) => check_id(id).map_err(invalid)?,
        Some(Action::Enlist(member)) => {
            let local = check_partition(&request.queue, member.partition).map_err(invalid)?;
            if local < PARTITIONS || local % PARTITIONS != request.partition {
                return Err(Failure::invalid("a local partition must enlist with its own fixed partition"));
            }
        }
        Some(Action::WatchMs(_) | Action::Report(_) | Action::Withdraw(_)) => {}
        Some(Action::Peek(peek)) => peek.jobs_max = peek.jobs_max.min(JOBS_MAX as u32 + 1),
        None => return Err(unsupported("request for a partition")),
    }
    let route = Route::of_key(ring, &partition_prefix(&request.queue, request.partition));
    let timeout_ms = request.timeout_ms;
    Ok(ShardRequest::new(route, ShardOperation::Queue(request), timeout_ms))
}

fn check_change(request: &v1::ChangeQueue) -> Result<(), Failure> {
    match (&request.change, request.withdraw) {
        (Some(Change::Configure(settings)), 0) => settings.check().map_err(invalid),
        (Some(Change::Redrive(redrive)), 0) => check_redrive(redrive),
        (Some(Change::Purge(purge)), 0) => check_purge(purge),
        (Some(_), _) => {
            Err(Failure::invalid("a request must not both change a queue and withdraw a receive"))
        }
        (None, 0) => Err(unsupported("change")),
        (None, _) => Ok(()),
    }
}

fn check_redrive(redrive: &v1::QueueRedrive) -> Result<(), Failure> {
    if redrive.ids.len() > JOBS_MAX {
        return Err(Failure::invalid(format!("a redrive must name at most {JOBS_MAX} jobs")));
    }
    redrive.ids.iter().try_for_each(|id| check_id(id).map_err(invalid))
}

fn check_purge(purge: &v1::QueuePurge) -> Result<(), Failure> {
    if purge.scope() == v1::PurgeScope::Unspecified { Err(unsupported("scope of the purge")) } else { Ok(()) }
}

fn page_size(requested: u32) -> usize {
    if requested == 0 { PAGE_DEFAULT } else { JOBS_MAX.min(requested as usize) }
}

fn unsupported(what: &str) -> Failure {
    Failure::invalid(format!("the {what} is missing or not supported by this node"))
}

#[cfg(test)]
mod tests {
    use krita_node_security::auth::TokenDigest;
    use krita_proto::error::ErrorCode;
    use krita_proto::placement::KeyPlacement;

    use super::*;
    use crate::access::testing::state_with_tokens;
    use crate::header::Request;
    use crate::validated::long_poll::LongPoll;

    fn authorizer() -> Authorizer {
        let authorizer = Authorizer::new(Some(TokenDigest::of("admin")), || 0);
        authorizer.follow(&state_with_tokens(&[
            ("reader", "mail/", Rights::READ),
            ("writer", "mail/", Rights::WRITE),
        ]));
        authorizer
    }

    fn authorize<M: Clone + Into<Message>>(token: &str, request: &M) -> Result<QueueCommand, ErrorCode> {
        let authorizer = authorizer();
        let caller = authorizer.authenticate(token).unwrap();
        let authorized =
            QueueRequest::authorize(&authorizer, &caller, &request.clone().into(), Duration::ZERO);
        authorized.map(|request| request.command).map_err(|failure| failure.code)
    }

    #[test]
    fn redrive_without_a_cursor_must_ask_for_one() {
        for (cursor_first, sent, expected) in [
            (false, "", Err(ErrorCode::InvalidArgument)),
            (true, "", Ok(START_CURSOR)),
            (false, "c", Ok("c")),
        ] {
            let change = Some(Change::Redrive(v1::QueueRedrive::default()));
            let request = v1::ChangeQueue { queue: "mail".into(), change, ..Default::default() };
            let command =
                authorize("admin", &v1::ChangeQueue { cursor_first, cursor: sent.into(), ..request });
            let cursor = command.map(|command| {
                let QueueCommand::Change { cursor, .. } = command else { panic!("a redrive is a change") };
                cursor
            });
            assert_eq!(cursor, expected.map(str::to_owned));
        }
    }

    #[test]
    fn readers_see_only_their_queues_and_change_none() {
        let peek = |queue: &'static str| v1::PeekJobs { queue: queue.into(), ..Default::default() };
        assert!(authorize("reader", &peek("mail")).is_ok());
        assert_eq!(authorize("reader", &peek("mailbox")).err(), Some(ErrorCode::PermissionDenied));
        let Ok(QueueCommand::List { visibility, .. }) = authorize("reader", &v1::ListQueues::default())
        else {
            panic!("every token may list")
        };
        assert_eq!(
            ["mail", "mail/eu", "mailbox"].map(|queue| visibility.includes(queue)),
            [true, true, false]
        );
        let change = Some(Change::Redrive(v1::QueueRedrive::default()));
        let redrive = v1::ChangeQueue { queue: "mail".into(), change, ..Default::default() };
        for token in ["reader", "writer"] {
            assert_eq!(authorize(token, &redrive).err(), Some(ErrorCode::PermissionDenied));
        }
    }

    #[test]
    fn reader_gets_and_checks_a_job_but_cannot_change_it() {
        use krita_proto::queue::JobEdit;
        let get = v1::GetJob { queue: "mail".into(), id: "0".repeat(32), timeout_ms: 0 };
        assert!(authorize("reader", &get).is_ok());
        assert_eq!(authorize("writer", &get).err(), Some(ErrorCode::PermissionDenied));
        let withdraw = v1::ChangeQueue { queue: "mail".into(), withdraw: 7, ..Default::default() };
        assert_eq!(authorize("reader", &withdraw).err(), Some(ErrorCode::PermissionDenied));
        let (authorizer, ring) = (authorizer(), ShardRing::plain(1).with_placement(KeyPlacement::HashTag));
        let may = |token, edit: JobEdit| {
            let operation = Some(edit.to_operation("mail".into(), format!("0-{}-1", get.id)));
            let operations = vec![v1::Operation { operation }];
            let transact = v1::Transact { shard: 1, operations, ..Default::default() };
            let request = ShardRequest::of_node(transact, &ring, Duration::ZERO);
            authorizer.authorize(&authorizer.authenticate(token).unwrap(), &mut request.unwrap()).is_ok()
        };
        let edits = [JobEdit::Check, JobEdit::Cancel, JobEdit::Reschedule(0)];
        assert_eq!(edits.map(|edit| may("reader", edit)), [true, false, false]);
        assert_eq!(edits.map(|edit| may("writer", edit)), [false, true, true]);
    }

    #[test]
    fn write_permission_allows_sending_but_not_receiving() {
        let (authorizer, ring) = (authorizer(), ShardRing::plain(1).with_placement(KeyPlacement::HashTag));
        let may_send = |token, queue: &'static str| {
            let send = v1::OperationSend { queue: queue.into(), id: "0".repeat(32), ..Default::default() };
            let operations = vec![v1::Operation { operation: Some(v1::operation::Operation::Send(send)) }];
            let transact = v1::Transact { shard: 1, operations, ..Default::default() };
            let request = ShardRequest::of_node(transact, &ring, Duration::ZERO);
            authorizer.authorize(&authorizer.authenticate(token).unwrap(), &mut request.unwrap()).is_ok()
        };
        assert!(may_send("writer", "mail") && !may_send("writer", "other") && !may_send("reader", "mail"));
        let request =
            Request::new(Caller::Node, v1::ReceiveJobs { queue: "mail".into(), ..Default::default() });
        let receive = LongPoll::validate(&request, Duration::ZERO).unwrap();
        for token in ["reader", "writer"] {
            assert!(
                authorizer
                    .authorize_access(&authorizer.authenticate(token).unwrap(), receive.access())
                    .is_err()
            );
        }
    }
}
