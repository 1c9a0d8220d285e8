//! Sends a core's requests to other nodes.
//!
//! A request takes a kept or direct link to its core if there is one. Otherwise it enters the node at another core, and
//! that node's mesh relays it. It prefers any kept link to the node, so it opens at most one link per node.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_net::RequestError;
use krita_node_time::versions::NodeVersions;
use krita_proto::frame::{Frame, FrameKind, RequestMessage};
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::TaskClass;
use prost::Message;

use crate::peers::directory::Directory;
use crate::peers::express::LONG_BYTES;
use crate::peers::links::Link;
use crate::peers::{PeerCore, Peers, State};

/// The way of one request.
struct Route {
    link: Rc<Link>,
    /// The core that must serve the request, if the link leads to another.
    relay_to: Option<u16>,
}

impl Peers {
    /// The node's versions. Requests carry its floor, and responses raise its latest version.
    #[inline]
    pub(crate) fn versions(&self) -> &NodeVersions {
        &self.input.versions
    }

    /// Sends a request to the core that owns the shard on another node, and waits for the response.
    pub async fn request<Q: RequestMessage>(
        &self,
        node_number: u32,
        shard: ShardNumber,
        request: &Q,
        limit: Duration,
    ) -> Result<Q::Reply, RequestError> {
        self.request_core(node_number, self.core_of_shard(node_number, shard), request, limit).await
    }

    /// Sends a request to a core of another node, and waits for the response. `None` means any core.
    pub async fn request_core<Q: RequestMessage>(
        &self,
        node_number: u32,
        core: Option<u16>,
        request: &Q,
        limit: Duration,
    ) -> Result<Q::Reply, RequestError> {
        let Route { link, relay_to } = self.route(node_number, core, request.encoded_len())?;
        let deadline = self.runtime.now() + limit;
        let response = match relay_to {
            None => link.connection.request(request, deadline).await,
            Some(core) => {
                link.connection.request_encoded::<Q>(&encode_for_core(core, request), deadline).await
            }
        };
        self.versions().observe(link.connection.reported_version());
        response
    }

    /// Sends a request that any core of another node can serve, and waits for the response. It takes no hop between
    /// cores, and the requests of different cores go to different ones.
    pub async fn request_any_core<Q: RequestMessage>(
        &self,
        node_number: u32,
        request: &Q,
        limit: Duration,
    ) -> Result<Q::Reply, RequestError> {
        let link = self.route(node_number, None, request.encoded_len())?.link;
        let response = link.connection.request(request, self.runtime.now() + limit).await;
        self.versions().observe(link.connection.reported_version());
        response
    }

    /// Forwards a client's request, flagged as forwarded. The core that receives it routes it to the shard's core.
    pub async fn forward(
        &self,
        node_number: u32,
        shard: ShardNumber,
        kind: FrameKind,
        body: &Bytes,
        limit: Duration,
    ) -> Result<Frame, RequestError> {
        let link = self.route(node_number, self.core_of_shard(node_number, shard), body.len())?.link;
        let response = link.connection.forward(kind, body, self.runtime.now() + limit).await;
        self.versions().observe(link.connection.reported_version());
        response
    }

    /// Sends a batch on the link that a request for that core would take. If that is not possible now, returns the
    /// steps. The responses then wait for the link, because a core may have had no reason to open it before.
    pub fn send_steps(&self, to: PeerCore, mut batch: v1::StepBatch) -> Result<(), Vec<v1::NumberedStep>> {
        let Ok(Route { link, .. }) = self.route(to.node_number, Some(to.core), 0) else {
            return Err(batch.steps);
        };
        if !batch.responses.is_empty() {
            batch.latest_version = self.versions().latest();
        }
        link.connection.request_probe();
        if link.connection.send_one_way(&batch) {
            return Ok(());
        }
        let steps = std::mem::take(&mut batch.steps);
        if !batch.responses.is_empty() {
            self.runtime.spawn(TaskClass::Foreground, "send-responses", async move {
                // If this fails too, the other core sends its steps again.
                link.connection.send_one_way_when_connected(&batch).await;
            });
        }
        Err(steps)
    }

    /// The route of a request of this size to `core`; `None` means any core. A large request on a link that carries
    /// Raft messages also opens the express link. It avoids a direct link, where it would delay the small requests.
    fn route(&self, node_number: u32, core: Option<u16>, bytes: usize) -> Result<Route, RequestError> {
        let is_usable = |link: &&Rc<Link>| {
            link.is_kept() || (bytes < LONG_BYTES && link.is_direct() && link.connection.is_connected())
        };
        let straight = core.and_then(|core| {
            let (state, peer) = (self.state.borrow(), PeerCore { node_number, core });
            state.links.get(peer).filter(is_usable).map(|link| (peer, link.clone()))
        });
        let (peer, link) = match straight {
            Some((peer, link)) => {
                link.on_use();
                (peer, link)
            }
            None => self.entry_link(node_number, core)?,
        };
        if bytes >= LONG_BYTES && link.is_kept() {
            self.open_express_link(peer);
        }
        let relay_to = core.filter(|core| *core != peer.core);
        if relay_to.is_some() {
            self.requests_relayed.update(|count| count + 1);
        }
        link.connection.set_floor(self.versions().floor());
        Ok(Route { link, relay_to })
    }

    /// The link for a request to a core to which this core keeps none.
    fn entry_link(&self, node_number: u32, core: Option<u16>) -> Result<(PeerCore, Rc<Link>), RequestError> {
        let peer = self.state.borrow().entry(node_number, core, self.runtime.core().0);
        let Some(link) = self.link(peer) else {
            return Err(RequestError::NotSent(format!("node {node_number} is not a cluster member")));
        };
        // A request waits for a new link's first attempt to connect, which takes seconds if the node has lost power.
        if !link.connection.is_connected()
            && let Some(node) = self.state.borrow().summary.nodes.get(&node_number)
            && !node.problem.is_empty()
        {
            return Err(RequestError::NotSent(node.problem.clone()));
        }
        Ok((peer, link))
    }
}

impl State {
    /// The core at which a request for `core` enters a node.
    fn entry(&self, node_number: u32, core: Option<u16>, own_core: u16) -> PeerCore {
        let relays = self.directories.get(node_number).is_some_and(Directory::is_serving);
        if let Some(core) = core.filter(|_| !relays) {
            return PeerCore { node_number, core };
        }
        let is_usable = |(peer, link): &(PeerCore, &Rc<Link>)| {
            let is_silent = self.contacts.get(*peer).is_some_and(|contact| contact.is_silent);
            link.is_kept() && link.connection.is_connected() && !is_silent
        };
        let kept = self.links.of_node(node_number).filter(is_usable).map(|(peer, _)| peer);
        nearest(self.directories.entry(node_number, own_core), kept)
    }
}

/// Encodes a request that `core` must serve, wherever it enters the node. Release 0.4.0 expects that field first. A
/// request for a shard's leader needs none, because every core routes it.
pub fn encode_for_core(core: u16, request: &impl Message) -> Vec<u8> {
    let header = v1::Header { core: Some(core.into()), ..Default::default() };
    let mut body = Vec::with_capacity(header.encoded_len() + request.encoded_len());
    header.encode_raw(&mut body);
    request.encode_raw(&mut body);
    body
}

/// The first of the `kept` cores at or after `preferred`, wrapping around; `preferred` if there is none. Always taking
/// the lowest would make core 0 serve all cores that keep a link to it.
fn nearest(preferred: PeerCore, kept: impl Iterator<Item = PeerCore>) -> PeerCore {
    kept.min_by_key(|peer| peer.core.wrapping_sub(preferred.core)).unwrap_or(preferred)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relayed_request_has_the_released_encoding() {
        let request = v1::FetchValue { shard: 7, ..Default::default() };
        assert_eq!(
            encode_for_core(300, &request),
            [&b"\x95\x3f\x2c\x01\0\0"[..], &request.encode_to_vec()[..]].concat()
        );
    }

    #[test]
    fn cores_with_the_same_kept_links_enter_a_node_at_different_cores() {
        let peer = |core| PeerCore { node_number: 2, core };
        let entries =
            |kept: &[u16]| [0, 1, 2, 3].map(|own| nearest(peer(own), kept.iter().copied().map(peer)).core);
        assert_eq!(entries(&[0, 1, 2, 3]), [0, 1, 2, 3]);
        assert_eq!(entries(&[0, 2]), [0, 2, 2, 0]);
        assert_eq!(entries(&[]), [0, 1, 2, 3]);
    }
}
