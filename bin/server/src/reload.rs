//! Reads the node's files again when they change, or on SIGHUP, and hands what comes of it to the running node: the
//! whole configuration if it is good, or the reason why it is not.
//!
//! Files are compared by what stands in them. So it does not matter whether they were edited, replaced, or swapped by a
//! symbolic link; and a file that is being written is left alone until it has stayed as it is for a moment.

use std::fs;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

use krita_node::Reload;
use krita_node::config::Config;

use crate::arguments::NodeArguments;
use crate::certificates::{VerifiedSet, now};
use crate::files::{CONFIG_FILE, TOKEN_FILE, load_config};
use crate::systemd::ReloadRequest;
use crate::{Failure, audit, log};

/// How often the files are looked at. What has changed counts after two looks.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// What waits to be taken up, at most.
const WAITING_MAX: usize = 4;

/// Has the files read again at once, whether or not they changed.
#[derive(Clone)]
pub(crate) struct Poke(SyncSender<()>);

impl Poke {
    pub(crate) fn poke(&self) {
        // One that waits already does for both.
        let _full = self.0.try_send(());
    }
}

/// What stands in the files; `None` where there is none.
type Contents = Vec<Option<Vec<u8>>>;

struct Watcher {
    arguments: NodeArguments,
    config: Config,
    /// What the node goes by, or has refused.
    known: Contents,
    /// The certificates that the node uses.
    certificates: Option<VerifiedSet>,
    /// When a certificate that was installed too early becomes valid, in seconds since 1970.
    again_at: Option<u64>,
    /// When to check next whether the certificates have expired or will soon, in seconds since 1970.
    log_expiry_at: u64,
}

/// Begins to watch the files of a node that was started like this.
pub(crate) fn watch(
    arguments: &NodeArguments,
    config: &Config,
    certificates: Option<VerifiedSet>,
) -> Result<(Poke, flume::Receiver<Reload>), Failure> {
    let (poke, poked) = sync_channel(1);
    let (sender, receiver) = flume::bounded(WAITING_MAX);
    let (arguments, config) = (arguments.clone(), config.clone());
    let mut watcher =
        Watcher { arguments, config, known: Contents::new(), certificates, again_at: None, log_expiry_at: 0 };
    watcher.known = watcher.contents();
    std::thread::Builder::new()
        .name("krita-reload".to_owned())
        .spawn(move || watcher.run(&poked, &sender))
        .map_err(|error| Failure::new(format!("cannot start a thread: {error}")))?;
    Ok((Poke(poke), receiver))
}

impl Watcher {
    fn run(&mut self, poked: &Receiver<()>, reloads: &flume::Sender<Reload>) {
        let mut seen = None;
        loop {
            if let Some(set) = self.certificates.as_ref().filter(|_| now() >= self.log_expiry_at) {
                self.log_expiry_at = set.log_expiry(now());
            }
            let is_poked = match poked.recv_timeout(LOOK_INTERVAL) {
                Ok(()) => true,
                Err(RecvTimeoutError::Timeout) => false,
                Err(RecvTimeoutError::Disconnected) => return,
            };
            let request = if is_poked { ReloadRequest::pending() } else { None };
            let contents = self.contents();
            let is_settled = contents != self.known && seen.as_ref() == Some(&contents);
            let is_due = self.again_at.is_some_and(|at| now() >= at);
            if is_poked || is_settled || is_due {
                self.again_at = None;
                let folder = self.config.tls_cert_path.clone();
                let reload = self.read();
                if let Some(request) = request {
                    request.answer(match &reload {
                        Reload::Accepted { .. } => None,
                        Reload::Refused(reason) => Some(reason),
                    });
                }
                // What has changed since then is for the next look.
                self.known =
                    if self.config.tls_cert_path == folder { contents.clone() } else { self.contents() };
                // Nobody is there to hear of it once the node has ended.
                if reloads.send(reload).is_err() {
                    return;
                }
            }
            seen = Some(contents);
        }
    }

    fn contents(&self) -> Contents {
        let file = self.arguments.config.clone().unwrap_or_else(|| PathBuf::from(CONFIG_FILE));
        let token = file.with_file_name(TOKEN_FILE);
        let folder = self.config.tls_cert_path.as_ref();
        let certificates =
            ["ca.crt", "node.crt", "node.key"].map(|name| folder.map(|folder| folder.join(name)));
        let all = [Some(file), Some(token)].into_iter().chain(certificates).flatten();
        all.map(|path| fs::read(path).ok()).collect()
    }

    fn read(&mut self) -> Reload {
        match self.load() {
            Ok((config, certificates)) => {
                let files = certificates.as_ref().map(VerifiedSet::files);
                if files != self.certificates.as_ref().map(VerifiedSet::files) {
                    certificates.iter().for_each(VerifiedSet::log_defects);
                    self.log_expiry_at = 0;
                }
                self.config = config.clone();
                // Turning TLS off takes a restart.
                self.certificates = certificates.or(self.certificates.take());
                Reload::Accepted { config: Box::new(config), certificates: files }
            }
            Err(Failure(reason)) => {
                self.reopen_logs();
                Reload::Refused(reason)
            }
        }
    }

    /// Loads and verifies the files. If they are good, switches to the logs that they name.
    fn load(&mut self) -> Result<(Config, Option<VerifiedSet>), Failure> {
        let loaded = load_config(&self.arguments)?;
        let certificates = VerifiedSet::load(&loaded.config, now())?;
        if let Some(set) = &certificates {
            self.again_at = set.valid_from();
            set.check_reload(self.certificates.as_ref())?;
        }
        let go_on_auditing = audit::prepare(&loaded.config.audit)?;
        log::take_up(loaded.config.log_file.as_deref(), &loaded.config.log_level)?;
        go_on_auditing();
        loaded.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
        Ok((loaded.config, certificates))
    }

    /// Reopens the logs of the running configuration: logrotate relies on SIGHUP even if the new one is refused.
    fn reopen_logs(&self) {
        let log = log::take_up(self.config.log_file.as_deref(), &self.config.log_level);
        let audit = audit::prepare(&self.config.audit).map(|switch| switch());
        for failure in [log, audit].into_iter().filter_map(Result::err) {
            tracing::error!("{failure}");
        }
    }
}
