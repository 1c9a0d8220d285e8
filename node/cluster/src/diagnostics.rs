//! Builds the node's part of a support bundle, on core 0. It needs no quorum.
//!
//! The metadata and the configuration are copied field by field, so that a field that is added later stays out until
//! it is known to hold no secret and no key.

use krita_node_config::Config;
use krita_node_metadata::MetaState;
use krita_node_request::{LocalNode, MetaView};
use krita_proto::v1;
use prost::Message as _;

/// `config` is the configuration in effect. With `keys`, log records may name keys.
pub(crate) fn diagnostics(
    node: &LocalNode,
    meta: &MetaView,
    config: &Config,
    metrics: String,
    keys: bool,
) -> v1::NodeDiagnostics {
    v1::NodeDiagnostics {
        metrics,
        log: node.input().recent_log.read(keys),
        log_has_keys: keys,
        metadata: meta.state().as_deref().map(metadata).unwrap_or_default().into(),
        config: options(config),
    }
}

fn metadata(state: &MetaState) -> Vec<u8> {
    let v1::MetaSnapshot { applied_index, feature, members, settings, jobs, last_backup_ms, .. } =
        state.to_message();
    v1::MetaSnapshot { applied_index, feature, members, settings, jobs, last_backup_ms, ..Default::default() }
        .encode_to_vec()
}

fn options(config: &Config) -> Vec<v1::NamedValue> {
    let is_audited = config.audit.file.is_some();
    let options: [(&str, &dyn ToString); 25] = [
        ("advertised_address", &config.advertised_address),
        ("bind_address", &config.bind_address),
        ("peers", &config.peers.join(" ")),
        ("join", &config.join.join(" ")),
        ("data_directory", &config.data_directory.display()),
        ("insecure", &config.insecure),
        ("memory_bytes", &config.memory_bytes.unwrap_or(0)),
        ("machine_memory_bytes", &config.machine_memory_bytes.unwrap_or(0)),
        ("election_timeout_ms", &config.election_timeout.as_millis()),
        ("heartbeat_interval_ms", &config.heartbeat_interval.as_millis()),
        ("request_timeout_ms", &config.request_timeout.as_millis()),
        ("segment_bytes", &config.segment_bytes),
        ("disk_reserve_bytes", &config.disk_reserve_bytes),
        ("memtable_bytes", &config.memtable_bytes),
        ("block_cache_bytes", &config.block_cache_bytes),
        ("filter_bytes", &config.filter_bytes),
        ("value_cache_bytes", &config.value_cache_bytes),
        ("checkpoint_after_bytes", &config.checkpoint_after_bytes),
        ("inline_value_bytes", &config.inline_value_bytes),
        ("scrub_bytes_per_second", &config.scrub_bytes_per_second),
        ("connections_max", &config.connections_max),
        ("log_level", &config.log_level),
        // For `kritactl doctor`. The audited prefixes are keys, so they stay out.
        ("audit_log", &is_audited),
        ("audit_writes", &(is_audited && config.audit.writes)),
        ("audit_reads", &(is_audited && !config.audit.reads.is_empty())),
    ];
    options
        .iter()
        .map(|(name, value)| v1::NamedValue { name: (*name).to_owned(), value: (**value).to_string() })
        .collect()
}
