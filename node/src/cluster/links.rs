//! Links to nodes by address, before they have numbers.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use krita_net::PeerLink;
use krita_proto::v1;
use krita_runtime::Runtime;

use crate::core::Core;
use crate::identity::forming::{Request, RequestBody};

/// How long a peer has to answer while forming.
const FORMING_TIMEOUT: Duration = Duration::from_secs(2);

/// Links to nodes by address, while nobody has a number.
pub(crate) struct NodeLinks<R: Runtime> {
    core: Rc<Core<R>>,
    links: RefCell<std::collections::BTreeMap<String, PeerLink<R>>>,
}

impl<R: Runtime> NodeLinks<R> {
    pub(crate) fn new(core: &Rc<Core<R>>) -> Self {
        Self { core: core.clone(), links: RefCell::default() }
    }

    /// The link to an address; made at its first use.
    pub(crate) fn link(&self, address: &str) -> PeerLink<R> {
        let mut links = self.links.borrow_mut();
        let link = links
            .entry(address.to_owned())
            .or_insert_with(|| self.core.peers.forming_link(address, self.core.node.bare_identity()));
        link.clone()
    }

    pub(crate) async fn ask_all(&self, requests: Vec<Request>) {
        let asked = requests.into_iter().map(|request| self.ask(request));
        futures_util::future::join_all(asked).await;
    }

    async fn ask(&self, request: Request) {
        let link = self.link(&request.address);
        let deadline = self.core.runtime.now() + FORMING_TIMEOUT;
        match request.body {
            RequestBody::Identify => {
                let reply = link.request(&v1::Identify {}, deadline).await.map_err(|error| error.to_string());
                self.core.with_forming(|forming| {
                    forming.on_identify_reply(&request.address, reply.as_ref().map_err(Clone::clone))
                });
            }
            RequestBody::Form(form) => {
                let reply = link.request(&form, deadline).await.map_err(|error| error.to_string());
                self.core.with_forming(|forming| {
                    forming.on_form_reply(&request.address, reply.as_ref().map_err(Clone::clone))
                });
            }
        }
    }

    pub(crate) fn stop(&self) {
        for link in self.links.borrow().values() {
            link.stop();
        }
    }
}
