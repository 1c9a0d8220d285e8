//! The disk and network I/O of the formation protocol, whose decisions are in `krita_node_metadata::identity::forming`.

use std::rc::Rc;
use std::time::Duration;

use krita_node_failure::{Failure, NodeFailure};
use krita_node_metadata::identity;
use krita_node_metadata::identity::forming::{Forming, Request, RequestBody};
use krita_node_metadata::identity::{ClusterId, ClusterRecord, ClusterState};
use krita_node_request::responder::Responder;
use krita_proto::v1;
use krita_runtime::{TaskClass, join_all};

use super::{Bootstrap, LOG_EVERY_ROUNDS, Membership};
use crate::links::NodeLinks;

/// The pause between two rounds.
pub(super) const ROUND_INTERVAL: Duration = Duration::from_millis(250);

/// How long a peer has to respond.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// With `auto_join`, how long an empty node waits for a member of an existing cluster to connect before it takes part
/// in forming. Members try to connect at least every 4 s.
const LISTEN_TIME: Duration = Duration::from_secs(5);

impl Bootstrap {
    /// Answers a peer that proposes or commits the formation record. An acceptance is durable before it is sent.
    pub fn answer_form(self: &Rc<Self>, from: v1::NodeIdentity, form: v1::Form, responder: Responder) {
        if !self.phase.borrow().has_begun_forming() {
            return responder
                .fail(&Failure::not_ready("the node is starting, or is not forming a new cluster"));
        }
        let bootstrap = self.clone();
        self.runtime.spawn(TaskClass::Foreground, "answer-form", async move {
            let answer = bootstrap.phase.borrow_mut().forming().map(|forming| forming.on_form(&from, &form));
            let Some(answer) = answer else {
                let reason = "is joining an existing cluster".to_owned();
                return responder.message(&v1::FormReply { accepted: false, reason });
            };
            if let Some(state) = &answer.persist
                && let Err(failure) = bootstrap.persist_formation(state).await
            {
                // The contents of the disk are unknown, so the node must neither accept nor reject.
                return bootstrap.lifecycle.fail(failure.0);
            }
            responder.message(&answer.reply);
        });
    }

    /// Runs rounds until the node is a member. Returns `None` if the node was stopped first.
    pub(super) async fn form(self: &Rc<Self>) -> Result<Option<Membership>, NodeFailure> {
        let links = Rc::new(NodeLinks::new(&self.peers, &self.node));
        let mut rounds = 0;
        let mut last_text = String::new();
        let auto_join = self.node.config().auto_join;
        let listens = auto_join && self.with_forming(|forming| forming.is_empty());
        let starts_at = self.runtime.now() + if listens { LISTEN_TIME } else { Duration::ZERO };
        loop {
            if self.runtime.now() >= starts_at
                && let Some(record) = self.forming_round(&links).await?
            {
                tracing::info!(
                    cluster = record.cluster_name,
                    members = record.members.len(),
                    "cluster formed"
                );
                return Ok(Some(Membership::Founder(record)));
            }
            // Nothing is awaited between this check and the change of phase, so no record is accepted in between.
            let formed = self.with_forming(|it| it.is_empty().then(|| it.formed_without_this_node()));
            let members = formed.map(|formed| self.members_to_join(formed)).unwrap_or_default();
            if !members.is_empty() {
                self.join_existing_cluster(&members);
                links.stop();
                return self.join(&members).await;
            }
            let status = self.with_forming(|forming| forming.status());
            if status.text != last_text || rounds % LOG_EVERY_ROUNDS == 0 {
                tracing::info!(problems = status.problems.join("; "), "{}", status.text);
                last_text.clone_from(&status.text);
            }
            rounds += 1;
            self.publish_status(status.text, status.problems);
            if auto_join && self.with_forming(|forming| forming.is_stuck()) {
                tracing::warn!("a data directory was lost while the cluster formed; forming it again");
                self.node.input().stop.stop_and_rejoin();
            }
            if self.lifecycle.is_stopping() {
                self.shut_down();
                return Ok(None);
            }
            self.runtime.sleep(ROUND_INTERVAL).await;
        }
    }

    /// Persists the protocol's state, then sends its requests. Returns the formation record once it is final. The
    /// commit is sent in the background; a peer that misses it gets the record through `Identify`.
    async fn forming_round(
        self: &Rc<Self>,
        links: &Rc<NodeLinks>,
    ) -> Result<Option<ClusterRecord>, NodeFailure> {
        let fresh = ClusterId::random(&self.runtime);
        let step = self.with_forming(|forming| forming.step(fresh));
        if let Some(state) = &step.persist {
            self.persist_formation(state).await?;
        }
        if let Some(record) = self.with_forming(|forming| forming.formed().cloned()) {
            let (bootstrap, links) = (self.clone(), links.clone());
            self.runtime.spawn(TaskClass::Foreground, "announce-formed", async move {
                bootstrap.send_all(&links, step.requests).await;
                links.stop();
            });
            return Ok(Some(record));
        }
        self.send_all(links, step.requests).await;
        Ok(self.with_forming(|forming| forming.formed().cloned()))
    }

    async fn send_all(&self, links: &NodeLinks, requests: Vec<Request>) {
        join_all(requests.into_iter().map(|request| self.send(links, request))).await;
    }

    async fn send(&self, links: &NodeLinks, Request { address, body }: Request) {
        let link = links.link(&address);
        let deadline = self.runtime.now() + REQUEST_TIMEOUT;
        match body {
            RequestBody::Identify => {
                let reply = link.request(&v1::Identify {}, deadline).await;
                let reply = reply.as_ref().map_err(ToString::to_string);
                let feature_max = link.state().feature_max;
                self.with_forming(|forming| forming.on_identify_reply(&address, reply, feature_max));
            }
            RequestBody::Form(form) => {
                let reply = link.request(&form, deadline).await;
                let reply = reply.as_ref().map_err(ToString::to_string);
                self.with_forming(|forming| forming.on_form_reply(&address, reply));
            }
        }
    }

    async fn persist_formation(&self, state: &ClusterState) -> Result<(), NodeFailure> {
        identity::store_cluster(&self.runtime, &self.node.config().data_directory, state)
            .await
            .map_err(|error| NodeFailure(error.to_string()))?;
        self.with_forming(Forming::persisted);
        Ok(())
    }

    /// Calls `change` with the formation protocol's state. That state exists, because the node stops forming only
    /// between rounds, and never once it has accepted a record or is persisting one.
    pub(super) fn with_forming<T>(&self, change: impl FnOnce(&mut Forming) -> T) -> T {
        change(self.phase.borrow_mut().forming().expect("the node is forming"))
    }
}
