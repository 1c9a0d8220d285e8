//! Translates the operations on jobs into conditional operations on keys, when a transaction is decoded. The rest of
//! the transaction's path does not know about queues.
//!
//! The translation is a pure function of the request, so every retry has the same keys and the same digest. The
//! operations that stand for one job are consecutive and share its position, and the first has a condition. `placement`
//! and `leased` adapt them to each attempt.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_proto::error::ErrorCode;
use krita_proto::placement::KeyPlacement;
use krita_proto::queue::{JOBS_MAX, JobHandle, Receipt, check_visibility, partition_of};
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Kind;
use prost::Message as _;

use crate::queue::layout::{Area, Layout, LeaseClaim, label, parse};
use crate::queue::{invalid, leased, require_hash_tags};
use crate::validated::transaction::Transaction;
use crate::validated::{Action, Condition, KeyOperation};

/// The condition on a claim's timer, which holds until the visibility timeout.
pub const EXISTS: Condition = Condition::NotVersion(0);

/// Translates the operations on jobs of one request. Each comes with its position, and so does each result.
pub fn translate(
    jobs: &[(usize, v1::Operation)],
    placement: KeyPlacement,
) -> Result<Vec<(usize, KeyOperation)>, Failure> {
    require_hash_tags(placement)?;
    if jobs.len() > JOBS_MAX {
        let count = jobs.len();
        return Err(Failure::invalid(format!(
            "a request must send or update at most {JOBS_MAX} jobs, not {count}"
        )));
    }
    let (mut translator, mut translated) = (Translator::default(), Vec::new());
    let superseded = superseded_edits(jobs);
    for (position, job) in jobs.iter().filter(|(position, _)| !superseded.contains(position)) {
        let at_position = |failure| Failure { operation: *position as u32, ..failure };
        let operations = translator.translate(job).map_err(at_position)?;
        translated.extend(operations.into_iter().map(|operation| (*position, operation)));
    }
    Ok(translated)
}

impl Transaction {
    /// Whether the request has an operation on a job.
    pub fn has_jobs(&self) -> bool {
        (0..self.operations.len()).any(|index| self.is_part_of_next(index))
    }

    /// Whether the operation at this index of `operations` stands for the same job as the next one.
    pub fn is_part_of_next(&self, index: usize) -> bool {
        matches!(self.operations.get(index..index + 2), Some([(one, _), (other, _)]) if one == other)
    }

    /// The keys of the claimed jobs that the transaction acknowledges.
    pub fn acknowledged_keys(&self) -> impl Iterator<Item = &Bytes> {
        self.operations.chunk_by(|one, next| one.0 == next.0).filter_map(|job| {
            let (claimed, is_ack) = match job {
                [(_, timer), .., (_, sent)] if matches!(timer.condition, Some(Condition::Unchanged(_))) => {
                    (sent, sent.action == Action::Delete)
                }
                [(_, claimed), _] => (claimed, claimed.action == Action::Delete),
                [(_, claimed), _, (_, result)] => (claimed, result.action == put_result(None)),
                _ => return None,
            };
            (is_ack && matches!(parse(&claimed.key)?.area, Area::Claimed | Area::Sent))
                .then_some(&claimed.key)
        })
    }

    /// Exempts the sends to a queue from its maximum depth if the transaction acknowledges as many of its jobs. A
    /// cancellation does not count, because its job may be a dead letter, which adds nothing to the depth.
    ///
    /// All releases must agree on a request's digest and on the ranks of its keys. So call this after computing the
    /// digest. It removes only the condition of a check.
    pub(crate) fn exempt_replacements(&mut self) {
        let mut sent =
            self.operations.iter().filter_map(|(_, it)| queue_of(&it.key, &[Area::New])).peekable();
        if self.acknowledged_keys().next().is_none() || sent.peek().is_none() {
            return;
        }
        let mut growth = BTreeMap::<String, i64>::new();
        for queue in sent {
            *growth.entry(queue).or_default() += 1;
        }
        for queue in self.acknowledged_keys().filter_map(|key| queue_of(key, &[Area::Claimed, Area::Sent])) {
            *growth.entry(queue).or_default() -= 1;
        }
        for job in self.operations.chunk_by_mut(|one, next| one.0 == next.0) {
            if let [(_, check), _, ..] = job
                && let Some(queue) = queue_of(&check.key, &[Area::Full])
                && growth.get(&queue).is_some_and(|jobs| *jobs <= 0)
            {
                check.condition = None;
            }
        }
    }

    /// Turns the failed condition of an operation on a job into that operation's own error.
    pub fn describe_job_failure(&self, failure: Failure) -> Failure {
        let first = self.operations.iter().position(|(position, _)| *position == failure.operation as usize);
        let Some(first) =
            first.filter(|index| failure.code == ErrorCode::ConditionFailed && self.is_part_of_next(*index))
        else {
            return failure;
        };
        let full = "cannot send the job: the queue has reached its maximum depth; nothing was applied";
        let described = match parse(&self.operations[first].1.key).map(|key| key.area) {
            Some(Area::Full) => Failure::new(ErrorCode::QueueFull, full),
            Some(Area::Id) => job_changed(),
            Some(_) | None => job_lost(),
        };
        Failure { operation: failure.operation, ..described }
    }
}

/// The queue that has `key` in one of these areas.
pub(crate) fn queue_of(key: &[u8], areas: &[Area]) -> Option<String> {
    let parsed = parse(key).filter(|parsed| areas.contains(&parsed.area))?;
    Some(Layout::of_prefix(parsed.prefix)?.queue().to_owned())
}

/// The failure of an ack, a nack or an extension whose claim has ended.
pub fn job_lost() -> Failure {
    Failure::new(
        ErrorCode::JobLost,
        "the receipt is no longer valid: the job's visibility timeout has passed, or the job was already acknowledged, \
         nacked or purged; nothing was applied",
    )
}

fn job_changed() -> Failure {
    Failure::new(
        ErrorCode::JobLost,
        "the job has changed since it was read: get it again; nothing was applied",
    )
}

/// Returns the positions of the operations that another one with the same handle makes redundant. A client that reads a
/// job by the ids of its duplicates gets one handle for all. A cancellation prevails, and otherwise the last new time.
fn superseded_edits(jobs: &[(usize, v1::Operation)]) -> BTreeSet<usize> {
    let mut prevailing = BTreeMap::new();
    let mut superseded = BTreeSet::new();
    for (position, job) in jobs {
        let Some(handle) = JobHandle::of(job) else { continue };
        // The translation rejects an invalid operation.
        let Some(Ok((queue, _))) = partition_of(job) else { continue };
        let is_cancel = matches!(job.operation, Some(Kind::Ack(_)));
        let is_reschedule = matches!(job.operation, Some(Kind::Nack(_)));
        let rank = (is_cancel, is_reschedule, *position);
        let best = prevailing.entry((queue, handle.to_string())).or_insert(rank);
        if *best != rank {
            let (.., loser) = rank.min(*best);
            superseded.insert(loser);
            *best = rank.max(*best);
        }
    }
    superseded
}

/// Remembers what the earlier operations of a request have used, because no key may occur twice.
#[derive(Default)]
struct Translator {
    keys: BTreeSet<Bytes>,
    /// The id of the last job of each group, by the group's key in [`Area::Order`].
    last_ids: BTreeMap<Bytes, String>,
}

impl Translator {
    fn translate(&mut self, job: &v1::Operation) -> Result<Vec<KeyOperation>, Failure> {
        let (queue, partition) = partition_of(job).expect("the operation is on a job").map_err(invalid)?;
        let layout = Layout::new(queue, partition);
        let (receipt, update) = match &job.operation {
            Some(Kind::Send(send)) => return self.send(&layout, send),
            Some(Kind::Ack(ack)) => (&ack.receipt, Update::End(None)),
            Some(Kind::Nack(nack)) => (&nack.receipt, Update::End(Some(nack))),
            Some(Kind::Extend(extend)) => {
                (&extend.receipt, Update::Extend(check_visibility(extend.visibility_ms).map_err(invalid)?))
            }
            _ => unreachable!("`partition_of` accepts only operations on jobs"),
        };
        if let Some(handle) = JobHandle::parse(receipt) {
            return self.edit(&layout, &handle, &update);
        }
        let receipt = Receipt::parse(receipt).map_err(invalid)?;
        let key = |area| layout.key(area, &receipt.claim);
        if !self.keys.insert(layout.claimed_key(&receipt.claim)) {
            return Err(Failure::invalid("a request must not use the same receipt twice"));
        }
        if let Some(claim) = LeaseClaim::parse(&receipt.claim) {
            let update = match update {
                Update::End(None) => leased::Update::Ack,
                Update::End(nack) => leased::Update::Nack(put_result(nack)),
                Update::Extend(visibility_ms) => leased::Update::Extend { visibility_ms },
            };
            let checks_lease = self.keys.insert(layout.lease_timer(claim.slot));
            return Ok(leased::translate(&layout, claim, receipt.version, update, checks_lease));
        }
        let claimed =
            |action| operation(key(Area::Claimed), action, Some(Condition::Version(receipt.version)));
        let timer = |action| operation(key(Area::Timer), action, Some(EXISTS));
        Ok(match update {
            Update::Extend(visibility_ms) => {
                vec![claimed(Action::Check), timer(Action::Touch { ttl_ms: Some(visibility_ms.into()) })]
            }
            Update::End(None) if !receipt.has_group() => vec![claimed(Action::Delete), timer(Action::Delete)],
            // The leader must move the job or release the next one of its group, so the job stays until it does.
            Update::End(nack) => {
                vec![
                    claimed(Action::Check),
                    timer(Action::Delete),
                    operation(key(Area::Result), put_result(nack), None),
                ]
            }
        })
    }

    /// The leader claims no job that has an edit, so the edit takes effect with the commit.
    fn edit(
        &mut self,
        layout: &Layout,
        handle: &JobHandle,
        update: &Update<'_>,
    ) -> Result<Vec<KeyOperation>, Failure> {
        let (id, edit) = (layout.key(Area::Id, &handle.id), layout.key(Area::Edit, &handle.id));
        if !self.keys.insert(id.clone()) {
            // The request has two different handles of one job, so at least one is stale.
            return Err(job_changed());
        }
        let action = match update {
            Update::End(nack) => put_result(*nack),
            Update::Extend(_) => Action::Check,
        };
        Ok(vec![
            operation(id, Action::Check, Some(Condition::Version(handle.version))),
            operation(edit, action, Some(Condition::Version(0))),
        ])
    }

    fn send(&mut self, layout: &Layout, send: &v1::OperationSend) -> Result<Vec<KeyOperation>, Failure> {
        let (full, new) = (layout.key(Area::Full, ""), layout.key(Area::New, &send.id));
        if !self.keys.insert(new.clone()) {
            return Err(Failure::invalid("each job of a request must have its own id"));
        }
        let mut operations = Vec::new();
        if self.keys.insert(full.clone()) {
            operations.push(operation(full, Action::Check, Some(Condition::Version(0))));
        }
        let job = v1::QueueJob {
            id: send.id.clone(),
            body: send.body.clone(),
            group: send.group.clone(),
            deduplication_id: send.deduplication_id.clone(),
            // The leader adds the time of the commit to a delay.
            ready_at_ms: send.delay_ms,
            ..Default::default()
        };
        operations.push(operation(new, Action::Put(job.encode_to_vec().into()), None));
        if !send.group.is_empty() {
            let order = layout.key(Area::Order, &label(&send.group));
            match self.last_ids.insert(order.clone(), send.id.clone()) {
                None => operations.push(operation(order, Action::Delete, None)),
                Some(last) if last < send.id => {}
                Some(_) => {
                    return Err(Failure::invalid("the ids of a group's jobs must ascend within a request"));
                }
            }
        }
        Ok(operations)
    }
}

/// What a worker does with its claim.
enum Update<'a> {
    /// An ack, or this nack.
    End(Option<&'a v1::OperationNack>),
    /// A new visibility timeout, in milliseconds.
    Extend(u32),
}

/// Leaves an ack, or this nack, for the leader.
fn put_result(nack: Option<&v1::OperationNack>) -> Action {
    let nack =
        nack.map(|nack| v1::OperationNack { queue: Bytes::new(), receipt: String::new(), ..nack.clone() });
    Action::Put(v1::QueueResult { nack }.encode_to_vec().into())
}

fn operation(key: Bytes, action: Action, condition: Option<Condition>) -> KeyOperation {
    KeyOperation { key, action, condition }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::validated::ClientRequest;

    fn send(id: u8, group: &str) -> Kind {
        let (id, group) = (format!("{id:032x}"), group.to_owned());
        Kind::Send(v1::OperationSend { queue: "q".into(), id, group, ..Default::default() })
    }

    fn ack() -> Kind {
        Kind::Ack(v1::OperationAck { queue: "q".into(), receipt: format!("3-{:018x}-7", 1) })
    }

    fn transaction(jobs: Vec<Kind>, placement: KeyPlacement) -> Result<Transaction, Failure> {
        let jobs: Vec<_> =
            jobs.into_iter().map(|job| v1::Operation { operation: Some(job) }).enumerate().collect();
        let operations = translate(&jobs, placement)?;
        let (ranges, request) = (Vec::new(), ClientRequest::default());
        Ok(Transaction {
            operations,
            ranges,
            request,
            position: 0,
            lock_owner: None,
            standby_epoch: 0,
            waives_binding: false,
            from_snapshot: false,
            counters: Default::default(),
            once: None,
        })
    }

    #[test]
    fn failed_conditions_become_the_errors_of_their_jobs() {
        let mut transaction =
            transaction(vec![send(1, "g"), send(2, "g"), ack()], KeyPlacement::HashTag).unwrap();
        let own = Layout::new("q", 0).key(Area::Full, "");
        transaction.operations.push((3, operation(own, Action::Check, Some(Condition::Version(0)))));
        let code_at = |operation| {
            let failure = Failure { operation, ..Failure::new(ErrorCode::ConditionFailed, "") };
            transaction.describe_job_failure(failure).code
        };
        assert!(transaction.has_jobs());
        assert_eq!(
            [0, 2, 3].map(code_at),
            [ErrorCode::QueueFull, ErrorCode::JobLost, ErrorCode::ConditionFailed]
        );
    }

    #[test]
    fn repeated_receipts_and_ids_and_descending_ids_are_rejected() {
        for jobs in [vec![ack(), ack()], vec![send(1, ""), send(1, "")], vec![send(2, "g"), send(1, "g")]] {
            let failure = transaction(jobs, KeyPlacement::HashTag).unwrap_err();
            assert_eq!((failure.code, failure.operation), (ErrorCode::InvalidArgument, 1));
        }
    }

    #[test]
    fn request_has_a_limited_number_of_jobs() {
        let sends = |count: usize| {
            let send = |id: usize| v1::OperationSend {
                queue: "q".into(),
                id: format!("{id:032x}"),
                ..Default::default()
            };
            transaction((1..=count).map(send).map(Kind::Send).collect(), KeyPlacement::HashTag)
        };
        assert!(sends(JOBS_MAX).is_ok());
        assert_eq!(sends(JOBS_MAX + 1).unwrap_err().code, ErrorCode::InvalidArgument);
    }

    #[test]
    fn cluster_without_hash_tags_names_the_command_that_turns_them_on() {
        let failure = transaction(vec![ack()], KeyPlacement::WholeKey).unwrap_err();
        assert!(failure.message.contains("kritactl cluster set hash_tags on"));
    }

    #[test]
    fn only_sends_that_replace_acknowledged_jobs_pass_the_maximum_depth() {
        let ack_of =
            |queue: &'static str, receipt| Kind::Ack(v1::OperationAck { queue: queue.into(), receipt });
        let receipt = format!("3-{:018x}g-7", 1);
        let nack = v1::OperationNack { queue: "q".into(), receipt: receipt.clone(), ..Default::default() };
        for (mut jobs, is_exempt) in [
            (vec![ack()], true),
            (vec![ack_of("q", receipt.clone())], true),
            (vec![ack(), send(2, "")], false),
            (vec![ack_of("other", receipt)], false),
            (vec![ack_of("q", format!("3-{:032x}-7", 9))], false),
            (vec![Kind::Nack(nack)], false),
        ] {
            jobs.insert(0, send(1, "g"));
            let mut transaction = transaction(jobs, KeyPlacement::HashTag).unwrap();
            transaction.exempt_replacements();
            assert_eq!(transaction.operations[0].1.condition.is_none(), is_exempt, "{transaction:?}");
        }
    }
}
