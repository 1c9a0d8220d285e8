//! Reports the governor of one core in the node's status and metrics.
//!
//! Overload is a wait and not a problem. A problem makes the node unhealthy, and a load balancer would then move the
//! overload to the remaining nodes.

use krita_node_limits::governor::{Pressure, Resource, Statistics};
use krita_node_limits::tenant::Tenant;
use krita_node_metadata::MetaState;
use krita_node_request::metrics::sample::CoreSample;
use krita_node_request::metrics::table::Id;
use krita_node_security::auth::TokenDigest;
use krita_proto::{v1, waits};

/// Describes what a core of this node has run out of.
pub(super) fn wait(node_id: &str, state: &MetaState, pressure: Pressure) -> v1::ClusterWait {
    let token = token_name(state, pressure.tenant);
    let advice = match pressure.resource {
        Resource::Cpu => "Send fewer requests, or add cores or nodes.",
        Resource::Memory => "Send fewer large requests at a time, or give the node more memory.",
        Resource::Disk => "Send fewer requests, use a faster disk, or add nodes.",
        Resource::Maintenance => "Write less until checkpoints and merges have caught up, or add nodes.",
        Resource::Replication => "Check the CPU, the disks and the network of the other nodes.",
        Resource::Locks => "Find the busy key. Use an add, shorten its transactions, or divide it.",
        Resource::Connection => "Send fewer requests, or spread them over more HTTP/2 connections.",
    };
    v1::ClusterWait {
        kind: waits::OVERLOAD.to_owned(),
        message: format!(
            "{node_id} is overloaded. The limiting resource is {}, and the token {token} demands the most.",
            pressure.resource.name()
        ),
        advice: advice.to_owned(),
        nodes: vec![node_id.to_owned()],
        waited_ms: pressure.lasted.as_millis() as u64,
        ..Default::default()
    }
}

pub(super) fn sample(
    statistics: &Statistics,
    state: Option<&MetaState>,
    core: &str,
    sample: &mut CoreSample,
) {
    sample.add(Id::AdmissionWaiting, &[core], statistics.waiting as u64);
    sample.add(Id::AdmissionWindow, &[core], statistics.window);
    sample.add(Id::AdmissionInFlight, &[core], statistics.in_flight);
    sample.add_fraction(Id::AdmissionWaited, &[], statistics.waited.as_secs_f64());
    for (resource, rejected) in Resource::ALL.into_iter().zip(statistics.rejected) {
        sample.add(Id::OverloadRejections, &[resource.name()], rejected);
    }
    match statistics.pressure.zip(state) {
        Some((it, state)) => {
            sample.add(Id::OverloadedCores, &[it.resource.name(), token_name(state, it.tenant)], 1)
        }
        None => sample.add(Id::OverloadedCores, &["", ""], 0),
    }
}

/// No stored token has parentheses in its name.
pub(super) fn token_name(state: &MetaState, tenant: Tenant) -> &str {
    let is_tenant = |digest| Tenant::of_token(&TokenDigest::from_bytes(digest)) == tenant;
    let stored = state.tokens().iter().find(|(_, token)| {
        is_tenant(token.terms.digest) || token.terms.previous.iter().any(|secret| is_tenant(secret.digest))
    });
    match stored {
        Some((name, _)) => name.as_str(),
        None if tenant == Tenant::ADMIN => "(admin)",
        None => "(unknown)",
    }
}
