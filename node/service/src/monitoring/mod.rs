//! Builds a picture of the whole cluster from what each member reports, for the `/v1/cluster/...` routes that the
//! console polls. Any core does this on request. Nothing here needs a quorum, and nothing runs between requests.
//!
//! | module | purpose |
//! |---|---|
//! | [`probes`] | requests the members' status in the background, and remembers their last reports |
//! | [`overview`] | combines those reports with the local copy of the metadata |
//! | [`diagnosis`] | derives the problems, with advice for each |
//! | [`metrics`] | collects the recent metrics, including those of members that are down |
//! | [`may_stop`] | checks whether a node can be stopped |

pub mod diagnosis;
pub mod may_stop;
pub mod metrics;
pub mod overview;
pub mod probes;
#[cfg(test)]
mod tests;

use std::rc::Rc;
use std::time::Duration;

use krita_node_metadata::identity::Member;
use krita_node_request::topology::cluster::Cluster;
use krita_proto::v1;
use krita_runtime::{join_all, timeout};

use self::overview::Overview;
use crate::gateway::Gateway;

/// How long a member has to report its status before it counts as unreachable.
pub const MEMBER_TIMEOUT: Duration = Duration::from_millis(1_500);

/// How long [`survey`] waits for a member.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(1);

/// The reports of the members that responded to one request.
#[derive(Default)]
pub struct MemberSurvey {
    pub reports: Vec<(Member, v1::NodeStatusReply)>,
    /// The names of the members that did not respond.
    pub missing: Vec<String>,
}

/// The state of the cluster as this node sees it. It does not wait long for a member that hangs.
pub async fn overview(gateway: &Rc<Gateway>) -> Overview {
    let management = gateway.management();
    let Some(cluster) = management.cluster() else {
        let status = own_status(gateway, v1::NodeStatus::default(), SURVEY_TIMEOUT).await;
        return Overview::before_forming(gateway.node().bare_identity(), status, management.log_time_ms());
    };
    let numbers: Vec<u32> = cluster.members().map(|member| member.number).collect();
    let request = |number| {
        let gateway = gateway.clone();
        async move { member_status(&gateway, number, v1::NodeStatus::default(), MEMBER_TIMEOUT).await }
    };
    let observations = gateway.probes().observe(&numbers, request).await;
    Overview::new(&cluster, observations, &management.sightings(), management.log_time_ms())
}

/// Sends a request to these members concurrently. Skips members whose most recent probe has failed.
pub async fn survey(
    gateway: &Gateway,
    members: impl Iterator<Item = Member>,
    request: v1::NodeStatus,
) -> MemberSurvey {
    let requests = members.map(|member| async move {
        let status = match gateway.probes().is_unreachable(member.number) {
            true => None,
            false => member_status(gateway, member.number, request, SURVEY_TIMEOUT).await.ok(),
        };
        (member, status)
    });
    let mut survey = MemberSurvey::default();
    for (member, status) in join_all(requests).await {
        match status {
            Some(status) => survey.reports.push((member, status)),
            None => survey.missing.push(member.node_id),
        }
    }
    survey
}

/// The status of a member, which may be this node, or why there is none.
pub async fn member_status(
    gateway: &Gateway,
    number: u32,
    request: v1::NodeStatus,
    limit: Duration,
) -> Result<v1::NodeStatusReply, String> {
    let is_this_node = |cluster: &Cluster| cluster.node_number == number;
    if gateway.management().cluster().as_deref().is_some_and(is_this_node) {
        return own_status(gateway, request, limit).await;
    }
    let reply =
        timeout(gateway.runtime(), limit, gateway.management().member_status(number, request, limit)).await;
    reply.map_err(|_| no_response(limit))?.map(without_keys).map_err(|error| error.to_string())
}

/// The status of this node, or why there is none.
pub async fn own_status(
    gateway: &Gateway,
    request: v1::NodeStatus,
    limit: Duration,
) -> Result<v1::NodeStatusReply, String> {
    let reply = timeout(gateway.runtime(), limit, gateway.execute_as_node(&request)).await;
    reply.map_err(|_| no_response(limit))?.map(without_keys).map_err(|failure| failure.message)
}

/// A status is requested with the node's own permissions, but is shown to callers that may not read keys.
fn without_keys(mut status: v1::NodeStatusReply) -> v1::NodeStatusReply {
    krita_proto::lost_range::withhold(&mut status);
    status
}

fn no_response(limit: Duration) -> String {
    format!("no response within {} ms", limit.as_millis())
}
