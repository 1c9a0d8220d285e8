//! Starts and stops a node: claims its data directory, and runs its cores.
//!
//! Core 0 locks the data directory, forms or joins the cluster, and assigns shards to cores. All cores listen from the
//! start, so that the node can report that it is not ready yet.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, LocalBoxStream};
use krita_node_cluster::rejoin::Rejoiner;
use krita_node_cluster::requirements;
use krita_node_cluster::status_log::StatusLogger;
use krita_node_config::input::{NodeInput, Reload};
use krita_node_failure::NodeFailure;
use krita_node_metadata::identity;
use krita_node_metadata::identity::Identity;
use krita_node_request::core_messages::CoreMessage;
use krita_runtime::{CoreId, Mesh, OwnedFuture, Runtime, TaskClass, is_flush_unsupported};

use crate::event_loop::Core;
pub use crate::lifecycle::encryption::WRONG_KEY;
use crate::lifecycle::encryption::{KeyManager, MasterState};

mod dispatch;
mod encryption;
mod front_ends;
mod peer_frames;
mod reload;
mod serving;
mod shutdown;

/// How long a start waits for the lock of the data directory, and how often it tries.
const LOCK_WAIT_MAX: Duration = Duration::from_secs(15);
const LOCK_INTERVAL: Duration = Duration::from_millis(100);

/// A data directory that belongs to this process until it ends, and the node identity and the master key that
/// it has.
#[derive(Debug)]
pub struct LockedDirectory(Identity, Option<MasterState>);

/// Runs one core of a node until it is stopped or fails. Every core of the node calls this with the same
/// input.
///
/// The future is boxed here, and the function is never inlined: the compiler would generate an `async fn`, and with it
/// most of the node, again in each crate that awaits it.
///
/// # Errors
/// The node cannot start or cannot continue safely; the process must exit with a failure, whatever the other cores do.
#[inline(never)]
pub fn run_core(
    runtime: Runtime,
    mesh: Mesh<CoreMessage>,
    input: Arc<NodeInput>,
) -> OwnedFuture<Result<(), NodeFailure>> {
    Box::pin(run_any_core(runtime, mesh, input))
}

async fn run_any_core(
    runtime: Runtime,
    mesh: Mesh<CoreMessage>,
    input: Arc<NodeInput>,
) -> Result<(), NodeFailure> {
    match runtime.core() {
        CoreId(0) => {
            let locked_directory = take_directory(&runtime, &input).await?;
            run_first_core(runtime, mesh, input, locked_directory, Box::pin(stream::pending()), || ()).await
        }
        CoreId(_) => loop {
            if let CoreMessage::Identity(identity) = mesh.receive().await {
                break run_other_core(runtime, mesh, input, identity).await;
            }
        },
    }
}

/// Runs core 0 with a directory that [`take_directory`] has locked. `reloads` yields configuration changes.
/// `on_started` is called once the node listens and has accepted its data directory; it may still lack a quorum.
///
/// # Errors
/// As [`run_core`].
#[inline(never)]
pub fn run_first_core(
    runtime: Runtime,
    mesh: Mesh<CoreMessage>,
    input: Arc<NodeInput>,
    locked_directory: LockedDirectory,
    reloads: LocalBoxStream<'static, Reload>,
    on_started: fn(),
) -> OwnedFuture<Result<(), NodeFailure>> {
    Box::pin(start_and_run_first_core(runtime, mesh, input, locked_directory, reloads, on_started))
}

async fn start_and_run_first_core(
    runtime: Runtime,
    mesh: Mesh<CoreMessage>,
    input: Arc<NodeInput>,
    LockedDirectory(identity, master): LockedDirectory,
    reloads: LocalBoxStream<'static, Reload>,
    on_started: fn(),
) -> Result<(), NodeFailure> {
    for core in (1..mesh.cores()).map(CoreId) {
        if mesh.send(core, CoreMessage::Identity(identity.clone())).is_err() {
            return Err(NodeFailure(format!("cannot start {core}")));
        }
    }
    if let Some(mut master) = master {
        let (plain, input) = (runtime.clone(), input.clone());
        // A new master key takes effect before the node serves, so that the operator can then remove the old one.
        let manager = KeyManager::new(&plain, &input.config.data_directory, &input.encryption);
        manager.follow_offer(&mut master, &input.audit).await;
        runtime.spawn(TaskClass::Background, "data-keys", async move {
            let manager = KeyManager::new(&plain, &input.config.data_directory, &input.encryption);
            manager.run(master, &input.audit).await;
        });
    }
    let core = Core::new(encryption::wrap(runtime, &input.encryption), mesh, input, identity)?;
    core.start().await?;
    let follow = core.clone();
    core.runtime.spawn(TaskClass::Background, "reload", follow.follow_reloads(reloads));
    match core.replication.node_removal.recorded_reason().await? {
        Some(reason) => core.cluster.bootstrap.stay_removed(reason),
        None => core.cluster.bootstrap.start(core.host()).await?,
    }
    if core.node.config().auto_join {
        core.runtime.spawn(TaskClass::Background, "rejoin", Rejoiner::new(&core.handles()).run());
    }
    on_started();
    let (status, gossip) = (core.cluster.status.clone(), core.cluster.gossip.clone());
    let logger = StatusLogger::new(&core.handles(), status, gossip, core.host());
    core.runtime.spawn(TaskClass::Background, "status-log", logger.run());
    core.lifecycle.ended().await
}

/// Runs a core that is not the first.
async fn run_other_core(
    runtime: Runtime,
    mesh: Mesh<CoreMessage>,
    input: Arc<NodeInput>,
    identity: Identity,
) -> Result<(), NodeFailure> {
    let core = Core::new(encryption::wrap(runtime, &input.encryption), mesh, input, identity)?;
    core.start().await?;
    core.lifecycle.ended().await
}

/// Locks the data directory for this process, and loads or creates the node's identity. Call it before touching
/// anything that another process may be using.
///
/// # Errors
/// The directory belongs to another node or program, needs another encryption key, or cannot be used.
pub async fn take_directory(runtime: &Runtime, input: &NodeInput) -> Result<LockedDirectory, NodeFailure> {
    let directory = &input.config.data_directory;
    let bad = |what: String| NodeFailure(format!("data directory {}: {what}", directory.display()));
    runtime.create_directory(directory).await.map_err(|error| {
        bad(format!("cannot create it: {error}; choose another with KRITA_DATA_DIRECTORY"))
    })?;
    // The directory itself must survive a power cut, or its contents are lost.
    if let Some(parent) = directory.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        match runtime.sync_directory(parent).await {
            Err(error) if !is_flush_unsupported(&error) => {
                return Err(bad(format!("cannot sync its parent directory: {error}")));
            }
            Ok(()) | Err(_) => {}
        }
    }
    // Reject a foreign directory before the lock creates a file in it.
    let (node_id, config) = (&input.config.node_id, &input.config);
    let logs: Vec<&Path> =
        [&config.log_file, &config.audit.file].into_iter().filter_map(Option::as_deref).collect();
    let checked = identity::check_directory(runtime, directory, &logs, node_id).await;
    checked.map_err(|error| NodeFailure(error.to_string()))?;
    let locked = lock_directory(runtime, directory).await;
    locked.map_err(|error| match error.kind() {
        std::io::ErrorKind::WouldBlock => {
            bad("another kritad is using it; stop that process, or give this node its own data_directory"
                .to_owned())
        }
        _ => bad(format!("cannot lock it: {error}")),
    })?;
    let manager = KeyManager::new(runtime, directory, &input.encryption);
    let (identity, master) = manager.open(node_id, &logs, config.encryption.data_key).await?;
    requirements::check_start(runtime, input).await?;
    Ok(LockedDirectory(identity, master))
}

/// Locks the data directory. A killed process holds its lock until its pending disk I/O completes, so this waits for
/// a bounded time.
async fn lock_directory(runtime: &Runtime, directory: &Path) -> std::io::Result<()> {
    let until = runtime.now() + LOCK_WAIT_MAX;
    let mut has_warned = false;
    loop {
        match runtime.lock_directory(directory).await {
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock && runtime.now() < until => {
                if !has_warned {
                    has_warned = true;
                    tracing::warn!(
                        directory = %directory.display(),
                        wait_ms_max = LOCK_WAIT_MAX.as_millis() as u64,
                        "waiting for the data directory lock, which is held by another process or by a killed process \
                         with disk I/O still pending"
                    );
                }
                runtime.sleep(LOCK_INTERVAL).await;
            }
            outcome => return outcome,
        }
    }
}
