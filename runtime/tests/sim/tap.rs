//! Observing the traffic and the sockets of a simulation.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures_util::io::{AsyncReadExt, AsyncWriteExt};
use krita_runtime::sim::{Endpoint, HostId, Simulation, SimulationOptions, Socket, Tap};
use krita_runtime::{CoreId, Handoff, Mesh};

const SERVER: Endpoint = Endpoint { host: HostId(0), core: CoreId(1) };
const CLIENT: Endpoint = Endpoint { host: HostId(1), core: CoreId(0) };

#[derive(Default)]
struct Recorder {
    written: RefCell<BTreeMap<Endpoint, Vec<u8>>>,
    mesh: RefCell<Vec<Endpoint>>,
}

impl Tap for Recorder {
    fn on_write(&self, socket: Socket, bytes: &[u8]) {
        self.written.borrow_mut().entry(socket.local).or_default().extend(bytes);
    }

    fn on_mesh_message(&self, to: Endpoint) {
        self.mesh.borrow_mut().push(to);
    }
}

/// Core 0 of a server accepts a connection, and core 1 answers on it and keeps it open. The client then closes its end.
fn exchange(tap: Option<Rc<dyn Tap>>) -> Simulation {
    let simulation = Simulation::new(3, SimulationOptions::default());
    let (server, client) = (simulation.add_host("server"), simulation.add_host("client"));
    if let Some(tap) = tap {
        simulation.network().set_tap(tap);
    }
    simulation.boot(server, 2, |runtime, mesh: Mesh<Handoff>| async move {
        if runtime.core() == SERVER.core {
            let mut stream = runtime.attach(mesh.receive().await).unwrap();
            stream.write_all(b"pong").await.unwrap();
            std::future::pending::<()>().await;
        }
        let listener = runtime.listen("0.0.0.0:80".parse().unwrap()).await.unwrap();
        let stream = listener.accept().await.unwrap();
        assert!(mesh.send(SERVER.core, stream.detach()).is_ok());
    });
    simulation.run_for(Duration::from_millis(1));
    simulation.block_on(client, |runtime| async move {
        let mut stream = runtime.connect("server:80", Duration::from_secs(5)).await.unwrap();
        stream.write_all(b"ping").await.unwrap();
        stream.read_exact(&mut [0; 4]).await.unwrap();
    });
    simulation
}

#[test]
fn tap_attributes_traffic_to_cores_without_changing_the_run() {
    let recorder = Rc::new(Recorder::default());
    let simulation = exchange(Some(recorder.clone()));
    assert_eq!(recorder.written.take(), [(SERVER, b"pong".to_vec()), (CLIENT, b"ping".to_vec())].into());
    assert_eq!(recorder.mesh.take(), [SERVER]);
    assert_eq!(simulation.trace_hash(), exchange(None).trace_hash());
}

#[test]
fn sockets_are_the_ends_that_are_still_open() {
    let sockets = exchange(None).network().sockets();
    let ends: Vec<_> = sockets.iter().map(|it| (it.local, it.remote, it.is_outbound)).collect();
    assert_eq!(ends, [(SERVER, CLIENT, false)]);
}
