//! The part of `kritactl status` that concerns the whole cluster: oversized hash tags, the replication factor,
//! safeguards that only some nodes have, the recovery point and the cluster's waits.
//! These advisories do not make a node unhealthy, but missing replicas make the cluster so.

use std::io::{self, Write};
use std::num::NonZeroU64;
use std::time::Duration;

use krita_proto::protection::Protection;
use krita_proto::redundancy::MissingReplicas;
use krita_proto::safeguards::Difference;
use kritaclient::{MemberHealth, v1};
use serde_json::{Value, json};

use super::cert::timestamp;
use super::waits::Waits;

/// The advisories that the members report.
pub(super) struct Advisories<'a> {
    oversized_tags: Vec<&'a v1::OversizedTag>,
    missing_replicas: Option<MissingReplicas>,
    /// Whether the cluster has several nodes, but only one replica of each shard.
    is_unreplicated: bool,
    differences: Vec<Difference>,
    /// The newest report on continuous backup.
    archive: Option<v1::ArchiveStatus>,
    waits: Waits,
}

impl<'a> Advisories<'a> {
    pub(super) fn of(members: &'a [MemberHealth]) -> Self {
        let reports =
            || members.iter().filter_map(|member| Some((&*member.node_id, member.status.as_ref().ok()?)));
        Self {
            oversized_tags: reports().flat_map(|(_, status)| &status.oversized_tags).collect(),
            is_unreplicated: members.len() > 1
                && reports().any(|(_, status)| status.replication_factor_target == 1),
            differences: Difference::among(
                reports().map(|(node, status)| (node, status.diagnostics.as_ref())),
            ),
            missing_replicas: MissingReplicas::of_cluster(reports().map(|(_, status)| status)),
            archive: reports().filter_map(|(_, status)| status.archive).max_by_key(|it| it.recovery_point_ms),
            waits: Waits::of(members),
        }
    }

    pub(super) fn lacks_replicas(&self) -> bool {
        self.missing_replicas.is_some()
    }

    /// Writes the advisories as text, or nothing if there are none.
    pub(super) fn write_text(&self, out: &mut dyn Write) -> io::Result<()> {
        if let Some(v1::ArchiveStatus { recovery_point_ms, age_ms, last_gap_ms }) = self.archive {
            let age = humantime::format_duration(Duration::from_secs(age_ms / 1_000));
            match recovery_point_ms {
                0 => write!(out, "continuous backup: no recovery point yet, after {age}")?,
                _ => write!(out, "continuous backup: the recovery point is {age} old")?,
            }
            match last_gap_ms {
                0 => writeln!(out)?,
                _ => writeln!(out, "; the last gap ended at {}", timestamp(last_gap_ms / 1_000))?,
            }
        }
        if let Some(missing) = self.missing_replicas {
            writeln!(out, "replication: degraded. {missing}")?;
            if !self.waits.lacks_quorum() {
                writeln!(out, "    {}", missing.advice())?;
            }
        }
        for difference in &self.differences {
            writeln!(out, "warning: {}: set {}", difference.message(), difference.safeguard.keys())?;
        }
        // These waits have their own lines.
        self.waits.except(Protection::covers).write_text(out)?;
        // The remaining advice needs a quorum.
        if self.waits.lacks_quorum() {
            return Ok(());
        }
        if self.is_unreplicated {
            writeln!(
                out,
                "warning: every shard has only one replica, so one failed disk loses data: run `kritactl cluster set \
                 replication_factor 3`"
            )?;
        }
        for tag in &self.oversized_tags {
            let name = tag_name(tag).map_or_else(
                || "a hash tag (reading all keys is required to see its name)".to_owned(),
                |name| format!("the hash tag {{{name}}}, as in {}...,", tag.key_prefix.escape_ascii()),
            );
            let excess = match tag.bytes {
                0 => format!(
                    "gets about {} requests per second, more than shard_load_max",
                    tag.requests_per_second
                ),
                bytes => format!("has about {bytes} bytes, more than shard_bytes_max"),
            };
            writeln!(
                out,
                "warning: {name} {excess}; shard {} cannot split it: use several tags for its keys",
                tag.shard
            )?;
        }
        Ok(())
    }

    /// Adds one field per advisory to the command's result.
    pub(super) fn add_to(&self, result: &mut Value) {
        if let Some(v1::ArchiveStatus { recovery_point_ms, age_ms, last_gap_ms }) = self.archive {
            let [recovery_point_ms, last_gap_ms] = [recovery_point_ms, last_gap_ms].map(NonZeroU64::new);
            result["continuous_backup"] = json!({ "recovery_point_ms": recovery_point_ms, "age_ms": age_ms,
                                                  "last_gap_ms": last_gap_ms });
        }
        if let Some(missing) = self.missing_replicas {
            result["replication_factor"] =
                json!({ "current": missing.present, "target": missing.wanted, "advice": missing.advice() });
            result["healthy"] = false.into();
        }
        for Difference { safeguard, nodes } in &self.differences {
            result["missing_safeguards"][safeguard.label()] = json!(nodes);
        }
        self.waits.add_to(result);
        if self.is_unreplicated {
            result["single_replica"] = true.into();
        }
        if !self.oversized_tags.is_empty() {
            let entry = |tag: &&v1::OversizedTag| {
                json!({
                    "tag": tag_name(tag),
                    "shard": tag.shard,
                    "bytes": (tag.bytes != 0).then_some(tag.bytes),
                    "requests_per_second": (tag.requests_per_second != 0).then_some(tag.requests_per_second),
                })
            };
            result["oversized_tags"] = self.oversized_tags.iter().map(entry).collect();
        }
    }
}

/// The tag, escaped for a terminal; `None` if the token may not see it.
fn tag_name(tag: &v1::OversizedTag) -> Option<String> {
    kritaclient::hash_tag(&tag.key_prefix).map(|name| name.escape_ascii().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(status: v1::NodeStatusReply) -> String {
        let member =
            MemberHealth { node_number: 1, node_id: "n1".into(), address: String::new(), status: Ok(status) };
        let mut out = Vec::new();
        Advisories::of(&[member]).write_text(&mut out).unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn unreplicated_shards_are_reported_if_the_cluster_has_several_nodes() {
        let member = |node_number| {
            let status = v1::NodeStatusReply {
                replication_factor: 1,
                replication_factor_target: 1,
                ..Default::default()
            };
            MemberHealth { node_number, node_id: String::new(), address: String::new(), status: Ok(status) }
        };
        let fields = |members: &[MemberHealth]| {
            let mut result = json!({});
            Advisories::of(members).add_to(&mut result);
            result
        };
        assert_eq!(fields(&[member(1)]), json!({}));
        assert_eq!(fields(&[member(1), member(2)]), json!({ "single_replica": true }));
    }

    #[test]
    fn oversized_tag_is_named_if_the_token_may_see_it() {
        let tag = |key_prefix: &'static str, bytes, requests_per_second| v1::OversizedTag {
            shard: 4,
            key_prefix: key_prefix.into(),
            bytes,
            requests_per_second,
        };
        let oversized_tags = vec![tag("order/{ann}", 5_000, 0), tag("", 0, 30_000)];
        let text = text(v1::NodeStatusReply { oversized_tags, ..Default::default() });
        for part in
            ["{ann}, as in order/{ann}..., has about 5000 bytes", "its name) gets about 30000 requests"]
        {
            assert!(text.contains(part), "{text}");
        }
    }

    #[test]
    fn advisories_are_printed_only_if_the_cluster_needs_attention() {
        let healthy =
            v1::NodeStatusReply { replication_factor: 3, replication_factor_target: 3, ..Default::default() };
        assert_eq!(text(healthy.clone()), "");
        let text = text(v1::NodeStatusReply { replication_factor_target: 5, ..healthy });
        assert!(text.contains("only 3 of 5 replicas"), "{text}");
    }
}
