//! Runs a node in this process, from its configuration to its exit code.

use std::fs::{self, OpenOptions};
use std::io::{Read, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::Duration;

use krita_node::config::Config;
use krita_node::{
    Addresses, Build, CoreMessage, NodeEncryption, NodeInput, Reload, StopSignal, run_core, run_first_core,
    take_directory,
};
use krita_runtime::glommio::{
    NodeOptions, Preflight, Signal, Signals, exit_on_hung_core, preflight, set_address_file, signals, start,
    unpin_thread,
};
use krita_runtime::{CoreId, IoChoice, Mesh, Runtime, TaskClass};
use krita_toolkit::pinning::{Machine, NodeSettings};
use kritaclient::Profile;

use crate::Failure;
use crate::arguments::NodeArguments;
use crate::certificates::{self, VerifiedSet};
use crate::demo::{command_line, shown};
use crate::files::{CONFIG_FILE, load_config};
use crate::reload::{self, ReloadTrigger};
use crate::{audit, erase, grant, jwt, log, master_key, readable, systemd, traces};

/// How long a shutdown may take before the process exits anyway. Acknowledged writes are already durable.
const STOP_TIMEOUT: Duration = Duration::from_secs(9);

/// The file in the data directory with the last known IP addresses of the peers.
pub(crate) const ADDRESS_FILE: &str = "peer-addresses";

/// Runs a node until it is stopped.
///
/// # Errors
/// It cannot start. A node that fails later ends the process at once.
pub fn run(arguments: &NodeArguments, build: Build) -> Result<(), Failure> {
    let loaded = load_config(arguments)?;
    let config = loaded.config;
    let verified = VerifiedSet::load(&config, certificates::now())?;
    verified.iter().try_for_each(|set| set.check_start(&config))?;
    let certificates = verified.as_ref().map(VerifiedSet::files);
    let master_keys = master_key::supply(&config.encryption, &config.data_directory).map_err(Failure::new)?;
    let encryption = NodeEncryption::new(master_keys);
    erase::resume(&config.data_directory)?;
    // Check this before the log starts, because the log file may be in the data directory.
    let is_fresh = fs::read_dir(&config.data_directory).map_or(true, |mut found| found.next().is_none());
    log::start(config.log_file.as_deref(), &config.log_level, config.log_format)?;
    let audit = audit::start(&config.audit)?;
    let spans = traces::start(&config, build.version)?;
    jwt::prepare(&config.jwt_issuers, &config.data_directory)?();
    for warning in &loaded.warnings {
        tracing::warn!("{warning}");
    }
    verified.iter().for_each(VerifiedSet::log_defects);
    let pinning = Machine::detect()
        .decide(NodeSettings {
            pinning: &config.pin_cpus,
            cores: cores(&config).into(),
            address: &config.advertised_address,
            members: &[&config.peers[..], &config.join[..]].concat(),
        })
        .map_err(Failure::new)?;
    let options = NodeOptions {
        cores: cores(&config),
        cpus: pinning.cpus().to_vec(),
        io_backend: config.io_backend,
        ..NodeOptions::default()
    };
    let machine = preflight(&options).map_err(|error| Failure::new(error.to_string()))?;
    announce(build, &config, &options, &machine);
    tracing::info!("{pinning}");
    let random = || {
        getrandom::u64().map_err(|error| {
            Failure::new(format!("cannot get random numbers from the operating system: {error}"))
        })
    };
    let (boot_id, addresses) = (random()?, Addresses::new(random()?));
    let stop = StopSignal::default();
    let signals =
        signals().map_err(|error| Failure::new(format!("cannot install signal handlers: {error}")))?;
    if arguments.stop_when_stdin_closes {
        stop_when_stdin_closes(stop.clone())?;
    }
    let pid_file = Arc::new(PidFile { path: arguments.pid_file.clone(), is_written: AtomicBool::new(false) });
    let (data_directory, outcome) = (config.data_directory.clone(), stop.clone());
    let hint = hint(arguments.config.as_deref(), &config);
    let descriptors = krita_node::Descriptors::new(machine.open_files);
    let host_name = fs::read_to_string("/proc/sys/kernel/hostname").ok().map(|name| name.trim().to_owned());
    let config_file = arguments.config.as_deref().unwrap_or(Path::new(CONFIG_FILE));
    let grant = grant::find(config_file, config.tls_cert_path.as_deref());
    exit_on_hung_core(exit_fatally);
    let input = NodeInput {
        config,
        certificates,
        encryption,
        safeguards: Default::default(),
        grant,
        boot_id,
        stop,
        recent_log: crate::recent_log::records(),
        hint,
        host_name,
        audit,
        addresses,
        pulses: Default::default(),
        rates: Default::default(),
        versions: Default::default(),
        descriptors,
        spans,
        jwts: Some(Arc::new(jwt::Verifier)),
        build,
    };
    let input = Arc::new(input);
    let (trigger, reloads) = reload::watch(arguments, &input, verified)?;
    let (written, late_signals) = (pid_file.clone(), signals.clone());
    let handle = start(options, move |runtime, mesh| {
        let external =
            ExternalInputs { signals: signals.clone(), trigger: trigger.clone(), reloads: reloads.clone() };
        core_main(runtime, mesh, Arc::clone(&input), external, is_fresh, written.clone())
    })
    .map_err(|error| Failure::new(error.to_string()))?;
    handle.join().map_err(|error| Failure::new(error.to_string()))?;
    tracing::info!("stopped");
    if outcome.erases() {
        // A late answer to a lookup must not leave a file in the erased directory.
        set_address_file(None);
        jwt::save_keys_in(None);
        erase::erase(&data_directory)?;
        tracing::warn!(data = %data_directory.display(), "erased the data directory");
    }
    pid_file.remove();
    let is_terminated = std::iter::from_fn(|| late_signals.try_next()).any(|it| it != Signal::Hangup);
    if outcome.rejoins() && !is_terminated { Err(restart()) } else { Ok(()) }
}

/// Replaces this process with a new one that has the same arguments and process ID, so that a supervisor sees no
/// failure. Returns only if that fails.
fn restart() -> Failure {
    audit::flush();
    log::flush();
    let arguments = std::env::args_os().skip(1);
    let error =
        std::env::current_exe().map_or_else(|error| error, |it| Command::new(it).args(arguments).exec());
    Failure::new(format!("cannot restart with the empty data directory: {error}; start kritad again"))
}

/// How many cores the node runs on.
pub(crate) fn cores(config: &Config) -> u16 {
    config.cores.unwrap_or_else(available_cores)
}

/// The cores that this process may run on. The first result is kept, because a pinned thread would see only one.
pub(crate) fn available_cores() -> u16 {
    static CORES: OnceLock<usize> = OnceLock::new();
    let cores = *CORES.get_or_init(|| std::thread::available_parallelism().map_or(1, usize::from));
    u16::try_from(cores).unwrap_or(u16::MAX).min(1024)
}

/// Returns an example client command that works in the node's working directory; empty if it would need connection
/// flags.
fn hint(file: Option<&Path>, config: &Config) -> String {
    let knows = |folder: &Path| {
        let profile = Profile::of_folder(folder).unwrap_or_default();
        let may_ask = profile.token.is_some() || profile.insecure;
        may_ask && profile.cluster_name.as_ref() == Some(&config.cluster_name)
    };
    let client = command_line("kritaclient");
    if knows(Path::new("")) {
        return format!("{client} put hello world");
    }
    let beside_file = file.and_then(Path::parent).filter(|folder| knows(folder));
    beside_file
        .map_or_else(String::new, |folder| format!("{client} --profile {} put hello world", shown(folder)))
}

fn announce(build: Build, config: &Config, options: &NodeOptions, machine: &Preflight) {
    tracing::info!(
        version = build.version,
        cluster = config.cluster_name,
        node = config.node_id,
        address = %config.bind_address,
        cores = options.cores,
        memory_bytes = config.memory_bytes,
        kernel = machine.kernel,
        data = %config.data_directory.display(),
        "starting"
    );
    let IoChoice { backend, reason } = machine.io;
    tracing::info!(backend = backend.name(), %reason, advice = reason.advice(), "chose the I/O backend");
}

/// The external inputs of a running node.
struct ExternalInputs {
    signals: Signals,
    trigger: ReloadTrigger,
    reloads: flume::Receiver<Reload>,
}

/// The main function of one core. If a core fails, the whole node exits.
async fn core_main(
    runtime: Runtime,
    mesh: Mesh<CoreMessage>,
    input: Arc<NodeInput>,
    ExternalInputs { signals, trigger, reloads }: ExternalInputs,
    is_fresh: bool,
    pid_file: Arc<PidFile>,
) {
    if runtime.core() != CoreId(0) {
        return run_core(runtime, mesh, input).await.unwrap_or_else(|failure| exit_fatally(&failure.0));
    }
    if let Err(failure) = check_storage(&runtime, &input.config, is_fresh).await {
        exit_fatally(&failure.0);
    }
    let directory = &input.config.data_directory;
    #[cfg(target_os = "linux")]
    if is_fresh && let Err(error) = crate::in_place::make(directory) {
        // If the directory cannot be created, `take_directory` reports that.
        tracing::debug!(data = %directory.display(), %error, "cannot check or disable copy-on-write");
    }
    runtime.spawn(TaskClass::Foreground, "signals", handle_signals(signals, trigger, input.stop.clone()));
    let locked = take_directory(&runtime, &input).await.unwrap_or_else(|failure| exit_fatally(&failure.0));
    // Write the pid file only after claiming the data directory, so that an accidental second start cannot overwrite
    // the running node's file.
    pid_file.write().unwrap_or_else(|failure| exit_fatally(&failure.0));
    audit::record_start(&input.config, input.build.version);
    set_address_file(Some(directory.join(ADDRESS_FILE)));
    jwt::save_keys_in(Some(input.config.data_directory.clone()));
    run_first_core(runtime, mesh, input, locked, Box::pin(reloads.into_stream()), systemd::notify_ready)
        .await
        .unwrap_or_else(|failure| exit_fatally(&failure.0));
}

/// Exits at once after a fatal error, so that the node stops responding.
fn exit_fatally(reason: &str) -> ! {
    tracing::error!("{reason}");
    audit::flush();
    log::flush();
    eprintln!("kritad: {reason}");
    std::process::exit(1);
}

async fn handle_signals(signals: Signals, trigger: ReloadTrigger, stop: StopSignal) {
    loop {
        match signals.next().await {
            Signal::Terminate | Signal::Interrupt => {
                tracing::info!("received a signal, shutting down");
                begin_stop(&stop);
            }
            Signal::Hangup => trigger.trigger(),
        }
    }
}

/// Starts a shutdown, and a timer that exits the process if the shutdown hangs.
fn begin_stop(stop: &StopSignal) {
    stop.stop();
    let watch = || {
        unpin_thread();
        // The sender stays alive and never sends, so the receive can only time out.
        let (_sender, receiver) = mpsc::channel::<()>();
        let _timed_out = receiver.recv_timeout(STOP_TIMEOUT);
        exit_fatally("shutdown timed out, exiting now; no acknowledged write is lost");
    };
    if let Err(error) = std::thread::Builder::new().name("krita-stop".to_owned()).spawn(watch) {
        tracing::warn!(%error, "cannot start the shutdown timer");
    }
}

fn stop_when_stdin_closes(stop: StopSignal) -> Result<(), Failure> {
    let watch = move || {
        let mut ignored = [0; 256];
        let mut stdin = std::io::stdin();
        while matches!(stdin.read(&mut ignored), Ok(1..)) {}
        tracing::info!("standard input closed, shutting down");
        begin_stop(&stop);
    };
    std::thread::Builder::new()
        .name("krita-stdin".to_owned())
        .spawn(watch)
        .map(drop)
        .map_err(|error| Failure::new(format!("cannot start a thread: {error}")))
}

/// Checks that a new node has disk space for the reserve and its first segments. On an existing node, each log runs its
/// own check, because only the log knows how much space it can free.
async fn check_storage(runtime: &Runtime, config: &Config, is_fresh: bool) -> Result<(), Failure> {
    warn_of_small_reserve(config);
    if !is_fresh {
        return Ok(());
    }
    let folder = existing_parent(&config.data_directory);
    let first_bytes = krita_node::bytes_for_new_logs(u64::from(cores(config)), config.segment_bytes);
    let needed = first_bytes + config.disk_reserve_bytes;
    let free = runtime.available_bytes(&folder).await.map_err(|error| {
        Failure::new(format!("cannot determine the free disk space of {}: {error}", folder.display()))
    })?;
    if free >= needed {
        return Ok(());
    }
    Err(Failure::new(format!(
        "data directory {}: {} MiB are free, {} MiB are needed ({} segments of {} MiB, and \
         disk_reserve_bytes of {} MiB). Free some space, set data_directory to another disk, or lower segment_bytes, \
         cores or disk_reserve_bytes",
        config.data_directory.display(),
        free >> 20,
        needed >> 20,
        first_bytes / config.segment_bytes,
        config.segment_bytes >> 20,
        config.disk_reserve_bytes >> 20,
    )))
}

/// Warns if the disk reserve is too small. To free space, a full log must move a segment's live data to a new segment,
/// which it takes from the reserve.
fn warn_of_small_reserve(config: &Config) {
    let wanted = u64::from(cores(config)) * config.segment_bytes;
    if config.disk_reserve_bytes < wanted {
        tracing::warn!(
            disk_reserve_bytes = config.disk_reserve_bytes,
            wanted_bytes = wanted,
            "disk_reserve_bytes is less than one segment per core: if the disk fills up, deletes may not free space"
        );
    }
}

/// Returns `path` if it exists, or else its nearest existing ancestor.
fn existing_parent(path: &Path) -> PathBuf {
    let here = || PathBuf::from(".");
    let exists = |folder: &&Path| !folder.as_os_str().is_empty() && folder.is_dir();
    path.ancestors().find(exists).map_or_else(here, Path::to_owned)
}

/// The optional pid file. It is removed on a clean shutdown.
struct PidFile {
    path: Option<PathBuf>,
    is_written: AtomicBool,
}

impl PidFile {
    fn write(&self) -> Result<(), Failure> {
        let Some(path) = &self.path else { return Ok(()) };
        // Make the pid file world-readable, because a supervisor may run as any user.
        readable::open(path, OpenOptions::new().write(true).truncate(true), 0o644)
            .and_then(|mut file| writeln!(file, "{}", std::process::id()))
            .map_err(|error| Failure::new(format!("cannot write {}: {error}", path.display())))?;
        self.is_written.store(true, Ordering::Relaxed);
        Ok(())
    }

    fn remove(&self) {
        if let Some(path) = self.path.as_ref().filter(|_| self.is_written.load(Ordering::Relaxed)) {
            // A stale file is harmless: its readers check whether the process exists.
            let _gone_or_stale = fs::remove_file(path);
        }
    }
}
