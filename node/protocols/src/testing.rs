//! Runs the protocols on the simulated runtime against the service's fake backend, for unit tests.

use std::rc::Rc;

use krita_node_service::chain::Submitter;
use krita_node_service::testing::{self, TestServer};
use krita_runtime::TaskClass;

use crate::connection_gate::ConnectionGate;
use crate::listener::Listener;

/// Runs a test against a listening node. `settings` holds additional lines of the configuration file.
pub(crate) fn run(settings: &str, test: impl AsyncFnOnce(TestServer) + 'static) {
    testing::run(settings, async move |server| {
        let address = server.handles().node.config().bind_address;
        let socket = server.runtime().listen(address).await.unwrap();
        let submitter = Submitter::new(server.chain.clone(), server.backend.clone());
        let listener = Listener::new(&server.handles(), server.gateway(), submitter, server.backend.clone());
        server.runtime().spawn(TaskClass::Foreground, "accept", listener.accept_connections(socket));
        test(server).await;
    });
}

pub(crate) fn connection_gate(server: &TestServer) -> ConnectionGate {
    ConnectionGate::new(&server.handles(), Rc::new(server.gateway()))
}
