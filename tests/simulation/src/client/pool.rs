//! Connections that many lanes share, as the calls of the real client do. An open loop needs them: with a connection
//! per call, it would measure handshakes.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures_channel::{mpsc, oneshot};
use futures_util::StreamExt as _;
use krita_runtime::{Runtime, TaskClass, timeout};
use kritaclient::protocol::call::Attempt;
use kritaclient::protocol::connection::Greeting;
use kritaclient::protocol::message::{Request, Response};
use kritaclient::protocol::topology::Target;

use crate::cluster::CLUSTER_NAME;
use crate::link::{Link, Pipelined};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// A node's address, and one of its cores.
type Place = (String, Option<u16>);

/// One token's connections, at most one to each core.
pub(crate) struct Pool {
    runtime: Runtime,
    token: &'static str,
    /// Replaces the address of a target, so that the node at the new address has to forward the request.
    detours: BTreeMap<String, String>,
    links: RefCell<BTreeMap<Place, mpsc::UnboundedSender<Pipelined>>>,
}

impl Pool {
    pub(crate) fn new(runtime: Runtime, token: &'static str, detours: BTreeMap<String, String>) -> Rc<Self> {
        Rc::new(Self { runtime, token, detours, links: RefCell::default() })
    }

    pub(super) async fn call(
        &self,
        target: &Target,
        request: &Request,
        limit: Duration,
    ) -> Result<Response, Attempt> {
        let (sender, response) = oneshot::channel();
        let address = self.detours.get(&target.address).unwrap_or(&target.address);
        self.send((address.clone(), target.core), (request.clone(), sender));
        match timeout(&self.runtime, limit, response).await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(oneshot::Canceled)) => Err(Attempt::Lost("the connection has closed".to_owned())),
            Err(_) => Err(Attempt::TimedOut),
        }
    }

    fn send(&self, place: Place, call: Pipelined) {
        let mut links = self.links.borrow_mut();
        links.retain(|_, link| !link.is_closed());
        let link = links.entry(place).or_insert_with_key(|place| self.connect(place.clone()));
        assert!(link.unbounded_send(call).is_ok(), "closed links have been removed");
    }

    fn connect(&self, (address, core): Place) -> mpsc::UnboundedSender<Pipelined> {
        let (sender, mut calls) = mpsc::unbounded::<Pipelined>();
        let runtime = self.runtime.clone();
        let greeting = Greeting {
            cluster_name: CLUSTER_NAME.to_owned(),
            token: self.token.to_owned(),
            core,
            client_name: "simulation".to_owned(),
            guarded: false,
        };
        self.runtime.spawn(TaskClass::Foreground, "pooled-link", async move {
            match Link::open(&runtime, &address, &greeting, CONNECT_TIMEOUT).await {
                Ok((link, _)) => link.pipeline(calls).await,
                Err(error) => {
                    calls.close();
                    while let Some((_, caller)) = calls.next().await {
                        // The caller may have been canceled.
                        let _ = caller.send(Err(Attempt::NotSent(error.clone())));
                    }
                }
            }
        });
        sender
    }
}
