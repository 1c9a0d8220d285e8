//! Starts a node on a simulated host. No other module starts nodes, so that the generic node is compiled once for all
//! simulations.

use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use krita_node::audit::AuditLog;
use krita_node::config::{Config, Sources, load};
use krita_node::{Addresses, CoreMessage, FormationGrant, NodeEncryption, NodeInput, StopSignal, run_core};
use krita_runtime::sim::{HostId, Simulation};
use krita_runtime::{CoreId, Mesh, Runtime};

/// Parses the text of a `krita.yaml`, on a physical machine.
///
/// # Panics
/// If the configuration is invalid.
pub fn config(text: &str) -> Config {
    config_on(text, Sources::default())
}

/// Like [`config`], on a machine that `machine` describes.
pub(crate) fn config_on(text: &str, machine: Sources<'_>) -> Config {
    let sources = Sources { file: Some((Path::new("/krita.yaml"), text)), ..machine };
    load(sources).unwrap_or_else(|errors| panic!("the configuration: {errors}")).config
}

/// The grant that `kritad init` stores next to a node's configuration. It survives the loss of the node's disk.
#[derive(Clone, Debug, Default)]
pub struct Grant {
    is_used: Arc<AtomicBool>,
}

impl Grant {
    /// Whether a node has used the grant up.
    pub fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Relaxed)
    }
}

impl FormationGrant for Grant {
    fn use_up(&self) -> std::io::Result<()> {
        self.is_used.store(true, Ordering::Relaxed);
        Ok(())
    }
}

/// Like [`start_with_grant`], with a new grant: the node may form a cluster if its disk is empty.
pub fn start(
    simulation: &Simulation,
    host: HostId,
    cores: u16,
    config: Config,
    boot_id: u64,
    on_failure: impl Fn(CoreId, String) + 'static,
) -> StopSignal {
    start_with_grant(simulation, host, cores, config, boot_id, &Grant::default(), on_failure)
}

/// Starts a node on this many cores, and returns the signal that stops it. If a core fails, `on_failure` receives the
/// error, and the whole process is killed.
pub fn start_with_grant(
    simulation: &Simulation,
    host: HostId,
    cores: u16,
    config: Config,
    boot_id: u64,
    grant: &Grant,
    on_failure: impl Fn(CoreId, String) + 'static,
) -> StopSignal {
    let stop = StopSignal::default();
    // A simulated host has no shell, so its only command is `echo`.
    let master_keys = config.encryption.key_command.as_deref().map(|it| it.trim_start_matches("echo "));
    let encryption = NodeEncryption::from_text(master_keys).expect("the keys are valid");
    let input = Arc::new(NodeInput {
        config,
        certificates: None,
        encryption,
        safeguards: Default::default(),
        grant: (!grant.is_used()).then(|| Arc::new(grant.clone()) as Arc<dyn FormationGrant>),
        boot_id,
        stop: stop.clone(),
        recent_log: Default::default(),
        hint: String::new(),
        host_name: None,
        audit: AuditLog::default(),
        addresses: Addresses::default(),
        pulses: Default::default(),
        rates: Default::default(),
        versions: Default::default(),
        descriptors: krita_node::Descriptors::default(),
        spans: Default::default(),
        jwts: None,
        // Use a fixed version, because gossip carries it and a new release must not change the run of a seed.
        build: krita_node::Build { version: "0.1.0", console: &[] },
    });
    let (world, on_failure): (_, Rc<dyn Fn(CoreId, String)>) = (simulation.clone(), Rc::new(on_failure));
    let main = move |runtime: Runtime, mesh: Mesh<CoreMessage>| {
        let (input, on_failure, world) = (input.clone(), on_failure.clone(), world.clone());
        async move {
            let core = runtime.core();
            if let Err(failure) = run_core(runtime, mesh, input).await {
                on_failure(core, failure.to_string());
                world.kill(host);
            }
        }
    };
    simulation.boot(host, cores, main);
    stop
}

/// Starts a node that must not fail.
///
/// # Panics
/// If the node fails.
pub fn start_infallible(
    simulation: &Simulation,
    host: HostId,
    cores: u16,
    config: Config,
    boot_id: u64,
) -> StopSignal {
    start(simulation, host, cores, config, boot_id, |core, failure| panic!("{core}: {failure}"))
}
