//! Requests that concern all partitions of a queue: listing, inspecting, peeking, changing, and enforcing the maximum
//! depth. Any core executes them, by requests to the partitions' shards.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use krita_node_failure::Failure;
use krita_node_machine::command::step::SHARDS_MAX;
use krita_node_machine::versions::version_at;
use krita_node_request::message::Message;
use krita_node_request::metrics::queues::Backlog;
use krita_node_request::queue::invalid;
use krita_node_request::queue::layout::{Area, Layout, REGISTRY};
use krita_node_request::queue::request::{QueueCommand, Visibility};
use krita_node_request::responder::Responder;
use krita_node_request::validated::long_poll::to_milliseconds;
use krita_node_shard::handles::{Handles, LogClock};
use krita_proto::error::ErrorCode;
use krita_proto::frame::RequestMessage;
use krita_proto::keys::successor;
use krita_proto::ordering::SortCold as _;
use krita_proto::queue::{JOBS_MAX, PARTITIONS, START_CURSOR, check_name, check_partition, for_routing};
use krita_proto::v1;
use krita_proto::v1::change_queue::Change;
use krita_proto::v1::operation::Operation as Kind;
use krita_proto::v1::queue_partition::Action;
use krita_runtime::{Instant, Runtime, join_all};
use prost::Message as _;

use crate::queues::Requests;
use crate::queues::members::{Members, members_of};
use crate::queues::settings_cursor::SettingsCursor;

mod peek;

/// How long, and at what interval, a request is retried while its shard has no leader.
const RETRY_DURATION_MAX: Duration = Duration::from_millis(1_500);
const RETRY_INTERVAL: Duration = Duration::from_millis(25);

/// The timeout of one check of a queue's depth.
const DEPTH_TIMEOUT: Duration = Duration::from_secs(2);

/// For how long the cursor of a change of settings is valid. A request with an older one returns a new one.
const SETTINGS_CURSOR_MS: u64 = 20_000;

/// The number of queues that a listing inspects at a time.
const QUEUES_AT_ONCE: usize = 16;

pub(super) type PartitionResult = Result<v1::QueuePartitionReply, Failure>;

pub struct Administrator<Q> {
    runtime: Runtime,
    clock: Rc<LogClock>,
    requests: Q,
}

impl<Q: Requests> Administrator<Q> {
    pub(super) fn new(handles: &Handles<'_>, requests: Q) -> Self {
        Self { runtime: handles.runtime.clone(), clock: handles.clock.clone(), requests }
    }

    /// Executes an authorized command within `timeout`, and responds.
    pub async fn serve(&self, command: &QueueCommand, timeout: Duration, responder: Responder) {
        let deadline = self.runtime.now() + timeout;
        match command {
            QueueCommand::List { after, queues_max, visibility } => {
                responder.result(self.list(after, *queues_max, visibility, deadline).await);
            }
            QueueCommand::Inspect { queue } => {
                let info = self.inspect(queue, v1::QueueReport::Exact, deadline).await;
                responder.result(
                    info.map(|info| v1::ListQueuesReply { queues: vec![info], cursor: String::new() }),
                );
            }
            QueueCommand::Peek { queue, state, jobs_max, cursor } => {
                responder.result(self.peek(queue, *state, *jobs_max, cursor, deadline).await);
            }
            QueueCommand::Change { queue, change, cursor } => {
                responder.result(self.change(queue, change, cursor, deadline).await);
            }
            QueueCommand::Get { queue, id } => responder.result(self.get(queue, id, deadline).await),
            QueueCommand::Withdraw { queue, receive_id } => {
                let jobs = self.withdraw(queue, *receive_id, deadline).await;
                responder.result(jobs.map(|jobs| v1::ChangeQueueReply { jobs, ..Default::default() }));
            }
        }
    }

    /// Sends one request to a partition.
    pub(super) async fn request_once(
        &self,
        queue: &str,
        partition: u32,
        action: Action,
        limit: Duration,
    ) -> PartitionResult {
        let timeout_ms = to_milliseconds(limit).max(1);
        self.requests
            .execute(v1::QueuePartition { timeout_ms, ..request_for(queue, partition, action) })
            .await
    }

    /// Claims jobs within `limit`. The claim expires somewhat earlier, because the jobs of one that was delayed on its
    /// way would reach no client, but stay hidden and lose an attempt.
    pub(super) async fn claim(
        &self,
        queue: &str,
        partition: u32,
        claim: v1::QueueClaim,
        limit: Duration,
    ) -> PartitionResult {
        let deadline = self.runtime.now() + limit;
        let send = async |now_ms: u64| {
            let timeout_ms = to_milliseconds(deadline.since(self.runtime.now())).max(1);
            let before_version = version_at(now_ms + u64::from(timeout_ms - timeout_ms / 4));
            let request = request_for(queue, partition, Action::Claim(claim));
            self.requests.execute(v1::QueuePartition { timeout_ms, before_version, ..request }).await
        };
        match send(self.clock.now_ms()).await {
            // This node's clock may be behind the shard's, which must not stop its receives.
            Err(failure) if failure.log_time_ms != 0 => send(failure.log_time_ms).await,
            result => result,
        }
    }

    /// Waits until a partition may have a job, or its active members differ from `members_digest`.
    pub(super) async fn watch(
        &self,
        queue: &str,
        partition: u32,
        wait_ms: u32,
        members_digest: u64,
        limit: Duration,
    ) -> PartitionResult {
        let (timeout_ms, request) =
            (to_milliseconds(limit), request_for(queue, partition, Action::WatchMs(wait_ms)));
        self.requests.execute(v1::QueuePartition { timeout_ms, members_digest, ..request }).await
    }

    /// Sends a request to a partition, and repeats it briefly during an election or a transfer.
    pub(super) async fn request(
        &self,
        queue: &str,
        partition: u32,
        action: Action,
        deadline: Instant,
    ) -> PartitionResult {
        self.send(request_for(queue, partition, action), deadline).await
    }

    /// Looks for a job in all partitions, because its id does not show its group.
    pub(super) async fn get(
        &self,
        queue: &str,
        id: &str,
        deadline: Instant,
    ) -> Result<v1::GetJobReply, Failure> {
        let find = |partition| self.request(queue, partition, Action::Find(id.to_owned()), deadline);
        let mut replies: FuturesUnordered<_> = (0..PARTITIONS).map(find).collect();
        let mut result = Ok(v1::GetJobReply::default());
        while let Some(reply) = replies.next().await {
            match reply {
                Ok(v1::QueuePartitionReply { found: Some(found), .. }) => return Ok(found),
                Ok(reply) => replies.extend(members_of(&reply).map(find)),
                Err(failure) => result = Err(failure),
            }
        }
        result
    }

    /// Ends a receive's claims, wherever it is served. Returns the number of jobs that were released.
    pub(super) async fn withdraw(
        &self,
        queue: &str,
        receive_id: u64,
        deadline: Instant,
    ) -> Result<u64, Failure> {
        let replies = self.ask_all(request_for(queue, 0, Action::Withdraw(receive_id)), deadline).await;
        let partitions = replies.into_iter().map(|(_, reply)| async move {
            let claimed = reply?.jobs;
            let mut released = 0;
            for jobs in claimed.chunks(JOBS_MAX) {
                match self.release(queue, jobs, deadline).await {
                    Ok(()) => released += jobs.len() as u64,
                    // The receive's client or its node has released them first.
                    Err(failure) if failure.code == ErrorCode::JobLost => {}
                    Err(failure) => return Err(failure),
                }
            }
            Ok(released)
        });
        join_all(partitions).await.into_iter().sum()
    }

    /// Returns claimed jobs, without counting the attempt.
    pub(super) async fn release(
        &self,
        queue: &str,
        jobs: &[v1::QueueJob],
        deadline: Instant,
    ) -> Result<(), Failure> {
        let (queue, action) = (Bytes::from(queue.to_owned()), v1::NackAction::Release as i32);
        let nack = v1::OperationNack { queue, action, ..Default::default() };
        let nacks = jobs
            .iter()
            .map(|job| Kind::Nack(v1::OperationNack { receipt: job.receipt.clone(), ..nack.clone() }));
        self.transact(nacks.collect(), deadline).await
    }

    /// Commits a transaction of the node itself.
    pub(super) async fn transact(&self, operations: Vec<Kind>, deadline: Instant) -> Result<(), Failure> {
        self.transact_once(operations, None, deadline).await
    }

    async fn transact_once(
        &self,
        operations: Vec<Kind>,
        request_id: Option<v1::RequestId>,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let operations: Vec<_> =
            operations.into_iter().map(|kind| v1::Operation { operation: Some(kind) }).collect();
        let anchor = for_routing(&operations).map_err(invalid)?.iter().find_map(v1::Operation::key).cloned();
        let Some(anchor) = anchor else { return Ok(()) };
        let transact = |timeout_ms| {
            let ring = self.requests.ring()?;
            let (shard, position) = (ring.slice_of(&anchor).0, Some(ring.position(&anchor)));
            Ok(v1::Transact {
                shard,
                position,
                operations: operations.clone(),
                request_id,
                timeout_ms,
                ..Default::default()
            })
        };
        self.retry(deadline, transact).await.map(drop)
    }

    /// Makes all partitions reject sends if the queue has `depth_max` jobs, and accept them otherwise. A failure needs
    /// no handling, because a partition that is full or deep has this called again. Returns the number of partitions.
    pub(super) async fn enforce_depth(&self, queue: &str, depth_max: u64) -> u32 {
        let deadline = self.runtime.now() + DEPTH_TIMEOUT;
        let reports = self.reports(queue, v1::QueueReport::Estimate, deadline).await;
        let depths = reports
            .iter()
            .flat_map(|(_, report)| report)
            .map(|report| report.counts.unwrap_or_default().depth());
        let is_full = depth_max != 0 && depths.fold(0, u64::saturating_add) >= depth_max;
        let changes = reports.iter().filter_map(|(partition, report)| {
            let key = Layout::new(queue, *partition).key(Area::Full, "");
            (report.as_ref().ok()?.full != is_full).then(|| match is_full {
                true => Kind::Put(v1::OperationPut { key, ..Default::default() }),
                false => Kind::Delete(v1::OperationDelete { key, condition: None }),
            })
        });
        join_all(changes.map(|change| self.transact(vec![change], deadline))).await;
        reports.len() as u32
    }

    /// The most partitions that a queue can have, unless shards have merged while its local partitions had jobs.
    pub(super) fn partitions_max(&self) -> u32 {
        PARTITIONS - 1 + self.requests.ring().map_or(1, |ring| ring.shard_count() as u32)
    }

    /// Counts the jobs of all partitions, or fails.
    pub(super) async fn inspect(
        &self,
        queue: &str,
        report: v1::QueueReport,
        deadline: Instant,
    ) -> Result<v1::QueueInfo, Failure> {
        let reports: Vec<_> = loop {
            let reports = self.reports(queue, report, deadline).await.into_iter().map(|(_, it)| it);
            match reports.collect::<Result<Vec<_>, Failure>>() {
                Ok(reports) => break reports,
                Err(failure)
                    if !failure.code.row().retryable && failure.code != ErrorCode::UnknownOutcome =>
                {
                    return Err(failure);
                }
                Err(failure) if self.runtime.now() + 4 * RETRY_INTERVAL >= deadline => {
                    return Err(Failure::unavailable(format!("cannot count all jobs: {}", failure.message)));
                }
                Err(_) => self.runtime.sleep(RETRY_INTERVAL).await,
            }
        };
        let mut backlog = Backlog::default();
        for report in &reports {
            let (counts, oldest_ready_at_ms) = (report.counts.unwrap_or_default(), report.oldest_ready_at_ms);
            backlog.include(Backlog { counts, oldest_ready_at_ms });
        }
        Ok(v1::QueueInfo {
            name: queue.to_owned(),
            settings: Some(reports[0].settings.unwrap_or_default().or(v1::QueueSettings::DEFAULTS)),
            counts: Some(backlog.counts),
            oldest_ready_age_ms: backlog.age_ms(self.clock.now_ms()),
            full: reports.iter().any(|report| report.full),
            unavailable_partitions: 0,
        })
    }

    pub(super) async fn change(
        &self,
        queue: &str,
        change: &Change,
        cursor: &str,
        deadline: Instant,
    ) -> Result<v1::ChangeQueueReply, Failure> {
        let action = &match change {
            Change::Configure(changed) => return self.configure(queue, *changed, cursor, deadline).await,
            Change::Redrive(redrive) => Action::Redrive(redrive.clone()),
            Change::Purge(purge) => Action::Purge(*purge),
        };
        let stop_at = self.runtime.now() + deadline.since(self.runtime.now()) / 2;
        let bounds = match cursor {
            "" | START_CURSOR => self.next_versions(queue, deadline).await?,
            cursor => decode_bounds(queue, cursor).ok_or_else(invalid_cursor)?,
        };
        let next_cursor = (!cursor.is_empty()).then(|| encode_bounds(&bounds));
        if let Some(cursor) = next_cursor.clone().filter(|_| cursor == START_CURSOR) {
            return Ok(v1::ChangeQueueReply { more: true, cursor, ..Default::default() });
        }
        let change_one = |&(partition, before_version): &(u32, u64)| async move {
            let request =
                v1::QueuePartition { before_version, ..request_for(queue, partition, action.clone()) };
            let mut jobs = 0;
            loop {
                let reply = self.send(request.clone(), deadline).await?;
                jobs += reply.changed;
                if !reply.more || self.runtime.now() >= stop_at {
                    return Ok::<_, Failure>((jobs, reply.more));
                }
            }
        };
        // A fixed partition stays registered while it lists local ones. One that opens later has only later jobs.
        let (fixed, local) = bounds.split_at(PARTITIONS as usize);
        let mut results = join_all(local.iter().map(change_one)).await;
        results.extend(join_all(fixed.iter().map(change_one)).await);
        // A local partition that is still in use has copied the settings before they were deleted.
        if matches!(change, Change::Purge(purge) if purge.scope() == v1::PurgeScope::Queue) {
            results.push(self.copy_settings(queue, deadline).await.map(|()| (0, false)));
        }
        let mut reply = v1::ChangeQueueReply::default();
        for result in results {
            let (jobs, more) = result.map_err(|failure| Failure {
                message: format!(
                    "the queue may be partly changed, so repeat the request: {}",
                    failure.message
                ),
                partly_applied: true,
                ..failure
            })?;
            (reply.jobs, reply.more) = (reply.jobs + jobs, reply.more || more);
        }
        reply.cursor = next_cursor.filter(|_| reply.more).unwrap_or_default();
        // The next send must find the space that a purge has freed.
        if matches!(change, Change::Purge(_))
            && let Ok(info) = self.inspect(queue, v1::QueueReport::Estimate, deadline).await
            && info.full
        {
            self.enforce_depth(queue, info.settings.unwrap_or_default().max_depth()).await;
        }
        Ok(reply)
    }

    /// Deletes a queue with the bound of a range delete, which every shard of its partitions has passed.
    pub async fn delete_up_to(
        &self,
        queue: &str,
        bound: u64,
        deadline: Instant,
    ) -> Result<v1::ChangeQueueReply, Failure> {
        let mut bounds = self.next_versions(queue, deadline).await?;
        bounds.iter_mut().for_each(|(_, before_version)| *before_version = bound.saturating_add(1));
        let delete = Change::Purge(v1::QueuePurge { scope: v1::PurgeScope::Queue as i32 });
        self.change(queue, &delete, &encode_bounds(&bounds), deadline).await
    }

    /// For each partition, a version above those of the sends and nacks that were acknowledged before this call.
    async fn next_versions(&self, queue: &str, deadline: Instant) -> Result<Vec<(u32, u64)>, Failure> {
        let request = v1::QueuePartition {
            sort_ms: 1,
            ..request_for(queue, 0, Action::Report(v1::QueueReport::Exact as i32))
        };
        let reports = self.ask_all(request, deadline).await;
        reports.into_iter().map(|(partition, report)| Ok((partition, report?.next_version))).collect()
    }

    /// Sends a request to the fixed partitions, and to the local ones that they list. The results are in their order.
    async fn ask_all(&self, request: v1::QueuePartition, deadline: Instant) -> Vec<(u32, PartitionResult)> {
        let ask = async |partition| {
            (partition, self.send(v1::QueuePartition { partition, ..request.clone() }, deadline).await)
        };
        let with_members = async |fixed| {
            let own = ask(fixed).await;
            let mut results = join_all(own.1.iter().flat_map(members_of).map(&ask)).await;
            results.push(own);
            results
        };
        let mut results: Vec<_> =
            join_all((0..PARTITIONS).map(&with_members)).await.into_iter().flatten().collect();
        results.sort_cold_by(|(one, _), (other, _)| one.cmp(other));
        results
    }

    async fn send(&self, request: v1::QueuePartition, deadline: Instant) -> PartitionResult {
        self.retry(deadline, |timeout_ms| Ok(v1::QueuePartition { timeout_ms, ..request.clone() })).await
    }

    /// Merges `changed` into the stored settings. If the request has a cursor that is no longer current, or asks for
    /// one, it only returns a new cursor: this attempt may be a late one, and only its client knows.
    async fn configure(
        &self,
        queue: &str,
        changed: v1::QueueSettings,
        cursor: &str,
        deadline: Instant,
    ) -> Result<v1::ChangeQueueReply, Failure> {
        let mut base = match cursor {
            "" | START_CURSOR => None,
            cursor => Some(SettingsCursor::decode(cursor).ok_or_else(invalid_cursor)?),
        };
        let mut now_ms = self.clock.now_ms();
        let reply = |settings: v1::QueueSettings| v1::ChangeQueueReply {
            settings: Some(settings.or(v1::QueueSettings::DEFAULTS)),
            ..Default::default()
        };
        loop {
            if let Some(base) = base {
                let settings = changed.or(base.settings);
                match self.write_settings(queue, settings, base, deadline).await {
                    Ok(()) if changed.max_depth.is_none() => return Ok(reply(settings)),
                    Ok(()) => {
                        // A late attempt succeeds too, so the limit that it has written may no longer hold.
                        let current =
                            self.read_settings(queue, deadline).await.map_or(settings, |it| it.settings);
                        self.enforce_depth(queue, current.or(v1::QueueSettings::DEFAULTS).max_depth()).await;
                        return Ok(reply(settings));
                    }
                    Err(failure) if failure.code == ErrorCode::ConditionFailed => {}
                    // The shard has rejected the session.
                    Err(failure) if failure.log_time_ms != 0 => now_ms = failure.log_time_ms,
                    Err(failure) => return Err(failure),
                }
            }
            let current = self.read_settings(queue, deadline).await?;
            if !cursor.is_empty() {
                let (session, register_until_ms) =
                    (self.runtime.random_u64().max(1), now_ms + SETTINGS_CURSOR_MS);
                let cursor = SettingsCursor { session, register_until_ms, ..current }.encode();
                return Ok(v1::ChangeQueueReply { more: true, cursor, ..reply(current.settings) });
            }
            base = Some(current);
        }
    }

    /// The stored settings, as a cursor without a request id.
    async fn read_settings(&self, queue: &str, deadline: Instant) -> Result<SettingsCursor, Failure> {
        let key = Layout::new(queue, 0).key(Area::Settings, "");
        let v1::GetReply { value, version, .. } = self.read_key(key, deadline).await?;
        let settings = v1::QueueSettings::decode(value).ok().filter(|settings| settings.check().is_ok());
        Ok(SettingsCursor { settings: settings.unwrap_or_default(), version, ..Default::default() })
    }

    async fn read_key(&self, key: Bytes, deadline: Instant) -> Result<v1::GetReply, Failure> {
        let get = |timeout_ms| Ok(v1::Get { key: key.clone(), timeout_ms, ..Default::default() });
        self.retry(deadline, get).await
    }

    /// Writes settings to the fixed partitions atomically, unless they have changed since `base`, and then to the local
    /// ones.
    async fn write_settings(
        &self,
        queue: &str,
        settings: v1::QueueSettings,
        base: SettingsCursor,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let unchanged = v1::Condition { condition: Some(v1::condition::Condition::IfVersion(base.version)) };
        let (value, mut condition) = (Bytes::from(settings.encode_to_vec()), Some(unchanged));
        let puts = Layout::fixed(queue).map(|layout| {
            let key = layout.key(Area::Settings, "");
            Kind::Put(v1::OperationPut { key, value: value.clone(), condition: condition.take() })
        });
        // The local partitions come and go, but every attempt of one request must have the same keys.
        self.transact_once(puts.collect(), base.request_id(), deadline).await?;
        self.copy_settings(queue, deadline).await.map_err(|failure| Failure {
            message: format!(
                "some partitions may lack the new settings, so repeat the request: {}",
                failure.message
            ),
            partly_applied: true,
            ..failure
        })
    }

    /// Copies the current settings to the local partitions. One that is listed later copies them itself.
    async fn copy_settings(&self, queue: &str, deadline: Instant) -> Result<(), Failure> {
        let get = |partition, area| self.read_key(Layout::new(queue, partition).key(area, ""), deadline);
        let mut keys = Vec::new();
        for (fixed, stored) in
            (0..).zip(join_all((0..PARTITIONS).map(|fixed| get(fixed, Area::Members))).await)
        {
            let members =
                Members::new(queue, fixed, v1::QueueMembers::decode(stored?.value).unwrap_or_default());
            keys.extend(
                members.at(u64::MAX).0.into_iter().map(|it| Layout::new(queue, it).key(Area::Settings, "")),
            );
        }
        for keys in keys.chunks(SHARDS_MAX) {
            loop {
                let v1::GetReply { value, version, .. } = get(0, Area::Settings).await?;
                let condition =
                    Some(v1::Condition { condition: Some(v1::condition::Condition::IfVersion(version)) });
                let check = Kind::Check(v1::OperationCheck {
                    key: Layout::new(queue, 0).key(Area::Settings, ""),
                    condition,
                });
                let put = |key: &Bytes| {
                    Kind::Put(v1::OperationPut { key: key.clone(), value: value.clone(), condition: None })
                };
                match self.transact([check].into_iter().chain(keys.iter().map(put)).collect(), deadline).await
                {
                    // Another request has changed them. The deadline ends this loop.
                    Err(failure) if failure.code == ErrorCode::ConditionFailed => {}
                    result => break result?,
                }
            }
        }
        Ok(())
    }

    async fn list(
        &self,
        after: &str,
        queues_max: usize,
        visibility: &Visibility,
        deadline: Instant,
    ) -> Result<v1::ListQueuesReply, Failure> {
        let stop_at = self.runtime.now() + deadline.since(self.runtime.now()) / 2;
        let names = self.names(after, queues_max + 1, visibility, deadline).await?;
        let mut queues: Vec<v1::QueueInfo> = Vec::new();
        for chunk in names[..names.len().min(queues_max)].chunks(QUEUES_AT_ONCE) {
            let infos = chunk.iter().map(|name| self.inspect(name, v1::QueueReport::Estimate, deadline));
            for info in join_all(infos).await {
                queues.push(info?);
            }
            if self.runtime.now() >= stop_at {
                break;
            }
        }
        let last = queues.last().filter(|_| queues.len() < names.len());
        Ok(v1::ListQueuesReply { cursor: last.map(|info| info.name.clone()).unwrap_or_default(), queues })
    }

    /// Reads the registry until it has found at least `wanted` visible queues, or to its end.
    async fn names(
        &self,
        after: &str,
        wanted: usize,
        visibility: &Visibility,
        deadline: Instant,
    ) -> Result<Vec<String>, Failure> {
        let prefix = Bytes::from_static(REGISTRY);
        // Each queue is inspected at another time anyway.
        let (output, consistency) = (v1::QueryOutput::Keys as i32, v1::Consistency::PerKey as i32);
        let mut query = v1::Query { prefix, output, consistency, ..Default::default() };
        if !after.is_empty() {
            let after = check_name(after.as_bytes()).map_err(|_| invalid_cursor())?;
            query.start = successor(&Layout::new(after, PARTITIONS - 1).registration());
        }
        let mut names: Vec<String> = Vec::new();
        loop {
            let page =
                self.retry(deadline, |timeout_ms| Ok(v1::Query { timeout_ms, ..query.clone() })).await?;
            let layouts = page
                .items
                .iter()
                .filter_map(|item| Layout::of_registration(&item.key))
                .filter(|it| !it.is_local());
            names.extend(
                layouts.map(|layout| layout.queue().to_owned()).filter(|name| visibility.includes(name)),
            );
            names.dedup();
            if page.cursor.is_empty() || names.len() >= wanted {
                return Ok(names);
            }
            query.cursor = page.cursor;
        }
    }

    async fn reports(
        &self,
        queue: &str,
        report: v1::QueueReport,
        deadline: Instant,
    ) -> Vec<(u32, PartitionResult)> {
        // Leave time to ask again, or to act on the partitions that have responded.
        let deadline = self.runtime.now() + deadline.since(self.runtime.now()) / 2;
        let sort_ms = to_milliseconds(deadline.since(self.runtime.now()) / 4).max(1);
        self.ask_all(
            v1::QueuePartition { sort_ms, ..request_for(queue, 0, Action::Report(report as i32)) },
            deadline,
        )
        .await
    }

    /// Executes the request that `build` returns for a timeout, again after each error that an election or a transfer
    /// causes.
    async fn retry<M: RequestMessage + Clone + Into<Message>>(
        &self,
        deadline: Instant,
        build: impl Fn(u32) -> Result<M, Failure>,
    ) -> Result<M::Reply, Failure> {
        let retry_until = deadline.min(self.runtime.now() + RETRY_DURATION_MAX);
        loop {
            let left = deadline.since(self.runtime.now());
            if left.is_zero() {
                return Err(Failure::deadline());
            }
            match self.requests.execute(build(to_milliseconds(left))?).await {
                Err(failure) if failure.is_transient() || failure.code == ErrorCode::RangeMoved => {
                    if self.runtime.now() + RETRY_INTERVAL >= retry_until {
                        return Err(Failure::unavailable(failure.message));
                    }
                }
                result => return result,
            }
            self.runtime.sleep(RETRY_INTERVAL).await;
        }
    }
}

fn request_for(queue: &str, partition: u32, action: Action) -> v1::QueuePartition {
    v1::QueuePartition { queue: queue.to_owned(), partition, action: Some(action), ..Default::default() }
}

/// The cursor of a redrive or a purge: the `before_version` of each partition. A local one also has its number.
fn encode_bounds(bounds: &[(u32, u64)]) -> String {
    let encode = |&(partition, version): &(u32, u64)| match partition < PARTITIONS {
        true => format!("{version:x}"),
        false => format!("{partition}.{version:x}"),
    };
    bounds.iter().map(encode).collect::<Vec<_>>().join("-")
}

fn decode_bounds(queue: &str, cursor: &str) -> Option<Vec<(u32, u64)>> {
    let mut bounds: Vec<(u32, u64)> = Vec::new();
    for (index, text) in (0..).zip(cursor.split('-')) {
        let (partition, version) = match index < PARTITIONS {
            true => (index, text),
            false => {
                text.split_once('.').and_then(|(number, version)| Some((number.parse().ok()?, version)))?
            }
        };
        check_partition(queue, partition)
            .ok()
            .filter(|_| bounds.last().is_none_or(|(last, _)| *last < partition))?;
        bounds.push((partition, u64::from_str_radix(version, 16).ok()?));
    }
    (bounds.len() >= PARTITIONS as usize).then_some(bounds)
}

fn invalid_cursor() -> Failure {
    Failure::invalid("the cursor must be empty, or from the previous reply to the same request")
}
