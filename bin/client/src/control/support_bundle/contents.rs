//! The files of a support bundle. Everything is selected by allow-lists of fields and labels, so what a later release
//! adds stays out until it is known to hold no secret and no key. The nodes redact their logs themselves.

use std::collections::BTreeMap;

use krita_proto::ordering::CollectTree as _;
use kritaclient::admin::all_settings;
use kritaclient::{ErrorCode, MemberHealth, v1};
use prost::Message as _;
use serde_json::{Value, json};

use crate::control::advisories::Advisories;
use crate::control::{events, jobs};
use crate::print;

/// The labels of metrics whose values name no key, prefix or queue.
const HARMLESS_LABELS: &str = "access cause cluster code core direction door event kind le limit node operation \
                               outcome part peer result role shard stage state version";

/// Replaces the reason for a rejected configuration, which may quote a line of the file, such as a mistyped token.
const CONFIG_ERROR: &str = "run kritactl config status for the reason";

/// Whether the bundle names keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Keys {
    Withheld,
    Included,
}

/// Copies the parts of a member's status that may be in the bundle.
pub(super) fn redacted(member: &MemberHealth, keys: Keys) -> MemberHealth {
    let status = member.status.clone().map(|all| {
        let mut status = v1::NodeStatusReply {
            node: all.node,
            cluster_name: all.cluster_name,
            state: all.state,
            problems: all.problems,
            cores: all.cores,
            shards_total: all.shards_total,
            shards_led: all.shards_led,
            shards_with_leader: all.shards_with_leader,
            peers: all.peers,
            shards: all.shards,
            uptime_ms: all.uptime_ms,
            version: all.version,
            storage: all.storage,
            sightings: all.sightings,
            slow_requests: all.slow_requests,
            hot_keys: all.hot_keys,
            config: all.config,
            condition: all.condition,
            certificate_expires_ms: all.certificate_expires_ms,
            metadata_age_ms: all.metadata_age_ms,
            replication_factor: all.replication_factor,
            replication_factor_target: all.replication_factor_target,
            oversized_tags: all.oversized_tags,
            hash_tags: all.hash_tags,
            archive: all.archive,
            waits: all.waits,
            ..Default::default()
        };
        if let Some(config) = status.config.as_mut().filter(|config| !config.refused.is_empty()) {
            let reason = std::mem::replace(&mut config.refused, CONFIG_ERROR.to_owned());
            status.problems.iter_mut().for_each(|problem| *problem = problem.replace(&reason, CONFIG_ERROR));
        }
        if keys == Keys::Withheld {
            krita_proto::lost_range::withhold(&mut status);
            status.slow_requests.iter_mut().for_each(|request| request.key.clear());
            status.hot_keys.iter_mut().for_each(|hot| hot.key.clear());
            status.oversized_tags.iter_mut().for_each(|tag| tag.key_prefix.clear());
        }
        status
    });
    MemberHealth { status, ..member.clone() }
}

/// As `kritactl status -o json`.
pub(super) fn cluster_status(members: &[MemberHealth]) -> Value {
    let mut status = print::health_value(members);
    Advisories::of(members).add_to(&mut status);
    status
}

/// A node's view of its peers and the state of its replicas.
pub(super) fn node_status(status: &v1::NodeStatusReply) -> Value {
    let peers = status.peers.iter().map(|it| {
        json!({ "node_id": it.node_id, "address": it.address, "connected": it.connected, "problem": it.problem })
    });
    let gossip = status.sightings.iter().map(
        |it| json!({ "node_id": it.node_id, "state": it.state, "for_ms": it.for_ms, "health": it.health }),
    );
    let replicas = status.shards.iter().map(|it| {
        json!({
            "shard": it.shard, "core": it.core, "role": it.role, "term": it.term, "leader_node": it.leader_node,
            "last_index": it.last_index, "commit_index": it.commit_index, "applied_index": it.applied_index,
            "checkpoint_index": it.checkpoint_index, "suspect": it.suspect, "copies": it.copies,
            "copies_wanted": it.copies_wanted, "keys": it.keys, "data_bytes": it.data_bytes,
            "transfer_phase": it.transfer.as_ref().map(|transfer| &transfer.phase),
        })
    });
    json!({
        "cluster_name": status.cluster_name, "version": status.version, "state": status.state,
        "metadata_age_ms": Some(status.metadata_age_ms).filter(|age_ms| *age_ms != u64::MAX),
        "certificate_expires_ms": status.certificate_expires_ms,
        "restart_keys": status.config.as_ref().map(|config| &config.waiting),
        "peers": Value::from_iter(peers), "gossip": Value::from_iter(gossip), "replicas": Value::from_iter(replicas),
    })
}

/// A node's slow requests and hot keys.
pub(super) fn requests(status: &v1::NodeStatusReply) -> Value {
    let key = |key: &[u8]| (!key.is_empty()).then(|| key.escape_ascii().to_string());
    let slow = status.slow_requests.iter().map(|it| {
        json!({
            "operation": it.operation, "key": key(&it.key), "took_us": it.took_us, "ago_ms": it.ago_ms,
            "error": (it.error != 0).then(|| ErrorCode::from_number(it.error).to_string()),
            "stages_us": it.stages.unwrap_or_default().passed().iter().copied().collect_tree::<BTreeMap<_, _>>(),
        })
    });
    let hot = status.hot_keys.iter().map(|it| json!({ "key": key(&it.key), "per_second": it.per_second }));
    json!({ "slow_requests": Value::from_iter(slow), "hot_keys": Value::from_iter(hot) })
}

/// One line of JSON for each record.
pub(super) fn log(records: &[v1::LogRecord]) -> String {
    let line = |it: &v1::LogRecord| {
        // RFC 3339 cannot represent years beyond 9999.
        let since_1970 = std::time::Duration::from_millis(it.time_ms.min(253_402_300_799_000));
        let time = humantime::format_rfc3339_millis(std::time::UNIX_EPOCH + since_1970);
        let (level, message, source) = (json!(it.level), json!(it.message), json!(it.source));
        // A JSON value would sort these fields by name, and the time would come last.
        let fields = named_values(&it.fields);
        format!(
            r#"{{"time":"{time}","level":{level},"message":{message},"fields":{fields},"source":{source}}}"#
        ) + "\n"
    };
    records.iter().map(line).collect()
}

pub(super) fn named_values(values: &[v1::NamedValue]) -> Value {
    values.iter().map(|it| (&it.name, &*it.value)).collect()
}

/// The node's copy of the metadata, if it has one.
pub(super) fn metadata(diagnostics: &v1::NodeDiagnostics) -> Option<v1::MetaSnapshot> {
    v1::MetaSnapshot::decode(diagnostics.metadata.clone()).ok().filter(|state| !state.members.is_empty())
}

pub(super) fn settings(state: &v1::MetaSnapshot) -> Value {
    all_settings()
        .iter()
        .map(|row| (row.name, json!({ "value": row.value_in(state), "default": row.default })))
        .collect()
}

pub(super) fn members_and_jobs(state: &v1::MetaSnapshot) -> Value {
    let members = state.members.iter().map(|member| {
        let node = member.node.clone().unwrap_or_default();
        json!({
            "node_number": member.node_number, "node_id": node.node_id, "address": node.address, "zone": node.zone,
            "state": crate::control::by_hand::member_state(member), "down_since_ms": member.down_since_ms,
            "capacity": node.weight, "cores": node.cores, "feature_version_max": node.feature_max,
        })
    });
    json!({
        "applied_index": state.applied_index, "feature_version": state.feature, "last_backup_ms": state.last_backup_ms,
        "members": Value::from_iter(members),
        "jobs": Value::from_iter(state.jobs.iter().map(|job| jobs::recorded_value(state, job))),
    })
}

pub(super) fn events(mut list: v1::EventList, keys: Keys) -> Value {
    if keys == Keys::Withheld {
        list.events.iter_mut().for_each(|event| event.prefix = None);
    }
    json!({ "dropped": list.dropped, "events": Value::from_iter(list.events.iter().map(events::json)) })
}

/// Replaces the values of labels that may name keys by numbers. A value gets the same number on every node.
pub(super) struct MetricsRedactor {
    keys: Keys,
    numbers: BTreeMap<String, usize>,
}

impl MetricsRedactor {
    pub(super) fn new(keys: Keys) -> Self {
        Self { keys, numbers: BTreeMap::new() }
    }

    /// Redacts the Prometheus text format. A line whose labels cannot be parsed is dropped.
    pub(super) fn redact(&mut self, metrics: &str) -> String {
        metrics.lines().filter_map(|line| Some(self.line(line)? + "\n")).collect()
    }

    fn line(&mut self, line: &str) -> Option<String> {
        let is_kept = line.starts_with('#') || self.keys == Keys::Included;
        let Some((name, mut rest)) = line.split_once('{').filter(|_| !is_kept) else {
            return Some(line.to_owned());
        };
        let mut labels = Vec::new();
        while !rest.starts_with('}') {
            let (label, quoted) = rest.trim_start_matches(',').split_once("=\"")?;
            let mut is_escaped = false;
            let (value, after) = quoted.split_once(|letter: char| {
                let is_end = letter == '"' && !is_escaped;
                is_escaped = letter == '\\' && !is_escaped;
                is_end
            })?;
            labels.push(if HARMLESS_LABELS.split(' ').any(|harmless| harmless == label) {
                format!("{label}=\"{value}\"")
            } else {
                let next = self.numbers.len() + 1;
                format!("{label}=\"withheld-{}\"", self.numbers.entry(value.to_owned()).or_insert(next))
            });
            rest = after;
        }
        Some(format!("{name}{{{}{rest}", labels.join(",")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_that_are_not_listed_are_numbered() {
        let metrics = r#"# HELP a Has {braces}.
a 1
b{queue="mail",state="ready"} 2
c{prefix="x\",core=\"y}\\",core="0"} 3
d{novel="mail"} 4
e{queue="unterminated} 5
"#;
        let redacted = r#"# HELP a Has {braces}.
a 1
b{queue="withheld-1",state="ready"} 2
c{prefix="withheld-2",core="0"} 3
d{novel="withheld-1"} 4
"#;
        assert_eq!(MetricsRedactor::new(Keys::Withheld).redact(metrics), redacted);
        assert_eq!(MetricsRedactor::new(Keys::Included).redact(metrics), metrics);
    }

    #[test]
    fn status_names_keys_only_on_request_and_never_quotes_the_configuration() {
        let status = v1::NodeStatusReply {
            slow_requests: vec![v1::SlowRequest { key: "acct/ann".into(), ..Default::default() }],
            hot_keys: vec![v1::HotKey { key: "acct/ann".into(), per_second: 1 }],
            oversized_tags: vec![v1::OversizedTag { key_prefix: "{acct/ann}".into(), ..Default::default() }],
            config: Some(v1::ConfigStatus { refused: "unknown key hunter2".into(), ..Default::default() }),
            problems: vec!["cannot reload the configuration: unknown key hunter2".into()],
            ..Default::default()
        };
        let member =
            MemberHealth { node_number: 1, node_id: "n1".into(), address: String::new(), status: Ok(status) };
        for (keys, named) in [(Keys::Withheld, 0), (Keys::Included, 3)] {
            let member = redacted(&member, keys);
            let status = member.status.clone().unwrap();
            let text =
                json!([cluster_status(&[member]), node_status(&status), requests(&status)]).to_string();
            assert_eq!(
                (text.matches("acct/ann").count(), text.contains("hunter2")),
                (named, false),
                "{text}"
            );
        }
    }
}
