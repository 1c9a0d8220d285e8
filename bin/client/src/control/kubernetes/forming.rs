//! `kritactl kubernetes-form`, which a job of the Helm chart runs: tells a new release to form its cluster.
//!
//! A secret records that the release has a cluster. The job may therefore run again, as in a rollback, and still forms
//! no second cluster if the volumes are lost.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kritaclient::blocking::Client;
use kritaclient::v1;
use kritaclient::v1::node_order::Order;
use serde_json::json;

use super::Secrets;
use super::api_server::Api;
use crate::connection::Target;
use crate::failure::{Failure, Result, refused};
use crate::output::Printer;

/// The key of the secret that exists once the cluster has formed.
const FORMED_KEY: &str = "formed";

/// After this many rounds the command fails with the reason, and Kubernetes restarts it.
const ROUNDS_MAX: u32 = 120;
const ROUND_INTERVAL: Duration = Duration::from_secs(1);

/// Forms the cluster, unless `secret` records that the release has had one.
pub(in crate::control) fn form(target: &Target, secret: &str, print: &mut Printer<'_>) -> Result {
    form_once(&mut Api::of_pod().map_err(Failure::Refused)?, secret, || await_cluster(target))?;
    print.line(
        format_args!("the secret {secret} records that the cluster has formed"),
        json!({ "formed": true }),
    )
}

fn form_once(secrets: &mut dyn Secrets, name: &str, form: impl FnOnce() -> Result) -> Result {
    let secret = secrets.get(name).map_err(Failure::Refused)?;
    let mut secret = secret.ok_or_else(|| refused!("the secret {name} is missing: run `helm upgrade`"))?;
    if secret["data"].get(FORMED_KEY).is_some() {
        return Ok(());
    }
    // If the process ends between these steps, its successor finds the cluster and writes the record.
    form()?;
    secret["data"][FORMED_KEY] = STANDARD.encode("true").into();
    secrets.save(name, &secret).map_err(Failure::Refused)
}

fn await_cluster(target: &Target) -> Result {
    for _ in 1..ROUNDS_MAX {
        if try_to_form(target).is_ok() {
            return Ok(());
        }
        std::thread::sleep(ROUND_INTERVAL);
    }
    try_to_form(target)
}

/// Succeeds if a node is a member of a cluster. Otherwise, sends the command to all nodes. It does so in every round,
/// because a node that restarts forgets the command.
fn try_to_form(target: &Target) -> Result {
    let (client, nodes) = (Client::connect(target.options()?)?, target.addresses());
    let statuses: Vec<_> = nodes.iter().map(|node| client.node_status(node)).collect();
    if statuses.iter().flatten().any(|status| status.node.as_ref().is_some_and(|node| node.node_number != 0))
    {
        return Ok(());
    }
    let states = statuses.into_iter().map(|status| Ok(status?.state)).collect::<Result<Vec<_>>>()?;
    for node in &nodes {
        client.send_node_command(node, Order::Create(v1::NodeAddresses::default()))?;
    }
    Err(refused!("the cluster has not formed yet: {}", states.join("; ")))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn release_forms_only_one_cluster() {
        let mut secrets = BTreeMap::new();
        assert!(form_once(&mut secrets, "record", || panic!("the secret is missing")).is_err());
        secrets.insert("record".to_owned(), json!({ "metadata": {} }));
        assert!(form_once(&mut secrets, "record", || Err(Failure::Unhealthy)).is_err());
        let mut has_formed = false;
        let form = || {
            has_formed = true;
            Ok(())
        };
        assert!(form_once(&mut secrets, "record", form).is_ok() && has_formed);
        assert!(form_once(&mut secrets, "record", || panic!("the cluster has formed before")).is_ok());
    }
}
