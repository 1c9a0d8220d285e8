//! Commands that change membership, placement or settings, such as `kritactl node drain`. The leader of shard 0 applies
//! each change. A long-running change becomes a job, which `kritactl job` shows.

use krita_proto::admin::{REQUIRE_AUDIT, REQUIRE_ENCRYPTION};
use krita_proto::zones::LEADER_ZONES;
use kritaclient::admin::{SettingRow, all_settings, find_member, member_name, node_of_replica};
use kritaclient::blocking::Client;
use kritaclient::v1::cluster_change::Change;
use kritaclient::v1::cluster_trial::Change as Trial;
use kritaclient::v1::meta_job::Kind;
use kritaclient::{Error, ErrorCode, v1};
use serde_json::json;

use super::jobs::{self, IsOurs};
use super::survey::{Survey, listed};
use super::{EmptyArguments, MoveArguments, RetireArguments, Waiting};
use crate::confirm::Consent;
use crate::connection::Target;
use crate::failure::{Failure, Result, refused};
use crate::note;
use crate::output::Printer;

/// What happens to a node after its replicas have moved away.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Emptying {
    /// It stays a member.
    Drain,
    /// It is removed from the cluster.
    Decommission,
}

impl Emptying {
    fn name(self) -> &'static str {
        match self {
            Self::Drain => "drain",
            Self::Decommission => "decommission",
        }
    }

    fn trial(self, node: u32) -> Trial {
        match self {
            Self::Drain => Trial::Drain(node),
            Self::Decommission => Trial::Decommission(node),
        }
    }
}

/// Validates a change without applying it.
fn dry_run_change(client: &Client, change: Trial) -> Result<(), Error> {
    client.change_cluster(Change::Trial(v1::ClusterTrial { change: Some(change) })).map(drop)
}

/// Resolves a node ID or number to the member's number.
fn number_of(state: &v1::MetaSnapshot, named: &str) -> Result<u32> {
    find_member(state, named).map(|member| member.node_number).ok_or_else(|| {
        let names: Vec<String> =
            state.members.iter().map(|member| member_name(state, member.node_number)).collect();
        refused!("unknown node {named}; the nodes are {}", names.join(", "))
    })
}

/// How many replicas of data shards a member holds.
fn replicas_on(state: &v1::MetaSnapshot, number: u32) -> usize {
    let holds = |shard: &&v1::MetaShard| shard.replica_ids.iter().any(|id| node_of_replica(*id) == number);
    state.shards.iter().skip(1).filter(holds).count()
}

/// Whether some member lacks a replica of some data shard.
fn has_spare_node(state: &v1::MetaSnapshot) -> bool {
    state.shards.iter().skip(1).any(|shard| shard.replica_ids.len() < state.members.len())
}

/// Drains or decommissions a node.
pub(super) fn empty(
    target: &Target,
    EmptyArguments { node: arguments, waiting }: &EmptyArguments,
    how: Emptying,
    print: &mut Printer<'_>,
) -> Result {
    let client = target.client()?;
    let state = client.read_cluster(true)?;
    let number = number_of(&state, &arguments.node)?;
    let (name, replicas, verb) = (member_name(&state, number), replicas_on(&state, number), how.name());
    if arguments.consent.dry_run {
        dry_run_change(client, how.trial(number))?;
        return print.line(
            format_args!("would {verb} {name} (number {number}), which holds {replicas} replicas"),
            json!({ "dry_run": true, "would": verb, "node_number": number, "replicas": replicas }),
        );
    }
    arguments.consent.ask(&format!("{verb} {name} (number {number}), which holds {replicas} replicas"))?;
    let change = match how {
        Emptying::Drain => Change::Drain(number),
        Emptying::Decommission => Change::Decommission(number),
    };
    // Such a drain is useful, because it moves the leaderships, but its job lasts until a node is added.
    let is_endless = how == Emptying::Drain && !has_spare_node(&state);
    if is_endless && !waiting.no_wait {
        note::say(format_args!(
            "warning: no node can take the replicas of {name}, so this does not wait for them"
        ));
    }
    let is_ours = |kind: &Kind| matches!(kind, Kind::Drain(it) | Kind::Decommission(it) if *it == number);
    let awaited = (!waiting.no_wait && !is_endless).then_some::<IsOurs<'_>>(&is_ours);
    submit_job(client, change, &format!("{verb} {name}"), awaited, print)
}

/// Removes a node whose data is permanently lost.
pub(super) fn retire(
    target: &Target,
    RetireArguments { node: arguments, accept_data_loss }: &RetireArguments,
    print: &mut Printer<'_>,
) -> Result {
    let client = target.client()?;
    let state = client.read_cluster(false)?;
    let number = number_of(&state, &arguments.node)?;
    let (name, replicas) = (member_name(&state, number), replicas_on(&state, number));
    let survey = Survey::take(client)?;
    if survey.responds(number) {
        return Err(refused!(
            "cannot retire {name}: it is still running; remove it with `kritactl node decommission {name}`"
        ));
    }
    let lost = survey.lost_without(number);
    if !lost.is_empty() && !accept_data_loss {
        return Err(refused!(
            "cannot retire {name}: {} would permanently lose quorum; bring back another of their nodes, or recover \
             from the surviving replicas with `kritactl shard recover`",
            listed(&lost)
        ));
    }
    if arguments.consent.dry_run {
        dry_run_change(client, Trial::Retire(number))?;
        return print.line(
            format_args!("would retire {name} (number {number}), which held {replicas} replicas"),
            json!({ "dry_run": true, "would": "retire", "node_number": number, "replicas": replicas }),
        );
    }
    let what = format!("permanently remove {name} (number {number}), which held {replicas} replicas");
    arguments.consent.ask(&what)?;
    submit_change(client, Change::Retire(number), &format!("retire {name}"), print)
}

/// Returns a drained or decommissioning node to service.
pub(super) fn recommission(target: &Target, node: &str, print: &mut Printer<'_>) -> Result {
    let client = target.client()?;
    let state = client.read_cluster(true)?;
    let number = number_of(&state, node)?;
    let what = format!("call back {}", member_name(&state, number));
    submit_change(client, Change::CallBack(number), &what, print)
}

/// Moves a replica, or adds or removes one.
pub(super) fn move_replica(
    target: &Target,
    MoveArguments { shard, from, to, consent, waiting }: &MoveArguments,
    print: &mut Printer<'_>,
) -> Result {
    let client = target.client()?;
    let state = client.read_cluster(true)?;
    let number = |named: Option<&str>| match named {
        Some(named) => number_of(&state, named),
        None => Ok(0),
    };
    let (from_node, to_node) = (number(from.as_deref())?, number(to.as_deref())?);
    let change = v1::ClusterMove { shard: *shard, from_node, to_node };
    let what = match to {
        Some(_) => format!("move shard {shard}"),
        None => format!("remove the replica of shard {shard} from {}", member_name(&state, from_node)),
    };
    if consent.dry_run {
        dry_run_change(client, Trial::Move(change))?;
        return print.would(&what);
    }
    if to.is_none() {
        consent.ask(&what)?;
    }
    let is_ours = |kind: &Kind| matches!(kind, Kind::Change(it) if it.shard == *shard);
    let awaited = (!waiting.no_wait).then_some::<IsOurs<'_>>(&is_ours);
    submit_job(client, Change::Move(change), &what, awaited, print)
}

/// Transfers a shard's leadership to a node.
pub(super) fn transfer_leader(target: &Target, shard: u32, to: &str, print: &mut Printer<'_>) -> Result {
    let client = target.client()?;
    let state = client.read_cluster(true)?;
    let node = number_of(&state, to)?;
    let what = format!("have {} lead shard {shard}", member_name(&state, node));
    submit_change(client, Change::Lead(v1::ClusterLead { shard, node }), &what, print)
}

/// Submits a change, and prints its result or its job number.
pub(super) fn submit_change(client: &Client, change: Change, what: &str, print: &mut Printer<'_>) -> Result {
    submit_job(client, change, what, None, print)
}

/// Like [`submit_change`], and waits for the `awaited` jobs. A repeated command gets no job number to wait for.
fn submit_job(
    client: &Client,
    change: Change,
    what: &str,
    awaited: Option<IsOurs<'_>>,
    print: &mut Printer<'_>,
) -> Result {
    let reply = await_change(client, &change)?;
    show_warnings(&reply);
    if let Some(is_ours) = awaited {
        jobs::follow(client, reply.job, is_ours)?;
    }
    let outcome = match (reply.changed, if awaited.is_none() { reply.job } else { 0 }) {
        (false, _) => "it is so already".to_owned(),
        (true, 0) => "done".to_owned(),
        (true, job) => format!("job {job} has begun; follow it with `kritactl job show {job}`"),
    };
    let job = (reply.job != 0).then_some(reply.job);
    print.line(format_args!("{what}: {outcome}"), json!({ "changed": reply.changed, "job": job }))
}

/// Submits a change that removes something, once the user has confirmed it. A dry run checks that it exists.
pub(super) fn submit_removal(
    client: &Client,
    change: Change,
    what: &str,
    consent: Consent,
    print: &mut Printer<'_>,
) -> Result {
    consent.ask(what)?;
    if !consent.dry_run {
        return submit_change(client, change, what, print);
    }
    let state = client.read_cluster(true)?;
    let exists = match &change {
        Change::DeleteRole(name) => state.roles.iter().any(|it| it.name == *name),
        Change::RevokeToken(name) => state.tokens.iter().any(|it| it.name == *name),
        Change::DeleteQuota(prefix) => client.storage_quotas()?.iter().any(|it| it.prefix == *prefix),
        Change::DeleteFeed(prefix) | Change::UpdateFeed(v1::MetaFeed { prefix, .. }) => {
            state.feeds.iter().any(|it| it.prefix == *prefix)
        }
        _ => unreachable!("no other change is a removal"),
    };
    if !exists {
        return Err(refused!("cannot {what}: it does not exist"));
    }
    print.would(what)
}

/// Prints the warnings that the cluster has returned.
pub(super) fn show_warnings(reply: &v1::ClusterChangeReply) {
    reply.findings.iter().for_each(|warning| note::say(format_args!("warning: {warning}")));
}

/// Submits a change, and repeats the request while the change is pending. The node delays each such reply.
fn await_change(client: &Client, change: &Change) -> Result<v1::ClusterChangeReply> {
    let mut reported = String::new();
    loop {
        let reply = client.change_cluster(change.clone())?;
        if reply.pending.is_empty() {
            return Ok(v1::ClusterChangeReply { changed: reply.changed || !reported.is_empty(), ..reply });
        }
        if reported.is_empty() {
            note::say(format_args!(
                "note: the change continues in the cluster if you interrupt this command"
            ));
        }
        if reply.pending != reported {
            note::say(format_args!("{}", reply.pending));
            reported = reply.pending;
        }
    }
}

/// Plans a rebalance, and runs it unless this is a dry run.
pub(super) fn rebalance(target: &Target, dry_run: bool, waiting: Waiting, print: &mut Printer<'_>) -> Result {
    let client = target.client()?;
    let reply = client.change_cluster(Change::Rebalance(v1::ClusterRebalance { dry_run }))?;
    if reply.changed && !waiting.no_wait {
        // The reply does not name all of its jobs, so this waits for all moves that are running now.
        jobs::follow(client, reply.job, &|kind| matches!(kind, Kind::Change(_)))?;
    }
    Ok(print.result(
        |out| {
            let verb = if dry_run { "would begin" } else { "began" };
            reply.steps.iter().try_for_each(|step| writeln!(out, "{verb}: {step}"))?;
            reply.findings.iter().try_for_each(|finding| writeln!(out, "cannot: {finding}"))?;
            match reply.steps.len() {
                0 => writeln!(out, "nothing is to be done"),
                steps => writeln!(out, "{steps} steps"),
            }
        },
        || json!({ "dry_run": dry_run, "steps": reply.steps, "findings": reply.findings, "job": reply.job }),
    )?)
}

/// Lists the cluster's settings.
pub(super) fn settings(target: &Target, print: &mut Printer<'_>) -> Result {
    let state = target.client()?.read_cluster(true)?;
    for row in all_settings() {
        let SettingRow { name, least, default, most, .. } = *row;
        let value = row.value_in(&state);
        print.item(
            |out| writeln!(out, "{name} = {value}  ({least} to {most}, {default} unless set)"),
            || json!({ "name": name, "value": value, "default": default, "least": least, "most": most }),
        )?;
    }
    super::zones::list(target.client()?, print)?;
    Ok(print.end_list()?)
}

/// Validates a setting's value as the cluster does. An even number of voters is rejected, because it tolerates no more
/// failures than the odd number below it.
fn check_value(row: &SettingRow, value: u64) -> Result<(), Error> {
    let SettingRow { name, least, most, .. } = *row;
    let message = if !(least..=most).contains(&value) {
        format!("{name} must be between {least} and {most}, not {value}")
    } else if name == "meta_voters" && value.is_multiple_of(2) {
        format!("{name} must be an odd number, not {value}")
    } else if name == "replication_factor_min" && !matches!(value, 0 | 3 | 5 | 7) {
        format!("{name} must be 0, 3, 5 or 7, not {value}")
    } else {
        return Ok(());
    };
    Err(Error::new(ErrorCode::InvalidArgument, message))
}

/// Prints what would be deleted or put at risk if the setting changed to `value`, and returns whether anything would.
fn warn(row: &SettingRow, value: u64, state: &v1::MetaSnapshot) -> bool {
    let warnings = row.warnings(value, state);
    warnings.iter().for_each(|warning| note::say(format_args!("warning: {warning}")));
    !warnings.is_empty()
}

/// Changes a cluster setting.
pub(super) fn set(
    target: &Target,
    name: &str,
    value: &str,
    consent: Consent,
    print: &mut Printer<'_>,
) -> Result {
    if name == LEADER_ZONES {
        return super::zones::set(target.client()?, value, consent.dry_run, print);
    }
    let Some(row) = SettingRow::named(name) else {
        let names: Vec<&str> = all_settings().iter().map(|row| row.name).chain([LEADER_ZONES]).collect();
        return Err(refused!("unknown setting {name}; the settings are {}", names.join(", ")));
    };
    let value = row.parse(value).map_err(Failure::Usage)?;
    let client = target.client()?;
    let (setting, what) =
        (v1::ClusterSetting { setting: row.number, value }, format!("set {name} to {value}"));
    // Only the cluster knows which of its nodes meet a requirement.
    let warn_of_nodes = || -> Result<bool> {
        if !matches!(row.number, REQUIRE_ENCRYPTION | REQUIRE_AUDIT) {
            return Ok(false);
        }
        let change = Some(Trial::Setting(v1::ClusterSetting { setting: row.number, value }));
        let reply = client.change_cluster(Change::Trial(v1::ClusterTrial { change }))?;
        show_warnings(&reply);
        Ok(!reply.findings.is_empty())
    };
    if consent.dry_run {
        let state = client.read_cluster(true)?;
        let present = row.value_in(&state);
        check_value(row, value)?;
        warn(row, value, &state);
        warn_of_nodes()?;
        return print.line(
            format_args!("would {what}; it is {present}"),
            json!({ "dry_run": true, "name": name, "value": present, "would_be": value }),
        );
    }
    match client.read_cluster(true) {
        // Submit the change anyway. It will be denied too, and the audit log must record that attempt.
        Err(Error::Denied(_)) => {}
        state => {
            let state = state?;
            if check_value(row, value).is_ok()
                && (warn(row, value, &state) || (!consent.yes && warn_of_nodes()?))
            {
                consent.ask(&what)?;
            }
        }
    }
    submit_change(client, Change::Setting(setting), &what, print)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state() -> v1::MetaSnapshot {
        let node = |name: &str| Some(v1::MetaNode { node_id: name.into(), ..Default::default() });
        let member =
            |(node_number, name)| v1::MetaMember { node_number, node: node(name), ..Default::default() };
        let shard = |ids: &[u64]| v1::MetaShard { replica_ids: ids.to_vec(), ..Default::default() };
        v1::MetaSnapshot {
            members: [(1, "a"), (2, "b")].map(member).to_vec(),
            shards: vec![shard(&[1, 2]), shard(&[(5 << 36) | (1 << 16) | 2, (1 << 16) | 1])],
            ..Default::default()
        }
    }

    #[test]
    fn unknown_node_error_lists_the_members() {
        assert_eq!(number_of(&state(), "b").expect("b is a member"), 2);
        let message = number_of(&state(), "c").expect_err("c is no member").message().expect("a reason");
        assert!(message.contains("unknown node c; the nodes are a, b"), "{message}");
    }

    #[test]
    fn replica_count_excludes_the_meta_group() {
        assert_eq!([1, 2, 3].map(|number| replicas_on(&state(), number)), [1, 1, 0]);
    }

    #[test]
    fn replicas_have_nowhere_to_go_if_every_node_has_every_shard() {
        let mut state = state();
        state.shards.truncate(2);
        state.members = vec![v1::MetaMember::default(); state.shards[1].replica_ids.len()];
        assert!(!has_spare_node(&state));
        state.members.push(v1::MetaMember::default());
        assert!(has_spare_node(&state));
    }

    #[test]
    fn dry_run_validates_setting_values() {
        let outcome = |name, value| check_value(SettingRow::named(name).expect("a setting"), value);
        for (name, value) in [("moves_max", 1), ("moves_max", 1024), ("meta_voters", 5), ("balance", 0)] {
            assert_eq!(outcome(name, value), Ok(()), "{name} {value}");
        }
        for (name, value) in [
            ("moves_max", 0),
            ("moves_max", 1025),
            ("meta_voters", 4),
            ("meta_voters", 9),
            ("balance", 2),
            ("replication_factor_min", 1),
        ] {
            let error = outcome(name, value).expect_err("it is out of bounds");
            assert!(matches!(error, Error::InvalidRequest(_)), "{error}");
        }
        let message = outcome("meta_voters", 4).map_err(|error| error.to_string());
        assert_eq!(message, Err("INVALID_ARGUMENT: meta_voters must be an odd number, not 4".to_owned()));
    }
}
