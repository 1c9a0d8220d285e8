//! Turns a request into an audit event: its operation and keys, or the admin command in the words of `kritactl`. An
//! event never contains a value or a secret. Pure functions.

use krita_node_metadata::{MetaState, NodeNumber, Setting};
use krita_node_security::audit::AuditEvent;
use krita_proto::restore::Phase;
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use krita_proto::v1::cluster_trial::Change as Trial;
use krita_proto::v1::node_order::Order;
use krita_proto::v1::shard_order::Action;

use crate::message::Message;
use crate::operation::{Audit, KeyAccess, OperationKind};

/// An audit event, and whether its request would change anything.
pub struct Described {
    pub event: AuditEvent,
    /// [`super::Auditor::describe`] also sets it for an audited read, which is recorded like a change.
    pub changes: bool,
}

/// Describes a request. `state` has the names of members.
pub(super) fn describe(message: &Message, state: Option<&MetaState>) -> Described {
    let Some(kind) = OperationKind::of_frame(message.kind()) else {
        return reading(message.kind().name(), "");
    };
    let name = kind.event_name();
    let mut described = match message {
        Message::Batch(_) | Message::Transact(_) => of_operations(name, message.accesses().iter()),
        Message::DeleteRange(range) => of_range_delete(name, range),
        Message::ChangeQueue(request) => of_queue_change(name, request),
        Message::ClusterChange(request) => of_change(request.change.clone(), state),
        Message::BackupStep(request) => of_backup_step(request, state),
        Message::NodeOrder(request) => of_node_command(request.order.clone()),
        Message::ShardOrder(order) => of_shard_command(order),
        Message::ClusterRead(read) if read.with_digests => changing("token export", ""),
        Message::ClusterRead(_) => reading("cluster settings, roles and jobs", ""),
        // The operation table describes all other requests, so a new operation needs no match arm here.
        _ => {
            let mut event = AuditEvent::new(name, "");
            for access in message.accesses().iter() {
                event.keys.push((name, access.key.to_vec()));
                event.end = access.range_end.map(|end| end.to_vec());
            }
            Described { event, changes: kind.audit() != Audit::Read }
        }
    };
    described.event.is_administrative = described.changes && kind.audit() != Audit::Write;
    described
}

/// Returns the audit event of a batch.
pub fn of_batch(operations: &[v1::Operation]) -> AuditEvent {
    describe_batch(operations).event
}

/// Describes a batch by its operations.
pub fn describe_batch(operations: &[v1::Operation]) -> Described {
    of_operations(OperationKind::Batch.event_name(), operations.iter().filter_map(KeyAccess::of_wire))
}

fn of_queue_change(name: &'static str, request: &v1::ChangeQueue) -> Described {
    use v1::change_queue::Change;
    let details = match &request.change {
        Some(Change::Configure(_)) => "configure",
        Some(Change::Redrive(_)) => "redrive",
        Some(Change::Purge(purge)) if purge.scope() == v1::PurgeScope::Queue => "delete",
        Some(Change::Purge(purge)) if purge.scope() == v1::PurgeScope::DeadLetters => "purge dead letters",
        Some(Change::Purge(_)) => "purge",
        None if request.withdraw != 0 => "withdraw a receive",
        None => "",
    };
    let keys = vec![(name, request.queue.to_vec())];
    Described { event: AuditEvent { keys, ..AuditEvent::new(name, details) }, changes: true }
}

fn of_backup_step(request: &v1::BackupStep, state: Option<&MetaState>) -> Described {
    use v1::backup_step::Step;
    match &request.step {
        Some(Step::Restore(next)) => match Phase::from_number(next.phase) {
            Some(Phase::Abandoned) => changing("backup abandon-restore", ""),
            Some(Phase::Keys) => changing("backup restore", "reject applications"),
            Some(Phase::Indexes) => changing("backup restore", "build indexes"),
            Some(Phase::Finished) | None => changing("backup restore", "admit applications"),
        },
        Some(Step::Standby(next)) => match next.mode() {
            v1::ClusterMode::Primary => changing("standby promote", ""),
            v1::ClusterMode::Demoted => changing("standby demote", ""),
            v1::ClusterMode::Loading => changing("standby follow", "load"),
            // The follower reports its progress several times a second.
            v1::ClusterMode::Following => reading("standby follow", "progress"),
        },
        Some(Step::WriteRecords(_) | Step::DeleteRecords(_)) if request.standby_epoch == 0 => {
            changing("backup restore", "idempotency records")
        }
        Some(Step::Mirror(mirrored)) => of_change(mirrored.change.clone(), state),
        Some(Step::RecordSlices(_)) => changing("backup restore", "idempotency records"),
        Some(Step::ReadRecords(_)) => reading("backup step", "read idempotency records"),
        Some(Step::ReadLeases(_)) => reading("backup step", "read leases"),
        Some(Step::DeleteRecords(_) | Step::WriteRecords(_) | Step::Fence(_) | Step::ReadState(_)) | None => {
            reading(OperationKind::BackupStep.event_name(), "")
        }
    }
}

fn changing(what: &str, details: impl Into<String>) -> Described {
    Described { event: AuditEvent::new(what, details), changes: true }
}

fn reading(what: &str, details: impl Into<String>) -> Described {
    Described { event: AuditEvent::new(what, details), changes: false }
}

fn of_operations<'a>(what: &str, accesses: impl Iterator<Item = KeyAccess<'a>>) -> Described {
    let mut event = AuditEvent::new(what, "");
    let mut changes = false;
    for KeyAccess { kind, key, range_end, .. } in accesses {
        changes |= kind.audit() != Audit::Read;
        event.keys.push((kind.event_name(), key.to_vec()));
        event.keys.extend(range_end.map(|end| ("end", end.to_vec())));
    }
    Described { event, changes }
}

/// Describes a range delete. The event has the prefix, start and end, because a single key would not show the extent of
/// the range.
fn of_range_delete(what: &str, range: &v1::DeleteRange) -> Described {
    let bounds = [("prefix", &range.prefix), ("start", &range.start), ("end", &range.end)];
    let keys = bounds.map(|(name, key)| (name, key.to_vec())).into();
    Described { event: AuditEvent { keys, ..AuditEvent::new(what, "") }, changes: true }
}

fn of_change(change: Option<Change>, state: Option<&MetaState>) -> Described {
    let node = |number: u32| {
        let member = state.and_then(|state| state.member(NodeNumber(number)));
        member.map_or_else(|| format!("node number {number}"), |member| member.node.node_id.clone())
    };
    match change {
        Some(Change::Setting(set)) => {
            let name = Setting::from_number(set.setting).map_or("unknown", Setting::name);
            changing("cluster set", format!("{name} {}", set.value))
        }
        Some(Change::LeaderZones(set)) => {
            changing("cluster set", format!("leader_zones {}", krita_proto::zones::format(&set.zones)))
        }
        Some(Change::Move(of)) => {
            let from = (of.from_node != 0).then(|| format!(" from {}", node(of.from_node)));
            let to = (of.to_node != 0).then(|| format!(" to {}", node(of.to_node)));
            let (from, to) = (from.unwrap_or_default(), to.unwrap_or_default());
            changing("shard move", format!("{}{from}{to}", of.shard))
        }
        Some(Change::Drain(number)) => changing("node drain", node(number)),
        Some(Change::Decommission(number)) => changing("node decommission", node(number)),
        Some(Change::CallBack(number)) => changing("node call-back", node(number)),
        Some(Change::Retire(number)) => changing("node retire", node(number)),
        Some(Change::CancelJob(number)) => changing("job cancel", number.to_string()),
        Some(Change::Lead(lead)) => {
            changing("shard transfer-leader", format!("{} to {}", lead.shard, node(lead.node)))
        }
        Some(Change::Split(split)) => {
            let at = split.position.map(|position| format!(" at {position:016x}"));
            changing("shard split", format!("{}{}", split.shard, at.unwrap_or_default()))
        }
        Some(Change::Merge(merge)) => {
            let into = (merge.neighbour != 0).then(|| format!(" into {}", merge.neighbour));
            changing("shard merge", format!("{}{}", merge.shard, into.unwrap_or_default()))
        }
        Some(Change::Rebalance(rebalance)) => {
            Described { changes: !rebalance.dry_run, ..changing("cluster rebalance", "") }
        }
        Some(Change::Trial(v1::ClusterTrial {
            change: Some(Trial::CreateIndex(index) | Trial::DropIndex(index)),
        })) => reading("trial of a change to an index", with_prefix(&index)),
        Some(Change::Trial(_)) => reading("dry run of a cluster change", ""),
        Some(Change::CreateRole(role)) => changing("role create", with_grants(&role.name, &role.grants)),
        Some(Change::Grant(role)) => changing("role grant", with_grants(&role.name, &role.grants)),
        Some(Change::Revoke(role)) => changing("role revoke", with_grants(&role.name, &role.grants)),
        Some(Change::DeleteRole(name)) => changing("role delete", name),
        Some(Change::CreateToken(token)) => {
            let roles = token.roles.iter().map(|role| format!(", role {role}")).collect::<String>();
            let lifetime = match token.lifetime_ms {
                0 => String::new(),
                milliseconds => format!(", for {} s", milliseconds / 1000),
            };
            let named = with_grants(&token.name, &token.grants);
            let rate = if token.rate == 0 { String::new() } else { format!(", rate {}", token.rate) };
            let jwts = token.jwt.as_ref().map(krita_proto::admin::describe_jwts);
            let jwts = jwts.map(|jwts| format!(", {jwts}")).unwrap_or_default();
            changing("token create", format!("{named}{roles}{lifetime}{rate}{jwts}"))
        }
        Some(Change::RotateToken(v1::ClusterRotation { name, lifetime_ms: lifetime_ms @ 1.., .. })) => {
            changing("token rotate", format!("{name}, for {} s", lifetime_ms / 1000))
        }
        Some(Change::RotateToken(rotation)) => changing("token rotate", rotation.name),
        Some(Change::SetTokenRate(set)) if set.rate == 0 => changing("rate delete", set.name),
        Some(Change::SetTokenRate(set)) => changing("rate set", format!("{} {}", set.name, set.rate)),
        Some(Change::RevokeToken(name)) => changing("token revoke", name),
        Some(Change::RestoreToken(token)) => {
            let roles = token.roles.iter().map(|role| format!(", role {role}")).collect::<String>();
            changing("token restore", with_grants(&token.name, &token.grants) + &roles)
        }
        Some(Change::AdvanceVersions(floor)) => changing("advance versions", floor.to_string()),
        Some(Change::RecordBackup(_)) => changing("backup create", ""),
        Some(Change::RecordRestore(report)) => {
            changing("backup restore", if report.keys.is_some() { "finished" } else { "started" })
        }
        Some(Change::SetArchive(0)) => changing("backup continuous", "disable"),
        Some(Change::SetArchive(retain_ms)) => {
            changing("backup continuous", format!("for {} s", retain_ms / 1000))
        }
        // The archiver sends it every few seconds.
        Some(Change::ReportArchive(_)) => reading("progress of continuous backup", ""),
        Some(Change::CreateFeed(feed)) => changing("feed create", with_retention(&feed)),
        Some(Change::UpdateFeed(feed)) => changing("feed update", with_retention(&feed)),
        Some(Change::DeleteFeed(prefix)) => {
            changing("feed delete", format!("{:?}", String::from_utf8_lossy(&prefix)))
        }
        Some(Change::SetQuota(v1::MetaSetQuota { prefix, limit_bytes })) => {
            changing("quota set", format!("{:?}, {limit_bytes} bytes", String::from_utf8_lossy(&prefix)))
        }
        Some(Change::DeleteQuota(prefix)) => {
            changing("quota delete", format!("{:?}", String::from_utf8_lossy(&prefix)))
        }
        Some(Change::CreateIndex(index)) => {
            let fields = match index.fields.is_empty() {
                true => format!("field {:?}", index.field),
                false => format!("{}fields {:?}", if index.unique { "unique " } else { "" }, index.fields),
            };
            changing("index create", format!("{}, {fields}", with_prefix(&index)))
        }
        Some(Change::DropIndex(index)) => changing("index drop", with_prefix(&index)),
        // Only nodes send these changes, never clients.
        Some(
            Change::ReportRates(_)
            | Change::Describe(_)
            | Change::Join(_)
            | Change::TokenUsed(_)
            | Change::RangeDeleted(_),
        )
        | None => reading("change between nodes", ""),
    }
}

/// The name of an index, followed by its prefix.
fn with_prefix(index: &v1::MetaIndex) -> String {
    format!("{} on {:?}", index.name, String::from_utf8_lossy(&index.prefix))
}

/// The prefix of a feed, followed by its retention.
fn with_retention(feed: &v1::MetaFeed) -> String {
    format!("{:?}, for {} s", String::from_utf8_lossy(&feed.prefix), feed.retain_ms / 1000)
}

/// The name of a role or token, followed by its grants.
fn with_grants(name: &str, grants: &[v1::MetaGrant]) -> String {
    let one = |grant: &v1::MetaGrant| {
        let names = krita_proto::admin::rights_names(grant.rights);
        format!(", {} {:?}", names.join("+"), String::from_utf8_lossy(&grant.key_prefix))
    };
    name.chars().chain(grants.iter().map(one).collect::<String>().chars()).collect()
}

fn of_node_command(order: Option<Order>) -> Described {
    match order {
        Some(Order::Create(nodes)) => changing("cluster create", nodes.addresses.join(" ")),
        Some(Order::Join(nodes)) => changing("node join", nodes.addresses.join(" ")),
        Some(Order::Erase(erase)) => changing("cluster destroy", erase.cluster_name),
        Some(Order::Compact(request)) => of_compaction(&request, None),
        Some(Order::Erasure(step)) => {
            let purge = if step.drop_history { "purge, drop history" } else { "purge" };
            let details = if step.rewrite { "rewrite" } else { purge };
            Described { changes: step.start, ..changing("compact --erase", details) }
        }
        None => reading("order to this node", ""),
    }
}

/// Describes a request that starts a manual compaction or polls its progress. `node` is the node to compact, if the
/// request names one.
pub fn of_compaction(request: &v1::NodeCompact, node: Option<&str>) -> Described {
    let shard = request.shard.map(|shard| format!("shard {shard}"));
    let details: Vec<&str> = node.into_iter().chain(shard.as_deref()).collect();
    let event = AuditEvent { is_administrative: true, ..AuditEvent::new("compact", details.join(" ")) };
    Described { changes: request.start, event }
}

fn of_shard_command(order: &v1::ShardOrder) -> Described {
    let what = match order.action {
        Some(Action::Recover(_)) => "shard recover",
        Some(Action::AddLearner(_) | Action::Swap(_) | Action::RemoveLearner(_)) => "shard move",
        Some(Action::TransferLeader(_)) => "shard transfer-leader",
        None if order.drop_lost.is_some_and(|digest| digest != 0) => "shard drop-lost",
        Some(Action::Look(_)) | None => return reading("shard show", order.shard.to_string()),
    };
    changing(what, order.shard.to_string())
}

#[cfg(test)]
mod tests {
    use krita_proto::v1::operation::Operation as Kind;

    use super::*;

    fn described(change: Change) -> (String, String, bool) {
        let change = v1::ClusterChange { change: Some(change), timeout_ms: 0, id: None };
        let Described { event, changes } = describe(&change.into(), None);
        (event.what, event.details, changes)
    }

    #[test]
    fn split_and_merge_audit_events_include_the_shard_numbers() {
        let split = described(Change::Split(v1::ClusterSplit { shard: 3, position: Some(1 << 63) }));
        assert_eq!(split, ("shard split".to_owned(), "3 at 8000000000000000".to_owned(), true));
        let merge = described(Change::Merge(v1::ClusterMerge { shard: 3, neighbour: 4 }));
        assert_eq!(merge, ("shard merge".to_owned(), "3 into 4".to_owned(), true));
    }

    #[test]
    fn events_have_keys_but_no_values() {
        let put = v1::Put { key: "order/1".into(), value: "4711 euros".into(), ..Default::default() };
        let put = describe(&put.into(), None);
        assert!(put.changes && put.event.keys == [("put", b"order/1".to_vec())]);
        let one = |kind| v1::Operation { operation: Some(kind) };
        let operations = vec![
            one(Kind::Get(v1::OperationGet { key: "a".into(), shared: false })),
            one(Kind::Put(v1::OperationPut {
                key: "b".into(),
                value: "4711 euros".into(),
                ..Default::default()
            })),
        ];
        let batch = v1::Batch { operations: operations.clone(), ..Default::default() };
        let batch = describe(&batch.into(), None);
        assert!(batch.changes && !format!("{:?}", batch.event).contains("4711"));
        assert_eq!(batch.event.keys, [("get", b"a".to_vec()), ("put", b"b".to_vec())]);
        let reads = v1::Batch { operations: operations[..1].to_vec(), ..Default::default() };
        assert!(!describe(&reads.into(), None).changes);
    }

    #[test]
    fn audit_events_use_the_kritactl_names_of_admin_commands() {
        let text = |text: &str| text.to_owned();
        assert_eq!(
            described(Change::Setting(v1::ClusterSetting { setting: 9, value: 0 })),
            (text("cluster set"), text("balance 0"), true)
        );
        let index = v1::MetaIndex {
            id: 0,
            name: "by_f".into(),
            prefix: "a/".into(),
            field: vec!["f".into()],
            ..Default::default()
        };
        assert_eq!(
            described(Change::CreateIndex(index)),
            (text("index create"), text(r#"by_f on "a/", field ["f"]"#), true)
        );
        let grant = v1::MetaGrant { key_prefix: "shop/".into(), rights: 3 };
        let token = v1::ClusterToken {
            name: text("till"),
            digest: vec![7; 32].into(),
            roles: vec![text("seller")],
            grants: vec![grant],
            lifetime_ms: 90_000,
            jwt: None,
            rate: 0,
        };
        assert_eq!(
            described(Change::CreateToken(token)),
            (text("token create"), text("till, read+write \"shop/\", role seller, for 90 s"), true)
        );
        let trial = v1::ClusterRebalance { dry_run: true };
        assert_eq!(described(Change::Rebalance(trial)), (text("cluster rebalance"), text(""), false));
        assert!(!describe(&v1::ClusterChange::default().into(), None).changes);
    }
}
